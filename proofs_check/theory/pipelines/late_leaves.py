"""PL:I1. Each leaf of a view is missing the updates since it was read, except those that are predicted.

Setting
    Variants of plain SGD whose views consist of leaves from different steps (see `view_gaps`). τ_ℓ is the delay of leaf
    ℓ, s = max(t - τ_ℓ, 0), and p is the strength of weight prediction, 0 without it.

Statement (PL:I1, equality)
    by leaf:  x_{t,ℓ} - v_{t,ℓ} = U_{t,ℓ} - U_{s,ℓ} - p τ_ℓ (U_{s,ℓ} - U_{s-1,ℓ}),  U_t = -α Σ_{r<t} Σ_j w_r^j G_r^j,
              for all t and ℓ, in every run, with U_{-1} = 0.

Why
    v_{t,ℓ} = x_{s,ℓ} + p τ_ℓ (x_{s,ℓ} - x_{s-1,ℓ}), and x_t = x_0 + U_t. Here x_t is the sum of the gradients, and not
    read from the state.

Source
    Derived above from the equations of `pipeline_sgd`.
"""

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax._methods import view_gaps
from elastic_jax.base import Algorithm
from proofs_check import claims, planted, two_samples
from proofs_check.cases import Case
from proofs_check.claims import Array, Bugs, Claim, Run, gaps

ID = "PL:I1"
NAME = "late leaves"


def has_late_leaves(algorithm: Algorithm) -> bool:
    """Return whether leaves of a view are late, and views differ from x_t for no other reason than prediction."""
    return {view_gaps.LATE_LEAVES} <= view_gaps.find_reasons(algorithm) <= {view_gaps.LATE_LEAVES, view_gaps.PREDICTED}


tried = claims.tried("rational", applies_to=has_late_leaves)


def leaf_delays(case: Case) -> np.ndarray:
    """Return the declared delay of each coordinate, int[1, d]."""
    run = case.trajectory
    leaves = two_samples.layers(run.params[0, 0], run.num_layers)
    delays = case.arguments["leaf_delays"](leaves)
    return np.repeat(jax.tree.leaves(delays), run.params.shape[-1] // run.num_layers)[None]


claims.OF_RUNS["leaf_delays"] = leaf_delays


def since_read(run: Run) -> Array:
    """Return the updates since each coordinate was read, without those that are predicted: [T, 1, d]."""
    read_steps = jnp.maximum(run.t[:, None] - run.leaf_delays, 0)
    now, at_read, before_read = (
        jnp.take_along_axis(run.generated, steps, axis=0)
        for steps in (jnp.broadcast_to(run.t[:, None], read_steps.shape), read_steps, jnp.maximum(read_steps - 1, 0))
    )
    return (now - at_read - run.prediction * run.leaf_delays * (at_read - before_read))[:, None]


CLAIMS = (Claim("by leaf", "equality", gaps, since_read, ("plain",)),)


def bugs() -> Bugs:
    """Plant delays of τ + 1 where τ is declared, and weight prediction that is not declared."""
    plants = {
        "leaves one step later than declared": planted.later_leaves,
        "prediction that is not declared": planted.undeclared_prediction,
    }
    yield from claims.in_algorithm(plants, has_late_leaves, "rational")
