"""Shared parts of experiments: bands, resumable run folders, predicted floors, searches for step sizes, layers."""

import itertools
import json
import math
from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.flatten_util import ravel_pytree
from matplotlib import pyplot as plt

from elastic_jax import bands, compressors, figures, run
from elastic_jax.algorithms import synchronous_sgd
from elastic_jax.problems import flax_modules, mlp, nonconvex_logistic, quadratic, resnet
from experiments.parts import (
    arrangements,
    full_gradients,
    identical_workers,
    judging,
    layers,
    noise_floors,
    panels,
    ratios,
    record,
    sweeps,
    tables,
)
from experiments.parts.experiment import Results, experiment

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def samples():
    """Mean squares of five gaussians, [400 repetitions, 12 seeds, 3]: mean 1."""
    return np.mean(np.random.default_rng(0).normal(size=(400, 12, 3, 5)) ** 2, axis=3)


def coverage(found, truth):
    """Return the share of bands that contain the true value."""
    return np.mean([(band.low <= truth) & (truth <= band.high) for band in found])


def test_bands_hold_the_truth_as_often_as_they_say(samples):
    """The coverage is 95 %, slightly less for skewed samples; simultaneous bands cover all values at once."""
    assert 0.91 <= coverage([bands.of_mean(values) for values in samples], 1.0) <= 0.98
    assert 0.91 <= coverage([bands.of_root_mean(values) for values in samples], 1.0) <= 0.98
    slopes = [bands.of_slope(np.array([1.0, 2.0, 4.0]), values) for values in samples]
    assert 0.91 <= coverage(slopes, 0.0) <= 0.98
    # not so often if a band is cut to half
    halves = [bands.Band(b.middle, (b.middle + b.low) / 2, (b.middle + b.high) / 2) for b in slopes]
    assert coverage(halves, 0.0) < 0.85
    level = bands.simultaneous(3)
    whole = [bands.of_root_mean(values, level) for values in samples]
    assert np.mean([np.all((band.low <= 1.0) & (band.high >= 1.0)) for band in whole]) > 0.9


def test_simultaneous_bands_are_as_wide_as_bonferroni_has_them():
    assert bands.simultaneous(1) == pytest.approx(bands.LEVEL)
    assert bands.simultaneous(100) == pytest.approx(1 - 0.05 / 100)


def test_a_band_on_a_logarithmic_axis_stays_above_zero():
    """Where one seed has nearly all, a band of the mean goes below 0; where it has all, nothing is known below."""
    squares = np.array([[1.0, 1.0], [1e-3, 0.0], [1e-3, 0.0]])
    assert bands.of_mean(squares).low[0] < 0
    band = bands.of_root_mean(squares)
    assert 0 < band.low[0] < band.middle[0] < band.high[0]
    assert band.low[1] == 0
    assert bands.of_root_mean(np.zeros((3, 1))).high == 0


def test_one_seed_has_no_band():
    for band in (bands.of_mean(np.ones((1, 2))), bands.of_root_mean(np.ones((1, 2)))):
        assert np.all(band.middle == 1)
        assert np.all(np.isnan([band.low, band.high]))
    assert np.isnan(bands.of_slope(np.array([1.0, 2.0]), np.array([[1.0, 2.0]])).low)
    assert np.isnan(bands.of_positive(np.sum, np.ones((1, 2))).low)


def test_a_slope_between_two_points_is_the_logarithm_of_their_ratio(samples):
    values = samples[0][:, :2]
    slope = bands.of_slope(np.array([1.0, np.e]), values)
    ratio = bands.of_positive(lambda means: float(means[1] / means[0]), values)
    np.testing.assert_allclose(np.exp(slope), ratio, rtol=1e-12)


@dataclass(frozen=True)
class Config:
    """Configuration of a run folder."""

    size: int = 1


