"""The queue of `make accelerator` times one job at a time, survives jobs that fail, and stores no rehearsal."""

import json
import os
import re
import time
from pathlib import Path

import pytest
from commands import exit_status

from elastic_jax.benchmarks import rows, timing
from tools.accelerator import __main__ as program, archive, jobs, pack, samples, scheduler, store, tables
from tools.accelerator.findings import Finding
from tools.accelerator.job import Job

pytestmark = [pytest.mark.slow, pytest.mark.ci]

PLANTED = """
import os, subprocess, sys, time
from pathlib import Path
from tools.accelerator import job
from tools.accelerator.findings import Finding

def device(platform):
    details = {"platform": platform, "device": "a card", "gigabytes": 10, "commit": "abc", "versions": {"jax": "1"}}
    yield Finding("device", details=details)

def good():
    yield Finding("good", 1.0, "s", 2.0)

def beyond():
    yield Finding("too slow", 3.0, "s", 2.0)

def crashes():
    yield Finding("before the crash", 1.0, "s", 2.0)
    with job.alone():
        (job.folder() / job.FINDINGS).open("a").write('{"case": "half a li')
        print("out of memory", file=sys.stderr, flush=True)
        os.abort()

def hangs(file, is_alone):
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    Path(file).write_text(str(child.pid))
    yield Finding("before it hangs", 1.0, "s", 2.0)
    if is_alone:
        with job.alone(0.2):
            time.sleep(600)
    time.sleep(600)

def counts(file, end):
    while not Path(end).exists():
        with open(file, "a") as marks:
            marks.write(".")
        time.sleep(0.002)
    yield Finding("paused", job.paused_seconds())

def is_timed(file, end):
    while not Path(file).exists():
        time.sleep(0.01)
    with job.alone():
        time.sleep(0.1)  # a signal takes a moment
        before = Path(file).stat().st_size
        time.sleep(0.3)
        yield Finding("marks of the other job", Path(file).stat().st_size - before)
        Path(end).touch()

def occupies(folder):
    Path(folder).mkdir()  # fails if another job has it
    time.sleep(0.3)
    Path(folder).rmdir()
    yield Finding("alone")
"""


def planted(function, *arguments, seconds=30, **more):
    return Job(function, seconds, f"planted:{function}", arguments, **more)


@pytest.fixture(autouse=True)
def planted_module(tmp_path, monkeypatch):
    (tmp_path / "planted.py").write_text(PLANTED)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))


def outcomes(folder, queue, seconds=200.0, **limits):
    found = []
    environment = {**os.environ, **pack.environment()}
    scheduler.run(queue, scheduler.Limits(seconds, 2, 10, **limits), folder / "jobs", environment, found.append)
    return found


def notes(found):
    return {outcome.name: {each.case: each.note for each in outcome.findings} for outcome in found}


def ends(pid):
    """Wait for a killed process, which needs a core to end, and may then still be listed as a zombie."""
    for _ in range(600):
        try:
            if Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z":
                return True
        except (FileNotFoundError, ProcessLookupError):
            return True
        time.sleep(0.1)
    return False


def test_a_job_that_is_timed_pauses_the_others(tmp_path):
    files = str(tmp_path / "marks"), str(tmp_path / "end")
    found = outcomes(tmp_path, [planted("counts", *files), planted("is_timed", *files)])
    values = {each.case: each.value for outcome in found for each in outcome.findings}
    assert values["marks of the other job"] == 0
    assert values["paused"] >= 0.4


def test_a_job_that_crashes_keeps_what_it_found(tmp_path):
    assert notes(outcomes(tmp_path, [planted("crashes"), planted("good"), planted("beyond")])) == {
        "crashes": {"before the crash": "", "remaining cases": "killed by SIGABRT: out of memory"},
        "good": {"good": ""},
        "beyond": {"too slow": ""},
    }


@pytest.mark.parametrize(("is_alone", "seconds"), [(False, 2), (True, 100)])
def test_a_job_that_hangs_is_stopped_with_its_children(is_alone, seconds, tmp_path):
    file = tmp_path / "pid"
    found = notes(outcomes(tmp_path, [planted("hangs", str(file), is_alone, seconds=seconds), planted("good")]))
    assert list(found["hangs"]) == ["before it hangs", "remaining cases"]
    assert re.fullmatch(r"stopped after \d+ s", found["hangs"]["remaining cases"])
    assert found["good"] == {"good": ""}
    assert ends(int(file.read_text()))


def test_a_call_ends_in_time_and_starts_no_job_that_cannot(tmp_path):
    queue = [planted("good", seconds=50), planted("hangs", str(tmp_path / "pid"), False, seconds=1)]
    found = notes(outcomes(tmp_path, queue, 2.0, patience=100))
    assert list(found) == ["hangs"]
    assert found["hangs"]["remaining cases"] == scheduler.OUT_OF_TIME


def test_large_jobs_take_turns(tmp_path):
    found = outcomes(tmp_path, [planted("occupies", str(tmp_path / "memory"), gigabytes=size) for size in (6, 6, 20)])
    assert [[each.case for each in outcome.findings] for outcome in found] == [["alone"]] * 3


@pytest.fixture
def call(tmp_path, monkeypatch, capsys):
    """Return a function that calls the queue with planted jobs, and returns its status and the jobs that ran."""
    monkeypatch.setattr(jobs, "queue", lambda _: [planted("good"), planted("beyond"), planted("crashes")])
    monkeypatch.setattr(program.signal, "signal", lambda *_: None)
    monkeypatch.setattr(store, "FILE", tmp_path / "stored.csv")

    def call(folder, *flags, platform="gpu"):
        monkeypatch.setattr(jobs, "DEVICE", planted("device", platform) if platform else planted("crashes"))
        status = program.main([str(tmp_path / folder), *flags])
        return status, set(re.findall(r"^(\w+) \(\d+ s\)$", capsys.readouterr().out, re.MULTILINE)) - {"device"}

    return call


