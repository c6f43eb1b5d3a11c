"""Tables of systems: what the papers promise, what is proved here, and what was measured."""

import math
from collections.abc import Mapping, Sequence
from html import escape

from elastic_jax import algorithms
from proofs_check import listing, report
from proofs_check.page.tables import Row, Table
from proofs_check.page.words import anchor, badge, file_of, form_status, forms, place, status
from proofs_check.record import Judgement
from proofs_check.report import Outcome


def section(table: Table, by_id: Mapping[str, Outcome], prefix: str) -> str:
    """Return a table with its heading and introduction, without rows for which nothing was tried.

    Args:
        table: the promises.
        by_id: {id: outcome} of the statements that were tried.
        prefix: path to put before links to the code.

    Returns:
        HTML; "" if nothing in the table was tried.
    """
    parts = [(title, [row for row in members if any(id in by_id for id in row.ids)]) for title, members in table.parts]
    if not any(members for _, members in parts):
        return ""
    headings = "".join(f'<th scope="col">{escape(heading)}</th>' for heading in (*table.headings, "measured / claimed"))
    rows = "".join(
        f'<tr class="part"><th colspan="4" scope="colgroup">{escape(title)}</th></tr>'
        + "".join(_render_row(row, by_id, prefix) for row in members)
        for title, members in parts
        if members
    )
    id = anchor(table.title).lower()
    return (
        f'<section aria-labelledby="{id}"><h2 id="{id}">{escape(table.title)}</h2><p>{escape(table.about)}</p>'
        f'<p class="soft small">{escape(table.symbols)}</p><div class="scroll tile"><table class="systems">'
        f"<thead><tr>{headings}</tr></thead><tbody>{rows}</tbody></table></div></section>"
    )


def _render_row(row: Row, by_id: Mapping[str, Outcome], prefix: str) -> str:
    measured = []
    for id in row.ids:
        if id not in by_id:
            measured.append(f"<p>{escape(id)} {badge('absent')}</p>")
            continue
        measured.append(f'<p><a href="#{anchor(id)}">{escape(id)}</a> {badge(status(by_id[id]))}</p>')
        measured += [
            _render_ratio(listing.form(id, name), checks) for (name, _), checks in forms(by_id[id].checks).items()
        ]
    passed = [check for id in row.ids if id in by_id for check in by_id[id].checks if check.verdict == "holds"]
    return (
        f'<tr><th scope="row">{escape(row.system)}<span class="soft small">{escape(row.why)}</span>'
        f'<span class="variants">{_render_variant_links(passed, prefix)}</span></th>'
        f'<td class="formula">{escape(row.papers) or "–"}</td><td class="formula">{escape(row.proved) or "–"}</td>'
        f"<td>{''.join(measured)}</td></tr>"
    )


def _render_ratio(name: str, members: Sequence[Judgement]) -> str:
    """Return the line for one form of a bound: its largest ratio, as a bar and a number, and where it was measured."""
    tightest = report.closest(members)
    state = form_status(members)
    bar = "<span></span>"
    note = ""
    if tightest is None or state == "untested":
        value = badge("untested")
    elif tightest.kind == "equality":
        value = "equal"
    else:
        ratio = report.ratio_of(tightest)
        is_over = state == "violated"
        is_attained = state == "holds" and tightest.is_exact and math.isclose(ratio, 1, rel_tol=1e-9)
        value = "attained" if is_attained else f"{ratio:.3g}"
        width = f"{100 * min(max(ratio, 0), 1):.1f}%"
        bar = f'<span class="meter{" over" if is_over else ""}" aria-hidden="true"><i style="width:{width}"></i></span>'
        note = place(tightest)
        if not tightest.is_exact:
            note += "; an estimate"
        if ratio > 1 + 1e-9 and state == "holds":
            note += ", within statistical error"

    where = f'<span class="soft">{note}</span>' if note else ""
    return f'<div class="measured"><span>{escape(name)}</span>{bar}<span class="number">{value}</span>{where}</div>'


def _render_variant_links(checks: Sequence[Judgement], prefix: str) -> str:
    """Return links to the code of all variants in these settings."""
    variants = algorithms.variants()
    names = dict.fromkeys(check.setting.split(" ")[0] for check in checks)
    links = (
        f'<a href="{prefix}{file_of(variants[name].__name__)}"><code>{name}</code></a>'
        for name in names
        if name in variants
    )
    return " ".join(links)
