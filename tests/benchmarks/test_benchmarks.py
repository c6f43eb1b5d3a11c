"""The benchmark compares equivalent work and writes the documented record."""

import contextlib
import functools
import importlib
import json
import os
import stat
import sys
import time
from pathlib import Path

import documented
import jax
import numpy as np
import optax
import pytest
from commands import exit_status

from elastic_jax import algorithms, data, presets
from elastic_jax.benchmarks import _first_results, grid, peers, relaxed, timing, workloads
from elastic_jax.benchmarks.peers import _commands
from elastic_jax.cli import _benchmarks
from elastic_jax.problems import quadratic

pytestmark = pytest.mark.slow


def test_the_hand_written_loop_takes_the_expected_steps():
    """On a noiseless quadratic, every worker takes the given number of optax steps, with one or two threads."""
    work = workloads.quadratics(5, 0.0, 3, None)
    start = work.problem.init(jax.random.key(0))
    for num_threads in (1, 2):
        hand = grid.HandLoop(work, optax.sgd(0.5), 3)
        assert hand.seconds(4, num_threads) > 0
        for worker, (params, _, _) in enumerate(hand._workers):
            curvatures, centres = (work.problem.data[name][worker] for name in ("curvatures", "centres"))
            expected = centres + (1 - 0.5 * curvatures) ** 4 * (start - centres)
            np.testing.assert_allclose(params, expected, rtol=1e-6)


def test_the_record_of_a_small_benchmark(tmp_path):
    file = tmp_path / "bench.json"
    argv = ["bench", "--workloads", "quadratic d=100", "--num-workers", "4", "--num-devices", "1", "--rounds", "1"]
    exit_status(*argv, "--no-rates", "--no-relaxed", "--json", file, "--markdown", tmp_path / "bench.md")
    written = json.loads(file.read_text())
    assert documented.lacking("bench", written) == []
    row, larger = written["rows"]
    assert larger["problem"] == "quadratic d=10000"
    assert row["state_bytes"] == row["formula_bytes"] == 4 + 4 * 100 * 8
    assert row["ratio"] == pytest.approx(row["step_ms"] / row["ideal_ms"])
    assert "Commit" in (tmp_path / "bench.md").read_text()


@pytest.mark.parametrize(("error", "measured"), [(RuntimeError("no memory"), 3), (KeyboardInterrupt(), 1)])
def test_results_survive_a_failing_case_and_an_interruption(tmp_path, monkeypatch, error, measured):
    """A failing case is named and the others continue. After Ctrl-C, measuring stops and all results are written."""
    row = grid.Row("a", "p", 4, "cpu", 1, 1.0, 1.0, 1.0, 4, 1.0, 8, 8, None)
    outcomes = iter([row, error, row, row])

    def measure(*case, num_rounds, devices_per_worker):
        outcome = next(outcomes)
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    monkeypatch.setattr(grid, "measure", measure)
    monkeypatch.setattr(relaxed, "CASES", {"never timed": ("local_sgd", {})} if measured == 1 else {})
    file = tmp_path / "bench.json"
    argv = ["bench", "--workloads", "quadratic", "--num-workers", "4", "8", "--num-devices", "1", "--no-rates"]
    assert exit_status(*argv, "--json", file, "--markdown", tmp_path / "bench.md") == 1
    found = json.loads(file.read_text())
    assert len(found["rows"]) == measured
    (failure,) = found["failures"]
    assert failure["case"].startswith("local_sgd, quadratic d=100, 8, 1")
    assert failure["error"] == ("interrupted" if measured == 1 else "RuntimeError: no memory")


