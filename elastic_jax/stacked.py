"""Arithmetic on pytrees of parameters, with and without a worker axis.

One set of parameters has shape [...]. Stacked parameters have shape [n, ...], with one
row per worker. Convert between the two only with these functions:

- one to many: `broadcast`
- many to one: `weighted_sum` and `worker_mean`
- some of many: `take_rows` and `put_rows`

Each function is written so that XLA executes it in place and at memory speed. A sum
over workers is a matrix-vector product instead of a reduction over the leading axis.
Rows are read by one gather, for which each device sends only its own rows. Rows are
written in a loop.

On a mesh, no device receives all rows when several sums or rows are needed at once.
Instead, devices exchange slices of their rows, and each device combines some entries of
all workers.

Half precision is used only for storage. Everything is computed in float32 or wider, and
rounded once to the dtype of the first tree. Values that accumulate over steps, such as
duals or error memories, start from `zeros` and stay in float32.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import partial, reduce
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array, lax
from jax.sharding import PartitionSpec

from elastic_jax._core import arguments, arrays, layouts, limits, platforms, pooling, precision, products, pytrees
from elastic_jax._core.opt_states import (
    at_step as at_step,
    init_optimizer as init_optimizer,
    init_optimizers as init_optimizers,
    update_optimizer as update_optimizer,
)
from elastic_jax._core.products import like as like
from elastic_jax._engine.jax_internals import Tracer

PyTree = Any

_LARGE_TABLE_BYTES = 2**15
"""The table size from which copying all rows costs more than a branch on a CPU."""
_OF_ACCELERATORS = 2**10
"""The assumed factor on that size for accelerators.