def test_an_interrupted_folder_keeps_what_is_done_and_nothing_half_done(tmp_path):
    """Ctrl-C in the third piece: the first two are not computed again, the third is."""
    calls = []

    def compute(name, fails=False):
        calls.append(name)
        if fails:
            raise KeyboardInterrupt
        return {"values": np.arange(3.0)}

    record.open_folder(tmp_path, Config(), size="smoke")
    for name in "ab":
        record.kept(tmp_path, name, lambda name=name: compute(name))
    with pytest.raises(KeyboardInterrupt):
        record.kept(tmp_path, "c", lambda: compute("c", fails=True))
    (tmp_path / record.PIECES / "d.unfinished").write_bytes(b"half")
    record.open_folder(tmp_path, Config(), size="smoke")
    for name in "abcd":
        found = record.kept(tmp_path, name, lambda name=name: compute(name))
        assert list(found) == ["values"]
        np.testing.assert_array_equal(found["values"], np.arange(3.0))
    assert calls == ["a", "b", "c", "c", "d"]
    assert record.seconds(tmp_path) > 0
    piece = tmp_path / record.PIECES / "a.npz"
    whole = piece.read_bytes()
    for damaged in (b"", whole[:100], whole.replace(np.float64(2.0).tobytes(), np.float64(3.0).tobytes())):
        piece.write_bytes(damaged)
        with pytest.raises(ValueError, match=r"a\.npz .*damaged.*remove"):
            record.kept(tmp_path, "a", lambda: compute("a"))


def test_a_folder_of_another_configuration_is_refused(tmp_path):
    record.open_folder(tmp_path, Config(), size="smoke")
    with pytest.raises(ValueError, match=r"size = 1 .* 2 .*--run-dir"):
        record.open_folder(tmp_path, Config(size=2), size="smoke")
    config = tmp_path / record.CONFIG
    assert json.loads(config.read_text())["size"] == 1
    config.write_text("{}")  # as if both fields were new
    record.open_folder(tmp_path, Config(), size="smoke")
    with pytest.raises(ValueError, match=r"size = 1 there, 2 now"):
        record.open_folder(tmp_path, Config(size=2), size="smoke")
    config.write_text("")
    with pytest.raises(ValueError, match=r"config.json is damaged"):
        record.open_folder(tmp_path, Config(), size="smoke")


def simulated(curvature, num_workers, step_size, delay, seed=0, num_steps=200_000):
    """Return the mean of (a x)² if a worker is missing the messages of the last `delay` steps."""
    noise = np.random.default_rng(seed).normal(size=(num_steps, num_workers))
    x, total = 0.0, 0.0
    sent = np.zeros((delay, num_workers)) if delay else np.zeros((1, num_workers))
    for step in range(num_steps):
        lacked = sent.sum() - sent.sum(axis=0) if delay else np.zeros(num_workers)
        grads = curvature * (x + step_size / num_workers * lacked) + noise[step]
        sent[step % len(sent)] = grads
        x -= step_size * grads.mean()
        total += (curvature * x) ** 2
    return total / num_steps


@pytest.mark.parametrize(("num_workers", "delay"), [(1, 3), (3, 0), (3, 4)])
def test_late_messages_have_the_predicted_floor(num_workers, delay):
    """Against a simulation worker by worker; 200,000 steps leave 2 %. The floor of another delay is 10 % away."""
    coordinates = (np.array([0.5]), np.array([1.0]))
    predicted = noise_floors.late(coordinates, num_workers=num_workers, step_size=0.3, delay=delay)
    measured = simulated(0.5, num_workers, 0.3, delay)
    assert measured == pytest.approx(predicted, rel=0.03)
    if num_workers > 1:
        other = noise_floors.late(coordinates, num_workers=num_workers, step_size=0.3, delay=delay + 1)
        assert measured != pytest.approx(other, rel=0.03)


