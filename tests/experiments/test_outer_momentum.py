"""Outer momentum: one program for all learning rates, fair searches, and claims that follow the numbers."""

import csv
import dataclasses

import jax
import numpy as np
import optax
import pytest
from claim_rules import is_met
from jax.flatten_util import ravel_pytree

from elastic_jax import bands, base, run, stacked
from elastic_jax.algorithms import data_parallel_sgd, synchronous_sgd
from elastic_jax.problems import quadratic
from experiments import outer_momentum, translation
from experiments.parts import language_training, outer_training, record
from experiments.parts.experiment import Results
from experiments.parts.outer_training import (
    AVERAGING,
    FOUR_BITS,
    FRAGMENTS,
    LATE,
    NESTEROV,
    PUBLISHED,
    STREAMING,
    SYNCHRONOUS,
    Rates,
    Setting,
    Trained,
)
from experiments.parts.splits import IID

pytestmark = pytest.mark.slow


SMALL, SMOKE = outer_momentum.SIZES["small"], outer_momentum.SIZES["smoke"]
TINY = dataclasses.replace(SMOKE, channels=(2,), num_examples=40, num_test=8, batch_size=2, num_workers=2, num_steps=5)
SEEDS = 5
RATES = Rates(0.01, 0.5)


@pytest.fixture(scope="class")
def trainer():
    """Build a trainer for a network with few parameters; optax itself mixes integers with floats."""
    with jax.numpy_dtype_promotion("standard"):
        yield outer_training.Trainer(TINY, (IID,), num_seeds=2, seed=0)


def last_params(trainer, setting, rates):
    """Return the final parameters of seed 0, with `rates` as arguments of the compiled program."""
    params, key = trainer.problem.init(jax.random.key(0)), run.seed_key(jax.random.key(1), 0)
    options = {"num_steps": TINY.num_steps, "key": key, "init_key": key}
    result = trainer.program(setting).run(rates._asdict(), params, trainer.shards[IID][0], **options)
    return ravel_pytree(result.model_params)[0]


class TestTraining:
    """Short real runs."""

    def test_data_parallel_training_is_one_adamw_on_the_mean_gradient(self, trainer):
        """It matches a plain loop, and differs from averaging the steps of one AdamW per worker."""
        problem, optimizer = trainer.problem, optax.adamw(RATES.inner, weight_decay=TINY.weight_decay)
        params = problem.init(jax.random.key(0))
        state, losses, workers = optimizer.init(params), [], np.arange(2, dtype=np.int32)
        gradient = jax.jit(problem.oracle)
        for number in range(TINY.num_steps):
            keys = base.split_key(base.step_key(run.seed_key(jax.random.key(1), 0), number))
            own = stacked.worker_keys(keys.samples, workers)
            values, grads = gradient(own, stacked.broadcast(params, 2), trainer.shards[IID][0], workers)
            losses.append(float(values.mean()))
            updates, state = optimizer.update(jax.tree.map(lambda leaf: leaf.mean(axis=0), grads), state, params)
            params = optax.apply_updates(params, updates)
        trained = trainer.train(IID, Setting(SYNCHRONOUS), RATES, 0)
        np.testing.assert_allclose(trained.losses, losses, rtol=1e-4)
        assert trained.loss == pytest.approx(float(problem.evaluate(params)["test_loss"]), rel=1e-4)
        averaged = trainer.train(IID, Setting(AVERAGING, 2), RATES, 0)
        assert averaged.losses[0] == pytest.approx(losses[0], rel=1e-4)
        assert np.abs(averaged.losses - losses).max() > 1e-3

    @pytest.mark.parametrize("setting", [Setting(NESTEROV, 2), Setting(AVERAGING, 2, "states reset")])
    def test_rates_given_to_the_program_are_those_of_the_optimisers(self, trainer, setting):
        """A run whose algorithm is built with the same rates ends at the same parameters, also if states are reset."""
        expected = run.run(
            outer_training.build(trainer.problem.oracle, TINY, setting, RATES),
            trainer.problem.init(jax.random.key(0)),
            trainer.shards[IID][0],
            num_steps=TINY.num_steps,
            key=run.seed_key(jax.random.key(1), 0),
        )
        expected = ravel_pytree(expected.model_params)[0]
        np.testing.assert_allclose(last_params(trainer, setting, RATES), expected, rtol=1e-5, atol=1e-6)
        names = ("inner", "outer") if setting.method == NESTEROV else ("inner",)
        for name in names:
            wrong = RATES._replace(**{name: 2 * getattr(RATES, name)})
            assert np.abs(last_params(trainer, setting, wrong) - expected).max() > 1e-3

    def test_seeds_and_images_are_apart(self, trainer):
        first, second = (trainer.train(IID, Setting(AVERAGING, 2), RATES, number) for number in (0, 1))
        assert np.abs(first.losses - second.losses).max() > 1e-3
        assert first.loss != first.search_loss

    def test_bits_are_counted_in_copies(self, trainer):
        """Workers average after steps 2 and 4."""
        trained = trainer.train(IID, Setting(AVERAGING, 2), RATES, 0)
        assert trained.copies.tolist() == [0, 1, 0, 1, 0]

    def test_what_is_built_is_what_the_setting_says(self, trainer):
        found = {
            variant: outer_training.build(trainer.problem.oracle, SMALL, Setting(NESTEROV, 50, variant), RATES)
            for variant in ("", *STREAMING)
        }
        names = ("period", "num_fragments", "overlap", "merge")
        told = {variant: tuple(found[variant].step.keywords[name] for name in names) for variant in found}
        late = (50, SMALL.num_fragments, SMALL.overlap, SMALL.merge)
        assert told == {"": (50, 1, 0, 0.0), FRAGMENTS: (50, 3, 0, 0.0), LATE: late, FOUR_BITS: late}
        message = np.zeros(8, np.float32)
        sent = {variant: found[variant].step.keywords["compressor"].bits(message) for variant in found}
        assert sent == {"": 256, FRAGMENTS: 256, LATE: 256, FOUR_BITS: 32 + 32}


