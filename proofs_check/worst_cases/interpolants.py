"""Problems whose functions interpolate given points, with one function for all workers or one for each."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
from jax import Array, lax

from elastic_jax._engine.xla import jit_fast_compile
from proofs_check.own.functions import Family
from proofs_check.trajectory import sum_of_squares
from proofs_check.worst_cases import interpolation
from proofs_check.worst_cases.interpolation import Interpolant


class Interpolants(NamedTuple):
    """f_i(x) = h_i(x) + ⟨b_i, x⟩ - lowest, with `interpolation.Interpolant`s h_i: K = n of them, or K = 1 for all."""

    smoothness: Array
    """float[]. L."""
    convexity: Array
    """float[]. c in [-L, L)."""
    centres: Array
    """float[K, N, d], parameter units."""
    offsets: Array
    """float[K, N]."""
    tilts: Array
    """float[n, d], gradient units. b_i."""
    lowest: Array
    """float[]. f* before it is subtracted."""


def of(functions: Sequence[Interpolant], tilts: Array) -> Interpolants:
    """Return the problem with these functions, whose mean is smallest at x* = 0 if it is convex.

    The points that a search finds are exact only to its tolerance, and so is ∇f(0) = 0.
    Adding the same linear term to all workers makes ∇f(0) = 0 exact and keeps f in its
    class. If f is not convex, x* can be elsewhere.

    Args:
        functions: h_i with equal L and c, one for each worker or one for all; only one if they are not convex.
        tilts: b_i, float[n, d].
    """
    smoothness, convexity, *_ = functions[0]
    max_points = max(len(function.offsets) for function in functions)
    # a centre that is repeated changes nothing
    padded_rows = [jnp.minimum(jnp.arange(max_points), len(function.offsets) - 1) for function in functions]
    centres = jnp.stack([function.centres[rows] for function, rows in zip(functions, padded_rows, strict=True)])
    offsets = jnp.stack([function.offsets[rows] for function, rows in zip(functions, padded_rows, strict=True)])
    raw = Interpolants(smoothness, convexity, centres, offsets, tilts, jnp.zeros_like(smoothness))

    if convexity < 0:
        if len(functions) > 1:
            raise ValueError("the minimum of the mean of several functions that are not convex is unknown")
        return raw._replace(tilts=tilts - jnp.mean(tilts, axis=0), lowest=_lowest_jitted(functions[0])[0])
    value, slope = _evaluate_jitted(raw, jnp.array(-1), jnp.zeros_like(centres[0, 0]))
    return raw._replace(tilts=tilts - slope, lowest=value)


def limited(function: Interpolants, limit: float) -> Interpolants:
    """Shrink the tilts so that (1/n) Σ_i ‖∇f_i(0) - ∇f(0)‖² is at most `limit`. The mean f stays the same."""
    slopes = jnp.stack(
        [_evaluate_jitted(function, jnp.array(i), function.centres[0, 0] * 0)[1] for i in range(len(function.tilts))]
    )
    differences = slopes - jnp.mean(slopes, axis=0)
    heterogeneity = jnp.mean(sum_of_squares(differences))
    factor = jnp.sqrt(jnp.minimum(1.0, limit / jnp.maximum(heterogeneity, 1e-300)))
    return function._replace(tilts=function.tilts + (factor - 1) * differences)


def _evaluate(function: Interpolants, worker: Array, x: Array) -> tuple[Array, Array]:
    """Return f_i(x) - f* and ∇f_i(x); worker -1 is the mean f."""

    def evaluate_one(arrays: tuple[Array, Array]) -> tuple[Array, Array]:
        return interpolation.value_and_slope(Interpolant(function.smoothness, function.convexity, *arrays), x)

    # one after the other: a batch takes as many steps as its slowest function, for all
    values, slopes = lax.map(evaluate_one, (function.centres, function.offsets))
    is_mean = worker < 0
    index = jnp.minimum(worker, len(values) - 1)
    value = jnp.where(is_mean, jnp.mean(values), values[index])
    slope = jnp.where(is_mean, jnp.mean(slopes, axis=0), slopes[index])
    tilt = jnp.where(is_mean, jnp.mean(function.tilts, axis=0), function.tilts[worker])
    return value + tilt @ x - function.lowest, slope + tilt


_evaluate_jitted = jit_fast_compile(_evaluate)
_lowest_jitted = jit_fast_compile(interpolation.lowest)

INTERPOLANTS = Family("functions through points", _evaluate)
FAMILIES: dict[Family, Any] = {INTERPOLANTS: Interpolants}
"""Like `functions.FAMILIES`, for interpolants."""
