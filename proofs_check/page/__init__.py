"""Write the results of all proofs as a single HTML page, without scripts or external files.

The page starts with a list of what the statements say, with their verdicts, the statements that are violated, and
tables of what the papers promise and what was measured. Then it shows every other statement. Each has its text, its
hypotheses, the bugs planted for it, and plots of measured / claimed against the step.
"""

import datetime
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from html import escape
from pathlib import Path
from string import Template

import proofs_check
from elastic_jax._io import files, texts
from elastic_jax._reports import provenance
from proofs_check.page import articles, plots, systems
from proofs_check.page.tables import TABLES
from proofs_check.page.words import WITHOUT_PROOF, badge, status
from proofs_check.report import Outcome

TEMPLATE = Path(__file__).with_name("template.html")
TABLES_LEAD = """<p>Each table compares the bounds for a system with measurements. The bar is <b>measured / claimed</b>
at the worst step, worker and setting: at 1 the bound is attained.</p>"""
COUNTED = {
    "violated": "violated",
    "undecided": "undecided",
    "holds": "passed",
    "vacuous": "vacuous: could not fail",
    "skipped": "skipped: a hypothesis fails",
}
"""{verdict: the caption below the number of comparisons with that verdict}."""
CONTENTS = """<section aria-labelledby="what_they_say"><h2 id="what_they_say">What the statements say</h2>
<nav class="{}" aria-label="statements">{}</nav></section>"""
REPOSITORY = Path(__file__).parents[2]


def write(
    outcomes: Sequence[Outcome],
    path: Path,
    *,
    seconds: float,
    lead: str = "",
    own: Mapping[str, articles.Source] | None = None,
) -> None:
    """Write the page that `render` returns to `path`, and create missing folders."""
    path = files.expand_path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    text = render(outcomes, seconds=seconds, folder=path.resolve().parent, lead=lead, own=own)
    path.write_text(texts.visible(text), encoding="utf-8")


def render(
    outcomes: Sequence[Outcome],
    *,
    seconds: float,
    folder: Path = REPOSITORY,
    lead: str = "",
    own: Mapping[str, articles.Source] | None = None,
) -> str:
    """Return the page as HTML.

    Args:
        outcomes: from `report.outcome`, one for each statement.
        seconds: the time that the proofs took.
        folder: where the page will be saved. Links to the code are relative to this folder if it is inside the
            repository, otherwise to the root of the repository.
        lead: HTML to insert before the tables.
        own: {id: text and code} of statements that are not registered.
    """
    own = own or {}
    by_id = {outcome.id: outcome for outcome in outcomes}
    is_inside = folder != REPOSITORY and folder.is_relative_to(REPOSITORY)
    prefix = Path(os.path.relpath(REPOSITORY, folder)).as_posix() + "/" if is_inside else ""

    families = {
        family: [by_id[id] for id in members if id in by_id] for family, members in proofs_check.families().items()
    }
    user_outcomes = [by_id[id] for id in own if id in by_id]
    families = {"your own": user_outcomes} | families
    violated = [outcome for members in families.values() for outcome in members if status(outcome) == "violated"]
    others = {
        family: [outcome for outcome in members if status(outcome) != "violated"]
        for family, members in families.items()
    }
    has_registered = len(by_id) > len(user_outcomes)
    has_headings = has_registered or len(by_id) > 1
    sources = dict(own) | {id: articles.registered(id, prefix) for id in by_id if id not in own}
    tables = [TABLES_LEAD, *(systems.section(table, by_id, prefix) for table in TABLES)] if has_registered else []

    def render_articles(groups: Mapping[str, Sequence[Outcome]]) -> str:
        html = ""
        for family, members in groups.items():
            if members and has_headings:
                html += f"<h2>{escape(family.capitalize().replace('_', ' '))}</h2>"
            for outcome in members:
                html += articles.article(outcome, by_id, sources[outcome.id])
        return html

    if not has_registered:
        others = {"not refuted" if violated else "results": others["your own"]}
    groups = {"violated": violated} | others
    contents = "".join(articles.contents(family, members, sources) for family, members in groups.items() if members)
    noun = "statements" if len(by_id) > 1 else "statement"
    return Template(TEMPLATE.read_text(encoding="utf-8")).substitute(
        title="The theory, measured" if has_registered else f"Your {noun}, measured",
        verdict=_render_verdict_counts(outcomes, len(user_outcomes)),
        facts=_render_totals(outcomes, seconds),
        origin=_render_provenance(),
        lead=lead,
        contents=CONTENTS.format("many" if has_registered else "few", contents) if has_headings else "",
        violated=render_articles({"violated": violated}),
        tables="".join(tables),
        articles=render_articles(others),
        loose=plots.LOOSE,
        far=f"{plots.VERY_FAR:g}",
    )


def _render_verdict_counts(outcomes: Sequence[Outcome], num_own: int) -> str:
    """Return the number of statements with each verdict, as radio buttons that filter the page through CSS."""
    total = num_own if num_own == len(outcomes) else len(proofs_check.statements()) + num_own
    counts = Counter(map(status, outcomes))
    share = f"{len(outcomes)}" if len(outcomes) == total else f"{len(outcomes)} of {total}"
    wordings = {"violated": "", "undecided": "", "untested": "", "holds": WITHOUT_PROOF if num_own else ""}
    parts = [(name, f"{counts[name]} {badge(name, wording)}") for name, wording in wordings.items() if counts[name]]
    if len(parts) > 1:
        button = '<label><input type="radio" name="show"{}> {}</label>'
        labels = [
            button.format(" checked", "all"),
            *(button.format(f' id="only-{name}"', text) for name, text in parts),
        ]
    else:
        labels = [text for _, text in parts]
    noun = "statement" if len(outcomes) == total == 1 else "statements"
    return f"{share} {noun} about distributed SGD, checked at every step of every run: {' &ensp;'.join(labels)}"


def _render_totals(outcomes: Sequence[Outcome], seconds: float) -> str:
    verdicts = Counter(check.verdict for outcome in outcomes for check in outcome.checks)
    bugs = [control for outcome in outcomes for control in outcome.controls]
    num_noticed = sum(control.control_tripped is True for control in bugs)
    facts = {
        f"comparison{'' if verdicts[verdict] == 1 else 's'} {words}": f"{verdicts[verdict]:,}"
        for verdict, words in COUNTED.items()
        if verdicts[verdict] or verdict == "violated"
    }
    facts |= {"planted bugs noticed": f"{num_noticed} of {len(bugs)}"} if bugs else {"bugs planted": "0"}
    facts["time taken"] = _format_duration(seconds)
    tiles = (
        f'<li class="tile"><b>{value}</b><span class="soft small">{name}</span></li>' for name, value in facts.items()
    )
    return "".join(tiles)


def _render_provenance() -> str:
    entries = {
        "date": datetime.datetime.now().astimezone().strftime("%Y-%m-%d %H:%M %Z"),
        "commit": provenance.commit(),
        "machine": provenance.machine(),
        "versions": ", ".join(f"{name} {version}" for name, version in provenance.versions().items()),
    }
    return "".join(f"<dt>{name}</dt><dd>{escape(value)}</dd>" for name, value in entries.items())


def _format_duration(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes} min {rest} s" if minutes else f"{rest} s"
