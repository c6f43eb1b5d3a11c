"""The state of `as_optax`, as users edit, wrap, save and restore it."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple, Self

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import arrays, opt_states, precision
from elastic_jax.base import PyTree

_CHAINED = (
    "opt_state is the state of a chain, whose other transformations see all workers as one model. Clipping, weight "
    "decay and the like belong in `as_optax(..., optimizer=)`. If the chain is meant, pass its part for tx"
)


class _Fields(NamedTuple):
    num_steps: Array
    variant: PyTree
    """The variant's state."""
    workers: Array
    bits_sent: Array
    staleness: Array
    elapsed: Array
    samples: Array
    """float32[2, leaves, k, 64]. Sampled entries of the views; see `_samples`."""
    observed: PyTree
    """The records of `proofs_check.checked`; () if the run is not checked."""


class State(_Fields):
    """The `opt_state` of `as_optax`, a tree of arrays.

    Read it with the methods of `Transformation`.
    """

    __slots__ = ()

    def __new__(
        cls,
        num_steps: Array,
        variant: PyTree,
        workers: Array,
        bits_sent: Array,
        staleness: Array,
        elapsed: Array,
        samples: Array,
        observed: PyTree,
    ) -> Self:
        """Give each worker its own copy of a hyper-parameter that is set to a scalar.

        `optax.tree_utils.tree_set` rebuilds the state, and so comes here. In `update` it
        would be too late: `scan` and `apply_if_finite` need a state that keeps its shapes.
        """
        variant = _spread_hyperparams(variant)
        return super().__new__(cls, num_steps, variant, workers, bits_sent, staleness, elapsed, samples, observed)


def _spread_hyperparams(node: Any) -> Any:
    """Broadcast scalars in the states of `inject_hyperparams` to the shape of their count.

    JAX rebuilds a state after each jitted call, and with any objects as leaves. So only
    optimiser states are searched, and a node without such scalars is returned as it is.
    """
    if type(node) is dict:  # of `partition` and `named_chain`; parameters are not searched
        if not isinstance(next(iter(node.values()), None), tuple):
            return node
        entries = {name: _spread_hyperparams(part) for name, part in node.items()}
        return node if all(entries[name] is part for name, part in node.items()) else entries
    if not isinstance(node, tuple):
        return node

    parts = [_spread_hyperparams(part) for part in node]
    fields = getattr(node, "_fields", ())
    if "hyperparams" in fields and "count" in fields:
        count = parts[fields.index("count")]
        values = parts[fields.index("hyperparams")]
        if isinstance(count, Array | np.ndarray) and count.ndim and type(values) is dict:
            spread = {name: jnp.full(count.shape, value) for name, value in values.items() if _spreads(value, count)}
            parts[fields.index("hyperparams")] = values | spread if spread else values
    if all(new is old for new, old in zip(parts, node, strict=True)):
        return node
    return type(node)(*parts) if fields else tuple(parts)


def _spreads(value: Any, count: Any) -> bool:
    """Return whether a value is missing the leading axes of `count`: of workers, or of pmap's devices."""
    if not isinstance(value, int | float | np.number | np.ndarray | Array):
        return False
    num_missing = count.ndim - np.ndim(value)
    return bool(num_missing > 0 and np.shape(value) == count.shape[num_missing:])


def find(opt_state: PyTree) -> State:
    """Return the `State` in an optimiser state, in which wrappers may enclose it.

    Raises:
        TypeError: there is not exactly one, or it is a part of a chain.
    """
    opt_state = without_variables(opt_state)
    if isinstance(opt_state, State):
        return opt_state
    found = list(_search(opt_state))
    if len(found) != 1:
        raise TypeError(
            f"opt_state is a {type(opt_state).__name__} with {len(found)} states of `as_optax`; it must be the state "
            "of tx, or of wrappers around tx such as `optax.MultiSteps`"
        )
    state, is_chained = found[0]
    if is_chained:
        raise TypeError(_CHAINED)
    return state


def _search(node: PyTree, is_chained: bool = False) -> Iterator[tuple[State, bool]]:
    """Yield each `State` in a tree, and whether a chain has more than this part."""
    if isinstance(node, State):
        yield node, is_chained
        return
    parts = jax.tree.leaves(node, is_leaf=lambda part: part is not node)
    is_chain = type(node).__name__ in ("tuple", "list", "OrderedDict") and len(parts) > 1
    for part in parts:
        if part is not node:
            yield from _search(part, is_chained or is_chain)


