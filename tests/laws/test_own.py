"""A variant in a user's own file is checked and trained like a registered one."""

import inspect
import json
import re
import shutil
import sys
import textwrap
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace

import documented
import jax.numpy as jnp
import pytest
from commands import exit_status
from wording import pattern, says

from elastic_jax import algorithms, base, laws
from elastic_jax.algorithms import synchronous_sgd
from elastic_jax.cli import _recorded
from elastic_jax.laws import cases, settings as law_settings
from proofs_check import live, settings
from proofs_check.worst_cases.bounds import instances

pytestmark = pytest.mark.slow


FILE = Path(__file__).with_name("majority_vote_sgd.py")
EXAMPLES = Path(laws.__file__).with_name("examples")


def test_a_method_of_signs_obeys_all_laws_that_apply():
    found = laws.check(algorithms.variant(str(FILE)))
    assert [each for each in found if each.verdict == laws.BROKEN] == []
    by_law = {each.law: each for each in found}
    assert by_law["global step"].verdict == laws.HOLDS
    assert says(by_law["updates"].reason, "not -α g, … the sign of what most workers' signs are")
    assert by_law["bits"].verdict == laws.HOLDS


def test_the_remedy_is_named_if_updates_are_not_described(tmp_path):
    text, count = re.subn(r"update_rule=[^\n]*?,? ?(?=\n|\))", "", FILE.read_text(encoding="utf-8"))
    assert count == 1
    (tmp_path / "undescribed_sgd.py").write_text(text, encoding="utf-8")
    broken = {each.law: each for each in laws.check(algorithms.variant(str(tmp_path / "undescribed_sgd.py")))}
    for law in ("updates", "mass"):
        assert "base.bind(..., update_rule=...)" in broken[law].reason


@pytest.mark.parametrize(
    ("right", "wrong", "law"),
    [
        ("stacked.add(state.params, update)", "stacked.add(state.params, stacked.scale(2.0, update))", "global step"),
        ("float(message_bits(state.params))", "32.0 * message_bits(state.params)", "bits"),
        ("stacked.add(state.params, update)", "jax.tree.map(jnp.float32, state.params)", "types"),
    ],
)
def test_a_bug_in_a_file_is_reported_with_the_broken_law(right, wrong, law, tmp_path, capsys):
    """The command ends with status 1."""
    text = FILE.read_text(encoding="utf-8")
    assert right in text
    name = f"{law.replace(' ', '_')}_{len(wrong)}_sgd"
    (tmp_path / f"{name}.py").write_text(text.replace(right, wrong), encoding="utf-8")
    assert exit_status("check", tmp_path / f"{name}.py", "--json", tmp_path / "found.json") == 1
    found = json.loads((tmp_path / "found.json").read_text())
    assert documented.lacking("check", found) == []
    assert law in {each["law"] for each in found["findings"] if each["verdict"] == "broken"}
    *_, remark, last = capsys.readouterr().out.splitlines()
    assert "test your equations" in remark
    assert last.startswith(f"Failed: {name} breaks ")
    assert law in last


def check_template(kind, old, new, path, capsys):
    """Return the exit status and the output of `check` for a template with one change."""
    text = (EXAMPLES / f"{kind}.py").read_text(encoding="utf-8")
    assert old in text
    path.write_text(text.replace(old, new), encoding="utf-8")
    return exit_status("check", path), " ".join(capsys.readouterr().out.replace("│", " ").split())


@pytest.mark.ci
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("optimizer=optimizer,\n    )", "optimizer=optimizer, unused=1)"),
        ("= stacked.broadcast(state.", "= unused(state."),
    ],
)
def test_an_error_before_the_first_step_is_shown_once(old, new, tmp_path, capsys):
    status, output = check_template("synchronous", old, new, tmp_path / f"failing_{len(new)}_sgd.py", capsys)
    assert (status, output.count("unused")) == (1, 1)
    assert output.startswith("Failed: no law")


def test_a_step_that_leaves_its_route_fails_also_after_a_long_period(tmp_path):
    text = (EXAMPLES / "local.py").read_text(encoding="utf-8").replace("period: int = 4", "period: int = 100")
    path = tmp_path / "never_twice_sgd.py"
    path.write_text(
        text.replace("(state.num_steps + 1) % period == 0", "state.num_steps + 1 == period"), encoding="utf-8"
    )
    with pytest.raises(AssertionError, match=r"step 199, `local_params` .*`local`"):
        laws.law_route(laws.Case("", algorithms.variant(str(path))))


