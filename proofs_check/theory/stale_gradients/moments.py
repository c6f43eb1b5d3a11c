"""Exact second moments of a run on a quadratic with exponential times, by a linear recursion without sampling.

With exponential times the next worker to arrive is uniformly random, independently of
the past. In each coordinate of f = ½ Σ_c λ_c x_c², let z = (x, s^1, ..., s^n) hold the
parameters and the value that each worker last read. A round multiplies z by a random
matrix, and adds noise to the entries that become x_{t+1}:

    E z z^T  <-  mean over the outcomes o of a round of  T_o (E z z^T) T_o^T + ν_o u_o u_o^T,

where ν_o is α² times the variance of the mean of K gradients, and u_o marks the entries
that become x_{t+1}. This module does not use the library's algorithms.
"""

import itertools
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from proofs_check.theory.stale_gradients.settings import StaleSetting


class Moments(NamedTuple):
    """Second moments over T rounds."""

    square: np.ndarray
    """float64[T + 1, d]. E x_c²."""
    view_square: np.ndarray
    """float64[T, d]. (1/K) Σ_k E (v_c^k)²."""
    gap: np.ndarray
    """float64[T, d]. (1/K) Σ_k E (x_c - v_c^k)²."""


def outcomes(variant: str, num_workers: int, num_awaited: int) -> Iterator[tuple[tuple[int, ...], list[int]]]:
    """Yield all possible rounds, which are equally likely.

    Args:
        variant: one of the four variants that `StaleSetting.variant` allows.
        num_workers: n.
        num_awaited: K.

    Yields:
        Two sequences of indices: the entries of z at which the K gradients are
        computed, and the source of each entry of the next z. Index 0 is x_t, index i is
        the value that worker i last read, and index n + 1 is x_{t+1}.
    """
    workers = range(1, num_workers + 1)
    new = num_workers + 1
    if variant in ("k_sync_sgd", "k_batch_sync_sgd"):
        yield (0,) * num_awaited, [new] * (num_workers + 1)
    elif variant == "k_async_sgd":
        for arrived in itertools.combinations(workers, num_awaited):
            yield arrived, [new, *(new if i in arrived else i for i in workers)]
    else:  # a worker that arrives reads x_t and starts again at once, but the last one reads x_{t+1}
        for arrivals in itertools.product(workers, repeat=num_awaited):
            views = tuple(0 if i in arrivals[:position] else i for position, i in enumerate(arrivals))
            next_entries = [new, *(0 if i in arrivals else i for i in workers)]
            next_entries[arrivals[-1]] = new
            yield views, next_entries


def run(setting: StaleSetting, *, num_steps: int) -> Moments:
    """Return the second moments of x and of the views, for a quadratic objective with exponential compute times."""
    rounds = outcomes(setting.variant, setting.num_workers, setting.num_awaited)
    views, next_entries = map(np.array, zip(*rounds, strict=True))
    basis = np.eye(setting.num_workers + 2)
    curvature = np.array(setting.curvature)
    copy_maps = basis[next_entries][..., :-1]
    is_new = basis[next_entries][..., -1]
    # x_{t+1} = x - α λ (1/K) Σ_k v^k in each coordinate
    steps = setting.step_size * curvature[:, None, None] * basis[views].mean(axis=1)
    maps = copy_maps + is_new[..., None] * (basis[0] - steps)[:, :, None, :-1]

    size = setting.num_workers + 1
    moment = np.array(setting.start)[:, None, None] ** 2 * np.ones((size, size))
    square = [moment[:, 0, 0]]
    view_square = []
    gap = []
    for _ in range(num_steps):
        at_views = moment[:, views, views]
        view_square.append(at_views.mean(axis=(1, 2)))
        gap.append((moment[:, :1, :1] - 2 * moment[:, 0, views] + at_views).mean(axis=(1, 2)))
        variances = setting.noise**2 / len(curvature) + setting.growth * (curvature**2)[:, None, None] * at_views
        noise_variances = (setting.step_size / setting.num_awaited) ** 2 * variances.sum(axis=2)
        moment = (maps @ moment[:, None] @ maps.swapaxes(2, 3)).mean(axis=1)
        moment = moment + np.einsum("co,oa,ob->cab", noise_variances, is_new, is_new) / len(views)
        square.append(moment[:, 0, 0])
    return Moments(np.stack(square), np.stack(view_square), np.stack(gap))
