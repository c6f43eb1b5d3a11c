"""Metrics of the workers' updates have the values of small examples, whose arithmetic fits on paper."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import metrics, oracles, run
from elastic_jax.algorithms import outer_optimizer_sgd, synchronous_sgd

ROWS = np.array([[3.0, 0.0], [1.0, 2.0], [2.0, 1.0]])
"""Gradients of three workers: their mean is (2, 1), their noise σ² = 2, and the signal 5 - 2/3 = 13/3."""
FIRST = np.array([[2.0, 1.0]] * 3)
"""Gradients without noise, which a first step needs for an estimate of ζ²: it is 0."""


def measured(batches, wanted, *, build=synchronous_sgd.build, params=None, **settings):
    """Return the history of a run whose gradients are the batches, [n, ...] for each step."""
    oracle = oracles.from_loss(lambda x, batch: sum(map(jnp.vdot, jax.tree.leaves(x), jax.tree.leaves(batch))))
    num_workers = len(jax.tree.leaves(batches[0])[0])
    algorithm = build(oracle, num_workers=num_workers, step_size=0.5, **settings)
    params = jnp.zeros(2) if params is None else params
    key = jax.random.key(0)
    result = run.run(algorithm, params, iter(batches), num_steps=len(batches), key=key, metrics=wanted, progress=False)
    return {name: values for name, (_, values) in result.history.items()}


@pytest.mark.parametrize("dtype", ["float64", "bfloat16"])
@pytest.mark.slow
def test_a_step_with_three_gradients_has_the_values_computed_by_hand(dtype):
    """An update counts when the next step shows that its round has ended; sums of half precision are in float32."""
    wanted = {
        "batch": metrics.critical_batch_size(1, batch_size=4),
        "cosine": metrics.update_cosine(1),
        "noise": metrics.noise_cosine(1),
        "rank": metrics.update_rank(1),
    }
    batches = [np.asarray(rows, dtype) for rows in (FIRST, ROWS, FIRST)]
    history = measured(batches, wanted, params=jnp.zeros(2, dtype))
    assert history["batch"][1] == pytest.approx(4 * 2 / (13 / 3))
    assert history["noise"][2] == pytest.approx((13 / 3) / (13 / 3 + 2))
    assert history["cosine"][1:] == pytest.approx([1, (5 + 13 / 3) / (5 + 19 / 3)])
    assert history["rank"][1:] == pytest.approx([1, (1 + 19**2 / 253) / 2])
    assert all(np.isnan(values[0]) for values in history.values())


@pytest.mark.slow
def test_numerator_and_denominator_are_averaged_before_they_are_divided():
    """The second pair of steps alone has a signal of 0 - 2/3, and with more of them there is none."""
    centred = ROWS - ROWS.mean(0)
    turned = centred[[1, 2, 0]] @ np.array([[0.0, 1.0], [-1.0, 0.0]])
    batch = measured([FIRST, ROWS, FIRST, centred, FIRST], {"batch": metrics.critical_batch_size(1, batch_size=1)})
    signal = np.mean([13 / 3, 5, -2 / 3])
    assert batch["batch"][3] == pytest.approx(np.mean([2, 0, 2]) / signal)
    lost = measured([0 * FIRST, turned], {"batch": metrics.critical_batch_size(1, batch_size=1)})
    assert np.isnan(lost["batch"][1])


@pytest.mark.slow
def test_updates_of_zero_are_left_out():
    """A warm-up of the step size often starts at 0."""
    wanted = {"cosine": metrics.update_cosine(1), "rank": metrics.update_rank(1)}
    history = measured([0 * ROWS, ROWS, 0 * ROWS], wanted)
    assert history["rank"][2] == pytest.approx(19**2 / 253)
    assert history["cosine"][2] == pytest.approx(13 / 19)


@pytest.mark.parametrize("num_fragments", [1, 2])
@pytest.mark.slow
def test_the_alignment_is_the_cosine_of_pseudo_gradient_and_momentum(num_fragments):
    """Both are old minus new, so that equal steps have 1; fragments are compared when they are sent."""
    a, b = np.array([[3.0, 4.0]]), np.array([[0.0, 1.0]])
    wanted = {"alignment": metrics.momentum_alignment(1)}
    settings = {
        "build": outer_optimizer_sgd.build,
        "outer_optimizer": optax.sgd(1.0, momentum=0.5),
        "period": num_fragments,
        "num_fragments": num_fragments,
        "params": (jnp.zeros(2), jnp.zeros(2)),
    }
    rounds = [each for each in (a, a, b) for _ in range(num_fragments)]
    alignment = measured([(each, each) for each in rounds], wanted, **settings)["alignment"]
    if num_fragments == 1:
        last = (0.8 * 7.5) / 7.5  # m = 1.5 Δ(a), whose second entry has 4/5 of its length
        assert alignment == pytest.approx([np.nan, 1, (1 + last) / 2], nan_ok=True)
    else:
        assert alignment[2:4] == pytest.approx([1, 1])


@pytest.mark.slow
def test_the_rank_of_a_matrix_is_the_exponential_of_an_entropy():
    """Singular values of 3 and 1 have shares of 3/4 and 1/4; vectors are left out."""
    grads = (np.diag([3.0, 1.0])[None], np.ones((1, 3)), np.ones((1, 2, 2)))
    params = (jnp.zeros((2, 2)), jnp.zeros(3), jnp.zeros((2, 2)))
    rank = measured([grads], {"rank": metrics.matrix_rank(1)}, params=params)["rank"]
    expected = np.exp(-0.75 * np.log(0.75) - 0.25 * np.log(0.25))
    np.testing.assert_allclose(rank, [[expected, 1.0]], rtol=1e-6)
