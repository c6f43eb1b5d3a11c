"""EC:P8. At most K messages are missing from a view, and staleness does not exceed the declared delay.

Setting
    Variants whose views are missing single messages, or are late, within declared limits. K comes from
    `missing_messages.most`, and τ comes from the delay model. If a clock does not limit the staleness, nothing is
    claimed.

Statement (EC:P8)
    number (tight):   |Miss_t^i| <= K                                               for all t and i, in every run,
    age (tight):      staleness_t^i <= τ.

Why
    By the rules of the schedule: messages of n - 1 senders are at most τ steps late, at most f workers die, or at most
    f messages are lost. A delay of 0 means that a message is not late.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the assumptions behind Table 1.
"""

from elastic_jax.base import Algorithm
from proofs_check import cases, claims, missing_messages, planted
from proofs_check.claims import Bug, Bugs, Claim

ID = "EC:P8"
NAME = "number of missing messages"


def has_delay(algorithm: Algorithm) -> bool:
    """Return whether the algorithm declares a τ."""
    return missing_messages.delay(algorithm) is not None


def is_limited(algorithm: Algorithm) -> bool:
    """Return whether the algorithm declares a K or a τ."""
    return missing_messages.are_known(algorithm) or has_delay(algorithm)


tried = claims.tried("linear", applies_to=is_limited)


CLAIMS = (
    Claim(
        "number",
        "tight",
        lambda run: run.num_missing,
        lambda run: run.most_missing,
        ("limited",),
        in_every_run=True,
        applies_to=missing_messages.are_known,
    ),
    Claim("age", "tight", lambda run: run.staleness, lambda run: run.delay, in_every_run=True, applies_to=has_delay),
)


def bugs() -> Bugs:
    """Plant a delay of τ + 1 where τ is declared, and a K that is too small by one."""
    case = next(
        case
        for case in tried()
        if missing_messages.has_delays(case.algorithm)
        and missing_messages.delay(case.algorithm) == 2
        and missing_messages.of(case).any()
    )
    yield Bug("a delay of τ + 1", cases.rerun(case, planted.later_delays(case.algorithm), "linear"), CLAIMS[1:])
    yield Bug("K understated by one", case, [CLAIMS[0].without(lambda _: 1)])
