"""σ², ζ² and the bounds of recorded runs, and statements of one's own on their arrays."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from wording import says

from elastic_jax import cli
from proofs_check import recorded
from proofs_check.recorded import shown

pytestmark = pytest.mark.slow


PAGE = Path(__file__).parents[3] / "docs/recorded_runs.md"
N, DIM, L = 4, 6, 2.0
CENTRES = np.random.default_rng(7).normal(size=(N, DIM))
HETEROGENEITY = L**2 * ((CENTRES - CENTRES.mean(0)) ** 2).sum(1).mean()


def sgd(
    *, num_steps: int = 400, step_size: float = 0.1, noise: float = 1.0, period: int = 1, centres: Any = CENTRES, seed=0
) -> dict[str, Any]:
    """Run local SGD on f_i(x) = L/2 ‖x - b_i‖²; `period` = 1 is synchronous."""
    random, rows, x_star = np.random.default_rng(seed), np.full((N, DIM), 3.0), centres.mean(0)
    run: dict[str, Any] = {"params": [rows.mean(0)], "views": [], "grads": []}
    for t in range(num_steps):
        grads = L * (rows - centres) + noise * random.normal(size=rows.shape) / DIM**0.5
        run["views"].append(rows)
        run["grads"].append(grads)
        rows = rows - step_size * grads
        if (t + 1) % period == 0:
            rows = np.broadcast_to(rows.mean(0), rows.shape)
        run["params"].append(rows.mean(0))
    params = np.stack(run["params"])
    slopes = L * (params - x_star)
    return {
        **{name: np.stack(values) for name, values in run.items()},
        "step_size": step_size,
        "slopes": slopes,
        "values": (slopes**2).sum(1) / (2 * L),
        "smoothness": np.append(np.full(num_steps - 1, L / 3), L),
    }


def measured(run: dict[str, Any]) -> tuple[recorded.Noise | str, list[recorded.Bound]]:
    steps = recorded.Steps(recorded.of_arrays(run))
    noise = recorded.measure_noise(steps)
    return noise, recorded.bounds(steps, noise)


@pytest.mark.parametrize("period", [1, 8])
def test_the_constants_are_those_of_the_functions(period: int) -> None:
    """Their bands are narrow, and contain the true values in most of 12 runs."""
    runs = [recorded.of_arrays(sgd(period=period, num_steps=300 * period, seed=seed)) for seed in range(12)]
    found = [recorded.measure_noise(recorded.Steps(run)) for run in runs]
    for name, expected in (("grad_variance", 1.0), ("heterogeneity", HETEROGENEITY)):
        value, low, high = np.array([getattr(noise, name) for noise in found]).T
        assert abs(value.mean() - expected) < 4 * value.std(ddof=1) / 12**0.5
        assert np.sum((low <= expected) & (expected <= high)) >= 9
        assert np.all(high - low < 0.5 * expected)


@pytest.mark.parametrize("period", [1, 8])
def test_the_bound_on_gradients_is_that_of_the_theorem(period: int) -> None:
    """It is 2 (f(x_0) - f(x_T))/(α T) + α² L² B² + α L σ²/n, with the largest L of the run, and holds here."""
    run = sgd(period=period)
    noise, (bound,) = measured(run)
    assert not isinstance(noise, str)
    a, values = 0.1, run["values"]
    distances_sq = ((run["params"][:-1, None] - run["views"]) ** 2).sum(2).mean()
    expected = 2 * (values[0] - values[-1]) / (a * 400) + L**2 * distances_sq + a * L * noise.grad_variance.middle / N
    assert bound.claimed == pytest.approx(expected)
    assert bound.measured == pytest.approx((run["slopes"][:-1] ** 2).sum(1).mean())
    assert bound.measured < bound.claimed
    assert "L = 2" in bound.conditions


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"values": None}, "not have … 'values'"),
        ({"smoothness": None}, "not have … 'smoothness'"),
        ({"grads": None}, "not have … 'grads'"),
        ({"smoothness": 20.0}, "α = 0.1 … 1/L = 0.05, … largest L"),
        ({"step_size": np.linspace(0.1, 0.05, 400)}, "not constant, … 0.05 to 0.1"),
        ({"step_size": 0.05}, "not move … t = 0"),
        ({"weights": np.array([0.5, 0.5, 0, 0])}, "not enter x"),
    ],
)
def test_a_bound_is_skipped_with_the_reason(change: dict[str, Any], reason: str) -> None:
    """Otherwise a theorem would be quoted for a run that it is not about."""
    run = {name: value for name, value in (sgd() | change).items() if value is not None}
    (bound,) = measured(run)[1]
    assert bound.claimed is None
    assert says(bound.reason, reason)


def test_bounds_for_convex_functions_need_equal_data() -> None:
    """With different data they are skipped; with equal data they hold."""
    known = {"strong_convexity": L, "optimum": CENTRES.mean(0)}
    _, (_, *different) = measured(sgd(step_size=0.1) | known)
    assert ["different data" in bound.reason for bound in different] == [True, True]
    equal = np.broadcast_to(CENTRES.mean(0), CENTRES.shape)
    _, (_, distance, gaps) = measured(sgd(centres=equal) | known)
    assert distance.measured is not None
    assert distance.claimed is not None
    assert distance.measured < distance.claimed
    assert gaps.claimed is not None


def test_the_noise_is_unknown_if_workers_take_turns() -> None:
    """The reason says what the estimate needs."""
    run = sgd()
    noise, _ = measured({"params": run["params"], "grads": run["grads"][:, 0], "step_size": 0.1})
    assert isinstance(noise, str)
    assert "need the gradients" in noise


def averaged(run: dict[str, Any], num_steps: int) -> dict[str, Any]:
    """Return the run with the mean gradient in place of each worker's own, in its first steps."""
    grads = run["grads"].copy()
    grads[:num_steps] = grads[:num_steps].mean(axis=1, keepdims=True)
    return run | {"grads": grads}