def noisy(mean):
    """[S]: around an exact mean, the noise common to all settings, so that seeds are paired, and some of its own."""
    draws = np.random.default_rng(int(1e6 * mean)).normal(size=(2, SEEDS))
    common = np.random.default_rng(0).normal(size=SEEDS)
    return mean + 0.05 * (common - common.mean()) + 0.001 * (draws[0] - draws[0].mean())


LOSSES = {SYNCHRONOUS: 1.0, AVERAGING: 1.2, NESTEROV: 1.0, PUBLISHED: 1.02, "SlowMo": 1.05, "Adam": 1.1}


def points(config, losses=None, variants=None, by_period=0.001, changed=()):
    """Losses by method, more the longer the period, and what variants add to them; bits as they should be."""
    losses, variants, changed = LOSSES | (losses or {}), variants or {}, dict(changed)
    rows = []
    for setting in outer_momentum.settings(config):
        mean = losses[setting.method] + variants.get(setting.variant, 0.0)
        if setting.method != SYNCHRONOUS:
            mean += by_period * (setting.period - config.period)
        copies = config.num_steps / setting.period * (1 / 7.9 if setting.variant == FOUR_BITS else 1)
        peak = {FRAGMENTS: 0.5, LATE: 0.5, FOUR_BITS: 0.07}.get(setting.variant, 1.0)
        curve = np.linspace(2.0, 0.0, config.num_points) + noisy(mean)[:, None]
        for alpha in config.alphas:
            kept = {"last": noisy(mean), "losses": curve, "copies": np.asarray(copies), "peak": np.asarray(peak)}
            kept |= changed.get((setting.method, setting.variant), {}) if setting.period == config.period else {}
            rows.append(outer_momentum.result(config, alpha, setting, RATES, kept))
    return Results(rows)


ONE = dataclasses.replace(SMALL, alphas=(IID,))


def failing(found, config=ONE):
    """Return the claims that fail, without their subjects."""
    return [claim.claim.partition(": ")[0] for claim in outer_momentum.claims(found, config) if not is_met(claim)]


