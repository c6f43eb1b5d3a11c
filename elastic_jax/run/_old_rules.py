"""Stored runs of a variant whose rule has been corrected since: they continue by the rule that they began with.

The variant declares `CORRECTED = {argument: value that gives the old rule}`. A record without the argument was
computed by that rule. When it is written again, it lists the argument under "old_rules".
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from elastic_jax import base
from elastic_jax._core import descriptions
from elastic_jax.base import Algorithm
from elastic_jax.run import _folder


def of_folder(folder: Path | None, algorithm: Algorithm) -> dict[str, Any]:
    """Return the arguments with which the run in `folder` must continue; {} if it is new, or has today's rules."""
    if folder is None:  # such a run may have a step without a module
        return {}
    corrected = getattr(base.module_of(algorithm), "CORRECTED", {})
    stored = _folder.read_config(folder / _folder.CONFIG) if corrected else None
    if stored is None:
        return {}
    arguments, kept = stored["run"].get("arguments", {}), stored["run"].get(_folder.OLD_RULES, {})
    return {name: value for name, value in corrected.items() if name not in arguments or name in kept}


def applied(algorithm: Algorithm, rules: Mapping[str, Any]) -> Algorithm:
    """Return the algorithm with these arguments of its step."""
    if not rules:
        return algorithm
    bound: Any = algorithm.step
    step, call = partial(bound.func, **{**bound.keywords, **rules}), getattr(bound, "made_by", None)
    return algorithm._replace(step=step if call is None else descriptions.remember(step, *call))


def announce(folder: Path | None, algorithm: Algorithm, rules: Mapping[str, Any]) -> None:
    """Warn if the rules of the stored run are not those of `algorithm`."""
    bound = base.hyper_parameters(algorithm)
    for name, value in rules.items():
        if bound[name] != value:
            warnings.warn(
                f"{folder} was begun by an earlier version, and continues by its old rule, {name}={value!r}; for "
                f"the corrected one, {name}={bound[name]!r}, start a run in another folder",
                UserWarning,
                stacklevel=4,
            )
