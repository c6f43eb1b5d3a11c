"""Asynchronous methods that give all workers the same weight: steps computed by hand, limits and messages."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from trajectories import QUADRATIC, states

from elastic_jax import algorithms, base, clocks, links
from elastic_jax.algorithms import ia2_sgd, malenia_sgd, ringleader_sgd, synchronous_sgd

pytestmark = pytest.mark.slow


TARGETS = jnp.array([[0.0], [8.0]])
IN_TURN = clocks.recorded([[1.0], [2.5]])


def changes(module, num_steps, **given):
    """Return x after each arrival that changed it, and the seconds until then."""
    algorithm = module.build(QUADRATIC, num_workers=2, **{"step_size": 0.5, "clock": IN_TURN, **given})
    found, info, params = states(algorithm, TARGETS, num_steps)
    is_changed = np.diff(found.params.ravel()) != 0
    np.testing.assert_array_equal(is_changed, info.weights.ravel() > 0)
    return params.ravel()[is_changed].tolist(), np.cumsum(info.elapsed)[is_changed].tolist()


@pytest.mark.ci
@pytest.mark.parametrize(
    ("module", "params", "seconds"),
    [
        (ringleader_sgd, [2.0, 4.0, 4.5, 5.0, 4.625], [2.5, 3.0, 5.0, 6.0, 7.5]),
        (malenia_sgd, [2.0, 3.0, 3.5], [2.5, 5.0, 7.5]),
        (ia2_sgd, [2.0, 4.0, 5.0, 5.75, 6.0], [2.5, 3.0, 4.0, 5.0, 5.0]),
    ],
)
def test_two_workers_by_hand(module, params, seconds):
    """The losses are x²/2 and (x - 8)²/2, and gradients take 1 and 2.5 seconds."""
    found = changes(module, 10)
    assert (found[0][: len(params)], found[1][: len(params)]) == (params, seconds)


def test_malenia_with_equal_times_is_synchronous():
    """Each round of n arrivals is one step; with S = 2 n it takes two gradients of each worker."""
    targets = jnp.arange(3.0)[:, None]
    clock = clocks.constant()
    for batch_size, length in ((None, 3), (6, 6)):
        algorithm = malenia_sgd.build(QUADRATIC, num_workers=3, clock=clock, batch_size=batch_size)
        _, _, params = states(algorithm, targets, 4 * length)
        _, _, expected = states(synchronous_sgd.build(QUADRATIC, num_workers=3), targets, 4)
        np.testing.assert_allclose(params[length - 1 :: length], expected, rtol=1e-14)
        assert len(np.unique(params)) == 5


def test_a_worker_that_keeps_its_parameters_only_sends():
    """A message takes 0.5 seconds. Worker 0 finishes after 2, 3.5, 5 and 6.5 seconds, when it reads, and after 8.5."""
    given = {"clock": clocks.recorded([[1.0], [4.2]]), "link": links.link(0.5)}
    np.testing.assert_allclose(changes(ringleader_sgd, 9, **given)[1], [5.2, 6.5, 10.4, 11.5], rtol=1e-6)
    np.testing.assert_allclose(changes(malenia_sgd, 9, **given)[1], [5.2, 10.4], rtol=1e-6)


def test_bounds_of_ringleader_hold_for_every_clock():
    """2 n - 2 updates are missing at most; IA²SGD needs a clock whose staleness is known."""
    constants, params = base.Constants(grad_second_moment=4.0), jnp.zeros(2)

    def bound(name, **given):
        algorithm = algorithms.variant(name).build(QUADRATIC, num_workers=3, step_size=0.5, **given)
        return algorithm.consistency_bound(constants, params)

    for given in ({}, {"clock": clocks.gamma(2.0)}, {"link": links.link(1.0)}):
        assert bound("ringleader_sgd", **given) == (0.5 * 4) ** 2 * 4
        assert bound("malenia_sgd", **given) == 0
    assert bound("ia2_sgd", clock=clocks.constant()) == (0.5 * 2) ** 2 * 4
    assert bound("ia2_sgd", clock=clocks.gamma(2.0)) is bound("ia2_sgd", link=links.link(1.0)) is None


@pytest.mark.parametrize("module", [ringleader_sgd, malenia_sgd, ia2_sgd])
def test_tables_are_updated_in_place(module):
    """Beyond its state, a run needs less memory than a copy of the gradients of all workers."""
    algorithm = module.build(QUADRATIC, num_workers=256)
    data = jnp.zeros((256, 64))

    def some(state):
        def one(state, t):
            return algorithm.step(base.step_key(jax.random.key(0), t), state, data)[0], None

        return jax.lax.scan(one, state, jnp.arange(9, dtype=jnp.int32))[0]

    state = algorithm.init(jax.random.key(0), jnp.zeros(64))
    compiled = jax.jit(some, donate_argnums=0).lower(state).compile()
    assert compiled.memory_analysis().temp_size_in_bytes < data.nbytes / 4
