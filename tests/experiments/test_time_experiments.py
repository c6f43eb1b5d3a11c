"""Claims of the experiments on simulated seconds follow the numbers, and the experiments run from end to end."""

import csv
import dataclasses

import contract
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from claim_rules import is_met

from elastic_jax import algorithms, clocks, data, run, schedules
from elastic_jax.problems import logistic
from experiments import error_against_time, how_many_to_wait_for, slow_and_stale_time, variable_step_size
from experiments.error_against_time import ASYNC, K_ASYNC, K_BATCH, SYNC
from experiments.parts import published, record, sweeps, training_in_time
from experiments.parts.experiment import Results
from experiments.parts.training_in_time import Path
from experiments.slow_and_stale_time import EXPONENTIAL, PARETO, SHIFTED
from experiments.variable_step_size import FIXED, VARIABLE

pytestmark = pytest.mark.slow


SEEDS = 6
TIMES = slow_and_stale_time.Config(
    num_workers=(2,), gradients=100, warm_up=10, rounds=200, pool=3, awaited=(2,), num_updates=100, num_seeds=6
)
ERRORS = error_against_time.Config(
    dataset="digits", num_workers=4, num_awaited=2, horizon=60.0, num_points=8, early=2.0, goals=(2.25,), num_seeds=3
)
STEPS = variable_step_size.Config(
    dataset="digits", num_workers=4, batch_size=4, multiples=(1.0, 100.0), num_steps=20, every=2, fine=2, num_seeds=3
)
LEVELS = {(FIXED, 1.0): 0.94, (FIXED, 2.0): 3.0, (FIXED, 4.0): 9.0, (VARIABLE, 1.0): 0.91, (VARIABLE, 4.0): 2.0}
"""F of the second half over f(x_0): rough with the paper's α, and beyond it divergent."""
EXPERIMENTS = ((slow_and_stale_time, TIMES), (error_against_time, ERRORS), (variable_step_size, STEPS))


def noisy(values, spread=0.01):
    """Return values [S, ...] whose mean over seeds is exact, with independent noise."""
    values = np.asarray(values, float)
    draws = np.random.default_rng(0).normal(size=(SEEDS, *values.shape))
    return values * (1 + spread * (draws - draws.mean(axis=0)))


def failing(claims):
    """Return the claims that fail."""
    return [claim.claim for claim in claims if not is_met(claim)]


def lines_of(path):
    with path.open(encoding="utf-8") as file:
        return list(csv.DictReader(file))


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """Return {name: (module, configuration, folder, answer)} for all three experiments."""
    found = {}
    for module, config in EXPERIMENTS:
        folder = tmp_path_factory.mktemp("time")
        found[module.__name__] = module, config, folder, contract.checked(module, config, folder)
    return list(found.values())


@pytest.fixture(scope="module")
def problem():
    """Build softmax regression with three workers."""
    return logistic.build(num_workers=3, dataset=data.load("digits"))


@pytest.fixture(scope="module")
def swept_and_plain():
    """Return the problem of `variable_step_size`, and the same without a step size among its data."""
    return variable_step_size.build_problem(STEPS), STEPS.problem(variable_step_size.grey(data.load("digits")))


class TestRuns:
    """All three experiments in tiny sizes."""

    def test_all_is_written(self, runs):
        for module, config, folder, _ in runs:
            assert (folder / "table.md").read_text(encoding="utf-8").count("|\n") >= 4
            if module is not slow_and_stale_time:
                assert {int(line["seed"]) for line in lines_of(folder / "points.csv")} == set(range(config.num_seeds))

    def test_what_was_computed_is_kept(self, runs, monkeypatch):
        monkeypatch.setattr(slow_and_stale_time, "elapsed", pytest.fail)
        monkeypatch.setattr(training_in_time, "follow", pytest.fail)
        for module, config, folder, answer in runs:
            again = module.main(config, size="tiny", run_dir=folder).claims
            assert list(map(str, again)) == list(map(str, answer.claims))  # a NaN is not equal to itself

    def test_seconds_of_an_update_are_about_the_expected_ones(self, runs):
        _, config, folder, _ = runs[1]
        for way in error_against_time.WAYS:
            last = [line for line in lines_of(folder / "points.csv") if line["way"] == way][-1]
            expected = error_against_time.expected_seconds(config, way)
            assert float(last["seconds"]) / float(last["updates"]) == pytest.approx(expected, rel=0.3)


