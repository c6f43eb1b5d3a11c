"""A step costs the rows that it reads and writes, not the tables that hold them."""

import re
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, base, delays, metrics, oracles, run, stacked
from elastic_jax._engine import hlo_cost
from elastic_jax.algorithms.asynchronous import _channels
from elastic_jax.run._footprint import compile_loop

pytestmark = pytest.mark.slow


N, D = 48, 1000
ORACLE = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
METRICS = {"distance": metrics.consistency_distance_sq(1), "constant": metrics.consistency_constant(100)}


def text_of(algorithm):
    params, data = (jax.ShapeDtypeStruct(shape, np.float32) for shape in [(D,), (algorithm.num_workers, 1)])
    return compile_loop(algorithm, params, data, metrics=METRICS).as_text()


def copies(text):
    return re.findall(rf"f32\[{N},(?:1,)?{D}\]\S* copy\(", text)


@pytest.mark.parametrize("name", ["parameter_server_sgd", "asynchronous_gossip_sgd", "adasync_sgd", "swarm_sgd"])
def test_no_table_is_copied(name):
    optimizer = optax.sgd(0.1, momentum=0.9)
    assert not copies(text_of(algorithms.variant(name).build(ORACLE, num_workers=N, optimizer=optimizer)))


class Swapped(NamedTuple):
    num_steps: jax.Array
    params: jax.Array
    first: jax.Array
    second: jax.Array


def test_a_variant_of_ones_own_may_write_rows_that_do_not_depend_on_those_it_reads():
    def init(key, params):
        return Swapped(jnp.int32(0), params, stacked.broadcast(params, N), stacked.broadcast(params, N))

    def step(key, state, data):
        workers = (state.num_steps % N)[None]
        views, other = stacked.take_rows(state.first, workers), stacked.take_rows(state.second, workers)
        losses, grads = ORACLE(stacked.worker_keys(key, workers), views, data, workers)
        first, second = stacked.put_rows(state.first, workers, other), stacked.put_rows(state.second, workers, views)
        info = base.info(workers=workers, views=views, losses=losses, grads=grads, updates=-grads, weights=jnp.ones(1))
        return Swapped(state.num_steps + 1, state.params - grads[0], first, second), info

    server = algorithms.variant("parameter_server_sgd").build(ORACLE, num_workers=N, step_size=1.0)
    assert not copies(text_of(server._replace(init=init, step=step)))


def late(max_delay, **more):
    build = algorithms.variant("asynchronous_sgd").build
    return build(ORACLE, num_workers=4, step_size=0.1, delays=delays.uniform(max_delay), **more)


def test_late_messages_cost_the_same_whatever_the_longest_delay():
    def num_bytes(max_delay):
        loop = compile_loop(late(max_delay), jax.ShapeDtypeStruct((100_000,), np.float32), np.ones((4, 1), np.float32))
        return hlo_cost.total(hlo_cost.loop_work(loop.as_text()).worst).num_bytes

    assert num_bytes(128) < 1.1 * num_bytes(8)


@pytest.mark.parametrize("seeds", [None, 3])
def test_messages_that_are_added_one_by_one_give_the_product(monkeypatch, seeds):
    def final():
        params, data = jnp.linspace(0, 1, D), jnp.arange(4.0)[:, None]
        options = {"num_steps": 30, "key": jax.random.key(0), "seeds": seeds, "seed_strategy": "vmap"}
        return run.run(late(9, fifo=False), params, data, progress=False, **options).state.received_params

    one_by_one = final()
    monkeypatch.setattr(_channels, "FEW_SLOTS", 100)
    np.testing.assert_allclose(one_by_one, final(), rtol=0, atol=1e-13)


def test_messages_that_are_added_one_by_one_can_be_differentiated(monkeypatch):
    def gradient():
        algorithm, data = late(9), jnp.arange(4.0)[:, None]

        def final(params):
            keys = jax.random.split(jax.random.key(0), 20)
            state, _ = jax.lax.scan(lambda s, key: algorithm.step(key, s, data), algorithm.init(keys[0], params), keys)
            return jnp.sum(state.received_params**2)

        return jax.jit(jax.grad(final))(jnp.linspace(0, 1, D))

    one_by_one = gradient()
    monkeypatch.setattr(_channels, "FEW_SLOTS", 100)
    np.testing.assert_allclose(one_by_one, gradient(), rtol=1e-12)


@pytest.mark.parametrize("num_filled", [0, 1, 7, N])
def test_filled_rows_of_a_large_table_and_their_gradient(num_filled):
    random = np.random.default_rng(num_filled)
    rows, row, is_filled = random.normal(size=(N, D)), random.normal(size=D), random.permutation(N) < num_filled
    np.testing.assert_array_equal(stacked.fill_rows(rows, is_filled, row), np.where(is_filled[:, None], row, rows))
    of_rows, of_row = jax.grad(lambda rows, row: jnp.sum(stacked.fill_rows(rows, is_filled, row)), (0, 1))(rows, row)
    np.testing.assert_array_equal(of_rows, np.broadcast_to(~is_filled[:, None], rows.shape))
    np.testing.assert_array_equal(of_row, np.full(D, num_filled))
