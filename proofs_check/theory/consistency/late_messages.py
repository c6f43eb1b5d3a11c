"""EC:E1. With messages up to τ steps late, a view is within α (K/n) M of the global parameters, K = (n - 1) τ.

Setting
    The statement covers variants of plain SGD whose messages are up to τ steps late, uncompressed and never lost. A
    worker's own gradients enter its view immediately. With substitution, a worker uses its own gradients instead of the
    missing ones. The schedule may depend on what is sent, because the bound counts every message that could be late.

Statement (EC:E1)
    K M/n (tight):       E‖x_t - v_t^i‖² <= α² (K/n)² M²                            for all t and i,
    2 K M/n (upper):     E‖x_t - v_t^i‖² <= α² (2K/n)² M² with substitution,
    1.5 σ K/n (upper):   E‖x_t - v_t^i‖² <= α² (1.5 K/n)² σ² with substitution, identical workers, α <= n/(6 L K),
    3 σ K/n (upper):     the last in the paper's form as recalled.
    The first is attained if all gradients are equal.

Why
    As in EC:E5, apply Minkowski's inequality in L² to EC:I2 and EC:I3. The sum is over the (n - 1) τ messages that may
    be missing.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, the row on bounded
    asynchrony: (n - 1) τ M / n, or O((n - 1) τ σ / n). The forms in K are proved above.
"""

from elastic_jax.base import Algorithm
from proofs_check import cases, missing_messages
from proofs_check.claims import Bug, Bugs
from proofs_check.theory.consistency import lost_messages, within

ID = "EC:E1"
NAME = "bound for late messages"


def has_only_delays(algorithm: Algorithm) -> bool:
    """Return whether messages are late and uncompressed, and none is lost."""
    return _is_late_and_uncompressed(algorithm) and cases.declared(algorithm)["drops"].max_consecutive == 0


def has_delays_and_drops(algorithm: Algorithm) -> bool:
    """Return whether messages are late and uncompressed, and some may be lost."""
    return _is_late_and_uncompressed(algorithm) and cases.declared(algorithm)["drops"].max_consecutive != 0


def _is_late_and_uncompressed(algorithm: Algorithm) -> bool:
    return missing_messages.has_delays(algorithm) and not missing_messages.is_compressed(algorithm)


CLAIMS = lost_messages.forms()  # K counts all messages that could be missing, so delays may depend on samples
tried = within.tried(has_only_delays, "linear", "quadratic")


def bugs() -> Bugs:
    """Plant a delay of τ + 1, and a K that is too small by a tenth, where the bound is attained."""
    long_runs = filter(missing_messages.latest_arrive, cases.exact(("linear",), applies_to=has_only_delays))
    case = next(
        case
        for case in long_runs
        if missing_messages.most(case.algorithm) == missing_messages.of(case).sum((3, 4)).max()
    )
    yield Bug("messages one step later than declared", missing_messages.later("linear"))
    yield Bug("K understated by a tenth", case, misread={"most_missing": 0.9})
