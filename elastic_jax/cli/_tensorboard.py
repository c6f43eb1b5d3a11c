"""Write the measurements of a run for TensorBoard, while it trains."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import jax
import numpy as np

from elastic_jax.metrics import Metric, Running
from elastic_jax.run._storage import measurements

FOLDER = "tensorboard"
MAX_POINTS = 2000
"""Most points of a curve, besides its last. Each takes longer to write than a step of a small problem."""


def writer_class() -> Any:
    """Return the optional library's writer, or say how to install it."""
    try:
        from tensorboardX import SummaryWriter
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(
            "--tensorboard needs tensorboardX: pip install tensorboardX", name="tensorboardX"
        ) from error
    return SummaryWriter


@contextmanager
def watching(
    run_dir: Path, metrics: Mapping[str, Metric], length: int, *, has_seeds: bool
) -> Iterator[Callable[..., None]]:
    """Yield a `watch` for a run of `length` steps, which writes each metric's mean over seeds and workers."""
    writers: list[Any] = []
    parts: dict[str, int] = {}

    def is_written(name: str, step: int) -> bool:
        """Return whether this is a curve's last point, or its first in one of `MAX_POINTS` parts of the run."""
        previous, parts[name] = parts.get(name), step * MAX_POINTS // length
        return parts[name] != previous or step == length - 1

    def watch(num_steps: int, seen: Mapping[str, Any]) -> None:
        rows = {name: seen[name] for name in metrics.keys() & seen.keys()}
        for name, value in rows.items():
            if isinstance(metrics[name].measure, Running):
                rows[name] = (
                    np.array([num_steps - 1]),
                    jax.tree.map(lambda leaf: np.expand_dims(leaf, int(has_seeds)), value),
                )
        curves = measurements.of_history({name: row for name, row in rows.items() if len(row[0])}, has_seeds=has_seeds)
        points = sorted(
            (int(step), name, float(value))
            for name, (steps, values) in curves.items()
            for step, value in zip(steps, values.mean(axis=(0, 2)), strict=True)
            if not np.isnan(value) and is_written(name, int(step))
        )
        if points and not writers:  # a resumed run repeats what came after its checkpoint
            writers.append(writer_class()(str(run_dir / FOLDER), purge_step=points[0][0], flush_secs=10))
        for step, name, value in points:
            writers[0].add_scalar(name, value, step)

    try:
        yield watch
    finally:
        for writer in writers:
            writer.close()
