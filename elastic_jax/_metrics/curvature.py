"""Measure the curvature between a view and x, and the largest curvature.

The first needs a second gradient, at x. The second comes from power iteration:

    v_{k+1} = H v_k / ‖H v_k‖,    H = ∇²f(x),    ‖H v_k‖ -> ‖H‖, the largest |eigenvalue|, from below

H v is the derivative of ∇f(x + ε v) with respect to ε, so H itself is never formed.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax
from jax import Array, lax

from elastic_jax import base, stacked
from elastic_jax._core.tracing import replaced_oracle
from elastic_jax._methods import stored
from elastic_jax.base import Algorithm, Params, PyTree


def grads_at(params: Params, algorithm: Algorithm, key: Array | None, state: PyTree, data: PyTree) -> PyTree:
    """Return a step's gradients [k, ...] at `params` [...] instead of at its views.

    The step is traced once more, so that it draws the same workers and samples. The
    compiler drops the rest of the step. The result is NaN without an oracle.
    """
    oracle = base.unchecked(base.hyper_parameters(algorithm).get("oracle"))
    is_called = False

    def oracle_at_params(keys: Array, views: PyTree, given: PyTree, workers: Array) -> tuple[Array, PyTree]:
        nonlocal is_called
        is_called = True
        assert oracle is not None
        with replaced_oracle(None):  # it may wrap another checked oracle
            return oracle(keys, stacked.like(stacked.broadcast(params, len(workers)), views), given, workers)

    with replaced_oracle(oracle and oracle_at_params):
        grads = algorithm.step(key, stored.unwrap_sweep_state(state), data)[1].grads
    return grads if is_called else stacked.scale(jnp.nan, grads)


def largest(
    objective: Callable[[Params, PyTree], Array], params: Params, data: PyTree, *, num_iterations: int
) -> Array:
    """Return ‖H v‖ after `num_iterations` power iterations from a fixed random v.

    The result is float[], in gradient / parameter units.
    """
    gradient = jax.grad(lambda x: objective(x, data))

    def iterate(_: int, carry: tuple[Params, Array]) -> tuple[Params, Array]:
        hessian_product = jax.jvp(gradient, (params,), (_normalize(carry[0]),))[1]
        return hessian_product, jnp.sqrt(stacked.norm_sq(hessian_product))

    initial_direction = optax.tree_utils.tree_random_like(jax.random.key(0), params)
    return lax.fori_loop(0, num_iterations, iterate, (initial_direction, jnp.zeros_like(stacked.norm_sq(params))))[1]


def _normalize(direction: Params) -> Params:
    """Return v/‖v‖, or 0 for v = 0."""
    norm = jnp.sqrt(stacked.norm_sq(direction))
    return stacked.scale(1 / jnp.where(norm > 0, norm, 1), direction)
