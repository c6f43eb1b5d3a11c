"""Code that takes only keys of JAX's own generator, as `jax.random.poisson` does, works wherever a plain loop does."""

import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen
from trees import assert_close

from elastic_jax import base, laws, metrics, oracles, run
from elastic_jax.algorithms import synchronous_sgd
from elastic_jax.problems import flax_modules

pytestmark = pytest.mark.slow


N, T, KEY, START = 4, 5, jax.random.key(0), jnp.zeros(())
DATA = jnp.arange(12.0).reshape(N, 3)


def count(key, shape=()):
    return jax.random.poisson(key, 1.0, shape).astype(float)


def loss(x, batch, key):
    return jnp.mean(count(key, batch.shape) * (x - batch) ** 2)


def mixing_loss(x, batch, key):
    """The two keys must be of one kind."""
    return jnp.mean((x - batch + jax.random.normal(jnp.stack([key, KEY])[0])) ** 2)


def selecting_loss(x, batch, key):
    """So must these, but JAX can trace it."""
    return jnp.mean((x - batch + jax.random.normal(jax.lax.select(x > 1, key, KEY))) ** 2)


def build(loss=lambda x, batch, _: jnp.mean((x - batch) ** 2), step_size=0.1):
    return synchronous_sgd.build(oracles.from_loss(loss, takes_key=True), num_workers=N, step_size=step_size)


def by_hand(algorithm, key=KEY):
    state, step = algorithm.init(key, START), jax.jit(algorithm.step)
    for t in range(T):
        state, _ = step(base.step_key(key, t), state, DATA)
    return algorithm.global_params(state)


def start(algorithm, **options):
    return run.run(algorithm, START, DATA, num_steps=T, key=KEY, progress=False, **options)


@pytest.mark.ci
@pytest.mark.parametrize("own", [loss, mixing_loss, selecting_loss])
def test_a_run_gives_what_a_loop_gives(own, tmp_path):
    assert_close(start(build(own), run_dir=tmp_path).params, by_hand(build(own)), rtol=1e-12)


@pytest.mark.parametrize("strategy", ["vmap", "loop"])
def test_so_do_its_seeds(strategy):
    expected = [by_hand(build(loss), run.seed_key(KEY, seed)) for seed in range(2)]
    assert_close(start(build(loss), seeds=2, seed_strategy=strategy).params, jnp.stack(expected), rtol=1e-12)


def test_so_does_a_sweep():
    over = {"step_size": [0.1, 0.2]}
    found = run.sweep(lambda step_size: build(loss, step_size), START, DATA, over=over, num_steps=T, key=KEY)
    assert_close(found.params, jnp.stack([by_hand(build(loss, size)) for size in (0.1, 0.2)]), rtol=1e-12)


@pytest.mark.parametrize("is_running", [False, True])
def test_a_metric_can_draw(is_running):
    running = metrics.Running(lambda: jnp.zeros(()), lambda _, moment: count(moment.key))
    measured = {"count": metrics.metric(running if is_running else lambda moment: count(moment.key), 1)}
    found = start(build(), metrics=measured).history["count"][1]
    np.testing.assert_array_equal(found, [count(base.step_key(KEY, t)) for t in range(T)])


def test_shapes_and_costs_are_found():
    assert base.num_active(build(loss), START, DATA) == N
    assert run.footprint(build(loss), START, DATA).state > 0


def test_a_model_can_draw_its_parameters():
    module = linen.Dense(3, kernel_init=lambda key, shape, _: count(key, shape))
    found = flax_modules.init(KEY, module=module, inputs=(jax.ShapeDtypeStruct((1, 2), float),))
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        assert_close(found, module.init(KEY, jnp.zeros((1, 2)))["params"], rtol=0)


def test_other_errors_are_raised_as_they_are():
    def wrong(x, batch, key):
        raise ValueError("my own")

    with pytest.raises(TypeError, match=r"ValueError: my own") as caught:
        start(build(wrong))
    assert caught.value.__cause__.__context__ is None, "the first attempt is not shown"


def test_the_laws_hold_for_a_variant_that_draws():
    def with_draws(oracle, *, num_workers, step_size=0.1):
        def drawing(keys, *given):
            losses, grads = oracle(keys, *given)
            return losses + 0 * jax.vmap(count)(keys).astype(losses.dtype), grads

        return synchronous_sgd.build(drawing, num_workers=num_workers, step_size=step_size)

    module = types.ModuleType("with_draws")
    vars(module).update(State=synchronous_sgd.State, SGD_LIMIT={}, build=with_draws)
    findings = laws.check(module)
    assert [each for each in findings if each.verdict == laws.BROKEN] == []
    assert sum(each.verdict == laws.HOLDS for each in findings) > 10