class TestClaims:
    """Claims follow the numbers."""

    def test_they_hold_where_the_numbers_say_so(self):
        """Gap and growth; three methods and the whole gap; three variants and their bits, twice."""
        assert failing(points(ONE)) == []
        assert len(list(outer_momentum.claims(points(ONE), ONE))) == 2 + 3 + 1 + 3 + 2
        assert len(list(outer_momentum.claims(points(SMALL), SMALL))) == 22

    @pytest.mark.parametrize(
        ("changed", "expected"),
        [
            ({"losses": {SYNCHRONOUS: 1.2}}, ["gap"]),
            ({"by_period": -0.001}, ["growth"]),
            ({"losses": {"Adam": 1.2}}, ["Adam"]),
            ({"losses": {NESTEROV: 1.05}}, ["whole gap"]),
            ({"losses": {NESTEROV: 1.25}}, [NESTEROV, "whole gap"]),
            ({"variants": {LATE: 0.05}}, [LATE]),
            ({"variants": {FOUR_BITS: 0.02, FRAGMENTS: -0.02}}, [FOUR_BITS]),
        ],
    )
    def test_numbers_that_break_one_are_noticed(self, changed, expected):
        said = [claim.claim for claim in outer_momentum.claims(points(ONE, **changed), ONE) if not is_met(claim)]
        marks = {"gap": "the gap", "growth": "with H = 1", "whole gap": "the whole gap"}
        assert len(said) == len(expected)
        assert all(marks.get(name, f"{name}: loss") in claim for name, claim in zip(expected, said, strict=True))

    @pytest.mark.parametrize(
        ("variant", "changed"),
        [(FRAGMENTS, {"peak": 1.0}), (FRAGMENTS, {"copies": 13.0}), (FOUR_BITS, {"copies": 12.0})],
    )
    def test_bits_are_judged(self, variant, changed):
        found = points(ONE, changed={(NESTEROV, variant): changed})
        assert failing(found) == [f"shards i.i.d., {variant}"]

    def test_the_gap_closed_is_paired_by_seed(self):
        """It is 0 for averaging and 1 for synchronous training; differences between seeds do not widen the band."""
        found = points(ONE)
        for loss, share in ((1.2, 0.0), (1.0, 1.0), (1.05, 0.75), (0.9, 1.5)):
            band = outer_momentum.closed(found, {"loss": noisy(loss)}, ONE)
            assert float(band.middle) == pytest.approx(share, abs=1e-9)
            assert float(band.high - band.low) < 0.05

    def test_a_share_that_all_seeds_have_is_sure(self):
        """The band is a point however much the gap differs between seeds."""
        gaps, synchronous = np.linspace(0.1, 0.5, SEEDS), points(ONE).only(method=SYNCHRONOUS)["loss"]
        found = points(ONE, changed={(AVERAGING, ""): {"last": synchronous + gaps}})
        band = outer_momentum.closed(found, {"loss": synchronous + 0.6 * gaps}, ONE)
        np.testing.assert_allclose(band, 0.4, rtol=1e-9)

    def test_without_a_gap_there_is_nothing_to_close(self):
        """The gap is a hundredth of the noise of one seed, and the table says that there is none."""
        found = points(ONE, {SYNCHRONOUS: 1.2 - 1e-5})
        nesterov = found.only(method=NESTEROV, period=50, variant="")
        assert np.isnan(outer_momentum.closed(found, nesterov, ONE).middle)
        (table,) = outer_momentum.table(found, ONE)
        shares = [line[-1] for line in table.lines]
        assert shares.count("no gap") == len(shares) - 2

    def test_a_band_of_any_number_is_the_usual_one_of_a_mean(self):
        values = noisy(1.0)[:, None]
        for own, usual in zip(bands.of_any(lambda means: means[0], values), bands.of_mean(values), strict=True):
            assert float(own) == pytest.approx(float(usual[0]), rel=1e-12)


class TestSearch:
    """Search for learning rates."""

    @staticmethod
    def search(config, best):
        """Return the rates found for methods whose costs are lowest at `best`, and all rates that were tried."""
        tried = []

        def cost(setting, rates):
            tried.append((setting, rates))
            inner, outer = best[setting.method]
            return abs(np.log(rates.inner / inner)) + abs(np.log(rates.outer / outer))

        def search(name, cost, start):
            found = outer_momentum.sweeps.search(cost, start)
            return min(found, key=found.get)

        return {method: outer_momentum.best_rates(config, method, cost, search) for method in (*best, PUBLISHED)}, tried

    def test_every_method_finds_its_own(self):
        start = SMALL.step_size
        best = {
            SYNCHRONOUS: Rates(4 * start),
            AVERAGING: Rates(start),
            NESTEROV: Rates(start / 2, 0.35),
            "SlowMo": Rates(start / 4, 2.0),
            "Adam": Rates(2 * start, 0.03),
        }
        found, tried = self.search(SMALL, best)
        assert found == best | {PUBLISHED: Rates(start / 2, 0.7)}
        assert {setting.period for setting, _ in tried if setting.method != SYNCHRONOUS} == {50}
        assert all(rates.outer == 1 for setting, rates in tried if setting.method in (SYNCHRONOUS, AVERAGING))

    def test_it_has_seeds_and_images_of_its_own(self):
        """Results use seeds 0, 1, ...; the search uses other seeds and the other half of the images."""

        class Fake:
            def train(self, alpha, setting, rates, number):
                assert (alpha, setting, rates) == (IID, Setting(AVERAGING, 50), RATES)
                numbers.append(number)
                copies = np.array([0.0, 0.5, 0.25, 0.0])
                return Trained(1.0 + number, 10.0 + number, np.arange(4.0), copies)

        config = dataclasses.replace(ONE, num_points=2, num_seeds=3, num_tuning_seeds=2)
        numbers: list[int] = []
        assert outer_momentum.cost(config, Fake(), IID, Setting(AVERAGING, 50), RATES) == 13.5
        assert numbers == [3, 4]
        found = record.stack(
            [outer_momentum.train(config, Fake(), IID, Setting(AVERAGING, 50), RATES, seed) for seed in range(3)]
        )
        assert numbers[2:] == [0, 1, 2]
        assert found["last"].tolist() == [1.0, 2.0, 3.0]
        assert found["losses"].tolist() == [[0.5, 2.5]] * 3
        assert (found["copies"][0], found["peak"][0]) == (0.75, 0.5)


