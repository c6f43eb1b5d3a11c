"""EC:E12. With up to R rounds of an all-reduce in flight, a view is within α R M of the global parameters.

Setting
    The statement covers variants in which the whole view is delayed, and all n gradients of a step enter x with weight
    1/n. A view is missing all gradients of a round in flight, including the worker's own. R is the delay that the
    variant declares.

Statement (EC:E12, tight)
    E‖x_t - v_t^i‖² <= α² R² M²                                                     for all t and i.
    Attained if all gradients are equal. If each tensor has its own rounds in flight, x - v consists of coordinates from
    the same rounds, and the bound is the same.

Why
    Write x_t - v_t^i = -α Σ_{s=t-R}^{t-1} P_s ḡ_s with projections P_s, which here are the identity. Each term
    satisfies ‖P_s ḡ_s‖ <= ‖ḡ_s‖ <= M in L².

Source
    The public code of Nadiradze et al., Elastic Consistency, arXiv 2001.05918 (recalled), allows up to R rounds in
    flight for each tensor, without substitution; the bound is proved above.
"""

from elastic_jax.base import Algorithm
from proofs_check import cases, missing_messages, planted
from proofs_check.claims import Bug, Bugs
from proofs_check.theory.consistency import within
from proofs_check.theory.identities.missing_gradients import reads_are_stale

ID = "EC:E12"
NAME = "bound for rounds in flight"


def has_rounds_in_flight(algorithm: Algorithm) -> bool:
    """Return whether views are past iterates, with ages from a delay model, and each step uses all n gradients."""
    has_delay = "delays" in cases.declared(algorithm)
    return reads_are_stale(algorithm) and has_delay and cases.takes_all(algorithm)


CLAIMS = (within.moment("R M", "tight", lambda run: run.delay, "all heard", "oblivious"),)
tried = within.tried(has_rounds_in_flight)


def bugs() -> Bugs:
    """Plant one more round in flight than declared, on gradients that attain the bound."""
    linear = cases.exact(("linear",), applies_to=has_rounds_in_flight)
    case = min(linear, key=lambda case: missing_messages.delay(case.algorithm) or 0)
    yield Bug("R + 1 rounds in flight", cases.rerun(case, planted.later_delays(case.algorithm), "linear"))
