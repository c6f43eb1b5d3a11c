"""EC:E8. With late messages and error feedback, the bounds for missing and for held-back updates add up.

Setting
    The statement covers variants of plain SGD without substitution whose messages are up to τ steps late, so
    K = (n - 1) τ. Messages are compressed by a contraction with error feedback. The compressor loses the fraction γ,
    and b(γ) = √γ / (1 - √γ). Its norm is κ: E‖C(w)‖² <= κ² ‖w‖².

Statement (EC:E8)
    in order (upper):      E‖x_t - v_t^i‖² <= α² (K/n + b)² M²                      for all t and i,
    out of order (upper):  E‖x_t - v_t^i‖² <= α² (κ (1 + b) K/n + b)² M².

Why
    Apply Minkowski's inequality to EC:I8. If messages arrive in order, a view is missing the worker's own memory, plus
    one memory and at most τ updates from each of the n - 1 other workers. These satisfy ‖e‖ <= b α M and ‖u‖ <= α M.
    Otherwise, bound each missing message by ‖m‖ <= κ ‖e + u‖ <= κ (1 + b) α M.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, rows on asynchrony and on
    compression with error feedback, combined; proved above.
"""

from proofs_check import cases, missing_messages
from proofs_check.claims import Bug, Bugs, Run
from proofs_check.theory.consistency import within
from proofs_check.theory.consistency.error_feedback import minkowski_constant
from proofs_check.theory.consistency.lost_messages import share
from proofs_check.theory.identities.unsent_and_undelivered import is_ordered, remembers_behind_channels

ID = "EC:E8"
NAME = "bound for error feedback with delays"


def in_order(run: Run) -> float:
    """Return K/n + b(γ)."""
    return share(run) + minkowski_constant(run.fraction_lost)


def out_of_order(run: Run) -> float:
    """Return (K/n) κ (1 + b(γ)) + b(γ)."""
    held = minkowski_constant(run.fraction_lost)
    return share(run) * run.norm_factor * (1 + held) + held


_ASSUMED = ("oblivious", "contraction", "limited")
CLAIMS = (
    within.moment("in order", "upper", in_order, *_ASSUMED, is_ordered),
    within.moment("out of order", "upper", out_of_order, *_ASSUMED),
)
tried = within.tried(remembers_behind_channels, is_default=False)


def bugs() -> Bugs:
    """Plant a bound that ignores the error-feedback memories, on equal gradients."""
    ordered = [
        case for case in cases.exact(("linear",), applies_to=remembers_behind_channels) if is_ordered(case).holds
    ]
    case = max(ordered, key=lambda case: missing_messages.most(case.algorithm) or 0)
    yield Bug("memories left out of the bound", case, CLAIMS[:1]).leaving_out("fraction_lost")
