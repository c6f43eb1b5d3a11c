"""The gradient ascent that all searches share."""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array, lax

from elastic_jax import stacked
from elastic_jax._core import pytrees
from elastic_jax._engine.xla import QUICK

Variables = dict[str, Any]
"""The unconstrained arrays of a search, by name, such as the result of `members.raw`."""

FAST: dict[str, Any] = {**QUICK, "xla_backend_optimization_level": 1}
"""Compiler options for programs whose steps run hundreds of times."""


def climb(
    height_of: Callable[[Variables, Any], Array], starts: Variables, inputs: Any, *, num_ascents: int
) -> tuple[Variables, Array]:
    """Improve each of m starts by gradient ascent.

    Args:
        height_of: `height_of(variables, inputs) -> float[]`, differentiable.
        starts: leaves [m, ...].
        inputs: leaves [B, m, ...]; ascent step s uses batch s mod B.
        num_ascents: the number of steps, >= 1.

    Returns:
        The final variables, [m, ...], and the mean of their last heights over all
        batches, [m]. With a single batch, the best iterate is returned instead, since
        a step can leave a kink or cross a jump.
    """
    num_batches = stacked.num_rows(inputs)
    # steps become small, so that the ascent settles on kinks of the maximum over t
    optimizer = optax.adam(optax.cosine_decay_schedule(0.1, num_ascents, alpha=1e-3))

    def ascend(carry: tuple[Any, ...], step: Array) -> tuple[tuple[Any, ...], Array]:
        variables, opt_state, best = carry
        batch = pytrees.take(inputs, step % num_batches)
        heights, grads = jax.vmap(jax.value_and_grad(height_of))(variables, batch)
        descent = jax.tree.map(lambda leaf: -jnp.nan_to_num(leaf), grads)
        with jax.numpy_dtype_promotion("standard"):
            updates, opt_state = optimizer.update(descent, opt_state)
        best = jax.tree.map(partial(jax.vmap(jnp.where), heights > best[1]), (variables, heights), best)
        return (jax.tree.map(jnp.add, variables, updates), opt_state, best), heights

    initial_carry = starts, optimizer.init(starts), (starts, jnp.full(stacked.num_rows(starts), -jnp.inf))
    (last, _, best), history = lax.scan(ascend, initial_carry, jnp.arange(num_ascents))
    return best if num_batches == 1 else (last, jnp.mean(history[-min(num_batches, num_ascents) :], axis=0))


def highest_first(heights: Any) -> np.ndarray:
    """Return the indices that sort by decreasing height. Ties keep their order."""
    return np.argsort(-np.asarray(heights), kind="stable")