def test_a_loose_bound_passes_with_a_warning(tmp_path, capsys):
    status, output = check_template("local", "return (2 * (1", "return (200 * (1", tmp_path / "loose_sgd.py", capsys)
    assert status == 0
    assert says(output, "Warning: … loose_sgd, … loose")


def test_a_file_trains_like_a_registered_variant(tmp_path):
    """Its run can be resumed, and its steps are checked."""
    for steps in (10, 20):
        flags = ("--num-steps", steps, "--run-dir", tmp_path / "run", "--json", tmp_path / "run.json", "--prove")
        assert exit_status("train", "--algorithm", FILE, "--problem", "log_cosh", "--num-workers", 4, *flags) == 0
    found = json.loads((tmp_path / "run.json").read_text())
    assert found["final"]["num_steps"] == 20
    verdicts = {each["id"]: each["verdict"] for each in found["proofs"]}
    assert verdicts["EC:I1"] == "holds"
    assert verdicts["updates"] == "skipped"


@pytest.mark.parametrize(
    ("scale", "verdict"), [("state.memories", "holds"), ("stacked.scale(0.9, state.memories)", "violated")]
)
def test_memories_of_local_steps_are_checked_during_training(scale, verdict, tmp_path):
    """The mean of the workers' parameters and memories is x. The variant is that of the documentation."""
    page = (Path(__file__).parents[2] / "docs/notebooks/server_variant.md").read_text(encoding="utf-8")
    code = re.search(r"%%writefile triggered_sgd.py\n(.*?)```", page, re.DOTALL)[1]
    right = "return stacked.worker_mean(stacked.add(state.memories, state.local_params))"
    assert right in code
    file = tmp_path / f"triggered_{verdict}_sgd.py"
    file.write_text(code.replace(right, right.replace("state.memories", scale)), encoding="utf-8")
    flags = ("--problem", "log_cosh", "--num-workers", 4, "--num-steps", 20, "--run-dir", tmp_path / "run", "--prove")
    exit_status("train", "--algorithm", file, *flags, "--json", tmp_path / "run.json")
    verdicts = {each["id"]: each["verdict"] for each in json.loads((tmp_path / "run.json").read_text())["proofs"]}
    assert verdicts["EC:I11"] == verdict


LATE = """
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from elastic_jax import base, stacked
from elastic_jax.base import Late


class State(NamedTuple):
    num_steps: Any
    params: Any
    snapshots: Late[Any]


def init(key, params):
    return State(jnp.int32(0), jax.tree.map(jnp.array, params), jax.tree.map(jnp.array, params))


def step(key, state, data, *, oracle, step_size):
    workers = jnp.zeros(1, jnp.int32)
    views = stacked.broadcast(state.snapshots, 1)
    keys = stacked.worker_keys(base.split_key(key).samples, workers)
    losses, grads = oracle(keys, views, data, workers)
    updates = stacked.scale(-step_size, grads)
    params = stacked.add(state.params, stacked.first(updates))
    return State(state.num_steps + 1, params, state.params), base.info(
        workers=workers, views=views, losses=losses, grads=grads, updates=updates, weights=jnp.ones(1),
        staleness=AGE[None],
    )


def global_params(state):
    return state.params


def consistency_bound(constants, params):
    return None


def build(oracle, *, num_workers, step_size=0.1):
    functions = (init, step, global_params, consistency_bound)
    return base.bind(functions, oracle=oracle, num_workers=num_workers, step_size=step_size)
"""


@pytest.mark.parametrize(
    ("age", "status"),
    [("jnp.minimum(state.num_steps, 1)", 0), ("0 * state.num_steps", 1)],
)
def test_statements_are_checked_for_a_single_file(age, status, tmp_path):
    """The file's staleness determines what a view is missing, so a wrong staleness is a violation."""
    name = f"late_{status}_sgd"
    (tmp_path / f"{name}.py").write_text(LATE.replace("AGE", f"({age})"), encoding="utf-8")
    ids, found = ("EC:I2", "SW:E1", "EC:I7"), tmp_path / "found.json"
    asked = ("prove", *ids, "--quick", "--num-processes", 1, "--algorithm", tmp_path / f"{name}.py", "--json", found)
    assert exit_status(*asked) == status
    checks = json.loads(found.read_text())["statements"]
    assert {each["id"] for each in checks} == {"EC:I2"}, "statements about other variants must not be tested"
    assert all(each["setting"].startswith(name) for each in checks)
    assert {each["verdict"] for each in checks} == {"violated" if status else "holds"}