@pytest.mark.parametrize(
    ("ideals", "kept"), [((30, 36), 36), ((30, 46, 31), 31), ((30, 46, 47), 47), ((46, 31, 30), 31)]
)
def test_a_row_of_a_busy_machine_is_measured_again_and_then_named(tmp_path, monkeypatch, capsys, ideals, kept):
    rows = [grid.Row("local_sgd", "cnn", 8, "cpu", 1, 35.0, ideal, 1.0, 8, 1.0, 0, 0, None) for ideal in ideals]
    monkeypatch.setattr(grid, "measure", lambda *_, **__: rows.pop(0))
    flags = "--workloads cnn --algorithms local_sgd cooperative_sgd --num-workers 8 --num-devices 1"
    files = "--json", tmp_path / "b.json", "--markdown", tmp_path / "b.md"
    assert exit_status("bench", *flags.split(), "--no-relaxed", "--no-rates", *files) == 0
    assert [row["ideal_ms"] for row in json.loads((tmp_path / "b.json").read_text())["rows"]] == [30, kept]
    for shown in (capsys.readouterr().out, (tmp_path / "b.md").read_text(encoding="utf-8")):
        assert ("was busy" in shown) == (kept == 47)
        assert [line.count("47†") for line in shown.splitlines() if "local_sgd" in line] == [0, kept == 47]


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        ("synchronous_sgd (top 1 %, memory)", "synchronous_sgd (top 1 %, error feedback)"),
        ("crash_sgd (crashes, stand-ins)", "crash_sgd (crashes, substituted gradients)"),
        ("coins", "coins"),
    ],
)
def test_tables_say_error_feedback_and_keep_the_names_of_users(name, shown):
    row = grid.Row(name, "p", 4, "cpu", 1, 1.0, 1.0, 1.0, 4, 1.0, 8, 8, None)
    assert f"| {shown} | p |" in _benchmarks._markdown_page([row], [])


def test_every_timed_relaxation_can_be_built():
    """Each is built on the problem that it is timed on."""
    problem = quadratic.build(num_workers=8)
    for variant, parts in relaxed.CASES.values():
        algorithms.variant(variant).build(problem.oracle, num_workers=8, step_size=0.1, **parts)


def test_medians_are_seconds_per_call(monkeypatch):
    """The clock advances by 1 in each call of the first function and by 5 in each call of the second."""
    now = [0.0]
    monkeypatch.setattr(time, "perf_counter", lambda: now[0])

    def advance(seconds):
        now[0] += seconds

    for calls in (1, 3):
        assert timing.medians([lambda: advance(1), lambda: advance(5)], 3, calls=calls) == [1, 5]


@pytest.fixture
def peer(tmp_path):
    """Return a peer whose environment contains this library instead of another one."""
    program = tmp_path / "itself" / "bin" / "python"
    program.parent.mkdir(parents=True)
    program.write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
    program.chmod(program.stat().st_mode | stat.S_IXUSR)
    (tmp_path / "itself" / "complete").touch()
    return peers.Peer("itself", "ours.py", ())


def test_two_programs_are_timed_alternately(tmp_path, peer):
    work = peers.Comparison("a ring", peer, ("gossip", "10"), ("gossip", "100"))
    row = peers.compare(work, tmp_path, num_rounds=3)
    assert (row.work, row.peer) == ("a ring", "itself")
    assert row.theirs_ms > row.ours_ms > 0
    assert row.ratio == pytest.approx(row.theirs_ms / row.ours_ms)


def test_whole_commands_are_timed_with_the_same_data_and_steps(tmp_path, monkeypatch):
    script = "import sys, work; arrays, steps = work.whole_job(); sys.exit((len(arrays[3]), steps) != (%d, 3))"
    digits = data.load("digits")
    (tmp_path / "peer.py").write_text(script % len(digits.test_targets))
    monkeypatch.setenv("PYTHONPATH", str(peers.PROGRAMS), prepend=os.pathsep)
    command = _commands.Command("a job", "--algorithm ddp --problem quadratic", str(tmp_path / "peer.py"), None, 3)
    row = _commands.compare(command, digits, sys.executable, num_rounds=1)
    assert row.ratio == row.ours_seconds / row.theirs_seconds
    with pytest.raises(RuntimeError, match="exit status 2"):
        _commands.compare(command._replace(flags="--algorithm none"), digits, sys.executable, num_rounds=1)


