"""Stacked arithmetic agrees with numpy for each leaf, keeps dtypes, and returns NaN for rows out of range."""

import contextlib
import inspect
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from any_optimizer import build_of
from trajectories import num_compilations
from trees import assert_close, assert_same

from elastic_jax import algorithms, stacked
from elastic_jax.laws import settings

pytestmark = [pytest.mark.slow, pytest.mark.ci]


N = 4


def rows(key=None, dtype=jnp.float64):
    key = jax.random.key(0) if key is None else key
    return {"a": jax.random.normal(key, (N, 2, 3), dtype), "b": jax.random.normal(key, (N,), jnp.float32)}


def one(tree, index):
    return jax.tree.map(lambda leaf: leaf[index], tree)


def test_sums_differences_and_multiples():
    """Each leaf is computed separately. A sum has the dtype of its first operand, and a multiple that of the tree."""
    first, second = one(rows(), 0), one(rows(), 1)
    assert_close(stacked.subtract(stacked.add(first, second), second), first, rtol=1e-6)
    assert_close(stacked.scale(3.0, first), jax.tree.map(lambda leaf: leaf + leaf + leaf, first), rtol=1e-6)
    low = jax.tree.map(lambda leaf: leaf.astype(jnp.bfloat16), first)
    assert {leaf.dtype for leaf in jax.tree.leaves(stacked.add(low, second))} == {jnp.dtype(jnp.bfloat16)}


def test_broadcast_then_mean_is_the_identity():
    """Every row of the broadcast tree is the same."""
    params = one(rows(), 2)
    many = stacked.broadcast(params, N)
    assert stacked.num_rows(many) == N
    assert_same(one(many, 3), params)
    assert_close(stacked.worker_mean(many), params, rtol=1e-6)


@pytest.mark.parametrize("function", [partial(stacked.broadcast, num_workers=N), stacked.zeros])
def test_new_stacks_are_made_without_compilation(function):
    """They equal those made within a program, which has to trace the tree. Arrays bound to a device are possible."""
    params = {"a": jnp.asarray(np.ones((3, 5)), jnp.bfloat16), "b": jax.device_put(np.float32(2))}
    before = num_compilations()
    found = function(params)
    assert num_compilations() == before
    assert_same(found, jax.jit(function)(params))
    bound = jax.device_put(params, jax.devices()[-1])
    assert {leaf.sharding for leaf in jax.tree.leaves(function(bound))} == {bound["a"].sharding}
    assert_same(function(bound), found)


@pytest.mark.parametrize("num_workers", [2, 256])
def test_the_memory_of_a_large_stack_can_be_reused(num_workers):
    """A step that gets the stack as a donated argument writes into the same memory, wherever that begins."""
    step = jax.jit(lambda rows: rows + 1, donate_argnums=0)
    for _ in range(16):
        many = stacked.broadcast(jnp.zeros(2**22 // num_workers, jnp.float32), num_workers)
        place = many.unsafe_buffer_pointer()
        assert step(many).unsafe_buffer_pointer() == place


def test_a_weighted_sum_agrees_with_numpy(key):
    """Σ_k weights[k] rows[k] has full precision, and the mean has weights 1/n."""
    weights, tree = jax.random.uniform(key, (N,)), rows()
    expected = jax.tree.map(lambda leaf: np.tensordot(weights.astype(leaf.dtype), leaf, 1).astype(leaf.dtype), tree)
    got = stacked.weighted_sum(weights, tree)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-6), got, expected)
    np.testing.assert_allclose(got["a"], expected["a"], rtol=1e-14)
    np.testing.assert_allclose(stacked.worker_mean(tree)["a"], np.asarray(tree["a"]).mean(axis=0), rtol=1e-13)


def test_several_weighted_sums_at_once(key):
    """Weights [m, k] give m sums, one per row of weights."""
    weights, tree = jax.random.uniform(key, (3, N)), rows()
    got = stacked.weighted_sum(weights, tree)
    for row in range(3):
        expected = stacked.weighted_sum(weights[row], tree)
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-6), one(got, row), expected)


def test_sums_over_slots_agree_with_numpy(key):
    """Σ_s weights[s, k] rows[s, k] is computed for each worker k. A column of weights belongs to one worker."""
    weights, leaf = np.asarray(jax.random.uniform(key, (3, N))), np.asarray(jax.random.normal(key, (3, N, 2)))
    np.testing.assert_allclose(
        stacked.weighted_sums(weights, jnp.asarray(leaf)), np.einsum("sk,skd->kd", weights, leaf), rtol=1e-13
    )
    np.testing.assert_array_equal(stacked.take_column(leaf, 2), leaf[:, 2])


def test_sums_over_workers_are_matrix_products_in_full_precision():
    """XLA runs a matrix product at memory speed, and the program states its precision."""
    program = str(jax.make_jaxpr(stacked.worker_mean)(rows()))
    assert "dot_general" in program
    assert "HIGHEST" in program
    assert "reduce_sum" not in program


@pytest.mark.parametrize("take", [stacked.take_rows, jax.jit(stacked.take_rows)])
def test_the_requested_rows_are_taken(take):
    """They are in the requested order, with repetitions."""
    tree = rows()
    taken = take(tree, jnp.array([2, 0, 2], jnp.int32))
    assert_same(taken, jax.tree.map(lambda leaf: leaf[np.array([2, 0, 2])], tree))
    assert_same(stacked.take_row(tree, jnp.int32(1)), one(tree, 1))