def test_floors_that_are_known_in_closed_form():
    """Synchronous SGD: α a s / (2 - α a) / n; one worker is never late; an unstable recursion raises an error."""
    curvatures, variances = np.array([0.1, 0.7, 1.0]), np.array([1.0, 2.0, 3.0])
    exact = np.sum(0.2 * curvatures * variances / (2 - 0.2 * curvatures))
    for num_workers in (1, 5):
        found = noise_floors.late((curvatures, variances), num_workers=num_workers, step_size=0.2, delay=0)
        assert found * num_workers == pytest.approx(exact)
    assert noise_floors.late((curvatures, variances), num_workers=1, step_size=0.2, delay=7) == pytest.approx(exact)
    assert noise_floors.server((curvatures, variances), num_workers=1, step_size=0.2) == pytest.approx(exact)
    with pytest.raises(ValueError, match="unstable"):
        noise_floors.late((curvatures, variances), num_workers=4, step_size=0.5, delay=8)


def test_a_server_has_the_predicted_floor():
    """Against a simulation of n workers of which any is the next; synchronous SGD's floor is 9 % lower."""
    rng, num_workers, step = np.random.default_rng(1), 4, 0.25
    views, x, total, num_steps = np.zeros(num_workers), 0.0, 0.0, 400_000
    workers, noise = rng.integers(num_workers, size=num_steps), rng.normal(size=num_steps)
    for worker, draw in zip(workers, noise, strict=True):
        x -= step * (0.5 * views[worker] + draw)
        views[worker] = x
        total += (0.5 * x) ** 2
    coordinates = (np.array([0.5]), np.array([1.0]))
    predicted = noise_floors.server(coordinates, num_workers=num_workers, step_size=num_workers * step)
    assert total / num_steps == pytest.approx(predicted, rel=0.03)
    synchronous = noise_floors.late(coordinates, num_workers=num_workers, step_size=num_workers * step, delay=0)
    assert predicted > 1.05 * synchronous


def test_curvatures_and_noise_at_a_minimum():
    """The trace of the noise is the variance that the problem enumerates; a quadratic's are its own."""
    problem = nonconvex_logistic.build(num_workers=1, dim=4, num_examples=32)
    curvatures, variances = noise_floors.near_minimum(problem)
    assert np.all(curvatures > 0)
    assert variances.sum() <= problem.constants.grad_variance
    built = quadratic.build(num_workers=3, dim=5, noise=2.0, centre_spread=0.0)
    own = noise_floors.of_quadratic(built)
    np.testing.assert_allclose(own[0], built.data["curvatures"][0])
    assert own[1].sum() == pytest.approx(4.0)


def test_a_linear_problem_has_the_second_moment_it_declares(key):
    """‖a‖² + s² = 1 for any share of noise; without noise in every sample."""
    for noise in (0.0, 0.6, 1.0):
        problem = identical_workers.linear(num_workers=500, dim=20, noise=noise)
        views = jnp.ones((500, 20))
        keys = jax.random.split(key, 500)
        losses, grads = problem.oracle(keys, views, problem.data, jnp.arange(500, dtype=jnp.int32))
        squares = np.sum(np.asarray(grads) ** 2, axis=1)
        assert squares.mean() == pytest.approx(1.0, abs=0.1 if noise else 1e-6)
        assert problem.constants.grad_variance == pytest.approx(noise**2)
        np.testing.assert_allclose(losses[0], problem.objective(views[0], problem.data), rtol=1e-6)


def test_problems_side_by_side_do_what_each_does_alone(key):
    alone = {
        name: identical_workers.linear(num_workers=3, dim=4, noise=noise) for name, noise in (("a", 0.0), ("b", 0.5))
    }
    together = identical_workers.side_by_side(alone)
    params = together.init(key)
    views = jax.tree.map(lambda leaf: jnp.broadcast_to(leaf, (3, *leaf.shape)), params)
    keys, workers = jax.random.split(key, 3), jnp.arange(3, dtype=jnp.int32)
    losses, grads = together.oracle(keys, views, together.data, workers)
    for name, problem in alone.items():
        own, found = problem.oracle(keys, views[name], problem.data, workers)
        np.testing.assert_array_equal(grads[name], found)
        losses = losses - own
    np.testing.assert_allclose(losses, 0.0, atol=1e-12)


