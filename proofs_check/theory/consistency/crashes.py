"""EC:E4. After K crashes a view stays within α (K/n) M of the global parameters.

Setting
    The statement covers variants of plain SGD whose workers may crash (`crashes`). At most K of the n workers crash in
    a run. With substitution, a worker uses its own gradient instead of one that it did not receive from a crashed
    worker.

Statement (EC:E4)
    K M/n (tight):       E‖x_t - v_t^i‖² <= α² (K/n)² M²                            for all t and living i,
    2 K M/n (upper):     E‖x_t - v_t^i‖² <= α² (2K/n)² M² with substitution,
    1.5 σ K/n (upper):   E‖x_t - v_t^i‖² <= α² (1.5 K/n)² σ² with substitution, identical workers, α <= n/(6 L K),
    3 σ K/n (upper):     the last in the paper's form as recalled.
    The first is attained by one crash whose last message reaches a single survivor, if all gradients have equal norms.

Why
    Apply EC:I4 and EC:I3: at most one message from each crashed worker is missing. The rest follows the proof of EC:E5.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, the row on crash faults;
    proved above with 1.5 instead of its 3.
"""

from proofs_check import missing_messages
from proofs_check.claims import Bug, Bugs
from proofs_check.theory.consistency import lost_messages, within

ID = "EC:E4"
NAME = "bound for crashes"
CLAIMS = lost_messages.forms("oblivious")
tried = within.tried(missing_messages.can_crash, "linear", "quadratic", is_default=None, max_tosses=9, num_workers=3)


def bugs() -> Bugs:
    """Plant a crash budget K that is too small by a tenth, in a case that attains the bound."""
    case = next(case for case in tried() if missing_messages.of(case).any())
    yield Bug("f understated by a tenth", case, misread={"most_missing": 0.9})
