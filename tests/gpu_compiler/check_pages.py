"""The figures of the documentation are those of the GPU's compiler."""

import re

import pytest
from large_models_page import ROWS, printed


def test_the_table_has_rows_from_one_device_to_64():
    assert {int(re.search(r"--devices (\d+)", flags)[1]) for flags, _ in ROWS} >= {1, 64}


@pytest.mark.parametrize(("flags", "cells"), ROWS, ids=[flags for flags, _ in ROWS])
def test_the_table_is_what_the_script_prints(flags, cells):
    sizes = re.findall(r"([\d.]+) (bytes|[kMGT]B)$", printed(flags), re.MULTILINE)
    state, memory, between, _, _, within = (
        float(size) * 1000.0 ** ("bkMGT".index(unit[0]) - 3) for size, unit in sizes
    )
    assert [state, memory, between, within] == pytest.approx([float(cell) for cell in cells.split("|")], rel=0.01)
