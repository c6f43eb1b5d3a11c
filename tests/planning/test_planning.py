"""The planner: predictions without training, against measured runs and closed forms."""

import json
import re

import jax
import numpy as np
import pytest
from commands import exit_status
from wording import says

from elastic_jax import algorithms, clocks, compressors, links, metrics, oracles, planning, run, stacked
from elastic_jax.algorithms import local_sgd, outer_optimizer_sgd
from experiments import enough_bandwidth

pytestmark = pytest.mark.slow


NUM_PARAMETERS = 30_846_720
CLOCK = clocks.constant(0.0253)
MEASURED = [  # variant, period, bandwidth, number of steps, seconds per step
    ("synchronous_sgd", 1, 1e9, 95, 1.993915),
    ("synchronous_sgd", 1, 5e9, 95, 0.419882),
    ("outer_optimizer_sgd", 1, 50e6, 10, 38.14586),
    ("outer_optimizer_sgd", 1, 200e6, 30, 8.303373),
    ("outer_optimizer_sgd", 1, 1e9, 90, 1.533196),
    ("outer_optimizer_sgd", 1, 5e9, 90, 0.34403),
    ("outer_optimizer_sgd", 32, 50e6, 140, 1.096032),
    ("outer_optimizer_sgd", 32, 200e6, 140, 0.26205),
    ("outer_optimizer_sgd", 32, 1e9, 140, 0.071239),
    ("outer_optimizer_sgd", 32, 5e9, 140, 0.037431),
]
"""Runs on four machines over TCP; github.com/Adnan082/diloco-measured, commit 07b7885, Apache-2.0."""
FIRST_AVERAGING = 0.41
"""Seconds that the first averaging of a process takes longer; it is among the measured steps where H = 32."""


def one(variant, *, period=None, **changes):
    settings = {"num_workers": 4, "num_parameters": NUM_PARAMETERS, "clock": CLOCK, **changes}
    (row,) = planning.plan([variant], periods=() if period is None else (period,), **settings)
    return row


@pytest.mark.parametrize(("variant", "period", "bandwidth", "num_steps", "seconds"), MEASURED)
def test_predictions_agree_with_measured_runs(variant, period, bandwidth, num_steps, seconds):
    row = one(variant, period=period, link=links.over_tcp(bandwidth), buffer_bytes=50_300_000)
    averaging = (row.seconds_per_step - 0.0253) * period
    in_window = 0.0253 + (num_steps // period * averaging + FIRST_AVERAGING * (period == 32)) / num_steps
    assert in_window == pytest.approx(seconds, rel=0.035)


def test_a_prediction_is_what_a_run_measures():
    oracle = oracles.from_loss(lambda params, batch: ((params - batch) ** 2).sum())
    algorithm, clock, link = (
        local_sgd.build(oracle, num_workers=3, period=4),
        clocks.constant(0.5),
        links.link(1.0, 64.0),
    )
    result = run.run(
        algorithm,
        np.zeros(5, np.float32),
        jax.numpy.zeros((3, 5), np.float32),
        num_steps=40,
        key=jax.random.key(0),
        metrics={"seconds": metrics.total_seconds(1, clock=clock, link=link), "bits": metrics.total_bits(1)},
    )
    row = one("local_sgd", period=4, num_workers=3, num_parameters=5, clock=clock, link=link)
    assert row.seconds_per_step == pytest.approx(result.history["seconds"][1][-1] / 40, rel=1e-6)
    assert row.bits_per_step == result.history["bits"][1][-1] / 40 / 3


def test_the_smallest_period_for_a_share():
    """⌈u A/((1 - u) c)⌉ for constant times."""
    settings = {"num_workers": 4, "num_parameters": NUM_PARAMETERS, "clock": CLOCK, "link": links.link(0.0, 1e9)}
    averaging = 1.5 * 32 * NUM_PARAMETERS / 1e9
    expected = np.ceil(0.5 * averaging / (0.5 * 0.0253))
    assert planning.smallest_period(0.5, "local_sgd", **settings) == expected
    assert planning.smallest_period(0.5, "local_sgd", most=16, **settings) is None
    assert [planning.smallest_period(share, "synchronous_sgd", **settings) for share in (1e-3, 0.5)] == [1, None]


def test_a_share_grows_with_the_bandwidth():
    row = one("local_sgd", link=links.link(0.0, 1e9), has_shares=True)
    assert np.all(np.diff(row.shares) > 0)
    assert np.interp(9, np.log10(planning.BANDWIDTHS), row.shares) == pytest.approx(row.compute_share, rel=1e-5)


def test_stragglers_cost_what_the_slowest_takes_longer():
    row = one("synchronous_sgd", num_workers=8, clock=clocks.exponential(1.0))
    assert row.seconds_per_step == pytest.approx(sum(1 / k for k in range(1, 9)), rel=0.03)
    assert row.straggler_share == pytest.approx(1 - 1 / row.seconds_per_step, abs=1e-3)


def test_a_variant_with_its_own_times_gets_clock_and_link():
    row = one("k_async_sgd", bound={"num_awaited": 2}, clock=clocks.constant(1.0), link=links.link(0.5))
    assert row.seconds_per_step == pytest.approx(1.0)  # two of four workers, which take 1 + 2 · 0.5 s each
    assert row.seconds_per_round == pytest.approx(2.0)


def test_compression_sends_fewer_bits():
    row = one("synchronous_sgd", bound={"compressor": compressors.scaled_sign()}, link=links.link(0.0, 1e9))
    assert row.bits_per_step == compressors.scaled_sign().bits(np.zeros(NUM_PARAMETERS, np.float32))
    assert row.seconds_per_step == pytest.approx(0.0253 + 3 * row.bits_per_step / 1e9, rel=1e-5)
    assert one("synchronous_sgd", bits_per_number=16).bits_per_step == 16 * NUM_PARAMETERS


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"num_parameters": 0}, r"^num_parameters = 0 "),
        ({"bits_per_number": 24}, r"^bits_per_number = 24; it must be 16 or 32"),
        ({"clock": clocks.pareto(0.5)}, r"^clock .*infinite mean"),
        ({"link": 1e9}, r"^link = "),
        ({"bound": {"perod": 3}}, r" = 'perod' .*period"),
        ({"period": 0}, r"^period = 0 "),
    ],
)
def test_wrong_settings_are_named(changes, message):
    with pytest.raises((TypeError, ValueError), match=message):
        one("local_sgd", **changes)


