"""Small SVG plots to embed in the page. The page's style sheet sets their colours for the light and dark themes."""

import math
from collections.abc import Sequence
from html import escape
from itertools import pairwise

import numpy as np

from proofs_check.record import Judgement

WIDTH = 300
HEIGHT = 150
LEFT, RIGHT, TOP, BOTTOM = 52, 8, 12, 26
"""Margins in SVG user units, which hold the axis labels."""

LOOSE = 0.2
"""If no ratio is above this, the axis is logarithmic, because small ratios look like 0 on a linear one."""
FAR = 5.0
"""If a ratio is above this, the axis is labelled at its ends."""
VERY_FAR = 100.0
"""If a ratio is above this, the axis is logarithmic, so that 1 can be distinguished from 0."""
DECADES = 5
"""The most decades that a logarithmic axis shows below the largest ratio, or below 1."""


def ratios(checks: Sequence[Judgement]) -> str:
    """Plot measured / claimed against the step, with a line for each setting, or a point if there are no steps.

    Args:
        checks: the records of one form of a statement; those without a ratio are left out.

    Returns:
        An <svg> of class "plot"; "" if nothing was measured.
    """
    lines = [(check, _ratio_points(check)) for check in checks]
    lines = [(check, points) for check, points in lines if points]
    if not lines:
        return ""
    has_steps = any(check.ratios for check, _ in lines)
    if not has_steps:
        lines = [(check, [(index, ratio)]) for index, (check, [(_, ratio)]) in enumerate(lines)]

    values = [ratio for _, points in lines for _, ratio in points]
    largest = max(values)
    last = max(step for _, points in lines for step, _ in points)
    axis = _Axis(largest, max(last, 1), values)
    body = [axis.render("step t" if has_steps else "settings, in order")]
    body += [
        _render_line(check, points, axis)
        for check, points in sorted(lines, key=lambda line: max(r for _, r in line[1]))
    ]
    return _render_svg(f"measured / claimed in {len(lines)} settings; the largest is {largest:.3g}", "".join(body))


def steps(values: Sequence[float], label: str) -> str:
    """Plot numbers >= 0 against the step, on an axis from 0 to the largest.

    Args:
        values: one number for each step, at least one.
        label: a description of the plot for screen readers.
    """
    top = max(values) or 1.0
    last = max(len(values) - 1, 1)
    ground = HEIGHT - BOTTOM
    points = " ".join(
        f"{_x(step, last):.1f},{ground - (ground - TOP) * value / top:.1f}" for step, value in enumerate(values)
    )
    frame = _render_frame([(ground, "0"), (TOP, f"{top:.3g}")], last, "step t")
    return _render_svg(label, f'{frame}<polyline class="line exact" points="{points}"/>')


def sides(curves: np.ndarray, marked: int, label: str, *, floor: float | None) -> str:
    """Plot both sides of a claim against the step, with a ring around each at the step of a violation.

    Args:
        curves: float[2, N], N >= 2. The measured value and the claimed bound; NaN leaves a gap.
        marked: the step of the violation.
        label: the label of the horizontal axis.
        floor: > 0 for a logarithmic axis, at whose lower end smaller values are drawn; None for a linear one.
    """
    is_log = floor is not None
    last = curves.shape[1] - 1
    scaled = curves if floor is None else np.log10(np.maximum(curves, 10 ** np.floor(np.log10(floor))))
    finite = scaled[np.isfinite(scaled)]
    low, high = (finite.min(), finite.max()) if finite.size else (0.0, 0.0)
    low, high = (np.floor(low), np.ceil(high)) if is_log else (min(low, 0.0), max(high, 0.0))

    def y(value: float) -> float:
        return HEIGHT - BOTTOM - (HEIGHT - TOP - BOTTOM) * float((value - low) / ((high - low) or 1.0))

    if is_log:
        middle = (low + high) // 2
    else:  # label 0, unless it is close to an end of the axis
        middle = 0.0 if low < -high / 8 and high > -low / 8 else (low + high) / 2
    ticks = {y(tick): f"1e{tick + 0.0:.0f}" if is_log else f"{tick:.3g}" for tick in (low, middle, high)}
    if is_log and (curves < 10**low).any():
        ticks[y(low)] = f"≤ {ticks[y(low)]}"

    body = [_render_frame(list(ticks.items()), last, label)]
    for curve, kind in zip(scaled, ("exact", "bound"), strict=True):
        points = [None if np.isnan(value) else f"{_x(t, last):.1f},{y(value):.1f}" for t, value in enumerate(curve)]
        # after a gap the pen moves, and draws a line of no length, which shows a value between two gaps
        moves = (f"L{point}" if before else f"M{point}h0" for before, point in pairwise([None, *points]) if point)
        body.append(f'<path class="line side {kind}" d="{"".join(moves)}"/>')
    rings = (y(value) for value in scaled[:, marked] if not np.isnan(value))
    body += [f'<circle class="marked" cx="{_x(marked, last):.1f}" cy="{height:.1f}" r="4"/>' for height in rings]
    return _render_svg(f"both sides of the claim; it is violated at {marked}", "".join(body))


