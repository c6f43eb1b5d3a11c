"""Claims about AdaSync and about methods in seconds follow the numbers; tiny runs write all files."""

import csv

import contract
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from claim_rules import is_met

from elastic_jax import algorithms, base, clocks, oracles
from experiments import adasync_against_fixed, asynchronous_methods_in_time
from experiments.asynchronous_methods_in_time import PLAIN
from experiments.parts import training_at_times
from experiments.parts.experiment import Results
from experiments.parts.training_at_times import Course

pytestmark = pytest.mark.slow


ADASYNC = adasync_against_fixed.Config(
    dataset="digits",
    reduce=1,
    num_examples=64,
    num_test=32,
    widths=(),
    fixed=(1, 8),
    clocks=("exponential",),
    waiting=("k_async",),
    horizon=30.0,
    first=2.0,
    window=5.0,
    num_times=4,
    num_seeds=2,
)
METHODS = asynchronous_methods_in_time.Config(
    dataset="digits",
    num_examples=64,
    num_test=32,
    num_workers=4,
    methods=(PLAIN, "FedBuff"),
    clocks=("unequal workers",),
    goal=2.2,
    step_sizes=(2**-4, 2**-2),
    horizon=10.0,
    num_times=5,
    num_tuning_seeds=1,
    num_seeds=2,
)


def course(losses, awaited=1.0):
    """Return measurements with these losses [S, m] and this final K."""
    losses = np.asarray(losses, float)
    return Course(losses, losses, losses, np.full_like(losses, awaited)).as_result(np.arange(losses.shape[1]))


def test_a_course_is_what_steps_one_by_one_are():
    """Measurements follow the last step that has ended by a given time, for all seeds, with gradients and K."""
    clock = clocks.per_worker(clocks.constant(), (1.0, 1.7, 0.6))
    algorithm = algorithms.variant("k_async_sgd").build(
        oracles.from_loss(lambda x, row: 0.5 * jnp.sum((x - row) ** 2)),
        num_workers=3,
        num_awaited=2,
        step_size=0.1,
        clock=clock,
    )
    data = jnp.arange(3.0)[:, None]
    problem = base.Problem(
        oracle=None,
        init=None,
        data=data,
        objective=lambda x, rows: jnp.mean((x[None] - rows) ** 2),
        evaluate=lambda x: {"test_accuracy": x[0]},
        constants=base.Constants(),
        num_workers=3,
    )
    times = np.array([0.0, 1.3, 4.0, 4.1, 9.0])
    keys = jax.random.split(jax.random.key(0), 2)
    found = training_at_times.follow(algorithm, problem, jnp.ones(1), data, times=times, seed_keys=keys)
    by_library = training_at_times.trainer(algorithm, problem, times, 1)(jnp.ones(1), keys[0])
    np.testing.assert_allclose(by_library, np.array(found)[:, 0], rtol=1e-6)
    state, now, num_steps = algorithm.init(keys[0], jnp.ones(1)), 0.0, 0
    for place, time in enumerate(times):
        while True:
            following, info = algorithm.step(base.step_key(keys[0], num_steps), state, data)
            if now + float(info.elapsed) > time + 1e-6:
                break
            state, now, num_steps = following, now + float(info.elapsed), num_steps + 1
        for values, wanted in (
            (found.losses, float(problem.objective(state.params, data))),
            (found.accuracies, float(state.params[0])),
            (found.grads, 2 * num_steps),
        ):
            np.testing.assert_allclose(values[:, place], wanted, rtol=1e-5)
    np.testing.assert_array_equal(found.awaited[0], [0, 2, 2, found.awaited[0, 3], 2])
    assert num_steps > 4


class TestAdaSync:
    """Claims about AdaSync."""

    CONFIG = adasync_against_fixed.Config(fixed=(1, 2), first=1.0, horizon=9.0, num_times=3)

    @pytest.mark.parametrize(
        ("accuracy", "awaited", "verdicts"),
        [
            (0.60, 2.0, "holds holds holds"),
            (0.55, 2.0, "holds fails holds"),
            (0.50, 2.0, "undecided fails holds"),
            (0.45, 1.0, "fails fails fails"),
        ],
    )
    def test_it_is_compared_with_the_k_of_the_paper_and_with_all(self, accuracy, awaited, verdicts):
        found = {1: 0.6, 2: 0.5, adasync_against_fixed.ADASYNC: accuracy + np.array([[0.0], [0.001], [-0.001]])}
        labels = {"clock": "exponential", "waiting": "k_async", "start": 1}
        rows = [{**labels, "K": k, **course(np.zeros((3, 4)) + own, awaited)} for k, own in found.items()]
        *compared, _, learnt = adasync_against_fixed.claims(Results(rows), self.CONFIG)
        assert [claim.verdict for claim in compared] == verdicts.split()
        assert is_met(learnt)

    @pytest.mark.parametrize(
        ("losses", "verdicts"),
        [
            ((0.9, 0.6, 0.5, 0.7, 0.4), ["holds", "holds"]),
            ((0.9, 0.6, 0.7, 0.5, 0.55), ["fails", "holds"]),
            ((0.9, 0.6, 0.7, 0.8, 0.4), ["holds", "fails"]),
            ((0.3, 0.6, 0.5, 0.7, 0.4), ["holds", "fails"]),
            ((np.nan, 0.6, 0.5, 0.7, 0.4), ["holds", "undecided"]),
            ((np.nan, 0.45, 0.5, 0.7, 0.4), ["holds", "fails"]),
        ],
    )
    def test_its_loss_is_compared_and_both_small_k_must_be_overtaken(self, losses, verdicts):
        config = adasync_against_fixed.Config(first=1.0, horizon=9.0, num_times=3)
        labels = {"clock": "exponential", "waiting": "k_async", "start": 1}
        settings = zip((*config.fixed, adasync_against_fixed.ADASYNC), losses, strict=True)
        rows = [{**labels, "K": k, **course(np.full((3, 4), loss))} for k, loss in settings]
        claims = adasync_against_fixed.claims(Results(rows), config)
        assert [claim.verdict for claim in claims if "training loss" in claim.claim] == verdicts

    def test_each_second_counts_equally(self):
        """The times are 0, 1, 3 and 9."""
        assert adasync_against_fixed.over_time(np.array([9.0, 0, 1, 1]), self.CONFIG) == pytest.approx(100 * 7 / 8)


