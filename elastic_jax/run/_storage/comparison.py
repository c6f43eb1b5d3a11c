"""Compare the records of two runs."""

import itertools
import json
import math
import os
import re
from collections.abc import Iterator, Mapping
from typing import Any

from elastic_jax._core.descriptions import as_record, defaults_of
from elastic_jax.run._storage.changes import are_comparable

PROBE_TOLERANCE = 1e-4
"""Relative tolerance for recorded trial updates of optimisers, which depend on rounding."""
_TRIAL = re.compile(r"\.trial(_of_\w+)?\[")
"""Matches the path of a recorded trial update."""
_ROUNDED_TRIALS = {"trial", "trial_of_steps", "trial_of_sizes"}
"""Trial updates in the default precision of the device."""
ROUNDING = 1e-14
"""Relative tolerance for numbers that are computed from the user's arguments.

They may have been computed on another machine.
"""
_SOLVED = re.compile(r"\.((mix|matrix|num_messages)\.|mixing_matrix\[|contraction$)")
"""Matches the path of a number of a mixing.

Such a number may come from a search, a solver or an eigenvalue.
"""
SOLVED_ROUNDING = 1e-7
"""Relative tolerance for the numbers that `_SOLVED` matches: float32's resolution.

On another processor, their last five digits can differ.
"""


def differences(old: Any, new: Any, path: str = "", defaults: Any = None) -> Iterator[str]:
    """Yield the differences between two pieces of plain data as 'path: old -> new'.

    The `_ignored_entries` of an optimiser's record are not reported.

    Args:
        old: the stored record. A missing entry stands for its default, or for None.
        new: the record of the run being started.
        path: the position of the two values in the whole record.
        defaults: the defaults of entries that `old` may not have, structured like
            `new`. The defaults of a part's arguments are looked up in its constructor.
    """
    if isinstance(old, dict) and isinstance(new, dict):
        known_defaults = {**(defaults if isinstance(defaults, dict) else {}), **_constructor_defaults(new.get("part"))}
        for name in old | new:
            if name in _ignored_entries(old, new):
                continue
            where = f"{path}.{name}" if path else str(name)
            if name in old and name in new:
                yield from differences(old[name], new[name], where, known_defaults.get(name))
            elif name in old or json.dumps(known_defaults.get(name)) != json.dumps(new[name]):
                yield f"{where}: {_format_entry(old, name)} -> {_format_entry(new, name)}"
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        item_differences = (
            difference
            for index, (one, other) in enumerate(zip(old, new, strict=True))
            for difference in differences(one, other, f"{path}[{index}]")
        )
        # one trial update is enough
        yield from itertools.islice(item_differences, 1 if _TRIAL.search(f"{path}[") else None)
    elif not _is_same(old, new, path):
        yield f"{path}: {json.dumps(old)} -> {json.dumps(new)}"


def _ignored_entries(old: dict[str, Any], new: dict[str, Any]) -> set[str]:
    """Return the entries of an optimiser's record that a more exact one supersedes."""
    if "trial_of_steps" in old and old.get("program", "") == new.get("program"):
        return _ROUNDED_TRIALS | {"trial_of_products"}
    if "trial_of_products" in old:
        return _ROUNDED_TRIALS if "trial_of_products" in new else {"trial_of_products"}
    return set()


def _is_same(old: Any, new: Any, path: str) -> bool:
    if json.dumps(old) == json.dumps(new):
        return True
    if isinstance(old, float) and isinstance(new, float):
        if _TRIAL.search(path):
            return math.isclose(old, new, rel_tol=PROBE_TOLERANCE, abs_tol=1e-12)
        return math.isclose(old, new, rel_tol=SOLVED_ROUNDING if _SOLVED.search(path) else ROUNDING)
    if not (isinstance(old, str) and isinstance(new, str)):
        return False
    if path in ("config.algorithm", "config.problem", "config.data", "config.clock"):  # such as ./p.py and p.py
        return os.path.realpath(os.path.expanduser(old)) == os.path.realpath(os.path.expanduser(new))
    return path.endswith(".program") and not are_comparable(old, new)


def _constructor_defaults(part: Any) -> dict[str, Any]:
    """Return the defaults of a constructor's arguments, in recorded form.

    `part` is the recorded name of the constructor, such as "delays.uniform".
    """
    return dict(json.loads(json.dumps(as_record(defaults_of(str(part))), default=repr)))


def _format_entry(values: Mapping[str, Any], name: str) -> str:
    return json.dumps(values[name]) if name in values else "(absent)"
