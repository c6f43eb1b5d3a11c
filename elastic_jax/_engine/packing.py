"""Store shards of very different sizes without padding, on request.

Normally, `Shards.examples` has the shape `[n, longest, ...]`, so every shard is padded
to the longest one. For a Dirichlet split over hundreds of workers, that is 3 to 13
times the real examples, and `problem.objective` is slower by the same factor.

Within `with data.without_padding():`, `data.shard` and the problems store the examples
one after the other, if padding would add more than a third. `train` and `sweep` do this
for the library's own problems and variants. Shards of up to 16 workers stay padded as
long as the padding takes at most 64 MiB. Batches and run folders are the same in both
forms.

The result is a `Packed`: a `base.Shards` that stores only the pool of all examples.
Oracles and objectives read the pool directly. The padded `examples` are computed on
demand:

    examples[i, j] = pool[first_i + j mod size_i]

The leaves of a `Packed` are the stored arrays. So `jax.tree.map` can convert examples,
but cannot select workers.

----------------------------------------------------  ------------------------------------------------------------------
with shards that are stored without padding
----------------------------------------------------  ------------------------------------------------------------------
the library's oracles, `problem.objective` and its    read only the real examples
  derivatives
`shards.examples`, `examples, sizes = shards`         pads them on first use, and keeps the result
`jax.tree.map`, `jax.tree.leaves`                     see the stored arrays, `[m, ...]` for m examples. To select or
                                                      change single workers, map over `base.Shards(*shards)`, which has
                                                      the padded leaves
`run.run` with your own oracle, step or metric that   pads them once, before the first step
  reads the padded examples
a mesh                                                has them padded, so that each device holds its own workers'
                                                      examples; the objective evaluates the padding

Gain: 5 times, for the objective of 60,000 examples in 1,000 Dirichlet(0.1) shards.
"""

from __future__ import annotations

import functools
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import descriptions
from elastic_jax._engine.jax_internals import Jaxpr, Tracer
from elastic_jax._engine.jaxprs import equations
from elastic_jax.base import PyTree, Shards

is_requested = ContextVar("is_requested", default=False)


@contextmanager
def allow_packing(is_wanted: bool = True) -> Iterator[None]:
    """Within this context, `data.shard` may return `Packed` shards."""
    token = is_requested.set(is_wanted)
    try:
        yield
    finally:
        is_requested.reset(token)


class Packed(Shards):
    """The shards of n workers, one after the other."""

    firsts: Array
    """int32[n]: where each worker's examples begin in the pool."""
    owners: Array
    """int32[m]: the worker of each example."""
    shape: tuple[int, int, int]
    """n, m and the size of the longest shard."""
    _pool: PyTree

    def __new__(cls, shape: tuple[int, int, int], leaves: Any) -> Packed:
        sizes, firsts, owners, pool = leaves
        packed = tuple.__new__(cls, (None, sizes))
        packed.shape = shape
        packed.firsts = firsts
        packed.owners = owners
        packed._pool = pool
        return packed

    def stored(self) -> dict[str, PyTree]:
        """Return the children of the pytree."""
        return {"sizes": self.sizes, "firsts": self.firsts, "owners": self.owners, "pool": self._pool}

    @property
    def pool(self) -> PyTree:
        """[m, ...]: all examples."""
        n, m, _ = self.shape
        lengths = {jnp.shape(leaf)[:1] for leaf in jax.tree.leaves((self.owners, self._pool))}
        if lengths != {(m,)} or jnp.shape(self.sizes) != (n,):
            raise ValueError(
                f"shards without padding hold their {m} examples one after the other, so a map over their leaves "
                "cannot select or stack workers; map over the padded ones, base.Shards(*shards)"
            )
        return self._pool

    @property
    def examples(self) -> PyTree:
        """[n, longest, ...], padded by repeating each shard from its start."""
        if isinstance(self.sizes, jax.ShapeDtypeStruct):
            return shapes(self).examples
        return self.select(self.firsts, self.sizes).examples if _is_traced(self) else self._examples

    @functools.cached_property  # since a loop over the workers asks n times
    def _examples(self) -> PyTree:
        with jax.ensure_compile_time_eval():
            return self.select(self.firsts, self.sizes).examples

    def select(self, firsts: Array, sizes: Array) -> Shards:
        """Return the padded shards of the workers with these entries, int32[k] each."""
        pool = self.pool
        indices = firsts[:, None] + np.arange(self.shape[2], dtype=np.int32)[None] % sizes[:, None]
        as_array: Any = jnp.asarray if isinstance(indices, Array) else lambda leaf: leaf
        return Shards(jax.tree.map(lambda leaf: as_array(leaf)[indices], pool), sizes)

    def checksums(self) -> Shards:
        """Return `descriptions.checksum` of each padded leaf, padding shard by shard."""
        n, _, longest = self.shape
        spans = list(zip(np.asarray(self.firsts).tolist(), np.asarray(self.sizes).tolist(), strict=True))

        def padded_checksum(leaf: Array) -> str:
            rows = np.asarray(leaf)
            crc = 0
            for first, size in spans:
                crc = zlib.crc32(rows[first + np.arange(longest) % size].tobytes(), crc)
            return f"{rows.dtype}{[n, longest, *rows.shape[1:]]} crc32 {crc:08x}"

        return Shards(jax.tree.map(padded_checksum, self.pool), descriptions.checksum(self.sizes))  # type: ignore[arg-type]

    def _as_recorded(self) -> dict[str, Any]:
        """Return the fields for `descriptions`.

        For a large array, `descriptions` reads only the dtype and the shape.
        """

        def pad_or_stand_in(leaf: Array, whole: jax.ShapeDtypeStruct) -> Any:
            if whole.size > descriptions.LARGEST:
                return np.broadcast_to(np.zeros((), leaf.dtype), whole.shape)
            return pad_shards(Packed(self.shape, (self.sizes, self.firsts, self.owners, leaf))).examples

        return {"examples": jax.tree.map(pad_or_stand_in, self.pool, shapes(self).examples), "sizes": self.sizes}

    def __iter__(self) -> Iterator[Any]:
        return iter((self.examples, self.sizes))

    def __getitem__(self, index: Any) -> Any:
        return self.sizes if index in (1, -1) else (self.examples, self.sizes)[index]

    def __repr__(self) -> str:
        return f"Packed(pool={self._pool!r}, sizes={self.sizes!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        return Packed, (self.shape, tuple(self.stored().values()))

    @classmethod
    def _make(cls, fields: Any) -> Shards:  # type: ignore[override]  # so that `_replace` gives padded shards
        return Shards(*fields)


