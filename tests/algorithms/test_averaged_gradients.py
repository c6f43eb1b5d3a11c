"""Post-local SGD as in PyTorch: gradients are averaged before the optimisers, in a warm-up and in groups."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import trajectories
from trajectories import QUADRATIC

from elastic_jax import base, clocks, members, metrics, oracles, run
from elastic_jax.algorithms import local_sgd

PUSH = oracles.from_loss(lambda x, slope: jnp.sum(slope * x))
SLOPES = [[-1.0], [-3.0], [-5.0], [-11.0]]


@pytest.mark.slow
def test_all_average_in_the_warm_up_and_then_the_groups():
    """The record has each worker's own gradient, and every message that it sends."""
    given = {"period": 2, "warmup_steps": 1, "first_exchange": 3, "group_size": 2}
    found, infos, _ = trajectories.states(local_sgd.build(PUSH, num_workers=4, step_size=1.0, **given), SLOPES, 4)
    assert found.local_params[1:, :, 0].tolist() == [[5] * 4, [7, 7, 13, 13], [15] * 4, [17, 17, 23, 23]]
    assert infos.grads.tolist() == (-infos.updates).tolist() == [SLOPES] * 4
    assert not infos.shift.any()
    assert (infos.bits_sent[:, 0] / 64).tolist() == [1, 1, 2, 1]


@pytest.mark.slow
def test_gradients_have_the_weights_of_their_workers():
    """So averaging them does not move x."""
    given = {"warmup_steps": 1, "group_size": 2, "worker_weights": (3, 1, 2, 2)}
    found, _, params = trajectories.states(local_sgd.build(PUSH, num_workers=4, step_size=1.0, **given), SLOPES, 2)
    assert found.local_params[1:, :, 0].tolist() == [[4.75] * 4, [6.25, 6.25, 12.75, 12.75]]
    assert params.ravel().tolist() == [4.75, 9.5]


@pytest.mark.slow
def test_the_warm_up_is_one_optimizer_on_the_mean_gradient():
    """Local steps begin with its state on all workers; no gradients are sent after that."""
    adam, targets = optax.adam(0.1), np.array([[-4.0], [1.0], [9.0]])
    algorithm = local_sgd.build(QUADRATIC, num_workers=3, optimizer=adam, warmup_steps=3, first_exchange=5)
    found, infos, params = trajectories.states(algorithm, targets, 5)
    x = jnp.zeros(1)
    state = adam.init(x)
    for _ in range(3):
        with jax.numpy_dtype_promotion("standard"):
            update, state = adam.update(x - targets.mean(), state)
        x = x + update
    for rows, one in zip(*map(jax.tree.leaves, ((found.local_params, found.opt_states), (x, state))), strict=True):
        np.testing.assert_allclose(rows[3], np.stack([one] * 3), rtol=1e-13)
    assert np.ptp(found.local_params[4]) > 0.01
    assert (infos.bits_sent[:, 0] / 64).tolist() == [1, 1, 1, 0, 1]
    # alone, one of the three gradients would have moved x the other way
    np.testing.assert_allclose(infos.shift[0], 0.1 - 0.1 / 3, rtol=1e-6)
    np.testing.assert_allclose(np.diff(params, axis=0, prepend=0), infos.updates.mean(axis=1) + infos.shift, atol=1e-14)


@pytest.mark.slow
def test_groups_that_push_apart_attain_the_bound():
    """A group counts as one worker of its weight."""
    algorithm = local_sgd.build(PUSH, num_workers=4, step_size=0.5, period=4, group_size=2)
    _, infos, _ = trajectories.states(algorithm, [[1.0], [1.0], [-1.0], [-1.0]], 8)
    promised = algorithm.consistency_bound(base.Constants(grad_second_moment=1.0), jnp.zeros(1))
    assert np.max(infos.views**2) == promised == 1.5**2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("warmup_steps", "group_size", "seconds"), [(0, 1, 12), (0, 2, 16), (0, 4, 24), (1, 1, 14), (1, 2, 18)]
)
def test_workers_wait_for_the_gradients_that_they_average(warmup_steps, group_size, seconds):
    """In each step of two rounds of four, another worker takes 3 seconds and not 1."""
    algorithm = local_sgd.build(PUSH, num_workers=4, period=4, warmup_steps=warmup_steps, group_size=group_size)
    measured = {"seconds": metrics.total_seconds(8, clock=clocks.recorded(1 + 2 * np.eye(4)))}
    result = run.run(
        algorithm, jnp.zeros(1), jnp.array(SLOPES), num_steps=8, key=jax.random.key(0), metrics=measured, progress=False
    )
    assert result.history["seconds"][1][-1] == seconds


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"warmup_steps": -1}, "warmup_steps = -1"),
        ({"group_size": 3}, "group_size = 3 is not a divisor of num_workers = 4"),
        ({"warmup_steps": 2, "members": members.random(4, 2)}, "warmup_steps = 2 does not work with members"),
        ({"group_size": 2, "members": members.random(4, 2)}, "group_size = 2 does not work with members"),
    ],
)
def test_wrong_arguments_are_named(given, message):
    """Before anything is compiled."""
    with pytest.raises(ValueError, match=message):
        local_sgd.build(PUSH, num_workers=4, **given)
