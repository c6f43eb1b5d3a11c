"""Apply a function to many leaves, tracing and compiling it only once for each shape.

Many small leaves of the same shape are stacked, and share the body of a loop.

Other leaves stay where they are, since a stack takes memory and time. They share
kernels instead, because XLA compiles equal kernels only once. But XLA copies constants
and cheap operations into the kernels that use them. A leaf's index in the tree would
thus make each kernel different, and each kernel would derive its key again. So kernels
read indices and keys from memory.

None of this is done on a GPU, where each iteration of a loop would launch its own
kernels.

Gain: the first step of `sparta_sgd` with 100 leaves, which compiles, takes half as long
as without the engine.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core import layouts, platforms
from elastic_jax._engine import choices, switch
from elastic_jax._engine.jax_internals import Tracer
from elastic_jax._engine.jaxprs import equations

LARGEST_STACKED = 2**14
"""Number of entries up to which a leaf may be stacked with others."""
FEWEST_STACKED = 12
"""Fewest leaves of one shape that are stacked.

From this number on, a stack saves more compile time than its own kernels take.
"""
EXPENSIVE = frozenset(("random_bits", "top_k", "sort", "scatter", "scatter-add", "dot_general"))
"""Operations for which a stack pays off.

They take long to compile even if they are repeated, and much longer to run than the
copying into a stack.
"""


def map_leaves(function: Callable[..., Any], *lists: Sequence[Array], may_batch: bool = False) -> list[Any]:
    """Return `function(index, *leaves)` for each index of equally long lists of leaves.

    Args:
        function: a function that returns arrays. Its `index` is an integer or int32[],
            which it may use to index an array.
        *lists: the lists of the function's other arguments.
        may_batch: whether the function gives the same results under `vmap`.
    """
    operands = list(zip(*lists, strict=True))
    groups: dict[Any, list[int]] = {}
    for index, leaves in enumerate(operands):
        groups.setdefault(tuple(map(jax.typeof, leaves)), []).append(index)
    if may_batch and choices.current().stacks_leaves and layouts.mesh_of(operands) is None:
        return _map_batched(function, operands, list(groups.values()))
    if len(groups) == len(operands) or not _should_share_kernels():
        return [function(index, *leaves) for index, leaves in enumerate(operands)]

    function = traced_by_shape(function)
    results = {}
    is_whole = layouts.devices_per_worker(layouts.mesh_of(operands)) == 1
    for avals, indices in groups.items():
        are_many_small = len(indices) >= FEWEST_STACKED and all(aval.size <= LARGEST_STACKED for aval in avals)
        if is_whole and are_many_small and _is_expensive(function, np.int32(0), *operands[indices[0]]):
            stacks = [jnp.stack([leaves[index] for index in indices]) for leaves in lists]
            # a loop, since some generators draw other numbers under `vmap`
            rows = lax.map(lambda row: function(*row), (np.array(indices, np.int32), *stacks))
            for index, opaque_index in zip(indices, _opaque_indices(range(len(indices))), strict=True):
                results[index] = jax.tree.map(partial(_take_row, opaque_index), rows)
        else:
            for index, opaque_index in zip(indices, _opaque_indices(indices), strict=True):
                results[index] = function(opaque_index, *operands[index])
    return [results[index] for index in range(len(operands))]


def _map_batched(function: Callable[..., Any], operands: list[Any], groups: list[list[int]]) -> list[Any]:
    """Return `map_leaves`, with one batched call for each group of equal shapes."""
    results: dict[int, Any] = {}
    for indices in groups:
        stacks = jax.tree.map(lambda *leaves: jnp.stack(leaves), *(operands[index] for index in indices))
        rows = jax.vmap(function)(np.array(indices, np.int32), *stacks)
        results |= {index: jax.tree.map(partial(_take_row, place), rows) for place, index in enumerate(indices)}
    return [results[index] for index in range(len(operands))]


def map_tree(function: Callable[[Array], Array], tree: Any) -> Any:
    """Return `jax.tree.map(function, tree)`, by `map_leaves`."""
    leaves, treedef = jax.tree.flatten(tree)
    return jax.tree.unflatten(treedef, map_leaves(lambda _, leaf: function(leaf), leaves))


def traced_by_shape(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return `function`, traced only once per shape within the current program."""
    return jax.jit(partial(function)) if _should_share_kernels() else function


def leaf_keys(key: Array, number: int) -> Callable[[Any], Array]:
    """Return `partial(jax.random.fold_in, key)` for indices below `number`.

    All keys are derived in one loop.
    """
    is_plain = number < 2 or not switch.is_on() or platforms.is_gpu()
    return partial(jax.random.fold_in, key) if is_plain else partial(_take_row, rows=_fold_in_range(key, number))


@partial(jax.jit, static_argnums=1, inline=True)
def _fold_in_range(key: Array, number: int) -> Array:
    return lax.map(partial(jax.random.fold_in, key), np.arange(number, dtype=np.uint32))


def _take_row(index: Any, rows: Array) -> Array:
    """Return `rows[index]`.

    Under `vmap`, a dynamic slice would need a kernel for its vector of indices.
    """
    if isinstance(index, int):
        return rows[index]
    numbers = lax.GatherDimensionNumbers(tuple(range(rows.ndim - 1)), (0,), (0,))
    return lax.gather(rows, index[None], numbers, (1, *rows.shape[1:]), mode="promise_in_bounds")


def _is_expensive(function: Callable[..., Any], *arguments: Any) -> bool:
    return any(
        equation.primitive.name in EXPENSIVE for equation in equations(jax.make_jaxpr(function)(*arguments).jaxpr)
    )


def _opaque_indices(numbers: Sequence[int]) -> Any:
    """Return the numbers as int32[] with values hidden from XLA, if there are several."""
    known = list(np.array(numbers, np.int32))
    if len(known) == 1:
        return numbers
    # On a CPU the barrier goes before kernels are formed, but after conditions that XLA can decide.
    return lax.cond(lax.optimization_barrier(np.True_), lambda: known, lambda: [np.int32(0)] * len(known))


def _should_share_kernels() -> bool:
    """Return whether the engine applies and a program is being traced.

    Outside a program, each `jit` would compile a program of its own.
    """
    return switch.is_on() and not platforms.is_gpu() and isinstance(lax.optimization_barrier(np.True_), Tracer)
