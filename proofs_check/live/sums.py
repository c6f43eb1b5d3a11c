"""Accumulate the sums over steps on which the conclusions about a run are based.

Each measurement holds the sums over the steps since the previous measurement.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import skips
from elastic_jax._metrics.missed_updates import mean_of_active
from elastic_jax.routes._following import move_of
from elastic_jax.routes._route import length, lengths, squared_lengths
from proofs_check.live import rounding
from proofs_check.live.rounding import Step
from proofs_check.live.variant import Variant

NAMES = {
    "distance_sq": "d², the mean of ‖x - v‖² over the active workers",
    "bound_sq": "that of the route's bound; 0 without one",
    "update_sq": "that of ‖u‖²",
    "loss": "that of the loss",
    "weighted_distance_sq": "α d², for SGD",
    "step_size_cubed": "α³",
    "num_measured": "1 if the route's bound uses a measured contraction",
    "num_other_moves": "1 unless x moves by -α Σ w g",
    "num_parallel": "1 if all n workers have weight 1/n",
    "num_single": "1 if one worker has weight 1",
    "num_shifts": "1 if the step reports a shift of x that no check has compared",
}
"""{name of a sum: the term that each step adds to it}."""
UNSKIPPED = "num_other_moves"
"""The sum that counts the steps without a skipped gradient, unless the optimiser is SGD.

A step with one adds nothing to it, nor to the loss. A sum of its own would keep saved
states of `checked` from being restored.
"""


def of_step(step: Step, variant: Variant, *, is_shift_checked: bool = False) -> dict[str, Array]:
    """Return the term that a step adds to each sum, float[]."""
    info = step.info
    step_size = variant.step_size
    mean = partial(mean_of_active, info)
    with jax.numpy_dtype_promotion("standard"):
        alpha = step_size(step.num_steps) if callable(step_size) else step_size
        distance_sq = mean(squared_lengths(info.views, step.params))
        k = len(info.workers)
        has_equal_weights = jnp.allclose(k * info.weights, 1)
        has_all = k == variant.algorithm.num_workers and jnp.all(jnp.sort(info.workers) == jnp.arange(k))
        terms = {
            "distance_sq": distance_sq,
            "bound_sq": mean(step.declared.get("bounds", 0.0) ** 2),
            "update_sq": mean(squared_lengths(info.updates)),
            "loss": mean(info.losses),
            "weighted_distance_sq": alpha * distance_sq,
            "step_size_cubed": alpha**3,
            "num_measured": "flow" in step.declared and any(accounts.is_measured for accounts in step.flow.accounts),
            "num_other_moves": not step_size or _is_other_move(step, alpha),
            "num_parallel": has_equal_weights & has_all,
            "num_single": has_equal_weights & (k == 1),
            "num_shifts": not is_shift_checked
            and _exceeds_rounding(step, length(info.shift), mean(lengths(info.updates))),
        }
        if not step_size and skips.can_skip(step.state):
            has_skipped = skips.has_skipped(step.state, step.new_state, info.workers)
            has_skipped &= jnp.isfinite(terms["update_sq"])  # `apply_if_finite` keeps counting after it gives up
            terms |= {name: jnp.where(has_skipped, 0, terms[name]) for name in ("loss", UNSKIPPED)}
    return {name: jnp.asarray(term, float) for name, term in terms.items()}


def _is_other_move(step: Step, alpha: Any) -> Array:
    """Return whether the move of x differs from -α Σ w g by more than rounding."""
    grad = stacked.weighted_sum(step.info.weights, rounding.only_used(step.info.workers, step.info.grads))
    error = length(stacked.add(move_of(step.info), stacked.scale(alpha, grad)))
    return _exceeds_rounding(step, error, alpha * jnp.sqrt(step.largest_grad))


def _exceeds_rounding(step: Step, error: Array, update_length: Array) -> Array:
    """Return whether `error`, a length, exceeds the rounding error of updating x."""
    size = length(step.params) + update_length
    return jnp.asarray(error > rounding.ALLOWANCE * rounding.eps(step.params) * size)
