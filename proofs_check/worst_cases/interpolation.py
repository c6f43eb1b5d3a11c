"""Interpolate given points by a function of a class: when such a function exists, its formula, and its minimum.

F(c, L) is the class of L-smooth f for which h(x) = f(x) - c‖x‖²/2 is convex: strongly convex functions for c > 0,
convex ones for c = 0, and all L-smooth ones for c = -L. With M = L - c, h is convex and M-smooth.

**Conditions.** Let h_i = f_i - c‖x_i‖²/2 and h'_i = g_i - c x_i. Some f in F(c, L) has the values f_i and the gradients
g_i at the points x_i if and only if

    h_i >= h_j + ⟨h'_j, x_i - x_j⟩ + ‖h'_i - h'_j‖²/(2M)   for all i, j.                                          (1)

*Necessary:* φ(x) = h(x) - ⟨h'_j, x⟩ is convex, M-smooth and smallest at x_j. A gradient step of length 1/M from x_i
lowers it by at least ‖φ'(x_i)‖²/(2M), so φ(x_j) <= φ(x_i) - ‖h'_i - h'_j‖²/(2M). This is (1).

*Sufficient:* let c_i = x_i - h'_i/M, d_i = h_i - ‖h'_i‖²/(2M) and

    f(x) = c‖x‖²/2 + min_w [ (M/2) ‖x - Σ_i w_i c_i‖² + Σ_i w_i d_i ],   w_i >= 0, Σ_i w_i = 1.                   (2)

This f is in F(c, L) for *any* c_i and d_i. The bracket is convex in (x, w), so its minimum over w is convex in x. For
each w the bracket is (M/2)‖x‖² plus a function that is linear in x, so the minimum is (M/2)‖x‖² plus a concave
function.

It also has the given values and gradients. At x_i, w = e_i gives the value h_i. No w gives less: for every s, the
bracket is at least min_j [⟨s, x - c_j⟩ + d_j] - ‖s‖²/(2M), and with x = x_i and s = h'_i this is at least h_i by (1).
So w = e_i is optimal, and the gradient of the minimum is M (x_i - c_i) = h'_i.

Source of (1): A. Taylor, J. Hendrickx and F. Glineur, Smooth strongly convex interpolation and exact worst-case
performance of first-order methods, Mathematical Programming 161, 2017, arXiv:1502.05666 (recalled).
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core import arguments
from proofs_check.trajectory import sum_of_squares
from proofs_check.worst_cases import simplex


class Interpolant(NamedTuple):
    """The function (2), in F(c, L) for any centres and offsets."""

    smoothness: Array
    """L, float[]."""
    convexity: Array
    """c in [-L, L), float[]."""
    centres: Array
    """c_i, float[N, d], parameter units."""
    offsets: Array
    """d_i, float[N], units of the loss."""


def conditions(points: Array, slopes: Array, values: Array, smoothness: float, convexity: float) -> Array:
    """Return the left minus the right side of (1) for all pairs i != j, float[N (N - 1)], ordered by i, then j.

    All are >= 0 if and only if a function in F(c, L) has these values and gradients. The result is differentiable.

    Args:
        points: x_i, float[N, d].
        slopes: g_i, float[N, d].
        values: f_i, float[N].
        smoothness: L > 0.
        convexity: c in [-L, L); 0 for convex functions, -L for all L-smooth ones.
    """
    curvature, heights, gradients = _convex_part(points, slopes, values, smoothness, convexity)
    i, j = np.nonzero(~np.eye(len(values), dtype=bool))
    above_tangent = heights[i] - heights[j] - jnp.sum(gradients[j] * (points[i] - points[j]), axis=1)
    return above_tangent - sum_of_squares(gradients[i] - gradients[j]) / (2 * curvature)


def through(points: Array, slopes: Array, values: Array, smoothness: float, convexity: float) -> Interpolant:
    """Return the interpolant (2) of the points. It matches their values and gradients if all `conditions` are >= 0.

    If a condition is violated, the function is still in F(c, L), but lower than f_i at some points. The arguments are
    those of `conditions`.
    """
    curvature, heights, gradients = _convex_part(points, slopes, values, smoothness, convexity)
    centres = points - gradients / curvature
    offsets = heights - sum_of_squares(gradients) / (2 * curvature)
    return Interpolant(jnp.asarray(smoothness), jnp.asarray(convexity), centres, offsets)


def value(function: Interpolant, point: Array) -> Array:
    """Return f(x), float[]; its derivatives are exact.

    The optimal weights are treated as constants when differentiating, since the
    derivatives of the minimum in (2) with respect to w are zero.

    Args:
        function: any interpolant.
        point: x, float[d], parameter units.
    """
    curvature = function.smoothness - function.convexity
    weights = simplex.weights(*lax.stop_gradient((point, function.centres, function.offsets, curvature)))
    distance_sq = jnp.sum((point - weights @ function.centres) ** 2)
    return (function.convexity * (point @ point) + curvature * distance_sq) / 2 + weights @ function.offsets


# traced once for all programs that contain it
value_and_slope = jax.jit(jax.value_and_grad(value, argnums=1), inline=True)
"""`value_and_slope(function, point)` returns f(x), float[], and ∇f(x), float[d]."""


def lowest(function: Interpolant) -> tuple[Array, Array]:
    """Return inf f, float[], and a point that attains it, float[d].

    For fixed w, (2) is a quadratic in x with curvature c + M = L. It is smallest at x = M y/L with y = Σ w_i c_i, so

        inf f = min_w [ (M c/(2L)) ‖Σ_i w_i c_i‖² + Σ_i w_i d_i ].

    For c <= 0 the bracket is concave in w, so a single centre attains the minimum. For a function from `through` it is
    min_i f_i - ‖g_i‖²/(2L), since (2) with w = e_i is f_i + ⟨g_i, x - x_i⟩ + (L/2) ‖x - x_i‖². For c > 0 the bracket is
    convex, and `simplex.weights` finds the minimum.
    """
    smoothness, convexity, centres, offsets = function
    ratio = (smoothness - convexity) / smoothness
    is_convex = convexity > 0
    mixed = simplex.weights(jnp.zeros_like(centres[0]), centres, offsets, jnp.where(is_convex, ratio * convexity, 1))
    single = jnp.argmin(offsets + ratio * convexity / 2 * sum_of_squares(centres))
    centre = jnp.where(is_convex, mixed @ centres, centres[single])
    return value(function, ratio * centre), ratio * centre


def _convex_part(
    points: Array, slopes: Array, values: Array, smoothness: float, convexity: float
) -> tuple[float, Array, Array]:
    """Return M, h_i and h'_i; raise an error if L, c or a shape is invalid."""
    smoothness = arguments.positive_real("smoothness", smoothness)
    convexity = arguments.real("convexity", convexity, low=-smoothness, below=smoothness)
    points = arguments.floats("points", points, jnp.shape(points)[:1] + jnp.shape(slopes)[1:2])
    arguments.floats("slopes", slopes, jnp.shape(points))
    arguments.floats("values", values, jnp.shape(points)[:1])
    heights = values - convexity / 2 * sum_of_squares(points)
    return smoothness - convexity, heights, slopes - convexity * points
