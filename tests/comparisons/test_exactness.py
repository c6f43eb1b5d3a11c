"""No number is more exact than its data, and a count that is printed was counted."""

import csv
import json
import re
from pathlib import Path

import jax
import numpy as np
import pytest
from commands import exit_status
from rich.console import Console
from wording import pattern, says

from elastic_jax import bands, comparisons, metrics, planning, run, tables
from elastic_jax._metrics import crossings
from elastic_jax.algorithms import local_sgd, synchronous_sgd
from elastic_jax.cli import _to_loss
from elastic_jax.problems import quadratic
from elastic_jax.run import StoredRun, Sweep

T = 400
ALL = np.arange(T)
FALLING = 1 + 9 * np.exp(-ALL / 60)
ROW = planning.Row(*[0.5] * (len(planning.Row._fields) - len(planning.Row._field_defaults)))
"""Half a second a step."""


def stored(values, every=1, *, end=T, metric="objective", **config):
    """Return a run of T steps with the values [T] or [S, T], measured every so many steps until `end`."""
    steps = np.unique(np.append(ALL[::every], T - 1))
    steps = steps[steps < end]
    history = {metric: (steps, np.atleast_2d(values)[:, steps, None])}
    return StoredRun(Path("run"), {"num_steps": T, **config}, history)


def planned(*curves, loss=None):
    return planning.to_loss([ROW] * len(curves), curves, loss)


def printed(*reached):
    console = Console(width=300)
    with console.capture() as captured:
        console.print(_to_loss.report(dict(zip("abcdef", reached, strict=False))))
    return captured.get()


def random_case(seed):
    """Return falling curves [S, T] with a plateau, a sudden drop or a power law, a cadence and a goal."""
    draw = np.random.default_rng(seed)
    scale = 10 ** draw.uniform(0, 2.3)
    shape = [np.exp(-ALL / scale), 1 / (1 + ALL / scale), 1 - np.tanh((ALL - scale) / 5)][seed % 3]
    curves = draw.choice([-1.0, 0.01, 20.0]) + shape * draw.uniform(0.9, 1.1, (draw.choice([1, 3]), 1))
    means = curves.mean(axis=0)
    return curves, int(draw.choice([2, 7, 30, 100, 400])), draw.choice([draw.uniform(means[-1], means[0]), means[-1]])


def violations(seeds):
    """Return the seeds whose steps to a loss are not marked although they are far from the true ones."""
    found = []
    for seed in seeds:
        curves, every, goal = random_case(seed)
        true, coarse = np.flatnonzero(curves.mean(axis=0) <= goal)[0], stored(curves, every)
        (reached,) = planned(coarse, loss=goal)
        (row,) = comparisons.compare({"a": coarse}, reach=[("objective", goal)])
        assert row.reach["objective", goal]["steps"].middle == pytest.approx(reached.steps)
        assert row.rough.get(("objective", goal)) == reached.between
        (of_curve,) = planned(planning.loss_curve(coarse), loss=goal)
        assert (of_curve.steps, of_curve.between) == (pytest.approx(reached.steps), reached.between)
        assert planned(stored(curves), loss=goal)[0].between is None
        if reached.between is not None:
            assert reached.between[0] < true <= reached.between[1]
        elif abs(reached.steps - true) > max(1, 0.25 * true):
            found.append(seed)
    return found


@pytest.mark.parametrize("first", range(0, 120, 20))
def test_steps_to_a_loss_are_near_the_true_ones_or_marked(first):
    """`plan` and `compare` agree, and a run that is measured in every step is never marked."""
    assert violations(range(first, first + 20)) == []


def test_the_law_notices_missing_marks(monkeypatch):
    monkeypatch.setattr(crossings, "ROUGH", 1.0)
    assert violations(range(20))


