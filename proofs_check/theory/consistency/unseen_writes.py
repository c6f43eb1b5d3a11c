"""EC:E3. A read of shared memory that misses parts of the last τ writes is within α τ M of the global parameters.

Setting
    The statement covers variants of plain SGD whose views are missing parts of the last τ writes to a shared memory,
    but nothing else (see `view_gaps`). The choice of unseen coordinates may depend on what was written, because the
    bound counts all τ writes in full.

Statement (EC:E3)
    transient (tight):  E‖x_t - v_t‖² <= α² min(t, τ)² M²                           for all t,
    τ M (tight):        E‖x_t - v_t‖² <= α² τ² M²,
    paper as recalled (upper):  E‖x_t - v_t‖² <= α² d τ² M²,  B = √d τ M.
    The first two are attained if all gradients are equal and all of these writes are unseen.

Why
    Start from EC:I6. A diagonal matrix D with entries 0 and 1 satisfies ‖D G‖ <= ‖G‖. Apply Minkowski's inequality in
    L² over the min(t, τ) writes. The recalled form goes through the 1-norm, with ‖z‖₂ <= ‖z‖₁ and ‖g‖₁ <= √d ‖g‖₂. Its
    factor √d is loose: no measured distance grows like √d.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, row on shared memory, for
    the paper's form; the other two are sharper and proved above.
"""

import jax.numpy as jnp

from proofs_check import claims, planted
from proofs_check.claims import Bugs
from proofs_check.theory.consistency import within
from proofs_check.theory.identities.unseen_writes import writes_are_unseen

ID = "EC:E3"
NAME = "bound for shared memory"
CLAIMS = (
    within.moment("transient min(t, τ) M", "tight", lambda run: jnp.minimum(run.t, run.delay)[:, None], "single"),
    within.moment("τ M", "tight", lambda run: run.delay, "single"),
    within.moment("paper √d τ M", "upper", lambda run: run.params.shape[1] ** 0.5 * run.delay, "single"),
)
tried = within.tried(writes_are_unseen)


def bugs() -> Bugs:
    """Plant an unseen write of age τ + 1, on gradients that attain the bound."""
    plants = {"a write of age τ + 1 is unseen": planted.older_reads}
    yield from claims.in_algorithm(plants, writes_are_unseen, "linear", CLAIMS[:2])