def test_sizes_fit_together():
    """All periods end with the last step, blocks are whole, fragments fit, and names tell settings apart."""
    for config in outer_momentum.SIZES.values():
        assert all(config.num_steps % period == 0 for period in config.periods)
        assert config.num_steps % config.num_points == 0
        assert config.period in config.periods
        assert NESTEROV in config.outer
        assert config.num_fragments <= 2 * len(config.channels) + 2
        assert config.num_seeds >= 5
        own = outer_momentum.settings(config)
        assert len({setting.name for setting in own}) == len(own) == len(set(own))


def test_all_is_written_from_end_to_end(tmp_path, monkeypatch):
    """Table, points and figure of the small size, with losses as they should be."""
    expected = points(SMALL)

    class Fake:
        def __init__(self, sizes, alphas, *, num_seeds, seed):
            assert (sizes, alphas, seed) == (SMALL, SMALL.alphas, SMALL.seed)
            assert num_seeds == SMALL.num_seeds + SMALL.num_tuning_seeds

        def train(self, alpha, setting, rates, number):
            row = expected.only(alpha=alpha, **setting._asdict())
            copies = np.zeros(SMALL.num_steps)
            num_sent = round(row["copies"] / row["peak"])
            copies[:num_sent] = row["copies"] / num_sent
            losses = np.repeat(row["training_loss"][number % SEEDS], SMALL.num_steps // SMALL.num_points)
            return Trained(float(row["loss"][number % SEEDS]), 1 + abs(np.log(rates.inner / 0.004)), losses, copies)

    monkeypatch.setattr(outer_momentum, "Trainer", Fake)
    answer = outer_momentum.main(SMALL, size="small", run_dir=tmp_path)
    assert [claim.claim for claim in answer.claims if not is_met(claim)] == []
    lines = list(csv.DictReader((tmp_path / "points.csv").read_text(encoding="utf-8").splitlines()))
    assert len(lines) == 2 * len(outer_momentum.settings(SMALL)) * SEEDS * SMALL.num_points
    assert {line["inner_rate"] for line in lines} == {"0.004"}
    assert len((tmp_path / "table.md").read_text().splitlines()) == 2 + 2 * (1 + 5 + 5) + 2
    assert (tmp_path / "figure.png").stat().st_size > 50_000


# The experiments' data-parallel training, an outer Adam with H = 1, takes the steps of `data_parallel_sgd`.

NUM_STEPS = 12


def of_language_models():
    problem, adam = quadratic.build(num_workers=4), optax.adamw(0.01, weight_decay=0.1)
    own = language_training.Setting(language_training.DATA_PARALLEL, problem.num_workers, 20)
    return (
        problem,
        adam,
        language_training.WAYS[own.way].build(own, None, None, oracle=problem.oracle, num_workers=4, optimizer=adam),
    )


def of_outer_momentum():
    sizes = outer_momentum.Config()
    problem, own = quadratic.build(num_workers=sizes.num_workers), outer_training.Setting(outer_training.SYNCHRONOUS)
    algorithm = outer_training.build(problem.oracle, sizes, own, outer_training.Rates(0.01))
    return problem, optax.adamw(0.01, weight_decay=sizes.weight_decay), algorithm


def of_translation():
    config = translation.Config(num_steps=NUM_STEPS, warm_up=3, step_size=0.01)
    problem = quadratic.build(num_workers=config.num_workers)
    adam = optax.adam(optax.warmup_cosine_decay_schedule(0.0, 0.01, 3, NUM_STEPS), b2=0.98, eps=1e-9)
    return problem, adam, translation.build(config, problem, translation.LARGE_BATCH).algorithm


def trajectory(algorithm, problem):
    key, step = jax.random.key(0), jax.jit(algorithm.step)
    state, found = algorithm.init(key, problem.init(key)), []
    for number in range(NUM_STEPS):
        state, _ = step(base.step_key(key, number), state, problem.data)
        found.append(algorithm.global_params(state))
    return np.array(found)


@pytest.mark.parametrize("baseline", [of_language_models, of_outer_momentum, of_translation])
def test_the_baseline_has_one_optimiser_for_the_mean_gradient(baseline):
    problem, adam, algorithm = baseline()
    given = {"num_workers": problem.num_workers, "optimizer": adam}
    one = trajectory(data_parallel_sgd.build(problem.oracle, **given), problem)
    each = trajectory(synchronous_sgd.build(problem.oracle, own_optimizers=True, **given), problem)
    found = trajectory(algorithm, problem)
    np.testing.assert_allclose(found, one, rtol=0, atol=1e-12)
    assert np.abs(found - each).max() > 1e-3
