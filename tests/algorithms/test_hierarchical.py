"""The groups of hierarchical SGD are as far apart as its bound says. RO:I2 compares it with DiLoCo."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import trajectories
from trajectories import QUADRATIC

from elastic_jax import base, oracles
from elastic_jax.algorithms import hierarchical_sgd

TARGETS = np.random.default_rng(0).normal(size=(6, 2))
NESTEROV = optax.sgd(0.7, momentum=0.9, nesterov=True)


@pytest.mark.parametrize(("merge", "num_exchanges", "promised"), [(0.0, 1, 46 / 3), (0.5, 12, 94 / 3)])
@pytest.mark.slow
def test_the_bound_is_attained(merge, num_exchanges, promised):
    """Six workers in three groups, H₁ = 3 and H₂ = 4: worker 0 is 15.3 α M from x, or 31.3 if groups keep a half.

    Its group pushes against the others, and in the last two steps worker 0 against all.
    """
    push = oracles.from_loss(lambda x, slope: jnp.sum(slope * x))
    algorithm = hierarchical_sgd.build(
        push, num_workers=6, num_groups=3, step_size=0.5, period=3, global_period=4, merge=merge
    )
    state, step = algorithm.init(jax.random.key(0), jnp.zeros(1)), jax.jit(algorithm.step)
    num_steps = 12 * num_exchanges
    for t in range(num_steps):
        is_with_0 = np.arange(6) < (1 if t >= num_steps - 3 else 2)
        before = algorithm.global_params(state)
        state, info = step(jax.random.key(t), state, jnp.where(is_with_0, 2.0, -2.0)[:, None])
    bound = algorithm.consistency_bound(base.Constants(grad_second_moment=4.0), jnp.zeros(1))
    assert bound == pytest.approx(promised**2)
    assert (before - info.views[0])[0] ** 2 == pytest.approx(bound, rel=1e-3)


def test_momentum_in_the_groups_has_no_bound():
    """It drives them apart."""
    algorithm = hierarchical_sgd.build(QUADRATIC, num_workers=6, group_optimizer=NESTEROV)
    assert algorithm.consistency_bound(base.Constants(grad_second_moment=4.0), jnp.zeros(1)) is None


@pytest.mark.slow
def test_one_worker_of_each_group_sends_for_it():
    algorithm = hierarchical_sgd.build(QUADRATIC, num_workers=6, num_groups=3, period=2, global_period=2)
    _, infos, _ = trajectories.states(algorithm, jnp.asarray(TARGETS), 4)
    np.testing.assert_array_equal(infos.bits_sent / 128, [[0] * 6, [1] * 6, [0] * 6, [2, 1] * 3])


def test_groups_must_be_equal():
    with pytest.raises(ValueError, match="num_groups = 4 is not a divisor of num_workers = 6"):
        hierarchical_sgd.build(QUADRATIC, num_workers=6, num_groups=4)
