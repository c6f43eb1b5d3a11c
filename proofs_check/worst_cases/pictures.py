"""Draw a worst case: the inequality, both sides along the run, the function, and the gradients."""

import re
import textwrap
import warnings
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator
from matplotlib.transforms import blended_transform_factory

from elastic_jax import figures
from elastic_jax._io import texts
from proofs_check import claims, report
from proofs_check.worst_cases import shown
from proofs_check.worst_cases.shown import GradientTable, ShownCase

LINE = 0.15
"""Height of a line of text, and of a row of gradients, inches."""
PLOTS = 2.2
"""Height of the plots, inches."""
MOST_LINES = 8
"""Maximum number of lines in one text, such as the code of a side. The rest is cut off."""
RED = "#B4232F"
_CODE = {"family": ["DejaVu Sans Mono", "DejaVu Sans"], "size": 7}

Line = tuple[str, dict[str, Any]]
"""A line of text with its style."""


def draw(case: ShownCase, path: Path, *, headline: str) -> list[Path]:
    """Save `figure` as PNG and PDF, at `path` with the matching suffix. Return both paths."""
    with figures.paper(), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "no installed font has")  # the terminal shows the user's text as well
        return figures.save_twice(figure(case, headline=headline), path)


def figure(case: ShownCase, *, headline: str) -> Figure:
    """Return the figure of a worst case.

    From top to bottom, the figure shows `headline`, a sentence with the verdict; the
    claim and the code of both sides; the expectations of both sides; f along a line;
    and the gradients of the worst run. The expectations are drawn against the step, or
    as two bars, and the entry that the check refers to is marked. The line passes
    through x_0 and the optimum, or through the last x_t if the optimum is unknown.
    """
    table = case.gradients(most_rows=12, most_columns=8)
    header = _header_lines(case, headline)
    footer = _footer_lines(case, table)
    heights = [LINE * len(header), PLOTS, LINE * (len(table.steps) + 1), LINE * len(footer)]
    fig, axes = figures.panels(4, 2, height=sum(heights) + 0.3, height_ratios=heights)
    for row, lines in ((0, header), (3, footer)):
        _draw_text(figures.merged(fig, axes[row]), lines)
    has_function = case.instance.family.evaluate is not None
    _draw_sides(axes[1, 0] if has_function else figures.merged(fig, axes[1]), case)
    if has_function:
        _draw_function(axes[1, 1], case)
    _draw_gradients(figures.merged(fig, axes[2]), table)
    return fig


def _wrap_text(text: str, width: int, **style: Any) -> list[Line]:
    """Break a text into lines of at most `width` characters."""
    lines = [part for line in texts.visible(text).splitlines() for part in textwrap.wrap(line, width)]
    if len(lines) > MOST_LINES:
        lines[MOST_LINES - 1 :] = ["…"]
    return [(line, style) for line in lines]


def _header_lines(case: ShownCase, headline: str) -> list[Line]:
    statement = case.statement
    color = RED if case.check.verdict == "violated" else "black"
    lines = _wrap_text(headline, 100, weight="bold", color=color) + _wrap_text(f"Claim: {statement.claim}", 110)
    sides = (("measured", statement.left, "left"), ("≤ claimed", statement.right, "right"))
    for (label, side, name), side_color in zip(sides, figures.COLORS, strict=False):
        for number, (line, style) in enumerate(_wrap_text(shown.code(side, name), 94, color=side_color, **_CODE)):
            lines.append((f"{'' if number else label:>9}   {line}", style))
    return lines


def _footer_lines(case: ShownCase, table: GradientTable) -> list[Line]:
    file = "" if case.file is None else f"The whole problem is in {case.file.name}."
    return _wrap_text(f"{table.note} {file}".strip(), 120, color=figures.GREY, size=7) or [("", {})]


def _draw_text(axis: Axes, lines: list[Line]) -> None:
    """Fill a panel with text, starting at the left edge of the figure. Dollars and backslashes are shown literally."""
    axis.set_axis_off()
    transform = blended_transform_factory(axis.figure.transSubfigure, axis.transAxes)
    for number, (line, style) in enumerate(lines):
        height = 1 - number / len(lines)
        axis.text(0.015, height, line, transform=transform, va="top", parse_math=False, in_layout=False, **style)


