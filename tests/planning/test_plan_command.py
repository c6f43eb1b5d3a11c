"""The inputs and the output of `elastic-jax plan`. Unused inputs are named, and all that was assumed is printed."""

import dataclasses
import itertools
import json
import re
from pathlib import Path

import documented
import numpy as np
import pytest
from commands import exit_status
from matplotlib import pyplot as plt
from wording import says

from elastic_jax import clocks, figures, links, planning
from elastic_jax.cli import _plan_assumptions, _plan_methods, plan as plan_command
from elastic_jax.cli.plan import Plan
from elastic_jax.planning import Row, SmallestPeriod, ToLoss

pytestmark = pytest.mark.slow


NCCL = """#  Rank  0 Group  0 Pid 1 on a device  0
#  Rank  1 Group  0 Pid 2 on a device  1
#  size  count  type  redop  root  time  algbw  busbw #wrong
   1000    250  float   sum    -1  21.0   0.05   0.05  0
   1000000  250000  float   sum    -1  1020.0   0.98   0.98  0
   100000000  25000000  float   sum    -1  100020   1.00   1.00  0
"""
CURVES = {("synchronous_sgd", 1): 100, ("local_sgd", 2): 110, ("local_sgd", 8): 150, ("outer_optimizer_sgd", 50): 200}
RUNS = {
    "sync": "synchronous_sgd",
    "short": "outer_optimizer_sgd --set period=2",
    "long": "outer_optimizer_sgd --set period=8 compressor=top_k(0.01)",
}


@pytest.fixture(scope="module")
def inputs_folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plan")
    for name, slowest in (("steps", 100), ("slow", 300)):
        times = "".join(f"{rank},{slowest if rank == 2 else 100}\n" for rank in range(4))
        (folder / f"{name}.csv").write_text(f"rank,step_time_ms\n{times}")
    for name, factor in (("curves", 1), ("other_curves", 2)):
        lines = [f"{a},{h},{k * factor * steps},{3 - k / 10}" for (a, h), steps in CURVES.items() for k in range(21)]
        (folder / f"{name}.csv").write_text("\n".join(["algorithm,period,steps,loss", *lines]))
    (folder / "with_default.csv").write_text((folder / "curves.csv").read_text().replace("_sgd,50,", "_sgd,4,"))
    (folder / "nccl.txt").write_text(NCCL)
    (folder / "model.py").write_text("import jax.numpy as jnp\ndef init(key):\n    return jnp.zeros(5000)\n")
    return folder


@pytest.fixture(scope="module")
def runs(inputs_folder):
    common = "--problem quadratic --num-workers 4 --num-steps 40 --measure-every 1"
    for name, method in RUNS.items():
        assert exit_status(*f"train {common} --run-dir {inputs_folder / name} --algorithm {method}".split()) == 0


@pytest.fixture(autouse=True)
def _in_folder(inputs_folder, monkeypatch):
    monkeypatch.chdir(inputs_folder)


@pytest.fixture
def plan(capsys, monkeypatch):
    """Return a function that runs the command without drawing, and returns its lines and its record."""
    monkeypatch.setattr(planning, "draw", lambda *_: None)
    monkeypatch.setattr(figures, "save_twice", lambda *_: [])

    def run(flags):
        capsys.readouterr()
        status = exit_status("plan", "--json", "plan.json", *flags.split())
        printed = capsys.readouterr()
        assert status == 0, printed.err
        return printed.out.splitlines(), json.loads(Path("plan.json").read_text())

    return run


# An input without an effect gives a warning.

