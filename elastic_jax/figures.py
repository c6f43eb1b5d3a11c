"""Figures for papers and talks.

They have legible type, and curves that colour-blind readers can distinguish.

    with figures.paper("column", font="times"):
        figures.save_twice(comparisons.draw(runs), Path("loss"))
"""

from __future__ import annotations

import logging
import textwrap
import unicodedata
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Literal, NamedTuple
from weakref import WeakKeyDictionary

import matplotlib
import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure, SubFigure
from matplotlib.ticker import FuncFormatter, NullFormatter

from elastic_jax import bands
from elastic_jax._core import arguments
from elastic_jax._io import files, texts
from elastic_jax._reports import fonts
from elastic_jax.bands import Band

PAGE = 7.0
"""Width of the text on a page with two columns, inches."""


class Layout(NamedTuple):
    """The size of a figure and of its type."""

    width: float
    """Width in inches."""
    height: float | None
    """Height in inches; None if it depends on the number of panels."""
    num_columns: int
    """Largest number of panels in a row."""
    scale: float = 1.0
    """Size of type, lines and markers, relative to `STYLE`."""


LAYOUTS = {
    "column": Layout(3.5, None, 1, 1.1),
    "page": Layout(PAGE, None, 2),
    "talk": Layout(40 / 3, 7.5, 2, 2.4),
}
"""The layouts for one column of a two-column page, both columns, and a 16:9 slide."""
_layout: ContextVar[Layout] = ContextVar("layout", default=LAYOUTS["page"])

FONTS: dict[str, Any] = {
    "sans": {"mathtext.fontset": "dejavusans"},
    "times": {"font.family": "STIXGeneral", "mathtext.fontset": "stix"},
    "latex": {"font.family": "cmr10", "mathtext.fontset": "cm", "axes.formatter.use_mathtext": True},
}
"""Fonts that come with Matplotlib: sans serif, Times, and LaTeX's Computer Modern."""

COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
"""The palette of Okabe and Ito, darkest colours first."""
MARKERS = ("o", "s", "^", "D", "v", "P", "X")
GREY = "#777777"
PATTERNS = ("-", (0, (4, 1.5)), (0, (1, 1.2)), (0, (5, 1.5, 1, 1.5)))
"""Solid, dashed, dotted and dash-dotted lines."""
CURVES: tuple[dict[str, Any], ...] = tuple(
    {"color": COLORS[number % len(COLORS)], "linestyle": PATTERNS[number % len(PATTERNS)]}
    for number in range(len(COLORS) * len(PATTERNS))
)
"""Colour and line style of each curve.

Neighbouring curves differ in both, so that they can be distinguished in grey print.
"""

DIGIT_WIDTH = 0.06
"""Width of one digit of a tick label, as a fraction of the panel's width."""

STYLE: Any = {
    "font.size": 7.5,
    "axes.titlesize": 7,
    "axes.labelsize": 7.5,
    "legend.fontsize": 7,
    "xtick.labelsize": 6.5,
    "ytick.labelsize": 6.5,
    "lines.linewidth": 1.1,
    "lines.markersize": 3.2,
    "axes.linewidth": 0.6,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "grid.linewidth": 0.4,
    "grid.alpha": 0.35,
    "legend.frameon": False,
    "mathtext.fontset": "dejavusans",
    "pdf.fonttype": 42,  # publishers refuse Matplotlib's default, Type 3
}


@contextmanager
def paper(style: str = "page", *, font: str = "sans") -> Iterator[None]:
    """Apply a layout and a font to all figures drawn and saved in this context.

    Args:
        style: the layout, which is "column" (3.5 inches wide), "page" (7 inches) or
            "talk" (a 16:9 slide with large type).
        font: "sans", "times", or "latex" for Computer Modern. LaTeX does not have to be
            installed.

    Raises:
        ValueError: `style` or `font` is unknown. The message lists the known values.
    """
    layout = LAYOUTS[arguments.one_of("style", style, LAYOUTS)]
    type_face = FONTS[arguments.one_of("font", font, FONTS)]
    sizes = {name: value * layout.scale for name, value in STYLE.items() if name.endswith(("size", "width"))}

    size = layout.width, layout.height or 0.62 * layout.width  # of figures that do not choose their own

    matplotlib.use("Agg")
    # it warns about the dates in Matplotlib's own files of Computer Modern
    logging.getLogger("fontTools.ttLib.tables._h_e_a_d").setLevel(logging.ERROR)
    token = _layout.set(layout)
    try:
        with matplotlib.rc_context({**STYLE, **sizes, **type_face, "figure.figsize": size}):
            yield
    finally:
        _layout.reset(token)


