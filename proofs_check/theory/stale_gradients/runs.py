"""Compute the quantities in the theorems on stale gradients, as exact means on quadratics or from sampled runs.

With q = 0 and exponential compute times, all means follow from a linear recursion
(`moments`), which also gives γ and p₀ without any run. Each sampled run has its own
schedule.
"""

import functools
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import algorithms
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax.base import Algorithm, Constants, Problem, PyTree
from proofs_check import _stash, cases, statistics, trajectory, watched
from proofs_check.claims import Claim, Plant, Recording, Side
from proofs_check.record import Hypothesis
from proofs_check.theory.stale_gradients import moments
from proofs_check.theory.stale_gradients.settings import OTHER_CLOCKS, QUADRATICS, StaleSetting
from proofs_check.trajectory import Trajectory, norms_sq

NUM_SEEDS = 6000
MORE_SEEDS = 24_000
"""Number of seeds for quadratics with under a third of fresh gradients, where that share is harder to estimate."""
NUM_STEPS = 40


class Levels(NamedTuple):
    """The quantities in the theorems, for S runs or as one row of exact means."""

    setting: StaleSetting
    values: np.ndarray
    """float64[S, T + 1]. f(x_t) - f*."""
    slopes_sq: np.ndarray
    """float64[S, T + 1]. ‖∇f(x_t)‖²."""
    view_slopes_sq: np.ndarray
    """float64[S, T]. (1/K) Σ_k ‖∇f(v_t^k)‖²."""
    differences_sq: np.ndarray
    """float64[S, T]. (1/K) Σ_k ‖∇f(x_t) - ∇f(v_t^k)‖²."""
    fresh_shares: np.ndarray
    """float64[S, T]. Share of the K gradients that are computed at x_t itself."""
    gammas: np.ndarray
    """float64[T]. γ_t = E‖∇f(x_t) - ∇f(v_t)‖²/E‖∇f(x_t)‖², exact or from other runs."""

    @property
    def gamma(self) -> float:
        """γ: the largest γ_t."""
        return float(self.gammas.max())

    def recorded(self, more: str = "") -> Recording:
        """Return these quantities as a `Recording` to test claims on. `more` is appended to its description."""
        num_runs, num_steps = self.view_slopes_sq.shape
        description = "exact means" if num_runs == 1 else f"{num_runs} runs"
        return Recording(f"{self.setting}, {description}{more}", self, num_runs, num_steps, is_exact=num_runs == 1)


@functools.cache
def exact(setting: StaleSetting) -> Levels:
    """Return the exact means for a quadratic with exponential times, over all schedules and samples."""
    means = moments.run(setting, num_steps=NUM_STEPS)
    curvature = np.array(setting.curvature)
    slopes_sq = means.square @ curvature**2
    differences_sq = means.gap @ curvature**2
    return Levels(
        setting=setting,
        values=(means.square @ curvature / 2)[None],
        slopes_sq=slopes_sq[None],
        view_slopes_sq=(means.view_square @ curvature**2)[None],
        differences_sq=differences_sq[None],
        fresh_shares=np.where(np.arange(NUM_STEPS) > 0, setting.fresh_share, 1.0)[None],
        gammas=np.divide(differences_sq, slopes_sq[:-1], out=np.zeros(NUM_STEPS), where=slopes_sq[:-1] > 0),
    )


@_stash.cache
def sampled(setting: StaleSetting, plant: Plant | None = None, **given: int) -> Levels:
    """Sample runs of a setting; `given` is passed to `run`. γ is exact for the quadratic with exponential times."""
    history = run(setting, plant, **given)
    return Levels(
        setting=setting,
        values=history.values,
        slopes_sq=norms_sq(history.slopes),
        view_slopes_sq=norms_sq(history.view_slopes).mean(axis=2),
        differences_sq=norms_sq(history.slopes[:, :-1, None] - history.view_slopes).mean(axis=2),
        fresh_shares=(history.staleness == 0).mean(axis=2),
        gammas=exact(setting).gammas,
    )


def run(
    setting: StaleSetting,
    plant: Plant | None = None,
    *,
    seed: int = 0,
    num_seeds: int | None = None,
    num_steps: int = NUM_STEPS,
    **given: Any,
) -> Trajectory:
    """Run a setting's variant with many seeds. `given` holds further arguments of its `build`."""
    algorithm = built(setting, num_awaited=setting.num_awaited, clock=setting.clock, **given)
    is_rare = setting in QUADRATICS.values() and setting.fresh_share < 1 / 3
    return trajectory.sampled(
        algorithm if plant is None else plant(algorithm),
        problem(setting),
        num_steps=num_steps,
        num_seeds=num_seeds or (MORE_SEEDS if is_rare else NUM_SEEDS),
        seed=seed,
        has_own_schedules=True,
    )


def watch(text: str, algorithm: Algorithm, setting: StaleSetting, *, num_runs: int, num_steps: int) -> Recording:
    """Record whole states of an algorithm on the problem of a setting; each run has its own schedule."""
    keys = watched.keys(num_runs=num_runs, num_steps=num_steps)
    starts = np.tile(setting.start, (num_runs, 1))
    return watched.record(text, algorithm, starts, keys, watched.repeated(problem(setting).data, keys))


@functools.cache
def built(setting: StaleSetting, **given: Any) -> Algorithm:
    """Build a setting's variant. `given` holds all arguments of its `build` that are specific to the variant."""
    with float64_on_cpu():
        return algorithms.variants()[setting.variant].build(
            problem(setting).oracle, num_workers=setting.num_workers, step_size=setting.step_size, **given
        )


