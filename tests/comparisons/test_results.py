"""Results of runs as data frames, read back from folders, compared with each other, and observed during a run."""

import functools
import json
import re
import sys
import types
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from commands import exit_status
from wording import says

from elastic_jax import comparisons, figures, metrics, problems, run, tables
from elastic_jax.algorithms import adasync_sgd, k_sync_sgd, local_sgd
from elastic_jax.clocks import exponential

pytestmark = pytest.mark.slow


N, T = 4, 21
PAGE = Path(__file__).parents[2] / "docs/results.md"


@functools.cache
def parts():
    """Return the problem, algorithm and metrics. They are cached, so that runs share a program."""
    problem = problems.problem("log_cosh").build(num_workers=N)
    measured = {
        "f": metrics.objective(problem, 5),
        "distance": metrics.consistency_distance_sq(10),
        "scores": metrics.metric(lambda moment: {"a": moment.num_steps, "b c": moment.info.losses}, 10),
        "bits": metrics.total_bits(3),
        "gradients": metrics.total_gradients(7),
    }
    return problem, local_sgd.build(problem.oracle, num_workers=N, period=4), measured


@pytest.fixture
def problem():
    return parts()[0]


def start(problem, algorithm=None, *, num_steps=T, **options):
    _, usual, measured = parts()
    options = {"metrics": measured, "key": jax.random.key(1), **options}
    return run.run(algorithm or usual, problem.init(jax.random.key(0)), problem.data, num_steps=num_steps, **options)


@pytest.mark.parametrize("seeds", [None, 2])
def test_a_frame_has_every_number_in_a_row(seeds, problem, tmp_path):
    """The frame agrees with the history, and with the one read from the folder without the algorithm."""
    result = start(problem, seeds=seeds, run_dir=tmp_path)
    frame = result.to_frame()
    assert list(frame.columns) == ["step", "seed", "metric", "entry", "value"]
    assert set(frame["metric"]) == {"f", "distance", "scores.a", "scores.b c", "bits", "gradients"}
    steps, values = result.history["distance"]
    assert list(steps) == [0, 10, 20]
    row = frame.query(f"metric == 'distance' and step == 10 and entry == 3 and seed == {(seeds or 1) - 1}")
    assert row["value"].item() == (values[1, 3] if seeds is None else values[1, 1, 3])
    assert len(frame.query("metric == 'distance'")) == values.size
    stored = run.read(tmp_path).to_frame()
    by = ["metric", "seed", "step", "entry"]
    ours, theirs = (each.sort_values(by).reset_index(drop=True) for each in (frame, stored))
    np.testing.assert_array_equal(ours.drop(columns="value"), theirs.drop(columns="value"))
    np.testing.assert_array_equal(ours["value"], theirs["value"])


def test_a_frame_of_a_sweep_has_its_names(problem):
    def build(step_size, period):
        return local_sgd.build(problem.oracle, num_workers=N, step_size=step_size, period=period)

    found = run.sweep(
        build,
        problem.init(jax.random.key(0)),
        problem.data,
        over={"step_size": [0.01, 0.1], "period": [1, 3]},
        num_steps=T,
        key=jax.random.key(1),
        seeds=2,
        metrics={"f": metrics.objective(problem, 5)},
    )
    frame = found.to_frame()
    assert list(frame.columns[:2]) == ["step_size", "period"]
    assert len(frame) == found.history["f"][1].size
    values = frame.query("step_size == 0.1 and period == 1 and seed == 1")["value"]
    np.testing.assert_array_equal(values, found.history["f"][1][2, 1])


@pytest.mark.parametrize("seeds", [None, 2])
def test_all_measurements_are_reported_once(seeds, problem, tmp_path):
    """They are reported chunk by chunk, also in a resumed run, and together give the history."""
    seen = []

    def watch(num_steps, found):
        seen.append((num_steps, found))

    start(problem, seeds=seeds, num_steps=9, run_dir=tmp_path, watch=watch, chunk=4)
    result = start(problem, seeds=seeds, run_dir=tmp_path, watch=watch, chunk=4)
    assert [num_steps for num_steps, _ in seen] == [4, 8, 9, 13, 17, 21]
    assert "distance" not in seen[1][1]
    axis = 0 if seeds is None else 1
    for name in ("f", "bits"):
        parts = [found[name] for _, found in seen if name in found]
        # the history of the longer run omits steps that were only measured because the first run ended there
        steps = np.concatenate([part[0] for part in parts])
        is_kept = np.isin(steps, result.history[name][0])
        np.testing.assert_array_equal(steps[is_kept], result.history[name][0])
        values = np.concatenate([part[1] for part in parts], axis=axis)
        np.testing.assert_array_equal(values.compress(is_kept, axis=axis), result.history[name][1])


