"""Express the points of a cycle, and the condition that closes it, for any method that is linear in its gradients.

Suppose that the gradients of a run repeat after c steps, and let ∇f_j(p_q) be the
gradient of worker j at the point p_q. After many cycles the method has forgotten its
start. Each view is then x_0, the start of the cycle, plus a weighted sum of these
gradients:

    v_t^i = x_0 + Σ_{q, j} w_t^i(q, j) ∇f_j(p_q)

The weights are read from the `ledger` of a long run. The cycle is closed if
v_{t+c}^i = v_t^i, which is linear in the gradients.
"""

from typing import NamedTuple

import jax.numpy as jnp
import numpy as np

from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax.base import Algorithm
from proofs_check.trajectory import max_norm
from proofs_check.worst_cases import lasting, ledger
from proofs_check.worst_cases.ledger import Ledger

NUM_STEPS = 48
"""Number of steps that are run to detect the length of a method's rounds."""

FADING = 240
"""Number of steps after which a method must have forgotten its start. A momentum of 0.9 leaves 10⁻¹¹ of it."""

ROUNDING = 1e-9
"""Weights are equal if they differ by at most this fraction of the largest."""


class CycleWeights(NamedTuple):
    """The P points of a cycle in terms of the gradients of n workers at these points."""

    weights: np.ndarray
    """float64[P, n, P], parameter / gradient units. Entry [p, j, q] is the weight of ∇f_j(q) in p - x_0."""
    closing: np.ndarray
    """float64[m, n, P], parameter / gradient units. The cycle is closed if these m sums of gradients are 0."""
    first: int
    """Index of the point x_0, where the cycle starts."""
    length: int
    """The cycle length c, in steps."""
    has_memory: bool
    """True if the state at the start of the cycle holds more than x_0, such as momentum."""


def round_length(algorithm: Algorithm) -> int | str:
    """Return the number of steps between two averagings of all workers; 1 if they always agree, or never do.

    Args:
        algorithm: built with `ledger.oracle`.
    """
    run = ledger.record(algorithm, num_steps=NUM_STEPS)
    if isinstance(run, str):
        return run
    with float64_on_cpu():
        if lasting.is_random(algorithm, jnp.zeros(1), ((), jnp.zeros((run.workers.shape[1], 1)))):
            return "its schedule is random"

    rounding = ROUNDING * max_norm(run.params[:, 1:])
    views_differ = np.abs(run.views - run.params[:-1, None]).max(axis=(1, 2)) > rounding
    averaging_steps = 1 + np.flatnonzero(views_differ[:-1] & ~views_differ[1:])
    lengths = np.diff(averaging_steps, prepend=0)
    if len(averaging_steps) == 0:
        return 1
    return int(lengths[0]) if np.all(lengths == lengths[0]) else "its workers meet at irregular times"


def of(algorithm: Algorithm, length: int) -> CycleWeights | str:
    """Return the cycle of c = `length` >= 1 steps, or a string that says why the method is not suitable.

    Args:
        algorithm: built with `ledger.oracle`.
        length: c.
    """
    n = algorithm.num_workers
    num_cycles = 2 + -(-FADING // length)
    run = ledger.record(algorithm, num_steps=num_cycles * length)
    if isinstance(run, str):
        return run
    if run.workers.shape[1] != n or np.any(run.workers != np.arange(n)):
        return "not every worker computes in every step"
    if max(max_norm(run.params[:, 0] - 1), max_norm(run.views[..., 0] - 1)) > ROUNDING:
        return "its parameters do not move with x_0"

    start, last, end = (_cycle_weights(run, cycle, cycle, length) for cycle in (0, num_cycles - 2, num_cycles - 1))
    rounding = ROUNDING * max_norm(run.params[:, 1:])
    if max_norm(end - last) > rounding:
        return f"it remembers its start for more than {FADING} steps"

    point_ids = np.arange(length * n + 1)
    while True:  # views with equal sums are at the same point, where a worker has one gradient, which changes the sums
        sums = _sum_by_point(last, point_ids, n)
        is_equal = np.abs(sums[:, None] - sums).max(axis=(2, 3)) <= rounding
        merged_ids = np.argmax(is_equal, axis=1)
        if np.array_equal(merged_ids, point_ids):
            break
        point_ids = merged_ids

    points = np.unique(point_ids)
    closing = _sum_by_point(_cycle_weights(run, num_cycles - 1, num_cycles - 2, length) - last, point_ids, n)
    return CycleWeights(
        weights=sums[points][..., points],
        closing=closing[..., points],
        first=int(np.searchsorted(points, point_ids[-1])),
        length=length,
        has_memory=bool(max_norm(last - start) > rounding),
    )


def _cycle_weights(run: Ledger, cycle: int, origin: int, length: int) -> np.ndarray:
    """Return the weights of the c n gradients in the views of a cycle, and in its first x_t: float64[c n + 1, c n].

    Points are relative to the first x_t of the cycle `origin`, and gradients repeat in every cycle.
    """
    views = run.views[cycle * length : (cycle + 1) * length].reshape(-1, run.views.shape[-1])
    points = np.concatenate([views, run.params[cycle * length, None]]) - run.params[origin * length]
    return points[:, 1:].reshape(len(points), -1, len(views)).sum(axis=1)


def _sum_by_point(sums: np.ndarray, point_ids: np.ndarray, num_workers: int) -> np.ndarray:
    """Add up the weights of gradients that a worker has at the same point: [m, c n] -> [m, n, c n + 1]."""
    total = np.zeros((len(sums), num_workers, len(point_ids)))
    for slot, point_id in enumerate(point_ids[:-1]):
        total[:, slot % num_workers, point_id] += sums[:, slot]
    return total
