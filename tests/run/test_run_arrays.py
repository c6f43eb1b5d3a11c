"""The arrays next to `metrics.csv` replace reading the table if both agree; otherwise the table is read."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np
import pytest
import test_run
from trees import assert_same

from elastic_jax import metrics, run
from elastic_jax.algorithms import local_sgd
from elastic_jax.comparisons import _runs
from elastic_jax.run._storage import measurements

MEASURED = {
    **test_run.EVERYTHING,
    "odd": metrics.metric(
        lambda moment: {
            'a, "b"': moment.num_steps % 2 == 0,
            "half": jnp.asarray(moment.num_steps / 3, jnp.bfloat16),
            "none": jnp.zeros((0,)),
        },
        5,
    ),
}


def start(folder: Path | None, num_steps: int = 12, **settings: Any) -> run.Result:
    settings = {"metrics": MEASURED, "checkpoint_every": None if folder is None else 8, "chunk": 4, **settings}
    return test_run.start(test_run.build(local_sgd), num_steps, run_dir=folder, **settings)


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the position from which the table is read, for each call."""
    found: list[int] = []
    rows = measurements.rows

    def noted(path: Path, *, start: int = 0) -> Any:
        found.append(start)
        return rows(path, start=start)

    monkeypatch.setattr(measurements, "rows", noted)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [None, 2])
def test_a_resumed_run_only_reads_the_end_of_its_table(seeds: int | None, tmp_path: Path, reads: list[int]) -> None:
    """After several resumptions, history and table equal those of an uninterrupted run."""
    whole = start(tmp_path / "whole", 23, seeds=seeds)
    for num_steps in (6, 6, 9, 23, 23):
        found = start(tmp_path / "run", num_steps, seeds=seeds)
    assert_same(found.history, whole.history)
    assert 0 not in reads
    tables = [(tmp_path / name / "metrics.csv").read_bytes().splitlines(keepends=True) for name in ("run", "whole")]
    assert tables[0][0] == tables[1][0]
    assert sorted(tables[0]) == sorted(tables[1])
    reads.clear()
    curves = run.read(tmp_path / "run").history
    assert 0 not in reads
    expected = measurements.of_file(tmp_path / "run/metrics.csv")
    assert list(curves) == list(expected)
    assert_same(curves, expected)


def flipped(folder: Path) -> None:
    path = folder / measurements.FOLDER / "1"
    content = bytearray(path.read_bytes())
    content[-1] ^= 1
    path.write_bytes(content)


def edited(folder: Path) -> None:
    """Change the table as another program would, leaving it readable."""
    path = folder / "metrics.csv"
    path.write_bytes(path.read_bytes().replace(b"\r\n", b"\n"))


CHANGES: dict[str, Callable[[Path], Any]] = {
    "written by an earlier version": lambda folder: shutil.rmtree(folder / measurements.FOLDER),
    "a bit has flipped": flipped,
    "the table was edited": edited,
    "the index is not JSON": lambda folder: shutil.copy(
        folder / "metrics.csv", folder / measurements.FOLDER / measurements.INDEX
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_the_table_is_read_if_the_arrays_do_not_match(
    change: Callable[[Path], Any], tmp_path: Path, reads: list[int]
) -> None:
    """This happens only once, since the arrays are written again."""
    start(tmp_path)
    change(tmp_path)
    run.read(tmp_path)
    assert reads[-1] == 0
    found = start(tmp_path, 17)
    assert reads.count(0) == 2
    assert_same(found.history, start(None, 17).history)
    assert_same(start(tmp_path, 23).history, start(None, 23).history)
    assert reads.count(0) == 2


@pytest.mark.slow
def test_a_process_may_end_after_writing_the_table_but_not_the_arrays(tmp_path: Path, reads: list[int]) -> None:
    """Rows that are newer than the arrays come after the checkpoint and are dropped.

    Repeated older rows are an error.
    """
    start(tmp_path)
    table = tmp_path / "metrics.csv"
    with table.open("ab") as file:
        file.write(b"12,0,loss,0,1.5\r\n12,0,rarely,0,2.5\r\n15,0,lo")
    curves = run.read(tmp_path).history
    assert curves["loss"][0].tolist() == [0, 3, 6, 9, 11, 12]
    assert curves["loss"][1][0, -1].tolist() == [1.5]
    assert curves["rarely"][0].tolist() == [0, 10, 11]  # only one of four workers has a value at this point
    assert_same(start(tmp_path, 17).history, start(None, 17).history)
    assert 0 not in reads
    table.write_bytes(table.read_bytes() + b"0,0,loss,0,1.5\r\n")
    with pytest.raises(ValueError, match="has twice"):
        start(tmp_path, 17)


@pytest.mark.parametrize("num_steps", [2001, 2500, 16_000, 1_000_000])
def test_a_curve_is_thinned_to_a_visible_number_of_points(num_steps: int) -> None:
    """The first and last points are kept, and all phases of a pattern that repeats every 8 steps."""
    steps = np.arange(0, 10 * num_steps, 10)
    values = np.arange(2 * num_steps).reshape(1, num_steps, 2)
    seen, thinned = _runs.subsample(steps, values, 2000)
    assert 1500 < len(seen) <= 2000
    assert (seen[0], seen[-1]) == (0, steps[-1])
    np.testing.assert_array_equal(thinned[0, :, 0], seen / 5)
    phases = np.bincount(seen // 10 % 8, minlength=8) / len(seen)
    assert phases.min() > 0.1
    assert _runs.subsample(steps, values, 1)[0].tolist() == [steps[-1]]
    assert _runs.subsample(steps, values, num_steps)[0] is steps
