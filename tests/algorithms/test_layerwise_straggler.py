"""Deadlines and layer-wise straggler SGD, by hand: which layers workers reach, how likely, and the resulting steps."""

import itertools
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import base, clocks, deadlines, oracles, stacked
from elastic_jax._core import by_name
from elastic_jax.algorithms import layerwise_straggler_sgd, synchronous_sgd

LINEAR = oracles.from_loss(lambda params, slope: slope * sum(jnp.sum(leaf) for leaf in jax.tree.leaves(params)))
PARAMS = {"a": jnp.zeros(2), "b": jnp.zeros((2, 3)), "c": jnp.zeros(())}
BITS = [64 * 2, 64 * 6, 64]
SLOPES = jnp.array([1.0, 2.0, 4.0])


def fixed(depths, chances=None):
    """Return a deadline with given depths, one row per step, in which every step takes 2 seconds."""
    chances_of = None if chances is None else partial(_constant_chances, chances=chances)
    return deadlines.Deadline(partial(_handed_out, depths=np.atleast_2d(depths)), chances_of)


def _handed_out(key, step, num_workers, num_layers, *, depths):
    del key, num_workers, num_layers
    return jnp.asarray(depths, jnp.int32)[step], jnp.float32(2.0)


def _constant_chances(num_workers, num_layers, *, chances):
    return np.broadcast_to(chances, (num_workers, num_layers))


def _ones(keys, views, data, workers):
    del keys, data
    return jnp.zeros(workers.shape[0]), jax.tree.map(jnp.ones_like, views)


def one_step(algorithm, data=SLOPES, params=PARAMS):
    state = algorithm.init(jax.random.key(0), params)
    return algorithm.step(jax.random.key(1), state, data)


@pytest.mark.slow
def test_a_layer_is_the_mean_over_the_workers_that_reached_it():
    """α = 1/2, slopes 1, 2, 4 and depths 1, 3, 2.

    All workers reach layer c, workers 1 and 2 reach layer b, and only worker 1 reaches layer a.
    """
    chances = np.tile([0.5, 0.75, 1.0], (3, 1))  # 1 - p = 7/8, 63/64, 1
    algorithm = layerwise_straggler_sgd.build(LINEAR, num_workers=3, step_size=0.5, deadline=fixed([1, 3, 2], chances))
    state, info = one_step(algorithm)
    np.testing.assert_allclose(state.params["a"], -1.0 * 8 / 7, rtol=1e-14)
    np.testing.assert_allclose(state.params["b"], -1.5 * 64 / 63, rtol=1e-14)
    np.testing.assert_allclose(state.params["c"], -3.5 / 3, rtol=1e-14)
    np.testing.assert_allclose(info.updates["a"][:, 0], [0, -1.0 * 3 * 8 / 7, 0], rtol=1e-14)
    np.testing.assert_allclose(info.updates["b"][:, 1, 1], [0, -1.5 * 64 / 63, -3 * 64 / 63], rtol=1e-14)
    np.testing.assert_allclose(info.grads["a"][:, 0], SLOPES)
    assert info.bits_sent.tolist() == [BITS[2], sum(BITS), BITS[1] + BITS[2]]
    assert float(info.elapsed) == 2.0


@pytest.mark.slow
def test_a_layer_that_no_worker_reached_does_not_change():
    """With depths 0, 1, 1, only the last layer moves.

    Worker 0 reached no layer, so it sends nothing, not even its NaN.
    """
    chances = np.tile([0.5, 0.75, 0.875], (3, 1))
    algorithm = layerwise_straggler_sgd.build(LINEAR, num_workers=3, step_size=0.5, deadline=fixed([0, 1, 1], chances))
    state, info = one_step(algorithm, jnp.array([jnp.nan, 2.0, 4.0]))
    assert not np.any(state.params["a"])
    assert not np.any(state.params["b"])
    np.testing.assert_allclose(state.params["c"], -1.5 * 512 / 511, rtol=1e-14)
    assert info.bits_sent.tolist() == [0, BITS[2], BITS[2]]
    assert info.workers.tolist() == [0, 1, 2]


