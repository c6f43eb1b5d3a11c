"""Every command either refuses bad input with a one-line reason or starts its work."""

import contextlib
import dataclasses
import io
import shutil

import pytest
from commands import exit_status
from hypothesis import HealthCheck, given, settings, strategies as st

from elastic_jax import cli, planning
from elastic_jax.cli import (
    _benchmarks,
    bench,
    check,
    compare,
    data,
    list as listing,
    plan,
    prove,
    reproduce,
    sweep,
    train,
)
from elastic_jax.run import _launch
from experiments import families_on_digits
from proofs_check import report
from proofs_check.own import checks, example
from proofs_check.worst_cases import attack
from proofs_check.worst_cases.bounds import search

pytestmark = pytest.mark.slow


NUMBERS = ["-1", "0", "1", "1.5", "nan", "inf", "-inf", "1e400", str(2**31), str(2**63), str(2**70), "x", "", "１"]
WORDS = ["", "x", "é", "[/b]", "\x1b[31mred", "=1+1", "a" * 5000, "\udcff", "x\ny", "None", "-", "EC:I22", "digits"]
PATHS = [
    *("", "folder", "file", "file/x", "none/x", "/proc/x", "/dev/full", "a" * 300, "[/b]", "\x1b[31mred"),
    *("empty", "no_record", "no_text"),
]
SETTINGS = [
    *("=3", "period", "delays=", "delays=[", "delays=uniform(4", "delays='x'", "delays={}", "delays=None", "oracle=3"),
    *("delays=uniform(-1)", "delays=uniform(1e999)", "delays=uniform(99999999999)", "delays=uniform(10**10**10)"),
    *(f"delays=trace({name!r})" for name in ("none.csv", "folder", "file", "ragged.csv", [[1, 2], [3]])),
    *("optimizer=adam('a')", "optimizer=adam(-1)", "optimizer=sgd", "optimizer=chain()", "optimizer=x"),
    *("delays=uniform(" + "(" * 300 + "1" + ")" * 300 + ")", "delays=uniform(" + "1+" * 30_000 + "1)"),
]
COMMANDS = {
    "list": (listing.List, []),
    "train": (train.Train, ["--algorithm", "delayed_sgd", "--problem", "quadratic", "--num-steps", "3"]),
    "sweep": (
        sweep.Sweep,
        ["--algorithm", "delayed_sgd", "--problem", "quadratic", "--num-steps", "3", "--over", "step_size=0.1"],
    ),
    "plot": (compare.Plot, ["folder"]),
    "compare": (compare.Compare, ["folder"]),
    "plan": (
        plan.Plan,
        ["--num-parameters", "9", "--algorithm", "local_sgd", "--num-workers", "2", "--step-seconds", "1"],
    ),
    "new": (check.New, []),
    "check": (check.Check, []),
    "prove": (prove.Prove, []),
    "prove ./stated.py": (prove.Prove, []),
    "tighten": (prove.Tighten, []),
    "tighten ./stated.py": (prove.Tighten, []),
    "reproduce": (reproduce.Reproduce, ["families_on_digits"]),
    "bench": (bench.Bench, []),
    "data list": (data.ListSets, []),
    "data fetch": (data.Fetch, ["nothing"]),
}


TRIED = set()
"""Values that have been tried already."""


class Begun(BaseException):
    """Raised in place of any slow work, to show that it would start."""


def begin(*_, **__):
    raise Begun


def values(field):
    """Return texts to try for a flag, depending on its type."""
    if field.name in ("set", "problem_set"):
        return SETTINGS + WORDS
    for kind, known in {"Path": PATHS, "OptionalFile": PATHS, "int": NUMBERS, "float": NUMBERS}.items():
        if kind in str(field.type):
            return known
    return WORDS


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """Return a folder with files that users may name by mistake, in which all slow work raises `Begun`."""
    folder = tmp_path_factory.mktemp("place")
    for name in ("folder", "empty", "no_record", "no_text"):
        (folder / name).mkdir()
    (folder / "file").write_text("x")
    (folder / "ragged.csv").write_text("1,2\n3\n")
    shutil.copy(example.__file__, folder / "stated.py")
    (folder / "empty" / "config.json").write_text("")
    (folder / "no_record" / "config.json").write_text("[]")
    (folder / "no_text" / "config.json").write_bytes(b"\xff\xfe\x00")
    with pytest.MonkeyPatch.context() as patch, contextlib.chdir(folder):
        for module, name in ((_launch, "start_lane"), (families_on_digits, "main"), (_benchmarks, "_measure_each")):
            patch.setattr(module, name, begin)
        patch.setattr(report, "outcomes", begin)
        patch.setattr(checks, "outcome", begin)
        patch.setattr(attack, "worst", begin)
        patch.setattr(planning._simulation, "simulate", begin)
        patch.setattr(
            search, "settings", lambda kind: ["shared_memory_sgd"] * (kind == "gradients")
        )  # those of all take long
        patch.setattr(search, "best", begin)
        yield folder


@pytest.mark.parametrize("command", COMMANDS)
@settings(deadline=None, max_examples=60, derandomize=True, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(choice=st.data())
def test_bad_input_is_refused_in_a_line_or_work_begins(command, choice, place):
    flags, others = COMMANDS[command]
    fields = [field for field in dataclasses.fields(flags) if field.type != "bool"]
    field = choice.draw(st.sampled_from(fields))
    value = choice.draw(st.sampled_from(values(field)))
    if (command, field.name, value) in TRIED:
        return
    TRIED.add((command, field.name, value))
    is_positional = "Positional" in str(field.type)
    given_words = [value] if is_positional else [*others, f"--{field.name.replace('_', '-')}", value]
    shutil.rmtree(place / "runs", ignore_errors=True)  # keep it from refusing another configuration
    output, refused = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(refused):
        try:
            cli.main([*command.split(), *given_words])
        except SystemExit as end:
            status = end.code
        except Begun:
            return
    text = refused.getvalue().strip()
    assert status in (0, 2), text
    assert status == 0 or text
    if text.startswith("elastic-jax: "):
        assert len(text.splitlines()) == 1
        assert "\x1b" not in text + output.getvalue()


@pytest.mark.parametrize(
    "words",
    ["--set a=1 b=2 --prove --set c=3", "--set=a=1 --prove --set b=2 --set=c=3", "--set a=1 --set b=2 c=3 --prove"],
)
def test_the_values_of_a_repeated_list_are_merged(words, monkeypatch):
    found = []
    monkeypatch.setattr(cli.Train, "execute", lambda self: (found.append((self.set, self.prove)), 0))
    assert exit_status("train", "--algorithm", "no", "--problem", "no", *words.split()) == 0
    assert found == [(("a=1", "b=2", "c=3"), True)]


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("sweep --problem quadratic --over period=1:1000 --over num_workers=1:1000", "100000 points"),
        ("train --problem mlp --data digits --num-workers 8000", "num_workers = 8000"),
        ("train --problem logistic --data digits --num-workers 8000", "num_workers = 8000"),
    ],
)
def test_a_refusal_names_what_is_too_large(command, cause, tmp_path, capsys):
    assert exit_status(*command.split(), "--algorithm", "local_sgd", "--run-dir", tmp_path) == 2
    assert cause in capsys.readouterr().err
