"""Methods whose limit is known: none that converges is said to stall, however long it seems to."""

from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from test_class_stalls import statement

from elastic_jax import delays, drops, oracles
from elastic_jax.algorithms import (
    delayed_sgd,
    gossip_sgd,
    local_sgd,
    lossy_sgd,
    outer_optimizer_sgd,
    scaffold_sgd,
    synchronous_sgd,
)
from elastic_jax.base import Constants
from proofs_check.own import functions
from proofs_check.worst_cases import class_stalls, cycles, ledger, saved, stalls
from proofs_check.worst_cases.similar import SIMILAR

pytestmark = pytest.mark.slow

TWO_BOWLS = oracles.from_loss(lambda x, i: 0.5 * (1 + i) * jnp.sum((x - i) ** 2))
"""f' = 0 at 2/3, and f'' = 3/2."""


def searched(variant, oracle=TWO_BOWLS, **given):
    algorithm = variant.build(oracle, num_workers=2, **given)
    box = {"low": jnp.full(1, 2.0), "high": jnp.full(1, 3.0)}
    return stalls.search(algorithm, jnp.arange(2.0), **box, num_starts=2, num_steps=400, longest_cycle=10)


def until(last_step, first, then):
    """Return a step size that changes once."""
    return lambda step: jnp.where(step < last_step, first, then)


def rarely_noisy(x, _, key):
    return jnp.sum(x**2) / 2 + jnp.sum(x) * jnp.where(jax.random.uniform(key) < 1e-6, 1.0, 0.0)


@pytest.mark.parametrize(
    ("variant", "given", "reason"),
    [
        (synchronous_sgd, {"step_size": 4 / 3 * (1 - 1e-9)}, "does not close"),
        (outer_optimizer_sgd, {"step_size": 0.5, "period": 1, "outer_optimizer": optax.sgd(1e-8)}, "does not close"),
        (synchronous_sgd, {"step_size": until(10**5, 0.0, 0.5)}, "leaves"),
        (local_sgd, {"step_size": until(10**6, 0.5, 1e-3), "period": 2}, "leaves"),
        (lossy_sgd, {"step_size": 4 / 3, "drops": drops.random(1e-6)}, "random"),
        (synchronous_sgd, {"step_size": 2.0, "oracle": oracles.from_loss(rarely_noisy, takes_key=True)}, "random"),
        (scaffold_sgd, {"step_size": 0.5, "period": 12_345}, "leaves"),
    ],
    ids=["slow zigzag", "tiny outer steps", "late start", "late decay", "rare drops", "rare noise", "long rounds"],
)
def test_what_only_looks_like_a_cycle_is_undecided(variant, given, reason):
    found = searched(variant, **given)
    assert isinstance(found, str)
    assert found.verdict == "undecided"
    assert reason in found


@pytest.mark.parametrize(
    ("variant", "given", "length"),
    [
        (synchronous_sgd, {"step_size": 4 / 3}, 2),
        (local_sgd, {"step_size": 0.05, "period": 3}, 3),
        (local_sgd, {"optimizer": optax.sgd(0.1, momentum=0.5), "period": 5}, 5),
        (local_sgd, {"step_size": until(100, 0.1, 0.5), "period": 2}, 2),
        (gossip_sgd, {"step_size": 0.25, "combine_first": True}, 1),
    ],
    ids=["zigzag", "small local steps", "momentum", "after a warm-up", "gossip"],
)
def test_a_real_stall_is_confirmed(variant, given, length):
    assert searched(variant, **given).length == length


def test_a_search_without_a_stall_says_what_counted_as_zero():
    found = searched(delayed_sgd, step_size=0.1, delays=delays.constant(1))
    assert found.verdict == "not found"
    assert "‖∇f‖² <= " in found


def test_a_rare_schedule_is_random():
    algorithm = lossy_sgd.build(ledger.oracle, num_workers=2, drops=drops.random(1e-6))
    assert "random" in cycles.round_length(algorithm)


SMOOTH = Constants(smoothness=1.0, strong_convexity=0.0)


@pytest.mark.parametrize("step_size", [2 * (1 - 1e-5), until(1000, 2.0, 1.0)], ids=["slow zigzag", "late decay"])
def test_gradient_descent_that_converges_has_no_stall_in_the_class(step_size):
    assert isinstance(class_stalls.search(*statement("synchronous_sgd", SMOOTH, 1, step_size=step_size)), str)


def test_workers_with_equal_data_get_equal_functions():
    """α = 2/L runs in a cycle."""
    stall = class_stalls.search(*statement("synchronous_sgd", SMOOTH._replace(heterogeneity=0.0), step_size=2.0))
    member = stall.instance.member
    points = np.repeat(np.random.default_rng(0).normal(size=(1, len(member.start))), 2, axis=0)
    _, slopes = functions.of_workers(SIMILAR, jax.tree.map(jnp.asarray, member), points, jnp.arange(2))
    np.testing.assert_array_equal(*slopes)


@pytest.mark.parametrize("dimension", [1, 6])
def test_a_stall_is_in_the_dimension_of_the_statement(dimension):
    claim, method = statement("synchronous_sgd", SMOOTH, 1, step_size=2.0)
    claim = replace(claim, dimension=dimension)
    stall = class_stalls.search(claim, method)
    assert stall.point.shape == (dimension,)
    sides = saved.run(claim, stall.instance)
    np.testing.assert_allclose(sides.left / sides.right, stall.grad_norm_sq, rtol=1e-6)
