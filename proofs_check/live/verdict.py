"""Turn the records of a run's checks into verdicts, as a table or as plain data."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from rich.table import Table

from proofs_check import listing
from proofs_check.live import places, rounding, routed
from proofs_check.live.carried import Check, Record

CAPTION = f"""\
"worst" is the largest ratio of any step; above 1 the check is violated. For an inequality the ratio is measured /
claimed. For an equality it is the difference of both sides / the largest error that rounding explains. This error is
({rounding.ALLOWANCE} + 2 · terms of its sums) · eps · the entry's largest magnitude in x and the state, or the leaf's
largest update if that is more;
eps is 1.2e-07 in float32. In sums that are updated in every step, the errors of all steps add up.""".replace("\n", " ")


STATEMENTS = {"EC:P4": "EC:X1", "EC:X, EC:T": "other EC:X, EC:T"}
"""{id of a check: id of its statement}, for the checks where the two ids differ.

Checkpoints and stored records use the id of the check.
"""
GROUPS = {"EC:P2, P3, P9": "Lipschitz gradients, co-coercivity, strong convexity", "EC:X, EC:T": "bounds and rates"}
"""{id: name} for the rows that stand for several statements."""


class Verdict(NamedTuple):
    """The result of one check in a run.

    With several seeds, each field has the worst value of any seed.
    """

    id: str
    what: str
    num_steps: int
    """Number of steps in which the check could have failed; the minimum over seeds."""
    worst: float | None
    """The largest ratio, or None if nothing was compared. Above 1 is a violation."""
    worst_step: int | None
    first_violated: int | None
    """The first step that violated the check."""
    verdict: str
    """One of "holds", "violated", "vacuous", "undecided" and "skipped".

    A check is vacuous if it could not have failed in any step. It is undecided if
    `resolution` >= 1.
    """
    reason: str = ""
    resolution: float | None = None
    """The smallest violation that the most precise step would have noticed.

    For an equality it is relative to the largest update, and holds for at least 90 % of
    the compared entries. For an inequality it is relative to the bound. It is 0 for a
    condition, and None if it is unknown.
    """

    @property
    def statement(self) -> str:
        """The id of the statement that is checked, as in `elastic-jax prove`."""
        return "EC:P11" if self.what == routed.BOUND else STATEMENTS.get(self.id, self.id)


def verdict(check: Check, record: Record | None, resolution: float = math.inf) -> Verdict:
    """Return the verdict on a check, from its record after the last step.

    Args:
        check: the check.
        record: the check's record, or None if the check is skipped. Its arrays have the
            shape [] for a single run, or [S] for S seeds. The verdict has the worst
            ratio, the first violation and the fewest steps of any seed.
        resolution: the value for `Verdict.resolution`.
    """
    if record is None:
        return Verdict(check.id, check.what, 0, None, None, None, "skipped", check.reason)
    worst, worst_steps, first_violations, num_steps = (np.atleast_1d(part) for part in record)
    if not num_steps.any():
        return Verdict(check.id, check.what, 0, None, None, None, "vacuous", "both sides are zero, or not finite")

    worst_seed = int(np.argmax(np.where(np.isnan(worst), np.inf, worst)))
    violated = first_violations[first_violations >= 0]
    outcome = "holds"
    reason = check.reason
    if violated.size:
        outcome = "violated"
    elif 1 <= resolution < math.inf:
        outcome = "undecided"
        reason = "rounding could hide an error as large as the updates or the bound"
    return Verdict(
        id=check.id,
        what=check.what,
        num_steps=int(num_steps.min()),
        worst=float(worst[worst_seed]),
        worst_step=int(worst_steps[worst_seed]),
        first_violated=int(violated.min()) if violated.size else None,
        verdict=outcome,
        reason=reason,
        resolution=resolution if resolution < math.inf else None,
    )


def describe_violation(found: Verdict) -> str:
    """Return one line about a violated check."""
    worst = "" if found.worst is None else f"; its worst ratio so far is {found.worst:.3g}, at step {found.worst_step}"
    place = f"; {found.reason}" if found.reason else ""
    return f"{found.statement} is violated at step {found.first_violated}: {found.what}{worst}{place}"


def describe_violations(found: Sequence[Verdict]) -> str:
    """Return one line that names each violated check with its first step."""
    in_order = sorted(found, key=lambda check: check.first_violated or 0)
    steps = []
    for check in in_order:
        claim = ", ".join(filter(None, [check.what, places.find_in(check.reason)]))
        steps.append(f"in step {check.first_violated}, {check.statement} is violated: {claim}")
    return "; ".join(dict.fromkeys(steps))


def table(found: Sequence[Verdict]) -> Table:
    """Return a table with one row for each check."""
    headings = "statement", "what", "steps", "worst", "at step", "verdict"
    rows = Table(*headings, title="Checked at every step of this run", caption=CAPTION, caption_justify="left")
    for check in found:
        worst = "" if check.worst is None else f"{check.worst:.3g}"
        where = "" if check.worst_step is None else str(check.worst_step)
        text = check.verdict
        if check.first_violated is not None:
            text += f" from step {check.first_violated} on"
        if check.reason:
            text += f": {check.reason}"
        statement = f"{check.statement} ({GROUPS[check.id]})" if check.id in GROUPS else listing.named(check.statement)
        rows.add_row(statement, check.what, str(check.num_steps), worst, where, text)
    return rows


def as_json(found: Sequence[Verdict]) -> list[dict[str, Any]]:
    """Return the verdicts as plain data for JSON. A non-finite ratio becomes None."""
    return [
        check._asdict()
        | {
            "statement": check.statement,
            "worst": check.worst if check.worst is not None and math.isfinite(check.worst) else None,
        }
        for check in found
    ]


def exit_status(found: Sequence[Verdict]) -> int:
    """Return 1 if a check is violated or no check holds, otherwise 0."""
    all_verdicts = {check.verdict for check in found}
    return 1 if "violated" in all_verdicts or "holds" not in all_verdicts else 0