VALUES = {
    "num_parameters": "2M",
    "model": "./model.py",
    "algorithm": "data_parallel_sgd,outer_optimizer_sgd",
    "runs": (Path("short"), Path("long")),
    "curves": Path("other_curves.csv"),
    "loss": 2.5,
    "bandwidth": "10Gbit",
    "latency": "5us",
    "link": "link(1ms, 3Gbit)",
    "calibrate": Path("nccl.txt"),
    "step_times": Path("slow.csv"),
    "step_seconds": "250ms",
    "num_workers": 6,
    "period": "2",
    "set": ("first_exchange=1",),
    "bits_per_number": 16,
    "buffer_bytes": "4MiB",
    "compute_share": "90%",
    "num_steps": "1k",
}
CLUSTER = {"num_parameters": 10**6, "step_seconds": 0.1, "num_workers": 4}
STARTS = {
    "without a period": {"algorithm": "synchronous_sgd", "bandwidth": 1e9},
    "without a link": {"algorithm": "local_sgd,synchronous_sgd"},
    "curves": {"curves": Path("curves.csv"), "bandwidth": 1e9},
    "runs": {"runs": tuple(map(Path, RUNS)), "bandwidth": 1e9},
    "a run without a period": {"runs": (Path("sync"),)},
}
INSTEAD = {
    "model": ["num_parameters"],
    "step_times": ["step_seconds"],
    "link": ["bandwidth"],
    "calibrate": ["bandwidth"],
    "runs": ["algorithm", "curves"],
    "algorithm": ["runs"],
    "curves": ["runs"],
}
"""{flag: the flags of a start that it replaces}."""


def test_the_law_knows_all_flags():
    assert {field.name for field in dataclasses.fields(Plan)} == {*VALUES, "figure", "json"}


@pytest.fixture
def effect(monkeypatch):
    """Return a function that returns all that reaches the simulation and the decision; None after a refusal.

    It replaces the simulation, and keeps only what a variant can use.
    """

    def rows(name, periods, *, bound, buffer_bytes, link, clock, num_workers, **settings):
        takes = _plan_methods.arguments_of(name)
        used = {argument: value for argument, value in bound.items() if argument in takes}
        buffers = buffer_bytes * np.isfinite(link.bandwidth) * ("period" not in takes)
        rest = repr((used, buffers, link, clock.means(num_workers), settings))
        chosen = (periods or [used.get("period", 4)]) if "period" in takes else [1]
        return [Row(name, period, 1.0, 1.0, 1.0, 1.0, 0.0, None, remarks=(rest,)) for period in chosen]

    def of_variants(variants, *, periods, **settings):
        return [row for name in variants for row in rows(name, periods.get(name), **settings)]

    def of_runs(runs, **settings):
        recorded = [stored.config["arguments"] for stored in runs]
        return [row for each in recorded for row in rows(each["variant"], [each.get("period")], **settings)]

    monkeypatch.setattr(planning, "plan", of_variants)
    monkeypatch.setattr(planning, "plan_runs", of_runs)
    for name in ("period_for", "period_for_run"):
        monkeypatch.setattr(planning, name, lambda share, *_, **__: SmallestPeriod(round(100 * share), None))
    known = {}

    def of(given):
        key = repr(sorted(given.items()))
        if key not in known:
            try:
                inputs = Plan(**given).inputs()
                methods = _plan_methods.predict(inputs)
                unused = list(_plan_assumptions.unused_input_warnings(inputs, methods))
                known[key] = repr((methods, inputs.num_steps if methods.to_loss is None else None, unused))
            except ValueError:
                known[key] = None
        return known[key]

    return of


def ignored(start, effect):
    """Yield (flag, other flag) if the first is accepted with the second, and changes nothing, not even a warning."""

    def given(*names):
        replaced = [other for name in names for other in INSTEAD.get(name, ())]
        kept = {name: value for name, value in {**CLUSTER, **start}.items() if name not in replaced}
        return kept | {name: VALUES[name] for name in names}

    for flag, other in itertools.product(VALUES, repeat=2):
        before, after = effect(given(*{other} - {flag})), effect(given(other, flag))
        if after is not None and after == before:
            yield flag, other


@pytest.mark.usefixtures("runs")
@pytest.mark.parametrize("start", STARTS.values(), ids=STARTS)
def test_each_flag_has_an_effect_with_each_other_or_is_named(start, effect):
    assert effect({**CLUSTER, **start}) is not None
    assert list(ignored(start, effect)) == []


