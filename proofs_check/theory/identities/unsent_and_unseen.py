"""EC:I9. With error feedback, a read of shared memory is missing all memories and the unseen parts of recent writes.

Setting
    Variants whose views are missing parts of the last τ writes to a shared memory and what compression held back, but
    nothing else (see `view_gaps`). Each step has one gradient, and each process has one error-feedback memory e^i.

Statement (EC:I9, equality)
    x_t - v_t = + Σ_i e_t^i + Σ_{s=t-τ}^{t-1} D_{t,s} w_s                           for all t, in every run.
    The memories of the processes add up, without 1/n. w_s = e_s + u_s - e_{s+1} is what was written. Both have
    the sign of an update; the source stores gradients in memories and has two minus signs.

Why
    Every update was written or is in the memory of its process: x_t = m_t + Σ_i e_t^i. v_t is m_t without the hidden
    parts of the last writes, as in EC:I6. Here x_t is the sum of the gradients, and D is redrawn from the schedule's
    key.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, rows on shared memory and on
    compression with error feedback, combined here. The identity is derived above.
"""

from functools import partial

import jax.numpy as jnp

from elastic_jax._methods import view_gaps
from elastic_jax.base import Algorithm
from proofs_check import cases, claims, planted
from proofs_check.claims import Array, Bugs, Claim, Run, gaps
from proofs_check.theory.identities import unseen_writes
from proofs_check.theory.identities.unsent_memory import step_size_twice

ID = "EC:I9"
NAME = "error feedback in shared memory"


def has_both(algorithm: Algorithm) -> bool:
    """Return whether views are missing parts of the last writes and what compression held back, but nothing else."""
    return view_gaps.find_reasons(algorithm) == {view_gaps.UNSEEN, view_gaps.UNSENT}


tried = claims.tried("rational", applies_to=has_both)


def held_and_unseen(run: Run) -> Array:
    """Return the sum of all memories and of the unseen parts of the last writes."""
    # the write of the last step is unknown, but no view in the run needs it
    written = run.updates[:, 0].at[:-1].add(-jnp.diff(run.memories, axis=0).sum(axis=1))
    return jnp.sum(run.memories, axis=1, keepdims=True) + unseen_writes.hidden(run, written)


CLAIMS = (Claim("at every step", "equality", gaps, held_and_unseen, ("single", "plain")),)


def bugs() -> Bugs:
    """Plant memories divided by n, α applied twice in them, and an unseen write of age τ + 1."""
    plants: dict[str, claims.Plant] = {
        "1/n on the memories": partial(planted.scaled, field="memories", factor=1 / cases.NUM_WORKERS_EXACT),
        "α applied twice in the memory": step_size_twice,
        "a write of age τ + 1 is unseen": planted.older_reads,
    }
    yield from claims.in_algorithm(plants, has_both, "rational")
