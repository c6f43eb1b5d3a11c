"""ADSAGA: steps computed by hand, shards, other optimisers, and invalid input."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from trajectories import QUADRATIC, follow

from elastic_jax import base, clocks, devices, links, oracles, problems, run
from elastic_jax.algorithms import adsaga_sgd, parameter_server_sgd

pytestmark = pytest.mark.slow


ALPHA = 0.5
KEY = jax.random.key(0)
SIZES = (3, 4)
"""Number of workers n and of functions per worker q."""


def numbered(params, batch):
    """Return the function's number as its loss, and the gradient of ‖x - target‖²/2."""
    target, number = (leaf[0] for leaf in batch)
    return number.astype(float), params - target


ON_SHARDS = oracles.from_value_and_grad(numbered, batch_size=1)


def shards(num_workers=SIZES[0], num_functions=SIZES[1], dim=2):
    """Return normally distributed targets and, as integers, the numbers of the functions."""
    targets = np.random.default_rng(0).normal(size=(num_workers, num_functions, dim))
    numbers = np.broadcast_to(np.arange(num_functions, dtype=np.int32), (num_workers, num_functions))
    sizes = jnp.full(num_workers, num_functions, jnp.int32)
    return base.Shards((jnp.asarray(targets), jnp.asarray(numbers)), sizes)


def steps(algorithm, data, number, *, params=None, keys=None):
    """Return the states [T + 1, ...] and the infos [T, ...]."""
    found = follow(algorithm, data, number, jnp.zeros(2) if params is None else params, keys, init_key=KEY)
    return tuple(jax.tree.map(lambda *leaves: np.stack(leaves), *each) for each in found)


def test_two_machines_by_hand():
    """The functions are (x - 1)²/2 and (x - 3)²/2, one per machine.

    The first machine takes 1 second, the second 2.5.
    """
    clock = clocks.recorded([[1.0], [2.5]])
    algorithm = adsaga_sgd.build(QUADRATIC, num_workers=2, step_size=ALPHA, clock=clock)
    states, info = steps(algorithm, jnp.array([[1.0], [3.0]]), 4, params=jnp.zeros(1))
    #  g    -1 at 0        -0.5 at 0.5    -3 at 0         -0.5 at 0.5, read before the other machine's step
    #  h    -1             0.5            -3              0
    #  x    0 + 0.5 · 1    0.5 - 0.5 · 0  0.5 + 0.5 · 3.25  2.125 + 0.5 · 1.75
    np.testing.assert_array_equal(info.workers[:, 0], [0, 0, 1, 0])
    np.testing.assert_array_equal(info.elapsed, [1.0, 1.0, 0.5, 0.5])
    np.testing.assert_array_equal(info.staleness[:, 0], [0, 0, 2, 1])
    np.testing.assert_array_equal(info.views.ravel(), [0.0, 0.5, 0.0, 0.5])
    np.testing.assert_array_equal(info.grads.ravel(), [-1.0, -0.5, -3.0, -0.5])
    np.testing.assert_array_equal(states.params.ravel(), [0.0, 0.5, 0.5, 2.125, 3.0])
    np.testing.assert_array_equal(states.mean_grad.ravel(), [0.0, -0.5, -0.25, -1.75, -1.75])
    np.testing.assert_array_equal(states.tables.reshape(5, 2), [[0, 0], [-1, 0], [-0.5, 0], [-0.5, -3], [-0.5, -3]])
    np.testing.assert_array_equal(info.updates.ravel(), [0.5, 0.25, 1.5, 0.25])
    np.testing.assert_array_equal(info.shift.ravel(), [0.0, -0.25, 0.125, 0.625])