@pytest.mark.usefixtures("runs")
def test_an_ignored_flag_is_noticed(effect, monkeypatch):
    """Negative control."""
    monkeypatch.setattr(plan_command, "EXCLUSIVE", ())
    monkeypatch.setattr(_plan_assumptions, "unused_input_warnings", lambda *_: ())
    assert {("latency", "link"), ("num_steps", "curves")} <= set(ignored(STARTS["without a link"], effect))


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--algorithm local_sgd --compute-share 90", "--compute-share = 90.0 "),
        ("--curves curves.csv --period 3", "curve for local_sgd with period 3"),
        ("--curves curves.csv --period 50 --algorithm local_sgd,outer_optimizer_sgd", "a curve for local_sgd with"),
        ("--algorithm local_sgd --set overlap=2", "--set: … = 'overlap'"),
        ("--algorithm local_sgd --period 1,024", "--period '1,024' cannot be read"),
        ("--algorithm local_sgd --bandwidth 10G", "--bandwidth = '10G' cannot be read"),
        ("--algorithm local_sgd --link 10Gbit", "--link = '10Gbit'"),
    ],
)
def test_the_reason_for_a_refusal_is_named(capsys, flags, message):
    assert exit_status(*f"plan --num-parameters 1M --step-seconds 1 --num-workers 4 {flags}".split()) == 2
    assert says(capsys.readouterr().err, message)


@pytest.mark.parametrize(
    ("flags", "unused", "message"),
    [
        ("--algorithm local_sgd", "--loss 1", "--loss has no effect"),
        ("--curves curves.csv --period 2", "--num-steps 1k", "--num-steps has no effect"),
        ("--algorithm synchronous_sgd", "--period 8", "--period 8 … no effect, … synchronous_sgd"),
        ("--curves curves.csv --algorithm synchronous_sgd", "--period 3", "--period 3 has no effect"),
        ("--curves with_default.csv --algorithm local_sgd,outer_optimizer_sgd --period 2", "", "on outer_optimizer"),
        ("--algorithm synchronous_sgd", "--compute-share 0.5", "--compute-share has no effect"),
        ("--algorithm local_sgd --period 8", "--set period=4", "--set period=... has no effect"),
        ("--curves curves.csv --period 8", "--set period=2", "--set period=... has no effect"),
        ("--algorithm k_async_sgd", "--set clock=constant(2)", "give --step-times or --step-seconds"),
        ("--algorithm local_sgd", "--set period=2 period=4", "--set has period twice"),
        ("--algorithm local_sgd --bandwidth 1e9", "--buffer-bytes 8", "local_sgd … synchronous variant"),
        ("--algorithm synchronous_sgd", "--buffer-bytes 8", "link with unlimited"),
    ],
)
def test_an_input_without_an_effect_gives_a_warning_and_the_same_plan(plan, flags, unused, message):
    """Scripts give all methods the same flags, and released versions ran them."""
    flags = f"--num-parameters 1M --step-seconds 1 --num-workers 4 {flags}"
    lines, record = plan(f"{flags} {unused}")
    [warning] = [each for each in record["warnings"] if says(each, message)]
    assert f"warning: {warning}" in lines
    without = plan(flags)[1]
    assert [row | {"remarks": []} for row in record["rows"]] == [row | {"remarks": []} for row in without["rows"]]
    assert record["decision"] == without["decision"]


def test_of_a_repeated_list_all_values_count(plan):
    _, record = plan("--num-parameters 1M --step-seconds 1 --num-workers 4 --algorithm local_sgd --period 2 --period 8")
    assert sorted(row["period"] for row in record["rows"]) == [2, 8]


@pytest.mark.usefixtures("runs")
def test_runs_are_selected_by_period_and_keep_their_arguments(plan):
    flags = f"--runs {' '.join(RUNS)} --num-parameters 10M --step-seconds 1s --link link(0,1Gbit)"
    lines, record = plan(f"{flags} --compute-share 90% --buffer-bytes 1MB --set first_exchange=1")
    averaging = 1.5 * 32 * 1e7 / 1e9
    assert [row["smallest_period"] for row in record["rows"]] == [None, np.ceil(9 * averaging), 1]
    assert record["rows"][0]["seconds_per_step"] == pytest.approx(1 + averaging + 8e6 / 1e9, rel=1e-4)
    assert (record["num_workers"], record["decision"]["num_steps"]) == (4, None)
    assert "to a loss of" in lines[-1]
    assert [row["name"] for row in plan(f"{flags} --period 2")[1]["rows"]] == ["sync", "short"]
    for periods, names in (("2,3", ["sync", "short"]), ("3", list(RUNS))):
        record = plan(f"{flags} --period {periods}")[1]
        assert [row["name"] for row in record["rows"]] == names
        assert any(says(each, "--period 3 … no effect, … no run") for each in record["warnings"])


