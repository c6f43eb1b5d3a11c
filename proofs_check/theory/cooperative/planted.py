"""Planted bugs in mixing: each function returns the given algorithm with one mistake.

The arguments that the algorithm declares do not change.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax.base import PyTree
from proofs_check.claims import Plant
from proofs_check.planted import Taken, bug, with_arguments


@bug
def late_mixing(step: Taken) -> Any:
    """Mix one step late: when t is a multiple of H, instead of t + 1."""
    return step.misreading("num_steps", step.state.num_steps - 1)


@bug
def starting_late(step: Taken) -> Any:
    """Mix one step late, but not at t = 0, so that the algorithm never mixes more often than declared."""
    return step.misreading("num_steps", jnp.maximum(step.state.num_steps - 1, 0))


mixing_every_step = partial(with_arguments, period=1)
never_mixing = partial(with_arguments, period=10**6)


@bug
def summing(step: Taken) -> Any:
    """Replace rows by their sum instead of their mean."""
    factor = jnp.where(_is_due(step), float(step.bound["num_workers"]), 1.0)
    return step.ending_with(local_params=stacked.scale(factor, step.new_state.local_params))


WRONG_MIXINGS: dict[str, Plant] = {
    "mixing one step late": late_mixing,
    "averaging every step": mixing_every_step,
    "rows are multiplied by n": summing,
}
"""Bugs that are detectable in a run without gradients."""


@bug
def from_the_first(step: Taken) -> Any:
    """Average each row with row 0 when mixing is due, so that rows of W sum to 1 but columns do not."""
    return step.again(mixing=step.bound["mixing"]._replace(mix=_half_of_the_first))


@bug
def moved_anchor(step: Taken) -> Any:
    """Pull the anchor towards the workers' new parameters, which have already been pulled towards the anchor."""
    anchor = step.state.anchor_params
    a = step.bound["elasticity"]
    gaps = jax.tree.map(lambda rows, anchor_leaf: a * (rows - anchor_leaf[None]), step.new_state.local_params, anchor)
    new_anchor = stacked.add(anchor, stacked.weighted_sum(jnp.ones(step.bound["num_workers"]), gaps))
    return step.ending_with(anchor_params=stacked.where(_is_due(step), new_anchor, anchor))


@bug
def prompt_average(step: Taken) -> Any:
    """At the end of a round, average the workers' latest parameters instead of those at the start of the round."""
    state = step.state
    if hasattr(state, "round_params"):
        return step.again(state._replace(round_params=state.local_params))
    return step.again(state._replace(anchor_params=stacked.worker_mean(state.local_params)))


without_momentum = partial(with_arguments, anchor_decay=0.0)
"""Ignore the declared momentum of the anchor."""


def _half_of_the_first(key: Array, num_mixings: Array, rows: PyTree) -> PyTree:
    del key, num_mixings
    return jax.tree.map(lambda leaf: 0.5 * (leaf + leaf[:1]), rows)


def _is_due(step: Taken) -> Array:
    return (step.state.num_steps + 1) % step.bound["period"] == 0