def test_a_run_can_be_read_while_it_is_running(problem, tmp_path):
    """An incomplete step is left out. A file that another program has changed is refused."""
    start(problem, run_dir=tmp_path)
    whole = run.read(tmp_path).history["distance"]
    table = tmp_path / "metrics.csv"
    text = table.read_bytes().decode()
    last = [line for line in text.splitlines(keepends=True) if ",distance," in line][-1]
    table.write_bytes(text[: text.index(last) + 4].encode())
    steps, values = run.read(tmp_path).history["distance"]
    np.testing.assert_array_equal(steps, whole[0][:-1])
    np.testing.assert_array_equal(values, whole[1][:, :-1])
    table.write_bytes(text.replace(",", ";").encode())
    with pytest.raises(ValueError, match="another program"):
        run.read(tmp_path)
    table.write_bytes(text.replace("0,0,f,", "0,0,distance,").encode())
    with pytest.raises(ValueError, match=r"metrics.csv .*5 rows.*distance.*step 0"):
        run.read(tmp_path)


def test_totals_are_interpolated_before_a_step(problem, tmp_path):
    """They are known after steps 0, 7, 14 and 20, and assumed to grow linearly in between."""
    start(problem, run_dir=tmp_path)
    found = run.read(tmp_path).along("total_gradients", np.array([0, 1, 5, 21]))
    np.testing.assert_allclose(found, [[0, N, 5 * N, 21 * N]])
    assert run.read(tmp_path).along("total_seconds", np.array([0])) is None


def test_only_gradients_that_are_used_in_updates_are_counted(problem):
    """Unfinished and discarded gradients do not count."""
    algorithm = k_sync_sgd.build(problem.oracle, num_workers=N, num_awaited=3, clock=exponential(1.0))
    assert start(problem, algorithm).history["gradients"][1][-1] == 3 * T


def test_runs_are_compared(problem, tmp_path):
    """The comparison shows their differing settings and their results, whatever names their metrics have."""
    folders = [tmp_path / name / "_run$" for name in "ab"]
    result = start(problem, run_dir=folders[0], seeds=3)
    server = adasync_sgd.build(problem.oracle, num_workers=N, clock=exponential(1.0))
    other = {"objective": metrics.objective(problem, 10), "seconds": metrics.total_seconds(1)}
    start(problem, server, run_dir=folders[1], metrics=other)
    runs = comparisons.read(folders)
    assert list(runs) == ["a/_run$", "b/_run$"]
    first, second = comparisons.compare(runs)
    last = result.final["f"].astype(float)
    np.testing.assert_allclose(first.value.middle, last.mean())
    assert first.value.low < last.mean() < first.value.high
    assert first.settings["variant"] == "local_sgd"
    assert second.settings["variant"] == "adasync_sgd"
    assert "num_workers" not in first.settings
    assert first.totals["total_gradients"] == N * T
    assert second.totals["total_bits"] is None
    figure = comparisons.draw(runs)
    assert [axis.get_xlabel() for axis in figure.axes] == ["steps", "gradients", "Mbit sent", "simulated seconds"]
    assert [len(axis.lines) for axis in figure.axes] == [2, 1, 1, 1]
    assert [text.get_text() for text in figure.legends[0].get_texts()] == [r"a/_run\$", r"b/_run\$"]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda folder: [folder, folder], "is given twice"),
        (lambda folder: [folder, folder.parent.parent], r"config.json .*missing"),
        (lambda folder: [folder, folder.parent / "nowhere"], r"config.json .*missing"),
    ],
)
def test_anything_but_a_run_is_refused(change, message, problem, tmp_path):
    start(problem, run_dir=tmp_path / "runs/run")
    with pytest.raises(ValueError, match=message):
        comparisons.read(change(tmp_path / "runs/run"))