def _render_svg(label: str, body: str) -> str:
    return f'<svg class="plot" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{escape(label)}">{body}</svg>'


def _x(step: float, last: int) -> float:
    return LEFT + (WIDTH - LEFT - RIGHT) * step / last


def _render_frame(ticks: Sequence[tuple[float, str]], last: int, label: str) -> str:
    """Return a horizontal line for each (height, text), and the first and the last step with a label between them."""
    lines = "".join(
        f'<line class="grid" x1="{LEFT}" x2="{WIDTH - RIGHT}" y1="{height:.1f}" y2="{height:.1f}"/>'
        f'<text class="tick" x="{LEFT - 5}" y="{height + 3:.1f}" text-anchor="end">{text}</text>'
        for height, text in ticks
    )
    labels = ((0, "start", "0"), (last / 2, "middle", label), (last, "end", str(last)))
    return lines + "".join(
        f'<text class="tick" x="{_x(step, last):.1f}" y="{HEIGHT - BOTTOM + 12}" text-anchor="{anchor}">{text}</text>'
        for step, anchor, text in labels
    )


class _Axis:
    """The axes of a plot, which map each ratio to a vertical position."""

    def __init__(self, largest: float, last: int, values: Sequence[float]) -> None:
        """Choose the scale for the `largest` ratio, the `last` step and all ratios in `values`."""
        self.is_log = not LOOSE <= largest <= VERY_FAR
        self.last = last
        positive = [value for value in values if value > 0]
        lowest = min(math.floor(math.log10(min(positive))), -1) if positive else -1
        highest = math.ceil(math.log10(max(largest, 1e-300)))
        self.low = max(lowest, min(highest, 0) - DECADES) if self.is_log else 0
        self.high = max(highest, 0) if self.is_log else max(1.0, largest) * 1.06

    def y(self, ratio: float) -> float:
        if self.is_log:
            value = math.log10(ratio) if ratio > 0 else self.low
            height = (max(value, self.low) - self.low) / (self.high - self.low)
        else:
            height = max(ratio, 0.0) / self.high
        return HEIGHT - BOTTOM - (HEIGHT - TOP - BOTTOM) * height

    def render(self, label: str) -> str:
        """Return the axes with a few tick labels, and the line at 1, the claimed bound."""
        if self.is_log:
            stride = max(1, int(self.high - self.low) // 3)
            powers = [power for power in range(self.low, int(self.high) + 1) if power % stride == 0]
            ticks = [(10.0**power, f"1e{power}" if power else "1") for power in powers]
        else:
            top = self.high / 1.06
            if self.high > FAR:  # a label at 1 would overlap that at 0
                ticks = [(0, "0"), (top, f"{top:.3g}")]
            elif self.high > 1.25:
                ticks = [(0, "0"), (1, "1"), (top, f"{top:.3g}")]
            else:
                ticks = [(0, "0"), (0.5, "0.5"), (1, "1")]
        claim = f'<line class="claim" x1="{LEFT}" x2="{WIDTH - RIGHT}" y1="{self.y(1):.1f}" y2="{self.y(1):.1f}"/>'
        return _render_frame([(self.y(ratio), text) for ratio, text in ticks], self.last, label) + claim


def _ratio_points(check: Judgement) -> list[tuple[int, float]]:
    """Return (step, ratio) for each step with a ratio; a single point at step 0 if the record has no steps."""
    if check.ratios:
        return [(step, ratio) for step, ratio in enumerate(check.ratios) if ratio is not None and math.isfinite(ratio)]
    return [(0, check.ratio)] if check.ratio is not None and math.isfinite(check.ratio) else []


def _render_line(check: Judgement, points: Sequence[tuple[int, float]], axis: _Axis) -> str:
    kind = "exact" if check.is_exact else "sampled"
    if check.verdict == "violated":
        kind = "violated"
    title = f"<title>{escape(check.setting)}</title>"
    coordinates = [f"{_x(step, axis.last):.1f},{axis.y(ratio):.1f}" for step, ratio in points]
    if len(coordinates) == 1:
        x, y = coordinates[0].split(",")
        return f'<circle class="dot {kind}" cx="{x}" cy="{y}" r="2.4">{title}</circle>'
    return f'<polyline class="line {kind}" points="{" ".join(coordinates)}">{title}</polyline>'