def problem(setting: StaleSetting) -> Problem:
    """Return the problem of a setting, see `settings`."""
    return Problem(
        oracle=partial(gradients, noise=setting.noise, growth=setting.growth),
        init=lambda _: np.array(setting.start),
        data={"curvature": np.array(setting.curvature), "rational": np.array(setting.rational)},
        objective=objective,
        evaluate=lambda _: {},
        constants=Constants(smoothness=setting.smoothness, optimal_value=0.0),
        num_workers=setting.num_workers,
    )


def objective(params: Array, data: PyTree) -> Array:
    """f(x): [d] -> []."""
    square = params * params
    return jnp.sum(0.5 * data["curvature"] * square + data["rational"] * square / (1 + square))


def gradients(
    keys: Array, views: Array, data: PyTree, workers: Array, *, noise: float, growth: float
) -> tuple[Array, Array]:
    """Return f(v) and g(v) as defined in `settings`: [k, d] -> [k], [k, d]."""
    del workers
    losses, slopes = jax.vmap(jax.value_and_grad(objective), (0, None))(views, data)

    def draw(key: Array) -> tuple[Array, Array]:
        key_sign, key_noise = jax.random.split(key)
        shape = views.shape[1:]
        return jax.random.rademacher(key_sign, shape, views.dtype), jax.random.normal(key_noise, shape, views.dtype)

    signs, normals = jax.vmap(draw)(keys)
    return losses, (1 + np.sqrt(growth) * signs) * slopes + noise / np.sqrt(views.shape[1]) * normals


def with_other_seeds(setting: StaleSetting) -> Levels:
    """Sample runs of a setting, and estimate γ_t from a second, independent set of seeds.

    γ_t is the upper end of its confidence band: the upper confidence limit of the
    numerator divided by the lower confidence limit of the denominator.
    """
    levels, other_levels = (sampled(setting, seed=seed) for seed in (0, 1))
    gaps = other_levels.differences_sq
    slopes = other_levels.slopes_sq[:, :-1]
    width = statistics.band(2 * gaps.shape[1])
    largest = gaps.mean(axis=0) + width * statistics.standard_error(gaps)
    smallest = slopes.mean(axis=0) - width * statistics.standard_error(slopes)
    ratios = np.where(smallest > 0, largest / np.abs(smallest), np.inf)
    return levels._replace(gammas=np.where(largest > 0, ratios, 0.0))


def with_other_clocks(several: Sequence[StaleSetting]) -> Iterator[Recording]:
    """Yield runs of these settings with each of `OTHER_CLOCKS`."""
    for setting, (name, clock) in cases.subset(product(several, OTHER_CLOCKS.items())):
        yield with_other_seeds(setting._replace(clock=clock)).recorded(f" with {name} times")


def with_exponential_times() -> Iterator[Recording]:
    """Yield all quadratics with exponential times, both as exact means and as sampled runs."""
    for setting in cases.subset(QUADRATICS.values(), number=2):
        yield exact(setting).recorded()
        yield sampled(setting).recorded()


def tried() -> Iterator[Recording]:
    """Yield the quadratics with exponential times, and one setting per kind of server with non-exponential times."""
    yield from with_exponential_times()
    yield from with_other_clocks(
        [QUADRATICS[label] for label in ("K-async", "K-sync", "asynchronous", "K-batch-async")]
    )


def is_near(levels: Levels) -> Hypothesis:
    """Check γ <= 1, which the theorems assume."""
    return Hypothesis("γ <= 1", levels.gamma <= 1, f"γ = {levels.gamma:.3g} at t = {int(levels.gammas.argmax())}")


def is_slow(levels: Levels) -> Hypothesis:
    """Check that α is within the limit of the theorems."""
    return _is_below(levels.setting.share, 0.5, "1/(2 L (M_G/K + 1))")


def is_twice_as_fast(levels: Levels) -> Hypothesis:
    """Check that α is at most twice the step-size limit of the theorems."""
    return _is_below(levels.setting.share, 1.0, "1/(L (M_G/K + 1))")


def _is_below(share: float, limit: float, formula: str) -> Hypothesis:
    return Hypothesis(f"α <= {formula}", share <= limit, f"{share:g} of 1/(L (M_G/K + 1))")


def with_rates(kinds: Sequence[str], left: Side, bound: Callable[[Levels, float], np.ndarray]) -> tuple[Claim, ...]:
    """Return the forms of SG:T1 and SG:T2 that differ in γ'; `bound(levels, γ')` is their right side."""

    def paper(levels: Levels) -> np.ndarray:
        setting = levels.setting
        share = min(1 / setting.num_workers, setting.sure_share)
        return bound(levels, 1.0 if setting.is_synchronous else 1 - levels.gamma + share / 2)

    def average(levels: Levels) -> np.ndarray:
        return bound(levels, 1 - levels.gamma + levels.setting.sure_share / 2)

    def any_step(levels: Levels) -> np.ndarray:
        return bound(levels, 1 - levels.gamma + levels.setting.sure_share * (1 - levels.setting.share))

    return (
        Claim("paper, corrected limit", kinds[0], left, paper, (is_near, is_slow)),
        Claim("average", kinds[1], left, average, (is_near, is_slow)),
        Claim("any step", kinds[2], left, any_step, (is_near, is_twice_as_fast)),
    )
