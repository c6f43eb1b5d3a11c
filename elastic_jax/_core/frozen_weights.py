"""Carry the `frozen=` of `supervised.build` to the loss, with the data of a step.

A compiled program holds the arrays that a function closes over as constants: one more
copy in each program, and slow to compile. Only the data reach both a step and its
metrics as an argument, so the frozen weights travel with them.

The functions of a problem also keep the weights, and use those if the data come
without them. So any data give the right result, and `attach` only saves memory.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from elastic_jax._core import arguments
from elastic_jax.base import PyTree, Shards


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True, eq=False)
class Frozen:
    """The frozen weights of one problem."""

    tree: PyTree = dataclasses.field(repr=False)
    owner: object = dataclasses.field(default_factory=object, repr=False, metadata={"static": True})
    """Tells traced or moved copies of these weights from those of another problem."""

    def as_in(self, data: PyTree) -> Frozen:
        """Return the copy of these weights that `data` carry, or else the weights themselves.

        Raises:
            ValueError: if a map over the data has changed the shapes of the copy.
        """
        carried = of(data)
        if carried is None or carried.owner is not self.owner:
            return self
        for (path, leaf), own in zip(jax.tree.leaves_with_path(carried.tree), jax.tree.leaves(self.tree), strict=True):
            if jnp.shape(leaf) != own.shape:
                raise ValueError(
                    f"the data carry frozen{jax.tree_util.keystr(path)} as {arguments.describe(leaf)}; it must be "
                    f"{arguments.describe(own)}. To change only the examples, map over base.Shards(*problem.data)"
                )
        return carried


class ShardsWithFrozen(Shards):
    """A `Shards`, still of two items, whose leaves include the frozen weights."""

    frozen: Frozen

    def __new__(cls, examples: PyTree, sizes: Any, frozen: Frozen) -> ShardsWithFrozen:
        shards = tuple.__new__(cls, (examples, sizes))
        shards.frozen = frozen
        return shards

    def __reduce__(self) -> tuple[Any, ...]:
        return ShardsWithFrozen, (*self, self.frozen)

    def _replace(self, **fields: Any) -> ShardsWithFrozen:
        return ShardsWithFrozen(*Shards(*self)._replace(**fields), self.frozen)


def _flatten(shards: ShardsWithFrozen) -> tuple[list[tuple[Any, Any]], None]:
    return [(jax.tree_util.GetAttrKey(name), getattr(shards, name)) for name in (*Shards._fields, "frozen")], None


jax.tree_util.register_pytree_with_keys(ShardsWithFrozen, _flatten, lambda _, parts: ShardsWithFrozen(*parts))


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class BatchWithFrozen:
    """Data other than shards, such as a batch from the host, and the frozen weights."""

    batch: PyTree
    frozen: Frozen


def of(data: PyTree) -> Frozen | None:
    """Return the frozen weights that `data` carry, if any."""
    return data.frozen if isinstance(data, ShardsWithFrozen | BatchWithFrozen) else None


def detach(data: PyTree) -> PyTree:
    """Return `data` without frozen weights, so that all leaves are [n, ...]."""
    if isinstance(data, BatchWithFrozen):
        return data.batch
    return Shards(*data) if isinstance(data, ShardsWithFrozen) else data


def attach(data: PyTree, frozen: Frozen | None) -> PyTree:
    """Return `data` that carry `frozen`; with None, `data` as they are.

    Shards that are stored without padding are padded.
    """
    if frozen is None:
        return data
    data = detach(data)
    return ShardsWithFrozen(*data, frozen) if isinstance(data, Shards) else BatchWithFrozen(data, frozen)


def bound_in(function: Any) -> Frozen | None:
    """Return the frozen weights that one of a problem's functions keeps, if any."""
    frozen = function.keywords.get("frozen") if isinstance(function, partial) else None
    return frozen if isinstance(frozen, Frozen) else None


def reading_from(data: PyTree, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a problem's function, with its frozen weights taken from `data`."""
    frozen = bound_in(function)
    return function if frozen is None else partial(function, frozen=frozen.as_in(data))


def give(function: Any, frozen: Frozen | None) -> Any:
    """Return a user's function with the weights as its argument `frozen`.

    The function, which may be None, is returned unchanged without weights.
    """
    return function if function is None or frozen is None else partial(function, frozen=frozen.tree)