@pytest.mark.parametrize("index", [-1, -N, N, N + 7])
def test_a_row_out_of_range_is_nan(index):
    """The index is not clamped or counted from the end. Integers, which have no NaN, become 0."""
    tree = {**rows(), "steps": jnp.arange(N, dtype=jnp.int32) + 5}
    taken = jax.jit(stacked.take_rows)(tree, jnp.array([index, 1], jnp.int32))
    assert np.isnan(taken["a"][0]).all()
    assert np.isnan(taken["b"][0])
    assert taken["steps"].tolist() == [0, 6]
    assert not np.isnan(taken["a"][1]).any()


@pytest.mark.parametrize("indices", [[3], [2, 0], [0, 1, 2, 3], [3, 2, 1, 0]])
def test_rows_that_are_put_can_be_taken_again(indices):
    """Taking them gives the new rows, and all other rows are unchanged."""
    tree, new = rows(), one(rows(jax.random.key(1)), np.arange(len(indices)))
    put = jax.jit(stacked.put_rows)(tree, jnp.array(indices, jnp.int32), new)
    expected = jax.tree.map(np.array, tree)
    for position, index in enumerate(indices):
        for name in expected:
            expected[name][index] = new[name][position]
    assert_same(put, expected)
    old, swapped = jax.jit(stacked.swap_row)(tree, jnp.int32(2), one(tree, 0))
    assert_same((old, swapped), (one(tree, 2), stacked.put_row(tree, jnp.int32(2), one(tree, 0))))


def test_distances_and_products_agree_with_numpy():
    """‖·‖², ⟨·, ·⟩ and ‖row - params‖² are over all leaves, which may differ in dtype."""
    tree, params = rows(), one(rows(), 1)
    flat = np.concatenate([np.asarray(leaf, float).reshape(N, -1) for leaf in jax.tree.leaves(tree)], axis=1)
    np.testing.assert_allclose(stacked.norms_sq(tree), np.sum(flat**2, axis=1), rtol=1e-6)
    np.testing.assert_allclose(stacked.norm_sq(params), np.sum(flat[1] ** 2), rtol=1e-6)
    np.testing.assert_allclose(stacked.vdot(one(tree, 0), params), flat[0] @ flat[1], rtol=1e-6)
    np.testing.assert_allclose(
        stacked.distances_sq(tree, params), np.sum((flat - flat[1]) ** 2, axis=1), rtol=1e-6, atol=1e-12
    )


def test_worker_keys_only_depend_on_the_worker(key):
    """Worker 2 has the same key whichever workers are active, and all workers have different keys."""
    all_keys = stacked.worker_keys(key, jnp.arange(8, dtype=jnp.int32))
    some = stacked.worker_keys(key, jnp.array([2, 7], jnp.int32))
    np.testing.assert_array_equal(jax.random.key_data(some), jax.random.key_data(all_keys)[np.array([2, 7])])
    assert len(np.unique(jax.random.key_data(all_keys), axis=0)) == 8


def test_stacked_optimisers_are_independent(key):
    """N stacked optimisers agree with n separate ones."""
    optimizer, tree = optax.sgd(0.1, momentum=0.9), rows()
    states = stacked.init_optimizers(optimizer, tree)
    alone = [optimizer.init(one(tree, i)) for i in range(N)]
    for seed in range(2):
        grads = rows(jax.random.key(seed))
        updates, states = stacked.update_optimizers(optimizer, grads, states, tree)
        for i in range(N):
            expected, alone[i] = optimizer.update(one(grads, i), alone[i], one(tree, i))
            assert_close(one(updates, i), expected, rtol=1e-6)


def test_an_optimiser_keeps_its_dtype_if_gradients_are_wider():
    """A memory accumulates in float32, also if parameters, and so the optimiser's state, are in half precision."""
    optimizer, params = optax.sgd(0.5, momentum=0.5), jnp.ones(2, jnp.bfloat16)
    update, state = stacked.update_optimizer(optimizer, jnp.ones(2, jnp.float32), optimizer.init(params), params)
    assert {leaf.dtype for leaf in jax.tree.leaves((update, state))} == {params.dtype}


def test_mapping_one_by_one_agrees_with_vmap():
    """`in_turn` does not change the results."""
    in_turn, at_once = (
        stacked.map_rows(lambda a, b: a["b"] * b, rows(), jnp.arange(4, dtype=jnp.float32), in_turn=turn)
        for turn in (True, False)
    )
    np.testing.assert_array_equal(in_turn, at_once)


def test_elements_and_bytes_are_counted():
    """Elements are those of one set of parameters. Bytes are those of any state, including the data of keys."""
    assert stacked.num_elements(one(rows(), 0)) == 7
    assert stacked.num_bytes(rows()) == N * (6 * 8 + 4)
    assert stacked.num_bytes({"key": jax.random.key(0), "count": jnp.int32(1)}) == 8 + 4
    assert stacked.num_bytes(jax.eval_shape(rows)) == N * (6 * 8 + 4)
    assert stacked.num_bytes(()) == 0


@pytest.mark.parametrize("name", algorithms.variants())
def test_optimisers_may_use_the_loss(name, as_users_run):
    """`reduce_on_plateau` needs its value to lower the step size when the loss stops improving."""
    optimizer = optax.chain(optax.sgd(0.1), optax.contrib.reduce_on_plateau(patience=1, factor=0.5))
    build = build_of(algorithms.variant(name))
    unfollowed = {"follows_schedule": False} if "follows_schedule" in inspect.signature(build).parameters else {}
    algorithm = build(settings.oracle, num_workers=4, optimizer=optimizer, **unfollowed)
    state = jax.eval_shape(algorithm.init, jax.random.key(0), settings.params(jnp.float32))
    must_follow = "follows_schedule=True" in inspect.getsource(algorithms.variant(name).step)  # it divides by α
    with pytest.raises(ValueError, match="reduce_on_plateau") if must_follow else contextlib.nullcontext():
        assert jax.eval_shape(algorithm.step, jax.random.key(0), state, settings.quadratics(4))
