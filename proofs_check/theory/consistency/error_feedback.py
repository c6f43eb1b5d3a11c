"""EC:E7. With error feedback that loses the fraction γ, a view is within α M √γ/(1 - √γ) of the global parameters.

Setting
    The statement covers synchronous variants with error feedback. The compressor is a contraction,
    ‖C(w) - w‖² <= γ ‖w‖², so γ = 1 - δ is the fraction that it loses.

Statement (EC:E7)
    transient (tight):  E‖x_t - v_t^i‖² <= α² M² (√γ (1 - γ^{t/2}) / (1 - √γ))²     for all t and i,
    b(γ) M (upper):     E‖x_t - v_t^i‖² <= α² M² b(γ)²,  b(γ) = √γ / (1 - √γ),
    paper as recalled (upper):  E‖x_t - v_t^i‖² <= α² M² (2 - γ) γ / (1 - γ)³.
    The transient form is attained at t = 1 by top-k on gradients with equal entries.

Why
    By EC:I7, it suffices to bound the memory e. Minkowski's inequality in L² gives
    ‖e_{t+1}‖ <= √γ ‖e_t - α G_t‖ <= √γ (‖e_t‖ + α M). With e_0 = 0, this unrolls to a geometric sum. The recalled form
    uses Young's inequality with weight 1 - γ instead of Minkowski's. The two constants are equal at
    γ = ((√5 - 1) / 2)², and b(γ) is smaller everywhere else. Near γ = 1, b(γ) grows like 2 / (1 - γ).

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, row on compression with
    error feedback, for the paper's form; the other two are sharper and proved above.
"""

from proofs_check import cases, claims, missing_messages
from proofs_check.claims import Array, Bug, Bugs
from proofs_check.theory.consistency import within
from proofs_check.theory.identities.unsent_memory import has_error_feedback

ID = "EC:E7"
NAME = "bound for error feedback"


def minkowski_constant(lost: float) -> float:
    """Return b(γ) = √γ / (1 - √γ)."""
    return lost**0.5 / (1 - lost**0.5)


def paper_constant(lost: float) -> float:
    """Return √((2 - γ) γ / (1 - γ)³)."""
    return ((2 - lost) * lost / (1 - lost) ** 3) ** 0.5


def transient(run: claims.Run) -> Array:
    """Return b(γ) (1 - γ^{t/2})."""
    return (minkowski_constant(run.fraction_lost) * (1 - run.fraction_lost ** (run.t / 2)))[:, None]


CLAIMS = (
    within.moment("transient b(γ) M", "tight", transient, "oblivious", "contraction"),
    within.moment("b(γ) M", "upper", lambda run: minkowski_constant(run.fraction_lost), "oblivious", "contraction"),
    within.moment("paper", "upper", lambda run: paper_constant(run.fraction_lost), "oblivious", "contraction"),
)
tried = within.tried(has_error_feedback, is_default=False)


def bugs() -> Bugs:
    """Plant a lost fraction γ that is too small, and one confused with the kept fraction δ = 1 - γ."""
    case = cases.first("linear", has_error_feedback)
    lost = missing_messages.fraction_lost(case) or 0
    yield Bug("γ understated by a tenth", case, CLAIMS[:1], misread={"fraction_lost": 0.9})
    yield Bug("γ mistaken for the fraction kept", case, CLAIMS[:1], misread={"fraction_lost": (1 - lost) / lost})