There, the host waits for each iteration of a loop.
"""


def add(first: PyTree, second: PyTree) -> PyTree:
    """Add two trees leaf by leaf; the leaves keep the dtype of `first`."""
    arguments.like("second", second, first, "first", has_dtypes=False)
    return jax.tree.map(partial(_rounded_once, jnp.add), first, second)


def subtract(first: PyTree, second: PyTree) -> PyTree:
    """Subtract `second` from `first` leaf by leaf, in the dtypes of `first`."""
    arguments.like("second", second, first, "first", has_dtypes=False)
    return jax.tree.map(partial(_rounded_once, jnp.subtract), first, second)


def scale(factor: float | Array, tree: PyTree) -> PyTree:
    """Multiply a tree by a number; the leaves keep their dtype."""
    return jax.tree.map(lambda leaf: _rounded_once(jnp.multiply, leaf, factor), tree)


def wide(tree: PyTree) -> PyTree:
    """Upcast leaves to float32 if they are narrower."""
    return jax.tree.map(lambda leaf: products.wide(leaf), tree)


def zeros(tree: PyTree, *, is_wide: bool = True) -> PyTree:
    """Return zeros shaped like `tree`.

    By default they are float32 or wider, which suits values that accumulate over steps.
    """

    def dtype_of(leaf: Array) -> Any:
        return products.wide_dtype(leaf.dtype) if is_wide else leaf.dtype

    if arrays.as_numpy_if_small(tree) is None:
        return jax.tree.map(lambda leaf: jnp.zeros_like(leaf, dtype_of(leaf)), tree)
    return jax.tree.map(lambda leaf: arrays.zeros(leaf.shape, dtype_of(leaf)), tree)


def scale_rows(factors: Array, rows: PyTree) -> PyTree:
    """Multiply row k by factors[k]: float[k] and [k, ...] -> [k, ...]."""

    def of_leaf(leaf: Array) -> Array:
        return _rounded_once(jnp.multiply, leaf, factors.reshape(-1, *[1] * (leaf.ndim - 1)))

    return jax.tree.map(of_leaf, rows)


def scale_layers(factors: Array, rows: PyTree) -> PyTree:
    """Multiply row k of layer l by factors[k, l]: float[k, L] and [k, ...].

    The layers are the leaves, in their order. A factor of 0 gives 0 even for entries
    that are inf or NaN.
    """

    def of_layer(layer: int, leaf: Array) -> Array:
        column = factors[:, layer].reshape(-1, *[1] * (leaf.ndim - 1))
        return jnp.where(column == 0, jnp.zeros((), leaf.dtype), _rounded_once(jnp.multiply, leaf, column))

    leaves, treedef = jax.tree.flatten(rows)
    return jax.tree.unflatten(treedef, [of_layer(layer, leaf) for layer, leaf in enumerate(leaves)])


def broadcast(tree: PyTree, num_workers: int) -> PyTree:
    """Repeat one set of parameters for every worker: [...] -> [n, ...]."""
    num_workers = arguments.integer("num_workers", num_workers, low=1, high=limits.LARGEST)  # or slots
    tree = arguments.arrays("tree", tree)
    if (numbers := arrays.as_numpy_if_small(tree, num_workers)) is None:
        return _broadcast(tree, num_workers)
    return jax.tree.map(lambda leaf: jax.device_put(np.repeat(leaf[None], num_workers, axis=0)), numbers)


@partial(jax.jit, static_argnums=1, inline=True)  # one program, not one for each leaf
def _broadcast(tree: PyTree, num_workers: int) -> PyTree:
    return jax.tree.map(lambda leaf: jnp.broadcast_to(leaf, (num_workers, *jnp.shape(leaf))), tree)


def weighted_sum(weights: Array, rows: PyTree, *, num_axes: int = 1) -> PyTree:
    """Return Σ_k weights[..., k] · rows[k]: [k, ...] -> [...].

    The sum has the full precision of the leaves. Further leading axes of `weights` give
    several sums at once, and become the leading axes of the result. With
    `num_axes` = 2, the rows are [s, k, ...] and the sum runs over both axes.
    """
    return _weighted_sum(weights, rows, num_axes, False)


@partial(jax.jit, static_argnums=(2, 3), inline=True)  # one program, not one for each leaf
def _weighted_sum(weights: Array, rows: PyTree, num_axes: int, is_pooled: bool) -> PyTree:
    def sum_leaf(leaf: Array, weights: Array) -> Array:
        numbers = products.wide(leaf)
        factors = products.prevent_merging(weights.astype(numbers.dtype), numbers)
        return products.tensordot(*factors, num_axes).astype(leaf.dtype)

    is_matrix = weights.ndim == num_axes + 1
    if is_matrix and pooling.reduces_traffic(rows, len(weights), 2 * len(weights), num_axes=num_axes):
        return pooling.combine(sum_leaf, rows, weights, num_axes=num_axes, is_pooled=is_pooled)
    return jax.tree.map(lambda leaf: sum_leaf(leaf, weights), rows)


def pooled_sum(weights: Array, rows: PyTree, *, num_axes: int = 1) -> PyTree:
    """Return the `weighted_sum` of pooled rows without moving them; see `pool`."""
    return _weighted_sum(weights, rows, num_axes, True)


def weighted_sums(weights: Array, rows: PyTree) -> PyTree:
    """Sum over slots, separately for each worker: [s, k] and [s, k, ...] -> [k, ...].

    Row k of the result is Σ_s weights[s, k] · rows[s, k]. The slots are added one by
    one in a single pass, so s should be a small number of slots, not the number of
    workers.
    """

    def of_leaf(leaf: Array) -> Array:
        numbers = products.wide(leaf)
        factors = weights.astype(numbers.dtype).reshape(*weights.shape, *[1] * (leaf.ndim - 2))
        total = reduce(operator.add, (factors[slot] * numbers[slot] for slot in range(leaf.shape[0])))
        return total.astype(leaf.dtype)

    return jax.tree.map(of_leaf, rows)


def worker_mean(rows: PyTree) -> PyTree:
    """Return the mean over workers: [n, ...] -> [...]."""
    return _worker_mean(rows)


@partial(jax.jit, inline=True)  # one program, not one for each leaf
def _worker_mean(rows: PyTree) -> PyTree:
    n = num_rows(rows)
    return weighted_sum(jnp.full(n, 1.0 / n), rows)


def centered(rows: PyTree) -> PyTree:
    """Subtract the mean over workers, so that the rows sum to 0: [n, ...] -> [n, ...].

    A second pass removes the rounding error of the first.
    """

    def twice(rows: PyTree) -> PyTree:
        for _ in range(2):
            rows = jax.tree.map(lambda leaf, one: leaf - one[None], rows, worker_mean(rows))
        return rows

    return pooling.combine(twice, rows) if pooling.reduces_traffic(rows, num_rows(rows), instead_of=4) else twice(rows)


def take_rows(rows: PyTree, indices: Array | None) -> PyTree:
    """Return rows[indices]: [r, ...] and int32[k] -> [k, ...].

    `indices=None` selects all rows. An index out of range gives a row of NaN.
    """
    if indices is None:
        return rows
    # a pair costs little either way, and may be read from a pooled field
    if (
        jnp.ndim(indices) == 1
        and len(indices) > 2
        and pooling.reduces_traffic(rows, len(indices), instead_of=2 * len(indices))
    ):
        return pooling.combine(_take, rows, indices)
    return _read(rows, indices)


def take_slots(ring: PyTree, slots: Array) -> PyTree:
    """Return ring[slots], like `take_rows`, from a buffer that every device holds.

    Use it for rows that do not belong to workers.
    """
    return _read(ring, slots)


def take_row(rows: PyTree, index: Array) -> PyTree:
    """Return rows[index]: [r, ...] and int32[] -> [...].

    An index out of range gives NaN, or 0 for integer leaves.
    """
    return _read(rows, index)


def pool(rows: PyTree) -> PyTree:
    """Lay out `rows` [n, ...] like the fields that are marked `base.Pooled`.

    The values do not change. Only their placement on a mesh does.
    """
    return pooling.convert(rows, to_pooled=True)


def unpool(rows: PyTree) -> PyTree:
    """Move each of the pooled `rows` [n, ...] back to its worker's device.

    The values do not change. Only their placement on a mesh does.
    """
    return pooling.convert(rows, to_pooled=False)


def take_column(rows: PyTree, index: int) -> PyTree:
    """Return rows[:, index], one worker's row in each slot: [s, k, ...] -> [s, ...]."""
    return jax.tree.map(lambda leaf: leaf[:, index], rows)