@pytest.mark.parametrize("seed", range(12))
def test_a_value_after_an_amount_is_that_of_a_near_step_or_marked(seed):
    curves, every, _ = random_case(seed)
    amounts = [("steps", amount) for amount in (3, 40, 150, 330)]
    (row,) = comparisons.compare({"a": stored(curves, every)}, after=amounts)
    means = curves.mean(axis=0)
    for key, band in row.after.items():
        high, low = means[int(0.8 * key[2]) - 1], means[min(T - 1, int(1.25 * key[2]) + 1)]
        assert key in row.rough_after or low - 0.01 * abs(low) <= band.middle <= high + 0.01 * abs(high)


def test_a_rough_number_is_marked_in_every_table(tmp_path):
    coarse = stored(FALLING * [[1.0], [1.01]], 100)
    text = printed(*planned(coarse, loss=5.0))
    assert "≈53 (0 to 100)" in text
    assert "≈27 (0 to 50)" in text
    assert says(text, "warning: a … loss of 5 … steps 0 and 100")
    columns = comparisons.table(comparisons.compare({"a": coarse}, reach=[("objective", 5)], after=[("steps", 50)]))
    assert "| ≈5.2 | ≈53 |" in tables.as_markdown(columns)
    assert "$\\approx 53$" in tables.as_latex(columns)
    (line,) = csv.DictReader(tables.save(columns, tmp_path / "t.csv").read_text().splitlines())
    assert line["steps to objective 5 is rough"] == line["objective after 50 steps is rough"] == "True"


@pytest.mark.parametrize(
    ("config", "remedy"),
    [({"measure_every": 10}, "smaller --measure-every"), ({"measure_every": 1}, "run.run"), (None, "run.run")],
)
def test_the_remedy_is_one_that_the_run_has(config, remedy):
    assert remedy in planned(stored(FALLING, 100, config=config), loss=5.0)[0].remarks[0]


def test_a_curve_that_begins_below_the_loss_does_not_tell_when_it_got_there():
    below, at = planned(([1000], [3.1]), ([1000], [3.2]))
    assert (below.loss, below.steps, below.between) == (3.2, 1000, (0, 1000))
    assert at.between is None
    assert "needs no step" in printed(*planned(stored(FALLING), loss=11.0))


LOST = np.where(ALL < 12, 10 - ALL / 100, np.nan)
SPOILED = {
    "diverged by step 12": stored(LOST),
    "diverged by step 12 in 1 of 3 seeds": stored([FALLING, np.nan_to_num(LOST, nan=np.inf), FALLING]),
    "diverged by step 0": stored(ALL * np.nan),
    "…lower than 10 …step 399": stored(10.0 + ALL),
    "…lower than 9 …step 399": stored(9.0 + abs(ALL - 1)),
    "… 21 of … 400 steps": stored(FALLING, 10, end=30),
    "… 1 of … 400 steps": stored(FALLING, 100, end=30),
    "…neither…objective…loss": stored(FALLING, metric="staleness"),
    "…lower than 101.012 …step 399": stored(100 + FALLING, params=["float32[7] crc32 0"]),
}


@pytest.mark.parametrize("reason", SPOILED)
def test_a_run_without_a_result_does_not_change_the_numbers_of_others(reason):
    sound = [stored(curve, params=["float32[5] crc32 0"]) for curve in (FALLING, FALLING**2 / 10)]
    spoiled, *others = planned(SPOILED[reason], *sound)
    assert others == planned(*sound)
    assert (spoiled.steps, spoiled.seconds) == (None, None)
    assert re.fullmatch(pattern(reason), spoiled.reason)
    assert spoiled.reason in printed(spoiled, *others)


def test_what_was_reached_before_a_divergence_counts():
    (reached,) = planned(stored(LOST), loss=9.95)
    (remark,) = reached.remarks
    assert reached.steps == pytest.approx(5)
    assert says(remark, "reached … diverged … step 12")


