"""EC:P5. In every run a read of shared memory is within α Σ ‖G‖ of x_t, summed over the last τ writes.

Setting
    Variants whose views are missing parts of the last τ writes to a shared memory, but nothing else (see `view_gaps`).

Statement (EC:P5, tight)
    ‖x_t - v_t‖ <= α Σ_{s=t-τ}^{t-1} ‖G_s‖                                          for all t, in every run;
    without expectations, constants of the problem, or assumptions on how the unseen coordinates are chosen. Attained if
    all gradients are equal and all of the last τ writes are unseen.

Why
    Apply the triangle inequality to EC:I6, and use ‖D G‖ <= ‖G‖ for a diagonal matrix D with entries 0 and 1.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, row on shared memory; proved
    above.
"""

import jax.numpy as jnp

from proofs_check import cases, claims, planted
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, norms
from proofs_check.theory.identities.unseen_writes import writes_are_unseen

ID = "EC:P5"
NAME = "window of writes"
tried = claims.tried("linear", "rational", "quadratic", applies_to=writes_are_unseen)


def distance(run: Run) -> Array:
    """Return ‖x_t - v_t‖."""
    return jnp.sqrt(run.distances_sq[:, 0])


def window(run: Run) -> Array:
    """Return α Σ_{s=t-τ}^{t-1} ‖G_s‖."""
    sums = jnp.cumulative_sum(norms(run.updates[:, 0]), include_initial=True)
    return sums[:-1] - sums[jnp.maximum(run.t - run.delay, 0)]


CLAIMS = (
    Claim(
        "in every run", "tight", distance, window, ("single", "plain"), in_every_run=True, scale=lambda run: run.scale
    ),
)


def bugs() -> Bugs:
    """Plant an unseen write of age τ + 1, on gradients that attain the bound."""
    yield Bug("a write of age τ + 1 is unseen", cases.with_bug(planted.older_reads, writes_are_unseen, "linear"))
