"""Save an experiment's figure in the requested style, and its caption next to it."""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

import experiments
from elastic_jax import figures
from elastic_jax._io import units
from elastic_jax._migrations.experiments import FORMER_QUESTIONS
from experiments.parts import answer, catalogue, hidden, jobs, record, settings

_look: ContextVar[tuple[str, str]] = ContextVar("look", default=("page", "sans"))
DATA_NAMES = {
    "cifar10": "CIFAR-10",
    "mnist": "MNIST",
    "fashion_mnist": "Fashion-MNIST",
    "help_en_de": "LibreOffice's help, English to German",
}
MARKS_PER_CURVE = 6
SEEDS = re.compile(r"seeds|(network_)?num_(network_)?(seeds|splits)")


def styled(style: str, font: str) -> AbstractContextManager[None]:
    """Return a context in which experiments draw their figures with this style and font of `figures.paper`."""
    return jobs.assigned(_look, (style, font))


def save(plot: Callable[[], Figure], path: Path, *, question: str, size: str, config: Any) -> list[Path]:
    """Save a figure as PNG and PDF. The question and the caption go into a text file, not into the figure.

    If the configuration was changed, references to a paper's figures are removed from
    the panel titles.
    """
    style, font = _look.get()
    changes = answer.changes_of(question, size, config)
    with figures.paper(style, font=font):
        figure = hidden.tell(plot())
        _tell_apart_in_grey(figure)
        for axis in figure.axes if changes else ():
            axis.set_title(re.sub(r"(?i),? ?\(?\bfigure \d+\w?\)?[:,]? ?", "", axis.get_title()))
        paths = figures.save_twice(figure, path)
    text = caption(answer.script_of(question)[1], size, config, changes)
    path.with_suffix(".txt").write_text(f"{question}\n{text}\n", encoding="utf-8")
    return paths


def caption(script: Any, size: str, config: Any, changes: Mapping[str, Any]) -> str:
    """Return what a reader needs to understand the figure: the set-up, the seeds, and what its symbols mean."""
    return " ".join([*_describe_set_up(config, size, changes), getattr(script, "CAPTION", "")]).strip()


def _describe_set_up(config: Any, size: str, changes: Mapping[str, Any]) -> Iterator[str]:
    """Yield sentences about the data, the workers, the seeds, and anything that is unusual about this run."""
    if size == "smoke":
        yield "A smoke test, too short to answer this."
    fields = {name.rpartition(".")[2]: field.value for name, field in settings.of(config).items()}
    if data := fields.get("dataset") or fields.get("corpus"):
        yield f"Data: {DATA_NAMES.get(data, data)}."
    # with several numbers of workers, no single one describes the figure
    counts = {field.value for name, field in settings.of(config).items() if name.endswith("_workers")}
    if len(counts) == 1 and isinstance(count := counts.pop(), int):
        yield f"{units.as_count(count, 'worker')}."
    seeds = {len(value) if name == "seeds" else value for name, value in fields.items() if SEEDS.fullmatch(name)}
    if seeds == {1}:
        yield "One seed."
    elif seeds:
        numbers = " or ".join(map(str, sorted(seeds)))
        yield f"{numbers} seeds; unless stated otherwise, bands and bars are 95 % confidence intervals of their mean."
    for name, value in changes.items():
        yield f"Changed {name} to {settings.as_text(value)}."


def _tell_apart_in_grey(figure: Figure) -> None:
    """Give curves that differ only in colour a pattern for each colour, or a marker if patterns have a meaning."""
    lines = [line for axis in figure.axes for line in axis.get_lines() if _is_curve(line)]
    plain = [line for line in lines if line.get_marker() in ("", "None")]
    styles = {(line.axes, line.get_color(), line.is_dashed()) for line in plain}
    if len({(axis, is_dashed) for axis, _, is_dashed in styles}) == len(styles):
        return
    has_patterns = any(line.is_dashed() for line in lines)
    colors = sorted({line.get_color() for line in plain}, key=figures.COLORS.index)
    legends = [*figure.legends, *filter(None, (axis.get_legend() for axis in figure.axes))]
    samples = [line for legend in legends for line in legend.get_lines() if line.get_marker() in ("", "None")]
    for line in (line for line in (*plain, *samples) if line.get_color() in colors):
        number = colors.index(line.get_color())
        if has_patterns or len(colors) > len(figures.PATTERNS):
            every = [1] if line in samples else (number / len(colors) / MARKS_PER_CURVE, 1 / MARKS_PER_CURVE)
            line.set(marker=figures.MARKERS[number], markevery=every)
        else:
            line.set_linestyle(figures.CURVES[number]["linestyle"])


def _is_curve(line: Line2D) -> bool:
    return line.get_linestyle() != "None" and np.size(line.get_xdata()) > 2 and line.get_color() in figures.COLORS


def redraw(run_dir: Path, path: Path) -> list[Path]:
    """Draw the figure of a finished folder again, without training.

    Raises:
        ValueError: the experiment is not finished, or the folder is damaged.
    """
    if not (run_dir / "answer.json").exists():
        raise ValueError(f"{run_dir} holds an unfinished experiment; the command that began it finishes and draws it")
    try:
        saved_answer, stored = (json.loads((run_dir / name).read_bytes()) for name in ("answer.json", record.CONFIG))
        size = stored["size"]
        names = FORMER_QUESTIONS | {entry["question"]: name for name, entry in catalogue.read().items()}
        script = experiments.experiment(names[saved_answer["question"]])
        config = record.restored(script.SIZES.get(size, script.Config()), stored)
    except (ValueError, LookupError, TypeError) as error:
        raise ValueError(
            f"answer.json and {record.CONFIG} in {run_dir} name no experiment of this version ({error}); "
            "elastic-jax reproduce NAME opens older folders, with --run-dir"
        ) from error
    if hasattr(script, "draw_folder"):  # it draws from its tables
        plot = partial(script.draw_folder, config, run_dir)
    else:
        with record.only_reading():
            plot = partial(script.plot, script.measure(config, run_dir), config)
    return save(plot, path, question=script.QUESTION, size=size, config=config)