def test_a_time_that_depends_on_gradients_is_refused():
    from elastic_jax import barriers

    with pytest.raises(ValueError, match=r" elastic_scheduling_sgd .*gradients"):
        one("elastic_scheduling_sgd", bound={"barrier": barriers.own_norm_sum(0.5, over="workers")})


@pytest.mark.parametrize("name", algorithms.variants())
def test_no_method_is_faster_than_its_workers_compute(name):
    """In any round of n gradients; messages and waiting only add to it."""
    alone = one(name, num_parameters=100, clock=clocks.constant(1.0))
    linked = one(name, num_parameters=100, clock=clocks.constant(1.0), link=links.link(0.25))
    assert alone.seconds_per_round >= 0.999
    assert 0 < alone.compute_share <= 1
    assert linked.seconds_per_round >= alone.seconds_per_round


# The command.


@pytest.fixture
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "steps.csv").write_text("rank,step_time_ms\n" + "".join(f"{worker},25\n" for worker in range(4)))
    return tmp_path


def test_the_command_writes_rows_and_a_figure(in_folder, capsys):
    flags = "--step-times steps.csv --num-parameters 30846720 --bandwidth 1e9 --latency 1e-3 --json plan.json"
    chosen = "--algorithm local_sgd,synchronous_sgd --period 1,8 --compute-share 0.5"
    assert exit_status(*f"plan {flags} {chosen}".split()) == 0
    record = json.loads((in_folder / "plan.json").read_text())
    found = {(row["algorithm"], row["period"]): row["seconds_per_step"] for row in record["rows"]}
    assert list(found) == [("local_sgd", 1), ("local_sgd", 8), ("synchronous_sgd", 1)]
    assert found["local_sgd", 8] == pytest.approx(0.21083032, rel=1e-5)
    assert record["smallest_periods"] == {"local_sgd": 60}
    assert (in_folder / "plan.png").stat().st_size > 10_000
    assert "not seconds" in " ".join(capsys.readouterr().out.split())


def test_messages_depend_on_the_layers_of_a_model(in_folder):
    source = "import jax.numpy as jnp\ndef init(key):\n    return {'w': jnp.zeros((3, 4)), 'b': jnp.zeros(4)}\n"
    (in_folder / "my_model.py").write_text(source)
    assert planning.count_parameters("./my_model.py") == 16
    cnn = planning.shapes_of("cnn")
    whole, compressed = (one(name, num_parameters=None, params=cnn) for name in ("synchronous_sgd", "power_sgd"))
    assert whole.bits_per_step == 32 * stacked.num_elements(cnn)
    assert compressed.bits_per_step < whole.bits_per_step / 2
    settings = {"num_parameters": None, "params": [np.zeros(1)] * 3, "period": 30, "clock": clocks.constant(0.1)}
    streamed = one(
        "outer_optimizer_sgd", bound={"num_fragments": 3, "overlap": 1}, link=links.link(0.25 / 6), **settings
    )
    assert streamed.seconds_per_step == pytest.approx(0.115, rel=1e-4)
    flags = "--model ./my_model.py --algorithm synchronous_sgd --step-seconds 0.1 --num-workers 4 --json plan.json"
    assert exit_status("plan", *flags.split()) == 0
    assert json.loads((in_folder / "plan.json").read_text())["rows"][0]["bits_per_step"] == 32 * 16


