"""A pass over the examples of a supervised problem, block by block.

`supervised.objective` makes the pass in one program. `in_pieces` measures the same
blocks in many calls, so that a long pass can show its progress and be interrupted.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.sharding import AbstractMesh, NamedSharding, PartitionSpec

from elastic_jax import _engine, stacked
from elastic_jax._core import arguments, frozen_weights, layouts, pytrees
from elastic_jax._core.frozen_weights import Frozen
from elastic_jax._core.tracing import call_alone
from elastic_jax._engine.packing import Packed
from elastic_jax.base import Params, PyTree, Shards
from elastic_jax.oracles import Weighted, on_mesh
from elastic_jax.problems import _means

MOST_PIECES = 100


def prepared(params: Params, calibration: PyTree, frozen: Frozen | None, *, prepare: Any) -> Any:
    """Return what a measure gets instead of the parameters."""
    return params if prepare is None else call_alone(frozen_weights.give(prepare, frozen), params, calibration)


def rows_of(shards: Shards) -> PyTree:
    """Return the stored examples: [n, m, ...], or [1, m, ...] for shards without padding."""
    return pytrees.batch_of_one(shards.pool) if isinstance(shards, Packed) else shards.examples


def losses(
    model: Any, rows: PyTree, frozen: Frozen | None, mesh: AbstractMesh | None, measure: Any, block_size: int
) -> Array | Weighted:
    """Return the loss of each example in `rows` [n, m, ...], float[n, m]."""
    safe_measure = partial(_nan_safe_loss, measure=frozen_weights.give(measure, frozen))
    values: Array | Weighted = measure_in_blocks(model, rows, mesh, measure=safe_measure, block_size=block_size)["loss"]
    return values


def mean_loss(values: Array | Weighted, shards: Shards, worker_weights: Array | None) -> Array:
    """Average the losses of `rows_of(shards)` within each worker, and then over workers."""
    if worker_weights is not None:
        return _means.weighted_over_workers(values, shards, worker_weights)
    if isinstance(shards, Packed):
        return _means.mean_over_workers(pytrees.take(values, 0), shards)

    is_real = _means.real_examples(values, shards)
    if isinstance(values, Weighted):
        return mean_of_weighted(values, is_real)
    totals = jnp.sum(jnp.where(is_real, values, 0), axis=1)
    return jnp.mean(totals / shards.sizes.astype(totals.dtype))


def in_pieces(
    params: Params,
    shards: Shards,
    weightings: Mapping[str, np.ndarray | None],
    report: Callable[[float], None],
    *,
    measure: Any,
    prepare: Any,
    calibration: PyTree,
    block_size: int,
    frozen: Frozen | None = None,
) -> dict[str, Array]:
    """Return the objective under each of the `weightings` of the workers, from one pass.

    `report` gets the share of the examples that have been measured. The keyword
    arguments are those that `supervised.build` binds in the objective.
    """
    frozen = frozen and frozen.as_in(shards)
    shards = frozen_weights.detach(shards)
    mesh = layouts.mesh_of(params)
    starts = _starts_of_pieces(shards, mesh, block_size)
    model = _prepared(params, calibration, frozen, prepare=prepare)
    pieces = []
    for start in starts:
        piece = _losses_of_piece(model, shards, frozen, np.int32(start), starts.step, mesh, measure, block_size)
        pieces.append(jax.block_until_ready(piece))
        report(len(pieces) / len(starts))
    return _means_of_pieces(pieces, shards, dict(weightings))


def compile_pieces(
    params: Params,
    shards: Shards,
    *,
    measure: Any,
    prepare: Any,
    calibration: PyTree,
    block_size: int,
    frozen: Frozen | None = None,
) -> None:
    """Compile the large programs of `in_pieces`, without running them."""
    frozen = frozen and frozen.as_in(shards)
    shards = frozen_weights.detach(shards)
    mesh = layouts.mesh_of(params)
    width = _starts_of_pieces(shards, mesh, block_size).step
    model = _prepared.lower(params, calibration, frozen, prepare=prepare).compile().out_info
    _losses_of_piece.lower(model, shards, frozen, np.int32(0), width, mesh, measure, block_size).compile()


def _starts_of_pieces(shards: Shards, mesh: AbstractMesh | None, block_size: int) -> range:
    """Return the first column of each piece, which consists of whole blocks."""
    n, m = jax.tree.leaves(jax.eval_shape(rows_of, shards))[0].shape[:2]
    width = _block_width(n, m, mesh, block_size)
    return range(0, m, width * math.ceil(m / width / MOST_PIECES))


_prepared = jax.jit(prepared, static_argnames="prepare")


@partial(jax.jit, static_argnums=(4, 5, 6, 7))
def _losses_of_piece(
    model: Any,
    shards: Shards,
    frozen: Frozen | None,
    start: Array,
    width: int,
    mesh: AbstractMesh | None,
    measure: Any,
    block_size: int,
) -> Array | Weighted:
    rows = rows_of(shards)
    take = _column_taker(start, width, jax.tree.leaves(rows)[0].shape[1])
    return losses(model, jax.tree.map(take, rows), frozen, mesh, measure, block_size)


@jax.jit
def _means_of_pieces(pieces: list[PyTree], shards: Shards, weightings: dict[str, Array | None]) -> dict[str, Array]:
    m = jax.tree.leaves(rows_of(shards))[0].shape[1]
    values = jax.tree.map(lambda *leaves: jnp.concatenate(leaves, axis=1)[:, :m], *pieces)
    return {name: mean_loss(values, shards, weights) for name, weights in weightings.items()}


def _column_taker(start: Array, width: int, m: int) -> Callable[[Array], Array]:
    """Return a function that takes `width` columns of a leaf [n, m, ...], from `start` on.

    Beyond the last column, it repeats that one.
    """
    columns = jnp.minimum(start + jnp.arange(width, dtype=jnp.int32), m - 1)
    return lambda leaf: leaf.at[:, columns].get(mode="promise_in_bounds")


def mean_of_weighted(values: Weighted, is_real: Array | bool = True) -> Array:
    """Average the weighted means of the rows, leaving out rows of weight 0.

    The result is NaN if all rows have the weight 0.
    """
    mean = _means.weighted_means(values, is_real)
    return jnp.mean(mean.value, where=mean.weight != 0)


def measure_in_blocks(
    prepared: Any, rows: PyTree, mesh: AbstractMesh | None, *, measure: Any, block_size: int
) -> dict[str, Any]:
    """Apply `measure` block by block to all examples in `rows` [n, m, ...].

    The result is {name: float[n, m]}.
    """
    n, m = jax.tree.leaves(rows)[0].shape[:2]
    width = _block_width(n, m, mesh, block_size)
    measure = partial(call_alone, on_mesh.measured, measure, mesh)

    def measure_block(start: Array) -> dict[str, Any]:
        # run folders have a checksum of these operations, in this order
        take = _column_taker(start, width, m)
        block = jax.tree.map(lambda leaf: take(leaf).reshape(-1, *leaf.shape[2:]), rows)
        # in a loop on a CPU, convolutions that are not channels-last would be slow
        values = _check_weighted_shapes(_engine.convolutions.canonicalize(measure)(prepared, block), n * width)
        return jax.tree.map(lambda value: stacked.wide(value).reshape(n, width), values)

    at_once = 1 if mesh is not None else _blocks_at_once(measure_block, -(-m // width))
    if at_once == 1:
        blocks = lax.map(measure_block, jnp.arange(0, m, width, dtype=jnp.int32))
    else:  # whole groups, so that the measure is compiled once
        end = m + -m % (at_once * width)
        blocks = lax.map(measure_block, jnp.arange(0, end, width, dtype=jnp.int32), batch_size=at_once)
    return jax.tree.map(lambda value: jnp.moveaxis(value, 0, 1).reshape(n, -1)[:, :m], blocks)


def _blocks_at_once(measure_block: Callable[[Array], Any], num_blocks: int) -> int:
    """Return how many blocks to measure together, since one leaves an accelerator idle."""
    if not (room := _engine.choices.current().evaluated_bytes):
        return 1
    largest = _engine.jaxprs.largest_bytes(jax.make_jaxpr(measure_block)(jnp.int32(0)).jaxpr)
    num_groups = -(-num_blocks // max(1, room // max(1, largest)))
    return -(-num_blocks // num_groups)


def spread(measure_rows: Callable[[PyTree], PyTree], examples: PyTree, mesh: AbstractMesh) -> PyTree:
    """Measure `examples` [m, ...] in one row for each device; return values [1, m]."""
    m = len(jax.tree.leaves(examples)[0])
    indices = np.minimum(np.arange(-(-m // mesh.size) * mesh.size, dtype=np.int32), m - 1).reshape(mesh.size, -1)
    by_row = NamedSharding(mesh, PartitionSpec(layouts.AXIS))
    values = measure_rows(lax.with_sharding_constraint(pytrees.take(examples, indices), by_row))
    return jax.tree.map(lambda value: value.reshape(1, -1)[:, :m], values)


def _block_width(n: int, m: int, mesh: AbstractMesh | None, block_size: int) -> int:
    """Return how many of the m examples of each of n rows are in one block."""
    # devices can only split a block that has the same number of examples for each
    unit = 1 if mesh is None or layouts.devices_per_worker(mesh) == 1 else mesh.size // math.gcd(n, mesh.size)
    return unit * max(1, min(-(-m // unit), block_size // (n * unit)))


def _check_weighted_shapes(values: Mapping[str, Any], size: int) -> dict[str, Any]:
    for name, value in values.items():
        if isinstance(value, Weighted) and not jnp.shape(value.value) == jnp.shape(value.weight) == (size,):
            raise TypeError(
                f"{name!r} is measured as {arguments.describe(value)}; it must have one value and one weight for each "
                f"of the {size} examples"
            )
    return dict(values)


def _nan_safe_loss(prepared: Any, block: PyTree, *, measure: Any) -> dict[str, Any]:
    """Return {"loss": ...} of a block, in a form that is safe to differentiate.

    An example of weight 0 may have the loss 0/0, which must not reach the gradient.
    """
    size = len(jax.tree.leaves(block)[0])
    loss = _check_weighted_shapes(measure(prepared, block), size)["loss"]
    if not isinstance(loss, Weighted):
        return {"loss": loss}

    # Measure again with each empty example replaced by a non-empty one. Of the first call, XLA keeps only the weights.
    has_weight = loss.weight != 0
    rows = jnp.where(has_weight, jnp.arange(size, dtype=jnp.int32), jnp.argmax(has_weight).astype(jnp.int32))
    if all(isinstance(leaf, jax.Array) for leaf in jax.tree.leaves(prepared)):
        prepared = jax.tree.map(lambda leaf: lax.select(has_weight.any(), leaf, lax.stop_gradient(leaf)), prepared)
    safe_loss: Any = measure(prepared, pytrees.take(block, rows))["loss"]
    return {"loss": Weighted(safe_loss.value, lax.stop_gradient(loss.weight))}
