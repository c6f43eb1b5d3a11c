"""Give synchronous and asynchronous local steps the same inner optimiser: reset every round, with a decaying rate.

`fedbuff_sgd` starts a new optimiser for each job.
`outer_optimizer_sgd` keeps one optimiser for the whole run. `renewed` and `scheduled`
remove this difference.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax.base import Algorithm, Info, PyTree


def renewed(optimizer: optax.GradientTransformation, period: int) -> optax.GradientTransformation:
    """Wrap an optimiser so that its state is reset every `period` steps."""

    def init(params: PyTree) -> tuple[Array, PyTree]:
        return jnp.int32(0), optimizer.init(params)

    def update(
        grads: PyTree, state: tuple[Array, PyTree], params: PyTree = None
    ) -> tuple[PyTree, tuple[Array, PyTree]]:
        count, previous_state = state
        is_first = count % period == 0
        inner_state = jax.tree.map(
            lambda new, old: jnp.where(is_first, new, old), optimizer.init(params), previous_state
        )
        updates, inner_state = optimizer.update(grads, inner_state, params)
        return updates, (count + 1, inner_state)

    return optax.GradientTransformation(init, update)


def scheduled(build: Callable[[Array], Algorithm]) -> Algorithm:
    """Return an algorithm that takes step t with `build(t)`. The structure of the state must not depend on t."""
    return build(jnp.int32(0))._replace(step=partial(_step, build=build))


def _step(key: Array, state: Any, data: PyTree, *, build: Callable[[Array], Algorithm]) -> tuple[Any, Info]:
    return build(state.num_steps).step(key, state, data)
