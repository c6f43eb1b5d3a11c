"""The article about one statement: text, measurements, planted bugs, hypotheses, and skipped settings with reasons."""

import inspect
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from html import escape
from typing import NamedTuple

import proofs_check
from proofs_check import listing, report
from proofs_check.page import plots
from proofs_check.page.words import WITHOUT_PROOF, anchor, badge, file_of, form_status, forms, place, status, typeset
from proofs_check.record import Judgement
from proofs_check.report import Outcome

HEADINGS = ("Setting", "Statement", "Why", "Source")


class Source(NamedTuple):
    """The text and the code of a statement."""

    sentence: str
    text: str
    """The docstring."""
    file: str
    """The path to show."""
    link: str = ""
    """The link target for `file`; "" if the page does not link to it."""
    code: str = ""
    """Code to show with the text, for statements whose docstring does not have the formula."""
    counterexample: str = ""
    """HTML to show first, from `refutations.section`."""

    @property
    def is_own(self) -> bool:
        """True if a user wrote it. Its text is then shown as it was typed."""
        return not self.link

    def shown(self, text: str) -> str:
        """Return a part of its text as HTML."""
        return escape(text) if self.is_own else typeset(escape(text))


def registered(id: str, prefix: str) -> Source:
    """Return the source of a registered statement; `prefix` is put before links to the code."""
    module = proofs_check.statement(id)
    file = file_of(module.__name__)
    return Source(listing.sentence(module), inspect.cleandoc(module.__doc__ or ""), file, f"{prefix}{file}")


def contents(family: str, members: Sequence[Outcome], sources: Mapping[str, Source]) -> str:
    """Return a list of the statements of a family, each with a link in the colour of its verdict."""
    links = "".join(
        f'<li class="is-{status(member)}"><a class="badge {status(member)}" href="#{anchor(member.id)}">'
        f"{escape(member.id)}</a><span>{sources[member.id].shown(sources[member.id].sentence)}</span></li>"
        for member in members
    )
    return f"<h3>{escape(family.replace('_', ' '))}</h3><ul>{links}</ul>"


def article(outcome: Outcome, by_id: Mapping[str, Outcome], source: Source) -> str:
    """Return the article about one statement.

    Args:
        outcome: the results for the statement.
        by_id: {id: outcome} of all statements on the page, to which its text can link.
        source: its text and code.
    """
    title, parts = sections(source.text)
    verdict = status(outcome)
    file = f"<code>{escape(source.file)}</code>"
    file = f'<a class="small" href="{source.link}">{file}</a>' if source.link else f'<span class="small">{file}</span>'

    if source.is_own:
        title = source.sentence
        rest = source.text.partition("\n")[2].strip()
        text = f'<div class="wide"><h4>The file</h4><p class="typed small">{escape(rest)}</p>'
        text += f"<pre>{escape(source.code)}</pre></div>" if source.code else "</div>"
    else:
        title = title.replace(outcome.id, listing.named(outcome.id), 1)
        text = "".join(_render_section(part, by_id) for part in parts)

    members = sorted(forms(outcome.checks).values(), key=lambda checks: not report.is_violated(checks))
    wording = WITHOUT_PROOF if source.is_own and verdict == "holds" else ""
    return (
        f'<article id="{anchor(outcome.id)}" class="is-{verdict}">'
        f'<div class="head"><h3>{source.shown(title)}</h3>{badge(verdict, wording)}</div>'
        f"{file}{source.counterexample or _render_finding(outcome, source)}"
        f'{_render_coverage(outcome.checks)}<div class="text">{text}</div>'
        f'<h4>Measured / claimed</h4><div class="figures">{"".join(map(_render_figure, members))}</div>'
        f"{_render_bugs(outcome.controls)}{_render_hypotheses(outcome.checks)}{_render_inconclusive(outcome.checks)}</article>"
    )


def _render_finding(outcome: Outcome, source: Source) -> str:
    """Report where a statement is violated, why it is undecided, or that a user's statement is not proved."""
    verdict = status(outcome)
    if verdict == "holds" and source.is_own:
        return f"<p>{report.NO_PROOF} <code>elastic-jax tighten</code> searches for the worst case.</p>"
    if verdict not in ("violated", "undecided"):
        return ""
    checks = [check for check in outcome.checks if check.verdict == verdict]
    describe = report.violation if verdict == "violated" else report.doubt
    return f'<p class="found {verdict}">{escape(describe(report.closest(checks) or checks[0]))}</p>'


def _render_coverage(checks: Sequence[Judgement]) -> str:
    covered = report.covered(checks)
    return f'<p class="soft small">Tried for {escape(covered)}.</p>' if covered else ""


class Section(NamedTuple):
    """A section of a statement's docstring."""

    heading: str
    """One of `HEADINGS`."""
    tail: str
    """The rest of the heading's line, such as "(EC:I7, equality)"."""
    body: str
    """The text under the heading, dedented."""


