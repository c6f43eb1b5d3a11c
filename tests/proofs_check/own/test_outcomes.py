"""Expectations over all outcomes of few draws, against closed forms and against many seeds."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.random import bernoulli, fold_in, permutation, randint, uniform

from elastic_jax import algorithms, compressors, crashes, delays, drops
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Constants
from proofs_check import claims
from proofs_check.own import evaluation, functions, members, outcomes, paths
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import ascent, saved

pytestmark = pytest.mark.slow


P = np.array([0.2, 0.7, 0.5])


def counted(draw):
    """Return the outcomes of `draw(key, p)`."""
    with claims.as_numpy():
        keys = paths.numbered_keys(0, np.zeros(1, int))[0]
        return outcomes.of(lambda keys, p: draw(keys[0, 1], p), keys, P, most=2**10)


def mean(every, draw, p):
    """Return E `draw(key, p)`, and the sum of all probabilities."""
    keys = paths.numbered_keys(0, np.arange(every.number))
    results, probabilities = jax.vmap(partial(every.run, lambda keys: draw(keys[0, 1], p)))(keys)
    return probabilities @ results.astype(float), probabilities.sum()


def in_branches(key, p):
    def step(total, t):
        return total + lax.cond(t % 2 == 1, lambda: bernoulli(fold_in(key, t), p[0] + total / 2), lambda: False), None

    return lax.scan(step, 0.0, jnp.arange(4))[0]


def marked(key):
    return jnp.zeros(4).at[lax.top_k(uniform(key, (4,)), 2)[1]].set(1.0)


def by_rank(key):
    return jax.vmap(lambda place: jnp.zeros(4).at[place].set(1.0))(lax.top_k(uniform(key, (4,)), 2)[1])


FEW = {  # name: (draw, number of outcomes, mean)
    "rare": (lambda key, _: uniform(key, (), jnp.float32) < 1e-3, 2, 1e-3),
    "never": (lambda key, _: (uniform(key, (3,)) < 0.0).sum(), 1, 0.0),
    "reversed": (lambda key, _: lax.gt(2.5, uniform(key, (), float, 2.0, 4.0)), 2, 0.25),
    "bits": (lambda key, _: jax.random.bits(key, (), jnp.uint32) >= np.uint32(2**30), 2, 0.75),
    "one key twice": (lambda key, _: bernoulli(key, 0.3) & bernoulli(key, 0.3, (1,))[0], 2, 0.3),
    "two keys": (lambda key, _: bernoulli(key, 0.3) & bernoulli(fold_in(key, 1), 0.3), 4, 0.09),
    "fixed thresholds": (lambda key, _: (uniform(key) < P).sum() ** 2, 4, 0.2 * 9 + 0.3 * 4 + 0.2),
    "thresholds of the run": (lambda key, p: (uniform(key) < p).sum() ** 2, 4, 0.2 * 9 + 0.3 * 4 + 0.2),
    "one after the other": (lambda key, p: (uniform(key) < p[1]) & (uniform(key) >= p[0]), 4, 0.5),
    "workers share a key": (lambda key, p: jax.vmap(bernoulli)(jnp.stack([key] * 3), p).all(), 4, 0.2),
    "workers have own keys": (lambda key, p: jax.vmap(bernoulli)(jax.random.split(key, 3), p).all(), 8, 0.07),
    "own numbers": (lambda key, p: (uniform(key, (3,)) < p).all(), 8, 0.07),
    "masked": (lambda key, _: ((uniform(key, (2, 2)) < 0.5) | jnp.eye(2, dtype=bool)).all(), 4, 0.25),
    "branches": (in_branches, 4, 0.2 + 0.2 + 0.2 / 2),
    "integers": (lambda key, _: randint(key, (2,), 1, 4).prod() + randint(key, (2,), 1, 4)[0], 9, 6.0),
    "permutation": (lambda key, _: permutation(key, 3)[:2].prod(), 6, 2 / 3),
    "pairs": (lambda key, _: (uniform(key, (3,))[:2] < uniform(key, (3,))[1:]).all(), 6, 1 / 6),
    "subset": (lambda key, _: marked(key)[:2].prod(), 6, 1 / 6),
    "ordered subset": (lambda key, _: by_rank(key)[0, 3], 12, 1 / 4),
    "unused": (lambda key, _: (jax.random.normal(key), bernoulli(fold_in(key, 1)))[1], 2, 0.5),
}


@pytest.mark.parametrize("name", FEW)
def test_few_draws_have_their_closed_forms(name):
    draw, number, expected = FEW[name]
    every = counted(draw)
    assert every.number == number
    with claims.as_numpy():
        np.testing.assert_allclose(jit_fast_compile(partial(mean, every, draw))(P), (expected, 1.0), rtol=1e-14)


MANY = {
    "normal": lambda key, _: jax.random.normal(key) < 0,
    "gamma": lambda key, _: jax.random.gamma(key, 2.0) < 1,
    "the number itself": lambda key, _: uniform(key),
    "also the number": lambda key, _: (uniform(key) < 0.5) * uniform(key),
    "the largest": lambda key, _: lax.top_k(uniform(key, (3,)), 1)[0],
    "threshold and order": lambda key, _: (uniform(key, (2,)) < 0.1)[uniform(key, (2,)).argmax()],
    "two ranges": lambda key, _: randint(key, (), 0, 2) + randint(key, (), 0, 3),
    "a key of the run": lambda key, p: bernoulli(fold_in(key, p.argmax())) & bernoulli(fold_in(key, 1)),
    "a key of a draw": lambda key, _: bernoulli(fold_in(key, randint(key, (), 5, 7))),
    "the words of the key": lambda key, _: jax.random.key_data(key)[0] % 2,
    "a loop": lambda key, _: lax.while_loop(lambda n: bernoulli(fold_in(key, n)), lambda n: n + 1, 0),
    "too many": lambda key, _: bernoulli(key, 0.5, (11,)),
}


@pytest.mark.parametrize("name", MANY)
def test_other_draws_are_left_to_seeds(name):
    assert counted(MANY[name]) is None


def test_probabilities_have_derivatives():
    draw = FEW["thresholds of the run"][0]
    every = counted(draw)
    with claims.as_numpy():
        np.testing.assert_allclose(jit_fast_compile(jax.grad(lambda p: mean(every, draw, p)[0]))(P), [5, 1, 3])


def stated(variant, given, left, right, variance=None, **fields):
    method = Method("it", algorithms.variant(variant), {"step_size": 0.5, **given})
    constants = Constants(smoothness=1.0, strong_convexity=0.0, heterogeneity=0.0, grad_variance=variance)
    return Statement("claim", "", "", "", constants, {"it": method}, left, right, **fields), method


def evaluated(statement, method, chosen):
    """Return the sides on two random functions, [2, S, ...]."""
    with claims.as_numpy():
        batch = members.random(statement, chosen.num_steps, 2, seed=0)
    return evaluation.of_members(statement, method, members.family(statement), batch, chosen)


def moved_sq(run):
    return claims.norms_sq(run.params[1] - run.params[0])


def step_sq(factor):
    return lambda run: factor * run.step_size**2 * claims.norms_sq(run.slopes[0])


IDENTITIES = {  # name: (statement and method, number of paths)
    "random-k": (
        stated("synchronous_sgd", {"compressor": compressors.random_k(0.5)}, moved_sq, step_sq(0.5), num_steps=1),
        6,
    ),
    "TernGrad with noise": (
        stated(
            "synchronous_sgd",
            {"compressor": compressors.terngrad()},
            lambda run: run.params[0] - run.params[1],
            lambda run: run.step_size * run.slopes[0],
            variance=1.0,
            num_steps=1,
        ),
        32,
    ),
    "rare drops": (
        stated(
            "lossy_sgd",
            {"drops": drops.random(1e-3), "piggyback": False, "substitute": False},
            lambda run: run.distances_sq[1],
            step_sq(1e-3 / 4),
            num_steps=2,
            num_workers=2,
            averages_schedules=True,
        ),
        16,
    ),
    "rare crashes": (
        stated(
            "crash_sgd",
            {"crashes": crashes.random(1, rate=1e-3, reach=0.0), "substitute": False},
            moved_sq,
            step_sq(1 - 0.75 * (1 - 0.999**2)),
            num_steps=1,
            num_workers=2,
            averages_schedules=True,
        ),
        8,
    ),
}


@pytest.mark.parametrize("name", IDENTITIES)
def test_identities_of_methods_hold_to_rounding(name):
    (statement, method), number = IDENTITIES[name]
    chosen = evaluation.paths_of(statement, method)
    assert (chosen.is_exact, chosen.num_runs) == (True, number)
    sides = evaluated(statement, method, chosen)
    np.testing.assert_allclose(sides.left.mean(axis=1), sides.right.mean(axis=1), rtol=1e-11)


@pytest.mark.parametrize(
    ("variant", "given", "fields"),
    [
        ("synchronous_sgd", {"compressor": compressors.qsgd(2)}, {"num_steps": 1, "num_workers": 2}),
        (
            "asynchronous_sgd",
            {"delays": delays.uniform(1), "compressor": compressors.random_k(0.25)},
            {"num_steps": 3, "averages_schedules": True},
        ),
    ],
)
def test_many_seeds_agree(variant, given, fields):
    statement, method = stated(variant, given, lambda run: run.params[-1] ** 2, lambda _: 1.0, **fields)
    chosen = evaluation.paths_of(statement, method)
    assert chosen.is_exact
    exact = evaluated(statement, method, chosen)
    sampled = evaluated(statement, method, chosen._replace(is_exact=False, num_runs=4096))
    np.testing.assert_allclose(exact.right.mean(axis=1), 1.0, rtol=1e-12)
    assert np.all(abs(exact.left.mean(axis=1) - sampled.left.mean(axis=1)) <= 4 * sampled.left.std(axis=1) / 64 + 1e-12)
    np.testing.assert_allclose(exact.second_moment, sampled.second_moment, rtol=0.05)


def compared_twice(key, message):
    """Send the message, unless one number is both below a threshold and not below it."""
    p = 1 / (2 + message @ message)
    return jnp.where((uniform(key) < p) & (uniform(key) >= p), 0.0, message)


def test_a_run_that_never_happens_does_not_spread_nan():
    given = {"compressor": compressors.terngrad()._replace(encode=compared_twice)}
    statement, method = stated("synchronous_sgd", given, lambda run: 1 / moved_sq(run), lambda _: 1.0, num_steps=1)
    assert np.isfinite(evaluated(statement, method, evaluation.paths_of(statement, method)).left).all()


def test_a_judgement_takes_more_paths_than_a_search():
    statement, method = stated("synchronous_sgd", {}, moved_sq, moved_sq, variance=1.0, num_steps=12)
    instance = saved.Instance("claim", "it", functions.GRADIENTS, evaluation.probe(statement, 12), 0)
    assert not evaluation.paths_of(statement, method).is_exact
    assert saved.paths_of(statement, instance)[:3] == (12, 2**12, True)


def test_the_batches_of_an_ascent_have_every_path():
    chosen = paths.Paths(2, 36 * 4, True, 1, 1, False, 36)
    with claims.as_numpy():
        keys, signs = ascent.batches(chosen, np.array([0]))

        def rows(keys, signs):
            words = np.asarray(jax.random.key_data(keys)).reshape(-1, 12)
            return set(map(tuple, np.hstack([words, np.reshape(signs, (-1, 2))])))

        assert rows(keys, signs) == rows(chosen.keys(0), chosen.signs(0))
        assert len(rows(keys, signs)) == chosen.num_runs