def test_bounds_are_searched_for_a_single_variant(capsys):
    """`tighten` ignores all other settings in this case."""
    with settings.only(str(FILE)) as name:
        assert [each.name for each in instances.tried()] == [name]
    assert exit_status("tighten", "--algorithm", FILE) == 2
    assert "no bound above 0" in capsys.readouterr().err


def test_its_run_folder_is_next_to_the_others(tmp_path, monkeypatch):
    """The location of the file does not matter."""
    monkeypatch.chdir(tmp_path)
    assert (
        exit_status("train", "--algorithm", FILE, "--problem", "quadratic", "--num-workers", 2, "--num-steps", 1) == 0
    )
    assert (tmp_path / "runs" / "majority_vote_sgd-quadratic-0" / "config.json").exists()


def test_modules_are_found_by_pythons_import_rules(tmp_path, monkeypatch):
    """They can be given by dotted name in the current folder, or by the name that a package registers."""
    package = tmp_path / "their_package"
    package.mkdir()
    (package / "votes.py").write_text(FILE.read_text(encoding="utf-8"), encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.path", [*sys.path])
    found = algorithms.variant("their_package.votes")
    assert found.build(print, num_workers=2).num_workers == 2
    point = metadata.EntryPoint("voting_sgd", "their_package.votes", algorithms.GROUP)
    monkeypatch.setattr("elastic_jax._core.registry.installed", {algorithms.GROUP: {point.name: point}}.get)
    assert algorithms.variant("voting_sgd") is found
    with pytest.raises(ValueError, match="did you mean 'voting_sgd'"):
        algorithms.variant("votin_sgd")
    assert exit_status("list", "--json", "list.json") == 0
    shown = json.loads(Path("list.json").read_text())["variants"]
    (own,) = (row for row in shown if row["name"] == "voting_sgd")
    assert (own["family"], own["module"]) == ("installed", "their_package.votes")


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("none.py", None, "none.py … not exist"),
        ("json.py", "build = print", "another module, 'json'"),
        ("my.own.py", "build = print", "cannot be imported … name"),
        ("empty_sgd.py", "", "has no function `build"),
        ("no_package.none", None, "no module 'no_package'"),
        (
            "no_workers_sgd.py",
            "def build(oracle): ...",
            "`build(oracle)` of no_workers_sgd has no argument",
        ),
        ("steps_sgd.py", "def build(oracle, *, num_workers): ...", "of steps_sgd has no argument 'step_size'"),
        ("deep_sgd.py", "import json\nx = 1\njson.loads('{')", "(deep_sgd.py, line 3)"),
        ("nothing_sgd.py", "def build(oracle, *, num_workers, step_size): ...", "returns None"),
        ("net.py", "import torch.nn_of_none", "with torch"),
        ("needy_sgd.py", "import no_such_package", "no module 'no_such_package'; install"),
        ("half_sgd.py", "x = 1\ndef f(:", "SyntaxError: invalid syntax (half_sgd.py, line 2)"),
        ("nameless_sgd.py", "x = 1\ny = z", "NameError: name 'z' is not defined (nameless_sgd.py, line 2)"),
    ],
)
def test_invalid_variants_are_refused(name, text, message, tmp_path, capsys):
    """The error has one line."""
    if text is not None:
        (tmp_path / name).write_text(text, encoding="utf-8")
    assert exit_status("check", tmp_path / name if name.endswith(".py") else name) == 2
    output = capsys.readouterr().err
    assert says(output, message)
    assert output.count("\n") == 1


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ("./votes", "did you mean ./votes.py?"),
        ("./inner.votes", "did you mean ./inner/votes.py?"),
        ("./inner", "./inner … folder; … ./my_sgd.py"),
        ("./none", "./none is neither"),
    ],
)
def test_a_path_that_is_not_a_python_file_gets_a_suggestion(given, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "inner").mkdir()
    for file in ("votes.py", "inner/votes.py"):
        (tmp_path / file).write_text("", encoding="utf-8")
    with pytest.raises(ValueError, match=pattern(message)):
        algorithms.variant(given)


