"""Render a counterexample to a user-defined statement: the inequality with values, where it fails, the gradients."""

from html import escape

import numpy as np

from proofs_check import report
from proofs_check.page import plots
from proofs_check.worst_cases import shown
from proofs_check.worst_cases.shown import ShownCase

MOST_ROWS = 20
MOST_COLUMNS = 8
"""Maximum size of the table of gradients."""


def section(case: ShownCase) -> str:
    """Return a counterexample as HTML. The verdict of its check must be "violated"."""
    check = case.check
    plot = ""
    curves = case.curves()
    if curves.shape[1] > 1:
        legend = (
            '<span class="nowrap"><span class="key exact"></span>measured</span> &ensp;'
            '<span class="nowrap"><span class="key bound"></span>claimed bound</span> &ensp;'
            f'<span class="nowrap"><span class="ring"></span>violated at {escape(check.where)}</span>'
        )
        svg = plots.sides(curves, case.place[0], case.axis, floor=case.floor())
        plot = f"<figure><figcaption><b>Both sides</b><br>{legend}</figcaption>{svg}</figure>"
    return (
        f'<section class="refutation"><h4>Counterexample</h4><p>{escape(report.violation(check))}</p>'
        f'{_inequality_html(case)}<div class="figures">{plot}{_gradients_html(case)}</div></section>'
    )


def _inequality_html(case: ShownCase) -> str:
    """Return the code of both sides with the claimed inequality, above their values with the observed one."""
    statement = case.statement
    measured, claimed = report.apart(case.check.measured, case.check.claimed)
    mean = ", mean over runs" if case.check.seeds > 1 else ""
    left, right = (
        f'<div><span class="soft small">{label}: <code>{name}(run)</code>{mean}</span>'
        f"<pre>{escape(shown.code(side, name))}</pre></div>"
        for label, name, side in (("measured", "left", statement.left), ("claimed bound", "right", statement.right))
    )
    location = f"at {escape(case.check.where)}: " if case.check.where else ""
    return (
        f'<div class="inequality">{left}<b class="sign">≤</b>{right}</div>'
        f'<p class="found violated">but {location}<b class="nowrap">{measured} &gt; {claimed}</b></p>'
    )


def _gradients_html(case: ShownCase) -> str:
    table = case.gradients(most_rows=MOST_ROWS, most_columns=MOST_COLUMNS)
    labels = {"step t": table.steps, "worker": table.workers, "age of the view": table.ages}
    labels = {name: column for name, column in labels.items() if column.any() or column is table.steps}
    headings = [*labels, *(f"g[{coordinate}]" for coordinate in table.coordinates), "‖g‖"]
    rows = [
        _row_html([column[row] for column in labels.values()], [*entries, table.norms[row]])
        for row, entries in enumerate(table.entries)
    ]
    for row in table.gaps[::-1]:
        rows.insert(row, f'<tr><th scope="row">⋮</th><td colspan="{len(headings) - 1}"></td></tr>')

    start = ", ".join(f"{entry + 0.0:.4g}" for entry in case.params[0, table.coordinates])
    where = " in these coordinates" if len(table.coordinates) < case.params.shape[1] else ""
    start = f"The start x<sub>0</sub> is ({start}){where}."
    file = "" if case.file is None else f"The whole problem is in <code>{escape(str(case.file))}</code>."
    return (
        '<figure class="gradients"><figcaption><b>The gradients g that the method got</b></figcaption>'
        f'<div class="scroll"><table><thead><tr>{"".join(f"<th scope=col>{name}</th>" for name in headings)}</tr>'
        f"</thead><tbody>{''.join(rows)}</tbody></table></div>"
        f'<p class="soft small">{escape(table.note)} {start} {file}</p></figure>'
    )


def _row_html(labels: list[np.integer], numbers: list[float]) -> str:
    cells = [
        *(f'<th scope="row">{label}</th>' for label in labels),
        *(f"<td>{number + 0.0:.4g}</td>" for number in numbers),
    ]
    return f"<tr>{''.join(cells)}</tr>"
