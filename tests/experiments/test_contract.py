"""Every experiment keeps the contract at size smoke, and stands alone."""

import ast
import contextlib
import dataclasses
from pathlib import Path
from types import SimpleNamespace

import contract
import numpy as np
import pytest

import experiments
from elastic_jax import figures
from experiments.parts import record
from experiments.parts.experiment import Results, experiment

IN_CI = ("swarm_spread",)


@pytest.mark.usefixtures("as_users_run")
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.ci if name in IN_CI else pytest.mark.smoke) for name in experiments.names()],
)
def test_an_experiment_writes_its_files_resumes_and_refuses_other_folders(name, tmp_path, monkeypatch):
    """Size smoke does not need a download. Some of its figures are low, with only two methods."""
    monkeypatch.setenv("ELASTIC_JAX_DATA", str(tmp_path / "nothing"))
    script = experiments.experiment(name)
    answer = contract.checked(script, script.SIZES["smoke"], tmp_path / "run", size="smoke", least_figure_bytes=20_000)
    assert answer.status == 0


@dataclasses.dataclass(frozen=True)
class Config:
    seed: int = 0


@pytest.mark.parametrize("bug", [None, "no figure", "computes again", "draws again", "takes any folder"])
def test_a_planted_bug_breaks_the_contract(bug, tmp_path, monkeypatch):
    shared = np.random.default_rng(0)

    def measure(config, run_dir):
        def draw(number):
            return {"loss": (shared if bug == "draws again" else np.random.default_rng(number)).random()}

        if bug == "computes again":
            (run_dir / record.PIECES / "loss_0.npz").unlink(missing_ok=True)
        return Results([{"method": "a", **record.kept_seeds(run_dir, "loss", 3, draw)}])

    def plot(results, config):
        figure, [[axis]] = figures.panels(1, 1, height=2)
        axis.plot(np.random.default_rng(0).random(500))
        return figure

    if bug == "no figure":
        monkeypatch.setattr(figures, "save_twice", lambda _, path: path.write_bytes(b""))
    if bug == "takes any folder":
        monkeypatch.setattr(record, "_described", lambda *_: {"size": "tiny"})
    script = SimpleNamespace(QUESTION="Why?", main=experiment("Why?", measure, claims=lambda *_: (), plot=plot))
    with pytest.raises((AssertionError, pytest.fail.Exception)) if bug else contextlib.nullcontext():
        contract.checked(script, Config(), tmp_path)


def test_every_experiment_has_its_sizes_and_a_question():
    for name in experiments.names():
        module = experiments.experiment(name)
        assert set(module.SIZES) >= {"smoke", "small", "paper"}
        assert module.__doc__.splitlines()[0].endswith("?")
    with pytest.raises(ValueError, match="did you mean 'families_on_digits'"):
        experiments.experiment("families_on_digit")


def test_scripts_do_not_import_scripts():
    """Code that two scripts need belongs in `experiments.parts`."""
    home, scripts = Path(experiments.__file__).parent, set(experiments.names())
    assert {path.stem for path in home.glob("*.py")} == {"__init__", "answer", *scripts}
    for path in home.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and path != home / "__init__.py":
                names = {alias.name for alias in node.names} if node.module == "experiments" else set()
                assert not scripts & (names | set((node.module or "").split("."))), path