def pack(tree: PyTree, params: PyTree) -> PyTree:
    """Convert a tree to a form that checkpoint libraries can save.

    Flax refuses typed keys, so they become key data. Orbax refuses empty arrays, so
    they become scalars, unless `params` contain empty arrays too.
    """
    keeps_empty = not all(leaf.size for leaf in jax.tree.leaves(params))
    tree = jax.tree.map(lambda leaf: jax.random.key_data(leaf) if arrays.has_key_dtype(leaf) else leaf, tree)
    return jax.tree.map(lambda leaf: leaf if leaf.size or keeps_empty else jnp.zeros((), leaf.dtype), tree)


def unpack(tree: PyTree, shapes: PyTree) -> PyTree:
    """Undo `pack`, and give values that a user has set the shapes and dtypes of `shapes`."""

    def restore(is_hyperparam: bool, leaf: Array, shape: Any) -> Array:
        if arrays.has_key_dtype(shape):
            return jax.random.wrap_key_data(leaf, impl=jax.random.key_impl(jnp.zeros((), shape.dtype)))
        if is_hyperparam or leaf.ndim < shape.ndim:
            return jnp.broadcast_to(leaf.astype(shape.dtype), shape.shape)
        return leaf if shape.size else jnp.zeros(shape.shape, shape.dtype)

    are_hyperparams = jax.tree.unflatten(jax.tree.structure(tree), opt_states.are_in(tree, "hyperparams"))
    return jax.tree.map(restore, are_hyperparams, tree, shapes)


def check_fits(state: State, variant: PyTree, num_rows: int, num_workers: int) -> None:
    """Check that `state` has the shapes of a fresh `variant`, and k = `num_rows` workers.

    A scalar fits any shape, since a user may set one value for all workers.

    Raises:
        ValueError: it has other shapes. The message names both numbers of workers if
            that explains the difference.
    """
    actual, expected = (
        {f".variant{jax.tree_util.keystr(path)}": leaf.shape for path, leaf in jax.tree.leaves_with_path(tree)}
        for tree in (state.variant, variant)
    )
    actual[".workers"] = state.workers.shape
    expected[".workers"] = (num_rows,)
    misfits = {path: shape for path, shape in actual.items() if shape and shape != expected.get(path, shape)}
    if not misfits:
        return

    path = next(iter(misfits))
    detail = f"opt_state{path} has the shape {misfits[path]}, and not {expected[path]}"
    sizes = Counter(
        size
        for path, shape in misfits.items()
        for size, wanted in zip(shape, expected[path], strict=False)
        if size != wanted == num_workers and "hyperparams" not in path
    )
    if all("hyperparams" in path for path in misfits) and not any(expected[path] for path in misfits):
        raise ValueError(f"{detail}; all workers share this optimiser, so the value must be a scalar")
    if not sizes:
        raise ValueError(f"{detail}; it must come from a tx with the same arguments and parameters")
    raise ValueError(
        f"opt_state was made for {sizes.most_common(1)[0][0]} workers, but tx has num_workers = {num_workers}: "
        f"{detail}. To change the number, read the old tx's `global_params(opt_state)`, and pass them to the new "
        "`tx.replicate` and `tx.init`"
    )


def in_dtypes_of_model(x: PyTree, params: PyTree) -> PyTree:
    """Return the shapes of a state's x, in half precision wherever `params` are.

    Raises:
        ValueError: the state itself is in half precision.
    """
    if any(map(precision.is_half, jax.tree.leaves(x))):
        raise ValueError(
            "opt_state is in half precision, in which small updates round away, and tx keeps it in float32. Restore "
            "it by `own_loop.upgraded`, or continue as it began with `as_optax(..., pure_half_precision=True)`"
        )
    structure: Any = jax.tree.structure(x)
    if structure != jax.tree.structure(params):  # `update` reports that
        return x
    return jax.tree.map(lambda leaf, own: leaf.update(dtype=own.dtype) if precision.is_half(own) else leaf, x, params)


def without_variables(tree: PyTree) -> PyTree:
    """Replace each nnx variable in a tree by its array.

    `nnx.Optimizer` passes trees to `update` in this form.
    """
    variable = getattr(sys.modules.get("flax.nnx"), "Variable", ())

    def is_variable(node: Any) -> bool:
        return isinstance(node, variable)

    return jax.tree.map(lambda node: node.get_value() if is_variable(node) else node, tree, is_leaf=is_variable)