def sections(text: str) -> tuple[str, list[Section]]:
    """Split the docstring of a statement into its title and its sections."""
    title, _, rest = text.partition("\n")
    pieces = re.split(rf"^({'|'.join(HEADINGS)})\b(.*)$", rest, flags=re.MULTILINE)[1:]
    parts = [
        Section(heading, tail.strip(), inspect.cleandoc(body).strip("\n"))
        for heading, tail, body in zip(pieces[::3], pieces[1::3], pieces[2::3], strict=True)
    ]
    return title.rstrip("."), parts


def _render_section(section: Section, by_id: Mapping[str, Outcome]) -> str:
    tail = f' <span class="tail">{escape(section.tail)}</span>' if section.tail else ""
    heading = f"<h4>{section.heading}{tail}</h4>"
    linked = _add_markup(escape(section.body), by_id)
    if section.heading == "Statement":
        return f'<div class="wide">{heading}<pre>{linked}</pre></div>'
    paragraphs = "".join(f"<p>{paragraph}</p>" for paragraph in linked.split("\n\n"))
    wide = ' class="wide"' if section.heading == "Setting" else ""
    return f'<div{wide}>{heading}<div class="small">{paragraphs}</div></div>'


def _add_markup(text: str, by_id: Mapping[str, Outcome]) -> str:
    """Turn the ids of other statements into links, and text in backquotes into code."""
    pieces = re.split(r"`([^`]+)`", text)
    pieces[::2] = map(typeset, pieces[::2])
    pieces[1::2] = (f"<code>{code}</code>" for code in pieces[1::2])

    def link(match: re.Match[str]) -> str:
        id = match[0].replace("&#x27;", "'")
        return f'<a href="#{anchor(id)}">{match[0]}</a>' if id in by_id else match[0]

    return re.sub(r"[A-Z]{2}:[A-Z]+[0-9]+(?:\.[0-9]+)?(?:&#x27;)?", link, "".join(pieces))


def _render_figure(members: Sequence[Judgement]) -> str:
    """Return the figure for one form of the statement: verdict counts, the tightest setting, and the plot."""
    tightest = report.closest(members)
    state = form_status(members)
    lines = [f"{len(members)} settings: {report.counts(members)}"] if len(members) > 1 else []
    if tightest is not None:
        lines.append(f"{escape(report.closest_call_of(tightest))}: {place(tightest)}")
    mark = "" if state == "holds" else f" {badge(state)}"
    name = listing.form(members[0].id, members[0].name)
    return (
        f'<figure><figcaption><b>{escape(name)}</b> <span class="badge kind">{report.KINDS[members[0].kind]}'
        f'</span>{mark}<br><span class="soft">{"<br>".join(lines) or report.counts(members)}</span>'
        f"</figcaption>{plots.ratios(members)}</figure>"
    )


def _render_bugs(controls: Sequence[Judgement]) -> str:
    items = "".join(
        f"<li>{escape(control.setting.removeprefix('planted: '))} "
        f"{badge('holds', 'noticed') if control.control_tripped else badge('violated', 'MISSED')}</li>"
        for control in controls
    )
    return f'<h4>Planted bugs</h4><ul class="bugs small">{items or "<li>none were planted</li>"}</ul>'


def _render_hypotheses(checks: Sequence[Judgement]) -> str:
    """List the hypotheses, and in how many settings each one holds."""
    tried = Counter(hypothesis.name for check in checks for hypothesis in check.hypotheses)
    holds = Counter(hypothesis.name for check in checks for hypothesis in check.hypotheses if hypothesis.holds)
    if not tried:
        return ""
    items = "".join(f"<li>{escape(name)}: holds in {holds[name]} of {number}</li>" for name, number in tried.items())
    noun = "hypothesis" if len(tried) == 1 else "hypotheses"
    return f"<details><summary>{len(tried)} {noun}</summary><ul>{items}</ul></details>"


def _render_inconclusive(checks: Sequence[Judgement]) -> str:
    """List the settings that were undecided, skipped or vacuous, grouped by reason."""
    groups: dict[str, list[str]] = {}
    for check in checks:
        if check.verdict in ("undecided", "skipped", "vacuous"):
            label = f"{listing.form(check.id, check.name)}: {check.setting}"
            groups.setdefault(f"{check.verdict}: {check.reason}", []).append(label)
    if not groups:
        return ""
    items = "".join(
        f"<li>{escape(reason)}<ul>{''.join(f'<li>{escape(setting)}</li>' for setting in settings)}</ul></li>"
        for reason, settings in groups.items()
    )
    number = sum(map(len, groups.values()))
    verdicts = " or ".join(dict.fromkeys(reason.partition(":")[0] for reason in groups))
    return f"<details><summary>{number} {verdicts}, and why</summary><ul>{items}</ul></details>"
