"""Estimated costs agree with XLA where both count the same, and loops count once per iteration."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from elastic_jax import costs, devices, mixings

pytestmark = [pytest.mark.slow, pytest.mark.ci]


def cost(function, *args):
    return costs.of(jax.make_jaxpr(function)(*args), jax.tree.leaves(args))


def convolve(images, kernel):
    return lax.conv_general_dilated(images, kernel, (2, 2), "SAME", dimension_numbers=("NHWC", "HWIO", "NHWC"))


PROGRAMS = {
    "product": (jnp.matmul, jnp.ones((64, 128)), jnp.ones((128, 32))),
    "batched": (jnp.matmul, jnp.ones((5, 64, 128)), jnp.ones((5, 128, 32))),
    "convolution": (convolve, jnp.ones((4, 32, 32, 3)), jnp.ones((1, 1, 3, 16))),
}


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_products_count_as_in_xla(program):
    function, *args = program
    found = jax.jit(function).lower(*args).compile()
    own = cost(function, *args)
    assert own.flops == found.cost_analysis()["flops"]
    copies = own.num_bytes if function is convolve else 0  # to and from the layout of a GPU's kernel
    assert own.memory == found.memory_analysis().output_size_in_bytes + copies
    assert own.num_operations == 1


def test_a_reshaped_input_of_a_product_stays_in_memory_until_its_last_use():
    def twice(column, row):
        hidden = column * row
        first = hidden.T @ column
        other = (column * first.T) @ column
        return hidden.reshape(512, 128) @ other[:128]

    memory = cost(twice, jnp.ones((256, 1), "float32"), jnp.ones((1, 256), "float32")).memory
    assert memory == pytest.approx(2 * 256**2 * 4, rel=0.01)


def test_bfloat16_counts_separately():
    half = jnp.ones((8, 8), jnp.bfloat16)
    assert cost(jnp.matmul, half, half)[:2] == (0, 2 * 8**3)


def step(_, x):
    return x @ x


LOOPS = {
    "scan": lambda x, _: lax.scan(lambda x, _: (x @ x, None), x, length=10)[0],
    "loop of constant length": lambda x, _: lax.fori_loop(0, 10, step, x),
    "loop whose length is an argument": lambda x, n: lax.fori_loop(2, n + 2, step, x),
    "nested loops": lambda x, _: lax.fori_loop(
        0, 5, lambda _, x: jax.jit(lambda x: lax.fori_loop(0, 2, step, x))(x), x
    ),
}


@pytest.mark.parametrize("loop", LOOPS.values(), ids=LOOPS)
def test_loops_count_once_per_iteration(loop):
    found = cost(loop, jnp.ones((64, 64)), np.int32(10))
    assert found.is_complete
    assert found.flops == pytest.approx(10 * 2 * 64**3, rel=1e-3)
    assert found.memory <= 3 * 4 * 64**2


def test_a_loop_of_unknown_length_counts_once_and_is_reported():
    found = cost(lambda x: lax.while_loop(lambda x: jnp.sum(x) < 1e9, lambda x: x @ x, x), jnp.ones((64, 64)))
    assert not found.is_complete
    assert found.flops == pytest.approx(2 * 64**3, rel=0.05)


def test_the_search_for_participants_does_not_make_the_estimate_a_lower_bound():
    assert cost(
        lambda key: mixings.draw_participants(key, num_workers=999, num_sampled=3), jax.random.key(0)
    ).is_complete


def test_a_branch_counts_as_often_as_it_is_taken():
    """The estimate uses known conditions, such as the steps at which something is measured.

    Else the more expensive branch counts.
    """

    def measured(x, is_due):
        return lax.scan(lambda x, due: (lax.cond(due, lambda x: x @ x, lambda x: x, x), None), x, is_due)[0]

    x = jnp.ones((64, 64))
    assert cost(measured, x, np.arange(10) % 5 == 0).flops == pytest.approx(2 * 2 * 64**3, rel=1e-3)
    assert cost(lambda x: lax.cond(x[0, 0] > 0, lambda x: x @ x, lambda x: x, x), x).flops >= 2 * 64**3


def test_seconds_follow_the_limiting_resource():
    gpu = costs.ACCELERATORS["h100"]
    rates = costs.Cost(flops=gpu.flops * costs.UTILISATION), costs.Cost(num_bytes=gpu.bandwidth)
    assert [each.seconds(gpu) for each in rates] == pytest.approx([1, 1])
    assert costs.Cost(num_operations=3).seconds(gpu) == 3 * costs.LAUNCH_OVERHEAD


@pytest.mark.parametrize("devices_per_worker", [1, 2, 4])
def test_a_program_costs_the_same_however_devices_share_it(devices_per_worker):
    rows, own = jnp.ones((8, 64, 64)), jax.sharding.PartitionSpec(devices.AXIS)
    mesh = devices.make_mesh(4, devices_per_worker=devices_per_worker)
    spread = jax.shard_map(jnp.matmul, mesh=mesh, in_specs=own, out_specs=own, axis_names={devices.AXIS})
    shared, alone = cost(spread, rows, rows), cost(jnp.matmul, rows, rows)
    assert (shared.flops, shared.num_operations) == (alone.flops, alone.num_operations)


def test_activations_take_memory_until_the_backward_pass():
    def loss(x):
        for _ in range(20):  # only fused operations read the results of the products
            x = jnp.sin(x @ jnp.eye(8))
        return x.sum()

    x = jnp.ones((1000, 8))
    assert 20 <= costs.of(jax.make_jaxpr(jax.grad(loss))(x)).memory / x.nbytes <= 24
