"""EC:E5. If at most K messages are missing because of drops, a view is within α (K/n) M of the global parameters.

Setting
    The statement covers variants of plain SGD whose channels drop messages (`drops`). The variant declares K, the
    largest number of messages missing from a view. K is (n - 1) h if a dropped message is resent with the next one and
    at most h in a row are dropped. K is f if the variant has a budget of f missing messages. With substitution, a
    worker uses its own gradients instead of the missing ones.

Statement (EC:E5)
    K M/n (tight):       E‖x_t - v_t^i‖² <= α² (K/n)² M²                            for all t and i,
    2 K M/n (upper):     E‖x_t - v_t^i‖² <= α² (2K/n)² M² with substitution,
    1.5 σ K/n (upper):   E‖x_t - v_t^i‖² <= α² (1.5 K/n)² σ² with substitution, identical workers, α <= n/(6 L K),
    3 σ K/n (upper):     the last in the paper's form as recalled.
    Without a budget or retransmission there is neither K nor a bound, and the setting is skipped.

Why
    Apply Minkowski's inequality in L² to EC:I5 and EC:I3. For the last two forms, let Γ = max E‖x_s - v_s^i‖² / α² over
    all past steps. Two workers in one step have independent gradient noise, so E‖G^j - G^i‖² <= 2σ² + 4 L² α² Γ. Hence
    Γ <= (K/n)² (2σ² + 4 L² α² Γ) <= 2 (K/n)² σ² + Γ/9. Splitting the difference into three terms instead gives
    6σ² + 12 L² α² Γ, and with it the recalled form.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, the row on message drops,
    where f is the number of messages that can be missing; proved above with 1.5 instead of its 3.
"""

from dataclasses import replace

from elastic_jax.base import Algorithm
from proofs_check import cases, missing_messages
from proofs_check.claims import Assumption, Bug, Bugs, Claim, Run, below
from proofs_check.theory.consistency import within
from proofs_check.theory.identities.pending_messages import loses_for_ever

ID = "EC:E5"
NAME = "bound for lost messages"


def share(run: Run) -> float:
    """Return K/n."""
    return run.most_missing / run.num_workers


def forms(*assumes: Assumption) -> tuple[Claim, ...]:
    """Return the claims for views with at most K missing messages, including the bounds in σ for substitution."""
    small = below("n / (6 L K)", lambda run: 1 / max(6 * run.L * share(run), 1e-300))
    plain = within.moment("K M/n", "tight", share, *assumes, "limited")
    substituted = (
        within.moment("2 K M/n", "upper", lambda run: 2 * share(run), *assumes, "limited"),
        within.variance("1.5 σ K/n", "upper", lambda run: 1.5 * share(run), *assumes, "limited", small),
        within.variance("3 σ K/n (paper)", "upper", lambda run: 3 * share(run), *assumes, "limited", small),
    )
    return (
        replace(plain, applies_to=has_none_instead),
        *(replace(claim, applies_to=missing_messages.is_substituted) for claim in substituted),
    )


def has_none_instead(algorithm: Algorithm) -> bool:
    """Return whether missing messages are left out instead of being substituted."""
    return not missing_messages.is_substituted(algorithm)


CLAIMS = forms("oblivious")
tried = within.tried(missing_messages.can_drop, "linear", "quadratic", is_default=False)


def bugs() -> Bugs:
    """Plant a K that is too small by a tenth, and permanent losses checked against the K for resent messages."""
    linear = cases.exact(("linear",), applies_to=missing_messages.can_drop)
    plain = [case for case in linear if has_none_instead(case.algorithm)]
    bounded = next(case for case in plain if missing_messages.most(case.algorithm) is not None)
    lost = next(case for case in plain if loses_for_ever(case.algorithm))
    max_missing = missing_messages.most(bounded.algorithm)
    believed = within.moment("K M/n", "tight", lambda run: max_missing / run.num_workers, "oblivious")
    yield Bug("K understated by a tenth", bounded, misread={"most_missing": 0.9})
    yield Bug("messages lost for ever, without a budget", lost, [believed])
