"""A run is charged the gradients that its steps get from the oracle."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from elastic_jax import algorithms, base, metrics, oracles, run, stacked
from elastic_jax._engine import oracle_calls

pytestmark = pytest.mark.slow


ORACLE = oracles.from_loss(lambda x, target: jnp.sum((x - target) ** 2) / 2)
TARGETS = np.arange(8.0).reshape(4, 2)


def in_a_while_loop(call, v, t):
    return lax.while_loop(lambda c: c[0] < t, lambda c: (c[0] + 1, call(c[1])[1]), (jnp.int32(0), v))[1]


def sometimes(call, v, t):
    return lax.cond(t % 3 == 0, lambda: call(v)[1], lambda: v)


FURTHER = {
    "once more": (lambda call, v, _: call(v / 2)[1], [1] * 5),
    "only losses": (lambda call, v, _: v * call(v)[0][:, None] / 100, [0] * 5),
    "vmap": (lambda call, v, _: jax.vmap(call)(jnp.stack([v, v / 2]))[1].sum(0), [2] * 5),
    "scan": (lambda call, v, _: lax.fori_loop(0, 3, lambda _, v: call(v)[1], v), [3] * 5),
    "cond": (sometimes, [1, 0, 0, 1, 0]),
    "while": (in_a_while_loop, [0, 1, 2, 3, 4]),
    "cond in scan": (lambda call, v, t: lax.fori_loop(0, 2, lambda _, v: sometimes(call, v, t), v), [2, 0, 0, 2, 0]),
}
"""{name: (what a step does with the oracle after its first call, the number of these calls in each step)}."""


def build(further, step_size=0.01):
    def step(key, state, data, *, oracle, step_size):
        (t, x), workers = state, jnp.arange(4, dtype=jnp.int32)
        keys, views = stacked.worker_keys(key, workers), stacked.broadcast(x, 4)
        losses, grads = oracle(keys, views, data, workers)
        updates = -step_size * (grads + further(lambda views: oracle(keys, views, data, workers), views, t))
        given = {"workers": workers, "views": views, "losses": losses, "grads": grads, "updates": updates}
        return (t + 1, x + updates.mean(0)), base.info(**given, weights=jnp.full(4, 0.25))

    functions = (lambda _, x: (jnp.int32(0), x), step, lambda state: state[1], lambda *_: None)
    return base.bind(functions, oracle=ORACLE, num_workers=4, step_size=step_size)


@pytest.mark.parametrize("way", ["run", "reference", "wrapped, with seeds", "sweep"])
@pytest.mark.parametrize("name", FURTHER)
def test_every_call_of_the_oracle_is_charged(name, way):
    (further, calls), start = FURTHER[name], jnp.zeros(2)
    options = {"num_steps": 5, "key": jax.random.key(0), "metrics": {"count": metrics.total_gradients(1)}}
    algorithm = build(further)
    if way == "sweep":
        result = run.sweep(lambda size: build(further, size), start, TARGETS, over={"size": [0.01, 0.02]}, **options)
    elif way == "wrapped, with seeds":
        result = run.run(algorithm._replace(step=jax.jit(algorithm.step)), start, TARGETS, seeds=2, **options)
    else:
        result = run.run(algorithm, start, TARGETS, engine=way == "run", **options)
    assert np.all(result.history["count"][1] == 4 * np.cumsum(np.add(calls, 1)))


@pytest.mark.ci
@pytest.mark.parametrize("name", algorithms.variants())
def test_variants_of_the_library_have_a_slot_for_each_gradient(name):
    """`metrics.total_gradients` relies on this."""
    algorithm, key = algorithms.variant(name).build(ORACLE, num_workers=4), jax.random.key(0)
    count = oracle_calls.count(algorithm.step, key, algorithm.init(key, jnp.zeros(2)), TARGETS)
    assert count == base.num_active(algorithm, jnp.zeros(2), TARGETS)