def test_what_compression_without_memory_loses_shows_against_full_gradients(key):
    """Global parameters follow full gradients exactly, and views stray from them; without compression not."""
    problem = identical_workers.linear(num_workers=2, dim=8, noise=0.0)
    for compressor, strays in ((None, False), (compressors.top_k(0.25), True)):
        inner = synchronous_sgd.build(problem.oracle, num_workers=2, step_size=0.1, compressor=compressor)
        algorithm = full_gradients.tracked(inner, step_size=0.1)
        state = algorithm.init(key, problem.init(key))
        for _ in range(3):
            before = algorithm.global_params(state)
            state, info = algorithm.step(key, state, problem.data)
            moved = algorithm.global_params(state) - before
            np.testing.assert_allclose(moved, -0.1 * np.mean(info.grads, axis=0), rtol=1e-6)
            np.testing.assert_allclose(moved, np.sum(info.weights[:, None] * info.updates, axis=0), rtol=1e-6)
        assert (np.abs(info.views - before[None]).max() > 0.01) == strays


def test_ticks_have_room_and_are_plain_numbers():
    """No two labels of a small panel collide; an axis within one decade is labelled, too."""
    with figures.paper():
        figure, axes = figures.panels(1, 4, height=1.7)
        axis = axes[0, 0]
        axis.plot([0.0125, 0.025, 0.05, 0.1], [2.1, 3.0, 4.0, 8.0])
        axis.set(xscale="log", yscale="log")
        figures.plain_ticks(axis, [0.0125, 0.025, 0.05, 0.1])
        figures.plain_decades(axis)
        figure.canvas.draw()
        labels = [label for label in axis.get_xticklabels() if label.get_text()]
        boxes = sorted((label.get_window_extent() for label in labels), key=lambda box: box.x0)
        assert len(boxes) >= 3
        assert all(left.x1 < right.x0 for left, right in itertools.pairwise(boxes))
        texts = [label.get_text() for label in axis.get_yticklabels()]
        assert len(texts) >= 2
        assert set(texts) <= {"2", "3", "4", "5", "6", "8"}
        plt.close(figure)


def test_tables_have_one_content_in_all_forms(tmp_path):
    tables.save_csv(tmp_path / "points.csv", ("name", "value"), [("a", 1 / 3), ("b", None), ("c", float("nan"))])
    assert (tmp_path / "points.csv").read_text().splitlines() == ["name,value", "a,0.333333", "b,", "c,"]
    assert tables.as_markdown(("", "x"), [("a", "1")]) == "|  | x |\n| --- | ---: |\n| a | 1 |\n"
    assert bands.as_text(bands.Band(*map(np.asarray, (1.0, 0.5, 2.0)))) == "1 [0.5, 2]"
    assert bands.as_text(bands.Band(*map(np.asarray, (1.0, np.nan, np.nan)))) == "1"


RESULTS = Results(
    [
        {"method": method, "n": n, "loss": np.array([1.0, 3.0]) * n, "curve": np.arange(8.0).reshape(2, 4) + n}
        for method in ("local", "gossip")
        for n in (1, 2)
    ]
)


