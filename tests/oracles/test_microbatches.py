"""A batch that is evaluated in parts gives the loss and the gradient of the whole, with less memory."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from trees import assert_close

from elastic_jax import oracles, problems
from elastic_jax.problems import cnn, finite_sum, logistic

RANDOM = np.random.default_rng(0)
VIEWS = {"in": RANDOM.normal(size=(2, 3, 4)), "out": RANDOM.normal(size=(2, 4))}
DATA = {"inputs": RANDOM.normal(size=(2, 12, 3)), "weights": RANDOM.integers(0, 9, (2, 12))}


def losses(params, batch):
    return (jnp.tanh(batch["inputs"] @ params["in"]) @ params["out"] - 1) ** 2


def mean(params, batch):
    return jnp.mean(losses(params, batch))


def weighted(params, batch):
    weights = batch["weights"].astype(float)
    return oracles.Weighted(weights @ losses(params, batch) / weights.sum(), batch["weights"].sum())


def evaluated(oracle, views=VIEWS, data=DATA, call=lambda oracle, *given: jax.jit(oracle)(*given)):
    k = len(jax.tree.leaves(views)[0])
    return call(oracle, jax.random.split(jax.random.key(0), k), views, data, np.arange(k, dtype=np.int32))


@pytest.mark.parametrize(
    ("build", "function", "num_microbatches", "strategy"),
    [
        (oracles.from_loss, mean, 3, "vmap"),
        (oracles.from_loss, mean, 12, "map"),
        (oracles.from_value_and_grad, jax.value_and_grad(mean), 4, "unrolled"),
        (oracles.from_grad, jax.grad(mean), 2, "auto"),
    ],
)
def test_parts_give_the_mean_of_the_whole_batch(build, function, num_microbatches, strategy):
    in_parts = build(function, num_microbatches=num_microbatches, strategy=strategy)
    assert_close(evaluated(in_parts), evaluated(build(function)), atol=1e-12)


def test_parts_count_by_their_weights():
    """The first worker has a part of weight 0, whose loss is 0/0; all weights of the second are 0."""
    data = DATA | {"weights": DATA["weights"] * [np.arange(12) % 3 > 0, np.zeros(12, bool)]}
    found = evaluated(oracles.from_loss(weighted, num_microbatches=3), data=data)
    assert_close(found, evaluated(oracles.from_loss(weighted), data=data), atol=1e-12)
    assert found[0][0] > 0 == found[0][1]


def test_each_part_of_each_worker_has_its_own_key():
    def grad(params, batch, key):
        return jnp.zeros_like(params).at[batch].set(jax.random.uniform(key))

    oracle = oracles.from_grad(grad, takes_key=True, num_microbatches=4)
    _, grads = evaluated(oracle, np.zeros((2, 8)), np.tile(np.arange(8), (2, 1)))
    assert len(np.unique(grads)) == 2 * 4


@pytest.mark.slow
def test_half_precision_is_summed_in_float32():
    """In bfloat16, 256 + 1 is 256."""
    oracle = oracles.from_loss(lambda x, batch: jnp.mean(x * batch), num_microbatches=1024)
    found = evaluated(oracle, np.ones(1, jnp.bfloat16), np.ones((1, 1024), jnp.bfloat16))
    assert_close(found, (np.ones(1, jnp.bfloat16),) * 2)


@pytest.mark.slow
def test_a_gradient_that_is_not_finite_in_one_part_shows_in_the_loss():
    oracle = oracles.from_grad(lambda x, batch: x * jnp.mean(1 / batch), num_microbatches=2)
    np.testing.assert_array_equal(evaluated(oracle, np.ones(2), np.array([[1.0, 0.0], [1.0, 1.0]]))[0], [np.nan, 0])


@pytest.mark.slow
def test_memory_falls_with_the_number_of_parts():
    def temporary_bytes(num_microbatches):
        def compiled(oracle, *given):
            return jax.jit(oracle).lower(*given).compile()

        views = {"in": np.zeros((1, 3, 512)), "out": np.zeros((1, 512))}
        oracle = oracles.from_loss(mean, num_microbatches=num_microbatches)
        program = evaluated(oracle, views, {"inputs": np.zeros((1, 4096, 3))}, compiled)
        return program.memory_analysis().temp_size_in_bytes

    assert temporary_bytes(8) < temporary_bytes(1) / 6


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "message"),
    [
        (np.ones((2, 10)), r"num_microbatches = 4 .*divide.* 10 "),
        (np.ones((2, 0)), r"divide.* 0 examples"),
        ((np.ones((2, 8)), np.ones(2)), r"same axis.*\[b, ...\].*\[8\]"),
        ((np.ones((2, 8)), np.ones((2, 4))), "same axis"),
        ((), "same axis"),
    ],
)
def test_a_batch_without_equal_parts_is_refused(data, message):
    with pytest.raises(ValueError, match=message):
        evaluated(oracles.from_loss(mean, num_microbatches=4), data=data, call=jax.eval_shape)


@pytest.mark.slow
def test_a_known_size_is_checked_at_once():
    with pytest.raises(ValueError, match=r"num_microbatches = 5 .*divide.* 32 "):
        oracles.from_loss(mean, batch_size=32, num_microbatches=5)
    with pytest.raises(ValueError, match=r"num_microbatches = 0 .*range"):
        oracles.from_grad(mean, num_microbatches=0)


def views_of(problem, key, init=lambda init, key: init(key)):
    return init(lambda key: jax.tree.map(lambda leaf: leaf[None], problem.init(key)), key)


@pytest.mark.slow
def test_batch_normalisation_is_refused(key):
    problem = cnn.build(num_workers=1, norm="batch", num_microbatches=2)
    views = views_of(problem, key, jax.eval_shape)
    with pytest.raises(ValueError, match=r"num_microbatches = 2 .*batch normalisation"):
        jax.eval_shape(problem.oracle, key[None], views, problem.data, np.arange(1))


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [name for name, each in problems.problems().items() if "batch_size" in inspect.signature(each.build).parameters],
)
def test_every_problem_with_batches_passes_it_on(name):
    problem = problems.problem(name).build(num_workers=2, batch_size=4, num_microbatches=2)
    assert problem.oracle.keywords["value_and_grad"].keywords["num_microbatches"] == 2


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cnn", "language_model"])
def test_our_models_give_the_gradient_of_the_whole_batch(name, key):
    whole, in_parts = (problems.problem(name).build(num_workers=1, batch_size=4, num_microbatches=m) for m in (1, 2))
    views = views_of(whole, key)
    assert_close(evaluated(in_parts.oracle, views, whole.data), evaluated(whole.oracle, views, whole.data), atol=1e-5)


@pytest.mark.slow
def test_exact_moments_do_not_depend_on_the_parts(key):
    whole, in_parts = (logistic.build(num_workers=2, batch_size=4, num_microbatches=m) for m in (1, 2))
    params = whole.init(key)
    assert_close(finite_sum.moments(in_parts, params), finite_sum.moments(whole, params))
