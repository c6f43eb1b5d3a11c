"""Strategies to evaluate a function of one worker for a stack of k workers.

    vmap        all at once; fastest for everything except convolutions
    unrolled    one after the other, without a loop; in groups of a few workers (`chunk`) fastest for large models
                on the CPU, but compile time grows with the size of a group
    map         one after the other, in a loop; constant compile time, and the memory of one worker
    pmap        spread over the local devices by `jax.pmap` if their number divides k, with "auto" on each

On the CPU, convolutions are rewritten after the function is mapped over the workers
(see `convolutions`). The rewrite removes grouped convolutions, and layouts that are
slow inside loops. On a GPU, layers are rewritten before it is mapped (see
`stacked_layers`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import _engine, stacked
from elastic_jax._core import platforms, pytrees
from elastic_jax._engine.jax_internals import compile_collectives_again
from elastic_jax.base import PyTree

STRATEGIES = ("auto", "vmap", "unrolled", "map", "pmap")

GROUPS = (4, 2)
"""Group sizes that `time_strategies` tries."""
GROUP_SIZE = 2
"""Workers per unrolled group when "auto" runs a heavy model on one CPU device.

The loop over groups keeps temporaries in the cache, and all cores are busy within a
group. On two cores, a step takes about as long with groups of four, or with one worker
at a time: 0.8 to 1.1 times as long as with pairs, for CNNs, ResNet-20 and a
transformer. However, groups of four take up to 1.2 times as long to compile.
"""
UNROLLED_EQUATIONS = 2000
"""Maximum number of jaxpr equations in a group of workers that "auto" unrolls.

This many equations take about four seconds to compile.
"""
CACHE_BYTES = 32 * 2**20
"""Size of an intermediate array above which "auto" evaluates workers one by one.

The size is counted over all workers. The value is a typical size of the last-level
cache. It is also the size above which the C library allocates new pages for every
temporary.
"""

DEEP_MATRIX_PRODUCTS = 32
"""Number of matrix products from which a model counts as heavy.

