"""A problem in a user's own file is trained, tuned and compared like a registered one."""

import json
import sys
from pathlib import Path

import numpy as np
import pytest
from commands import exit_status
from wording import says

from elastic_jax._core import registry
from elastic_jax.cli import _inputs

pytestmark = pytest.mark.slow


LINE = """
import numpy as np
from numpy import load  # not a loader for --data

from elastic_jax.problems import supervised


def build(*, num_workers, dataset=None, ridge=0.0, **options):
    def loss(slope, batch):
        return ((batch[0] @ slope - batch[1]) ** 2).mean() + ridge * (slope**2).sum()

    inputs = np.linspace(-1, 1, 32, dtype=np.float32).reshape(16, 2)
    given = {"examples": (inputs, 3 * inputs[:, 0])} if dataset is None else {"dataset": dataset}
    start = np.zeros(2, np.float32)
    return supervised.build(init=lambda key: start, loss=loss, num_workers=num_workers, **given, **options)
"""
SMALL = ("--num-workers", 2, "--num-steps", 20, "--problem-set", "batch_size=4")
TRAIN = ("train", "--algorithm", "local_sgd", "--problem")


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.path", [*sys.path])
    monkeypatch.setattr("sys.dont_write_bytecode", True)
    yield
    sys.modules.pop("line", None)


def write(text=LINE):
    """Write the problem, which the next command imports as a new process would."""
    Path("line.py").write_text(text, encoding="utf-8")
    sys.modules.pop("line", None)


def result():
    return json.loads(Path("out.json").read_text(encoding="utf-8"))


@pytest.mark.ci
def test_a_run_resumes_and_notices_edits(capsys):
    """Another default is another run; an edit that changes nothing is none."""
    write()
    assert exit_status(*TRAIN, "./line.py", *SMALL, "--json", "out.json") == 0
    assert result()["run_dir"] == str(Path("runs/local_sgd-line-0"))
    first = result()["final"]["objective"]
    write(LINE.replace("ridge=0.0", "ridge=0.5"))
    assert exit_status(*TRAIN, "./line.py", *SMALL) == 2
    assert "ridge: 0.0 -> 0.5" in capsys.readouterr().err
    write(LINE.replace("ridge=0.0", "ridge=0.0, unused=1"))
    assert exit_status(*TRAIN, "./line.py", *SMALL, "--num-steps", 200, "--json", "out.json") == 0
    assert result()["final"]["objective"] < first


def test_an_edited_variant_resumes_only_if_its_step_is_the_same(capsys):
    assert exit_status("new", "line") == 0
    train = ("train", "--algorithm", "./line.py", "--problem", "quadratic", "--num-workers", 2, "--num-steps", 2)
    assert exit_status(*train) == 0
    write(Path("line.py").read_text(encoding="utf-8") + "# edited\n")
    assert exit_status(*train) == 0
    write(Path("line.py").read_text(encoding="utf-8").replace("= oracle(", "= doubled(oracle)(") + DOUBLED)
    assert exit_status(*train) == 2
    assert "the step" in capsys.readouterr().err
    assert exit_status(*train, "--on-change", "continue") == 0


DOUBLED = """
def doubled(oracle):
    return lambda *given: jax.tree.map(lambda leaf: 2 * leaf, oracle(*given))
"""


def test_data_and_arguments_reach_build():
    """Targets are 0, so x = 0 stays. Runs are of the same problem, however its path is written."""
    write()
    np.savez("zeros.npz", x_train=np.ones((16, 2), np.float32), y_train=np.zeros(16, np.float32))
    flags = (*SMALL, "ridge=0.5", "--data", "zeros.npz", "--regression", "--json", "out.json")
    assert exit_status(*TRAIN, "./line.py", *flags, "--run-dir", "one") == 0
    assert result()["final"]["objective"] == 0
    assert exit_status(*TRAIN, Path("line.py").resolve(), *flags, "--run-dir", "other", "--prove") == 0
    assert exit_status("compare", "one", "other", "--json", "out.json") == 0
    assert "another problem" not in json.dumps(result())


def test_a_file_may_read_its_own_format():
    loader = """
def load(name, root, *, scale=1.0):
    rows = np.loadtxt(name, dtype=np.float32, delimiter=";") * np.float32(scale)
    return rows[:, :2], rows[:, 2]
"""
    write(LINE.replace('{"dataset": dataset}', '{"examples": dataset}') + loader)
    Path("rows.csv").write_text("0;0;1\n" * 16, encoding="utf-8")
    assert exit_status(*TRAIN, "./line.py", *SMALL, "scale=3", "--data", "rows.csv", "--json", "out.json") == 0
    assert result()["final"]["objective"] == 9


def test_variants_are_compared_on_the_problem_to_start_from():
    assert exit_status("new", "line", "--problem") == 0
    flags = ("--algorithm", "synchronous_sgd,local_sgd", "--problem", "./line.py", *SMALL, "width=8")
    sweep = ("sweep", *flags, "--over", "step_size=0.01,0.3", "--final-seeds", 2, "--json", "out.json")
    assert exit_status(*sweep, "--dry-run") == 0
    assert exit_status(*sweep) == 0
    assert result()["run_dir"] == str(Path("runs/sweep-line-0"))
    assert [best["point"] for best in result()["tuned"]] == [{"step_size": "0.3"}] * 2