class TestResults:
    """Selections and files of one list of results."""

    def test_columns_have_the_seeds_first(self):
        assert RESULTS["n"].tolist() == [1, 2, 1, 2]
        assert RESULTS.where(method="local")["loss"].tolist() == [[1, 2], [3, 6]]
        assert RESULTS["curve"].shape == (2, 4, 4)

    def test_a_tuple_matches_any_of_its_entries(self):
        assert len(RESULTS.where(method=("local", "gossip"), n=2)) == 2
        assert len(RESULTS.where(n=(1, 3))) == 2
        with pytest.raises(KeyError, match=r"no result.* nn"):
            RESULTS.where(nn=1)

    def test_a_single_result_is_the_only_one(self):
        assert RESULTS.only(method="gossip", n=2)["loss"].tolist() == [2, 6]
        for wanted, number in (({"n": 1}, 2), ({"n": 3}, 0)):
            with pytest.raises(LookupError, match=f"{number} results have"):
                RESULTS.only(**wanted)

    def test_groups_keep_their_order(self):
        assert list(RESULTS.by("method")) == ["local", "gossip"]
        assert list(RESULTS.by("n", "method")) == [(1, "local"), (2, "local"), (1, "gossip"), (2, "gossip")]
        assert RESULTS.by("method")["gossip"]["n"].tolist() == [1, 2]

    def test_a_file_has_a_line_for_each_seed_and_point(self, tmp_path):
        """A single value is repeated; a curve that all seeds share is written with each; curves are thinned."""
        path = tmp_path / "points.csv"
        rows = [{"method": "local", "step": np.arange(4.0)[None], **RESULTS.rows[0]}, {"method": "exact", "bound": 0.5}]
        Results(rows).save(path, num_points=2)
        assert path.read_text(encoding="utf-8").splitlines() == [
            "method,n,bound,seed,step,loss,curve",
            "local,1,,0,0,1,1",
            "local,1,,0,2,1,3",
            "local,1,,1,0,3,5",
            "local,1,,1,2,3,7",
            "exact,,0.5,0,,,",
        ]


def band(*ends):
    """Build a band from tuples (middle, low, high)."""
    return bands.Band(*np.array(ends, float).T)


@pytest.mark.parametrize(
    ("rule", "kept", "broken"),
    [
        (judging.above(1), (2, 1.5, 3), (0.5, 0, 1)),
        (judging.at_least(1), (2, 1, 3), (0.5, 0, 0.9)),
        (judging.at_least(1, "high"), (0.5, 0, 1), (0.5, 0, 0.9)),
        (judging.below(1), (0.5, 0, 0.9), (2, 1, 3)),
        (judging.at_most(1, "low"), (2, 1, 3), (2, 1.1, 3)),
        (judging.at_most(1, "middle"), (1, 0, 3), (2, 1.1, 3)),
        (judging.near(1, within=0.1), (1.3, 1.1, 1.5), (1.3, 1.2, 1.4)),
        (judging.near_by_share(2, 0.05), (2.09, 2.08, 2.1), (2.2, 2.1, 2.3)),
    ],
)
def test_a_claim_holds_if_all_bands_satisfy_its_rule(rule, kept, broken):
    """If one of several bands violates the rule, the claim reports it."""
    assert judging.claim("x", band(kept), rule).holds
    found = judging.claim("x of {}", band(kept, broken), rule, ["a", "b"])
    assert not found.holds
    assert found.expected.endswith(", simultaneously")
    assert judging.claim("x", band(kept, kept), rule).holds
    assert [each.holds for each in judging.claim_each("{}", band(kept, broken), rule, "ab")] == [True, False]


def test_the_band_closest_to_violating_a_rule_is_reported():
    several = band((3, 2, 4), (1.5, 1.2, 1.8), (5, 4, 6))
    found = judging.claim("x of {}", several, judging.above(1), ["a", "b", "c"], source=judging.PAPER)
    assert (found.claim, found.measured, found.low, found.high) == ("x of b", 1.5, 1.2, 1.8)
    assert found.source == judging.PAPER
    assert judging.claim("{}", several, judging.below(9), "abc").claim == "c"
    assert judging.claim("{}", several, judging.near(3, 0), "abc").claim == "c"


def test_ratios_are_paired_by_seed():
    """Seeds that differ widely leave no doubt about a factor that all of them have."""
    values = np.array([[1.0, 2.0], [3.0, 4.0], [9.0, 5.0]])
    for found in (ratios.of_means(2 * values, values), ratios.geometric(np.log(2 * values) - np.log(values))):
        np.testing.assert_allclose(found, 2, rtol=1e-12)
    np.testing.assert_allclose(ratios.signed(-values[:, 0], values[:, 0]), -1, rtol=1e-12)
    alone = ratios.of_means(values)
    np.testing.assert_allclose(alone.middle, values.mean(axis=0))
    assert (alone.low > 0).all()


