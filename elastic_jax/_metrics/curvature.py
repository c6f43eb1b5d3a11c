"""Compute the largest curvature of an objective by power iteration.

    v_{k+1} = H v_k / ‖H v_k‖,    H = ∇²f(x),    ‖H v_k‖ -> ‖H‖, the largest |eigenvalue|, from below

H v is the derivative of ∇f(x + ε v) with respect to ε, so that H itself is never formed.
"""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax
from jax import Array, lax

from elastic_jax import stacked
from elastic_jax.base import Params, PyTree


def largest(
    objective: Callable[[Params, PyTree], Array], params: Params, data: PyTree, *, num_iterations: int
) -> Array:
    """Return ‖H v‖ after `num_iterations` from a fixed random v: float[], gradient / parameter units."""

    def gradient(x: Params) -> Params:
        return jax.grad(objective)(x, data)

    def iterate(_: int, carry: tuple[Params, Array]) -> tuple[Params, Array]:
        hessian_product = jax.jvp(gradient, (params,), (_normalize(carry[0]),))[1]
        return hessian_product, jnp.sqrt(stacked.norm_sq(hessian_product))

    initial_direction = optax.tree_utils.tree_random_like(jax.random.key(0), params)
    return lax.fori_loop(0, num_iterations, iterate, (initial_direction, jnp.zeros_like(stacked.norm_sq(params))))[1]


def _normalize(direction: Params) -> Params:
    """Return v/‖v‖, or 0 for v = 0."""
    norm = jnp.sqrt(stacked.norm_sq(direction))
    return stacked.scale(1 / jnp.where(norm > 0, norm, 1), direction)