@pytest.mark.slow
def test_without_correction_stragglers_count_as_zeros():
    """With the depths 1, 3, 2, all sums are divided by n = 3, and no probabilities are needed."""
    algorithm = layerwise_straggler_sgd.build(
        LINEAR, num_workers=3, step_size=0.5, deadline=fixed([1, 3, 2]), is_corrected=False
    )
    state, info = one_step(algorithm)
    found = [state.params["a"][0], state.params["b"][0, 0], state.params["c"]]
    np.testing.assert_allclose(found, [-1 / 3, -1.0, -3.5 / 3], rtol=1e-14)
    np.testing.assert_allclose(info.updates["b"][:, 0, 0], [0, -1.0, -2.0], rtol=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize("is_corrected", [True, False])
def test_if_all_workers_finish_it_is_synchronous_sgd(is_corrected):
    """A bare array is one layer, which all workers reach. The same holds for any parameters without a deadline."""
    for params, deadline in ((jnp.ones(4), None), (PARAMS, deadlines.none())):
        found = layerwise_straggler_sgd.build(
            LINEAR, num_workers=3, step_size=0.5, deadline=deadline, is_corrected=is_corrected
        )
        state, info = one_step(found, params=params)
        expected, expected_info = one_step(synchronous_sgd.build(LINEAR, num_workers=3, step_size=0.5), params=params)
        jax.tree.map(np.testing.assert_array_equal, state.params, expected.params)
        np.testing.assert_array_equal(info.bits_sent, expected_info.bits_sent)
        assert float(info.elapsed) == 0


@pytest.mark.slow
def test_a_single_worker_is_unbiased():
    """For n = 1, a layer that is reached with probability 1/3 moves three times as far, or not at all."""
    algorithm = layerwise_straggler_sgd.build(LINEAR, num_workers=1, step_size=1.0)

    def after(key):
        return algorithm.step(key, algorithm.init(key, PARAMS), jnp.ones(1))[0].params["a"][0]

    found = np.asarray(jax.jit(jax.vmap(after))(jax.random.split(jax.random.key(0), 3000)))
    assert set(np.round(found, 12)) == {-3.0, 0.0}
    assert found.mean() == pytest.approx(-1, abs=5 * np.sqrt(2 / 3000))


@pytest.mark.slow
def test_momentum_gets_zeros_for_layers_that_were_not_reached():
    """Worker 0 reaches layer a only in the second step, so its momentum there is the last gradient."""
    optimizer, deadline = optax.sgd(0.5, momentum=0.5), fixed([[1, 3, 3], [3, 3, 3]])
    algorithm = layerwise_straggler_sgd.build(
        LINEAR, num_workers=3, optimizer=optimizer, deadline=deadline, is_corrected=False
    )
    state = algorithm.init(jax.random.key(0), PARAMS)
    for t in range(2):
        state, info = algorithm.step(jax.random.key(t), state, SLOPES)
    np.testing.assert_allclose(info.updates["a"][:, 0], -0.5 * np.array([1.0, 3.0, 6.0]))
    np.testing.assert_allclose(info.updates["c"], -0.5 * np.array([1.5, 3.0, 6.0]))


@pytest.mark.slow
def test_depths_of_a_clock_by_hand():
    """In 1 second, whole gradients of 1, 1.5 and 3 seconds reach 3, 2 and 1 layers, and slower ones none."""
    clock = clocks.recorded([[1.0, 0.9], [1.5, 1.6], [3.0, 3.1]])
    deadline = deadlines.after(1.0, clock)
    for t, (expected, seconds) in enumerate([([3, 2, 1], 1.0), ([3, 1, 0], 1.0)]):
        depths, elapsed = deadline.draw(jax.random.key(0), jnp.int32(t), 3, 3)
        assert depths.tolist() == expected
        assert float(elapsed) == seconds
    assert np.asarray(deadlines.reached(depths, 3)).tolist() == [[True] * 3, [False, False, True], [False] * 3]
    early = deadlines.after(5.0, clocks.recorded([[1.0], [2.0]]))
    depths, elapsed = early.draw(jax.random.key(0), jnp.int32(0), 2, 4)
    assert depths.tolist() == [4, 4]
    assert float(elapsed) == 2.0  # all workers finish early


@pytest.mark.slow
@pytest.mark.parametrize("num_layers", [1, 2, 3, 7])
@pytest.mark.parametrize("seconds", [0.1, 0.3, 1.0])
def test_ties_of_constant_times_agree_with_the_probabilities(seconds, num_layers):
    """With constant times, a layer is always or never reached, and draws agree."""
    for share in range(1, num_layers + 1):
        deadline = deadlines.after(seconds, clocks.constant(seconds * num_layers / share))
        depths, _ = deadline.draw(jax.random.key(0), jnp.int32(0), 2, num_layers)
        assert depths.tolist() == deadline.chances(2, num_layers).sum(axis=1).tolist() == [share] * 2


MADE = {
    "uniform": deadlines.uniform(),
    "uniform, some": deadlines.uniform(0.4),
    "none": deadlines.none(),
    "exponential": deadlines.after(0.4),
    "pareto": deadlines.after(1.2, clocks.pareto(1.5)),
    "speeds": deadlines.after(0.5, clocks.per_worker(clocks.gamma(2.0, 0.5), (1.0, 2.0, 5.0))),
}


@pytest.mark.parametrize("deadline", MADE.values(), ids=MADE)
def test_draws_have_the_declared_probabilities(deadline):
    """This holds to 5 standard errors for each worker and layer, and for each layer that no worker reaches."""
    n, num_layers, number = 3, 4, 4000
    keys = jax.random.split(jax.random.key(4), number)
    draw = jax.jit(jax.vmap(lambda key: deadline.draw(key, jnp.int32(0), n, num_layers)[0]))
    is_reached = np.asarray(jax.vmap(deadlines.reached, (0, None))(draw(keys), num_layers))
    chances, any_reaches = deadline.chances(n, num_layers), deadlines.prob_any_reaches(deadline, n, num_layers)
    for found, expected in ((is_reached, chances), (is_reached.any(axis=1), any_reaches)):
        assert np.all(np.abs(found.mean(axis=0) - expected) <= 5 * np.sqrt(expected * (1 - expected) / number) + 1e-12)
    np.testing.assert_allclose(any_reaches, 1 - np.prod(1 - chances, axis=0), rtol=1e-12)
    assert np.all(np.diff(chances, axis=1) >= 0)


def test_uniform_probabilities_are_those_of_the_paper():
    """No worker reaches layer l with probability p_l = (1 - l/L)^n, l = 1, ..., L."""
    any_reaches = deadlines.prob_any_reaches(deadlines.uniform(), 5, 4)
    np.testing.assert_allclose(1 - any_reaches, (1 - np.arange(1, 5) / 4) ** 5, atol=1e-15)
    some = deadlines.prob_any_reaches(deadlines.uniform(0.9), 5, 4)
    np.testing.assert_allclose(1 - some, (0.9 * (1 - np.arange(1, 5) / 4)) ** 5, atol=1e-15)


def test_a_small_probability_keeps_its_precision():
    """1 - p = 3e-18 is correct to all digits."""
    deadline = fixed([1, 1, 1], 1e-18)
    np.testing.assert_allclose(deadlines.prob_any_reaches(deadline, 3, 2), 3e-18, rtol=1e-12)


@pytest.mark.slow
def test_corrected_factors_have_mean_one():
    """Over all depths of two workers and two layers, the mean factor is 1, or the probability without correction."""
    deadline, depths = deadlines.uniform(), np.array(list(itertools.product([1, 2], repeat=2)))
    for is_corrected, expected in ((True, [1.0, 1.0]), (False, [0.5, 1.0])):
        found = [
            deadlines.factors(deadline, deadlines.reached(jnp.asarray(row, jnp.int32), 2), is_corrected=is_corrected)
            for row in depths
        ]
        np.testing.assert_allclose(np.mean(found, axis=(0, 1)), expected, rtol=1e-14)


@pytest.mark.slow
def test_rows_are_scaled_layer_by_layer_and_keep_their_dtypes():
    """A factor of 0 gives 0 even if the entry is not finite."""
    rows = [jnp.ones((2, 3), jnp.float32), jnp.array([jnp.nan, 2.0])]
    scaled = stacked.scale_layers(jnp.array([[2.0, 0.0], [3.0, 4.0]]), rows)
    assert scaled[0].dtype == jnp.float32
    assert scaled[0].tolist() == [[2.0] * 3, [3.0] * 3]
    assert scaled[1].tolist() == [0.0, 8.0]


@pytest.mark.slow
def test_layers_of_different_dtypes_count_their_own_bits():
    """A step keeps float32 and float64 leaves."""
    params = [jnp.zeros(3, jnp.float32), jnp.zeros(5)]
    algorithm = layerwise_straggler_sgd.build(_ones, num_workers=2, deadline=fixed([1, 2]), is_corrected=False)
    state, info = one_step(algorithm, (), params)
    assert info.bits_sent.tolist() == [5 * 64, 5 * 64 + 3 * 32]
    assert [leaf.dtype for leaf in state.params] == [jnp.float32, jnp.float64]


@pytest.mark.slow
def test_deadlines_that_cannot_be_corrected_are_refused():
    """Examples are recorded times and layers that no worker can reach, which are allowed without correction.

    A deadline for another number of workers is always refused.
    """
    build, recorded = layerwise_straggler_sgd.build, deadlines.after(1.0, clocks.recorded([[1.0], [2.0]]))
    with pytest.raises(ValueError, match=r"^deadline .*recorded.*is_corrected = False"):
        build(LINEAR, num_workers=2, deadline=recorded)
    with pytest.raises(ValueError, match=r"^deadline .* 2 .*num_workers = 3"):
        build(LINEAR, num_workers=3, deadline=recorded, is_corrected=False)
    assert build(LINEAR, num_workers=2, deadline=recorded, is_corrected=False).num_workers == 2
    late = deadlines.after(0.5, clocks.constant(1.0))
    algorithm = build(LINEAR, num_workers=2, deadline=late)
    with pytest.raises(ValueError, match=r"^deadline .*early.*layer 1 of 3"):
        algorithm.init(jax.random.key(0), PARAMS)
    build(LINEAR, num_workers=2, deadline=late, is_corrected=False).init(jax.random.key(0), PARAMS)


@pytest.mark.slow
def test_a_deadline_can_be_written_as_text():
    """The text may contain a clock. The same schedule key gives the same depths."""
    bound = by_name.assignments(["deadline=after(0.5, clock=pareto(2.0))"], flag="--set")
    made, key = deadlines.after(0.5, clocks.pareto(2.0)), base.split_key(jax.random.key(3)).schedule
    depths = [deadline.draw(key, jnp.int32(0), 4, 3)[0].tolist() for deadline in (bound["deadline"], made)]
    assert depths[0] == depths[1]
