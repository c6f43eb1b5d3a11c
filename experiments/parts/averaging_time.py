"""Model the time of workers that average periodically, and compare two curves of loss over time.

The unit of time is the compute time of a step. Each worker has one link, which sends
one message at a time. Each message has a latency, and sending all parameters takes the
transfer time. A ring all-reduce averages all workers with 2 (n - 1) messages of 1/n of
the parameters each. An exchange with both neighbours on a ring takes two messages of
all parameters, whose latencies overlap:

    all-reduce      2 (n - 1) latency + 2 (n - 1) / n transfer
    exchange        latency + 2 transfer

Workers do not compute in the meantime: x_t is available after t steps and ⌊t / τ⌋
communications. An exchange saves latency but not transfer: without latency it takes
n / (n - 1) times as long as an all-reduce.
"""

from typing import NamedTuple

import numpy as np


class Link(NamedTuple):
    """The link of each worker; the unit is the compute time of a step."""

    latency: float
    """The latency of a message, >= 0."""
    transfer: float
    """The time to transfer all parameters, >= 0."""


def link(ratio: float, latency_share: float, *, num_workers: int) -> Link:
    """Return the link on which an all-reduce takes time `ratio`, for n >= 2 workers.

    `latency_share`, in [0, 1], is the fraction of that time that is latency.
    """
    num_messages = 2 * (num_workers - 1)
    return Link(ratio * latency_share / num_messages, ratio * (1 - latency_share) * num_workers / num_messages)


def all_reduce(link: Link, *, num_workers: int) -> float:
    """Return the time of an all-reduce."""
    num_messages = 2 * (num_workers - 1)
    return num_messages * (link.latency + link.transfer / num_workers)


def exchange(link: Link) -> float:
    """Return the time of an exchange with two neighbours."""
    return link.latency + 2 * link.transfer


def seconds(num_steps: np.ndarray, period: int, communication: float) -> np.ndarray:
    """Return the time at which x_t is available, for each t in `num_steps`."""
    return num_steps + np.asarray(num_steps) // period * communication


def over_blocks(values: np.ndarray, length: int) -> np.ndarray:
    """Average over blocks of the last axis: [..., T] -> [..., m]; a remainder at the end is left out."""
    values = np.asarray(values, np.float64)
    num_blocks = values.shape[-1] // length
    return values[..., : num_blocks * length].reshape(*values.shape[:-1], num_blocks, length).mean(axis=-1)


def crossing(first: np.ndarray, second: np.ndarray) -> float:
    """Return the time after which the second curve stays below the first.

    Args:
        first: [2, m], increasing times and losses > 0. The log of the loss is interpolated linearly.
        second: [2, k], in the same format.

    Returns:
        The last common time at which the first curve does not have the greater loss; ∞ if that is the end, 0 if there
        is none.
    """
    times = np.union1d(first[0], second[0])
    times = times[(times >= max(first[0, 0], second[0, 0])) & (times <= min(first[0, -1], second[0, -1]))]
    # > 0 if the second curve has the lower loss
    lead = np.log(losses_at(first, times)) - np.log(losses_at(second, times))
    behind = np.flatnonzero(lead <= 0)
    if not len(behind):
        return 0.0
    last = int(behind[-1])
    if last == len(times) - 1:
        return np.inf
    share = -lead[last] / (lead[last + 1] - lead[last])
    return float(times[last] + share * (times[last + 1] - times[last]))


def losses_at(curve: np.ndarray, times: np.ndarray) -> np.ndarray:
    """Interpolate the losses of a curve [2, m] at `times`; NaN beyond its end."""
    return np.exp(np.interp(times, curve[0], np.log(curve[1]), right=np.nan))


def time_to(curve: np.ndarray, goal: float) -> float:
    """Return when a curve [2, m] first reaches a loss <= `goal`; ∞ if it never does."""
    reached = np.flatnonzero(curve[1] <= goal)
    if not len(reached):
        return np.inf
    index = int(reached[0])
    if index == 0:
        return float(curve[0, 0])
    before, after = np.log(curve[1, index - 1 : index + 1])
    share = (before - np.log(goal)) / (before - after)
    return float(curve[0, index - 1] + share * (curve[0, index] - curve[0, index - 1]))