class TestTrainingInTime:
    """Paths match a plain loop, and curves are interpolated correctly."""

    def test_a_path_is_a_run(self, problem):
        algorithm = algorithms.variant("k_async_sgd").build(problem.oracle, num_workers=3, step_size=0.1)
        params, keys = problem.init(jax.random.key(0)), jax.random.split(jax.random.key(1), 2)
        steps, starts = np.array([0, 3, 10]), jnp.stack([params, params])
        path = training_in_time.follow(algorithm, problem, starts, problem.data, steps=steps, seed_keys=keys)
        for seed in range(2):
            result = run.run(algorithm, params, problem.data, num_steps=10, key=keys[seed])
            held_out = problem.evaluate(result.params)
            assert path.losses[seed, -1] == pytest.approx(float(problem.objective(result.params, problem.data)))
            assert path.errors[seed, -1] == pytest.approx(1 - float(held_out["test_accuracy"]))
            assert path.test_losses[seed, -1] == pytest.approx(float(held_out["test_loss"]))
        np.testing.assert_array_equal(path.shares, 1.0)
        assert np.all(np.diff(path.seconds, axis=1) > 0)
        assert np.all(path.seconds[:, 0] == 0)
        np.testing.assert_allclose(path.losses[:, 0], np.log(10), rtol=1e-6)

    def test_points_are_even_in_the_logarithm(self):
        assert training_in_time.steps_of(1000, 4).tolist() == [0, 1, 10, 100, 1000]
        assert training_in_time.steps_of(3, 10).tolist() == [0, 1, 2, 3]

    def test_values_are_read_at_seconds_of_each_seed(self):
        seconds = np.array([[0.0, 1.0, 100.0], [0.0, 10.0, 1000.0]])
        values = np.array([[9.0, 4.0, 2.0], [9.0, 4.0, 2.0]])
        np.testing.assert_allclose(training_in_time.at(seconds, values, np.array([10.0])), [[3.0], [4.0]])

    def test_times_of_two_curves(self):
        times = np.geomspace(1.0, 1000.0, 200)
        slow, fast = 1 / times + 0.01, 0.25 / times + 0.02
        both = np.stack([fast, slow])
        # where 0.75 / t = 0.01
        assert training_in_time.overtaking(both, times=times) == pytest.approx(75.0, rel=0.01)
        assert training_in_time.overtaking(both[::-1], times=times) == np.inf
        pure = np.stack([1 / times, 0.25 / times])
        goals = np.array([0.05, 0.1])
        assert training_in_time.reaching(pure, times=times, goals=goals) == pytest.approx(4.0, rel=0.01)