def put_rows(rows: PyTree, indices: Array | None, new_rows: PyTree) -> PyTree:
    """Replace the rows at `indices` int32[k] by `new_rows`.

    The indices must be distinct and in range. None replaces all rows. The write is in
    place if `rows` is donated.
    """
    if indices is None:
        return new_rows

    def put(position: Array, tree: PyTree) -> PyTree:
        return put_row(tree, indices[position], pytrees.take(new_rows, position))

    if indices.shape[0] == 1:
        return put_row(rows, indices[0], first(new_rows))
    if jax.tree.leaves(rows) and pooling.reduces_traffic(new_rows, num_rows(rows), instead_of=len(indices)):
        is_put = jnp.arange(num_rows(rows), dtype=indices.dtype)[:, None] == indices[None]
        moved = pooling.combine(_take, like(new_rows, rows), jnp.argmax(is_put, axis=1))
        return where_rows(jnp.any(is_put, axis=1), moved, rows)
    # XLA cannot order a loop after other readers of the rows, and would copy them
    return lax.fori_loop(0, len(indices), put, rows, unroll=len(indices) == 2)


def put_row(rows: PyTree, index: Array, row: PyTree) -> PyTree:
    """Replace the row at `index` int32[] by `row` [...]."""
    return jax.tree.map(
        lambda leaf, new: lax.dynamic_update_index_in_dim(leaf, new.astype(leaf.dtype), index, 0), rows, row
    )


def swap_row(rows: PyTree, index: Array, row: PyTree) -> tuple[PyTree, PyTree]:
    """Replace the row at `index` int32[] by `row` [...]; return (old row, new rows).

    `rows` is [r, ...]. With separate calls of `take_row` and `put_row`, XLA would copy
    the whole table unless the new row depends on the old row.
    """
    old, row = _once((jax.tree.map(lambda leaf: _take(leaf, index), rows), row), rows)
    return old, put_row(rows, index, row)


def fill_rows(rows: PyTree, is_filled: Array, row: PyTree) -> PyTree:
    """Write `row` [...] into `rows` [n, ...] wherever `is_filled` bool[n] is True.

    The other rows cost nothing.
    """
    return (_fill_one_by_one if _is_large(rows) else _fill_all)(rows, is_filled, row)


