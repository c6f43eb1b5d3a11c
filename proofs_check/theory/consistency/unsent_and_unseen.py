"""EC:E9. With shared memory and error feedback, the bounds for unseen writes and for the n memories add up.

Setting
    The statement covers variants whose views are missing only two things (see `view_gaps`): parts of the last τ writes
    to a shared memory, and the residuals that compression held back. The compressor is a contraction that loses the
    fraction γ = 1 - δ and has the norm κ: E‖C(w)‖² <= κ² ‖w‖².

Statement (EC:E9, upper)
    E‖x_t - v_t‖² <= α² (n b(γ) + τ κ (1 + b(γ)))² M²,  b(γ) = √γ / (1 - √γ)        for all t.
    κ = 1 for top-k and the scaled sign; always κ <= 1 + √γ.

Why
    Apply Minkowski's inequality in L² to EC:I9. An error-feedback memory has a norm of at most α b(γ) M, as in EC:E7,
    counting only the steps of its own process. So the n memories contribute at most n α b(γ) M. A write has a norm of
    at most κ (α b(γ) M + α M), and the mask D does not increase this norm.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, rows on shared memory and on
    compression with error feedback, combined and proved above.
"""

from dataclasses import replace

from proofs_check import cases, claims
from proofs_check.claims import Array, Bug, Bugs, Run
from proofs_check.theory.consistency import within
from proofs_check.theory.consistency.error_feedback import minkowski_constant
from proofs_check.theory.identities.unsent_and_unseen import has_both

ID = "EC:E9"
NAME = "bound for error feedback in shared memory"


def constant(run: Run) -> Array:
    """Return n b(γ) + τ κ (1 + b(γ))."""
    held = minkowski_constant(run.fraction_lost)
    return run.num_workers * held + run.delay * run.norm_factor * (1 + held)


CLAIMS = (within.moment("n b(γ) + τ κ (1 + b(γ))", "upper", constant, "single", "contraction"),)
tried = within.tried(has_both)


def bugs() -> Bugs:
    """Plant the bound of EC:E3, which ignores the memories, and a compressor that is not a contraction."""
    case = cases.first("linear", has_both)
    nothing_kept = replace(CLAIMS[0], assumes=(lambda _: claims.is_contraction(1.0),))
    yield Bug("memories left out of the bound", case).leaving_out("fraction_lost")
    yield Bug("no contraction", case, [nothing_kept], "skipped")
