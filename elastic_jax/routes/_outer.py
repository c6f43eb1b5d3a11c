"""Equations of an optimiser whose input is a mean over workers.

Examples are the outer step of DiLoCo and the step of a server.

Adam and sign updates can turn the last bit of a small mean into a full step. The
optimiser is therefore also applied to the mean plus and minus its rounding error. Each
entry of the result may be off by twice the change that this causes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import arrays
from elastic_jax.base import Params, PyTree
from elastic_jax.routes._route import Flow, Step, route
from elastic_jax.routes._timetable import ends_round


def rounding_of_mean(weights: Array, rows: PyTree) -> Params:
    """Return the rounding error in each entry of Σ_i w_i rows_i: [k], [k, ...] -> [...].

    It includes the rounding error of the rows themselves.
    """
    sizes = stacked.weighted_sum(jnp.abs(weights), jax.tree.map(jnp.abs, rows))
    return jax.tree.map(lambda size: (4 + len(weights) ** 0.5) * float(jnp.finfo(size.dtype).eps) * size, sizes)


def with_slack(function: Callable[[PyTree], PyTree], mean: PyTree, error: PyTree) -> tuple[PyTree, PyTree]:
    """Return `function(mean)`, and its tolerance if `mean` is off by `error`."""

    def spread(middle: Array, low: Array, high: Array) -> Array:
        if not arrays.has_float_dtype(middle):
            return jnp.zeros(middle.shape)
        return 2 * jnp.maximum(jnp.abs(low - middle), jnp.abs(high - middle))

    results = [function(shifted) for shifted in (mean, stacked.subtract(mean, error), stacked.add(mean, error))]
    return results[0], jax.tree.map(spread, *jax.tree.map(jnp.asarray, results))


def no_slack(tree: PyTree) -> tuple[PyTree, PyTree]:
    """Return an exact result with a tolerance of 0, in the format of `with_slack`."""
    return tree, jax.tree.map(
        lambda leaf: jnp.zeros(leaf.shape, leaf.dtype if arrays.has_float_dtype(leaf) else float), tree
    )


def optimize(
    optimizer: optax.GradientTransformation, opt_state: PyTree, params: Params, loss: Array | None = None
) -> Callable[[Params], tuple[Params, PyTree]]:
    """Return a function that maps a gradient to new parameters and optimiser state."""

    def apply(grad: Params) -> tuple[Params, PyTree]:
        update, new_state = stacked.update_optimizer(optimizer, grad, opt_state, params, loss)
        return stacked.add(params, update), new_state

    return apply


def serve_mean(step: Step, is_due: Array, optimizer: optax.GradientTransformation) -> Flow:
    """Return the flow of the outer step z' = z + outer(Σ_i w_i (z - y^i)), if `is_due`.

    x then moves from the mean of y to z'.
    """
    z = step.state.server_params
    opt_state = step.state.server_opt_state
    weights = step.info.weights
    stepped = stacked.add(step.info.views, step.updates)

    def serve() -> tuple[PyTree, PyTree]:
        delta = stacked.weighted_sum(weights, stacked.subtract(stacked.broadcast(z, len(weights)), stepped))
        outer = optimize(optimizer, opt_state, z, jnp.mean(step.info.losses))
        return with_slack(outer, delta, rounding_of_mean(weights, stepped))

    (new_z, new_state), (z_slack, state_slack) = stacked.if_due(is_due, serve, lambda: no_slack((z, opt_state)))
    shift = stacked.scale(is_due.astype(float), stacked.subtract(new_z, stacked.weighted_sum(weights, stepped)))
    return Flow(
        params={"server_params": new_z},
        schedule={"server_opt_state": new_state},
        info={"shift": shift},
        slack={"server_params": z_slack, "server_opt_state": state_slack, "shift": z_slack},
    )


@route("server_params", "server_opt_state", optional=("next_averaging",))
def outer_step(
    step: Step, *, outer_optimizer: optax.GradientTransformation, period: Any, first_exchange: int | None = None
) -> Flow:
    """The equations of an outer step, which is taken every `period` steps.

    The step sets z = z + outer(z - the mean of the workers), and x becomes z.

    Put these equations in `INVARIANTS`, next to `ROUTE = routes.outer`. Name the fields
    that hold z and the state of `outer_optimizer`:
    `routes.outer_step.on("server_params", "server_opt_state")`.
    """
    is_due, _ = ends_round(step.num_steps, period, first_exchange, step.state)
    return serve_mean(step, is_due, outer_optimizer)
