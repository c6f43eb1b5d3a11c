"""EC:E9. With shared memory and error feedback, the bounds for unseen writes and for the n memories add up.

Setting
    Variants whose views are missing parts of the last τ writes to a shared memory and what compression held back, but
    nothing else (see `view_gaps`). The compressor is a contraction that loses the fraction γ = 1 - δ and has the norm
    κ: E‖C(w)‖² <= κ² ‖w‖².

Statement (EC:E9, upper)
    E‖x_t - v_t‖² <= α² (n b(γ) + τ κ (1 + b(γ)))² M²,  b(γ) = √γ / (1 - √γ)        for all t.
    κ = 1 for top-k and the scaled sign; always κ <= 1 + √γ.

Why
    Apply Minkowski's inequality in L² to EC:I9. A memory is at most α b(γ) M (as in EC:E7, counting only the steps of
    its process), so n of them are at most n α b(γ) M. A write is at most κ (α b(γ) M + α M), and D does not increase
    it.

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
    """Plant a bound without memories, as in EC:E3, and a compressor that is not a contraction."""
    case = cases.first("linear", has_both)
    nothing_kept = replace(CLAIMS[0], assumes=(lambda _: claims.is_contraction(1.0),))
    yield Bug("memories left out of the bound", case).leaving_out("fraction_lost")
    yield Bug("no contraction", case, [nothing_kept], "skipped")
