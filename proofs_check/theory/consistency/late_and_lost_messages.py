"""EC:E6. With late and lost messages, at most K = (n - 1) τ + f are missing, and a view is within α (K/n) M of x_t.

Setting
    The statement covers variants of plain SGD whose messages are up to τ steps late. Each receiver permanently loses at
    most f messages. The schedule does not depend on the samples.

Statement (EC:E6)
    K M/n (tight):       E‖x_t - v_t^i‖² <= α² (K/n)² M²                            for all t and i,
    2 K M/n, 1.5 σ K/n and 3 σ K/n (upper): with substitution, as EC:E1 with this K.
    The first is attained if all gradients are equal, once f messages are lost.

Why
    As EC:E1, with the f lost messages added to those in flight.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the rows on asynchrony and on message
    drops in Table 1, combined; proved above.
"""

from collections.abc import Iterator

from proofs_check import cases, missing_messages, settings
from proofs_check.cases import Case
from proofs_check.claims import Bug, Bugs
from proofs_check.theory.consistency import lost_messages, within
from proofs_check.theory.consistency.late_messages import has_delays_and_drops

ID = "EC:E6"
NAME = "bound for late and lost messages"

MAX_TOSSES = 12
"""Coin tosses per run. Two workers then take six steps, in which two messages are lost and others are late."""

SMALL = 2.0**-5
"""A step size below n / (6 L K), as the bounds in σ require. It is a power of two, so products with it are exact."""
STAND_INS = {"delays, drops, stand-ins": {**settings.PARTS["delays, drops"], "substitute": True}}

CLAIMS = lost_messages.forms("oblivious")


def tried() -> Iterator[Case]:
    """Yield the cases without substitution, and those with it."""
    names = ("linear", "quadratic")
    yield from within.tried(has_delays_and_drops, *names, is_default=False, max_tosses=MAX_TOSSES)()
    among = settings.every(STAND_INS)
    yield from cases.exact(names, step_size=SMALL, applies_to=has_delays_and_drops, among=among, max_tosses=MAX_TOSSES)


def bugs() -> Bugs:
    """Plant a bound that ignores permanently lost messages, in a case that attains the correct bound."""
    case = next(tried())
    max_lost = case.arguments["max_lost"]
    max_missing = missing_messages.most(case.algorithm) or 0
    yield Bug("lost messages not counted", case, misread={"most_missing": 1 - max_lost / max_missing})
