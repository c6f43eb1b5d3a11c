"""Measurements are read and continued alike from their arrays and from the table, without a run."""

import shutil

import numpy as np
import pytest

from elastic_jax import metrics
from elastic_jax.run._storage import measurements

VALUES = np.random.default_rng(0).normal(size=(12, 2, 3))
"""[step, seed, entry]."""


def open_history(table):
    return measurements.History([("x", metrics.loss(3))], {"x": VALUES[0, 0]}, num_seeds=2, path=table)


def write(history, *steps):
    history.append("x", np.array(steps), VALUES[list(steps)])
    history.flush()
    history.mark(steps[-1] + 1)


def assert_has(curves, *steps):
    np.testing.assert_equal(curves, {"x": (np.array(steps), VALUES[list(steps)].swapaxes(0, 1))})


@pytest.fixture
def table(tmp_path):
    """Return the table of a run of 8 steps, with a checkpoint after 4."""
    history = open_history(tmp_path / "metrics.csv")
    write(history, 0, 3)
    write(history, 6, 7)
    return tmp_path / "metrics.csv"


@pytest.mark.parametrize("has_arrays", [True, False])
@pytest.mark.parametrize(("done", "last", "kept"), [(4, 7, (0, 3)), (8, 7, (0, 3, 6, 7)), (8, 11, (0, 3, 6))])
def test_a_resumed_run_keeps_what_an_uninterrupted_one_had_measured(done, last, kept, has_arrays, table, monkeypatch):
    if has_arrays:
        monkeypatch.delattr(measurements, "read")  # a long table takes minutes
    else:
        shutil.rmtree(table.with_name(measurements.FOLDER))
    history = open_history(table)
    history.load(done, last)
    write(history, 9)
    for curves in (history.read(), measurements.curves(table), measurements.of_file(table)):
        assert_has(curves, *kept, 9)


def test_a_finished_run_that_was_read_from_its_table_can_be_extended(table):
    shutil.rmtree(table.with_name(measurements.FOLDER))
    open_history(table).load(8, 7)
    open_history(table).load(8, 11)
    assert_has(measurements.of_file(table), 0, 3, 6)


def test_rows_that_only_the_table_has_are_read_if_their_step_is_whole(table):
    rows = [f"{t},{seed},x,{i},{VALUES[t, seed, i]}\r\n" for t in (9, 11) for seed, i in np.ndindex(2, 3)]
    table.write_bytes(table.read_bytes() + "".join(rows)[:-5].encode())
    assert_has(measurements.curves(table), 0, 3, 6, 7, 9)
    assert_has(measurements.of_file(table), 0, 3, 6, 7, 9)


@pytest.mark.parametrize("num_copies", [0, 2])
def test_a_missing_or_repeated_row_is_refused(num_copies, table):
    heading, first, *others = table.read_bytes().splitlines(keepends=True)
    table.write_bytes(b"".join([heading, first * num_copies, *others]))
    with pytest.raises(ValueError, match="another program"):
        open_history(table).load(8, 11)


def test_a_total_adds_up_sums_and_their_compensations():
    history = measurements.History([("bits", metrics.total_bits(1))], {}, num_seeds=None, path=None)
    for steps in ([0, 1], [2, 3]):
        history.append("bits", steps, ([8, 16], [1, 2]))
    assert history.read()["bits"][1].tolist() == [9, 27, 36, 54]