def _flatten(packed: Packed) -> tuple[list[tuple[Any, Any]], tuple[int, int, int]]:
    return [(jax.tree_util.GetAttrKey(name), child) for name, child in packed.stored().items()], packed.shape


jax.tree_util.register_pytree_with_keys(Packed, _flatten, Packed)


def pad_shards(data: PyTree) -> PyTree:
    """Return `data` with all `Packed` shards padded, so that their leaves are [n, ...].

    The padding is done on the host, unless the shards are traced.
    """

    def pad(shards: Packed) -> Shards:
        if isinstance(shards.sizes, jax.ShapeDtypeStruct):
            return shapes(shards)
        return Shards(*(shards if _is_traced(shards) else jax.tree.map(np.asarray, shards)))

    return map_packed(pad, data)


def shapes(data: PyTree) -> PyTree:
    """Return `data` with all `Packed` shards replaced by their padded shapes."""

    def padded_shapes(shards: Packed) -> Shards:
        n, _, longest = shards.shape
        rows = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct((n, longest, *leaf.shape[1:]), leaf.dtype), shards.pool)
        return Shards(rows, jax.ShapeDtypeStruct((n,), shards.sizes.dtype))  # type: ignore[arg-type]

    return map_packed(padded_shapes, data)


def map_packed(function: Callable[[Packed], Shards], data: PyTree) -> PyTree:
    """Return `data` with all `Packed` shards replaced by `function(shards)`."""
    if not has_packed_shards(data):
        return data
    return jax.tree.map(lambda part: function(part) if is_packed(part) else part, data, is_leaf=is_packed)


def _is_traced(tree: PyTree) -> bool:
    return any(isinstance(leaf, Tracer) for leaf in jax.tree.leaves(tree))


def pads_all_shards(program: Jaxpr, data: PyTree) -> bool:
    """Return whether a traced program pads the shards of all workers.

    Such a program would repeat the padding in every step.
    """
    index_shapes = {(shards.shape[0], shards.shape[2], 1) for shards in _find_packed(data)}
    gathers = (equation for equation in equations(program) if equation.primitive.name == "gather")
    return any(getattr(equation.invars[1].aval, "shape", None) in index_shapes for equation in gathers)


def has_packed_shards(data: PyTree) -> bool:
    """Return whether `data` are `Packed` shards, or contain some."""
    return bool(_find_packed(data))


def _find_packed(data: PyTree) -> list[Packed]:
    # JAX warns of a loader unless it is declared a leaf
    parts = jax.tree.leaves(data, is_leaf=lambda part: is_packed(part) or jax.tree_util.all_leaves([part]))
    return [part for part in parts if is_packed(part)]


def is_packed(part: Any) -> bool:
    """Return whether a node of a pytree is `Packed`."""
    return isinstance(part, Packed)