def test_a_program_that_ends_early_is_named_with_its_last_message(tmp_path, peer):
    work = peers.Comparison("nothing", peer, ("gossip", "10"), ("swim",))
    with pytest.raises(RuntimeError, match=r"^ours\.py: KeyError: 'swim'$"):
        peers.compare(work, tmp_path, num_rounds=1)


@pytest.fixture
def ours(monkeypatch):
    """Return this library's program, with few clients and a small model."""
    monkeypatch.syspath_prepend(peers.PROGRAMS)
    program = importlib.import_module("ours")
    monkeypatch.setattr(program.work, "SAMPLED", program.work.Federated(30, (6, 5, 10)))
    yield program
    del sys.modules["ours"], sys.modules["work"]


@pytest.mark.parametrize(
    ("bug", "message"),
    [
        ({}, None),
        ({"worker_weights": None}, r"differ.*federated averaging"),
        ({"step_size": 0.0099}, r"differ.*federated averaging"),
        ({"period": 5}, r"differ.*federated averaging"),
        ({"num_sampled": 9}, "its own 10"),
    ],
)
def test_sampled_rounds_are_timed_only_if_they_do_the_agreed_work(ours, monkeypatch, bug, message):
    fedavg = presets.fedavg
    monkeypatch.setattr(presets, "fedavg", lambda oracle, **given: fedavg(oracle, **given | bug))
    with pytest.raises(ValueError, match=message) if bug else contextlib.nullcontext():
        assert ours.sampled()(3).num_steps == 30


def test_a_peer_is_timed_in_its_fastest_way(ours, monkeypatch, capsys):
    now = [0.0]
    monkeypatch.setattr(time, "perf_counter", lambda: now[0])
    monkeypatch.setattr(sys, "stdin", ["go"])

    def advance(seconds, length):
        now[0] += seconds * length

    ours.work.serve(*(functools.partial(advance, seconds) for seconds in (3, 2, 5)))
    assert capsys.readouterr().out.split() == ["ready", "2.0"]


def test_the_table_of_peers_replaces_itself_and_survives_other_benchmarks(tmp_path, monkeypatch, peer):
    file, record = tmp_path / "bench.md", tmp_path / "bench.json"
    file.write_text("# Benchmarks\n\nOthers.\n")
    monkeypatch.setattr(peers, "COMPARISONS", [peers.Comparison("a ring", peer, ("gossip", "10"), ("gossip", "10"))])
    commands = [
        _commands.Command("a job", "", "", load, 60) for load in (list, functools.partial(open, tmp_path / "no"))
    ]
    monkeypatch.setattr(_commands, "COMMANDS", commands)
    monkeypatch.setattr(peers, "environment", lambda *_: None)
    monkeypatch.setattr(_commands, "compare", lambda *_, num_rounds: _commands.Row("a job", 60, num_rounds, 2.0, 1.5))
    times = iter([1.0, 2.0, 3.0])
    monkeypatch.setattr(
        peers, "compare", lambda work, *_, **__: peers.Row(work.work, "itself", 1.0, t := next(times), t)
    )
    for ratio in ("1", "2"):
        assert exit_status("bench", "--peers", "--markdown", file, "--json", record) == 0
        assert file.read_text().startswith("# Benchmarks\n\nOthers.\n")
        assert [line for line in file.read_text().splitlines() if "a ring" in line] == [
            f"| a ring | itself | 1 | {ratio} | {ratio} |"
        ]
    assert [line for line in file.read_text().splitlines() if "a job" in line] == ["| a job | 60 | 3.0 | 2.0 | 1.50 |"]
    assert documented.lacking("bench --peers", json.loads(record.read_text())) == []
    exit_status("bench", "--workloads", "none", "--no-rates", "--no-relaxed", "--markdown", file)
    assert "a ring" in _benchmarks.read_parts(file)["peers"]


