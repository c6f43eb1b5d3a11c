"""Tune methods on several problems, such as for several numbers of workers."""

import itertools
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from elastic_jax._core import arguments, descriptions
from elastic_jax.run._sweeps import labelled_values
from elastic_jax.run._tuned import Study, Tuning


def study(
    tune: Callable[..., Tuning],
    *,
    over: Mapping[str, Sequence[Any]],
    run_dir: Path | str,
    announce: Callable[[str], None] | None = None,
) -> Study:
    """Tune methods on one problem for each combination of values.

    Args:
        tune: a function `tune(run_dir, **setting)` that builds the problem of a setting,
            and returns the result of `run.tune` in that folder.
        over: {name: values}, as in `run.sweep`.
        run_dir: the folder of the study, which gets a folder for each setting. The same
            call resumes it.
        announce: a callback that gets a line of text before each problem.

    Raises:
        TypeError, ValueError: an argument is invalid.
    """
    arguments.function("tune", tune, "of a folder, and of one value for each name in `over`")
    run_dir = arguments.folder("run_dir", run_dir)
    grid = labelled_values(over)
    choices = [dict(zip(grid, pairs, strict=True)) for pairs in itertools.product(*grid.values())]

    settings, tunings = [], []
    for number, choice in enumerate(choices, 1):
        texts = {
            name: label if isinstance(label, str) else descriptions.as_text(label)
            for name, (label, _) in choice.items()
        }
        if announce is not None:
            announce(f"\nproblem {number} of {len(choices)}: {' '.join(map('='.join, texts.items()))}")
        settings.append(texts)
        tunings.append(tune(folder_of(run_dir, texts), **{name: value for name, (_, value) in choice.items()}))
    return Study(settings, tunings)


def folder_of(run_dir: Path, setting: Mapping[str, str]) -> Path:
    """Return the folder of one setting of a study."""
    return run_dir / re.sub(r"[^\w=.,()-]", "_", "-".join(map("=".join, setting.items())))