def test_an_error_in_a_step_is_shown_with_its_line(tmp_path, capsys):
    lines = (EXAMPLES / "local.py").read_text(encoding="utf-8").replace(").samples", ").data").splitlines()
    (tmp_path / "typo_sgd.py").write_text("\n".join(lines), encoding="utf-8")
    number = next(number for number, line in enumerate(lines, 1) if ").data" in line)
    assert exit_status("check", tmp_path / "typo_sgd.py") == 1
    output = capsys.readouterr().out
    assert f"AttributeError: 'Keys' object has no attribute 'data' (typo_sgd.py, line {number})" in output
    assert output.count("AttributeError") == 1


def test_a_name_without_its_suffix_gets_a_suggestion(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "votes.py").write_text("", encoding="utf-8")
    assert exit_status("check", "votes") == 2
    assert "did you mean ./votes.py?" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("build", "message"),
    [
        ("def build(oracle): ...", "no argument 'num_workers'"),
        ("def build(oracle, *, num_workers): ...", "returns None"),
    ],
)
def test_training_requires_a_valid_algorithm(build, message, tmp_path, capsys):
    file = tmp_path / f"needs_{len(build)}_sgd.py"
    file.write_text(build, encoding="utf-8")
    assert exit_status("train", "--algorithm", file, "--problem", "quadratic", "--run-dir", tmp_path / "run") == 2
    assert message in capsys.readouterr().err


def test_arguments_are_recognised_by_name_and_annotation():
    """One number per worker is only tried if a sequence is accepted. If `build` refuses a value, no law is broken."""

    def build(oracle, *, num_workers: int, step_size: float = 0.1, period: int = 4, delay=1):
        if delay == 2:
            raise ValueError("delay = 2 is odd here")
        return synchronous_sgd.build(oracle, num_workers=num_workers, step_size=step_size)

    found = list(cases.of_module("mine", SimpleNamespace(build=build)))
    assert [case.name for case in found] == ["mine", *(f"mine({each})" for each in LEFT)]
    refused = {case.name: case.refusal() for case in found}
    assert says(refused.pop("mine(delay=2)"), "`build` … delay = 2 is odd here")
    assert set(refused.values()) == {None}


