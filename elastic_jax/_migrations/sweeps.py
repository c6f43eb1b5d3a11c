"""Give the folder of an early sweep its list of points, before the sweep is resumed."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from elastic_jax.run._storage import run_folder
from elastic_jax.run._sweeps import POINTS, Build, grid_points, group_by_program, labelled_values, write_points


def add_earlier_points(run_dir: Path, read: Callable[[Sequence[str]], Mapping[str, Any]]) -> None:
    """Write the points of an earlier version's sweep, which recorded only `--over`.

    Args:
        run_dir: the folder of the sweep.
        read: a function that converts the flags `--over` to the argument `over`.
    """
    first_record = run_folder.read_run_record(run_dir / "0") or {}
    recorded = first_record.get("config") or {}
    if (run_dir / POINTS).exists() or not recorded.get("over") or not recorded.get("points"):
        return

    grid = labelled_values(read(recorded["over"]))
    points = grid_points(cast(Build, lambda **_: None), grid)  # only their labels are needed
    groups = group_by_program(points, recorded["points"][0]).values()
    write_points(run_dir, {str(number): [point.texts for point in group] for number, group in enumerate(groups)})