def test_measured_averagings_calibrate_the_link(in_folder):
    def seconds(num_bytes):
        return 6 * 1e-3 + 1.5 * 8 * num_bytes / 2e8

    (in_folder / "one.csv").write_text(f"bytes,seconds\n4000000,{seconds(4e6)}\n")
    (in_folder / "two.csv").write_text("bytes;seconds\n" + "".join(f"{n};{seconds(n)}\n" for n in (1000, 4_000_000)))
    assert links.from_csv("one.csv", num_workers=4, latency=1e-3).bandwidth == pytest.approx(2e8)
    both = links.from_csv("two.csv", num_workers=4)
    assert (both.latency, both.bandwidth) == (pytest.approx(1e-3), pytest.approx(2e8))
    flags = "--step-seconds 0.1 --num-workers 4 --num-parameters 9 --algorithm local_sgd --calibrate two.csv"
    assert exit_status("plan", *flags.split()) == 0


def test_runs_tell_the_steps_to_a_loss(in_folder):
    """Local SGD needs as many steps here, and less time for each."""
    common = "--problem quadratic --num-workers 4 --num-steps 200 --measure-every 1 --step-size 0.1"
    for name, more in (("local_sgd", "--set period=4"), ("synchronous_sgd", "")):
        assert exit_status(*f"train --algorithm {name} {common} --run-dir {name} {more}".split()) == 0
    flags = "--step-times steps.csv --num-parameters 1000000 --bandwidth 1e8 --json plan.json"
    assert exit_status(*f"plan --runs local_sgd synchronous_sgd --loss 1e9 {flags}".split()) == 0
    reached = json.loads((in_folder / "plan.json").read_text())["to_loss"]
    assert [(each["name"], each["steps"]) for each in reached] == [("local_sgd", 0), ("synchronous_sgd", 0)]
    assert exit_status(*f"plan --runs local_sgd synchronous_sgd {flags}".split()) == 0
    record = json.loads((in_folder / "plan.json").read_text())
    assert [row["period"] for row in record["rows"]] == [4, 1]
    for row, reached in zip(record["rows"], record["to_loss"], strict=True):
        assert reached["seconds"] == pytest.approx(reached["steps"] * row["seconds_per_step"])
        assert reached["steps"] > 0
    assert exit_status(*f"plan --runs local_sgd --num-workers 3 {flags}".split()) == 2


@pytest.mark.parametrize("late", [{"first_exchange": 5000}, {"warmup_steps": 5000}])
def test_a_plan_is_about_the_rounds_after_a_long_start(late):
    settings = {"num_workers": 3, "clock": CLOCK, "link": links.link(0.0, 1e6), "num_parameters": 1000}
    usual, after = (one("local_sgd", bound=bound, **settings) for bound in ({}, late))
    assert after.bits_per_step == usual.bits_per_step


def test_a_run_from_python_is_planned_as_its_variant(tmp_path):
    """Its arguments are read from the run folder; a function of the user must be given again."""
    oracle = oracles.from_loss(lambda params, batch: ((params - batch) ** 2).sum())
    settings = {"num_workers": 3, "clock": CLOCK, "link": links.link(0.0, 1e6), "num_parameters": 1000}
    own = {"period": 3, "compressor": compressors.top_k(0.1)}
    algorithm = outer_optimizer_sgd.build(oracle, num_workers=3, **own)
    centres = jax.numpy.zeros((3, 5), np.float32)
    run.run(algorithm, np.zeros(5, np.float32), centres, num_steps=1, key=jax.random.key(0), run_dir=tmp_path / "run")
    stored = run.read(tmp_path / "run")
    assert planning.plan_run(stored, **settings) == one("outer_optimizer_sgd", bound=own, **settings)
    del stored.config["asked"]["arguments"]["first_exchange"]  # as in the record of an earlier version
    assert planning.plan_run(stored, **settings) == one("outer_optimizer_sgd", bound=own, **settings)
    with pytest.raises(ValueError, match=r" 3 workers.* 4"):
        planning.plan_run(stored, **{**settings, "num_workers": 4})
    stored.config["asked"]["arguments"]["compressor"] = {"function": "mine"}
    with pytest.raises(ValueError, match=r"record compressor.*outer_optimizer_sgd .*--set compressor="):
        planning.plan_run(stored, **settings)
    assert planning.plan_run(stored, bound=own, **settings).period == 3
    stored.config["asked"]["arguments"]["variant"] = "mine"
    with pytest.raises(ValueError, match="which variant"):
        planning.plan_run(stored, **settings)