def if_due(
    is_due: Array, due: Callable[..., PyTree], idle: Callable[..., PyTree], *operands: PyTree, is_buffered: bool = False
) -> PyTree:
    """Return `lax.cond(is_due, due, idle, *operands)` without copying when idle.

    `is_due` is bool[]. Use this function if `idle` returns large arrays unchanged.

    XLA's GPU compiler copies such arrays in every idle step, unless `idle` is the
    branch for True (JAX 0.10.2) and `due` can overwrite the arrays. If `due` cannot,
    pass `is_buffered=True`. Its results then go through a temporary array.
    """

    def overwrite(*operands: PyTree) -> PyTree:
        is_new, new = lax.optimization_barrier((is_due, due(*operands)))
        return where(is_new, new, idle(*operands))

    if platforms.is_gpu():
        return lax.cond(jnp.logical_not(is_due), idle, overwrite if is_buffered else due, *operands)
    return lax.cond(is_due, due, idle, *operands)


def where(is_first: Array, first: PyTree, second: PyTree) -> PyTree:
    """Return the tree `first` if `is_first` bool[] is True, and `second` otherwise.

    Both trees are computed.
    """
    return jax.tree.map(partial(jnp.where, is_first), first, second)


def where_rows(is_first: Array, first: PyTree, second: PyTree) -> PyTree:
    """Take each row from `first` where `is_first` is True, and from `second` elsewhere.

    `is_first` is bool[k], and both trees are [k, ...].
    """
    return jax.tree.map(lambda a, b: jnp.where(is_first.reshape(-1, *[1] * (a.ndim - 1)), a, b), first, second)


def only_rows(is_kept: Array, rows: PyTree) -> PyTree:
    """Set `rows` [k, ...] to 0 wherever `is_kept` bool[k] is False.

    Unlike a weight of 0, this also removes NaN and inf.
    """
    return where_rows(is_kept, rows, zeros(rows, is_wide=False))


def concatenate(first: PyTree, second: PyTree) -> PyTree:
    """Concatenate two stacks of rows: [k, ...] and [l, ...] -> [k + l, ...]."""
    return jax.tree.map(lambda a, b: jnp.concatenate([a, b]), first, second)


def split(rows: PyTree, number: int) -> tuple[PyTree, PyTree]:
    """Split off the first `number` rows: [k, ...] -> [number, ...], [k - number, ...]."""
    return pytrees.take(rows, slice(number)), pytrees.take(rows, slice(number, None))


def first(rows: PyTree) -> PyTree:
    """Return the only row of a stack: [1, ...] -> [...]."""
    return pytrees.take(rows, 0)


def num_rows(rows: PyTree) -> int:
    """Return the number of rows in the leaves."""
    leaves = jax.tree.leaves(rows)
    if not leaves or not jnp.ndim(leaves[0]):
        raise ValueError(f"rows = {arguments.describe(rows)}; it must have leaves of shape [k, ...]")
    return int(jnp.shape(leaves[0])[0])


def worker_keys(key: Array, workers: Array) -> Array:
    """Derive one key for each worker: key[] and int32[k] -> key[k].

    A worker's key depends only on `key` and the worker's index.
    """
    return jax.vmap(jax.random.fold_in, (None, 0))(key, workers)


def vdot(first: PyTree, second: PyTree) -> Array:
    """Return ⟨first, second⟩ over all leaves, in float32 or wider."""
    arguments.like("second", second, first, "first", has_dtypes=False)
    of_leaves = products.vdot if layouts.mesh_of((first, second)) is None else _unflattened_vdot
    return _total(jax.tree.leaves(jax.tree.map(of_leaves, wide(first), wide(second))))


def norm_sq(tree: PyTree) -> Array:
    """Return ‖tree‖² over all leaves: [...] -> []."""
    return vdot(tree, tree)


def norms_sq(rows: PyTree) -> Array:
    """Return ‖row‖² of every row: [k, ...] -> [k]."""

    def of_leaf(leaf: Array) -> Array:
        if layouts.mesh_of(leaf) is not None:
            return jax.vmap(_unflattened_vdot)(products.wide(leaf), products.wide(leaf))
        flat = products.wide(leaf).reshape(leaf.shape[0], -1)
        return products.einsum("kd,kd->k", flat, flat)

    return _total([of_leaf(leaf) for leaf in jax.tree.leaves(rows)])


