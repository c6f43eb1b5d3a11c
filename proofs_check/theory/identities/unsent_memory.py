"""EC:I7. With error feedback, the view is missing exactly what the memories hold.

Setting
    Synchronous variants with error feedback: all views are the stored parameters, and are only missing what compression
    held back (see `view_gaps`).

Statement (EC:I7, equality)
    x_t - v_t^i = + (1/n) Σ_j e_t^j                                       for all t and i, in every run.
    The memories here have the sign of an update and include α: e = w - C(w) with w = e - α G. The source stores
    gradients, ε = -e, and writes x_t - v_t = -(1/n) Σ_j ε_t^j.

Why
    Every update has either been sent, and is then in v, or is still in a memory. So mass is conserved in the sum over
    workers. Here x_t is the sum of the gradients. It is not read from the state, because `global_params` adds the
    memories by definition.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the row on compression with error
    feedback in Table 1; Stich, Cordonnier, Jaggi, Sparsified SGD with Memory, 2018, arXiv 1809.07599 (recalled),
    section 3, for the virtual sequence.
"""

from functools import partial

import jax.numpy as jnp

from elastic_jax._methods import view_gaps
from elastic_jax.base import Algorithm
from proofs_check import cases, claims, planted
from proofs_check.claims import Array, Bugs, Claim, Run, gaps

ID = "EC:I7"
NAME = "error memory in the view"


def has_error_feedback(algorithm: Algorithm) -> bool:
    """Return whether views differ from x_t only by what error feedback keeps in memories."""
    return view_gaps.find_reasons(algorithm) == {view_gaps.UNSENT}


tried = claims.tried("rational", applies_to=has_error_feedback)


def held_back(run: Run) -> Array:
    """Return (1/n) Σ_j e_t^j."""
    return jnp.mean(run.memories, axis=1, keepdims=True)


CLAIMS = (Claim("at every step", "equality", gaps, held_back, ("plain",)),)


step_size_twice = partial(planted.scaled, field="memories", factor=cases.STEP_SIZE)
"""Plant a bug that multiplies the memories by α a second time."""


def bugs() -> Bugs:
    """Plant a memory with a flipped sign, and one with α applied twice."""
    plants: dict[str, claims.Plant] = {
        "error feedback with flipped sign": planted.flipped_memories,
        "α applied twice in the memory": step_size_twice,
    }
    yield from claims.in_algorithm(plants, has_error_feedback, "rational")