OF_THREE = "from elastic_jax.problems import log_cosh\ndef build(num_workers): return log_cosh.build(num_workers=3)"


@pytest.mark.parametrize(
    ("given", "text", "message"),
    [
        (["./none.py"], "", "./none.py … not exist"),
        (["line"], "", "line … registered … ./line.py?"),
        (["./line"], "", "./my_problem.py … ./line.py?"),
        (["./line.py"], "", "not have … `build(*, num_workers, ...)`"),
        (["./line.py"], "x = 1\ny = z", "NameError: name 'z' is not defined (line.py, line 2)"),
        (["./line.py"], "def build(): ...", "has no argument 'num_workers'"),
        (["./line.py"], "def build(num_workers): ...", "returns None"),
        (["./line.py"], "def build(num_workers): return print, print", "`build` of ./line.py"),
        (["./line.py"], "def build(oracle, *, num_workers): ...", "is a variant"),
        (["./line.py"], "def build(num_workers, dataset): ...", "default … 'dataset'; … --data"),
        (["./line.py"], "def build(num_workers, depth): ...", "give --problem-set depth=..."),
        (["./line.py", "--data", "digits"], "def build(num_workers): ...", "argument `dataset`"),
        (["./line.py", "--problem-set", "dept=1"], "def build(num_workers, depth=2): ...", "did you mean 'depth'"),
        (["./line.py", "--problem-set", "rigde=1"], LINE, "rigde"),
        (["./line.py"], OF_THREE, "for 3 workers, but --num-workers = 8"),
    ],
    ids=lambda value: value[:40] if isinstance(value, str) else "",
)
def test_errors_name_the_cause_in_one_line(given, text, message, capsys):
    write(text)
    assert exit_status(*TRAIN, *given) == 2
    output = capsys.readouterr().err
    assert says(output, message)
    assert output.count("\n") == 1


def test_a_problem_is_not_taken_for_a_variant(capsys):
    write()
    assert exit_status("train", "--algorithm", "./line.py", "--problem", "quadratic") == 2
    assert "`train --problem`" in capsys.readouterr().err
    for other in (["--statement"], ["--like", "local"]):
        assert exit_status("new", "other", "--problem", *other) == 2


IN_KILOGRAMS = """
import functools
from elastic_jax import data

def read(name, root, *, unit=1000):
    grams = data.load(name, root, regression=True)
    return grams._replace(train_targets=grams.train_targets / unit)
"""
MEAN = """
import jax.numpy as jnp
from elastic_jax.problems import supervised

def build(*, num_workers, dataset):
    loss = lambda x, batch: jnp.mean((x - batch[1]) ** 2)
    return supervised.build(init=lambda _: jnp.zeros(()), loss=loss, dataset=dataset, num_workers=num_workers)
"""
LOADS = {
    "cached": "load = functools.cache(read)",
    "imported": "from parcels import read as load",
    "partial": "load = functools.partial(read, unit=1000)",
    "wrapped": "load = (lambda function: lambda *given, **named: function(*given, **named))(read)",
    "a method": "class Reader:\n    def load(self, name, root): return read(name, root)\nload = Reader().load",
    "root by name": "def load(name, *, root): return read(name, root)",
}


def targets(load, *assignments):
    """Return the targets of a problem with this `load`, on a file of 1,500 grams."""
    np.savez("parcels.npz", x=np.ones((100, 1)), y=np.full(100, 1500.0))
    Path("parcels.py").write_text(IN_KILOGRAMS)
    write(f"{IN_KILOGRAMS}\n{load}\n{MEAN}")
    source = _inputs.Source("./line.py", assignments, "parcels.npz")
    return np.unique(_inputs.build_problem(source, 2, None)[0].data.examples[1]).tolist()


@pytest.mark.parametrize("name", LOADS)
def test_a_load_is_used_however_it_was_defined(name):
    assert targets(LOADS[name]) == [1.5]
    if name in ("cached", "imported", "partial"):
        assert targets(LOADS[name], "unit=500") == [3.0]


def test_a_load_with_other_arguments_is_mentioned():
    with pytest.warns(UserWarning, match=r"`load` of line .*not used"):
        assert targets("def load(path): return read(path, None)") != [1.5]


def test_a_file_imports_the_modules_next_to_it(tmp_path):
    """Not those of the same name that come earlier in the search path, or belong to another file of the user."""
    for name in ("installed", "first", "second"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "helpers.py").write_text(f"PLACE = {name!r}")
        (tmp_path / name / f"in_{name}.py").write_text("from helpers import PLACE")
    sys.path.insert(0, str(tmp_path / "installed"))
    assert [registry.from_user(f"./{name}/in_{name}.py").PLACE for name in ("first", "second")] == ["first", "second"]
    assert sys.path[0] == str(tmp_path / "installed")