def test_all_methods_in_a_table_of_curves_are_compared(in_folder, capsys):
    """Each has its own period."""
    methods = {"synchronous_sgd": 1, "local_sgd": 8, "outer_optimizer_sgd": 50}
    lines = [f"{name},{period},{steps},{3 - steps / 50}" for name, period in methods.items() for steps in (0, 100)]
    (in_folder / "curves.csv").write_text("\n".join(["algorithm,period,steps,loss", *lines]))
    assert planning.periods_of_curves("curves.csv") == {name: [period] for name, period in methods.items()}
    assert planning.periods_of_curves("curves.csv", ["local_sgd"], [8, 50]) == {"local_sgd": [8, 50]}
    chosen = planning.periods_of_curves("curves.csv", ["local_sgd", "outer_optimizer_sgd"], [8, 50])
    assert chosen == {"local_sgd": [8], "outer_optimizer_sgd": [50]}
    flags = "--step-times steps.csv --num-parameters 1000 --curves curves.csv --json plan.json"
    assert exit_status(*f"plan {flags}".split()) == 0
    rows = json.loads((in_folder / "plan.json").read_text())["rows"]
    assert {row["algorithm"]: row["period"] for row in rows} == methods
    assert says(capsys.readouterr().out, "4 workers, … 25, 25, 25, 25 ms")


def test_a_table_of_curves_tells_the_seconds_to_a_loss(in_folder, capsys):
    """The longer period needs more steps, but not more time."""
    curves = "algorithm;period;steps;loss\n" + "".join(
        f"local_sgd;{period};{steps};{loss}\n"
        for period, steps, loss in ((1, 0, "3,0"), (1, 100, "1,0"), (8, 0, "3,0"), (8, 200, "1,0"))
    )
    (in_folder / "curves.csv").write_text(curves)
    flags = "--step-times steps.csv --num-parameters 30846720 --bandwidth 1e9 --algorithm local_sgd --json plan.json"
    assert exit_status(*f"plan {flags} --period 1,8 --curves curves.csv --loss 2".split()) == 0
    record = json.loads((in_folder / "plan.json").read_text())
    fraction = np.log(3 / 2) / np.log(3 / 1)  # the logarithm is interpolated
    assert [each["steps"] for each in record["to_loss"]] == pytest.approx([100 * fraction, 200 * fraction])
    assert record["to_loss"][0]["seconds"] > record["to_loss"][1]["seconds"]
    assert exit_status(*f"plan {flags} --period 1,8 --curves curves.csv --loss 0.5".split()) == 0
    assert "not reached" in capsys.readouterr().out
    assert exit_status(*f"plan {flags} --period 4 --curves curves.csv".split()) == 2
    assert "curve for local_sgd with period 4" in capsys.readouterr().err
    (in_folder / "curves.csv").write_text(curves + "local_sgd;8;100;0,9\n")
    assert exit_status(*f"plan {flags} --period 8 --curves curves.csv".split()) == 2
    assert "line 6" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--model cnn", "either --num-parameters or --model"),
        ("", "either --step-times FILE or --step-seconds SECONDS"),
        ("--step-seconds 1", "--num-workers is missing"),
        ("--step-seconds 1 --num-workers 4 --bandwidth 1e9 --link link(1)", "--bandwidth and --link are both given"),
        ("--step-seconds 1 --num-workers 4 --period 1,x", "--period '1,x'"),
        ("--step-seconds -1 --num-workers 4", "seconds = -1.0"),
    ],
)
def test_a_missing_or_doubled_flag_is_named(in_folder, capsys, flags, message):
    assert exit_status(*f"plan --num-parameters 9 --algorithm local_sgd {flags}".split()) == 2
    assert re.search(re.escape(message), capsys.readouterr().err)


def test_all_published_bandwidths_are_at_most_one_tried_value_away(tmp_path):
    """120 values of two papers; with 16 bits for each parameter, some are not."""
    results = enough_bandwidth.measure(enough_bandwidth.Config(), tmp_path)
    assert len(results) == 120
    assert np.abs(enough_bandwidth.cells_apart(results)).max() == 1
    with_all_bits = enough_bandwidth.measure(enough_bandwidth.Config(bits_sent=1.0), tmp_path)
    assert np.abs(enough_bandwidth.cells_apart(with_all_bits)).max() == 3