class TestSlowAndStaleTime:
    """Recorded seconds, bounds, and claims about known numbers."""

    CONFIG = slow_and_stale_time.Config(num_updates=1000, num_workers=(2, 10, 50), awaited=(1, 10, 20))

    def test_seconds_are_those_of_the_recorded_schedule(self):
        schedule = schedules.k_async(4, 2, clock=clocks.pareto(2.0))
        keys = jax.random.split(jax.random.key(3), 2)
        found = slow_and_stale_time.elapsed(schedule, keys, 20)
        for seed in range(2):
            np.testing.assert_array_equal(found[seed], schedules.record(schedule, keys[seed], 20).elapsed)

    def test_known_times(self):
        """P = 8, K = 4 of the theory: exp 0.634 and 0.5, shifted 1.634 and 1."""
        config = slow_and_stale_time.Config(pool=8, num_updates=1)
        found = [
            [slow_and_stale_time.expected_total(config, times, way, 4) for way in slow_and_stale_time.WAYS]
            for times in (EXPONENTIAL, SHIFTED)
        ]
        np.testing.assert_allclose(found, [[0.6345, 0.6345, 0.5], [1.6345, np.nan, 1.0]], atol=1e-4)

    def test_a_step_size_beyond_the_proof_is_refused(self):
        """The printed limit would allow it: 1/(2(1 + 1/8)) for K = 8, but 1/(2(1/8 + 1)) only with M_G = 1."""
        config = slow_and_stale_time.Config(step_size=0.3)
        with pytest.raises(ValueError, match=r"^step_size = 0\.3;.*\(0, 0\.25\].*K = 1"):
            slow_and_stale_time.bounds(config)

    def test_bounds_start_alike_and_end_at_their_floors(self):
        sync, asynchronous = slow_and_stale_time.bounds(slow_and_stale_time.Config(horizon=1e5))
        floors = [sync["floor"], asynchronous["floor"]]
        assert sync["bound"][0, 0] == asynchronous["bound"][0, 0] == 10.0
        np.testing.assert_allclose([sync["bound"][0, -1], asynchronous["bound"][0, -1]], floors, rtol=1e-6)
        np.testing.assert_allclose(floors, [0.0625, 0.5 / 0.5625], rtol=1e-6)
        assert 0 < slow_and_stale_time.crossing(sync, asynchronous) < 1000

    def claims(self, speed_ups=(), totals=()):
        """Judge numbers that are as expected, times factors: {(times, place): factor} of both kinds."""
        rows = []
        for times in slow_and_stale_time.TIMES:
            known = [slow_and_stale_time.expected_speed_up(times, n) for n in self.CONFIG.num_workers]
            factors = np.array([dict(speed_ups).get((times, place), 1.0) for place in range(len(known))])
            seconds = noisy(np.stack([known * factors, np.ones(len(known))], axis=1))
            for n, own in zip(self.CONFIG.num_workers, np.moveaxis(seconds, 1, 0), strict=True):
                rows.append(slow_and_stale_time.speed_up(times, n, own))
            expected = np.array(
                [
                    [slow_and_stale_time.expected_total(self.CONFIG, times, way, k) for way in slow_and_stale_time.WAYS]
                    for k in self.CONFIG.awaited
                ]
            )
            between = np.sqrt(expected[:, 0] * expected[:, 2])
            filled = np.where(np.isnan(expected), between[:, None], expected)
            for (name, column), factor in dict(totals).items():
                if name == times:
                    filled[1, column] *= factor
            for k, own in zip(self.CONFIG.awaited, np.moveaxis(noisy(filled), 1, 0), strict=True):
                rows += slow_and_stale_time.totals(self.CONFIG, times, k, own)
        return list(slow_and_stale_time.claims(Results(rows + slow_and_stale_time.bounds(self.CONFIG)), self.CONFIG))

    def test_claims_hold_where_the_numbers_say_so(self):
        claims = self.claims()
        assert failing(claims) == []
        assert len(claims) == 3 + 3 + 2 + (3 + 1) + (2 + 2) + (2 + 1) + 2

    @pytest.mark.parametrize(
        ("planted", "expected"),
        [
            ({"speed_ups": {(EXPONENTIAL, 1): 1.1}}, ["exp(1): sync / async"]),
            ({"speed_ups": {(PARETO, 2): 0.5}}, ["Pareto(2,1): sync / async", "with 50 workers: Pareto"]),
            ({"totals": {(SHIFTED, 1): 3.0}}, ["1 + exp(1): seconds of K-sync / K-async"]),
            ({"totals": {(EXPONENTIAL, 1): 1.1}}, ["exp(1): K-async, seconds / expected"]),
            (
                {"totals": {(PARETO, 2): 3.0}},
                ["Pareto(2,1): K-batch-async, seconds / expected", "Pareto(2,1): seconds of K-async / K-batch-async"],
            ),
        ],
    )
    def test_planted_results_are_noticed(self, planted, expected):
        found = failing(self.claims(**planted))
        assert len(found) == len(expected)
        for part, claim in zip(expected, found, strict=True):
            assert part in claim


