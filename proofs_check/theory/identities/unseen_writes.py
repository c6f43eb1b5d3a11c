"""EC:I6. A read of shared memory is missing exactly the unseen coordinates of recent writes.

Setting
    Variants whose views are missing parts of the last τ writes to a shared memory, but nothing else (see `view_gaps`).
    D_{t,s}, a diagonal matrix of 0 and 1, selects the coordinates of write s that the read of step t does not see.

Statement (EC:I6, equality)
    x_t - v_t = -α Σ_{s=t-τ}^{t-1} D_{t,s} G_s                                      for all t, in every run.

Why
    Write s is the whole update -α G_s. v_t is the sum of all writes, except for the coordinates of the last τ writes
    that D hides. The check redraws D from the schedule's key, with the read model that the variant declares, and the
    gradients are the recorded ones. So a read that misses a write of age τ + 1, or that sees a hidden coordinate, is
    detected. x_t is the sum of the gradients.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, row on shared memory.
"""

import jax.numpy as jnp
import numpy as np

from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._methods import view_gaps
from elastic_jax.base import Algorithm
from proofs_check import cases, claims, missing_messages, planted
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, gaps

ID = "EC:I6"
NAME = "unseen writes"


def writes_are_unseen(algorithm: Algorithm) -> bool:
    """Return whether views are missing parts of the last writes, and differ from x_t for no other reason."""
    return view_gaps.find_reasons(algorithm) == {view_gaps.UNSEEN}


tried = claims.tried("rational", applies_to=writes_are_unseen)


def by_age(written: Array, num_ages: int) -> Array:
    """Arrange writes by age, [..., T, d] -> [..., T, τ, d].

    The entry for step t and age a = 1, ..., τ is the write of step t - a, or 0 if
    t < a.
    """
    steps = np.arange(written.shape[-2])[:, None] - 1 - np.arange(num_ages)
    return jnp.where(steps[..., None] >= 0, written[..., np.maximum(steps, 0), :], 0)


def _redraw_unseen_mask(case: Case) -> np.ndarray:
    """Redraw the mask of unseen coordinates, bool[S or 1, T, τ, d]. It differs between runs for an adaptive model."""
    run = case.trajectory
    model = case.arguments["reads"]
    written = run.updates[:, :, 0]
    if run.memories is not None:
        written = written.copy()
        written[:, :-1] -= np.diff(run.memories, axis=1).sum(axis=2)
    with float64_on_cpu():
        recent_writes = by_age(jnp.asarray(written), model.max_delay)
    return missing_messages.drawn_again(case, model.draw, recent_writes, is_adaptive=model.is_adaptive)


claims.OF_RUNS["unseen"] = _redraw_unseen_mask


def hidden(run: Run, written: Array) -> Array:
    """Return Σ_s D_{t,s} w_s, [T, 1, d], for w = `written` [T, d]; D comes from the key of the schedule."""
    return jnp.sum(jnp.where(run.unseen, by_age(written, run.unseen.shape[1]), 0), axis=1)[:, None]


def unseen(run: Run) -> Array:
    """Return the unseen parts of the last updates."""
    return hidden(run, run.updates[:, 0])


CLAIMS = (Claim("at every step", "equality", gaps, unseen, ("single", "plain")),)


def bugs() -> Bugs:
    """Plant reads that miss a write of age τ + 1."""
    yield Bug("a write of age τ + 1 is unseen", cases.with_bug(planted.older_reads, writes_are_unseen, "rational"))
