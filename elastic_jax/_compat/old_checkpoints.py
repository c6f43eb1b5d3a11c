"""Read the checkpoints of earlier versions.

This module matches the names of their leaves, and handles the checksums of format 3,
which has one checksum for each worker.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any

import jax
from jax import Array
from jax.sharding import Mesh

from elastic_jax._core import checksums
from elastic_jax.base import PyTree


def match_format_1_leaves(saved: Mapping[str, Any], template: PyTree, present: Iterable[str]) -> dict[str, str]:
    """Return {name in a checkpoint: its path among `present`}.

    Leaves with the same name are matched in order.
    """
    wanted: dict[str, list[str]] = {}
    for (path, _), name in zip(jax.tree.leaves_with_path(template), present, strict=True):
        old = jax.tree_util.keystr(path, simple=True, separator=".").replace("/", "|")
        wanted.setdefault(old, []).append(name)

    names = {}
    for name in sorted(saved, key=lambda name: int(name.partition(".")[0])):
        candidates = wanted.get(re.sub(r"^\d+\.", "", name))
        if candidates:
            names[name] = candidates.pop(0)
    return names


def match_rearranged_leaves(
    saved: Mapping[str, Any], names: Mapping[str, str], wanted: Mapping[str, Any]
) -> dict[str, str]:
    """Match the remaining leaves if the tree within a field of the state has changed.

    Return {saved name: path}. Leaves are matched in order, provided that the field has
    as many leaves as before, with the same shapes and dtypes.
    """
    known = set(names.values())
    unmatched = _group_by_field(sorted(set(saved) - set(names), key=_natural_sort_key))
    missing = _group_by_field([path for path, leaf in wanted.items() if path not in known and leaf.size])
    matches: dict[str, str] = {}
    for field, paths in missing.items():
        old = unmatched.get(field, [])
        if [_shape_and_dtype(saved[name]) for name in old] == [_shape_and_dtype(wanted[path]) for path in paths]:
            matches.update(zip(old, paths, strict=True))
    return matches


def _group_by_field(names: Iterable[str]) -> dict[str, list[str]]:
    """Group names by field, e.g. '0.state.opt_states', ignoring format 1's numbers."""
    fields: dict[str, list[str]] = {}
    for name in names:
        fields.setdefault(".".join(re.sub(r"^\d{3,}\.", "", name).split(".")[:3]), []).append(name)
    return fields


def _natural_sort_key(name: str) -> list[str]:
    """Return a sort key that orders leaf numbers and list indices by value."""
    return [part.zfill(9) if part.isdecimal() else part for part in name.split(".")]


def _shape_and_dtype(leaf: Any) -> tuple[Any, ...]:
    return tuple(leaf.shape), str(leaf.dtype)


def of_workers(leaf: Array, mesh: Mesh | None) -> dict[str, Any]:
    """Return {"axis": worker axis, "crc32": [one per worker]} for a split array.

    All processes must call this function.
    """
    del mesh
    axis = next(axis for axis, size in enumerate(leaf.sharding.shard_shape(leaf.shape)) if size < leaf.shape[axis])
    return {"axis": axis, "crc32": checksums.checksum_rows(leaf, axis)[0]}


def are_as_saved(leaf: Array, saved: Mapping[str, Any]) -> bool:
    """Return whether an array matches the checksums from `of_workers`.

    If the array is split, all processes must call this function.
    """
    return all(sums == saved["crc32"] for sums in checksums.checksum_rows(leaf, saved["axis"]))