def gram(rows: PyTree) -> Array:
    """Return the inner products of all pairs of rows: [k, ...] -> [k, k]."""

    def of_leaf(leaf: Array) -> Array:
        if layouts.mesh_of(leaf) is not None:  # flattening would gather a split leaf
            return products.tensordot(products.wide(leaf), products.wide(leaf), [tuple(range(1, leaf.ndim))] * 2)
        flat = products.wide(leaf).reshape(leaf.shape[0], -1)
        return products.matmul(flat, flat.T)

    leaves = jax.tree.leaves(pooling.convert(rows, to_pooled=True, may_flatten=True))
    return _total([of_leaf(leaf) for leaf in leaves])


def distances_sq(rows: PyTree, params: PyTree) -> Array:
    """Return ‖row - params‖² of every row: [k, ...] and [...] -> [k]."""
    return norms_sq(jax.tree.map(lambda leaf, one: leaf - one[None], wide(rows), wide(params)))


def update_optimizers(
    optimizer: optax.GradientTransformation,
    grads: PyTree,
    opt_states: PyTree,
    params: PyTree,
    losses: Array | None = None,
    missing: PyTree | None = None,
) -> tuple[PyTree, PyTree]:
    """Turn each worker's gradient into an update with the worker's own optimiser.

    Gradients and updates are [n, ...]. For plain SGD, an update is -α g. `missing`
    [n, ...] is x_t - v_t, which `compensations` use.
    """
    return jax.vmap(partial(update_optimizer, optimizer))(grads, opt_states, params, losses, missing)


def update_one_optimizer(
    optimizer: optax.GradientTransformation,
    grads: PyTree,
    weights: Array,
    opt_state: PyTree,
    params: PyTree,
    losses: Array | None = None,
) -> tuple[PyTree, PyTree, PyTree, PyTree]:
    """Apply one shared optimiser to a weighted sum of gradients.

    `grads` is [k, ...] and `weights` is float[k]. `opt_state` and `params` [...] do not
    have a worker axis.

    Returns:
        A tuple (update, new state, updates, shift). The update [...] is computed from Σ
        w g. The updates [k, ...] are computed from each g^i alone. The shift [...] is
        update - Σ w updates. It is 0 for SGD, with or without momentum, if the weights
        sum to 1.
    """
    loss = None if losses is None else jnp.average(losses, weights=weights.astype(losses.dtype))
    update, new_state = update_optimizer(optimizer, weighted_sum(weights, grads), opt_state, params, loss)
    one = partial(update_optimizer, optimizer)
    updates = jax.vmap(one, (0, None, None, 0))(grads, opt_state, params, losses)[0]
    return update, new_state, updates, subtract(update, weighted_sum(weights, updates))


def map_rows(function: Callable[..., PyTree], *rows: PyTree, in_turn: bool, is_split: bool = False) -> PyTree:
    """Apply `function` to every row, sequentially if `in_turn`, otherwise by `vmap`.

    On a mesh, each device maps over its own rows. Without this, XLA would send all rows
    to all devices for a loop or a top-k.

    If several devices share a worker, each of them gets the worker's whole row. Pass
    `is_split=True` if `function` can work on split leaves.
    """

    def mapped(*rows: PyTree) -> PyTree:
        return lax.map(lambda row: function(*row), rows) if in_turn else jax.vmap(function)(*rows)

    mesh = layouts.mesh_of(rows)
    if mesh is None:
        return mapped(*rows)
    axis = None if num_rows(rows) % layouts.num_groups(mesh) else layouts.AXIS
    if is_split and layouts.devices_per_worker(mesh) > 1:
        return jax.jit(jax.vmap(function, spmd_axis_name=axis), inline=True)(*rows)
    spec = PartitionSpec(axis)
    return layouts.map_over_devices(mapped, mesh, spec, spec)(*rows)


def num_elements(params: PyTree) -> int:
    """Return d, the number of entries in one set of parameters."""
    return sum(leaf.size for leaf in jax.tree.leaves(params))


