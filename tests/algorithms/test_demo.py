"""DeMo beyond the laws: what parameters move by, and what stays in the momentum."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.fft
import trajectories

from elastic_jax import compressors, oracles
from elastic_jax.algorithms import demo_sgd
from elastic_jax.algorithms.synchronous import _dct

pytestmark = pytest.mark.slow


GRADS = {"bias": np.linspace(-1.0, 2.0, 210).reshape(3, 70), "matrix": np.random.default_rng(0).normal(size=(3, 70, 5))}
"""Constant gradients of three workers, in chunks of 35 and of 35 × 5 parameters."""
push = oracles.from_loss(lambda params, grads: sum(map(jnp.vdot, jax.tree.leaves(params), jax.tree.leaves(grads))))


def moved(**parts):
    """Return how far x moves in the second step, with a step size of 1/4, and the momenta after it."""
    algorithm = demo_sgd.build(push, num_workers=3, step_size=0.25, **parts)
    params = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape[1:]), GRADS)
    found, _ = trajectories.follow(algorithm, GRADS, 2, params)
    return jax.tree.map(lambda new, old: np.asarray(new - old), found[2].params, found[1].params), found[2].momenta


def test_without_a_compressor_parameters_move_by_the_signs_of_the_mean_gradient():
    """The transform and its inverse cancel, and no momentum is left."""
    moves, momenta = moved(compressor=compressors.identity())
    for name, grads in GRADS.items():
        np.testing.assert_array_equal(moves[name], -0.25 * np.sign(grads.mean(axis=0)))
        np.testing.assert_allclose(momenta[name], 0, atol=1e-12)


def test_every_parameter_moves_although_few_frequencies_are_sent():
    """One frequency of a chunk is enough. The rest, orthogonal to it, stays in the momentum."""
    moves, momenta = moved(momentum=0.5)
    for name, grads in GRADS.items():
        np.testing.assert_array_equal(np.abs(moves[name]), 0.25)
        lengths = np.sqrt(np.sum(np.square(momenta[name]).reshape(3, -1), axis=1))
        assert np.all((lengths > 0) & (lengths < 1.5 * np.sqrt(np.sum(np.square(grads).reshape(3, -1), axis=1))))


@pytest.mark.parametrize("shape", [(64, 64), (7, 10), (1, 35), (5, 1)])
def test_the_transform_is_that_of_scipy(shape):
    rows = np.random.default_rng(0).normal(size=(2, *shape))
    for ours, theirs in ((_dct.transform, scipy.fft.dctn), (_dct.inverse, scipy.fft.idctn)):
        expected = theirs(rows, axes=(1, 2), norm="ortho")
        np.testing.assert_allclose(jax.jit(ours, static_argnums=1)(rows, None), expected, rtol=0, atol=1e-13)


def test_a_parameter_at_a_zero_of_the_only_frequency_has_no_sign():
    """cos(π k (2 j + 1)/20) is 0 for k = 2 and j = 2 or 7."""
    assert np.flatnonzero(_dct.inverse(np.eye(10)[2:3], None)[0] == 0).tolist() == [2, 7]
