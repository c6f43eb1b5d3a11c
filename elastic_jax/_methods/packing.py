"""Shards of very different sizes, stored without padding.

    examples[i, j] = pool[first_i + j mod size_i]

`Packed` is a `base.Shards` that stores only the pool. Oracles and objectives read it directly. For all other code it is
padded on demand: in `.examples`, by unpacking it, under `jax.vmap` over the workers, and by `jax.tree.map` of a
function that selects workers. `vmap` needs n rows in every leaf, so the pool is folded into rows of c = ⌈m/n⌉ examples.
"""

from __future__ import annotations

import functools
import weakref
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import descriptions
from elastic_jax._core.jax_internals import Jaxpr, Tracer, equations, get_opaque_trace_state
from elastic_jax.base import PyTree, Shards

FIELDS = ("sizes", "firsts", "folded_owners", "folded")


class Packed(Shards):
    """The shards of n workers, one after the other."""

    firsts: Array
    """int32[n]: where each worker's examples begin in the pool."""
    folded_owners: Array
    """int32[n, c]: the worker of each example."""
    folded: PyTree
    """[n, c, ...]: all examples; the last n c - m entries are not used."""
    shape: tuple[int, int, int]
    """n, m and the size of the longest shard."""
    select: Any
    """`select(firsts, sizes)`: the padded shards of the workers with these entries, int32[...] each."""

    def __new__(cls, sizes: Array, firsts: Array, owners: Array, folded: PyTree, shape: tuple[int, int, int]) -> Packed:
        made = tuple.__new__(cls, (None, sizes))
        made.firsts, made.folded_owners, made.folded, made.shape = firsts, owners, folded, shape
        made.select = functools.partial(_selected, folded, shape[2])
        made.select.firsts = firsts
        return made

    def unfolded(self, values: PyTree) -> PyTree:
        """Return a value for each example: [n, c, ...] -> [m, ...]."""
        return jax.tree.map(lambda leaf: leaf.reshape(-1, *leaf.shape[2:])[: self.shape[1]], values)

    @property
    def owners(self) -> Array:
        """int32[m]: the worker of each example."""
        return jnp.asarray(self.unfolded(self.folded_owners))

    @property
    def examples(self) -> PyTree:
        """[n, longest, ...], padded by repeating each shard from its start."""
        if isinstance(self.sizes, jax.ShapeDtypeStruct):
            return shapes(self).examples
        if np.ndim(self.sizes) > 1:  # several are stacked
            return jax.vmap(lambda shards: shards.examples)(self)
        return self.select(self.firsts, self.sizes).examples if _is_traced(self) else self._examples

    @functools.cached_property  # since a loop over the workers asks n times
    def _examples(self) -> PyTree:
        with jax.ensure_compile_time_eval():
            return self.select(self.firsts, self.sizes).examples

    def checksums(self) -> Shards:
        """Return `descriptions.checksum` of each padded leaf; only one shard at a time is padded."""
        n, _, longest = self.shape
        spans = list(zip(np.asarray(self.firsts).tolist(), np.asarray(self.sizes).tolist(), strict=True))

        def of_leaf(leaf: Array) -> str:
            rows, crc = self.unfolded(np.asarray(leaf)), 0
            for first, size in spans:
                crc = zlib.crc32(rows[first + np.arange(longest) % size].tobytes(), crc)
            return f"{rows.dtype}{[n, longest, *rows.shape[1:]]} crc32 {crc:08x}"

        return Shards(jax.tree.map(of_leaf, self.folded), descriptions.checksum(self.sizes))  # type: ignore[arg-type]

    def _as_recorded(self) -> dict[str, Any]:
        """Return the fields for `descriptions`, which reads only the dtype and the shape of a large array."""

        def of_leaf(leaf: Array, whole: jax.ShapeDtypeStruct) -> Any:
            if whole.size > descriptions.LARGEST:
                return np.broadcast_to(np.zeros((), leaf.dtype), whole.shape)
            return padded(Packed(self.sizes, self.firsts, self.folded_owners, leaf, self.shape)).examples

        return {"examples": jax.tree.map(of_leaf, self.folded, shapes(self).examples), "sizes": self.sizes}

    def __iter__(self) -> Iterator[Any]:
        return iter((self.examples, self.sizes))

    def __getitem__(self, index: Any) -> Any:
        return self.sizes if index in (1, -1) else (self.examples, self.sizes)[index]

    def __repr__(self) -> str:
        return f"Packed(folded={self.folded!r}, sizes={self.sizes!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        return Packed, (*(getattr(self, name) for name in FIELDS), self.shape)

    @classmethod
    def _make(cls, fields: Any) -> Shards:  # type: ignore[override]  # so that `_replace` gives padded shards
        return Shards(*fields)


def padded(data: PyTree) -> PyTree:
    """Return any data with leaves [n, ...]: `Packed` shards in them are padded, on the host unless they are traced."""

    def of_shards(shards: Packed) -> Shards:
        if isinstance(shards.sizes, jax.ShapeDtypeStruct):
            return shapes(shards)
        return Shards(*(shards if _is_traced(shards) else jax.tree.map(np.asarray, shards)))

    return mapped(of_shards, data)