class TestErrorAgainstTime:
    """Claims about known curves."""

    CONFIG = error_against_time.Config(
        dataset="digits", horizon=40_000.0, goals=(1.8, 1.4), settled=error_against_time.ORDERED
    )
    MINIMUM = 0.5

    def results(self, floors=(), factors=()):
        """The excess f - f* falls as 1.8/(1 + (J/100)²) in J updates to a floor in 1/K; test errors go with it."""
        rows = []
        for way in error_against_time.WAYS:
            update = error_against_time.expected_seconds(self.CONFIG, way) * dict(factors).get(way, 1.0)
            steps = training_in_time.steps_of(round(self.CONFIG.horizon / update), 80)
            k = error_against_time.awaited(self.CONFIG, way)
            falling = 1.8 / (1 + (steps / 100) ** 2) + dict(floors).get(way, 0.08 / k)
            seconds = noisy(np.ones(1), 1e-3) * steps * update
            losses = self.MINIMUM + noisy(falling, 1e-3)
            errors = losses / 10
            path = Path(steps, seconds, losses, errors, np.ones_like(losses), losses)
            rows.append({"way": way, "minimum": self.MINIMUM, "excess": losses - self.MINIMUM, **path.as_result()})
        return Results(rows)

    def judge(self, **planted):
        return list(error_against_time.claims(self.results(**planted), self.CONFIG))

    def test_claims_hold_where_the_numbers_say_so(self):
        claims = self.judge()
        assert failing(claims) == []
        assert len(claims) == 12

    @pytest.mark.parametrize(
        ("planted", "expected"),
        [
            (
                {"floors": {SYNC: 0.03}},
                ["mean over the end: K-batch-async / sync", "K-batch-async minus sync", "until the loss of sync"],
            ),
            ({"factors": {ASYNC: 2.0}}, ["sync / async", "K-batch-async / async"]),
            ({"floors": {K_ASYNC: 0.03}}, ["equally many updates"]),
            ({"factors": {K_ASYNC: 2.0}}, ["K-async / K-batch-async"]),
        ],
    )
    def test_planted_results_are_noticed(self, planted, expected):
        """Plant a floor that is too high, times that are too long, and two curves that differ."""
        found = failing(self.judge(**planted))
        assert len(found) == len(expected)
        for part, claim in zip(expected, found, strict=True):
            assert part in claim

    def test_seconds_of_an_update(self):
        found = [error_against_time.expected_seconds(self.CONFIG, way) for way in (SYNC, K_ASYNC, K_BATCH, ASYNC)]
        np.testing.assert_allclose(found, [2.7179, 0.6345, 0.5, 0.125], atol=1e-4)

    def test_the_minimum_is_one(self):
        config = dataclasses.replace(ERRORS, reg=0.1)
        problem = config.problem(data.load("digits"))
        found = error_against_time.found_minimum(config, problem)
        assert float(found["minimum"]) == pytest.approx(problem.constants.optimal_value, abs=1e-6)


class TestVariableStepSize:
    """Step sizes, grey images, and claims about known paths."""

    CONFIG = variable_step_size.Config(dataset="digits", multiples=(1.0, 2.0, 4.0))

    def test_grey_images(self):
        colours = np.zeros((2, 1, 1, 3), np.uint8)
        colours[0, 0, 0] = [255, 0, 0]
        colours[1, 0, 0] = [51, 51, 51]
        labels = np.array([0, 1], np.int32)
        images = data.Dataset("x", colours, labels, colours, labels, 2)
        found = variable_step_size.grey(images).train_inputs.ravel()
        np.testing.assert_allclose(found, [0.2989, 0.2 * 0.9999], rtol=1e-6)
        digits = data.load("digits")
        np.testing.assert_allclose(variable_step_size.grey(digits).test_inputs, digits.test_inputs[..., 0])

    @pytest.mark.parametrize("way", [FIXED, VARIABLE])
    def test_a_step_size_among_the_data_is_one_of_the_algorithm(self, way, swept_and_plain):
        problem, plain = swept_and_plain
        direct = variable_step_size.build(STEPS, plain.oracle, way, 0.5)
        swept = variable_step_size.build(STEPS, problem.oracle, way, 1.0)
        params, key = plain.init(jax.random.key(0)), jax.random.key(1)
        given = sweeps.with_step_size(plain, 0.5)
        ends = [
            run.run(algorithm, params, shards, num_steps=15, key=key).params
            for algorithm, shards in ((direct, plain.data), (swept, given))
        ]
        assert float(jnp.abs(ends[0]).max()) > 0.01
        np.testing.assert_allclose(*ends, rtol=1e-4, atol=1e-6)

    def runs(self, levels, rises=(0.05, 0.0)):
        """Paths at levels {(way, multiple): f of the second half over f(x_0)}, up and down by `rises`."""
        rows = []
        for way in variable_step_size.WAYS:
            for multiple in self.CONFIG.multiples:
                level = dict(levels).get((way, multiple), 0.8)
                jumps = np.tile([1.0, -1.0], 10) * (rises[1] if way == VARIABLE else rises[0])
                losses = noisy(np.concatenate([np.full(21, 1.0), level + jumps]), 1e-4)
                losses[:, 0] = 1.0
                steps = np.arange(41) * 50
                seconds = np.ones((SEEDS, 1)) * steps
                path = Path(steps, seconds, losses, losses, np.ones_like(losses), losses)
                rows.append(variable_step_size.result(self.CONFIG, way, multiple, path))
        return Results(rows)

    def test_claims_hold_where_the_numbers_say_so(self):
        claims = list(variable_step_size.claims(self.runs(LEVELS), self.CONFIG))
        assert failing(claims) == []
        assert len(claims) == 2 + 3
        assert claims[-1].measured == 2.0

    @pytest.mark.parametrize(
        ("changed", "expected"),
        [
            ({(FIXED, 1.0): 0.9}, ["α = 0.01: mean f"]),
            ({(VARIABLE, 4.0): 9.5}, ["from there on"]),
            ({(VARIABLE, 2.0): 2.0}, ["the smallest fixed one that diverges: variable", "smallest α that diverges"]),
            (dict.fromkeys(LEVELS, 0.7), ["fixed / variable", "some fixed α"]),
        ],
    )
    def test_planted_results_are_noticed(self, changed, expected):
        found = failing(list(variable_step_size.claims(self.runs({**LEVELS, **changed}), self.CONFIG)))
        assert len(found) == len(expected)
        for part, claim in zip(expected, found, strict=True):
            assert part in claim

    def test_a_smooth_fixed_step_is_noticed(self):
        found = failing(list(variable_step_size.claims(self.runs(LEVELS, rises=(0.0, 0.05)), self.CONFIG)))
        assert [claim for claim in found if "rises" in claim]

    def test_the_table_and_the_record(self, runs):
        _, config, folder, _ = runs[2]
        table = (folder / "table.md").read_text(encoding="utf-8").splitlines()
        assert len(table) - 4 == len(config.multiples)
        assert record.seconds(folder) > 0


