"""The manual's figures can be drawn again from their stored points."""

import gzip
import shutil
from dataclasses import replace
from pathlib import Path

import matplotlib.image
import numpy as np
import pytest

import experiments
from experiments import pipeline_delay
from experiments.parts import stored_points
from experiments.parts.experiment import Results

pytestmark = pytest.mark.slow

FOLDER = Path(__file__).parents[2] / "docs" / "experiments"
CURVE = np.arange(6.0).reshape(2, 3)


@pytest.mark.parametrize(
    "rows",
    [
        [{"method": name, "period": 4, "loss": np.eye(2, 3), "end": np.array([0.5, np.nan])} for name in "aa"],
        [{"method": "a, b", "period": period, "end": period * CURVE[:, -1], "curve": CURVE} for period in (1, 4)],
    ],
    ids=["equal labels", "a comma"],
)
def test_stored_points_are_read_as_they_were_saved(rows, tmp_path):
    Results(rows).save(tmp_path / "points.csv")
    (tmp_path / "points.gz").write_bytes(gzip.compress((tmp_path / "points.csv").read_bytes()))
    np.testing.assert_equal(stored_points.read(tmp_path / "points.gz").rows, rows)


@pytest.mark.parametrize("name", experiments.names())
def test_every_figure_is_drawn_from_its_stored_points(name, tmp_path):
    for suffix in ("csv.gz", "json"):
        shutil.copy(FOLDER / f"{name}.{suffix}", tmp_path)
    stored_points.redraw(name, tmp_path)
    drawn, stored = (matplotlib.image.imread(folder / f"{name}.png") for folder in (tmp_path, FOLDER))
    assert drawn.shape == pytest.approx(stored.shape, rel=0.02)  # pixels depend on the version of matplotlib


def test_delays_of_stages_can_be_drawn_alone():
    results = stored_points.read(FOLDER / "pipeline_delay.csv.gz", texts=["delay"])
    config = replace(pipeline_delay.SIZES["small"], delays=(pipeline_delay.STAGES,))
    figure = pipeline_delay.plot(results.where(delay=("0", pipeline_delay.STAGES)), config)
    assert any(line.get_marker() == "o" for line in figure.axes[0].lines)