LEFT = ("period=1", "period=3", "delay=1", "delay=2")


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("jax", "installed module"),
        ("numpy.py", "my_numpy"),
        ("json", "installed module"),
        ("class", "reserves"),
        ("__main__", "reserves"),
    ],
)
def test_new_does_not_write_files_that_would_break_other_programs(name, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert exit_status("new", name) == 2
    assert message in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


KINDS = {
    "synchronous": "synchronous SGD",
    "local": "local SGD",
    "server": "federated optimisation",
    "gossip": "gossip SGD",
    "asynchronous": "asynchronous SGD",
}


def test_new_starts_from_the_method_that_is_asked_for(tmp_path, monkeypatch, capsys):
    """It never overwrites an existing file."""
    monkeypatch.chdir(tmp_path)
    for kind, method in KINDS.items():
        assert exit_status("new", f"my_{kind}_sgd", "--like", kind) == 0
        assert f"my_{kind}_sgd.py is {method}. Change its equations" in capsys.readouterr().out
    assert {path.stem for path in EXAMPLES.glob("[!_]*.py")} == KINDS.keys()
    assert exit_status("new", "my_sgd", "--json", "new.json") == 0
    written = json.loads(Path("new.json").read_text())
    assert documented.lacking("new", written) == []
    assert Path(written["path"]).read_text(encoding="utf-8") == Path("my_synchronous_sgd.py").read_text("utf-8")
    assert exit_status("new", "my_sgd") == 2
    assert "my_sgd.py already exists" in capsys.readouterr().err
    assert exit_status("new", "my first") == 2


@pytest.mark.parametrize("kind", KINDS)
def test_each_method_to_start_from_obeys_every_law(kind, tmp_path):
    """Only laws about other kinds of methods do not apply, and its views are checked during training."""
    file = shutil.copy(EXAMPLES / f"{kind}.py", tmp_path / f"like_{kind}_sgd.py")
    by_verdict = {laws.HOLDS: set(), laws.UNMET: set()}
    for finding in laws.check(algorithms.variant(str(file))):  # KeyError if a law is broken
        by_verdict[finding.verdict].add(finding.law)
    others = {"cooperative", "delays", "unused slots", *(["period"] if kind not in ("local", "server") else [])}
    others |= {"marks"} if kind == "synchronous" else set()  # whose views are x_t
    assert by_verdict[laws.UNMET] - by_verdict[laws.HOLDS] == others
    assert "sgd limit" in by_verdict[laws.HOLDS]
    algorithm = algorithms.variant(str(file)).build(print, num_workers=2)
    checks = {check.id for check in live.checks(algorithm, law_settings.params(jnp.float32))}
    assert "EC:I" not in checks, "x - v is not checked"


def of_loud_workers(bits, *, message_bits=None, **declared):
    """Return synchronous SGD whose `bits_sent` is `bits` of the gradients [k, d]."""

    def build(oracle, *, num_workers, step_size=0.1):
        correct = synchronous_sgd.build(oracle, num_workers=num_workers, step_size=step_size)

        def step(key, state, data):
            new_state, info = correct.step(key, state, data)
            return new_state, info._replace(bits_sent=bits(law_settings.flatten_rows(info.grads)))

        return correct._replace(step=step, message_bits=message_bits)

    return cases.Case("loud", SimpleNamespace(build=build, **declared))


def of_large_numbers(grads):
    """Count 32 bits for each entry above 0.1, so messages have any size."""
    return 32.0 * jnp.sum(jnp.abs(grads) > 0.1, axis=1, dtype=jnp.float32)


def of_whole_gradients(grads):
    """Count all six numbers or none."""
    return 192.0 * (jnp.abs(grads[:, 0]) > 0.1).astype(jnp.float32)


def test_a_module_declares_what_depends_on_its_gradients():
    """If it does not, the error says what to write. Published message sizes must still be correct."""
    undeclared = of_loud_workers(of_large_numbers)
    with pytest.raises(AssertionError, match=r" bits_sent .*ADAPTIVE = \('bits_sent',\)"):
        laws.law_oblivious_schedule(undeclared)
    with pytest.raises(AssertionError, match="not multiples"):
        laws.law_bits(undeclared)
    declared = of_loud_workers(of_large_numbers, ADAPTIVE=("bits_sent",))
    laws.law_oblivious_schedule(declared)
    laws.law_bits(declared)
    with pytest.raises(AssertionError, match="multiples of 192"):
        laws.law_bits(of_loud_workers(of_large_numbers, ADAPTIVE=("bits_sent",), message_bits=lambda _: 192))
    laws.law_bits(of_loud_workers(of_whole_gradients, ADAPTIVE=("bits_sent",), message_bits=lambda _: 192))
    with pytest.raises(ValueError, match="'bits' is unknown"):
        laws.law_oblivious_schedule(of_loud_workers(of_whole_gradients, ADAPTIVE="bits"))


def test_the_small_variant_in_the_docstring_of_the_contract_obeys_all_laws(tmp_path):
    """It needs no more than the imports that are named here."""
    imports = """
from typing import NamedTuple
import jax, jax.numpy as jnp
from jax import Array
from elastic_jax import base, stacked
from elastic_jax.base import Late, Params, PyTree
"""
    text = re.search(r'\n    """Stale SGD.*', inspect.cleandoc(base.__doc__), re.DOTALL)[0]
    path = tmp_path / "stale_by_one_sgd.py"
    path.write_text(imports + textwrap.dedent(text), encoding="utf-8")
    findings = laws.check(algorithms.variant(str(path)))
    assert [finding for finding in findings if finding.verdict == laws.BROKEN] == []
    assert {"ages", "global step"} <= {finding.law for finding in findings if finding.verdict == laws.HOLDS}


@pytest.mark.parametrize(
    ("verdicts", "num_warnings", "line"),
    [
        (["holds", "skipped", "holds"], 0, "Passed: run.npz … 2 of 2 "),
        (["holds", "violated", "undecided"], 0, "Failed: run.npz … 1 of 3 … S1."),
        (["holds", "undecided"], 0, "Undecided: run.npz … none of 2 … cannot"),
        (["skipped", "vacuous"], 2, "Undecided: run.npz … any statement; … warnings"),
    ],
)
def test_the_verdict_on_a_recorded_run_claims_only_what_was_tested(verdicts, num_warnings, line):
    checks = [SimpleNamespace(id=f"S{number}", verdict=verdict) for number, verdict in enumerate(verdicts)]
    assert re.match(pattern(line), _recorded._verdict("run.npz", checks, num_warnings))