class TestPublished:
    """Points of the paper compared with our own."""

    def test_ours_are_read_as_theirs_were(self):
        theirs = published.Curve(np.array([2.0, 5.0, 20.0]), np.array([0.0, 2.0, 0.0]), np.zeros(3), np.zeros(3))
        found = published.ours(np.arange(11.0), np.arange(11.0) ** 2, theirs)
        np.testing.assert_allclose(found, [4.0, np.mean([9, 16, 25, 36, 49]), np.nan])

    @pytest.mark.parametrize(("shift", "holds"), [(0.0, True), (0.01, True), (0.2, False), (-0.2, False)])
    def test_a_run_that_cannot_be_ours_is_noticed(self, shift, holds):
        theirs = published.curve(11, "K = 2")
        runs = theirs.y + shift + 0.02 * np.random.default_rng(0).normal(size=(6, 1))
        assert published.claim("text", runs, theirs).holds == holds

    def test_an_unknown_curve_is_an_error(self):
        with pytest.raises(KeyError, match="figure 11, K = 3"):
            published.curve(11, "K = 3")


class TestHowManyToWaitFor:
    """Losses of three K that cross."""

    CONFIG = how_many_to_wait_for.Config(dataset="digits", num_steps=2000)

    def results(self, floors=(0.8, 0.7, 0.65)):
        rows = []
        for awaited, floor, update in zip((2, 4, 8), floors, (0.27, 0.63, 2.72), strict=True):
            steps = np.arange(0, 2001, 5)
            losses = noisy(floor + 1.5 * np.exp(-steps / 80), 1e-3)
            seconds = np.ones((SEEDS, 1)) * steps * update
            rows.append({"awaited": awaited, "updates": steps[None], "seconds": seconds, "test_loss": losses})
        return Results(rows)

    def test_claims_hold_where_the_numbers_say_so(self):
        claims = list(how_many_to_wait_for.claims(self.results(), self.CONFIG))
        assert failing(claims) == []
        assert len(claims) == 6

    def test_planted_results_are_noticed(self):
        found = failing(list(how_many_to_wait_for.claims(self.results((0.7, 0.7, 0.75)), self.CONFIG)))
        assert [claim.split(":")[1] for claim in found] == [
            " K = 2 minus K = 4",
            " K = 4 minus K = 8",
            " K = 2 minus K = 4",
        ]
