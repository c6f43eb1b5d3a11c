"""Ridge functions, the family on which users' statements are checked and attacked; see `function_families`."""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from proofs_check.function_families import (
    GRADIENTS as GRADIENTS,
    Family as Family,
    Member as Member,
    inputs as inputs,
    mean as mean,
    noises as noises,
    of_workers as of_workers,
    oracle as oracle,
)
from proofs_check.trajectory import sum_of_squares

DIM = 4
"""Number of parameters, d, for a statement that does not set DIMENSION."""


class Ridges(NamedTuple):
    """f_i(x) = c‖x‖²/2 + Σ_k φ_k(⟨a_k, x⟩) + ⟨b_i, x⟩ - lowest, with Σ_i b_i = 0.

    Each φ_k has φ_k(0) = φ_k'(0) = 0 and a second derivative that is constant between the knots -s_k, 0, s_k, 2 s_k...
    It is in [0, 1], or in [-1, 1] if f need not be convex. With λ_max(Σ_k a_k a_k^T) = L - c, all f_i are L-smooth and
    f_i - c‖x‖²/2 is convex.
    """

    convexity: Array
    """float[]. c."""
    directions: Array
    """float[r, d]. a_k."""
    heights: Array
    """float[r, K + 1] for K >= 3 knots. φ_k'' before the first knot, between knots, and after the last."""
    scales: Array
    """float[r], in units of ⟨a, x⟩. s_k > 0."""
    tilts: Array
    """float[n, d], gradient units. b_i."""
    lowest: Array
    """float[]. f* before it is subtracted."""


class SkewedRidges(NamedTuple):
    """The fields of `Ridges`, plus the skew of the gradient noise; see `noise`."""

    convexity: Array
    directions: Array
    heights: Array
    scales: Array
    tilts: Array
    lowest: Array
    probability: Array
    """float[], in (0, 1). p, the probability that the noise points in the direction of b."""


KNOTS = np.array([-1.0, 0.0, 1.0])
"""The first knots of each ridge function, in units of its scale. More heights add knots at 2, 3, ..."""