@pytest.mark.parametrize(
    ("final", "shown"), [((0.6, 0.1, 0.5), [True, False, True]), ((0.1, 0.1, 0.5), [True, True, True])]
)
def test_curves_omit_seeds_that_end_at_guessing_if_two_others_remain(final, shown):
    assert adasync_against_fixed.has_learnt({"accuracy": np.array(final)[:, None]}).tolist() == shown


def test_adasync_begins_with_the_best_k(tmp_path, monkeypatch):
    """The loss over all times decides, on separate seeds; a single candidate needs no search."""
    (tmp_path / "pieces").mkdir()
    losses = {1: [2.0, 0.5], 2: [1.0, 0.9], 4: [1.5, 0.5]}

    def trainer(config, problem, clock, waiting, k, start):
        assert k == 0
        return lambda _: {"losses": np.array(losses[start])}

    monkeypatch.setattr(adasync_against_fixed, "trainer", trainer)
    config = adasync_against_fixed.Config(starts=(1, 2, 4))
    assert adasync_against_fixed.best_start(config, None, "exponential", "k_sync", tmp_path) == 4
    monkeypatch.setattr(adasync_against_fixed, "trainer", pytest.fail)
    assert adasync_against_fixed.best_start(config, None, "exponential", "k_sync", tmp_path) == 4
    alone = adasync_against_fixed.Config(starts=(2,))
    assert adasync_against_fixed.best_start(alone, None, "exponential", "k_sync", tmp_path) == 2


class TestMethods:
    """Claims about methods in seconds."""

    def test_seconds_are_read_off_the_curve(self):
        assert asynchronous_methods_in_time.seconds_to_goal(np.array([4.0, 3.0, 2.4, 2.0, 1.5, 1.0]), METHODS) == (
            pytest.approx(4.0 + 2.0 * np.log(2.4 / 2.2) / np.log(2.4 / 2.0))
        )
        assert asynchronous_methods_in_time.seconds_to_goal(np.full(6, 3.0), METHODS) == np.inf

    def test_who_is_slower_and_who_is_not(self):
        times = asynchronous_methods_in_time.times_of(METHODS)

        def racer(method, rate):
            losses = np.stack([4 * np.exp(-rate * (1 + noise) * times) for noise in (0.0, 0.01, -0.01)])
            return {"clock": "unequal workers", "method": method, "step_size": 0.1, **course(losses)}

        def verdicts(rate):
            results = Results([racer(PLAIN, 0.3), racer("Ringmaster", rate), racer("FedBuff", 0.1)])
            return [(claim.claim, is_met(claim)) for claim in asynchronous_methods_in_time.claims(results, METHODS)]

        first, ratio = "unequal workers: seconds of the fastest, ", "unequal workers: seconds of Ringmaster / async"
        assert verdicts(0.2) == [(first + PLAIN, True), (ratio, False)]
        assert verdicts(0.4) == [(first + "Ringmaster", True), (ratio, True)]

    def test_of_step_sizes_that_are_alike_the_smallest_is_taken(self):
        """10.4 is within 5 % of the shortest time, 10.6 is not."""
        best = asynchronous_methods_in_time.smallest_near
        assert best((0.1, 0.2, 0.4, 0.8), (10.6, 10.4, 10.0, np.inf)) == 0.2
        assert best((0.1, 0.2), (np.inf, 3.0)) == 0.2


@pytest.mark.parametrize(
    ("module", "config", "lines"),
    [(adasync_against_fixed, ADASYNC, 3 * 2 * 5), (asynchronous_methods_in_time, METHODS, 2 * 2 * 6)],
    ids=["adasync", "methods"],
)
def test_a_tiny_run_writes_all(module, config, lines, tmp_path):
    """The run writes table, points of all seeds, figure and answer, and keeps finished pieces."""
    contract.checked(module, config, tmp_path)
    with (tmp_path / "points.csv").open(encoding="utf-8") as file:
        points = list(csv.DictReader(file))
    assert len(points) == lines
    assert all(np.isfinite(float(point["loss"])) for point in points)