def test_a_folder_of_runs_stands_for_all_its_runs(tmp_path):
    """Each run appears once, sorted by name, even if it is also given separately.

    Runs without measurements are left out.
    """
    for name in ("runs/b", "runs/a", "runs/begun", "other"):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "config.json").write_text('{"run": {}}')
        (tmp_path / name / "metrics.csv").write_text("step,seed,metric,entry,value\r\n0,0,loss,0,1.0\r\n")
    (tmp_path / "runs/begun/metrics.csv").unlink()
    assert list(comparisons.read([tmp_path / "runs"])) == ["a", "b"]
    assert list(comparisons.read([tmp_path / "other", tmp_path / "runs/b", tmp_path / "runs"])) == ["other", "b", "a"]


def test_a_metric_that_is_missing_in_a_run_is_named(problem, tmp_path):
    start(problem, run_dir=tmp_path / "one")
    start(problem, run_dir=tmp_path / "two", metrics={"f": metrics.objective(problem, 5)})
    runs = comparisons.read([tmp_path / "one", tmp_path / "two"])
    with pytest.raises(ValueError, match=r"'distance' .* two;.*have f"):
        comparisons.compare(runs, "distance")


FLAGS = ["--algorithm", "local_sgd", "--problem", "log_cosh", "--num-steps", "40", "--measure-every", "2"]


def called(*words, status=0):
    assert exit_status(*words) == status