# Units, assumptions and warnings.


def test_flags_with_units_equal_those_with_numbers():
    common = {"algorithm": "synchronous_sgd", "num_workers": 4}
    names = ("num_parameters", "bandwidth", "latency", "step_seconds", "buffer_bytes", "compute_share", "num_steps")
    written, plain = (
        Plan(**common, **dict(zip(names, values, strict=True))).inputs()
        for values in (
            ("7B", "1.5GB/s", "5us", "250ms", "4MiB", "90%", "1e6"),
            (7 * 10**9, 1.2e10, 5e-6, 0.25, 2**22, 0.9, 10**6),
        )
    )
    assert written._replace(clock=written.clock.means(1).item(), typed=plain.typed) == plain._replace(clock=0.25)


@pytest.mark.parametrize(
    ("flags", "warned", "limit"),
    [
        ("--bandwidth 1Gbit", [], "the link"),
        ("--bandwidth 400Gbit --num-workers 256", [r"assumed latency.* 3.8 ms"], "the latency"),
        ("--link groups(link(1us,1Tbit),over_tcp(400Gbit),2) --num-workers 256", ["assumed latency"], "the latency"),
        ("--bandwidth 400Gbit --num-workers 256 --latency 1ms", ["assumed ring decides .* 510 hops"], "the latency"),
        ("--bandwidth 400Gbit --num-workers 256 --latency 5us", [], "computing"),
        ("--bandwidth 10", [r"bandwidth.* 10 bit/s.*implausible", "loss of throughput"], "the link"),
        ("--bandwidth 1Gbit --latency 5", [r"--latency .* 5 s"], "the latency"),
        ("--bandwidth 1Gbit --latency 5s --step-seconds 250s", [], "computing"),
        ("--link link(1e9,1e-3)", ["--link gives a bandwidth", "--link gives a latency"], "the link"),
        ("--bandwidth 1Gbit --step-seconds 250", ["--step-seconds gives 250 s"], "computing"),
        ("--bandwidth 1Gbit --latency 0 --num-parameters 7", ["--num-parameters 7 is implausibly few"], "computing"),
        ("--bandwidth 1Gbit --algorithm power_sgd", [r"power_sgd: .*one vector"], "the link"),
        ("", [r"messages .*no time"], "computing"),
        ("--calibrate nccl.txt", [r"one machine.* 2 ranks"], "the link"),
    ],
)
def test_warnings_name_what_is_implausible_or_decides_and_nothing_else(plan, flags, warned, limit):
    usual = "--algorithm synchronous_sgd --num-parameters 124M --step-seconds 0.1 --num-workers 4"
    lines, record = plan(f"{usual} {flags}")
    assert len(record["warnings"]) == len(warned), record["warnings"]
    assert all(re.search(pattern, text) for pattern, text in zip(warned, record["warnings"], strict=True))
    assert [line.removeprefix("warning: ") for line in lines if line.startswith("warning")] == record["warnings"]
    assert all(f"  {each['text']}" in lines for each in record["assumed"])
    assert lines[-1] == record["decision"]["sentence"]
    assert f"limited by {limit}" in lines[-1]
    assert documented.lacking("plan", record) == []


def test_the_printed_constants_give_the_printed_time(plan):
    flags = "--algorithm local_sgd --num-parameters 1M --step-seconds 0.1 --num-workers 8 --bandwidth 100Mbit"
    record = plan(flags)[1]
    assumed = {each["name"]: each["value"] for each in record["assumed"]}
    assert (assumed["all_reduce"], assumed["num_layers"], assumed["step_time_spread"]) == ("ring", 1, 0)
    sending = 14 / 8 * 1e6 * assumed["bits_per_number"] / (1e8 * (1 - assumed["lost_throughput"]))
    step = 0.1 + (14 * assumed["latency"] + sending) / assumed["period"]
    assert record["decision"]["seconds"] == pytest.approx(assumed["num_steps"] * step, rel=1e-4)
    given = plan(f"{flags} --latency 1ms --period 2 --bits-per-number 16 --num-steps 10")[1]["assumed"]
    assert not {"latency", "period", "bits_per_number", "num_steps"} & {each["name"] for each in given}