def _intervals(number: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the lower and the upper ends of `number` intervals between knots; the outer ones are infinite."""
    knots = np.append(KNOTS, np.arange(2.0, number - 2))
    return np.append(-np.inf, knots), np.append(knots, np.inf)


def _integrals(s: Array, number: int) -> tuple[Array, Array]:
    """Return F_j'(s) and F_j(s) for functions with F_j(0) = F_j'(0) = 0 whose F_j'' is 1 on interval j and else 0."""
    low, high = _intervals(number)
    # 0 is a knot: the interval lies on one side of it, at a distance of `near` to `far`
    near = np.minimum(np.abs(low), np.abs(high))
    far = np.maximum(np.abs(low), np.abs(high))
    side = np.where(high > 0, 1.0, -1.0)
    ramp = jnp.clip(side * s - near, 0.0, far - near)
    beyond = jnp.maximum(side * s - far, 0.0)
    width = np.where(np.isfinite(far), far - near, 0.0)
    return jnp.asarray(side * ramp), ramp**2 / 2 + width * beyond


def _evaluate_ridges(function: Ridges, worker: Array, x: Array) -> tuple[Array, Array]:
    # φ(u) = s² ψ(u/s), so that φ'(u) = s ψ'(u/s) and φ''(u) = ψ''(u/s)
    slopes, values = jax.vmap(partial(_integrals, number=function.heights.shape[-1]))(
        function.directions @ x / function.scales
    )
    tilt = jnp.where(worker >= 0, jnp.asarray(function.tilts)[worker], 0.0)
    ridges = function.scales**2 @ jnp.sum(function.heights * values, axis=1)
    value = function.convexity * (x @ x) / 2 + ridges + tilt @ x - function.lowest
    slope = (function.scales * jnp.sum(function.heights * slopes, axis=1)) @ function.directions
    return value, function.convexity * x + slope + tilt


RIDGES = Family("ridge functions", _evaluate_ridges)
SKEWED = Family("ridge functions with skewed noise", _evaluate_ridges)


def scaled(member: Member, factor: Any) -> Member:
    """Return the problem f_s(x) = s² f(x/s) with start s x_0 and noise s b, whose gradients are s times as large.

    The constants L and c are unchanged. ζ² and σ² are multiplied by s².
    """
    scaled_fields = {
        name: factor**power * getattr(member.function, name)
        for name, power in _POWERS.items()
        if name in member.function._fields
    }
    function = member.function._replace(**scaled_fields)
    noise = member.noise * factor if member.noise.ndim == 1 else jnp.asarray(member.noise).at[0].multiply(factor)
    return Member(function, noise, factor * member.start, factor * member.optimum)


_POWERS = {"scales": 1, "centres": 1, "tilts": 1, "offsets": 2, "lowest": 2}
"""{field of a function: the power of s by which `scaled` multiplies it}."""


def _ridge_minimum(heights: Array) -> Array:
    """Return min φ for heights [K + 1], the first and last of which must be positive.

    φ is quadratic between knots, so its minimum is at a knot, or where φ' vanishes within an interval.
    """
    low, high = _intervals(len(heights))
    ends = np.append(high[0], low[1:])  # the finite end of each interval
    slopes, values = jax.vmap(partial(_integrals, number=len(heights)))(jnp.asarray(ends))
    slope = slopes @ heights
    value = values @ heights
    curvature = jnp.where(heights > 0, heights, 1.0)
    vertex = ends - slope / curvature
    is_within = (heights > 0) & (low <= vertex) & (vertex <= high)
    vertex_value = jnp.where(is_within, value - slope**2 / (2 * curvature), 0.0)
    return jnp.minimum(jnp.min(value), jnp.min(vertex_value))


def ridges(
    raw_directions: Array,
    raw_heights: Array,
    raw_tilts: Array,
    *,
    smoothness: float | Array,
    convexity: float | Array | None,
    heterogeneity: float | Array,
    scales: Array | None = None,
) -> Ridges:
    """Project arbitrary arrays of the right shapes onto ridge functions with the given constants.

    Args:
        raw_directions: float[r, d], r <= d if f need not be convex. They are scaled, or made orthogonal.
        raw_heights: float[r, K + 1]. They are clipped.
        raw_tilts: float[n, d]. They are centred and scaled.
        smoothness: L.
        convexity: c >= 0, or None if f need not be convex.
        heterogeneity: ζ² = (1/n) Σ_i ‖∇f_i(x) - ∇f(x)‖² at every x.
        scales: float[r] > 0, in units of ⟨a, x⟩; None for 1.
    """
    scales = jnp.ones(len(raw_directions)) if scales is None else scales
    c = 0.0 if convexity is None else convexity
    centered = raw_tilts - jnp.mean(raw_tilts, axis=0)
    spread_sq = jnp.mean(sum_of_squares(centered))
    tilts = centered * jnp.sqrt(heterogeneity) / jnp.sqrt(jnp.where(spread_sq > 0, spread_sq, 1.0))

    if convexity is None:
        rotation, triangle = jnp.linalg.qr(raw_directions.T)
        rotation = rotation * jnp.where(jnp.diagonal(triangle) < 0, -1.0, 1.0)  # keep the first direction
        heights = jnp.clip(raw_heights, -1.0, 1.0)
        heights = heights.at[:, jnp.array([0, -1])].set(jnp.clip(heights[:, jnp.array([0, -1])], 0.05, 1.0))
        lowest = scales**2 @ jax.vmap(_ridge_minimum)(
            heights
        )  # directions are orthogonal: each φ_k has its own minimum
        return Ridges(jnp.zeros(()), rotation.T * smoothness**0.5, heights, scales, tilts, lowest)

    is_wide = raw_directions.shape[0] < raw_directions.shape[1]
    gram = raw_directions @ raw_directions.T if is_wide else raw_directions.T @ raw_directions
    directions = raw_directions * (jnp.maximum(smoothness - c, 1e-300) / jnp.linalg.eigvalsh(gram)[-1]) ** 0.5
    return Ridges(jnp.asarray(c, float), directions, jnp.clip(raw_heights, 0.0, 1.0), scales, tilts, jnp.zeros(()))


FAMILIES: dict[Family, Any] = {RIDGES: Ridges, SKEWED: SkewedRidges, GRADIENTS: None}
"""{family: the named tuple type of its functions, or None for an array}. Used for saved problems."""
