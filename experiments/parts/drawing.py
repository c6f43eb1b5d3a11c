"""Save an experiment's figure in the requested style, with its question and a caption as the heading."""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure
from matplotlib.text import Annotation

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
LINE_INCHES = 0.14
"""Height of a line of the heading."""


def styled(style: str, font: str) -> AbstractContextManager[None]:
    """Return a context in which experiments draw their figures with this style and font of `figures.paper`."""
    return jobs.assigned(_look, (style, font))


def save(
    plot: Callable[[], Figure], path: Path, *, question: str, size: str, config: Any, title: str = ""
) -> list[Path]:
    """Draw a figure under a title, by default the question, and save it as PNG and PDF.

    If the configuration was changed, references to a paper's figures are removed from
    the panel titles.
    """
    style, font = _look.get()
    changes = answer.changes_of(question, size, config)
    _, script = answer.script_of(question)
    with figures.paper(style, font=font):
        figure = hidden.tell(plot())
        for axis in figure.axes if changes else ():
            axis.set_title(re.sub(r"(?i),? ?\(?\bfigure \d+\w?\)?[:,]? ?", "", axis.get_title()))
        sentences = figure.get_suptitle(), *_describe_set_up(config, size, changes), getattr(script, "CAPTION", "")
        num_lines = _add_heading(figure, title or question, " ".join(sentences).strip())
        if figures.LAYOUTS[style].height is None:
            figure.set_figheight(figure.get_figheight() + LINE_INCHES * (num_lines - 1))
        return figures.save_twice(figure, path)


def _describe_set_up(config: Any, size: str, changes: Mapping[str, Any]) -> Iterator[str]:
    """Yield sentences about the data, the workers, and anything that is unusual about this run."""
    if size == "smoke":
        yield "A smoke test, too short to answer this."
    fields = {name.rpartition(".")[2]: field.value for name, field in settings.of(config).items()}
    if data := fields.get("dataset") or fields.get("corpus"):
        yield f"Data: {DATA_NAMES.get(data, data)}."
    # with several numbers of workers, no single one describes the figure
    counts = {field.value for name, field in settings.of(config).items() if name.endswith("_workers")}
    if len(counts) == 1 and isinstance(count := counts.pop(), int):
        yield f"{units.as_count(count, 'worker')}."
    for name, value in changes.items():
        yield f"Changed {name} to {settings.as_text(value)}."


def _add_heading(figure: Figure, title: str, caption: str) -> int:
    """Put a title above the figure, and a caption in smaller type below that; return their number of lines."""
    caption = figures.plain_text(caption)
    # the layout only makes room for the title, so pad the title with an empty line for each caption line
    padded_title = figures.plain_text(title) + "\n" * len(caption.splitlines())
    heading = figure.suptitle(padded_title, fontsize="medium")
    figure.add_artist(
        Annotation(caption, (0.5, 0), xycoords=heading, ha="center", va="bottom", fontsize="small", color="0.3")
    )
    return padded_title.count("\n") + 1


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
