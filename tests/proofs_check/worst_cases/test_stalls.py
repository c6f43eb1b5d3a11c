"""Methods that end where ∇f is not zero are found, also if few starts lead there, and no others are reported."""

import corrected_local_sgd
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import delays, oracles
from elastic_jax.algorithms import delayed_sgd, local_sgd, synchronous_sgd
from proofs_check.worst_cases import ends, stalls

BOX = {"low": jnp.full(2, -1.5), "high": jnp.full(2, 1.5)}
BOTH = jnp.arange(2)


def valleys(params, worker, *, difference=1e-3):
    """Return F ± h with minima of F at (1, ±1), and a ridge between them on which the slope is u.

    If h drives two workers from the ridge to different minima, their mean returns to (1, 0).
    """
    u, y = params
    sign = jnp.where(worker == 0, 1.0, -1.0)
    return (u - y**2) ** 2 / 2 + (y**2 - 1) ** 2 / 4 + sign * difference * u * y


VALLEYS = oracles.from_loss(valleys)


@pytest.mark.slow
def test_bisecting_finds_a_stall_that_random_starts_miss():
    """The method really stays there when it is run again, and the slope is that of F."""
    algorithm = corrected_local_sgd.build(VALLEYS, num_workers=2, step_size=0.25, period=150)
    stall = stalls.search(algorithm, BOTH, **BOX, num_starts=16, longest_cycle=200)
    assert stall.num_runs > 2 * 16  # the first 16 are random, and the last 16 are around the start
    assert 0 < stall.radius < 1e-2
    assert stall.length == 150
    assert abs(stall.point[1]) < 1e-9

    def one_round(state, _):
        state = jax.lax.fori_loop(0, 150, lambda _, state: algorithm.step(jax.random.key(1), state, BOTH)[0], state)
        return state, algorithm.global_params(state)

    _, averages = jax.lax.scan(one_round, algorithm.init(jax.random.key(0), jnp.asarray(stall.start)), length=60)
    np.testing.assert_allclose(averages[-3:], np.broadcast_to(stall.point, (3, 2)), atol=1e-7)
    slope = jax.grad(lambda x: (valleys(x, 0) + valleys(x, 1)) / 2)(jnp.asarray(stall.point))
    assert stall.grad_norm_sq == pytest.approx(float(slope @ slope))
    assert stall.grad_norm_sq > 0.9


@pytest.mark.slow
def test_a_method_that_reaches_a_minimum_from_everywhere_is_not_reported():
    """With few local steps, the same workers do not get to different minima."""
    algorithm = corrected_local_sgd.build(VALLEYS, num_workers=2, step_size=0.25, period=10)
    reason = stalls.search(algorithm, BOTH, **BOX, num_starts=4, longest_cycle=20)
    assert "runs stalls" in reason
    assert "not settled" not in reason


@pytest.mark.slow
def test_a_fixed_point_that_is_biased_by_local_steps_is_found():
    """For f_i = (i + 1) (x - i)²/2, i = 0, 1, α = 1/2 and H = 2, worker 0 goes to x/4 in a round, and worker 1 to 1.

    So x = (x/4 + 1)/2 at the fixed point, 4/7, while f' = 0 at 2/3.
    """
    oracle = oracles.from_loss(lambda x, centre: 0.5 * (1 + centre) * jnp.sum((x - centre) ** 2))
    algorithm = local_sgd.build(oracle, num_workers=2, step_size=0.5, period=2)
    centres = jnp.array([0.0, 1.0])
    stall = stalls.search(algorithm, centres, low=jnp.zeros(1), high=jnp.ones(1), num_starts=2, longest_cycle=10)
    np.testing.assert_allclose(stall.point, [4 / 7], rtol=1e-6)
    assert stall.length == 2
    assert stall.grad_norm_sq == pytest.approx((1.5 * (4 / 7 - 2 / 3)) ** 2, rel=1e-5)


