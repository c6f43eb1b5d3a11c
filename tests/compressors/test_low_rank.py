"""Low-rank messages: what they keep and cost, and PowerSGD, which starts from its previous factors."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from trajectories import states

from elastic_jax import compressors, oracles
from elastic_jax.algorithms import power_sgd, synchronous_sgd

RANDOM = np.random.default_rng(0)
MATRICES = oracles.from_loss(lambda x, target: 0.5 * sum(jnp.sum((x[k] - target[k]) ** 2) for k in x))
SHAPES = {"kernel": (3, 3, 6), "bias": (6,), "small": (2, 2)}
TARGETS = {name: jnp.asarray(RANDOM.normal(size=(4, *shape))) for name, shape in SHAPES.items()}
START = {name: jnp.zeros(shape) for name, shape in SHAPES.items()}


def matrix(values, *, rows=20, columns=12):
    """Return float64[rows, columns] with these singular values."""
    left, right = (np.linalg.qr(RANDOM.normal(size=(size, size)))[0] for size in (rows, columns))
    return left[:, : len(values)] * np.asarray(values) @ right[:, : len(values)].T


@pytest.mark.parametrize("num_iterations", [1, 3])
@pytest.mark.parametrize(("values", "is_attained"), [(np.ones(12), True), (np.geomspace(1, 0.1, 12), False)])
def test_a_matrix_keeps_the_declared_share_on_average(values, is_attained, num_iterations):
    """The share is r/min(a, b), attained if all singular values are equal."""
    message, compressor = jnp.asarray(matrix(values)), compressors.power(3, num_iterations=num_iterations)
    keys = jax.random.split(jax.random.key(0), 500)
    sent = jax.vmap(lambda key: compressors.compress(compressor, key, message))(keys)
    kept = 1 - float(jnp.sum((sent - message[None]) ** 2)) / 500 / float(jnp.sum(message**2))
    declared = compressor.contraction_factor(message)
    assert declared == 3 / 12
    assert kept >= declared - 1e-9
    assert (kept < declared + 1e-9) == is_attained


def test_a_matrix_of_that_rank_is_sent_exactly_and_so_are_vectors():
    """The cost is that of the two factors. A convolution's kernel counts as a matrix with one column per output."""
    message = {"kernel": jnp.asarray(matrix([3.0, 1.0], rows=9, columns=6)).reshape(3, 3, 6), "bias": jnp.ones(6)}
    sent = compressors.compress(compressors.power(2), jax.random.key(0), message)
    jax.tree.map(lambda one, other: np.testing.assert_allclose(one, other, atol=1e-12), sent, message)
    assert compressors.power(2).bits(message) == 64 * (2 * (9 + 6) + 6)
    assert compressors.power(4).bits(message) == 64 * (9 * 6 + 6)


@pytest.mark.slow
def test_power_sgd_sends_the_projection_of_the_mean_and_remembers_the_rest():
    """‖M̄‖² = ‖sent‖² + ‖M̄ - sent‖² for the mean message M̄, so nothing is lost."""
    algorithm = power_sgd.build(MATRICES, num_workers=4, step_size=0.2, rank=2)
    found, infos, params = trajectory(algorithm, 15)
    for t in range(15):
        mean = found[t].memories["kernel"].mean(axis=0) + infos[t].updates["kernel"].mean(axis=0)
        applied = found[t + 1].params["kernel"] - found[t].params["kernel"]
        assert np.linalg.matrix_rank(applied.reshape(9, 6), tol=1e-9) == 2
        np.testing.assert_allclose(np.sum(mean**2), np.sum(applied**2) + np.sum((mean - applied) ** 2), rtol=1e-9)
    plain = trajectory(synchronous_sgd.build(MATRICES, num_workers=4, step_size=0.2), 15)[2]
    whole = trajectory(power_sgd.build(MATRICES, num_workers=4, step_size=0.2, rank=9), 15)[2]
    jax.tree.map(lambda one, other: np.testing.assert_allclose(one, other, atol=1e-12), whole, plain)
    assert np.abs(params[-1]["kernel"] - plain[-1]["kernel"]).max() > 1e-3


@pytest.mark.slow
def test_momentum_acts_before_compression():
    """For constant gradients, x̂ plus the unsent rest equals SGD with momentum."""
    same = oracles.from_loss(lambda x, slope: sum(jnp.vdot(slope[k], x[k]) for k in x))
    given = {"num_workers": 4, "optimizer": optax.sgd(0.1, momentum=0.9)}
    found, expected = (
        states(algorithm, TARGETS, 5, start=algorithm.init(jax.random.key(0), START))[2]
        for algorithm in (power_sgd.build(same, rank=1, **given), synchronous_sgd.build(same, **given))
    )
    jax.tree.map(lambda one, other: np.testing.assert_allclose(one, other, atol=1e-12), found, expected)


@pytest.mark.slow
def test_the_factors_converge_to_the_best_ones():
    """With one product per step on the same matrix, the error falls to that of the best approximation of this rank."""
    values = np.array([4.0, 3.0, 2.0, 1.0, 0.5])
    constant = oracles.from_loss(lambda x, batch: jnp.sum(x * batch))
    algorithm = power_sgd.build(constant, num_workers=2, step_size=1.0, rank=2)
    data = jnp.broadcast_to(jnp.asarray(matrix(values, rows=9, columns=6)), (2, 9, 6))
    state, left = algorithm.init(jax.random.key(0), jnp.zeros((9, 6))), []
    for t in range(12):
        state = state._replace(memories=jnp.zeros_like(state.memories))
        state, _ = algorithm.step(jax.random.key(t), state, data)
        left.append(float(jnp.sum(state.memories[0] ** 2)))
    best = np.sum(values[2:] ** 2)
    assert left[0] > 1.05 * best
    np.testing.assert_allclose(left[-1], best, rtol=1e-3)


@pytest.mark.slow
def test_power_sgd_converges_to_the_optimum_for_heterogeneous_workers():
    """This needs exact gradients. Top-k with the same memory does not converge."""
    algorithm = power_sgd.build(MATRICES, num_workers=4, step_size=0.1, rank=1)
    found, _, _ = trajectory(algorithm, 3000)
    for name, target in TARGETS.items():
        np.testing.assert_allclose(found[-1].params[name], target.mean(axis=0), atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_parameters_can_have_half_precision(dtype):
    """State and updates keep the dtype, and the result is as close as the dtype allows."""
    target = {name: rows.astype(dtype) for name, rows in TARGETS.items()}
    algorithm = power_sgd.build(MATRICES, num_workers=4, step_size=0.2, rank=2)
    state = algorithm.init(jax.random.key(0), {name: leaf.astype(dtype) for name, leaf in START.items()})
    step = jax.jit(algorithm.step)
    for t in range(60):
        state, _ = step(jax.random.key(t), state, target)
    for name, leaf in algorithm.global_params(state).items():
        assert leaf.dtype == dtype
        np.testing.assert_allclose(leaf.astype(float), TARGETS[name].mean(axis=0), atol=0.1)


def trajectory(algorithm, num_steps):
    """Return lists of states, infos and x_1, ..., with NumPy arrays as leaves."""
    found, infos, params = states(algorithm, TARGETS, num_steps, start=algorithm.init(jax.random.key(0), START))
    return tuple(_listed(tree) for tree in (found, infos, params))


def _listed(tree):
    leaves, treedef = jax.tree.flatten(tree)
    return [jax.tree.unflatten(treedef, row) for row in zip(*map(np.asarray, leaves), strict=True)]