def test_a_python_is_tried_before_it_is_used(tmp_path, monkeypatch):
    """Pyenv's commands for versions that are not selected fail. The error quotes the first line of their output."""
    versions = {"shims/python3.98": "exit 127", "versions/3.97.1/bin/python": f'exec "{sys.executable}" "$@"'}
    for name, does in versions.items():
        program = tmp_path / name
        program.parent.mkdir(parents=True)
        program.write_text(f"#!/bin/sh\necho 'pyenv: command not found' >&2\necho 'Note: see the help' >&2\n{does}\n")
        program.chmod(program.stat().st_mode | stat.S_IXUSR)
    monkeypatch.setattr(peers, "NEWEST_PYTHON", 98)
    monkeypatch.setenv("PATH", str(tmp_path / "shims"), prepend=os.pathsep)
    monkeypatch.setenv("PYENV_ROOT", str(tmp_path))
    assert peers._find_python(97) == str(tmp_path / "versions/3.97.1/bin/python")
    with pytest.raises(RuntimeError, match=r"^it needs Python 3\.98 or newer"):
        peers._find_python(98)
    with pytest.raises(RuntimeError, match=r"^pyenv: command not found$"):
        peers._run(tmp_path / "shims/python3.98", "-m", "venv", tmp_path / "new")


def test_large_ratios_have_no_exponent():
    assert _benchmarks._peer_cells(peers.Row("a", "b", 0.0649, 812.0, 12_512.0))[-3:] == ("0.0649", "812", "13,000")


SHORT = "train --algorithm local_sgd --problem quadratic --num-steps 2"


def test_a_first_result_is_timed_from_start_to_end_next_to_the_import(tmp_path, monkeypatch):
    """Running the command again reuses its compiled programs.

    The table is added to a page without changing the rest.
    """
    monkeypatch.setattr(_first_results, "IMPORTS", "import time; time.sleep(0.5)")
    monkeypatch.setattr(_first_results.measure, "__defaults__", ((("first", SHORT), ("again", SHORT)),))
    page, record = tmp_path / "bench.md", tmp_path / "bench.json"
    page.write_text("# Benchmarks\n\nOthers.\n")
    assert exit_status("bench", "--first-result", "--rounds", "1", "--markdown", page, "--json", record) == 0
    found = json.loads(record.read_text())
    assert documented.lacking("bench --first-result", found) == []
    imported, first, again = found["first_result"]
    assert 0.5 < imported["seconds"] < again["seconds"] < first["seconds"]
    assert first["ratio"] == pytest.approx(first["seconds"] / imported["seconds"])
    assert page.read_text().startswith("# Benchmarks\n\nOthers.\n")
    assert f"| first | {first['seconds']:.1f} | {first['ratio']:.1f} |" in _benchmarks.read_parts(page)["first result"]


def test_a_failing_command_is_named_with_its_last_message():
    """It is not timed as if it had ended early."""
    with pytest.raises(RuntimeError, match=r"exit status 2: .*no_such_sgd"):
        _first_results.measure(1, [("a typing error", SHORT.replace("local_sgd", "no_such_sgd"))])


def test_a_part_of_a_page_is_replaced_in_place(tmp_path):
    """Everything around it is kept."""
    page = tmp_path / "page.md"
    for name, text in (("a", "1"), ("b", "2"), ("a", "3")):
        _benchmarks.write_part(page, name, "make it", [text])
    page.write_text(page.read_text() + "\nMore.\n")
    _benchmarks.write_part(page, "b", "make it", ["4"])
    words = page.read_text().split()
    assert [word for word in words if word in ("1", "2", "3", "4", "More.")] == ["3", "4", "More."]
    assert list(_benchmarks.read_parts(page)) == ["a", "b"]


def test_a_device_is_written_but_not_read(monkeypatch):
    """Reading /dev/zero or /dev/full would fill the memory."""
    monkeypatch.setattr(Path, "read_text", lambda *_, **__: pytest.fail("it is read"))
    _benchmarks.write_part(Path(os.devnull), "a", "make it", ["1"])