def test_a_calibration_says_how_well_it_fits(plan):
    lines, record = plan("--algorithm synchronous_sgd --num-parameters 25M --step-seconds 0.1 --calibrate nccl.txt")
    assert record["rows"][0]["seconds_per_step"] == pytest.approx(0.1 + 0.100020, rel=1e-4)
    assert says(lines[2], "3 all-reduces … 1 kB to 100 MB … 2 workers; … 0.0%")


# The decision.


def test_a_slow_rank_is_named_and_none_has_its_reason(plan):
    flags = "--step-times slow.csv --num-parameters 1M --bandwidth 100Gbit --latency 0 --compute-share 0.9"
    lines, record = plan(f"--algorithm local_sgd {flags} --num-steps 1M")
    assert re.search(r"takes 3.47 days for 1,000,000 gradients .* limited by rank 2 \(.* 50% ", lines[-1])
    assert record["smallest_periods"] == {"local_sgd": None}
    assert f"none for local_sgd, since {record['rows'][0]['why_no_period']}" in lines


def test_an_asynchronous_method_does_not_win_by_its_small_steps():
    cluster = {"num_workers": 8, "num_parameters": 10**6, "clock": clocks.constant(0.1), "link": links.link(0, 1e9)}
    server, local = rows = planning.plan(["parameter_server_sgd", "local_sgd"], periods=(8,), **cluster)
    assert server.seconds_per_step < local.seconds_per_step
    assert planning.decide(rows).fastest == local.label


def row(name, seconds, **fields):
    return Row(name, 1, seconds, seconds, 0.9, 1.0, 0.0, None, name)._replace(**fields)


def test_times_that_the_simulation_cannot_tell_apart_are_tied():
    rows = [row("a", 1.02, standard_error=0.02), row("b", 1.0, standard_error=0.02), row("c", 1.2)]
    assert says(
        str(planning.decide(rows, num_steps=36_000)),
        "fastest is b, … 10 hours … 36,000 gradients … tied … with a; … computing (90%",
    )
    assert planning.decide([each._replace(standard_error=0.0) for each in rows]).ties == ()
    assert "is run (a), with less than 0.001 hours (1.02 seconds)" in str(
        planning.decide(rows[::2], num_steps=1, names=["run", "other"])
    )
    assert "0.0343 hours (2.06 minutes)" in str(planning.decide([row("a", 1.2345)], num_steps=100))
    assert "0.034 hours (2.1 minutes)" in str(planning.decide([row("a", 1.2345, standard_error=0.1)], num_steps=100))


def test_a_decision_by_a_loss_is_marked_if_it_is_rough_and_none_has_its_reason():
    rows, lost = [row("a", 1.0), row("b", 360.0)], ToLoss(2.0, None, None, reason="diverged at step 7")
    decision = planning.decide(rows, [lost, ToLoss(2.0, 93.0, 93 * 360.0, between=(0, 100))])
    assert (decision.fastest, decision.is_rough) == ("b", True)
    assert says(decision.sentence, "≈9.3 hours (rough: … 0 and 10 hours) … loss of 2")
    decision = planning.decide(rows, [lost, lost])
    assert decision.fastest is None
    assert says(decision.sentence, "None … loss of 2: a diverged … 7; b")


# The figure.


def test_no_curve_hides_another_and_all_names_are_on_the_figure():
    def shares(number):
        return 1 / (1 + 10 ** (8 + number // 2 / 5) / planning.BANDWIDTHS)

    rows = [row("same", 1.0, shares=shares(number)) for number in range(20)]
    with figures.paper():
        figure = planning.draw(rows, links.link(0.0, 1e9))
        figure.canvas.draw()
    curves = [line for line in figure.axes[0].lines if len(line.get_ydata()) > 2]
    labels = [text.get_text() for text in figure.legends[0].get_texts()]
    legend, axis = figure.legends[0].get_window_extent(), figure.axes[0].get_window_extent()
    plt.close(figure)
    assert labels == [f"same ({number})\n= same ({number + 1})" for number in range(1, 21, 2)]
    assert len({(line.get_color(), line.get_marker()) for line in curves}) == len(curves) == 10
    assert figure.bbox.contains(*legend.min)
    assert not legend.overlaps(axis)
    assert axis.height > 2 * figure.dpi
