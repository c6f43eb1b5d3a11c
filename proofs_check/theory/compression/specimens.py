"""Test cases for statements about compressors: hard inputs, and runs with and without error feedback."""

import functools
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import jax
import numpy as np
from jax import Array

from elastic_jax import compressors, problems, stacked
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._methods import view_gaps
from elastic_jax.base import Problem, PyTree
from elastic_jax.compressors import Compressor
from proofs_check import cases, settings, trajectory
from proofs_check.cases import Case
from proofs_check.hardest import shrinking as shrinking
from proofs_check.record import Hypothesis
from proofs_check.settings import Setting
from proofs_check.theory.identities.unsent_memory import has_error_feedback

NUM_ENTRIES = 8
LEAVES = (2, 3, 3)
"""Number of entries in each leaf."""


def messages() -> Mapping[str, np.ndarray]:
    """Return the test vectors, {name: float64[8]}.

    They include the worst cases of some compressors, and vectors with ties, with zeros,
    or with entries of very different magnitudes.
    """
    generator = np.random.default_rng(0)
    unit_vectors = np.eye(NUM_ENTRIES)
    return {
        "flat": np.ones(NUM_ENTRIES),
        "alternating": np.resize([1.0, -1.0], NUM_ENTRIES),
        "mixed": np.array([3.0, -1.0, 0.5, 2.0, 0.0, -1.5, 1.0, -2.0]),
        "ties and zeros": np.array([2.0, -2.0, 0.0, 0.0, 1.0, -1.0, 2.0, 0.0]),
        "one positive entry": unit_vectors[0],
        "one negative entry": -3 * unit_vectors[3],
        "all but one at three quarters": np.where(unit_vectors[0] > 0, 1.0, 0.75),
        "one leaf of three": np.repeat([0.0, 1.0, 0.0], LEAVES),
        "one entry of a leaf": unit_vectors[LEAVES[0]],
        "gaussian": generator.standard_normal(NUM_ENTRIES),
        "heavy-tailed": generator.standard_cauchy(NUM_ENTRIES) ** 3,
        "tiny": 1e-100 * generator.standard_normal(NUM_ENTRIES),
    }


def stacked_messages() -> np.ndarray:
    """Stack all `messages`, each divided by its largest magnitude so that all count equally: float64[N, 8]."""
    rows = np.stack(list(messages().values()))
    return rows / np.abs(rows).max(axis=1, keepdims=True)


def has_pathwise(case: Case) -> Hypothesis:
    """Check that the contraction bound of a case's compressor holds for every random draw."""
    return is_pathwise(case.arguments["compressor"])


def is_pathwise(compressor: Compressor) -> Hypothesis:
    """Check that a compressor's contraction bound holds for every random draw, not only in expectation."""
    return Hypothesis("pathwise", compressor.is_pathwise, "for every draw, or in expectation only")


NUM_MILD = 4
"""Number of leading `messages` on which expectations are tested.

These messages are rounded up and down often enough that means over draws are Gaussian.
"""


@functools.cache
def sent(compressor: Compressor, *, num_draws: int = 1, is_tree: bool = False) -> np.ndarray:
    """Compress all `messages` with each of `num_draws` keys, and return C(w) as float64[S, N, d].

    All messages of one draw share its key. Each message is compressed unscaled, and the
    result is divided by the message's largest magnitude, as in `stacked_messages`.

    Args:
        compressor: the compressor C.
        num_draws: S; one is enough for a deterministic compressor.
        is_tree: whether the message is a tree with leaves of `LEAVES` entries instead of one vector.
    """
    rows = np.stack(list(messages().values()))
    tree = tuple(np.split(rows, np.cumsum(LEAVES)[:-1], axis=1)) if is_tree else (rows,)
    over_messages = jax.vmap(partial(compressors.compress, compressor), (None, 0))
    compressed = trajectory.for_each_key(over_messages, num_draws, tree)
    return np.concatenate(compressed, axis=-1) / np.abs(rows).max(axis=1, keepdims=True)


EXAMPLE = tuple(map(np.zeros, LEAVES))
"""An example message with several leaves, used to compute compressor constants that depend on the shape."""


@functools.cache
def is_homogeneous(compressor: Compressor) -> bool:
    """Return whether C(3 w) = 3 C(w) on all `messages`."""

    def encode(key: Array, message: PyTree) -> PyTree:
        return compressor.encode(key, stacked.scale(3, message))

    once = sent(compressor)
    thrice = sent(compressor._replace(encode=encode))
    return bool(np.all(np.abs(thrice - 3 * once) <= 1e-12 * np.abs(once).max(axis=-1, keepdims=True)))


def _settings(chosen: Mapping[str, Compressor], *, error_feedback: bool) -> Iterator[Setting]:
    """Yield a setting for each pair of a variant that compresses and a compressor in `chosen`."""
    for name, build in settings.builds("compressor", "error_feedback"):
        for label, compressor in chosen.items():
            yield Setting(f"{name}({label})", build, {"compressor": compressor, "error_feedback": error_feedback})


def with_memory(
    chosen: Mapping[str, Compressor], names: tuple[str, ...], *, step_size: Any = cases.STEP_SIZE
) -> Iterator[Case]:
    """Yield a case for each synchronous variant with error feedback and each compressor, over all sample paths.

    Args:
        chosen: {label: compressor}.
        names: objectives of `two_samples`.
        step_size: α, or a schedule.
    """
    among = _settings(chosen, error_feedback=True)
    return cases.exact(names, step_size=step_size, applies_to=has_error_feedback, among=among)


def sampled(
    chosen: Mapping[str, Compressor], *, error_feedback: bool, num_seeds: int, num_steps: int
) -> Iterator[Case]:
    """Yield a case for each synchronous variant and each compressor, over seeds with independent draws.

    The problem is a quadratic with six coordinates and two identical workers.

    Args:
        chosen: {label: compressor}.
        error_feedback: if True, the unsent residuals are missing from the views. If
            False, the views are complete.
        num_seeds: S.
        num_steps: T.
    """
    problem = _problem()
    for setting in _settings(chosen, error_feedback=error_feedback):
        algorithm = settings.build(setting, problem.oracle, problem.num_workers, cases.STEP_SIZE)
        if view_gaps.find_reasons(algorithm) == ({view_gaps.UNSENT} if error_feedback else set()):
            yield cases.of_seeds(f"{setting.name} on quadratic", algorithm, problem, num_steps, num_seeds)


@functools.cache
def _problem() -> Problem:
    with float64_on_cpu():
        build = partial(problems.problem("quadratic").build, dim=6)
        return cases.replicated(build, num_workers=cases.NUM_WORKERS_EXACT)


PATHWISE: Mapping[str, Compressor] = {
    "top_k": compressors.top_k(0.25),
    "scaled_sign": compressors.scaled_sign(),
    "two_means": compressors.two_means(),
}
"""Compressors for runs with error feedback. Each is a contraction for every random draw."""
