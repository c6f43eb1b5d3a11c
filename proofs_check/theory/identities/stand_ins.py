"""EC:I3. With substitution, a view is off by differences of gradients: each missing one minus its substitute.

Setting
    Variants of plain SGD whose workers use their own updates instead of messages that are missing because of crashes,
    drops, delays or barriers (`substitute`). Miss_t^i contains the messages (s, j) that i is missing in step t: those
    in flight and those lost permanently. It is computed from the recorded schedule alone (`missing_messages`).

Statement (EC:I3, equality)
    x_t - v_t^i = -(α/n) Σ_{(s,j) in Miss_t^i} (G_s^j - G_s^i)          for all t and living i, in every run.

Why
    x_t contains the gradient that i is missing. v_t^i contains the worker's own gradient of the same step instead, once
    for each missing one, until the real one arrives.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the variance-bounded forms of Table
    1; proved above.
"""

from proofs_check import claims, missing_messages
from proofs_check.claims import Bug, Bugs, Claim, gaps
from proofs_check.theory.identities.missing_gradients import messages

ID = "EC:I3"
NAME = "substituted gradients"
tried = claims.tried(
    "rational",
    seeds=("nonconvex_logistic",),
    is_default=False,
    applies_to=missing_messages.is_substituted,
    max_tosses=9,
    num_workers=3,
)
CLAIMS = (Claim("at every step", "equality", gaps, messages, ("plain",)),)


def bugs() -> Bugs:
    """Plant, in each setting, a right side that omits the substitutes."""
    for case in tried():
        if case.trajectory.is_exact:
            yield Bug(f"{case.setting}: stand-ins left out", case).leaving_out("substitute")
