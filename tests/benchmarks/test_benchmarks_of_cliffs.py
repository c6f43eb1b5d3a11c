"""`bench --cliffs` measures the jobs that it names, in turn, and reports them. No test asserts a measured time."""

import json
import time

import documented
import pytest
from commands import exit_status

from elastic_jax import run
from elastic_jax.benchmarks import _cliffs, grid, rates
from elastic_jax.cli import _benchmarks

pytestmark = pytest.mark.slow


def shrunk(case):
    """Return the case with few workers, examples, parameters and steps."""
    job = case.job
    widths = (4,) if len(job.widths) == 1 else (4, 4, 10)
    job = job._replace(num_workers=min(job.num_workers, 12), widths=widths, chunk=2, batch_size=2, num_examples=200)
    return case._replace(job=job)


def given(name, values, limit=2, most_rounds=99, order=None):
    """Return a case whose two jobs, with 8 and with 1 workers, measure these values one after the other."""
    values = iter(values)

    def prepare(job):
        def measure():
            if order is not None:
                order.append(job.num_workers)
            if isinstance(value := next(values), BaseException):
                raise value
            return value

        return measure

    meter = _cliffs.Meter(prepare, "ms", most_rounds)
    return _cliffs.Case(name, "one worker", limit, meter, _cliffs.Job(), {"num_workers": 1})


def bench(tmp_path, *flags):
    """Return the exit status and the record of the command."""
    status = exit_status("bench", *flags, "--json", tmp_path / "bench.json")
    return status, json.loads((tmp_path / "bench.json").read_text())


def test_cases_have_their_own_names_and_compare_different_jobs():
    assert len({case.name for case in _cliffs.CASES}) == len(_cliffs.CASES)
    assert all(case.job._replace(**case.changes) != case.job for case in _cliffs.CASES)


def test_a_chunk_has_whole_periods():
    """Otherwise the exchanges would be counted too often or too rarely."""
    assert all(case.job.chunk % case.job.arguments.get("period", 1) == 0 for case in _cliffs.CASES)


@pytest.mark.parametrize("case", _cliffs.CASES, ids=lambda case: case.name)
def test_every_case_can_be_measured(case):
    row = _cliffs.measure(shrunk(case), 1)
    assert row.value > 0
    assert row.baseline > 0


def test_the_record_of_small_cases(tmp_path, monkeypatch):
    monkeypatch.setattr(_cliffs, "CASES", [shrunk(case) for case in _cliffs.CASES])
    words = "metric", "data.batches: `federated", "AdaSync", "Dirichlet(0.01)", "peak memory"
    status, record = bench(tmp_path, "--cliffs", *words, "--rounds", 1)
    assert record["failures"] == []
    assert documented.lacking("bench --cliffs", record) == []
    assert sorted(row["unit"] for row in record["cliffs"]) == ["MB", "MB", "ms", "ms", "ms", "ms"]
    assert status == any(row["value"] / row["baseline"] > row["limit"] for row in record["cliffs"])


def test_jobs_are_measured_in_turn_and_their_medians_compared():
    order = []
    row = _cliffs.measure(given("a", [90, 1, 6, 2, 5, 70], limit=3, most_rounds=3, order=order), 5)
    assert order == [8, 1] * 3
    assert row == _cliffs.Row("a", "one worker", 6, 2, "ms", 3, 3, True)


@pytest.mark.parametrize("seeds", [None, 4])
def test_a_step_is_timed_for_one_seed_without_the_first_chunk(monkeypatch, seeds):
    """Compiling takes a minute, and a step of one seed 3 ms."""
    now = [0.0]

    def pretend(*_, num_steps, chunk, watch, seeds, **__):
        now[0] += 60
        for done in range(chunk, num_steps + 1, chunk):
            now[0] += 0.003 * chunk * (seeds or 1)
            watch(done, {})

    monkeypatch.setattr(time, "perf_counter", lambda: now[0])
    monkeypatch.setattr(run, "run", pretend)
    assert _cliffs.STEP.prepare(_cliffs.Job(widths=(4,), seeds=seeds))() == pytest.approx(3)


def test_words_choose_cases_and_only_the_section_is_written(tmp_path, monkeypatch):
    page = tmp_path / "bench.md"
    page.write_text("# Benchmarks\n\nOthers.\n")
    for words, status, names in (((), 1, ["Low: a", "High: b"]), (("low",), 0, ["Low: a"])):
        monkeypatch.setattr(_cliffs, "CASES", [given("Low: a", [2345, 2000]), given("High: b", [5, 2])])
        found, record = bench(tmp_path, "--cliffs", *words, "--rounds", 1, "--markdown", page)
        assert (found, [row["name"] for row in record["cliffs"]]) == (status, names)
        assert page.read_text().startswith("# Benchmarks\n\nOthers.\n")
        assert page.read_text().count("| Low: a | one worker | 2,340 / 2,000 ms | 1.17 | 2 | yes |") == 1
        assert ("| High: b | one worker | 5 / 2 ms | 2.50 | 2 | NO |" in page.read_text()) == (not words)
    assert "--cliffs low --markdown" in _benchmarks.read_parts(page)["cliffs"]


@pytest.mark.parametrize(
    ("flags", "message"),
    [(["seeds", "sedes"], "--cliffs = 'sedes'"), (["--peers"], "given with --peers")],
)
def test_wrong_flags_are_refused_before_anything_is_measured(capsys, flags, message):
    assert exit_status("bench", "--cliffs", *flags) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(("error", "names"), [(RuntimeError("no memory"), ["a", "c"]), (KeyboardInterrupt(), ["a"])])
def test_results_survive_a_failing_case_and_an_interruption(tmp_path, monkeypatch, error, names):
    monkeypatch.setattr(_cliffs, "CASES", [given("a", [1, 1]), given("b", [error]), given("c", [1, 1])])
    status, record = bench(tmp_path, "--cliffs", "--rounds", 1)
    assert (status, [row["name"] for row in record["cliffs"]]) == (1, names)
    assert [failure["case"][0] for failure in record["failures"]] == ["b"]


@pytest.mark.parametrize(("flags", "status", "names"), [((), 1, ["high"]), (("--no-rates",), 0, [])])
def test_a_plain_benchmark_includes_them(tmp_path, monkeypatch, flags, status, names):
    monkeypatch.setattr(grid, "measure", lambda *_, **__: grid.Row("a", "p", 4, "cpu", 1, 1, 1, 1, 4, 1, 8, 8, None))
    monkeypatch.setattr(rates, "all_rates", lambda _: [])
    monkeypatch.setattr(_cliffs, "CASES", [given("high", [5, 2])])
    page = tmp_path / "bench.md"
    found, record = bench(tmp_path, "--num-devices", 1, "--no-relaxed", "--rounds", 1, "--markdown", page, *flags)
    assert (found, [row["name"] for row in record["cliffs"]]) == (status, names)
    assert ("| high |" in page.read_text()) == bool(names)
    assert "| a | p |" in page.read_text()
