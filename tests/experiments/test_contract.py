"""Every experiment keeps the contract at size smoke, and stands alone."""

import ast
import contextlib
import dataclasses
import importlib
import inspect
import pkgutil
import typing
from pathlib import Path
from types import SimpleNamespace

import contract
import jax
import numpy as np
import pytest
import smoke_points

import experiments
from elastic_jax import figures
from elastic_jax._core import hints
from experiments.parts import judging, record, set_ups
from experiments.parts.experiment import Results, experiment

pytestmark = pytest.mark.slow


@pytest.fixture
def smoke_run(as_users_run, tmp_path, monkeypatch):
    """Return a function that checks the contract of an experiment at size smoke, and returns its folder."""
    monkeypatch.setenv("ELASTIC_JAX_DATA", str(tmp_path / "nothing"))  # this size does not need a download

    def checked(name):
        script, folder = experiments.experiment(name), tmp_path / "run"
        # some figures are low, with only two methods
        assert (
            contract.checked(script, script.SIZES["smoke"], folder, size="smoke", least_figure_bytes=20_000).status == 0
        )
        return folder

    jax.config.update("jax_enable_x64", False)  # for the threads of the demo, which `as_users_run` does not reach
    yield checked
    jax.config.update("jax_enable_x64", True)


@pytest.mark.ci
def test_an_experiment_writes_its_files_resumes_and_refuses_other_folders(smoke_run):
    assert (smoke_run("swarm_spread") / "points.csv").exists()


@pytest.mark.smoke
@pytest.mark.parametrize("name", experiments.names())
def test_every_experiment_keeps_the_contract_and_its_stored_numbers(name, smoke_run):
    smoke_points.check(name, smoke_run(name))


STORED = "method,seed,loss\nlocal,0,0.5\nlocal,1,0.25\ngossip,0,\ngossip,1,inf\n"


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("0.25", "0.26", r"loss .* 1 of 4 lines.*line 3: .*'0.25' to '0.26'"),
        ("0.25", "", "from '0.25' to ''"),
        ("0,\n", "0,3\n", "from '' to '3'"),
        ("inf", "7", "from 'inf' to '7'"),
        ("gossip,0", "swarm,0", "from 'gossip' to 'swarm'"),
        ("local,1,0.25\n", "", "loss had 4 values, and has 3"),
        ("loss", "error", "loss had 4 values, and has 0"),
    ],
)
def test_points_that_have_moved_ask_for_a_new_run(old, new, said, tmp_path):
    (tmp_path / "name.csv").write_text(STORED)
    (tmp_path / "points.csv").write_text(STORED.replace(old, new))
    with pytest.raises(AssertionError, match=f"{said}.*Run it again"):
        smoke_points.check("name", tmp_path, tmp_path)


@pytest.mark.parametrize(
    ("losses", "bits", "has_moved"),
    [("1 1.09", "1 1", False), ("1 1.11", "1 1", True), ("1.02 1", "1 1", True), ("1 1", "1 1.02", True)],
)
def test_only_the_named_methods_and_columns_may_jump(losses, bits, has_moved):
    stored = {"kind": ["exact", "4 bits"], "loss": ["1", "1"], "bits": ["1", "1"]}
    found = stored | {"loss": losses.split(), "bits": bits.split()}
    assert bool(smoke_points.differences(stored, found, smoke_points.UNSTABLE["quantised_swarm"])) == has_moved


def test_of_the_error_memory_only_the_last_compressed_points_may_jump():
    stored = smoke_points.columns(smoke_points.STORED / "outer_error_memory.csv")
    for row, (memory, steps) in enumerate(zip(stored["memory"], stored["steps"], strict=True)):
        losses = list(stored["loss"])
        losses[row] = str(1.02 * float(losses[row]))
        said = smoke_points.differences(stored, stored | {"loss": losses}, smoke_points.UNSTABLE["outer_error_memory"])
        assert bool(said) == (memory == "32 bits" or steps != "20")


@pytest.mark.parametrize("name", smoke_points.UNSTABLE)
def test_any_column_in_reverse_order_is_noticed(name):
    stored = smoke_points.columns(smoke_points.STORED / f"{name}.csv")
    for heading in (heading for heading, cells in stored.items() if cells != cells[::-1]):
        assert smoke_points.differences(stored, stored | {heading: stored[heading][::-1]}, smoke_points.UNSTABLE[name])


def test_rounding_and_a_new_column_move_nothing_but_points_must_be_stored(tmp_path):
    (tmp_path / "points.csv").write_text(STORED.replace("0.25", "0.250001").replace("\n", ",new\n"))
    with pytest.raises(AssertionError, match=r"no points.*smoke"):
        smoke_points.check("name", tmp_path, tmp_path)
    (tmp_path / "name.csv").write_text(STORED)
    smoke_points.check("name", tmp_path, tmp_path)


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
        monkeypatch.setattr(set_ups, "describe", lambda *_: {"size": "tiny"})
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


@pytest.mark.ci
def test_the_claims_of_every_experiment_are_a_list():
    """Programs count and index them. A function either yields under `listed`, or mypy holds it to its annotation."""
    modules = [experiments.experiment(name) for name in experiments.names()]
    assert all(callable(script.claims) for script in modules)
    parts = pkgutil.iter_modules(experiments.parts.__path__, "experiments.parts.")
    modules += [importlib.import_module(part.name) for part in parts]
    as_list = judging.listed(tuple).__code__
    for module in modules:
        for name, function in inspect.getmembers(module, inspect.isfunction):
            if name.endswith("claims") and function.__code__ is not as_list:
                assert list(map(typing.get_origin, hints.of_result(function))) == [list], f"{module.__name__}.{name}"


@pytest.mark.ci
def test_yielded_claims_become_a_list():
    @judging.listed
    def claims(values, *, limit):
        yield from (judging.claim("value", value, judging.above(limit)) for value in values)

    judged = claims([1.0, 3.0], limit=2)
    assert type(judged) is list
    assert [claim.holds for claim in judged] == [False, True]


def test_scripts_do_not_import_scripts():
    """Code that two scripts need belongs in `experiments.parts`."""
    home, scripts = Path(experiments.__file__).parent, set(experiments.names())
    assert {path.stem for path in home.glob("*.py")} == {"__init__", "_lookup", *scripts}
    for path in home.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and path != home / "__init__.py":
                names = {alias.name for alias in node.names} if node.module == "experiments" else set()
                assert not scripts & (names | set((node.module or "").split("."))), path
