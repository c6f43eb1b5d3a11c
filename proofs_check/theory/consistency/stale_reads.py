"""EC:E2. A view that is s steps old is within α s M of the global parameters.

Setting
    The statement covers variants of plain SGD whose views are stale but otherwise complete (see `view_gaps`). The
    schedule is fixed and does not depend on the samples. The staleness in this schedule is s_t^i, and τ is its maximum.
    If the clock does not bound the staleness, the statement applies to this schedule only.

Statement (EC:E2, tight)
    transient:  E‖x_t - v_t^i‖² <= α² (s_t^i)² M²                                   for all t and i,
    uniform:    E‖x_t - v_t^i‖² <= α² τ² M², that is B = τ M.
    Attained if all gradients are equal, and in single steps for s = 1.

Why
    Apply Minkowski's inequality in L² to EC:I2: ‖Σ_{r=t-s}^{t-1} Σ_j w_r^j G_r^j‖ <= Σ_r Σ_j w_r^j ‖G_r^j‖ <= s M,
    since the weights of a step sum to at most 1. Only second moments along the run are needed: M² = max E‖G‖².

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1: τ M for a consistent stale
    read; its √d τ M for shared memory is larger. For parallel steps the table has (n - 1) τ M / n. Here it is τ M,
    because a worker's own gradients are missing too. Both forms are proved above.
"""

import jax.numpy as jnp

from proofs_check import claims, planted
from proofs_check.claims import Bugs
from proofs_check.theory.consistency import within
from proofs_check.theory.identities.missing_gradients import reads_are_stale

ID = "EC:E2"
NAME = "bound for stale reads"
CLAIMS = (
    within.moment("transient s M", "tight", lambda run: run.staleness, "oblivious"),
    within.moment("uniform τ M", "tight", lambda run: jnp.max(run.staleness), "oblivious"),
)
tried = within.tried(reads_are_stale)


def bugs() -> Bugs:
    """Plant a delay of τ + 1 where τ is declared, on equal gradients, which attain the bound."""
    plants = {"views one step older than declared": planted.older_views}
    yield from claims.in_algorithm(plants, reads_are_stale, "linear", CLAIMS[:1])