def test_a_step_writes_one_entry_of_the_machine_that_finished():
    """The entry belongs to the function whose loss is reported and becomes the gradient at the view.

    All functions are drawn.
    """
    n, q = SIZES
    algorithm = adsaga_sgd.build(ON_SHARDS, num_workers=n, num_functions=q, step_size=0.1)
    states, info = steps(algorithm, shards(), 120)
    targets, drawn = shards().examples[0], info.losses[:, 0].astype(int)
    for t, (worker, function) in enumerate(zip(info.workers[:, 0], drawn, strict=True)):
        expected = states.tables[t].copy()
        expected[worker, function] = info.views[t, 0] - targets[worker, function]
        np.testing.assert_allclose(states.tables[t + 1], expected, rtol=1e-13, err_msg=f"{t}")
    pairs = set(zip(info.workers[:, 0].tolist(), drawn.tolist(), strict=True))
    assert pairs == {(worker, function) for worker in range(n) for function in range(q)}
    np.testing.assert_allclose(states.mean_grad, states.tables.mean(axis=(1, 2)), atol=1e-14)


def test_functions_are_drawn_from_the_key_of_the_samples_and_uniformly():
    """Changing the schedule key keeps the functions, changing the sample key keeps the machines.

    Each function is drawn a quarter of the time.
    """
    algorithm = adsaga_sgd.build(ON_SHARDS, num_workers=SIZES[0], num_functions=SIZES[1], step_size=0.1)

    def drawn(schedule, samples):
        keys = jnp.stack([jax.random.key(schedule), jax.random.key(samples)])
        _, info = steps(algorithm, shards(), 300, keys=keys)
        return info.workers[:, 0], info.losses[:, 0]

    (workers, functions), (others, same), (same_workers, other) = drawn(1, 2), drawn(3, 2), drawn(1, 4)
    np.testing.assert_array_equal(functions, same)
    np.testing.assert_array_equal(workers, same_workers)
    assert np.any(workers != others)
    assert np.any(functions != other)
    counts = np.bincount(np.concatenate([functions, other]).astype(int), minlength=4)
    assert np.all(np.abs(counts - 150) < 4 * np.sqrt(600 * 3 / 16)), counts


def test_the_optimiser_is_given_the_corrected_gradient():
    """With momentum, x follows optax for h + ū, and `updates` is what optax would do for g alone."""
    optimizer = optax.sgd(0.1, momentum=0.9)
    algorithm = adsaga_sgd.build(ON_SHARDS, num_workers=SIZES[0], num_functions=SIZES[1], optimizer=optimizer)
    states, info = steps(algorithm, shards(), 40)
    params, velocity = states.params[0], np.zeros(2)
    for t, (worker, function) in enumerate(zip(info.workers[:, 0], info.losses[:, 0].astype(int), strict=True)):
        grad, alone = info.grads[t, 0], info.grads[t, 0] + 0.9 * velocity
        velocity = grad - states.tables[t, worker, function] + states.mean_grad[t] + 0.9 * velocity
        params = params - 0.1 * velocity
        np.testing.assert_allclose(states.params[t + 1], params, rtol=1e-12)
        np.testing.assert_allclose(info.updates[t, 0], -0.1 * alone, rtol=1e-12)
        np.testing.assert_allclose(info.shift[t], -0.1 * (velocity - alone), atol=1e-14)


def test_logistic_regression_converges_where_asynchronous_sgd_does_not():
    """ADSAGA reaches the optimum to 1e-9, also on a mesh.

    Asynchronous SGD with the same α stays more than 1e-2 away.
    """
    problem = problems.problem("logistic").build(num_workers=4, num_examples=40, dim=3, batch_size=1, reg=0.1)
    start = problem.init(KEY)

    def distance(algorithm, **given):
        found = run.run(algorithm, start, problem.data, num_steps=6000, key=KEY, progress=False, **given)
        return np.linalg.norm(found.params - problem.constants.optimum)

    plain = {"num_workers": 4, "step_size": 0.5}
    algorithm = adsaga_sgd.build(problem.oracle, num_functions=10, **plain)
    assert distance(algorithm) < 1e-9
    assert distance(algorithm, mesh=devices.make_mesh(2)) < 1e-9
    assert distance(parameter_server_sgd.build(problem.oracle, **plain)) > 1e-2


def test_tables_are_updated_in_place():
    """Beyond its state, a run needs less memory than a copy of the tables, the largest part of the state."""
    data = shards(4, 256, 16)
    algorithm = adsaga_sgd.build(ON_SHARDS, num_workers=4, num_functions=256)

    def some(state, data):
        def one(state, t):
            return algorithm.step(base.step_key(KEY, t), state, data)[0], None

        return jax.lax.scan(one, state, jnp.arange(9, dtype=jnp.int32))[0]

    state = algorithm.init(KEY, jnp.zeros(16))
    compiled = jax.jit(some, donate_argnums=0).lower(state, data).compile()
    assert compiled.memory_analysis().temp_size_in_bytes < state.tables.nbytes / 4


