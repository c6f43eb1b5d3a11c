"""The runs of a statement: which keys they depend on, and schedules in which rare events are common."""

from functools import partial
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import algorithms, clocks, compressors, crashes, delays, drops
from elastic_jax.base import Constants
from elastic_jax.compressors.lattice import seed as words_of_lattice
from elastic_jax.laws.quick_keys import quick_key
from proofs_check import claims, trajectory
from proofs_check.own import evaluation, functions
from proofs_check.own.paths import NUM_RARE, RARE, Paths
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases.bounds.search import LARGEST_SEED

pytestmark = pytest.mark.slow


ONE = Paths(8, 1, True, 1, 2, False)


def stated(variant, given, left=None, **fields):
    """Return a statement about any gradients, and its method."""
    method = Method("it", algorithms.variant(variant) if isinstance(variant, str) else variant, given)
    fields = {"constants": Constants(grad_second_moment=100.0), "num_workers": 2, "num_steps": 4, **fields}
    return Statement("claim", "", "", "", methods={"it": method}, left=left, right=left, **fields), method


@pytest.mark.parametrize(
    ("variant", "given", "has_one_schedule", "is_random"),
    [
        ("delayed_sgd", {"delays": delays.constant(2)}, True, False),
        ("parameter_server_sgd", {"clock": clocks.constant(1.0)}, True, False),
        ("rennala_sgd", {"clock": clocks.constant(1.0)}, True, False),
        ("lossy_sgd", {"drops": drops.random(0.0)}, True, False),
        ("k_sync_sgd", {"clock": clocks.exponential(1.0)}, False, False),
        ("gossip_sgd", {}, True, False),
        ("synchronous_sgd", {"compressor": compressors.top_k(0.5)}, True, False),
        ("synchronous_sgd", {"compressor": compressors.terngrad()}, True, True),
        ("lossy_sgd", {"drops": drops.random(1e-9)}, False, False),
        ("delayed_sgd", {"delays": delays.geometric(1e-6, max_delay=3)}, False, False),
    ],
)
def test_the_program_says_which_keys_a_run_depends_on(variant, given, has_one_schedule, is_random):
    statement, method = stated(variant, given)
    assert evaluation.has_one_schedule(statement, method) == has_one_schedule
    assert (evaluation.paths_of(statement, method).num_runs > 1) == is_random


def test_a_mean_over_one_schedule_needs_one_run():
    statement, method = stated("delayed_sgd", {"delays": delays.constant(2)}, averages_schedules=True)
    assert evaluation.paths_of(statement, method)[1:3] == (1, True)


@pytest.mark.parametrize(
    ("read", "is_random"), [(lambda key: key[0], False), (lambda key: key.reshape(2)[1], True)], ids=["index", "array"]
)
def test_a_variant_may_use_its_key_in_any_way(read, is_random):
    def build(oracle, *, num_workers):
        plain = algorithms.variant("synchronous_sgd").build(oracle, num_workers=num_workers)

        def step(key, state, data):
            state, info = plain.step(key, state, data)
            return state._replace(params=state.params * (jax.random.normal(read(key)) < 5)), info

        return plain._replace(step=step)

    statement, method = stated(SimpleNamespace(build=build, __name__="own"), {})
    assert evaluation.has_one_schedule(statement, method) == is_random
    assert evaluation.paths_of(statement, method).is_exact != is_random


def numbers(key):
    """Draw in all the ways that reach the generator differently."""
    first, second = jax.random.split(jax.random.fold_in(key, 3))
    return (
        *(jax.random.bits(first, (2, 3), f"uint{width}") for width in (8, 16, 32, 64)),
        jax.random.randint(second, (), 0, 100),
        words_of_lattice(second, 1),
    )


@pytest.mark.parametrize("seed", [0, 7, LARGEST_SEED + 5])
@pytest.mark.parametrize("has_own_schedules", [False, True])
def test_ordinary_seeds_draw_what_saved_counterexamples_were_found_with(seed, has_own_schedules):
    with claims.as_numpy():
        schedule, samples = jax.random.split(quick_key(seed))
        schedule = jax.random.split(schedule, 3) if has_own_schedules else schedule
        plain = trajectory.step_keys(schedule, jax.random.split(samples, 3), num_steps=2)
        keys = Paths(2, 3, False, 1, 2, has_own_schedules).keys(seed)
        jax.tree.map(np.testing.assert_array_equal, *(DRAW(each.ravel()) for each in (plain, keys)))


DRAW = jax.jit(jax.vmap(numbers))


def over_rare_seeds(draw):
    """Return `draw(key of the schedule)` in every mode and step, [modes, T + 1, ...]."""
    with claims.as_numpy():
        keys = ONE.keys_of(RARE + np.arange(NUM_RARE))[:, 0, :, 0]
        return np.asarray(jax.jit(jax.vmap(jax.vmap(draw)))(keys))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_rare_seeds_have_extreme_numbers_of_all_sizes_without_ties(dtype):
    drawn = over_rare_seeds(partial(jax.random.uniform, shape=(4,), dtype=dtype))
    assert drawn.min() == 0
    assert drawn.max() == 1 - np.finfo(dtype).eps
    for distance in (drawn, 1 - drawn):
        assert np.histogram(distance, [0, 1e-6, 1e-5, 1e-4, 1e-3, 1e-2])[0].min() >= 10
        is_rare = distance < 1e-6
        assert is_rare.all(axis=(1, 2)).any()  # for all workers in all steps
        assert (is_rare.all(axis=1).any(axis=1) & ~is_rare.any(axis=1).all(axis=1)).any()  # always for some of them
    assert (np.diff(np.sort(drawn), axis=-1) > 0).all()


def test_rare_seeds_give_only_what_is_possible():
    assert np.isfinite(over_rare_seeds(lambda key: jax.random.gamma(key, 2.0, (2,)))).all()  # its loops end
    assert np.isfinite(over_rare_seeds(lambda key: jax.random.normal(key, (2,)))).all()
    assert (over_rare_seeds(lambda key: jax.random.randint(key, (), 0, 10**6)) == 0).any()
    assert len(np.unique(over_rare_seeds(lambda key: jax.random.permutation(key, 3)).reshape(-1, 3), axis=0)) == 6


def test_samples_and_means_over_schedules_are_never_rare():
    for chosen, half in ((ONE, slice(1, 2)), (Paths(2, 3, False, 1, 2, True), slice(2))):
        with claims.as_numpy():
            drawn = [DRAW(chosen.keys(seed)[..., half].ravel()) for seed in (3, RARE + 3)]
        jax.tree.map(np.testing.assert_array_equal, *drawn)


def test_a_seed_may_be_traced():
    with claims.as_numpy():
        seeds = np.array([4, RARE + 4])
        assert (jax.jit(jax.vmap(ONE.keys))(jnp.asarray(seeds)) == ONE.keys_of(seeds)).all()


def test_members_have_the_schedules_of_their_seeds():
    given = {"crashes": crashes.random(1, rate=1e-9, reach=0.0), "substitute": False}
    statement, method = stated("crash_sgd", given, lambda run: (run.workers < 0).sum(axis=1), num_workers=3)
    with claims.as_numpy():
        batch = jax.tree.map(lambda leaf: np.stack([leaf] * NUM_RARE), evaluation.probe(statement, 4))
    run = partial(evaluation.of_members, statement, method, functions.GRADIENTS, batch)
    chosen = evaluation.paths_of(statement, method)
    assert run(chosen).left.max() == 0
    assert run(chosen, seeds=RARE + np.arange(NUM_RARE)).left.max() == 1  # and never more than are allowed