def test_runs_are_compared_from_the_command_line(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for period in "14":
        called("train", *FLAGS, "--set", f"period={period}", "--run-dir", f"p{period}")
    called("compare", "p1", "p4", "--metric", "loss", "--json", "c.json")
    called("compare", ".", "--figure", "new/folder/name")
    called("plot", "p1")
    found = json.loads(Path("c.json").read_text())
    assert [each["settings"] for each in found["runs"]] == [{"period": "1"}, {"period": "4"}]
    assert [each["totals"]["total_gradients"] for each in found["runs"]] == [320, 320]
    for name in ("comparison", "new/folder/name", "p1/curves"):
        assert Path(f"{name}.png").read_bytes().startswith(b"\x89PNG")
        assert Path(f"{name}.pdf").read_bytes().startswith(b"%PDF")
    assert "period=4" in capsys.readouterr().out


def test_seconds_are_not_shown_without_a_clock(tmp_path, monkeypatch, capsys):
    """Tables and figures omit them instead of showing 0, while files keep the number."""
    monkeypatch.chdir(tmp_path)
    flags = ["--problem", "log_cosh", "--num-steps", "20"]
    called("train", "--algorithm", "local_sgd", *flags, "--run-dir", "without", "--json", "t.json")
    assert "simulated seconds" not in capsys.readouterr().out
    assert json.loads(Path("t.json").read_text())["final"]["total_seconds"] == 0
    called("train", "--algorithm", "k_sync_sgd", *flags, "--set", "clock=exponential(1.0)", "--run-dir", "with")
    assert re.search(r"simulated seconds +│ +\d", capsys.readouterr().out)
    called("compare", "without", "with", "--json", "c.json")
    (row,) = (line for line in capsys.readouterr().out.splitlines() if "without" in line)
    assert row.count("–") == 1
    assert json.loads(Path("c.json").read_text())["runs"][0]["totals"]["total_seconds"] == 0
    titles = [[axis.get_title() for axis in comparisons.draw_run(run.read(each)).axes] for each in ("without", "with")]
    assert ["total_seconds" in each for each in titles] == [False, True]


def test_a_sweep_from_the_command_line(tmp_path, monkeypatch, capsys):
    """Its seeds are those of `train`, which gives the same result.

    The report says if the best value is at the edge, and a second start reuses all results.
    """
    monkeypatch.chdir(tmp_path)
    over = ["--over", "step_size=0.1,0.01,1e30", "--over", "optimizer=None", "--over", "seed=0:3"]
    flags = ["quadratic" if word == "log_cosh" else word for word in FLAGS]
    called("sweep", *flags, *over, "--json", "s.json")
    found = json.loads(Path("s.json").read_text())
    output = capsys.readouterr().out
    assert [each["value"] is None for each in found["points"]] == [False, False, True]
    assert found["best"]["point"] == {"step_size": "0.1", "optimizer": "None"}
    assert "diverged" in output
    called("train", *flags, "--step-size", "0.1", "--num-seeds", "3", "--run-dir", "one", "--json", "t.json")
    last = json.loads(Path("t.json").read_text())["final"]["objective"]
    assert found["best"]["value"] == pytest.approx(np.mean(last), rel=1e-5)
    called("sweep", *flags, *over, "--json", "again.json")
    assert json.loads(Path("again.json").read_text()) == found
    folder = Path("runs/sweep-local_sgd-quadratic-0")
    lines = (folder / "sweep.csv").read_text().splitlines()
    assert lines[0] == "step_size,optimizer,objective,low,high"
    assert len(lines) == 4
    assert (folder / "sweep.png").exists()
    called("compare", str(folder / "0"), status=2)
    assert "of a sweep" in capsys.readouterr().err


def test_a_best_value_at_the_edge_gives_a_warning(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    called("sweep", *FLAGS, "--over", "step_size=0.001,0.01")
    assert says(capsys.readouterr().out, "best step_size … edge")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["step_size"], "--over 'step_size' cannot be read"),
        (["step_size=0.1", "step_size=0.2"], "--over step_size is given twice"),
        (["step_size=0.1", "seed=1,2"], "--over seed must be 0:S"),
        (["period=5:2"], r"over\['period'\] = \[\]"),
        (["num_workers=2,4", "num_workers=8"], "--over num_workers: another flag gives num_workers a value, too"),
        (["perod=2"], "argument of local_sgd = 'perod' is unknown.*period"),
        (["step_size=0.1,-1"], r"step_size = -1 .*range"),
    ],
)
def test_an_invalid_sweep_is_refused_in_one_line(words, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    called("sweep", *FLAGS, *(word for each in words for word in ("--over", each)), status=2)
    assert re.search(message, capsys.readouterr().err)


@pytest.mark.usefixtures("as_users_run")
def test_the_examples_in_the_documentation_run(tmp_path, monkeypatch, capsys):
    """They run unchanged, write what they say, and the service receives the measurements."""
    monkeypatch.chdir(tmp_path)
    logged = []
    service = types.SimpleNamespace(init=dict, define_metric=lambda _, **__: None, log=logged.append)
    monkeypatch.setitem(sys.modules, "wandb", service)
    text = PAGE.read_text(encoding="utf-8")
    codes = re.findall(r"<!-- example: begin -->\n```python\n(.*?)```", text, re.DOTALL)
    assert len(codes) == 3
    for code in codes:
        exec(compile(code, "example", "exec"), {"__name__": "example"})
    assert "local" in Path("runs/study/table.md").read_text()
    printed = capsys.readouterr().out
    assert "point={'rate': " in printed
    assert [each["t"] for each in logged if "objective" in each] == [*range(0, 1000, 100), 999]


def test_a_table_and_a_figure_compare_two_optimisers(tmp_path):
    problem = problems.problem("log_cosh").build(num_workers=8)
    measured = {"objective": metrics.objective(problem, 10), "bits": metrics.total_bits(10)}
    options = {"num_steps": 500, "key": jax.random.key(1), "seeds": 5, "metrics": measured}
    for name, optimizer in {"sgd": optax.sgd(0.1), "adam": optax.adam(0.01)}.items():
        algorithm = local_sgd.build(problem.oracle, num_workers=8, period=8, optimizer=optimizer)
        run.run(algorithm, problem.init, problem.data, run_dir=tmp_path / name, **options)
    runs = comparisons.read([tmp_path / "sgd", tmp_path / "adam"])
    tables.save(comparisons.table(comparisons.compare(runs, after=[("bits", 1e5)])), tmp_path / "results.md")
    with figures.paper("column", font="times"):
        figures.save_twice(comparisons.draw(runs, x="bits"), tmp_path / "bits")
    assert "| adam | optimizer=adam | 0.01 | 500 |" in (tmp_path / "results.md").read_text(encoding="utf-8")
