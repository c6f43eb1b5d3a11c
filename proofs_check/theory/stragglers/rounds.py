"""Run one round with a deadline, either for all possible depths or for many random draws of the depths.

A worker's depth is the number of layers that it has back-propagated through when the
deadline passes. This module applies to every variant whose `build` takes a deadline.
The parameters have three layers of different sizes, and each worker has its own
gradient. The round uses the variant's own step. To cover all depths, the variant's
deadline is replaced by one that enumerates them. Each combination of depths is then
weighted by its probability under the distribution of compute times.
"""

import itertools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import base, clocks, deadlines
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax.base import Algorithm, PyTree
from proofs_check import cases, settings, trajectory, watched
from proofs_check.claims import Assumption, Claim, Recording, Side
from proofs_check.record import Hypothesis

NUM_WORKERS = 3
SIZES = (2, 3, 1)
"""Number of entries in each layer, from first to last."""
NUM_LAYERS = len(SIZES)
NUM_SEEDS = 9000
STEP_SIZE = cases.STEP_SIZE
SECONDS = 0.8


class Timing(NamedTuple):
    """A deadline, and the distribution of each worker's depth, derived without using the deadline's code."""

    deadline: deadlines.Deadline
    depths: np.ndarray
    """float64[n, L + 1]. The probability of each depth 0, 1, ..., L, for each worker."""


def _timing_from_clock(
    cdf: Callable[[np.ndarray], np.ndarray],
    clock: clocks.Clock,
    speeds: tuple[float, ...] = (1.0,) * NUM_WORKERS,
) -> Timing:
    """Return the `Timing` of a clock whose compute time X has the distribution function `cdf`.

    The last k layers take k/L of the time of a gradient. So a worker reaches depth k if
    X/speed <= L · seconds/k.
    """
    limits = SECONDS * NUM_LAYERS / np.arange(1, NUM_LAYERS + 1)
    at_least = np.stack([np.append(1.0, cdf(limits * speed)) for speed in speeds])
    exactly = -np.diff(at_least, append=0.0)
    if len(set(speeds)) > 1:
        clock = clocks.per_worker(clock, speeds)
    return Timing(deadlines.after(SECONDS, clock), exactly)


def _exponential_cdf(seconds: np.ndarray) -> np.ndarray:
    """Return P(X <= seconds) for X with density e^-x."""
    return -np.expm1(-seconds)


def _gamma_cdf(seconds: np.ndarray) -> np.ndarray:
    """Return P(X <= seconds) for a sum X of three independent times, each with density 2 e^-2x."""
    return 1 - np.exp(-2 * seconds) * (1 + 2 * seconds + 2 * seconds**2)


TIMINGS: Mapping[str, Timing] = {
    "uniform depths": Timing(deadlines.uniform(), np.tile([0.0, *[1 / NUM_LAYERS] * NUM_LAYERS], (NUM_WORKERS, 1))),
    "some stragglers": Timing(deadlines.uniform(0.25), np.tile([0.0, 1 / 12, 1 / 12, 10 / 12], (NUM_WORKERS, 1))),
    "exponential times": _timing_from_clock(_exponential_cdf, clocks.exponential()),
    "gamma times": _timing_from_clock(_gamma_cdf, clocks.gamma(3.0, 0.5)),
    "no deadline": Timing(deadlines.none(), np.tile([*[0.0] * NUM_LAYERS, 1.0], (NUM_WORKERS, 1))),
}
CUT = {label: TIMINGS[label] for label in ("uniform depths", "exponential times")}
"""Timings with which some workers do not reach all layers, for planted bugs."""
ENTRIES = ("number",)
UNLIKE = _timing_from_clock(_exponential_cdf, clocks.exponential(), (1.0, 2.0, 4.0))
"""A timing in which workers have different speeds."""


_random = np.random.default_rng(0)
START, GRADS = _random.standard_normal(sum(SIZES)), _random.standard_normal((NUM_WORKERS, sum(SIZES)))
"""The starting point x, float64[d], and the workers' gradients g^i, float64[n, d]."""
MOVES = -STEP_SIZE * GRADS
"""float64[n, d]. w^i - x, for all layers."""


class Round(NamedTuple):
    """The outcomes of one step of a variant, all from the same starting point."""

    timing: Timing
    given: deadlines.Deadline
    """The deadline passed to the variant: `timing.deadline`, or a version of it with a planted bug."""
    moved: np.ndarray
    """float64[S, d]. x⁺ - x."""
    probabilities: np.ndarray
    """float64[S]. The probability of each combination of depths, or equal weights for random draws."""
    depths: np.ndarray
    """int64[S, n]. All possible combinations of depths; empty for random draws."""

    @property
    def is_exact(self) -> bool:
        """Whether the round covers all depths."""
        return bool(self.depths.size)


