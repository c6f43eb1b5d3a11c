"""Simulate when workers that meet periodically finish their steps.

Each worker computes one gradient at a time, and has its own link. A step t with a
message works as follows:

    all together    the message is sent when the last worker has finished the step; a ring all-reduce of n workers moves
                    2 (n - 1)/n times as much over each link; workers continue for D steps before they need it
    in pairs        two workers, drawn at random, wait for each other, and send at the same time

Latency is neglected.
"""

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import clocks
from experiments.parts import averaging_time


def gradients(clock: clocks.Clock, *, num_steps: int, num_workers: int, seed: int) -> np.ndarray:
    """Draw the compute time of each gradient of each worker, in seconds: float64[T, n]."""
    numbers, workers = jnp.indices((num_steps, num_workers), jnp.int32).reshape(2, -1)
    seconds = clock.draw(jax.random.key(seed), workers, numbers)
    return np.asarray(seconds, np.float64).reshape(num_steps, num_workers)


def together(computing: np.ndarray, sending: np.ndarray, *, overlap: int = 0) -> np.ndarray:
    """Return when each step is finished, averaged over workers: float64[T].

    Args:
        computing: [T, n], the compute time of each gradient, in seconds.
        sending: [T], seconds that a worker needs to send the messages of this step to one other worker.
        overlap: D >= 0, steps that are computed while a message is sent.
    """
    num_steps, num_workers = computing.shape
    finish_times = np.zeros(num_workers)
    mean_times = np.zeros(num_steps)
    link_free_at = 0.0
    arrivals = np.zeros(num_steps + overlap)
    for step in range(num_steps):
        finish_times += computing[step]
        if sending[step] > 0:
            link = averaging_time.Link(0.0, sending[step])
            link_free_at = max(link_free_at, finish_times.max()) + averaging_time.all_reduce(
                link, num_workers=num_workers
            )
            arrivals[step + overlap] = link_free_at
        finish_times = np.maximum(finish_times, arrivals[step])
        mean_times[step] = finish_times.mean()
    return mean_times


def in_pairs(computing: np.ndarray, sending: np.ndarray, *, seed: int) -> np.ndarray:
    """Like `together`, but workers meet in random pairs. If their number is odd, one is left out."""
    num_steps, num_workers = computing.shape
    rng = np.random.default_rng(seed)
    finish_times = np.zeros(num_workers)
    mean_times = np.zeros(num_steps)
    for step in range(num_steps):
        finish_times += computing[step]
        if sending[step] > 0:
            pairs = rng.permutation(num_workers)[: num_workers // 2 * 2].reshape(-1, 2)
            finish_times[pairs] = finish_times[pairs].max(axis=1, keepdims=True) + sending[step]
        mean_times[step] = finish_times.mean()
    return mean_times