def build(num_functions=SIZES[1], oracle=ON_SHARDS, **given):
    return adsaga_sgd.build(oracle, num_workers=SIZES[0], num_functions=num_functions, **given)


def trace(algorithm, data):
    return jax.eval_shape(algorithm.step, KEY, jax.eval_shape(algorithm.init, KEY, jnp.zeros(2)), data)


@pytest.mark.parametrize(
    ("num_functions", "sizes", "message"),
    [
        (3, (4, 4, 4), r"num_functions = 3 .*float64\[3, 4, 2\].*\[n, 3, "),
        (5, (4, 4, 4), r"num_functions = 5 .*examples "),
    ],
)
def test_a_partition_of_another_size_is_refused_during_tracing(num_functions, sizes, message):
    data = shards()._replace(sizes=jnp.array(sizes, jnp.int32))
    with pytest.raises(ValueError, match=f"^{message}"):
        trace(build(num_functions), data)
    with pytest.raises(ValueError, match=rf"^num_functions = {num_functions} .*sizes \[4\]"):
        build(num_functions).step(KEY, build(num_functions).init(KEY, jnp.zeros(2)), data)


def test_shards_of_unequal_length_are_refused_or_give_nan():
    """Known sizes [3, 4] are refused. While traced they are unknown, so only the short shard's gradient becomes NaN."""
    data, clock = shards()._replace(sizes=jnp.array([4, 3, 4], jnp.int32)), clocks.constant()
    algorithm = build(clock=clock)
    with pytest.raises(ValueError, match=r"^num_functions = 4 .*sizes \[3, 4\]"):
        algorithm.step(KEY, algorithm.init(KEY, jnp.zeros(2)), data)
    _, info = steps(algorithm, data, 2)
    np.testing.assert_array_equal(np.isnan(info.grads).all(axis=(1, 2)), [False, True])


def test_other_data_and_larger_batches_are_refused():
    """Rows of data hold one function each, and a mini-batch must consist of one example."""
    with pytest.raises(TypeError, match=r"^num_functions = 4 .*base\.Shards.*ArrayImpl"):
        build().step(KEY, build().init(KEY, jnp.zeros(2)), jnp.zeros((3, 2)))
    two = oracles.from_value_and_grad(numbered, batch_size=2)
    with pytest.raises(ValueError, match=r"^batch_size = 2 .*\[1, 1\]"):
        trace(build(oracle=two), shards())
    assert trace(build(1, oracle=two), shards())[1].grads.shape == (1, 2)  # the one function is a mean over samples


def test_the_bound_is_declared_where_the_staleness_is_known():
    """Three machines in turn have s = 2, which gives 3 s - s (s + 1)/N.

    There is no bound for random machines with a link, and it is 0 for a single machine.
    """
    constants, params = base.Constants(grad_second_moment=4.0), jnp.zeros(2)

    def bound(**given):
        return build(step_size=ALPHA, **given).consistency_bound(constants, params)

    slow = links.link(1.0)
    assert bound(clock=clocks.constant()) == pytest.approx((ALPHA * (6 - 6 / 12)) ** 2 * 4)
    assert bound(clock=clocks.constant(), num_functions=1) == pytest.approx((ALPHA * 4) ** 2 * 4)
    assert bound(clock=clocks.constant(), link=slow) == bound(clock=clocks.constant())
    s = (2 * 5) ** 0.5
    assert bound() == pytest.approx((ALPHA * (3 * s - s * (s + 1) / 12)) ** 2 * 4)
    assert bound(num_functions=1) == pytest.approx((ALPHA * (s + 2 + 1 / 12)) ** 2 * 4)
    assert bound(link=slow) is bound(clock=clocks.gamma(2.0)) is None
    assert adsaga_sgd.build(QUADRATIC, num_workers=1, num_functions=3).consistency_bound(base.Constants(), params) == 0