def every(
    *,
    is_corrected: bool,
    timings: Mapping[str, Timing] = TIMINGS,
    with_draws: bool = True,
    change: Callable[[deadlines.Deadline], deadlines.Deadline] = lambda deadline: deadline,
) -> Iterator[Recording]:
    """Yield a round of each variant and timing, over all depths and over `NUM_SEEDS` draws.

    Args:
        is_corrected: passed to `build`.
        timings: {label: timing}.
        with_draws: if False, yield only the exact rounds, which cover all depths.
        change: maps the correct deadline to the deadline that is passed to the variant.
    """
    for name, build in settings.builds("deadline", "is_corrected"):
        make = partial(
            build, watched.given_grads, num_workers=NUM_WORKERS, step_size=STEP_SIZE, is_corrected=is_corrected
        )
        for label, timing in cases.subset(timings.items(), number=2):
            for is_exact in (True, False) if with_draws else (True,):
                run = _run_round(make, timing, change(timing.deadline), is_exact=is_exact)
                setting = f"{name}, {label}, " + ("all depths" if is_exact else f"{NUM_SEEDS} draws")
                yield Recording(setting, run, len(run.moved), num_steps=1, is_exact=is_exact)


def forms(right: Side, *assumes: Assumption) -> tuple[Claim, Claim]:
    """Return two claims that E x⁺ - x equals `right`: exactly over all depths, and statistically over random draws."""

    def expected(run: Round) -> np.ndarray:
        return (run.probabilities @ run.moved)[None]

    exact = Claim("all depths", "equality", expected, right, assumes, applies_to=lambda run: run.is_exact, axes=ENTRIES)
    drawn = replace(exact, name="drawn depths", left=lambda run: run.moved, of_means=True)
    return exact, replace(drawn, applies_to=lambda run: not run.is_exact)


def layers(row: np.ndarray) -> list[np.ndarray]:
    """Split [..., d] into L layers, from first to last."""
    return np.split(row, np.cumsum(SIZES)[:-1], axis=-1)


def chance(timing: Timing) -> np.ndarray:
    """Return the probability that each worker reaches the layer of each entry: float64[n, d]."""
    at_least = np.cumsum(timing.depths[:, ::-1], axis=1)[:, ::-1]  # 0, 1, ..., L layers
    return np.repeat(at_least[:, :0:-1], SIZES, axis=1)


def are_alike(run: Round) -> Hypothesis:
    """Check that all workers have the same distribution of depths."""
    alike = bool(np.all(run.timing.depths == run.timing.depths[0]))
    return Hypothesis("workers alike", alike, f"chances of whole gradients {run.timing.depths[:, -1]}")


def _run_round(
    make: Callable[..., Algorithm], timing: Timing, deadline: deadlines.Deadline, *, is_exact: bool
) -> Round:
    depths = np.zeros((0, NUM_WORKERS))
    probabilities = np.full(NUM_SEEDS, 1 / NUM_SEEDS)
    used_deadline = deadline
    if is_exact:
        # every combination of depths is a run with its probability, so expectations are exact sums
        depths = np.array(list(itertools.product(range(NUM_LAYERS + 1), repeat=NUM_WORKERS)))
        probabilities = timing.depths[np.arange(NUM_WORKERS), depths].prod(axis=1)
        depths = depths[probabilities > 0]
        probabilities = probabilities[probabilities > 0]
        used_deadline = deadline._replace(draw=partial(_look_up_depths, depths=depths))

    with float64_on_cpu():
        step = partial(_take_one_step, algorithm=make(deadline=used_deadline))
    numbers = np.arange(len(probabilities), dtype=np.int32)
    new_params = trajectory.for_each_key(
        step, len(numbers), layers(START), layers(GRADS), rows=[numbers], seed=0 if is_exact else 1
    )
    return Round(timing, deadline, new_params - START, probabilities, depths)


def _take_one_step(key: Array, number: Array, params: PyTree, data: PyTree, *, algorithm: Algorithm) -> Array:
    """Return x_1 after one step, with `number` as the step count."""
    state = algorithm.init(key, params)._replace(num_steps=number)
    state, _ = algorithm.step(base.step_key(key, 0), state, data)
    return jnp.concatenate(jax.tree.leaves(algorithm.global_params(state)))


def _look_up_depths(key: Array, step: Array, num_workers: int, num_layers: int, *, depths: np.ndarray) -> Any:
    """Return row `step` of `depths`, so that the step count selects a combination of depths."""
    del key, num_workers, num_layers
    return jnp.asarray(depths, jnp.int32)[step], jnp.zeros((), jnp.float32)