def test_gaps_in_a_curve_are_left_out_and_counted(tmp_path):
    lines = [f"local_sgd,1,{point}" for point in ("0,8", "10,NaN", "20,inf", "30,1", "40,nan")]
    (tmp_path / "curves.csv").write_text("\n".join(["algorithm,period,steps,loss", *lines]))
    (curve,) = planning.curves_from_csv(tmp_path / "curves.csv", [ROW._replace(algorithm="local_sgd", period=1)])
    (reached,) = planned(curve, loss=4.0)
    assert (reached.steps, reached.between) == (pytest.approx(10), (0, 30))
    assert says(reached.remarks[0], "not finite … 2 of its 5")


def test_runs_are_planned_by_the_same_metric():
    batches = stored(FALLING, metric="loss")
    both = batches._replace(history=batches.history | stored(FALLING / 2).history)
    first, second = planned(both, batches, loss=3.0)
    assert first.steps == second.steps
    assert "by the loss" in second.remarks[0]


def test_another_problem_is_noticed_by_its_objective_at_the_same_parameters():
    runs = {
        name: stored(factor * FALLING, params=["float32[5] crc32 0"])
        for name, factor in [("a", 2), ("b", 1), ("c", 1.001)]
    }
    other, *usual = comparisons.compare(runs)
    assert says(other.remarks[0], "an objective of 20 … 10")
    assert [row.remarks for row in usual] == [(), ()]


def test_seconds_have_the_range_of_their_band_or_bracket():
    spread = stored(FALLING * [[0.9], [1.0], [1.1]])
    slower, slowest = stored(1.05 * FALLING), stored(2.5 * FALLING)
    reached = planned(spread, slower, slowest, loss=5.0)
    assert reached[0].band[0] < reached[0].steps < reached[1].steps < reached[0].band[1] < reached[2].steps
    assert reached[0].range_of_seconds() == pytest.approx(0.5 * np.array(reached[0].band))
    assert planned(stored(FALLING, 100), loss=5.0)[0].range_of_seconds() == pytest.approx((0, 50))
    assert "warning" not in printed(*reached[1:])


def test_compare_counts_seeds_and_says_which_step_a_value_is_from():
    runs = {"whole": stored([FALLING] * 3, 10), "part": stored(FALLING, 100, end=190)}
    runs["part"].history["loss"] = stored(FALLING, 10, end=190).history["objective"]
    runs["part"].history["total_bits"] = stored(8 * (ALL + 1.0), 100, end=190).history["objective"]
    whole, part = rows = comparisons.compare(runs, after=[("steps", 150)])
    assert (whole.num_seeds, whole.remarks) == (3, ())
    (remark,) = part.remarks
    assert says(remark, "181 of its 400 steps; … objective of step 100")
    assert part.totals["total_bits"] == pytest.approx(8 * 181)
    assert "| ended before | 1 | objective of step 100 |" in tables.as_markdown(comparisons.table(rows))


def test_a_step_without_active_workers_is_no_divergence():
    idle = stored(FALLING)
    idle.history["loss"] = stored(np.where(ALL < 390, FALLING, np.nan)).history["objective"]
    (row,) = comparisons.compare({"a": idle}, ["objective", "loss"])
    assert (row.value.middle, row.remarks, row.undefined) == (FALLING[-1], (), {"loss"})


@pytest.mark.slow
def test_a_divergence_between_measurements_is_recorded(tmp_path):
    """The last measured objective is finite, but is not a result. A start with fewer steps removes the record."""
    problem = quadratic.build(num_workers=2, dim=3)
    given = (synchronous_sgd.build(problem.oracle, num_workers=2, step_size=30.0), np.ones(3, np.float32), problem.data)
    options = {"key": jax.random.key(0), "metrics": {"objective": metrics.objective(problem, 1000)}, "seeds": 2}
    with pytest.raises(run.Diverged) as diverged:
        run.run(*given, num_steps=900, run_dir=tmp_path, **options)
    step, _, seed = run.read(tmp_path).divergence
    assert run.read(tmp_path).divergence == diverged.value.divergence
    (row,) = comparisons.compare({"a": run.read(tmp_path)})
    assert np.isnan(row.value.middle)
    assert row.remarks == (f"diverged at step {step} in seed {seed}",)
    assert planned(planning.loss_curve(run.read(tmp_path)), stored(FALLING))[0].reason == f"diverged by step {step}"
    run.run(*given, num_steps=2, run_dir=tmp_path, **options)
    assert run.read(tmp_path).divergence is None


