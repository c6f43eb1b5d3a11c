"""Let a stored run continue with its old update rule after a variant is corrected.

The variant declares `CORRECTED = {argument: value that gives the old rule}`. A run
whose record lacks the argument was computed with the old rule. When the record is
written again, it lists the argument under "old_rules".
"""

import warnings
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import jax
from jax import Array

from elastic_jax import base
from elastic_jax._core import descriptions
from elastic_jax._methods import declarations
from elastic_jax.base import Algorithm, Params
from elastic_jax.run._storage import changes, run_folder, run_records


def load_legacy_arguments(folder: Path | None, algorithm: Algorithm) -> dict[str, Any]:
    """Return the arguments with which the run in `folder` must continue.

    The result is {} for a new run, and for a run with the current rules.
    """
    if folder is None:  # such a run may have a step without a module
        return {}
    corrected = declarations.of(algorithm).corrected
    record = run_folder.read_run_record(folder) if corrected else None
    if record is None or record.get("arguments", {}).get("variant", algorithm.name) != algorithm.name:
        return {}

    recorded_rules = record.get(run_records.OLD_RULES, {})
    arguments = {*record.get("arguments", {}), *record.get("asked", {}).get("arguments", {})}
    return {name: value for name, value in corrected.items() if name not in arguments or name in recorded_rules}


def legacy_algorithm(algorithm: Algorithm, rules: Mapping[str, Any]) -> Algorithm:
    """Return the algorithm with these arguments, wherever its functions have them bound."""
    if not rules or not isinstance(algorithm.step, partial):  # the stored run is then refused
        return algorithm
    functions = (algorithm.init, algorithm.step, algorithm.consistency_bound)
    memo = dict[int, Any]()
    init, step, bound = (_rebind(function, rules, memo) for function in functions)
    legacy = algorithm._replace(init=init, step=step, consistency_bound=bound)
    return legacy._replace(
        arguments=descriptions.Arguments(base.hyper_parameters(legacy)),
        asked=descriptions.Arguments({name: rules.get(name, old) for name, old in algorithm.asked.items()}),
    )


def _rebind(function: Any, rules: Mapping[str, Any], memo: dict[int, Any]) -> Any:
    """Rebind the arguments in `rules` in a `partial`, and in the functions bound to it.

    Any other value is returned unchanged. `memo` has the results by the id of
    `function`. An object that several functions share stays one object, because
    `base.hyper_parameters` would take a different object for a change by the user.
    """
    if not isinstance(function, partial):
        return function
    old = {name: value for name, value in function.keywords.items() if name != "oracle"}  # which is the user's
    new = {name: rules[name] if name in rules else _rebind(value, rules, memo) for name, value in old.items()}
    is_same = all(new[name] is old[name] for name in old)
    rebound = function if is_same else partial(function.func, *function.args, **{**function.keywords, **new})
    return memo.setdefault(id(function), rebound)


def warn_if_rules_differ(
    folder: Path | None, algorithm: Algorithm, rules: Mapping[str, Any], params: Params, data: Any
) -> None:
    """Warn if the stored run and `algorithm` have different rules.

    There is no warning if both rules give the same program.
    """
    bound = base.hyper_parameters(algorithm) | dict(algorithm.asked)
    for name, value in rules.items():
        if bound[name] != value and not _have_same_program(
            algorithm, legacy_algorithm(algorithm, {name: value}), params, data
        ):
            warnings.warn(
                f"{folder} was begun by an earlier version, and continues by its old rule, {name}={value!r}; for "
                f"the corrected one, {name}={bound[name]!r}, start a run in another folder",
                UserWarning,
                stacklevel=4,
            )


def _have_same_program(one: Algorithm, other: Algorithm, params: Params, data: Any) -> bool:
    def first_step(algorithm: Algorithm, key: Array, params: Params, data: Any) -> Any:
        return algorithm.step(key, algorithm.init(key, params), data)

    try:
        programs = {
            changes.operations_checksum(partial(first_step, algorithm), jax.random.key(0), params, data)
            for algorithm in (one, other)
        }
    except (TypeError, ValueError):  # such as the data of a loader, which cannot be traced
        return False
    return len(programs) == 1
