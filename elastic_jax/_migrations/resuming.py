"""Compare a stored record, of any version, with the call that resumes its run.

Format 1 has only the private functions of the algorithm and its parts, and early records
of format 2 only the values that are bound in them. No call can be derived from these, so
the call is described in their terms.
"""

import inspect
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

from elastic_jax import base
from elastic_jax._core import descriptions
from elastic_jax._core.descriptions import as_record
from elastic_jax._io import assignments
from elastic_jax._methods import declarations
from elastic_jax._migrations import rules, spellings
from elastic_jax.base import Algorithm, Params
from elastic_jax.run._storage import comparison, run_records
from elastic_jax.run._storage.optimizer_trials import probe_optimizer
from elastic_jax.run._storage.run_records import SHOWN, Records, drop_entries, strip_entries, to_plain_data

_NOT_IN_FORMAT_1 = frozenset(
    (
        *("communication", "has_clock", "is_all_reduce", "all_reduce", "is_half_duplex", "group_size", "inner"),
        *("is_sparse", "num_recorded", "num_recorded_rounds", "extra_traffic", "extra_cost"),
    )
)
"""Fields of parts that records of format 1 do not have."""
_IN_FORMAT_1 = {"matmul_precision": None, "threefry_partitionable": True}
"""Settings that format 1 does not record; it was always written with these values."""


class Obstacles(NamedTuple):
    """The reasons why a call cannot resume a stored run."""

    differences: list[str]
    """The settings that differ, as 'path: old -> new'."""
    old_rules: dict[str, Any]
    """{argument: value} of corrected rules that the run has, and that the call must name."""


def obstacles(config: Mapping[str, Any], records: Records, run: Mapping[str, Any]) -> Obstacles:
    """Compare the content of a config.json with a call; `run` is `records.whole()`."""
    stored = config["run"]
    algorithm = records.algorithm
    if rules.has_no_intercept(stored) and rules.has_intercept(run) and records.config.get("prepare"):
        return Obstacles([], {"intercept": False})
    is_same_variant = stored.get("arguments", {}).get("variant", algorithm.name) == algorithm.name
    old_values = rules.begun_with(stored, declarations.of(algorithm).corrected) if is_same_variant else {}

    # The old values are compared as arguments, wherever the call has named them.
    flags = dict(records.config)
    named = [*old_values, *rules.CHANGED_DEFAULTS]
    for flag, names in {"set": named, "problem_set": ["intercept"] * rules.has_no_intercept(stored)}.items():
        if names and flag in flags:
            had = (stored.get("config") or {}).get(flag, ())
            flags[flag] = [text for text in flags[flag] if text in had or assignments.split(text)[0] not in names]
    is_guessed = rules.has_guessed_order(stored, algorithm, records.params, records.data)
    stored_values = old_values | ({"leaf_order": "forward"} if is_guessed else {})
    as_stored = records._replace(algorithm=rules.with_values(algorithm, stored_values), config=flags)

    differences = _differences(config, as_stored, as_stored.whole() if stored_values else {**run, "config": flags})
    if differences and "checksums" not in config:
        differences = min(
            differences, *(_differences(config, each, each.whole()) for each in _bare(as_stored)), key=len
        )
    return Obstacles(
        differences, {} if differences else rules.that_matter(old_values, algorithm, records.params, records.data)
    )


def _bare(records: Records) -> Iterator[Records]:
    """Yield the call as versions saw it that knew an algorithm only by its functions, which may be wrapped."""
    bare = records.algorithm._replace(variant=None, arguments=descriptions.Arguments())
    for algorithm in (bare._replace(asked=descriptions.Arguments()), bare):
        yield records._replace(algorithm=algorithm)


