"""Periods may change during a run: post-local SGD, or any function of the step."""

import jax.numpy as jnp
import numpy as np
import pytest
import trajectories
from trajectories import QUADRATIC

from elastic_jax import base, clocks, links, oracles, periods, planning
from elastic_jax.algorithms import cooperative_sgd, local_sgd

TARGETS = [[1.0], [3.0], [8.0]]


def run(period, num_steps=12, oracle=QUADRATIC):
    algorithm = local_sgd.build(oracle, num_workers=3, step_size=0.25, period=period)
    return algorithm, *trajectories.states(algorithm, TARGETS, num_steps)


def averaged_after(infos):
    """Return the numbers of steps after which workers have sent something."""
    return (1 + np.flatnonzero(np.asarray(infos.bits_sent)[:, 0])).tolist()


def test_the_period_is_asked_right_after_each_averaging():
    """A new period does not end the current round."""
    _, _, infos, _ = run(lambda t: jnp.where(t < 4, 3.0, 2.9))
    assert averaged_after(infos) == [3, 6, 8, 10, 12]
    assert periods.averagings(periods.post_local(4, start=2), 14) == [1, 2, 6, 10, 14]


@pytest.mark.slow
def test_post_local_sgd_is_synchronous_at_first_and_then_has_a_fixed_period():
    """Until `start` all rows are those of synchronous SGD, and then those of local SGD from there."""
    _, found, infos, _ = run(periods.post_local(3, start=3))
    assert averaged_after(infos) == [1, 2, 3, 6, 9, 12]
    _, expected, _, _ = run(1)
    np.testing.assert_array_equal(found.local_params[:4], expected.local_params[:4])
    assert np.ptp(found.local_params[4]) > 0


def test_the_bound_is_that_of_the_longest_period():
    """Two workers that push in opposite directions attain it; without a known longest period, there is none."""
    push = oracles.from_loss(lambda x, slope: jnp.sum(slope * x))
    algorithm = local_sgd.build(push, num_workers=2, step_size=0.5, period=periods.post_local(4, start=2))
    _, infos, params = trajectories.states(algorithm, [[2.0], [-2.0]], 8)
    promised = algorithm.consistency_bound(base.Constants(grad_second_moment=4.0), jnp.zeros(1))
    assert np.max((params[:-1, None] - infos.views[1:]) ** 2) == pytest.approx(promised)
    unknown = local_sgd.build(push, num_workers=2, step_size=0.5, period=lambda t: 4 + 0 * t)
    assert unknown.consistency_bound(base.Constants(grad_second_moment=4.0), jnp.zeros(1)) is None


@pytest.mark.parametrize(
    ("period", "message"),
    [
        (lambda t: 1 if t < 2 else 8, r"^period = .*jnp\.where"),
        (lambda t: jnp.full(2, t), r"^period\(step\) = int32\[2\]"),
    ],
)
def test_functions_that_are_not_periods_are_refused(period, message):
    """The error says what to change."""
    with pytest.raises(TypeError, match=message):
        local_sgd.build(QUADRATIC, num_workers=2, period=period)


def test_variants_with_a_fixed_period_refuse_others():
    with pytest.raises(TypeError, match=r"^period = .*integer >= 1"):
        cooperative_sgd.build(QUADRATIC, num_workers=2, period=periods.post_local(8, start=10))


def test_a_plan_needs_one_period():
    """Its seconds per step would be those of the first steps only."""
    with pytest.raises(ValueError, match=r"^period = post_local\(period=8, start=9\) changes"):
        planning.plan(
            ["local_sgd"],
            num_workers=2,
            num_parameters=9,
            clock=clocks.constant(),
            link=links.link(),
            bound={"period": periods.post_local(8, start=9)},
        )