def test_averaged_gradients_get_a_warning_instead_of_no_noise(tmp_path, monkeypatch, capsys) -> None:
    """Nor is a theorem quoted with σ² = 0."""
    monkeypatch.chdir(tmp_path)
    np.savez("run.npz", **averaged(sgd(num_steps=40), 40))
    with pytest.raises(SystemExit) as stopped:
        cli.main(["check", "run.npz", "--json", "run.json"])
    assert stopped.value.code == 0
    printed, written = capsys.readouterr().out, json.loads((tmp_path / "run.json").read_text(encoding="utf-8"))
    assert printed.splitlines()[-1].startswith("Passed: run.npz obeys ")
    assert printed.endswith("warning above.\n")
    assert "σ² = " not in printed
    assert says(printed, "Warning: … same gradient … 40 of 40")
    assert all(words in written["warnings"][0] for words in ("p.grad", "p.register_hook", "grad_variance=0"))
    assert written["noise"]["grad_variance"] is None
    assert "the same gradient" in written["noise"]["reason"]
    assert written["bounds"][0]["claimed"] is None


@pytest.mark.parametrize(
    ("num_averaged", "given", "is_warned"), [(0, {}, 0), (20, {}, 1), (40, {"grad_variance": 0}, 0)]
)
def test_the_noise_is_estimated_if_gradients_differ_or_there_is_none(num_averaged, given, is_warned) -> None:
    """A warm-up in which gradients are averaged gets the warning, too."""
    steps = recorded.Steps(recorded.of_arrays(averaged(sgd(num_steps=40), num_averaged) | given))
    assert isinstance(recorded.measure_noise(steps), recorded.Noise)
    assert len(shown.warnings(steps, [])) == is_warned


STATEMENT = '''
"""Gradient descent is fast."""
from elastic_jax.base import Constants

CONSTANTS = Constants(smoothness=1.0, strong_convexity=0.0)
METHODS = {"sync": "synchronous_sgd"}

def assume(run):
    return {"α <= 1/L": run.step_size <= 1 / run.L}
def left(run):
    return run.values[-1]
def right(run):
    return run.factor * run.start_distance_sq / (4 * run.step_size * run.num_steps + 2)
'''


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder with the statement, which Python imports only once."""
    path = tmp_path_factory.mktemp("own")
    (path / "fast.py").write_text(STATEMENT, encoding="utf-8")
    return path


@pytest.mark.parametrize(
    ("change", "verdict", "reason"),
    [
        ({}, "holds", ""),
        ({"factor": 1e-30}, "violated", ""),
        ({"factor": 1e-30, "grad_variance": 1.0}, "undecided", "exact gradients"),
        ({"values": None}, "skipped", "not have … 'values'"),
        ({"factor": None}, "skipped", "not have … 'factor'"),
        ({"smoothness": 11.0}, "skipped", "not α <= 1/L"),
    ],
)
def test_a_statement_of_ones_own_reads_the_arrays(change, verdict, reason, folder, monkeypatch, capsys) -> None:
    """What is missing is named, and one run with noise does not refute a claim about means."""
    monkeypatch.chdir(folder)
    run = sgd(noise=0.0, num_steps=20) | {"optimum": CENTRES.mean(0), "factor": 1.0} | change
    np.savez("run.npz", **{name: value for name, value in run.items() if value is not None})
    flags = ["check", "run.npz", "--statement", "./fast.py", "--json", "run.json", "--html", "run.html"]
    with pytest.raises(SystemExit) as stopped:
        cli.main(flags)
    assert stopped.value.code == {"violated": 1, "undecided": 3}.get(verdict, 0)
    written = json.loads((folder / "run.json").read_text(encoding="utf-8"))
    (record,) = [each for each in written["statements"] if each["id"] == "fast"]
    assert record["verdict"] == verdict
    assert says(record["reason"], reason)
    assert written["noise"]["heterogeneity"]["value"] == pytest.approx(HETEROGENEITY, rel=0.2)
    assert "σ² = " in capsys.readouterr().out
    assert "σ² = " in (folder / "run.html").read_text(encoding="utf-8")


@pytest.mark.parametrize("number", [1, 2])
def test_a_documented_example_gives_the_documented_lines(number, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    example = (
        PAGE.read_text(encoding="utf-8").split("<!-- example: begin -->")[number].partition("<!-- example: end")[0]
    )
    (code,), (lines,) = (re.findall(rf"```{kind}\n(.*?)```", example, re.DOTALL) for kind in ("python", "text"))
    exec(compile(code, str(PAGE), "exec"), {"__name__": "example"})
    with pytest.raises(SystemExit) as stopped:
        cli.main(re.findall(r"^elastic-jax (.*)", example, re.MULTILINE)[0].split())
    assert stopped.value.code == 0
    printed = capsys.readouterr().out
    for line in lines.splitlines():
        assert line.removesuffix("...") in printed