def _draw_sides(axis: Axes, case: ShownCase) -> None:
    curves = case.curves()
    check = case.check
    names = ["measured", "claimed bound"]
    values = report.apart(check.measured, check.claimed) if check.measured is not None else ("", "")
    if curves.shape[1] == 1:
        axis.bar_label(axis.bar(names, np.nan_to_num(curves[:, 0]), color=figures.COLORS[:2], width=0.5), values)
        axis.margins(y=0.12)
        axis.grid(visible=False, axis="x")
    else:
        for curve, name, style in zip(curves, names, figures.CURVES, strict=False):
            axis.plot(curve, label=name, marker="." if len(curve) <= 50 else "", **style)
        if check.measured is not None:
            t = case.place[0]
            is_violated = check.verdict == "violated"
            label = f"violated: {' > '.join(values)}" if is_violated else f"closest: {' and '.join(values)}"
            axis.plot(
                [t, t],
                curves[:, t],
                label=f"t = {t}, {label}",
                marker="o",
                markersize=7,
                fillstyle="none",
                color=RED if is_violated else "black",
            )
        axis.set(xlabel=case.axis, xlim=(-0.04 * curves.shape[1], 1.04 * curves.shape[1] - 1))
        axis.xaxis.set_major_locator(MaxNLocator(integer=True))
        axis.legend()

    axis.set_title("Both sides of the claim")
    if (floor := case.floor()) is not None:
        axis.set(yscale="log", ylim=(floor / 2, 2 * np.nanmax(curves)))
    else:
        _use_full_tick_labels(axis.yaxis)


def _use_full_tick_labels(scale: Any) -> None:
    """Give each tick its own exponent: a common factor in the corner is easily missed."""
    scale.set_major_locator(MaxNLocator(5))
    scale.set_major_formatter(
        lambda value, _: f"{value:.10g}" if abs(value) < 1e5 else re.sub(r"\.?0*e", "e", f"{value:.9e}")
    )


def _draw_function(axis: Axes, case: ShownCase) -> None:
    """Draw f on a line, with the points of the run projected onto it."""
    instance = case.instance
    params = case.params[np.isfinite(case.params).all(axis=1)]
    optimum = np.asarray(instance.member.optimum)
    origin, name = (params[-1], "x_T") if np.isnan(optimum).any() else (optimum, "x^*")
    length = float(np.linalg.norm(params[0] - origin)) or 1.0
    direction = (params[0] - origin) / length
    positions = (params - origin) @ direction

    low = min(positions.min(), 0.0)
    high = max(positions.max(), 0.0)
    grid = np.linspace(low - 0.1 * (high - low), high + 0.1 * (high - low), 200)
    points = np.concatenate([origin + grid[:, None] * direction, params])
    with claims.as_numpy():
        values = shown.evaluate_mean(instance.family, instance.member, points)[0]
        line_values, run_values = np.split(values, [len(grid)])

    axis.plot(grid, line_values, color=figures.GREY, label="f on this line")
    axis.plot(positions, run_values, marker="o", linewidth=0.6, color=figures.COLORS[2], label="$f(x_t)$ of the run")
    axis.annotate("$x_0$", (positions[0], run_values[0]), textcoords="offset points", xytext=(-12, 0))
    axis.set(xlabel=f"position on the line from ${name}$ to $x_0$", ylabel="$f - f^*$", title="The function")
    axis.legend()
    _use_full_tick_labels(axis.xaxis)
    _use_full_tick_labels(axis.yaxis)


def _draw_gradients(axis: Axes, table: GradientTable) -> None:
    """Draw a table of numbers, shaded by sign and size."""
    axis.set_title("The gradients g that the method got")
    if not table.steps.size:
        axis.set_axis_off()
        return

    numbers = np.column_stack([table.entries, table.norms])
    shades = np.column_stack([np.where(np.isfinite(table.entries), table.entries, 0.0), np.zeros(len(numbers))])
    axis.imshow(shades / (np.abs(shades).max() or 1.0), cmap="PuOr", vmin=-2.5, vmax=2.5, aspect="auto")
    for (row, column), number in np.ndenumerate(numbers):
        axis.text(column, row, f"{number + 0.0:.3g}", ha="center", va="center", size=6.5)

    template = "t = {0}"
    if table.workers.any():
        template += ", worker {1}"
    if table.ages.any():
        template += ", age {2}"
    labels = list(map(template.format, table.steps, table.workers, table.ages))
    for row in table.gaps:
        axis.axhline(row - 0.5, color="black", linestyle=":")
    axis.set_yticks(range(len(labels)), labels)
    axis.set_xticks(range(numbers.shape[1]), [*(f"g[{coordinate}]" for coordinate in table.coordinates), "‖g‖"])
    axis.tick_params(length=0, labeltop=True, labelbottom=False)
    axis.spines[:].set_visible(False)
    axis.grid(visible=False)