def test_only_jobs_without_a_result_are_due(call, tmp_path):
    assert call("first") == (1, {"good", "beyond", "crashes"})
    assert call("first") == (1, {"crashes"})
    assert call("first", "--only", "g*") == (0, {"good"})
    for _ in range(2):
        store.merge(tmp_path / "first" / archive.NAME)
    assert [
        (line["job"], line["value"], line["device"], line["versions"], line["commit"]) for line in store.read()
    ] == [
        ("beyond", "3", "a card", "jax 1", "abc"),
        ("good", "1", "a card", "jax 1", "abc"),
    ]
    assert call("second") == (1, {"crashes"})


def test_a_rehearsal_is_never_stored(call, tmp_path):
    call("out", "--only", "good", platform="cpu")
    with pytest.raises(ValueError, match="rehearsal"):
        store.merge(tmp_path / "out" / archive.NAME)
    assert store.read() == []
    with pytest.raises(SystemExit):  # nor does it share an archive with an accelerator
        call("out")


def test_without_a_device_no_other_job_runs(call):
    assert call("out", platform=None) == (1, {"crashes"})


def test_a_pattern_that_matches_no_job_is_refused(call, capsys):
    with pytest.raises(SystemExit):
        call("out", "--only", "bad*")
    assert "'bad*'" in capsys.readouterr().err


def test_an_archive_stays_small(tmp_path, monkeypatch):
    monkeypatch.setattr(archive, "MAX_BYTES", 10_000)
    (tmp_path / "kept").mkdir()
    for name, size in {"log.txt": 10, "kept/large": 20_000, "kept/small": 100}.items():
        (tmp_path / name).write_bytes(os.urandom(size))
    results = archive.Archive(tmp_path, {})
    results.add(scheduler.Outcome("a: job", [], 1.0, tmp_path))
    assert set(archive.read(results.path)[1]) == {"a_job/log.txt", "a_job/small"}


def test_a_form_with_another_result_is_noticed():
    def sample(work, *moved):
        return Finding(samples.SAMPLE, details={"work": work, "moved": moved})

    earlier = {name: {"findings": [sample(name, 3, 4)._asdict()]} for name in ("other work", "work")}
    [same] = samples.compare("new", [sample("work", 3, 4.5)], earlier)
    [lost] = samples.compare("new", [sample("work", 3, 0)], earlier)
    assert (same.value, same.is_met, same.note, lost.is_met) == (0.1, True, "work", False)


def test_jobs_have_names_of_their_own_and_stand_in_the_order_of_their_value():
    names = [job.name for job in jobs.queue("full")]
    assert len({archive.folder_of(name) for name in names}) == len(names)
    kinds = list(dict.fromkeys(name.partition(":")[0] for name in names))
    assert (kinds[:3], kinds[-1]) == (["right", "race", "row"], "paper")


def test_a_pace_leaves_out_compiling_and_warming_up(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(time, "perf_counter", lambda: now[0])

    def train(watch):
        for now[0], steps in [(100, 1), (150, 5), (150.5, 9), (151, 15), (152, 16), (153, 25), (162, 35), (999, 99)]:
            watch(steps)

    pace = timing.Pace(seconds=1).of(train)
    assert (pace.compile_seconds, pace.rounds, pace.seconds_per_step) == (100, [0.1, 0.2, 0.9], 0.2)
    with pytest.raises(ValueError, match="not timed"):
        timing.Pace().seconds_per_step  # noqa: B018


def test_the_table_of_rows_has_the_floor_and_takes_seeds_in_turn():
    row = rows.LENET._replace(seeds=16)
    values = {
        (f"row: {row.name}", "a step"): 8,
        (f"row: {row.name}", "compiling"): 20,
        (f"floor: {row.as_one_model().name}", "a step"): 3,
        ("floor: copy", "a copy"): 2,
        ("floor: copy", row.name): 1e6,
        (f"PyTorch: {rows.LENET.name}: in turn, eager", "a step"): 5,
        (f"PyTorch: {row.name}: vmap, compiled", "a step"): 16,
    }
    lines = [{"device": "card", "job": job, "case": case, "value": str(value)} for (job, case), value in values.items()]
    page = tables.fill("<!-- accelerator, rows: begin -->\nold<!-- accelerator, rows: end -->", lines)
    assert f"| {row.name} | 8 | 2.00 | 0.10 | – | 0.50 | 20 |" in page
    assert "old" not in page


def test_the_manual_has_the_tables_of_the_stored_results():
    assert store.page() == (pack.ROOT / store.PAGE).read_text(encoding="utf-8"), (
        "run `python -m tools.accelerator.store`"
    )


@pytest.mark.usefixtures("as_users_run")
def test_bench_times_a_row_against_its_floor(tmp_path):
    file = tmp_path / "rows.json"
    assert exit_status("bench", "--rows", "100 × 50, 16", "--rounds", 1, "--json", file) == 0
    [row] = json.loads(file.read_bytes())["accelerator"]
    assert (row["name"], row["size"]) == ("LeNet, FedAvg, 4 × 2, 2 seeds", "small")
    assert row["ratio"] == pytest.approx(row["step_ms"] / row["floor_ms"])
    assert exit_status("bench", "--rows", "no such row") == exit_status("bench", "--rows", "--peers") == 2