def _differences(config: Mapping[str, Any], records: Records, run: Mapping[str, Any]) -> list[str]:
    old, new = drop_entries(rules.with_effective_balancing(config["run"]), (rules.OLD_RULES,)), to_plain_data(run)
    is_format_1 = config.get("format", 1) == 1
    if "asked" in old:
        old, new = map(run_records.identifying_entries, (old, new))
    elif is_format_1:
        old, new = _in_format_1(
            _IN_FORMAT_1 | old, new | to_plain_data({"algorithm": format_1_record(records.algorithm)})
        )
    else:
        old, new = _without_calls(old, new, records)
    old, new = spellings.aligned(run_records.without_changeable(old), run_records.without_changeable(new))
    if not any(comparison.differences(old, new)):
        return []

    # An argument that was added since counts with its default, or with its old value if it corrects a rule.
    defaults: dict[str, Any] = {"config": records.config_defaults}
    if (default := _with_default_arguments(records.algorithm)) is not None:
        defaults |= (
            {"algorithm": format_1_record(default)}
            if is_format_1
            else {"arguments": run_records.of_algorithm(default, records.params)}
        )
    return list(comparison.differences(old, new, defaults=to_plain_data(defaults)))


def _with_default_arguments(algorithm: Algorithm) -> Algorithm | None:
    """Return the variant with its defaults and old rules; None if it has no `build` that takes these."""
    module = base.module_of(algorithm)
    build = getattr(module, "build", None)
    old_values = declarations.read(module).corrected
    try:
        return build(base.oracle_of(algorithm), num_workers=algorithm.num_workers, **old_values) if build else None
    except (TypeError, ValueError):
        return None


def format_1_record(algorithm: Algorithm) -> dict[str, Any]:
    """Return an algorithm's record in format 1, without the fields added since."""
    data: dict[str, Any] = strip_entries(descriptions.as_data(algorithm), _NOT_IN_FORMAT_1)
    bound = data["global_params"]
    if isinstance(bound, dict) and bound.pop("optimizer", None):  # `step` has it, too
        data["global_params"] = bound if len(bound) > 1 else bound["function"]
    return data


def _in_format_1(*runs: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return what format 1 compares: functions, and the names and intervals of metrics."""
    return [
        drop_entries(run, (*SHOWN, "asked"))
        | {
            "algorithm": run["algorithm"],
            "measures": {name: {"every": metric["every"]} for name, metric in run["metrics"].items()},
        }
        for run in runs
    ]


def _without_calls(old: Mapping[str, Any], new: Mapping[str, Any], records: Records) -> list[dict[str, Any]]:
    """Return what format 2 without "asked" compares: calls of parts, mixed with values from closures."""
    old_run, new_run = (drop_entries(run, (*SHOWN, "asked")) for run in (old, new))
    oracle = as_record(base.oracle_of(records.algorithm), partial(_hide_library_function, params=records.params))
    shared = _common_entries(old["arguments"], new["arguments"] | to_plain_data({"oracle": oracle}))
    names = run_records.names_in_build(records.algorithm)
    for run, whole, arguments in zip((old_run, new_run), (old, new), shared, strict=True):
        public = {name: value for name, value in whole["arguments"].items() if name in names or not names}
        run["arguments"] = public | arguments
        run["measures"] = {name: drop_entries(call, ("problem",)) for name, call in whole["measures"].items()}

    for name in old_run["measures"].keys() & new_run["measures"].keys():
        old_call = old_run["measures"][name]
        new_call = new_run["measures"][name]
        if old_call.get("part") == "metrics.metric" != new_call.get("part"):  # it had no constructor of its own yet
            old_run["measures"][name] = new_call | {"every": old_call["every"]}
    return [old_run, new_run]


def _hide_library_function(value: Any, *, params: Params) -> Any:
    """Describe a library function as {}, so that only its bound values are compared."""
    is_ours = inspect.isfunction(value) and value.__module__.partition(".")[0] == descriptions.LIBRARY
    return {} if is_ours else probe_optimizer(value, params=params)


def _common_entries(old: Any, new: Any) -> tuple[Any, Any]:
    """Return two records without the entries that only one of them has.

    Calls of parts and of users' functions keep all their entries.
    """
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return old, new
    is_call = "part" in old or "part" in new or "function" in new
    old_entries = dict(old) if is_call else {}
    new_entries = dict(new) if is_call else {}
    for name in old:
        if name in new:
            old_entries[name], new_entries[name] = _common_entries(old[name], new[name])
    return old_entries, new_entries