def num_bytes(tree: PyTree) -> int:
    """Return the number of bytes in the leaves. Typed keys count as their key data.

    In a step, the float32 copy of a half-precision model counts as that model does, since
    it is sent in the model's dtypes.
    """

    def of_leaf(leaf: Any) -> int:
        if arrays.has_key_dtype(leaf):
            leaf = jax.eval_shape(jax.random.key_data, leaf)
        return int(leaf.size * leaf.dtype.itemsize)

    return sum(of_leaf(leaf) for leaf in jax.tree.leaves(precision.as_sent(tree)))


def _rounded_once(operation: Callable[[Array, Array], Array], first: Array, second: Any) -> Array:
    """Apply `operation` in at least float32, then round to the dtype of `first`."""
    numbers = products.wide(jnp.asarray(first))
    return operation(numbers, jnp.asarray(second).astype(numbers.dtype)).astype(first.dtype)


def _is_large(rows: PyTree) -> bool:
    return num_bytes(rows) >= _LARGE_TABLE_BYTES * (1 if platforms.is_cpu() else _OF_ACCELERATORS)


def _read(rows: PyTree, indices: Array) -> PyTree:
    return _once(jax.tree.map(lambda leaf: _take(leaf, indices), rows), rows)


def _once(taken: PyTree, rows: PyTree) -> PyTree:
    """Return `taken`, and make XLA compute it once, before anything uses it.

    This applies only if `taken` is small compared with a large table `rows`.

    Otherwise XLA would read the table again in each kernel that uses a row. If such a
    kernel runs after the table is written, the old table must survive, and is copied in
    every step. A barrier prevents this on a GPU. A CPU drops barriers too early, and
    needs a branch that is never taken.
    """
    is_traced = any(isinstance(leaf, Tracer) for leaf in jax.tree.leaves(taken))
    if not is_traced or not _is_large(rows) or num_bytes(rows) < 2 * num_bytes(taken):
        return taken
    if platforms.is_gpu():
        return lax.optimization_barrier(taken)
    return lax.cond(lax.optimization_barrier(False), partial(jax.tree.map, jnp.zeros_like), lambda same: same, taken)


def _fill_all(rows: PyTree, is_filled: Array, row: PyTree) -> PyTree:
    return where_rows(is_filled, broadcast(like(row, rows), len(is_filled)), rows)


@jax.custom_jvp
def _fill_one_by_one(rows: PyTree, is_filled: Array, row: PyTree) -> PyTree:
    places = jnp.arange(len(is_filled), dtype=jnp.int32)

    def put_next(_: Array, carry: tuple[PyTree, Array]) -> tuple[PyTree, Array]:
        place = jnp.min(jnp.where(is_filled & (places > carry[1]), places, len(places)))
        return put_row(carry[0], place, row), place

    return lax.fori_loop(0, jnp.sum(is_filled), put_next, (rows, jnp.int32(-1)))[0]


@_fill_one_by_one.defjvp
def _fill_tangents(primals: tuple[Any, ...], tangents: tuple[Any, ...]) -> tuple[PyTree, PyTree]:
    """Select the tangents without a loop.

    JAX cannot differentiate a loop of unknown length in reverse mode.
    """
    return _fill_one_by_one(*primals), _fill_all(tangents[0], primals[1], tangents[2])


def _take(leaf: Array, indices: Array) -> Array:
    outside = jnp.nan if arrays.has_float_dtype(leaf) else 0
    places = jnp.where(indices < 0, leaf.shape[0], indices)  # negative indices would count from the end
    return jnp.asarray(leaf).at[places].get(mode="fill", fill_value=outside)


def _unflattened_vdot(first: Array, second: Array) -> Array:
    """Return ⟨first, second⟩ on a mesh, where flattening would gather a split array."""
    return products.tensordot(first, second, first.ndim)


def _total(parts: list[Array]) -> Array:
    """Add scalars or rows from several leaves, which may differ in dtype."""
    with jax.numpy_dtype_promotion("standard"):
        dtype = jnp.result_type(*parts)
    return reduce(operator.add, (part.astype(dtype) for part in parts))