def panels(rows: int, columns: int, *, height: float, **options: Any) -> tuple[Figure, np.ndarray]:
    """Return a figure with its axes [rows, columns].

    The figure has the width that `paper` chose. It is `height` inches high, unless
    `paper` chose the height too.
    """
    from matplotlib import pyplot as plt  # after the backend is chosen

    size = _layout.get().width, _layout.get().height or height
    return plt.subplots(rows, columns, figsize=size, squeeze=False, constrained_layout=True, **options)


def flat_panels(number: int, *, height: float) -> tuple[Figure, list[Axes]]:
    """Return a figure with `number` panels, each about `height` inches high.

    The panels fill the columns of the current layout.
    """
    num_columns = min(_layout.get().num_columns, number)
    num_rows = -(-number // num_columns)
    figure, axes = panels(num_rows, num_columns, height=0.5 + height * num_rows)
    for axis in axes.flat[number:]:
        axis.remove()
    return figure, list(axes.flat[:number])


def merged(figure: Figure, axes: np.ndarray) -> Axes:
    """Merge the panels in one row of `axes` into one."""
    spec = axes[0].get_subplotspec()
    merged_axis = figure.add_subplot(spec.get_gridspec()[spec.rowspan.start, :])
    for axis in axes:
        axis.remove()
    return merged_axis


def draw(
    axis: Axes,
    positions: np.ndarray,
    band: Band,
    *,
    color: str,
    marker: str = "",
    label: str = "",
    linestyle: Any = "-",
) -> None:
    """Draw a curve with its band shaded.

    On a logarithmic vertical axis, the band is converted by `bands.of_logarithm`.
    """
    axis.plot(positions, band.middle, color=color, marker=marker, linestyle=linestyle, label=label or None)
    _shade(axis, positions, band, color)


_SHADED: WeakKeyDictionary[Artist, tuple[np.ndarray, Band, str]] = WeakKeyDictionary()
"""{a shaded band on a linear axis: its positions, ends and colour}."""


def _shade(axis: Axes, positions: np.ndarray, band: Band, color: str) -> None:
    is_logarithmic = axis.get_yscale() == "log"
    ends = bands.of_logarithm(band) if is_logarithmic else band
    shaded = axis.fill_between(positions, ends.low, ends.high, color=color, alpha=0.18, linewidth=0)
    if not is_logarithmic:
        _SHADED[shaded] = positions, band, color


def _fit_bands(figure: Figure | SubFigure) -> None:
    """Redraw the bands of axes that have become logarithmic, and refit their limits."""
    for axis in figure.axes:
        linear_bands = [artist for artist in axis.collections if artist in _SHADED]
        if axis.get_yscale() != "log" or not linear_bands:
            continue
        for shaded in linear_bands:
            shaded.remove()
        axis.relim()  # knows only lines
        for collection in axis.collections:
            axis.update_datalim(collection.get_datalim(axis.transData).corners())
        for shaded in linear_bands:
            _shade(axis, *_SHADED.pop(shaded))
        axis.autoscale_view(scalex=False)


def plain_ticks(axis: Axes, positions: Any) -> None:
    """Put the ticks of a logarithmic horizontal axis only at `positions`.

    The ticks are labelled with plain numbers, as far as the labels fit.
    """
    ordered = np.sort(np.asarray(positions, float))[::-1]
    offsets = np.log(ordered / ordered[-1]) / max(np.log(ordered[0] / ordered[-1]), 1e-9)
    labelled: list[float] = []
    previous = np.inf
    for value, offset in zip(ordered, offsets, strict=True):
        if previous - offset > DIGIT_WIDTH * len(_format_tick(value)):
            labelled.append(float(value))
            previous = offset

    axis.set_xticks(labelled)
    axis.set_xticks([value for value in ordered.tolist() if value not in labelled], minor=True)
    axis.xaxis.set_major_formatter(FuncFormatter(_format_tick))
    axis.xaxis.set_minor_formatter(NullFormatter())


def plain_decades(axis: Axes, *, which: Literal["x", "y"] = "y") -> None:
    """Label the logarithmic axis "x" or "y" at powers of ten.

    If fewer than three powers are visible, there are also labels in between.
    """
    _fit_bands(axis.figure)
    scale = axis.xaxis if which == "x" else axis.yaxis
    low, high = sorted(scale.get_view_interval())

    ticks = 10.0 ** np.arange(np.ceil(np.log10(low)), np.floor(np.log10(high)) + 1)
    for steps in ((1, 3), (1, 2, 5), (1, 1.5, 2, 3, 4, 5, 6, 8)):
        if len(ticks) >= 3:
            break
        candidates = np.outer(10.0 ** np.arange(np.floor(np.log10(low)), np.log10(high) + 1), steps).ravel()
        ticks = candidates[(candidates >= low) & (candidates <= high)]
    if len(ticks) > 5:
        ticks = ticks[:: -(-len(ticks) // 5)]

    scale.set_ticks(ticks)
    scale.set_major_formatter(FuncFormatter(_format_tick))
    scale.set_minor_formatter(NullFormatter())
    axis.tick_params(axis=which, which="minor", left=False, bottom=False)


def legend(figure: Figure, axes: Any, *, columns: int) -> None:
    """Add one legend below all panels, in which each label appears once.

    The legend has as many columns as fit on the figure, but at most `columns`.
    """
    handles_by_label: dict[str, Any] = {}
    for axis in np.ravel(axes):
        handles, labels = axis.get_legend_handles_labels()
        handles_by_label |= dict(zip(labels, handles, strict=True))
    for num_columns in range(columns, 0, -1):
        candidate = figure.legend(
            list(handles_by_label.values()), list(handles_by_label), loc="outside lower center", ncols=num_columns
        )
        fonts.add_fallback_fonts(figure)
        if num_columns == 1 or candidate.get_window_extent().width <= figure.bbox.width:
            break
        candidate.remove()


def save(figure: Figure, path: Path) -> None:
    """Save the figure at print resolution, and close it."""
    from matplotlib import pyplot as plt

    file = files.expand_path(path)
    _fit_bands(figure)
    fonts.add_fallback_fonts(figure)
    figure.savefig(file, dpi=200)
    plt.close(figure)


def save_twice(figure: Figure, path: Path | str) -> list[Path]:
    """Save the figure as PNG and PDF, and return the two paths in this order.

    `path` may end in either suffix, or have none. The folder is created if it does not
    exist. Characters missing from the font are taken from other fonts.

    Raises:
        ValueError: the path is a URL, such as gs://bucket/loss.
    """
    stem = files.expand_path(path)
    if stem.suffix.lower() in (".png", ".pdf"):
        stem = stem.with_suffix("")
    stem.parent.mkdir(parents=True, exist_ok=True)
    pdf = stem.with_name(stem.name + ".pdf")
    png = stem.with_name(stem.name + ".png")

    _fit_bands(figure)
    fonts.add_fallback_fonts(figure)
    figure.savefig(pdf)
    save(figure, png)
    return [png, pdf]


def plain_text(text: str) -> str:
    """Escape text so that Matplotlib shows it literally.

    Dollar signs then do not start mathematics, and a leading underscore does not hide a
    label. Control characters are escaped, and a line that is wider than the figure is
    broken.
    """
    layout = _layout.get()
    width = int(layout.width / layout.scale * _LETTERS_PER_INCH)
    lines = unicodedata.normalize("NFC", texts.visible(text)).replace("\t", " ").split("\n")
    wrapped = "\n".join(textwrap.fill(line, width) for line in lines)
    if text.startswith("_"):
        wrapped = " " + wrapped

    is_latex = matplotlib.rcParams["font.family"] == [FONTS["latex"]["font.family"]]
    if is_latex and set(fonts.NOT_IN_CMR10.findall(wrapped)) <= _SYMBOLS.keys():
        return fonts.NOT_IN_CMR10.sub(lambda match: f"${_SYMBOLS[match[0]]}$", wrapped)
    return wrapped.replace("$", r"\$")


_LETTERS_PER_INCH = 15
"""Letters per inch in a legend of `STYLE`, leaving room for the legend's line."""
_SYMBOLS = (
    {letter: letter for letter in "<>|αβγδεζηθικλμνξπρστυφχψωΓΔΘΛΞΠΣΦΨΩ≤≥≈×±−→∞"}
    | {letter: f"\\{letter}" for letter in "_{}"}
    | {"\\": r"\backslash"}
)
"""Characters that Computer Modern has only in mathematics.

Text with any other missing character is set in a similar font.
"""


def _format_tick(value: float, position: int | None = None) -> str:
    del position
    if 1e-3 <= value < 1e5:
        return f"{value:g}"
    exponent = int(np.floor(np.log10(value) + 1e-9))
    factor = value / 10.0**exponent
    return f"$10^{{{exponent}}}$" if abs(factor - 1) < 1e-6 else f"${factor:.2g}\\cdot10^{{{exponent}}}$"
