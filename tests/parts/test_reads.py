"""Read models hide the declared coordinates of recent writes."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from trajectories import QUADRATIC

from elastic_jax import base, oracles, reads
from elastic_jax.algorithms import shared_memory_sgd
from elastic_jax.laws.quick_keys import quick_key

TREE = {"a": jnp.zeros((20, 10)), "b": jnp.zeros(100), "c": jnp.zeros(())}
SIZE, DELAY, NUM_STEPS = 301, 4, 40


@pytest.fixture
def key():
    """Return a key whose bits compile ten times as fast as those of JAX."""
    return quick_key(5)


def recorded(model, key, params=TREE):
    return reads.record(model, key, num_steps=NUM_STEPS, params=params)


def within(count, num_draws, probability):
    """Check that a binomial count is within 5 standard deviations of its mean."""
    return abs(count - num_draws * probability) <= 5 * np.sqrt(num_draws * probability * (1 - probability))


def test_masks_hide_writes_at_the_declared_rate(key):
    """Each age has its rate within 5 standard deviations, and different ages are independent."""
    table = recorded(reads.masks(DELAY, 0.3), key)
    assert table.shape == (NUM_STEPS, DELAY, SIZE)
    for age in range(DELAY):
        assert within(table[:, age].sum(), table[:, age].size, 0.3)
    both = table[:, 0] & table[:, 1]
    assert within(both.sum(), both.size, 0.09)
    next_coordinate = table[:, 0, 1:] & table[:, 0, :-1]
    assert within(next_coordinate.sum(), next_coordinate.size, 0.09)


@pytest.mark.parametrize(("rate", "share"), [(0.0, 0.0), (1.0, 1.0)])
def test_masks_of_extreme_rates_hide_nothing_or_all(rate, share, key):
    assert recorded(reads.masks(DELAY, rate), key).mean() == share


def test_ages_hide_the_last_writes_of_each_coordinate_uniformly(key):
    """Each coordinate misses its last a writes.

    Each a in 0..τ is equally likely, and neighbours are independent.
    """
    table = recorded(reads.ages(DELAY), key)
    assert np.all(table[:, :-1] >= table[:, 1:])
    found = table.sum(axis=1)
    for age in range(DELAY + 1):
        assert within((found == age).sum(), found.size, 1 / (DELAY + 1))
    same = found[:, 1:] == found[:, :-1]
    assert within(same.sum(), same.size, 1 / (DELAY + 1))


def test_a_consistent_read_has_the_same_age_for_all_coordinates(key):
    """All leaves miss the same writes, and every age occurs."""
    table = recorded(reads.whole(DELAY), key)
    assert np.all(table == table[:, :, :1])
    assert np.all(table[:, :-1] >= table[:, 1:])
    assert set(table[:, :, 0].sum(axis=1)) == set(range(DELAY + 1))


def test_the_oldest_read_hides_everything_and_the_alternating_one_every_other_step(key):
    assert recorded(reads.oldest(DELAY), key).all()
    table = recorded(reads.alternating(DELAY), key)
    assert table[1::2].all()
    assert not table[::2].any()


@pytest.mark.parametrize("dtypes", [("float64", "float64"), ("float32", "float64")])
def test_the_adversary_hides_the_largest_coordinates_of_each_write(dtypes):
    """They are the largest of the whole model in absolute value, and their number is rounded up.

    Leaves may differ in dtype.
    """
    model = reads.largest(2, 0.4)
    writes = {
        "a": jnp.array([[1.0, -9.0], [0.5, 0.0]], dtypes[0]),
        "b": jnp.array([[[3.0, 2.0]], [[-7.0, 6.0]]], dtypes[1]),
    }
    unseen = model.draw(jax.random.key(0), jnp.int32(5), writes)
    assert model.is_adaptive
    assert unseen["a"].tolist() == [[False, True], [False, False]]
    assert unseen["b"].tolist() == [[[True, False]], [[True, True]]]


def test_only_the_adversary_depends_on_the_writes(key):
    """All other models draw the same for any writes, and declare that they are not adaptive."""
    random = np.random.default_rng(0)
    models = [reads.ages(2), reads.masks(2, 0.5), reads.whole(2), reads.oldest(2), reads.alternating(2)]
    writes = [jnp.asarray(random.normal(size=(2, 30))) for _ in range(2)]
    for model in [*models, reads.trace(random.random((3, 2, 30)) < 0.5)]:
        one, other = (model.draw(key, jnp.int32(1), each) for each in writes)
        np.testing.assert_array_equal(one, other)
        assert one.shape == (2, 30)
        assert one.dtype == bool
        assert not model.is_adaptive
    one, other = (reads.largest(2, 0.5).draw(key, jnp.int32(1), each) for each in writes)
    assert np.any(one != other)


@pytest.mark.slow
@pytest.mark.parametrize("model", [reads.ages(3), reads.masks(3, 0.5), reads.alternating(3), reads.whole(0)])
def test_a_run_with_a_replayed_record_is_the_same_run(model, key):
    """`trace` replays what `record` returns: a tree of parameters has the same views and ages in every step."""
    params = {"w": jnp.ones((2, 3)), "b": jnp.ones(2)}
    oracle = oracles.from_loss(lambda x, row: jnp.sum((x["w"] - row) ** 2) + jnp.sum((x["b"] - 3.0) ** 2))
    table = reads.record(model, key, num_steps=9, params=params)
    runs = []
    for each in (model, reads.trace(table)):
        algorithm = shared_memory_sgd.build(oracle, num_workers=2, step_size=0.05, reads=each)
        state, step = algorithm.init(key, params), jax.jit(algorithm.step)
        infos = []
        for t in range(9):
            state, info = step(base.step_key(key, t), state, jnp.array([1.0, 2.0]))
            infos.append((info.views, info.staleness))
        runs.append(infos)
    jax.tree.map(np.testing.assert_array_equal, *runs)


def test_a_trace_wraps_around_after_its_last_row(key):
    table = np.random.default_rng(1).random((3, 2, 5)) < 0.5
    model = reads.trace(table)
    for t in range(7):
        np.testing.assert_array_equal(model.draw(key, jnp.int32(t), jnp.zeros((2, 5))), table[t % 3])


def test_views_and_ages_agree_with_a_slow_reference(key):
    """The reference keeps a list of all writes and loops over ages and coordinates."""
    table = np.random.default_rng(2).random((20, 3, 4)) < 0.4
    algorithm = shared_memory_sgd.build(QUADRATIC, num_workers=2, step_size=0.5, reads=reads.trace(table))
    state, data, memory, writes = algorithm.init(key, jnp.zeros(4)), jnp.array([[1.0], [3.0]]), np.zeros(4), []
    data, step, workers = jnp.tile(data, (1, 4)), jax.jit(algorithm.step), set()
    for t in range(20):
        state, info = step(base.step_key(key, t), state, data)
        view, oldest = memory.copy(), 0
        for age in range(1, min(t, 3) + 1):
            for coordinate in range(4):
                if table[t, age - 1, coordinate]:
                    view[coordinate] -= writes[t - age][coordinate]
                    oldest = max(oldest, age)
        np.testing.assert_allclose(info.views[0], view, atol=1e-14)
        assert info.staleness.tolist() == [oldest]
        workers.add(int(info.workers[0]))
        writes.append(-0.5 * (view - np.asarray(data[info.workers[0]])))
        memory += writes[-1]
        np.testing.assert_allclose(algorithm.global_params(state), memory, atol=1e-14)
    assert workers == {0, 1}


def test_a_state_stores_as_many_writes_as_a_read_can_miss(key):
    """There are τ rows, and none if reads miss nothing."""
    oracle = oracles.from_loss(lambda x, row: jnp.sum((x - row) ** 2))
    for delay in (0, 1, 5):
        algorithm = shared_memory_sgd.build(oracle, num_workers=2, reads=reads.whole(delay))
        leaves = jax.tree.leaves(algorithm.init(key, jnp.zeros(3)).writes)
        assert [leaf.shape for leaf in leaves] == ([(delay, 3)] if delay else [])


@pytest.mark.parametrize(
    "table", [[], [[True]], np.ones((2, 3, 4)), np.ones((2, 3, 4), int), np.ones((0, 3, 4), bool), "a", None]
)
def test_a_trace_must_be_a_boolean_table(table):
    with pytest.raises(ValueError, match=r"^recorded .*shape.*booleans"):
        reads.trace(table)


def test_mismatched_traces_and_models_are_refused(key):
    """Examples are a trace for other parameters, a record of an adaptive model, and an object that is not a model."""
    table = np.ones((2, 1, 5), bool)
    algorithm = shared_memory_sgd.build(print, num_workers=2, reads=reads.trace(table))
    with pytest.raises(ValueError, match=r"^reads .* 5 .* 3 parameters$"):
        algorithm.init(key, jnp.zeros(3))
    with pytest.raises(ValueError, match=r"^model .*written"):
        reads.record(reads.largest(2, 0.5), key, num_steps=2, params=jnp.zeros(3))
    with pytest.raises(TypeError, match=r"^model = 3 is a int; .*reads\.ages"):
        reads.record(3, key, num_steps=2, params=jnp.zeros(3))
    with pytest.raises(TypeError, match=r"reads\.ages\(4\)"):
        reads.check(4)


def test_printing_a_model_shows_its_numbers():
    """Parameters are not hidden in a closure."""
    assert "rate=0.25" in repr(reads.masks(3, 0.25).draw)
    assert "max_delay=4" in repr(reads.check(None).draw)