def test_an_experiment_writes_all_from_its_results(tmp_path):
    """Without its own table, the experiment writes the table of all results."""

    def claims(results, config):
        assert config == Config()
        return [judging.claim("loss", bands.of_mean(results["loss"]), judging.above(-99))]

    def plot(results, _):
        figure, axes = figures.panels(1, 2, height=2.0)
        panels.lines(axes[0, 0], results, "n", "loss", by="method")
        panels.bars(axes[0, 1], bands.of_mean(results["loss"]), results["method"])
        assert [text.get_text() for text in axes[0, 1].get_yticklabels()] == results["method"].tolist()
        return figure

    main = experiment("Why?", lambda *_: RESULTS, claims=claims, plot=plot)
    answer = main(Config(), size="smoke", run_dir=tmp_path)
    assert [claim.holds for claim in answer.claims] == [True]
    assert answer.table.startswith("| method | n | loss |\n")
    assert "| local | 1 | 2 [" in answer.table
    names = {"answer.json", "config.json", "figure.pdf", "figure.png", "figure.txt", "pieces", "points.csv", "table.md"}
    assert {path.name for path in tmp_path.iterdir()} == {*names, "lock"}


def test_pieces_of_seeds_are_stacked_and_searches_are_kept(tmp_path):
    record.open_folder(tmp_path, Config(), size="smoke")
    seeds = record.kept_seeds(tmp_path, "run", 3, lambda number: {"loss": np.array([number, 1.0])})
    assert seeds["loss"].tolist() == [[0, 1], [1, 1], [2, 1]]
    costs = sweeps.kept_search(tmp_path, "search", lambda size: abs(np.log(size / 0.2)), 0.1)
    assert sweeps.best(costs) == 0.2
    assert sweeps.kept_search(tmp_path, "search", pytest.fail, 0.1) == costs
    names = {"run_0", "run_1", "run_2", "search", "search_at_0.1", "search_at_0.2", "search_at_0.4"}
    assert {path.stem for path in (tmp_path / record.PIECES).iterdir()} == names


# Step sizes as part of the data, the search for a step size, and the layers of a network in order.


@pytest.fixture(scope="module")
def problem():
    """Return a small network whose parameters are a tree."""
    return mlp.build(num_workers=2, batch_size=4, widths=(3,))


def train(problem, data, step_size):
    """Train for a few steps and return the parameters."""
    algorithm = synchronous_sgd.build(problem.oracle, num_workers=2, step_size=step_size)
    return run.run(algorithm, problem.init(jax.random.key(1)), data, num_steps=3, key=jax.random.key(2)).params


def test_a_step_size_in_the_data_acts_as_a_step_size(problem):
    """With α in the data and a step size of 1, a run equals that with step size α.

    Parameters may also be one vector.
    """
    expected = ravel_pytree(train(problem, problem.data, 0.25))[0]
    swept = train(sweeps.sweepable(problem), sweeps.with_step_size(problem, 0.25), 1.0)
    np.testing.assert_allclose(ravel_pytree(swept)[0], expected, rtol=1e-6, atol=1e-7)
    flat = arrangements.as_vector(problem)
    params = train(sweeps.sweepable(flat), sweeps.with_step_size(flat, 0.25), 1.0)
    assert params.ndim == 1
    np.testing.assert_allclose(params, expected, rtol=1e-6, atol=1e-7)
    assert float(flat.objective(params, flat.data)) == pytest.approx(
        float(problem.objective(train(problem, problem.data, 0.25), problem.data)), rel=1e-5
    )
    assert set(flat.evaluate(params)) == set(problem.evaluate(problem.init(jax.random.key(1))))


@pytest.mark.parametrize("start", [0.25, 1.0, 8.0, 64.0])
def test_a_search_ends_with_higher_costs_on_both_sides(start):
    found = sweeps.search(lambda size: (math.log2(size) - 3) ** 2, start)
    assert min(found, key=found.__getitem__) == 8
    assert {4.0, 8.0, 16.0} <= set(found)
    assert list(found) == sorted(found)


