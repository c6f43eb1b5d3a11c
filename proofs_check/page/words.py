"""Shared parts of the page: verdicts in words and colours, anchors and links."""

import re
from collections.abc import Sequence
from html import escape

from proofs_check.record import Judgement
from proofs_check.report import Outcome

STATUSES = {
    "holds": "holds",
    "violated": "VIOLATED",
    "undecided": "undecided",
    "untested": "UNTESTED",
    "absent": "not tried here",
}
WITHOUT_PROOF = "holds where tried"
"""The label that replaces "holds" for a user-defined statement, which has no proof."""


def status(outcome: Outcome) -> str:
    """Return the status of a statement: holds, violated, undecided or untested.

    A statement is untested if no setting could have violated it, or if a planted bug went unnoticed. In quick runs, for
    which no bugs are planted, the settings alone decide.
    """
    if (verdict := form_status(outcome.checks)) != "holds":
        return verdict

    flags = [check.control_tripped for check in outcome.checks]
    if outcome.controls:
        is_noticed = False not in flags and all(control.control_tripped for control in outcome.controls)
    else:
        is_noticed = all(flag is None for flag in flags)
    return "holds" if is_noticed else "untested"


def form_status(checks: Sequence[Judgement]) -> str:
    """Return the status of one form of a statement, without regard to planted bugs."""
    verdicts = {check.verdict for check in checks}
    return next((verdict for verdict in ("violated", "undecided", "holds") if verdict in verdicts), "untested")


def forms(checks: Sequence[Judgement]) -> dict[tuple[str, str], list[Judgement]]:
    """Group the records of a statement by form: {(name, kind): records}, in their original order."""
    groups: dict[tuple[str, str], list[Judgement]] = {}
    for check in checks:
        groups.setdefault((check.name, check.kind), []).append(check)
    return groups


def badge(status: str, text: str = "") -> str:
    """Return a verdict in its colour; `text` replaces its usual wording."""
    return f'<span class="badge {status}">{text or STATUSES[status]}</span>'


def place(check: Judgement) -> str:
    """Return where a record was measured: setting, step and worker."""
    return escape("; ".join(filter(None, (check.setting, check.where))))


def anchor(id: str) -> str:
    """Turn the id of a statement into the id of an HTML element."""
    return re.sub(r"[\W_]+", "-", id.replace("'", "-prime"))


def typeset(text: str) -> str:
    """Turn x_t, x^{t+1} and <= in escaped text into subscripts, superscripts and ≤."""
    text = text.replace("&lt;=", "≤").replace("&gt;=", "≥")
    tags = {"_": "sub", "^": "sup"}
    for pattern in (r"([_^])()([A-Za-z\d\u0370-\u03ff]+|[½∞])", *[r"([_^])(\{)([^{}]*)\}"] * 2):  # innermost first
        text = re.sub(pattern, lambda match: f"<{tags[match[1]]}>{match[3]}</{tags[match[1]]}>", text)
    return text


def file_of(module: str) -> str:
    """Return the path of a module in the repository."""
    return module.replace(".", "/") + ".py"
