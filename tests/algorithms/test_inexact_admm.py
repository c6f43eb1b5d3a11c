"""Inexact ADMM SGD compared with its equations, and its penalties, weights and optimisers."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from trajectories import QUADRATIC, follow

from elastic_jax import base, oracles
from elastic_jax._core import by_name
from elastic_jax.algorithms import inexact_admm_sgd, synchronous_sgd

pytestmark = pytest.mark.slow


N, DIM, NUM_STEPS = 3, 2, 12
CENTRES = np.array([[0.0, 1.0], [4.0, -1.0], [-1.0, 2.0]])
CURVATURES = np.array([[1.0, 0.5], [2.0, 1.0], [0.5, 1.5]])
ORACLE = oracles.from_loss(lambda x, row: 0.5 * jnp.sum(row[1] * (x - row[0]) ** 2))
DATA = np.stack([CENTRES, CURVATURES], axis=1)
START = np.array([0.5, -2.0])


def rolled(algorithm, num_steps=NUM_STEPS, start=START, data=DATA):
    """Return the state and the info of each step, and x_0, x_1, ..."""
    states, infos = follow(algorithm, jnp.asarray(data), num_steps, jnp.asarray(start))
    return states[1:], infos, np.stack([algorithm.global_params(state) for state in states])


def by_hand(sigmas, *, rho, weight_decay, decay, epsilon, weights):
    """Compute x_t, π_t and q_t line by line as in the paper.

    It keeps w_i explicitly and takes the global step before the local one.
    """
    own, duals, moments, params = np.tile(START, (N, 1)), np.zeros((N, DIM)), np.zeros((N, DIM)), []
    for t, sigma in enumerate(sigmas):
        x = weights @ (sigma * own + duals) / (sigma + weight_decay) if t else START
        params.append(x)
        grads = CURVATURES * (x - CENTRES)
        left = grads + duals
        moments = decay * moments + (1 - decay) * left**2
        unbiased = moments / (1 - decay ** (t + 1))
        own = x - left / (sigma + rho * (np.sqrt(unbiased) + epsilon))
        duals = duals + sigma * (own - x)
    return np.stack(params), duals, moments


CASES = {
    "plain": {"rho": 0.0},
    "second moments": {"rho": 2.0, "decay": 0.9},
    "all": {"rho": 1.0, "decay": 0.5, "epsilon": 0.1, "weight_decay": 0.3, "worker_weights": (1.0, 2.0, 5.0)},
    "no memory": {"rho": 1.0, "decay": 0.0},
}


@pytest.mark.parametrize("given", CASES.values(), ids=CASES)
def test_every_quantity_follows_the_equations(given):
    """The test runs twelve rounds with σ = 4."""
    algorithm = inexact_admm_sgd.build(ORACLE, num_workers=N, step_size=0.25, **given)
    states, _, params = rolled(algorithm)
    bound = {"weight_decay": 0.0, "decay": 0.999, "epsilon": 1e-8, **given}
    weights = np.asarray(bound.pop("worker_weights", np.ones(N)))
    expected, duals, moments = by_hand([4.0] * NUM_STEPS, weights=weights / weights.sum(), **bound)
    np.testing.assert_allclose(params[:-1], expected, rtol=1e-12)
    np.testing.assert_allclose(states[-1].duals, duals, rtol=1e-11)
    if given["rho"]:
        np.testing.assert_allclose(states[-1].second_moments, moments, rtol=1e-11)
    else:
        assert states[-1].second_moments == ()


def test_an_increasing_penalty_is_a_decreasing_step_size():
    """With σ_t = 4/0.9^t, x_{t+1} uses the penalty of its own round."""

    def schedule(count):
        return 0.25 * 0.9 ** count.astype(float)

    given = {"rho": 1.0, "decay": 0.9, "weight_decay": 0.2}
    algorithm = inexact_admm_sgd.build(ORACLE, num_workers=N, step_size=schedule, **given)
    _, _, params = rolled(algorithm)
    sigmas = [4 / 0.9**t for t in range(NUM_STEPS)]
    expected, _, _ = by_hand(sigmas, epsilon=1e-8, weights=np.full(N, 1 / N), **given)
    np.testing.assert_allclose(params[:-1], expected, rtol=1e-12)


def test_the_penalty_is_one_over_the_step_size():
    """Only one of them may be given. With an optimiser, the penalty is independent and defaults to 10."""
    given = {"rho": 1.0, "weight_decay": 0.1}
    found = [
        rolled(inexact_admm_sgd.build(ORACLE, num_workers=N, **given, **one))[2]
        for one in (
            {"step_size": 0.25},
            {"penalty": 4.0},
            {"penalty": 4.0, "optimizer": optax.sgd(0.25)},
        )
    ]
    np.testing.assert_allclose(found[1], found[0], rtol=1e-14)
    np.testing.assert_allclose(found[2], found[0], rtol=1e-14)
    default = inexact_admm_sgd.build(ORACLE, num_workers=N, optimizer=optax.adam(0.1))
    assert default.step.keywords["penalty"] == 1 / base.DEFAULT_STEP_SIZE
    with pytest.raises(ValueError, match=r"^penalty = 4\.0 .*step_size.*both"):
        inexact_admm_sgd.build(ORACLE, num_workers=N, penalty=4.0, step_size=0.25)


def test_updates_are_plain_sgd_and_the_shift_is_the_optimistic_part():
    """For ρ = λ = 0, u = -α g and shift = α (ḡ_{t-1} - ḡ_t), whose sum telescopes."""
    algorithm = inexact_admm_sgd.build(ORACLE, num_workers=N, step_size=0.25, rho=0.0, worker_weights=[1, 2, 5])
    _, infos, params = rolled(algorithm)
    weights = np.array([1, 2, 5]) / 8
    means = [weights @ np.asarray(info.grads) for info in infos]
    for t, info in enumerate(infos):
        np.testing.assert_allclose(info.updates, -0.25 * info.grads, rtol=1e-15)
        np.testing.assert_allclose(info.weights, weights)
        last = means[t - 1] if t else 0.0
        np.testing.assert_allclose(info.shift, 0.25 * (last - means[t]), atol=1e-14)
        np.testing.assert_allclose(params[t + 1], params[t] - 0.25 * (2 * means[t] - last), atol=1e-13)
    assert {tuple(info.bits_sent.tolist()) for info in infos} == {(64.0 * DIM,) * N}


def test_at_the_optimum_every_dual_is_minus_its_workers_gradient():
    """Workers differ, so their gradients only cancel at x, and none of them is 0."""
    algorithm = inexact_admm_sgd.build(ORACLE, num_workers=N, step_size=0.25, rho=0.5, decay=0.9)
    states, infos, params = rolled(algorithm, num_steps=400)
    optimum = (CURVATURES * CENTRES).sum(0) / CURVATURES.sum(0)
    np.testing.assert_allclose(params[-1], optimum, rtol=1e-10)
    np.testing.assert_allclose(states[-1].duals, -np.asarray(infos[-1].grads), rtol=1e-8)
    assert np.abs(states[-1].duals).min() > 0.05


def test_one_worker_takes_the_optimistic_step():
    """For N = 1 on x²/2 with α = 1/2 from 1: x_1 = 1 - 1, then x moves by -α (2 · 0 - 1) = 1/2, ..."""
    oracle = oracles.from_loss(lambda x, row: 0.5 * jnp.sum(x**2) + 0 * jnp.sum(row))
    algorithm = inexact_admm_sgd.build(oracle, num_workers=1, step_size=0.5, rho=0.0)
    _, _, params = rolled(algorithm, 4, np.ones(1), np.zeros((1, 1)))
    assert params[:, 0].tolist() == [1.0, 0.0, 0.5, 0.0, 0.25]


def test_muon_as_the_optimiser_gives_nsisa():
    """With penalty σ and muon's step size 1/σ, each dual is minus the orthogonalised direction of its worker."""
    written = by_name.assignments(["optimizer=muon(0.25)"], flag="--set")
    assert written["optimizer"].init.__qualname__ == optax.contrib.muon(0.25).init.__qualname__
    with jax.numpy_dtype_promotion("standard"):
        algorithm = inexact_admm_sgd.build(QUADRATIC, num_workers=2, penalty=4.0, rho=0.0, **written)
        data = np.random.default_rng(0).standard_normal((2, 4, 3))
        states, infos, params = rolled(algorithm, 3, np.zeros((4, 3)), data)
    directions = -4.0 * np.asarray(infos[-1].updates)
    np.testing.assert_allclose(states[-1].duals, -directions, atol=1e-12)
    values = np.linalg.svd(directions, compute_uv=False)
    widest = np.sqrt(4 / 3)  # muon's own factor for a matrix that is not square
    assert np.all((values > 0.5 * widest) & (values < 1.5 * widest))
    assert np.isfinite(params).all()


