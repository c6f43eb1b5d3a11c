"""Read the checkpoints of earlier versions.

- Format 1 has no checksums, and a number before each path, as in
  '003.[0].state.params'.
- In format 3, a leaf that was split over processes has one checksum for each worker.
- Version 0.2 saved the engine's fast keys under a name that orbax cannot look up.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any

import jax

from elastic_jax._core import checksums
from elastic_jax.base import PyTree

FAST_KEYS, USUAL_KEYS = "key<ufry>", "key<fry>"


def upgraded(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Return the metadata of a checkpoint with all of today's entries.

    With "has_raw_keys", only the data of keys can be read.
    """
    sums = metadata.get("checksums", {})
    return {
        "format": 1,
        "notes": {},
        **metadata,
        "checksums": {name: text.replace(FAST_KEYS, USUAL_KEYS) for name, text in sums.items()},
        "has_raw_keys": any(FAST_KEYS in text for text in sums.values()),
    }


def paths_of(saved: Mapping[str, Any], number: int, template: PyTree, wanted: Mapping[str, Any]) -> dict[str, str]:
    """Return {name of a saved leaf: its path among `wanted`}, for a checkpoint of format `number`."""
    if number == 1:
        paths = _match_format_1_leaves(saved, template, wanted)
    else:
        paths = {name: name for name in saved if name in wanted}
    return paths | _match_rearranged_leaves(saved, paths, wanted)


def damaged_by_worker(leaves: Mapping[str, Any], metadata: Mapping[str, Any]) -> list[str]:
    """Return the leaves of format 3 that do not match their checksums; all processes must call this."""
    return [
        name
        for name, saved in metadata.get("checksums_of_workers", {}).items()
        if name not in leaves
        or any(sums != saved["crc32"] for sums in checksums.checksum_rows(leaves[name], saved["axis"]))
    ]


def _match_format_1_leaves(saved: Mapping[str, Any], template: PyTree, present: Iterable[str]) -> dict[str, str]:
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


def _match_rearranged_leaves(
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
