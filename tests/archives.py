"""Unpack the archives of `stored/`, and tell which of their folders need to be resumed."""

import json
import re
import tarfile
from collections import defaultdict
from pathlib import Path

from elastic_jax.run._storage import run_records

STORED = Path(__file__).with_name("stored")
AS_DATA = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}
"""Keywords of `extractall`: Python 3.12 warns without a filter, and Debian 12's Python 3.11.2 has none."""


def distinct(paths):
    """Return (archive, name) of one folder for each kind of record and state, ordered by name."""
    kinds = {}
    for path in paths:
        for name, kind in _kinds(path).items():
            kinds.setdefault((name, frozenset(kind)), path)
    return sorted(((path, name) for (name, _), path in kinds.items()), key=lambda folder: folder[1])


def with_each_difference(paths, always=()):
    """Return fewer folders than `distinct`: a difference between versions that many names share stands once.

    They are the fullest folder of each name, those in `always`, and a few others. Together these have each entry in
    which any folder differs from the fullest one, and lack each entry that any folder lacks.
    """
    kinds = {(path, name): kind for path in paths for name, kind in _kinds(path).items()}
    fullest = {name: (path, name) for path, name in sorted(kinds, key=lambda folder: len(kinds[folder]))}
    differences = {
        folder: {(entry, entry in kind) for entry in kind ^ kinds[fullest[folder[1]]]} for folder, kind in kinds.items()
    }
    chosen = {*fullest.values(), *(folder for folder in kinds if (folder[0].name, folder[1]) in always)}
    left = set().union(*differences.values()).difference(*(differences[folder] for folder in chosen))
    while left:
        best = max(kinds, key=lambda folder: len(differences[folder] & left))
        chosen.add(best)
        left -= differences[best]
    return sorted(chosen, key=lambda folder: folder[::-1])


def _kinds(path):
    """Return {folder: what resuming it depends on}: its files, compared settings and saved leaves."""
    kinds = defaultdict(set)
    with tarfile.open(path) as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            name, _, place = member.name.partition("/")
            if place.endswith(("config.json", "/_METADATA", "_CHECKPOINT_METADATA")):
                content = _compared(json.load(archive.extractfile(member)))
                kinds[name] |= {(place, *entry) for entry in _entries(content)}
            elif "checkpoints/" not in place:
                kinds[name].add(place)
    return kinds


def _compared(content):
    if "item_handlers" in content:
        return content.get("custom_metadata")
    run = content.get("run")
    if run is None:
        return content.get("tree_metadata", content)
    return [
        content.get("format"),
        "checksums" in content,
        run_records.identifying_entries(run) if "asked" in run else run,
    ]


def _entries(value, path=()):
    """Yield the path and value of each leaf, without what depends on the machine's rounding."""
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _entries(item, (*path, key))
    else:
        yield *path, "float" if isinstance(value, float) else re.sub("crc32 .*", "", repr(value))