def swept(last, name="step_size", values=(0.1, 0.2, 0.3, 0.4)):
    """Return a sweep with these last values [P, S]."""
    history = {"objective": (np.array([9]), np.asarray(last, float)[..., None])}
    return Sweep(tuple({name: value} for value in values), history, None, 10, len(last[0]), 1, 0.0, 0.0)


def test_points_that_seeds_cannot_tell_from_the_best_are_ties():
    """Seeds are paired: a small difference that all of them share is not a tie."""
    best = swept([[1.1, 2.1, 3.1], [1, 2, 3], [1.5, 1.7, 3.2], [0, 0, np.nan]]).best()
    assert (best.point, best.ties) == ({"step_size": 0.2}, ({"step_size": 0.3},))
    assert swept([[2], [1], [1], [1.001]]).best().ties == ({"step_size": 0.3},)
    assert swept([[1, 2], [np.inf, 1]], values=(0.1, 0.2)).best().ties == ()


def test_equally_good_points_are_reported_as_ties_at_the_level_of_the_band():
    draws = np.random.default_rng(0).normal(size=(200, 2, 5))
    assert 0.9 < np.mean([bool(swept(last, values=(0.1, 0.2)).best().ties) for last in draws]) < 0.99


@pytest.mark.slow
def test_the_best_of_three_integers_is_at_an_edge_unless_there_is_none_beyond():
    problem = quadratic.build(num_workers=2, dim=3)

    def build(period):
        return local_sgd.build(problem.oracle, num_workers=2, period=period)

    options = {"num_steps": 1, "key": jax.random.key(0), "metrics": {"objective": metrics.objective(problem, 1)}}
    sweep = run.sweep(build, np.ones(3, np.float32), problem.data, over={"period": [1, 2, 4]}, **options)
    for last, edges in [([1, 2, 3], ()), ([2, 1, 3], ()), ([3, 2, 1], ("period",))]:
        found = swept(np.reshape(last, (3, 1)), "period", (1, 2, 4))._replace(limits=sweep.limits)
        assert found.best().edges == edges


@pytest.mark.parametrize("seed", range(10))
def test_the_ends_of_a_band_are_printed_differently(seed):
    draw = np.random.default_rng(seed)
    band = bands.of_mean(10 ** draw.uniform(-3, 3) * (1 + 10 ** draw.uniform(-4, -1) * np.arange(3)))
    low, high = json.loads(bands.as_text(band).partition(" ")[2])
    assert low < high


@pytest.mark.slow
def test_commands_print_the_seeds_that_they_have_counted(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    common = "--algorithm synchronous_sgd --problem quadratic --num-workers 2 --num-steps 40 --num-seeds 3"
    assert exit_status(*f"train {common} --json train.json".split()) == 0
    out, final = capsys.readouterr().out, json.loads(Path("train.json").read_text())["final"]
    assert "mean over 3 seeds" in out
    assert bands.as_text(bands.of_mean(final["objective"])) in out
    assert exit_status(*f"sweep {common} --over step_size=1e-30,2e-30,1e30 --json sweep.json".split()) == 0
    record = json.loads(Path("sweep.json").read_text())
    assert [(point["num_seeds"], point["num_diverged"]) for point in record["points"]] == [(3, 0), (3, 0), (3, 3)]
    assert record["best"]["ties"] == [record["points"][1]["point"]]
    assert says(capsys.readouterr().out, "tie … step_size=2e-30")
