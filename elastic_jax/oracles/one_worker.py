"""Wrap the user's function of one worker into a function that returns a gradient.

The strategies evaluate this wrapper. It checks the arguments and results of the user's
function during tracing, so the checks cost nothing in the compiled program.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import Array, lax

from elastic_jax import _engine
from elastic_jax._core import arguments, frozen_weights
from elastic_jax._core.tracing import call_alone
from elastic_jax.base import Params, PyTree
from elastic_jax.oracles import microbatches


class Weighted(NamedTuple):
    """A weighted mean, together with the sum of its weights.

    Return a `Weighted` from a loss that averages over unmasked tokens, or that has
    class weights. The weight says how much the batch counts when the loss on all data
    is measured.

    The weight does not scale the gradient, with one exception: a batch of weight 0 has
    the loss 0 and the gradient 0, even if its value is 0/0. Micro-batches are averaged
    by their weights, so the weights must not depend on the parameters.
    """

    value: Array
    """float[]. The weighted mean, Σ_j w_j loss_j / Σ_j w_j.

    In a `supervised.Measure`, the shape is [b], with one mean for each example.
    """
    weight: Array
    """The sum of the weights, Σ_j w_j >= 0, with the same shape as `value`.

    A typical weight is the number of unmasked tokens.
    """


class OfLoss(partial[tuple[Array, Params]]):
    """`from_loss` bound to a loss, with what is known about that loss.

    The record of a run shows only the loss.
    """

    batch: PyTree = None
    """The shapes of a batch, if the problem has supplied them.

    In that case, the problem has also checked the loss.
    """
    shard_sizes: tuple[int, ...] = ()
    """The number of examples of each worker, if the problem has supplied them."""
    test_owners: Any = None
    """int32[k]: the worker that owns each test example, or -1; None if that is unknown."""
    ranks: tuple[Any, tuple[int, ...] | None] = (None, None)
    """A cache of the last call of `forward_pass.ranks`.

    It holds the paths and shapes of the parameters, and the ranks of their leaves.
    """


def from_loss(
    params: Params,
    *batch: Any,
    loss: Callable[..., Any],
    num_microbatches: int = 1,
    allow_faults: tuple[str, ...] = (),
    frozen: frozen_weights.Frozen | None = None,
) -> tuple[Array, Params]:
    """Return the value and gradient of `loss(params, *batch) -> float[]`.

    `batch` may end with a key. The loss gets `frozen`, if there is one, by that name.
    """

    def evaluate_batch(params: Params, *batch: Any) -> tuple[Array, Params, Array | None]:
        (value, weight), grad = jax.value_and_grad(partial(_loss, loss, frozen), has_aux=True)(params, *batch)
        if weight is not None:
            is_empty = weight == 0
            value, grad = jax.tree.map(lambda leaf: lax.select(is_empty, jnp.zeros_like(leaf), leaf), (value, grad))
        return value, grad, weight

    return microbatches.mean(evaluate_batch, num_microbatches, params, *batch, allowed=allow_faults)


def from_value_and_grad(
    params: Params,
    *batch: Any,
    value_and_grad: Callable[..., Any],
    num_microbatches: int = 1,
    allow_faults: tuple[str, ...] = (),
) -> tuple[Array, Params]:
    """Call `value_and_grad(params, *batch)`, and check its result (float[], [...])."""

    def evaluate_batch(params: Params, *batch: Any) -> tuple[Array, Params, None]:
        result = _call_user_function("value_and_grad", value_and_grad, params, *batch)
        loss, grad = arguments.pair("value_and_grad(params, batch)", result, "(loss, grad)")
        return arguments.floats("loss", loss, ()), arguments.like("grad", grad, params, "params"), None

    return microbatches.mean(evaluate_batch, num_microbatches, params, *batch, allowed=allow_faults)


def from_grad(
    params: Params,
    *batch: Any,
    grad: Callable[..., Params],
    num_microbatches: int = 1,
    allow_faults: tuple[str, ...] = (),
) -> tuple[Array, Params]:
    """Return a placeholder loss and the gradient `grad(params, *batch)`.

    The loss is 0, or NaN if the gradient is not finite.
    """

    def evaluate_batch(params: Params, *batch: Any) -> tuple[Array, Params, None]:
        gradient = arguments.like(
            "grad(params, batch)", _call_user_function("grad", grad, params, *batch), params, "params"
        )
        leaves = jax.tree.leaves(gradient)
        is_finite = jnp.stack([jnp.all(jnp.isfinite(leaf)) for leaf in leaves]).all()
        dtype = jnp.result_type(leaves[0])
        return jnp.where(is_finite, jnp.zeros((), dtype), jnp.full((), jnp.nan, dtype)), gradient, None

    return microbatches.mean(evaluate_batch, num_microbatches, params, *batch, allowed=allow_faults)


def _loss(
    loss: Callable[..., Any], frozen: frozen_weights.Frozen | None, params: Params, *batch: Any
) -> tuple[Array, Array | None]:
    """Return the loss, and its weight; None if it has none."""
    result = _call_user_function("loss", loss, params, *batch, frozen=frozen)
    if isinstance(result, Weighted):
        if jnp.shape(result.weight) != ():
            raise TypeError(f"the loss has the weight {arguments.describe(result.weight)}; it must be one number")
        return arguments.floats("loss(params, batch).value", result.value, ()), jnp.asarray(result.weight)
    if isinstance(result, tuple):
        raise TypeError(
            f"loss(params, batch) = {arguments.describe(result)}; it must be a floating-point array of shape (), or "
            "oracles.Weighted(mean, weight) for a mean over unmasked tokens. It cannot return a new state, such as "
            "batch_stats: see 'Dropout and batch normalisation' in docs/notebooks/models.md"
        )
    return arguments.floats("loss(params, batch)", result, ()), None


def _call_user_function(
    name: str, function: Callable[..., Any], params: Params, *batch: Any, frozen: frozen_weights.Frozen | None = None
) -> Any:
    """Call `function(params, *batch)`, and add its arguments to any error.

    The new error also names the cause.
    """
    try:
        return call_alone(frozen_weights.give(function, frozen), params, *batch)
    except (TypeError, ValueError, LookupError, AttributeError) as error:
        shapes = " and ".join(map(arguments.describe, batch))
        cause = f"{type(error).__name__}: {error}".partition("\n")[0]
        raise TypeError(
            f"{name} = {function!r} cannot take params = {arguments.describe(params)} with batch = {shapes}: {cause}"
        ) from error
    except Exception as error:
        if recipe := _engine.forward_pass.RECIPES.get(type(error).__name__):
            raise TypeError(f"{name} = {function!r} fails in flax: {error}\n{recipe}") from error
        raise
