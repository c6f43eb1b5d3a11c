"""Save the figure of an experiment in the style that was asked for, with a title that says what was run."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure
from matplotlib.text import Text

import experiments
from elastic_jax import figures
from elastic_jax._reports import terms
from experiments.parts import answer, catalogue, hidden, jobs, record, settings

_look: ContextVar[tuple[str, str]] = ContextVar("look", default=("page", "sans"))


def styled(style: str, font: str) -> AbstractContextManager[None]:
    """Give the figures of experiments in this context a style and a font of `figures.paper`."""
    return jobs.assigned(_look, (style, font))


def save(plot: Callable[[], Figure], path: Path, *, question: str, size: str, config: Any) -> list[Path]:
    """Draw a figure, and save it as PNG and PDF. After a change, its panels are not called figures of a paper."""
    style, font = _look.get()
    changes = answer.changes_of(question, size, config)
    shown = {
        name.rpartition(".")[2]: settings.as_text(field.value)
        for name, field in settings.of(config).items()
        if name in changes or name.endswith(("dataset", "corpus", "num_workers"))
    }
    what = "".join(f", {name}={value}" for name, value in shown.items())
    with figures.paper(style, font=font):
        figure = hidden.tell(plot())
        for axis in figure.axes if changes else ():
            axis.set_title(re.sub(r"(?i),? ?\(?\bfigure \d+\w?\)?[:,]? ?", "", axis.get_title()))
        for text in figure.findobj(Text):
            text.set_text(terms.spelled(text.get_text()))
        title = figures.plain_text(f"{answer.script_of(question)[0]}, size {size}{what}")
        figure.suptitle(f"{figure.get_suptitle()}\n{title}".strip(), fontsize="medium")
        return figures.save_twice(figure, path)


def redraw(run_dir: Path, path: Path) -> list[Path]:
    """Draw the figure of a finished folder again, without training.

    Raises:
        ValueError: the experiment is not finished, or the folder is damaged.
    """
    if not (run_dir / "answer.json").exists():
        raise ValueError(f"{run_dir} holds an unfinished experiment; the command that began it finishes and draws it")
    try:
        saved_answer, stored = (json.loads((run_dir / name).read_bytes()) for name in ("answer.json", record.CONFIG))
        size, names = stored["size"], {entry["question"]: name for name, entry in catalogue.read().items()}
        question = saved_answer["question"]
        script = experiments.experiment(names[question])
        config = record.restored(script.SIZES.get(size, script.Config()), stored)
    except (ValueError, LookupError, TypeError) as error:
        raise ValueError(
            f"answer.json and {record.CONFIG} in {run_dir} name no experiment of this version ({error}); "
            "elastic-jax reproduce NAME opens older folders, with --run-dir"
        ) from error
    if hasattr(script, "draw_folder"):  # it draws from its tables
        return save(lambda: script.draw_folder(config, run_dir), path, question=question, size=size, config=config)
    with record.only_reading():
        results = script.measure(config, run_dir)
    return save(lambda: script.plot(results, config), path, question=question, size=size, config=config)
