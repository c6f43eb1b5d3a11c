"""EC:P7. In every run with error feedback, a memory is at most a geometrically discounted sum of past gradient norms.

Setting
    The statement covers synchronous variants with error feedback. The compressor is a contraction for every random
    draw: ‖C(w) - w‖² <= γ ‖w‖². The memory e_t^i is the residual that worker i has not sent yet.

Statement (EC:P7, tight)
    one step:  ‖e_{t+1}^i‖ <= √γ (‖e_t^i‖ + α ‖G_t^i‖)                              for all t and i, in every run,
    unrolled:  ‖e_t^i‖ <= α Σ_{s<t} γ^{(t-s)/2} ‖G_s^i‖.
    Attained at the first step by top-k on gradients with equal entries.

Why
    The new memory is e_{t+1} = w - C(w) with w = e_t - α G_t, so ‖e_{t+1}‖ <= √γ ‖w‖. Apply the triangle inequality,
    and unroll from e_0 = 0.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the lemma on compression with error
    feedback, without its expectation; Stich, Cordonnier, Jaggi, Sparsified SGD with Memory, 2018, arXiv 1809.07599
    (recalled), Lemma 3.2, for the idea.
"""

from collections.abc import Iterator

import jax.numpy as jnp

from proofs_check import missing_messages
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, norms_sq
from proofs_check.theory.compression import specimens

ID = "EC:P7"
NAME = "norm of the memory"


def next_memories(run: Run) -> Array:
    """Return ‖e_{t+1}^i‖."""
    return norms_sq(run.memories)[1:] ** 0.5


def one_step(run: Run) -> Array:
    """Return √γ (‖e_t^i‖ + α ‖G_t^i‖)."""
    lengths = norms_sq(run.memories) ** 0.5 + run.step_size * norms_sq(run.grads) ** 0.5
    return run.fraction_lost**0.5 * lengths[:-1]


def unrolled(run: Run) -> Array:
    """Return α Σ_{s<=t} γ^{(t+1-s)/2} ‖G_s^i‖."""
    ages = run.t[1:, None] - run.t[:-1]
    discounts = jnp.where(ages > 0, run.fraction_lost ** (ages / 2), 0.0)
    return run.step_size * discounts @ norms_sq(run.grads)[:-1] ** 0.5


ASSUMED = ("contraction", specimens.has_pathwise, "plain")
CLAIMS = (
    Claim("one step", "tight", next_memories, one_step, ASSUMED, in_every_run=True),
    Claim("unrolled", "tight", next_memories, unrolled, ASSUMED, in_every_run=True),
)


def tried() -> Iterator[Case]:
    """Yield a case for each synchronous variant with error feedback and each compressor in `specimens.PATHWISE`."""
    return specimens.with_memory(specimens.PATHWISE, ("linear", "rational", "quadratic"))


def bugs() -> Bugs:
    """Plant γ instead of √γ, and half of α."""
    case = next(specimens.with_memory(specimens.PATHWISE, ("linear",)))
    yield Bug("γ in place of √γ", case, misread={"fraction_lost": missing_messages.fraction_lost(case) or 0.0})
    yield Bug("α halved", case, misread={"step_size": 0.5})
