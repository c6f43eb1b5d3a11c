"""Commands show f - f* and ‖∇f‖² on logarithmic axes where they are known, and their JSON keeps the objective."""

import csv
import json

import jax
import numpy as np
import pytest
from commands import exit_status

from elastic_jax import algorithms, bands, comparisons, figures, metrics, problems, run
from elastic_jax.comparisons import _runs

pytestmark = pytest.mark.slow


@pytest.mark.usefixtures("as_users_run")
def test_a_sweep_shows_convergence_and_names_what_differs(tmp_path, monkeypatch):
    drawn, save = [], figures.save_twice
    monkeypatch.setattr(figures, "save_twice", lambda figure, path: drawn.append(figure) or save(figure, path))
    flags = (
        "--algorithm synchronous_sgd,local_sgd --problem quadratic --num-steps 40 --over local_sgd.step_size=0.1,0.3"
    )
    files = ("--run-dir", tmp_path, "--json", tmp_path / "out.json")
    assert exit_status("sweep", *flags.split(), "--set", "synchronous_sgd.compressor=top_k(0.5)", *files) == 0
    assert {axis.get_yscale() for figure in drawn for axis in figure.axes} == {"log"}
    assert [axis.get_ylabel() for axis in drawn[-1].axes] == ["f − f*", "", "‖∇f‖²", ""]
    first, _ = csv.DictReader((tmp_path / "comparison.csv").read_text(encoding="utf-8").splitlines())
    lowest = problems.quadratic.build(num_workers=8).constants.optimal_value
    assert first["name"] == "synchronous_sgd compressor=top_k(0.5)"
    assert float(first["suboptimality"]) == pytest.approx(float(first["objective"]) - lowest, rel=1e-3)
    record = json.loads((tmp_path / "out.json").read_bytes())["comparison"]["runs"][0]
    assert (record["name"], [*record["values"]]) == ("synchronous_sgd", ["objective"])


@pytest.mark.parametrize("is_own", [True, False])
def test_the_minimum_is_known_only_for_the_data_of_the_problem(is_own, tmp_path):
    problem, other = (problems.quadratic.build(num_workers=2, dim=2, seed=seed) for seed in (0, 1))
    sgd = algorithms.synchronous_sgd.build(problem.oracle, num_workers=2)
    given = {"num_steps": 2, "key": jax.random.key(0), "metrics": {"f": metrics.objective(problem, 1)}}
    run.run(sgd, problem.init(given["key"]), (problem if is_own else other).data, run_dir=tmp_path, **given)
    assert _runs.convergence_metrics(comparisons.read([tmp_path])) == ["suboptimality"] * is_own


def test_gaps_and_their_intervals_stay_positive():
    assert _runs.gaps(np.float32([1, 2]), 1 + 1e-9) == pytest.approx([2**-23, 1])
    band = bands.of_metric("suboptimality", np.array([0.1, 1.0]))
    assert band.low == 0 < bands.of_logarithm(band).low


def test_a_wrong_minimum_is_not_shown_as_convergence():
    with pytest.warns(UserWarning, match=r" 0\.5,.*optimal_value = 1"):
        _runs.gaps(np.float32([2, 0.5]), 1.0)