def shapes(data: PyTree) -> PyTree:
    """Return any data, with the shapes of their padded leaves in place of `Packed` shards."""

    def of_shards(shards: Packed) -> Shards:
        rows, axis = jnp.shape(shards.sizes), jnp.ndim(shards.sizes)

        def of_leaf(leaf: Array) -> jax.ShapeDtypeStruct:
            return jax.ShapeDtypeStruct((*rows, shards.shape[2], *leaf.shape[axis + 1 :]), leaf.dtype)

        return Shards(jax.tree.map(of_leaf, shards.folded), jax.ShapeDtypeStruct(rows, shards.sizes.dtype))  # type: ignore[arg-type]

    return mapped(of_shards, data)


def mapped(function: Callable[[Packed], Shards], data: PyTree) -> PyTree:
    """Return any data, with `function(shards)` in place of `Packed` shards."""
    if not is_in(data):
        return data
    return jax.tree.map(lambda part: function(part) if _is_packed(part) else part, data, is_leaf=_is_packed)


def _is_traced(tree: PyTree) -> bool:
    return any(isinstance(leaf, Tracer) for leaf in jax.tree.leaves(tree))


def are_padded_in(program: Jaxpr, data: PyTree) -> bool:
    """Return whether a traced program pads the shards of all workers, which it would do in every step."""
    places = {(shards.shape[0], shards.shape[2], 2) for shards in _found(data)}
    gathers = (equation for equation in equations(program) if equation.primitive.name == "gather")
    return any(getattr(equation.invars[1].aval, "shape", None) in places for equation in gathers)


def is_in(data: PyTree) -> bool:
    """Return whether `data` are `Packed` shards, or contain some."""
    return bool(_found(data))


def _found(data: PyTree) -> list[Packed]:
    # JAX warns of a loader unless it is declared a leaf
    parts = jax.tree.leaves(data, is_leaf=lambda part: _is_packed(part) or jax.tree_util.all_leaves([part]))
    return [part for part in parts if _is_packed(part)]


def _is_packed(part: Any) -> bool:
    return isinstance(part, Packed)


def _selected(folded: PyTree, longest: int, firsts: Any, sizes: Any) -> Shards:
    columns = np.arange(longest, dtype=np.int32).reshape(*[1] * np.ndim(sizes), -1)
    places = firsts[..., None] + columns % sizes[..., None]
    as_array: Any = jnp.asarray if isinstance(places, Array) else lambda leaf: leaf
    return Shards(jax.tree.map(lambda leaf: as_array(leaf)[divmod(places, leaf.shape[1])], folded), sizes)


class _Static:
    """The part of a `Packed` that is not a leaf. Equal shapes share compiled programs."""

    def __init__(self, packed: Packed) -> None:
        self.shape = packed.shape
        self.select = weakref.ref(packed.select)  # weak, because JAX keeps this object in its caches
        self.trace = get_opaque_trace_state()
        self.is_captured = False  # a traced program that has this pool as a constant must not serve other shards

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, _Static) or self.is_captured or other.is_captured:
            return self is other
        return self.shape == other.shape

    def __hash__(self) -> int:
        return hash(self.shape)

    def __repr__(self) -> str:
        return repr(self.shape)


def _flatten(packed: Packed) -> tuple[list[tuple[Any, Any]], _Static]:
    return [(jax.tree_util.GetAttrKey(name), getattr(packed, name)) for name in FIELDS], _Static(packed)


def _unflatten(static: _Static, children: Any) -> Any:
    """Return shards with these leaves; padded ones if the leaves are those of some of the workers.

    `vmap`, or `jax.tree.map(lambda leaf: leaf[workers], shards)`, has then cut the pool as if each worker had a row.
    The entries of `firsts` tell which workers were meant, and the pool of the given shards is still there.
    """
    sizes, firsts, owners, folded = children
    made, select = Packed(sizes, firsts, owners, folded, static.shape), static.select()
    are_arrays = all(isinstance(leaf, Array | np.ndarray | np.generic) for leaf in (sizes, firsts, owners))
    if select is None or not are_arrays or firsts is select.firsts:
        return made
    if firsts.shape[-1:] != static.shape[:1]:
        static.is_captured = True
        return select(firsts, sizes)
    if firsts.shape != np.shape(select.firsts) or static.trace != get_opaque_trace_state():
        return made  # several are stacked, or they enter or leave a transformation
    # There are n rows, which may be those of other workers.
    if not _is_traced((firsts, select.firsts)):
        return made if _is_sorted(np.asarray(firsts)) else select(firsts, sizes)
    are_all, own, given = _is_sorted(firsts), made.select(firsts, sizes), select(firsts, sizes)
    if jax.tree.map(jax.typeof, own) != jax.tree.map(jax.typeof, given):
        return own
    return jax.tree.map(functools.partial(jnp.where, are_all), own, given)


def _is_sorted(firsts: Any) -> Any:
    """Return whether n of the workers are all of them, in order; no shard is empty."""
    return (firsts[1:] > firsts[:-1]).all()


jax.tree_util.register_pytree_with_keys(Packed, _flatten, _unflatten)
