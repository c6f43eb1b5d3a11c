"""Methods that correct for heterogeneous data: steps computed by hand, and cases in which two methods are equal."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from trajectories import QUADRATIC, states

from elastic_jax import compressors, oracles, topologies
from elastic_jax.algorithms import (
    decentlam_sgd,
    ef21_sgd,
    exact_diffusion_sgd,
    gossip_sgd,
    gradient_tracking_sgd,
    lead_sgd,
    scaffnew_sgd,
    scaffold_sgd,
    synchronous_sgd,
)

pytestmark = pytest.mark.slow


NOISY = oracles.from_loss(lambda x, row, key: jnp.sum(jnp.cosh(x - row - 0.1 * jax.random.normal(key))), takes_key=True)
TARGETS = np.array([[0.0], [18.0], [36.0], [18.0]])
"""Targets on a ring of four with weights 1/3, α = 1/2 and x_0 = 0. Workers 1 and 3 have equal targets."""
DATA = np.random.default_rng(0).normal(size=(4, 3))


def rows(algorithm, data=DATA, num_steps=11, **given):
    """Return x_t^i as float[T + 1, n, d]."""
    found = states(algorithm, data, num_steps, **given)[0]
    return np.asarray(found.local_params)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("variant", "given", "expected"),
    [
        (gossip_sgd, {}, [[6, 9, 12], [10, 27 / 2, 17], [73 / 6, 63 / 4, 58 / 3]]),
        (exact_diffusion_sgd, {}, [[3, 9, 15], [15 / 2, 27 / 2, 39 / 2], [47 / 4, 63 / 4, 79 / 4]]),
        (exact_diffusion_sgd, {"combine_first": True}, [[0, 9, 18], [6, 27 / 2, 21], [11, 63 / 4, 41 / 2]]),
        (gradient_tracking_sgd, {}, [[8, 9, 10], [116 / 9, 27 / 2, 127 / 9], [1250 / 81, 63 / 4, 2603 / 162]]),
        (scaffold_sgd, {"period": 2}, [[0, 9, 18], [27 / 2, 27 / 2, 27 / 2], [27 / 2, 63 / 4, 18]]),
        (decentlam_sgd, {"momentum": 0.5}, [[6, 9, 12], [13, 18, 23], [53 / 3, 45 / 2, 82 / 3]]),
        (
            decentlam_sgd,
            {"momentum": 0.5, "is_corrected": False},
            [[6, 9, 12], [13, 18, 23], [50 / 3, 45 / 2, 85 / 3]],
        ),
    ],
)
def test_three_steps_by_hand(variant, given, expected):
    """The expected fractions were derived without this code."""
    found = rows(variant.build(QUADRATIC, num_workers=4, step_size=0.5, **given), TARGETS, 3)
    np.testing.assert_allclose(found[1:, :3, 0], expected, rtol=1e-12)


SMALL = {"num_workers": 4, "step_size": 0.1}
MOMENTUM = {"num_workers": 4, "optimizer": optax.sgd(0.1, momentum=0.5)}


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (
            scaffold_sgd.build(NOISY, period=3, **SMALL),
            exact_diffusion_sgd.build(NOISY, period=3, is_lazy=False, topology=topologies.complete, **SMALL),
        ),
        (
            lead_sgd.build(NOISY, consensus_step_size=0.8, reference_step_size=0.3, **SMALL),
            exact_diffusion_sgd.build(NOISY, is_lazy=False, topology=topologies.lazy(topologies.ring(4), 0.4), **SMALL),
        ),
        (decentlam_sgd.build(NOISY, momentum=0.0, **SMALL), gossip_sgd.build(NOISY, **SMALL)),
        (decentlam_sgd.build(NOISY, momentum=0.5, is_corrected=False, **SMALL), gossip_sgd.build(NOISY, **MOMENTUM)),
    ],
    ids=["SCAFFOLD is exact diffusion", "LEAD is exact diffusion", "no momentum is gossip", "DmSGD is gossip"],
)
def test_two_variants_are_equal(one, other):
    """All rows agree on noisy gradients that are not linear."""
    found = rows(one)
    assert np.ptp(found[-1], axis=0).min() > 1e-3
    np.testing.assert_allclose(found, rows(other), rtol=1e-9, atol=1e-12)


def test_ef21_with_momentum_and_no_compression_is_sgd_with_momentum():
    """M = β m + (1 - β) g moves x like heavy ball with step size α (1 - β)."""
    one = ef21_sgd.build(NOISY, num_workers=4, step_size=0.2, momentum=0.5)
    other = synchronous_sgd.build(NOISY, **MOMENTUM)
    found, expected = (np.asarray(states(each, DATA, 12)[0].params) for each in (one, other))
    np.testing.assert_allclose(found, expected, rtol=1e-9)


@pytest.mark.parametrize(
    "build",
    [
        exact_diffusion_sgd.build,
        functools.partial(exact_diffusion_sgd.build, period=2),
        gradient_tracking_sgd.build,
        functools.partial(lead_sgd.build, compressor=compressors.qsgd(2)),
        functools.partial(scaffold_sgd.build, period=2),
        scaffnew_sgd.build,
        functools.partial(ef21_sgd.build, compressor=compressors.top_k(0.4)),
    ],
)
def test_a_decreasing_step_size_does_not_move_workers_at_the_optimum(build):
    """Corrections are stored in units of gradients, so they do not depend on the step size."""
    falling = optax.join_schedules([optax.constant_schedule(0.2), optax.exponential_decay(0.2, 1, 0.7)], [1500])
    _, infos, _ = states(build(QUADRATIC, num_workers=4, step_size=falling), DATA, 1508)
    found = infos.views[-8:]
    np.testing.assert_allclose(found, np.broadcast_to(DATA.mean(axis=0), found.shape), atol=1e-9)


W = topologies.ring(4).mixing_matrix


def test_the_order_half_is_that_of_pu_and_nedic():
    """X' = W (x - α y) and y' = W y + g' - g, from y_0 = g_0.

    If adapting comes first, the first tracker is W g_0.
    """
    x, g, expected = np.zeros((4, 3)), -DATA, []
    y = g
    for _ in range(6):
        expected.append(x)
        x = W @ (x - 0.1 * y)
        y, g = W @ y + (x - DATA) - g, x - DATA
    found = rows(gradient_tracking_sgd.build(QUADRATIC, order="half", **SMALL), num_steps=5)
    np.testing.assert_allclose(found, expected, atol=1e-12)
    first = states(gradient_tracking_sgd.build(QUADRATIC, **SMALL), DATA, 1)[0].trackers[1]
    np.testing.assert_allclose(first, W @ -DATA, atol=1e-12)


@pytest.mark.parametrize(("first_is_mixed", "is_same"), [(True, True), (False, False)])
def test_exact_diffusion_is_nids_except_for_the_first_step(first_is_mixed, is_same):
    """NIDS has x_1 = x_0 + u_0 and then x'' = W (2 x' - x + u' - u)."""
    lazy = (np.eye(4) + W) / 2
    x = [np.zeros((4, 3)), 0.1 * (lazy @ DATA if first_is_mixed else DATA)]
    for _ in range(4):
        x.append(lazy @ (2 * x[-1] - x[-2] - 0.1 * (x[-1] - x[-2])))
    assert np.allclose(rows(exact_diffusion_sgd.build(QUADRATIC, **SMALL), num_steps=5), x, atol=1e-12) == is_same


@pytest.mark.parametrize(("momentum", "share"), [(0.0, 1.0), (0.75, 0.25)])
def test_ef21_starts_from_the_compressed_first_gradient(momentum, share):
    """ĝ_1 = C(g_0). With momentum, C is applied to (1 - β) g_0."""
    compressor = compressors.top_k(0.3)
    found = states(ef21_sgd.build(QUADRATIC, compressor=compressor, momentum=momentum, **SMALL), DATA, 1)[0]
    largest = np.abs(DATA) == np.abs(DATA).max(axis=1, keepdims=True)
    np.testing.assert_allclose(found.grad_estimates[1], -share * largest * DATA, atol=1e-12)


@pytest.mark.parametrize("compressor", [compressors.qsgd(1), compressors.terngrad()])
def test_lead_reaches_the_optimum_with_two_bits_per_number(compressor):
    """Each message has one additional number of 64 bits."""
    assert compressor.bits(jnp.zeros(3)) == 64 + 2 * 3
    _, infos, _ = states(lead_sgd.build(QUADRATIC, compressor=compressor, **SMALL), DATA, 1500)
    np.testing.assert_allclose(infos.views[-1], np.tile(DATA.mean(axis=0), (4, 1)), atol=1e-9)


def test_classical_error_feedback_stops_where_ef21_does_not():
    """Workers have different data and exact gradients, and send one number of three.

    The test compares the final distances from the optimum.
    """
    given = {"num_workers": 4, "step_size": 0.1, "compressor": compressors.top_k(0.3)}
    classical = synchronous_sgd.build(QUADRATIC, error_feedback=True, **given)
    found = [np.asarray(states(each, DATA, 1500)[2]) for each in (classical, ef21_sgd.build(QUADRATIC, **given))]
    far, near = (np.abs(params[-100:] - DATA.mean(axis=0)).max() for params in found)
    assert near < 1e-9
    assert far > 1e-3


def test_lead_requires_step_sizes_if_the_compressor_does_not_determine_them():
    """The compressor is neither unbiased nor a contraction."""
    wrong = lead_sgd.build(QUADRATIC, num_workers=4, compressor=compressors.sign_l2())
    with pytest.raises(ValueError, match=r"^compressor = .*sign_l2.*unbiased.*contraction"):
        wrong.init(jax.random.key(0), jnp.zeros(9))
    given = {"consensus_step_size": 0.1, "reference_step_size": 0.1}
    lead_sgd.build(QUADRATIC, num_workers=4, compressor=compressors.sign_l2(), **given).init(
        jax.random.key(0), jnp.zeros(9)
    )


def against_each_other(keys, views, data, workers):
    """A stacked oracle whose gradients are 1 and -1, with mean 0."""
    signs = 1 - 2 * (workers % 2)
    return jnp.zeros(workers.shape), jnp.broadcast_to(signs[:, None], views.shape).astype(views.dtype)


@pytest.mark.parametrize("variant", [exact_diffusion_sgd, lead_sgd, scaffnew_sgd, decentlam_sgd])
def test_rounding_errors_do_not_accumulate_in_long_runs(variant):
    """Gradients cancel, so the mean of the workers must stay constant in float32 for 10,000 steps."""
    algorithm = variant.build(against_each_other, num_workers=4, step_size=0.01)
    start = jnp.linspace(0.5, 3.0, 20, dtype=jnp.float32)

    @jax.jit
    def after(state):
        return jax.lax.fori_loop(
            0, 10_000, lambda t, state: algorithm.step(jax.random.fold_in(jax.random.key(1), t), state, ())[0], state
        )

    state = after(algorithm.init(jax.random.key(0), start))
    np.testing.assert_allclose(algorithm.global_params(state), start, atol=1e-5)