def test_a_large_penalty_loses_no_precision_in_float32():
    """With σ = 1e4 in float32, the dual equals the gradient to a few eps, although w - x is far below eps of x."""
    oracle = oracles.from_loss(lambda x, row: jnp.sum(x * row))
    algorithm = inexact_admm_sgd.build(oracle, num_workers=2, penalty=1e4, rho=0.0)
    data = jnp.array([[1e-4, 2e-4], [3e-4, 1e-4]], jnp.float32)
    states, _, params = rolled(algorithm, 3, np.full(2, 100.0, np.float32), np.asarray(data))
    assert states[-1].duals.dtype == params.dtype == jnp.float32
    np.testing.assert_allclose(states[-1].duals, -data, rtol=1e-6)


@functools.cache
def _bias(name, **given):
    build = {"synchronous": synchronous_sgd, "admm": inexact_admm_sgd}[name].build
    _, _, params = rolled(build(ORACLE, num_workers=N, step_size=0.25, **given), num_steps=300)
    return params[-1]


def test_weights_and_decay_move_the_fixed_point():
    """There, Σ a_i ∇f_i(x) + λ x = 0. With equal weights and no decay, it is the fixed point of synchronous SGD."""
    np.testing.assert_allclose(_bias("admm", rho=0.0), _bias("synchronous"), rtol=1e-10)
    weights = np.array([1.0, 2.0, 5.0]) / 8
    found = _bias("admm", rho=0.0, worker_weights=(1.0, 2.0, 5.0), weight_decay=0.5)
    weighted = weights[:, None] * CURVATURES
    np.testing.assert_allclose(found, (weighted * CENTRES).sum(0) / (weighted.sum(0) + 0.5), rtol=1e-10)