@pytest.mark.slow
def test_slow_convergence_is_not_taken_for_a_stall():
    """Each step is 1e-9, which is less than the last digits of a cycle in `ends.CLOSED`."""
    algorithm = synchronous_sgd.build(oracles.from_loss(lambda x, _: jnp.sum(x)), num_workers=2, step_size=1e-9)
    reason = stalls.search(
        algorithm, BOTH, low=jnp.ones(1), high=jnp.full(1, 1.1), num_starts=2, num_steps=20, longest_cycle=10
    )
    assert "no run has settled after 20 steps" in reason


@pytest.mark.slow
def test_steps_that_are_lost_to_rounding_are_not_taken_for_a_stall():
    algorithm = synchronous_sgd.build(oracles.from_loss(lambda x, _: jnp.sum(x)), num_workers=2, step_size=1e-18)
    reason = stalls.search(
        algorithm, BOTH, low=jnp.ones(1), high=jnp.full(1, 1.1), num_starts=2, num_steps=20, longest_cycle=10
    )
    assert "no run has settled" in reason


@pytest.mark.slow
def test_a_cycle_of_a_delayed_method_is_found():
    """On |x|, rounded at 0, with a delay of one step, x_t crosses the minimum by up to two steps, and returns."""
    oracle = oracles.from_loss(lambda x, _: jnp.sum(jnp.sqrt(x**2 + 1e-24)))
    algorithm = delayed_sgd.build(oracle, num_workers=1, step_size=0.25, delays=delays.constant(1))
    stall = stalls.search(
        algorithm, jnp.arange(1), low=jnp.full(1, 0.3), high=jnp.full(1, 0.4), num_starts=2, longest_cycle=20
    )
    assert stall.length == 6
    assert np.ptp(stall.cycle) == pytest.approx(0.75)


@pytest.mark.slow
def test_heavy_ball_runs_in_a_cycle_if_curvatures_change():
    """The slope is 25 x, but grows by 1 only between 1 and 2; α and β are best for curvatures between 1 and 25."""

    def loss(x, _):
        bend = jnp.clip(x, 1, 2) - 1
        return jnp.sum(12.5 * x**2 - 12 * bend**2 - 24 * jnp.maximum(x - 2, 0))

    algorithm = synchronous_sgd.build(
        oracles.from_loss(loss), num_workers=1, optimizer=optax.sgd(4 / 36, momentum=(4 / 6) ** 2)
    )
    stall = stalls.search(
        algorithm, jnp.arange(1), low=jnp.full(1, 3.2), high=jnp.full(1, 3.4), num_starts=2, longest_cycle=100
    )
    assert stall.length == 3
    assert stall.grad_norm_sq > 1


def test_the_period_is_found_although_x_rests_for_most_of_it():
    rests = np.tile(np.r_[1.0, 2.0, np.full(28, 3.0)], 4)[:, None]
    assert ends.period(rests, 1e-9) == 30
    assert ends.period(rests + 1e-6 * np.arange(120)[:, None], 1e-9) == 0  # it drifts


@pytest.mark.parametrize(
    ("wrong", "error"),
    [
        ({"high": jnp.full(2, -2.0)}, "must be finite and > low"),
        ({"high": jnp.ones(3)}, "high"),
        ({"num_starts": 1}, "num_starts = 1"),
        ({"longest_cycle": 0}, "longest_cycle = 0"),
    ],
)
def test_wrong_arguments_are_named(wrong, error):
    algorithm = synchronous_sgd.build(VALLEYS, num_workers=2)
    with pytest.raises((TypeError, ValueError), match=error):
        stalls.search(algorithm, BOTH, **(BOX | wrong))


def test_random_gradients_are_refused():
    noisy = oracles.from_loss(lambda x, _, key: jnp.sum(x * jax.random.normal(key, x.shape, x.dtype)), takes_key=True)
    with pytest.raises(ValueError, match="random"):
        stalls.search(synchronous_sgd.build(noisy, num_workers=2), BOTH, **BOX)
