"""RO:E1. With averages in two levels, views stay within a known distance of the global parameters.

Setting
    n workers in G equal groups run plain SGD with gradients of norm at most M. Each group averages every H₁ steps, and
    all workers average every H₁ H₂ steps. The statement covers variants with such groups, and variants that mix the
    workers' parameters with the equivalent matrices.

Statement (RO:E1, tight), in every run
    ‖x_t - v_t^i‖ <= α M (2 (1 - 1/G) (H₁ H₂ - H₁) + 2 (1 - 1/n) (H₁ - 1))          for all t and i.

Why
    x_t - v_t^i = -α Σ_s Σ_j (1/n - a_ij(s)) g_s^j, where a_ij is the weight of a gradient in the parameters of worker
    i. Until the worker's group averages, a_ij = [i = j], and Σ_j |1/n - a_ij| = 2 (1 - 1/n), for at most H₁ - 1 steps.
    Then a_ij = G/n in the worker's own group and 0 in the other groups, and the sum is 2 (1 - 1/G), for at most
    H₁ H₂ - H₁ steps. Once all workers have averaged, the sum is 0. Gradients with the same signs as these weights
    attain the bound in the last step before all workers average.

Source
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), for hierarchical averaging; proved above.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
import optax

from elastic_jax import mixings
from elastic_jax.base import Algorithm
from proofs_check import cases, claims, settings, watched
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.watched import Watched

ID = "RO:E1"
NAME = "bound for two levels"
STEP_SIZE = 0.25
SIZES = ((3, 6, 3, 4), (2, 4, 2, 3), (1, 3, 4, 2))
"""G, n, H₁ and H₂."""


def tried(*, late: int = 1) -> Iterator[Recording]:
    """Run each setting twice: first to find the weight of each gradient in x_t - v_t^0, then with the worst signs.

    `late` > 1 plants a bug: groups exchange `late` times less often than declared.
    """
    for sizes in cases.subset(SIZES, number=2):
        num_groups, n, period, every = sizes
        for name, algorithm in _build_two_level_variants(num_groups, n, period, every * late):
            num_steps = period * every * late
            impulse_response = _run_with_gradients(
                "", algorithm, np.eye(num_steps * n).reshape(1, num_steps, n, -1)
            ).runs
            signs = np.where(impulse_response.params[0, -2] > impulse_response.views[0, -1, 0], 1.0, -1.0)
            setting = f"{name} ({n} workers, {num_groups} groups, H₁ = {period}, H₂ = {every})"
            yield _run_with_gradients(setting, algorithm, signs.reshape(1, num_steps, n, 1), sizes=sizes)


def _build_two_level_variants(num_groups: int, n: int, period: int, every: int) -> Iterator[tuple[str, Algorithm]]:
    defaults = {"num_workers": n, "step_size": STEP_SIZE, "period": period}
    groups = {"num_groups": num_groups, "global_period": every, "outer_optimizer": optax.sgd(1.0)}
    mixed = {"mixing": mixings.hierarchical(num_groups, n // num_groups, every=every)}
    for arguments in (groups, mixed):
        for name, build in settings.builds("period", *arguments):
            yield name, build(watched.given_grads, **defaults, **arguments)


def _run_with_gradients(setting: str, algorithm: Algorithm, grads: np.ndarray, **known: Any) -> Recording:
    """Run with the given gradients, float64[1, T, n, d], regardless of the views."""
    keys = watched.keys(num_runs=1, num_steps=grads.shape[1])
    return watched.record(setting, algorithm, np.zeros((1, grads.shape[-1])), keys, grads, **known)


def distances(run: Watched) -> np.ndarray:
    """Return ‖x_t - v_t^i‖."""
    return np.abs(run.params[:, :-1, None, 0] - run.views[..., 0])


def largest_distance(run: Watched) -> float:
    """Return the bound for M = 1."""
    num_groups, n, period, every = run.sizes
    weight = 2 * (1 - 1 / num_groups) * (period * every - period) + 2 * (1 - 1 / n) * (period - 1)
    return STEP_SIZE * weight


CLAIMS = (Claim("two levels", "tight", distances, largest_distance, in_every_run=True),)


def bugs() -> Bugs:
    """Plant a bound that is too small by a tenth, and groups that exchange half as often as declared."""
    yield Bug("bound understated by a tenth", claims.closest(CLAIMS[0], tried()), [CLAIMS[0].times(0.9)])
    yield Bug("the groups exchange half as often", next(tried(late=2)))