def test_the_winner_of_a_tie_is_not_at_the_edge_and_a_plateau_ends_the_search():
    assert list(sweeps.search(lambda size: abs(math.log2(size) + 0.5), 1.0)) == [0.25, 0.5, 1.0, 2.0]
    assert list(sweeps.search(lambda size: max(size, 1.0), 1.0)) == [0.25, 0.5, 1.0, 2.0]
    assert list(sweeps.search(lambda _: 1.0, 1.0)) == [0.5, 1.0, 2.0]


def test_a_search_starts_below_diverging_step_sizes():
    found = sweeps.search(lambda size: math.nan if size >= 4 else -size, 4.0)
    assert min(found, key=found.__getitem__) == 2
    assert found[4.0] == math.inf


def test_layers_are_ordered_by_their_use_and_count_their_operations():
    """The order is not that of their names.

    A product counts 2 for each entry of its matrix, and later operations 1 per entry.
    """

    def forward(params, inputs):
        hidden = jnp.maximum(inputs @ params["z_first"], 0.0) * params["scale"].reshape(1, 4)
        return hidden @ params["a_last"]

    params = {"a_last": jnp.zeros((4, 2)), "scale": jnp.zeros(4), "z_first": jnp.zeros((3, 4))}
    costs = layers.measure(forward, params, jnp.zeros((1, 3)))
    assert costs.order == (2, 1, 0)
    assert costs.elements.tolist() == [12, 4, 8]
    assert costs.operations.tolist() == [2 * 12 + 4, 4, 2 * 8]


def test_a_convolution_counts_its_kernel_for_every_output():
    def forward(params, images):
        return jax.lax.conv_general_dilated(images, params, (2, 2), "SAME", dimension_numbers=("NHWC", "HWIO", "NHWC"))

    costs = layers.measure(forward, jnp.zeros((3, 3, 2, 5)), jnp.zeros((1, 8, 8, 2)))
    assert costs.operations.tolist() == [2 * (4 * 4 * 5) * (3 * 3 * 2)]


def test_an_unused_leaf_is_noticed():
    with pytest.raises(AssertionError, match="not used"):
        layers.measure(lambda params, inputs: params[0] * inputs, (jnp.zeros(1), jnp.zeros(1)), jnp.zeros(1))


def test_a_network_with_ordered_layers_is_the_same_network():
    """The parameters begin with the first layer and end with the last. Loss and gradients equal those of the tree."""
    tree = resnet.build(num_workers=2, batch_size=1, depth=8, width=2, strategy="map")
    params = tree.init(jax.random.key(0))
    module = resnet.ResNet(8, 10, "group", 2)
    image = jax.ShapeDtypeStruct((1, 8, 8, 1), jnp.float32)
    costs = layers.measure(lambda p, x: flax_modules.apply(module, {"params": p}, x), params, image)
    ordered = arrangements.in_order(tree, costs.order)
    sequence = ordered.init(jax.random.key(0))
    assert sequence[0].shape == params["Conv_0"]["kernel"].shape
    assert {leaf.shape for leaf in sequence[-2:]} == {leaf.shape for leaf in params["Dense_0"].values()}
    assert [leaf.size for leaf in sequence] == costs.elements.tolist()

    views = jax.tree.map(lambda leaf: leaf[None], params)
    in_sequence = tuple(leaf[None] for leaf in sequence)
    keys, workers = jax.random.split(jax.random.key(3), 1), jnp.zeros(1, jnp.int32)
    losses, grads = jax.jit(tree.oracle)(keys, views, tree.data, workers)
    same_losses, same = jax.jit(ordered.oracle)(keys, in_sequence, tree.data, workers)
    np.testing.assert_allclose(losses, same_losses, rtol=1e-6)
    leaves = jax.tree.leaves(grads)
    for layer, leaf in enumerate(costs.order):
        np.testing.assert_allclose(same[layer], leaves[leaf], rtol=1e-4, atol=1e-6)