In a transformer, the products of a single worker keep a core busy. On one of several
devices, a step took 0.8 to 1 times as long as the ideal loop, and 1.2 times as long
with vmap. A perceptron has about 8 products, including its gradient, and is faster with
vmap.
"""


class Resolved(NamedTuple):
    """A strategy with "auto" resolved."""

    mapping: str
    """"vmap", "unrolled" or "map"."""
    rewrites_convolutions: bool
    chunk: int | None
    """Workers per group. None means all at once, or one at a time with "map"."""


def resolve(
    function: Callable[..., Any],
    rows: tuple[PyTree, ...],
    *,
    strategy: str,
    chunk: int | None,
    is_spread: bool,
) -> Resolved:
    """Choose how to evaluate the workers.

    Only shapes matter, so the choice is made during tracing. A single worker does not
    need to be mapped. On accelerators, and without the engine, "auto" means vmap. On a
    CPU, "auto" depends on the model:

    - Heavy models, which have convolutions or many matrix products, are evaluated in
      small unrolled groups of workers. If this device is one of several, or if
      unrolling would take long to compile, the workers are evaluated one by one.
    - Models with matrix products are evaluated one worker at a time if their
      activations do not fit into the cache. An activation is an intermediate array that
      is larger than the parameters.
    - All other models use vmap. For elementwise operations of any size, vmap was 1.6 to
      1.9 times faster than a loop.

    Args:
        function: the function of one worker, already differentiated.
        rows: the arguments of the function for k workers, with leaves [k, ...].
        strategy: one of `STRATEGIES`.
        chunk: the number of workers per group, or None.
        is_spread: whether this device is one of several that evaluate workers.
    """
    function = jax.jit(function, inline=True)  # so that the checks below trace it only once
    k = stacked.num_rows(rows)
    one_row = pytrees.row_shapes(rows)
    on_cpu = _engine.is_on() and platforms.is_cpu()
    has_convolution = on_cpu and _engine.convolutions.has_convolution(function, *one_row)
    if strategy not in ("auto", "pmap"):
        return Resolved(strategy, has_convolution, None if strategy == "map" else chunk)

    group_size = min(k, chunk or k)
    if group_size == 1:
        return Resolved("unrolled" if k == 1 else "map", has_convolution, None)
    if not on_cpu:
        return Resolved("vmap", False, chunk)

    program = jax.make_jaxpr(function)(*one_row).jaxpr
    num_products = _engine.jaxprs.count(program, "dot_general")
    if has_convolution or num_products >= DEEP_MATRIX_PRODUCTS:
        group = (
            None
            if is_spread
            else _unrolled_group_size(k, group_size, _engine.convolutions.count_equations(function, *one_row))
        )
        return Resolved("map" if group is None else "unrolled", has_convolution, group)

    # the largest intermediate is an activation if it is larger than the parameters
    largest = _engine.jaxprs.largest_bytes(program) if num_products else 0
    if largest > stacked.num_bytes(one_row[0]) and group_size * largest > CACHE_BYTES:
        return Resolved("map", False, None)
    return Resolved("vmap", False, chunk)


def _unrolled_group_size(k: int, max_size: int, num_equations: int) -> int | None:
    """Return how many of k workers to unroll at a time, or None if a group is too big.

    There are at least two groups if k >= 4.
    """
    size = GROUP_SIZE if k >= 2 * GROUP_SIZE else k
    return size if size <= max_size and size * num_equations <= UNROLLED_EQUATIONS else None


def evaluate(
    function: Callable[..., Any],
    rows: tuple[PyTree, ...],
    *,
    strategy: str,
    chunk: int | None,
    is_spread: bool,
    branches: bool = False,
    **shared: PyTree,
) -> Any:
    """Return `function(*row, **shared)` for every row: leaves [k, ...] -> leaves [k, ...].

    With `branches`, the function skips some rows, which "auto" then does not `vmap`. See
    `resolve` for the other arguments.
    """
    resolved = resolve(partial(function, **shared), rows, strategy=strategy, chunk=chunk, is_spread=is_spread)
    if branches and strategy == "auto" and resolved.mapping == "vmap":
        resolved = Resolved("map", False, None)
    # traced once for all workers, because JAX caches the trace of a jitted function
    function = jax.jit(_engine.stacked_layers.rewrite(function), inline=True)

    # `sequential_vmap` may call this after the present trace has ended, so it must not close over traced arrays
    def mapped(*arguments: PyTree) -> Any:
        keywords = dict(zip(shared, arguments[len(rows) :], strict=True))
        return _over_rows(partial(function, **keywords), resolved)(*arguments[: len(rows)])

    if not resolved.rewrites_convolutions:
        return mapped(*rows, *shared.values())
    # a vmap by the caller, e.g. over seeds, must not create grouped convolutions again
    return jax.custom_batching.sequential_vmap(_engine.convolutions.canonicalize(mapped))(*rows, *shared.values())


def _over_rows(function: Callable[..., Any], resolved: Resolved) -> Callable[..., Any]:
    """Turn a function of one worker into a function of the rows of all."""
    mapped: Callable[..., Any] = partial(_MAPPINGS[resolved.mapping], function)
    if resolved.chunk is not None:
        shares_kernels = resolved.mapping == "unrolled" and _engine.is_on()
        loop = partial(_loop_over_unrolled_groups, function) if shares_kernels else partial(_loop_over_groups, mapped)
        mapped = partial(_evaluate_in_groups, mapped, loop, resolved.chunk)
    return mapped


def pmap(evaluate: Callable[..., Any], rows: tuple[PyTree, ...], num_devices: int) -> Any:
    """Return `evaluate(rows)`, with the rows split over the local devices.

    The leaves of both the rows and the result are [k, ...].
    """
    compile_collectives_again()
    parts = jax.tree.map(lambda leaf: leaf.reshape(num_devices, -1, *leaf.shape[1:]), rows)
    return _merge_groups(jax.pmap(evaluate)(parts))


def num_pmap_devices(k: int) -> int:
    """Return the number of local devices, or 1 if it does not divide k.

    Raises:
        ValueError: if there are several processes, which pmap does not support.
    """
    if jax.process_count() > 1:
        raise ValueError('strategy = "pmap" spreads workers over the devices of one process; for several, give mesh=')
    num_devices = jax.local_device_count()
    return num_devices if k % num_devices == 0 else 1


def _vmap(function: Callable[..., Any], *rows: PyTree) -> Any:
    return jax.vmap(function)(*rows)


def _unroll(function: Callable[..., Any], *rows: PyTree) -> Any:
    results = [function(*pytrees.take(rows, i)) for i in range(stacked.num_rows(rows))]
    return jax.tree.map(lambda *leaves: jnp.stack(leaves), *results)


def _map(function: Callable[..., Any], *rows: PyTree) -> Any:
    return lax.map(lambda row: function(*row), rows)


_MAPPINGS = {"vmap": _vmap, "unrolled": _unroll, "map": _map}


def _evaluate_in_groups(
    mapped: Callable[..., Any], loop: Callable[[int, tuple[PyTree, ...]], Any], chunk: int, /, *rows: PyTree
) -> Any:
    """Return `mapped(*rows)`, evaluated on `chunk` rows at a time.

    `loop` evaluates the full groups. The remaining rows are evaluated afterwards.
    """
    k = stacked.num_rows(rows)
    if k <= chunk:
        return mapped(*rows)
    num_grouped = k - k % chunk
    results = loop(chunk, pytrees.take(rows, slice(num_grouped)))
    if num_grouped == k:
        return results
    return stacked.concatenate(results, mapped(*pytrees.take(rows, slice(num_grouped, None))))


def _loop_over_groups(mapped: Callable[..., Any], chunk: int, rows: tuple[PyTree, ...]) -> Any:
    groups = jax.tree.map(lambda leaf: leaf.reshape(-1, chunk, *leaf.shape[1:]), rows)
    return _merge_groups(lax.map(lambda group: mapped(*group), groups))


def _loop_over_unrolled_groups(function: Callable[..., Any], chunk: int, rows: tuple[PyTree, ...]) -> Any:
    """Return `_unroll(function, *rows)`, in groups whose members share compiled kernels.

    XLA compiles equal kernels only once. The kernels of two members are equal if only
    their arguments differ, so each member reads its row indices from an array.

    The indices are in descending order. XLA would replace an array of ascending numbers
    by arithmetic with constants, and these constants would be part of the kernels.
    """
    k = stacked.num_rows(rows)
    indices = np.arange(k, dtype=np.uint32).reshape(-1, chunk)[::-1]

    def evaluate_worker(index: Any) -> Any:
        return function(*jax.tree.map(lambda leaf: lax.dynamic_index_in_dim(leaf, index, keepdims=False), rows))

    def evaluate_group(results: PyTree, members: tuple[Array, ...]) -> tuple[PyTree, None]:
        for member, result in [(member, evaluate_worker(member)) for member in members]:
            results = stacked.put_row(results, member, result)
        return results, None

    shapes = jax.eval_shape(evaluate_worker, indices[0, 0])
    results = jax.tree.map(lambda leaf: jnp.zeros((k, *leaf.shape), leaf.dtype), shapes)
    return lax.scan(evaluate_group, results, tuple(indices.T))[0]


def _merge_groups(tree: PyTree) -> PyTree:
    """Reshape [groups, rows, ...] to [groups * rows, ...]."""
    return jax.tree.map(lambda leaf: leaf.reshape(-1, *leaf.shape[2:]), tree)
