"""Compare a current run record with an earlier one that has no entry "asked"."""

import inspect
from collections.abc import Mapping
from functools import partial
from typing import Any

from elastic_jax import base
from elastic_jax._core import descriptions
from elastic_jax._core.descriptions import as_record
from elastic_jax.base import Params
from elastic_jax.run._storage.optimizer_trials import probe_optimizer
from elastic_jax.run._storage.run_records import SHOWN, Records, drop_entries, names_in_build, to_plain_data


def comparable_records(
    old: Mapping[str, Any], new: Mapping[str, Any], number: int, records: Records
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the comparable parts of an old record and of a current record.

    The old record has the format `number`, and no entry "asked". Format 1 identifies
    the variant and its parts only by their functions (see `RENAMED`), and metrics by
    name and interval. Format 2 has the calls of parts and metrics, mixed with values
    that were bound in closures.
    """
    old_run, new_run = (drop_entries(run, (*SHOWN, "asked")) for run in (old, new))
    if number == 1:
        for run, whole in ((old_run, old), (new_run, new)):
            intervals = {name: {"every": metric["every"]} for name, metric in whole["metrics"].items()}
            run |= {"algorithm": whole["algorithm"], "measures": intervals}
        return old_run, new_run

    oracle = as_record(base.oracle_of(records.algorithm), partial(_hide_library_function, params=records.params))
    shared = _common_entries(old["arguments"], new["arguments"] | to_plain_data({"oracle": oracle}))
    names = names_in_build(records.algorithm)
    for run, whole, arguments in zip((old_run, new_run), (old, new), shared, strict=True):
        public = {name: value for name, value in whole["arguments"].items() if name in names or not names}
        run["arguments"] = public | arguments
        run["measures"] = {name: drop_entries(call, ("problem",)) for name, call in whole["measures"].items()}

    for name in old_run["measures"].keys() & new_run["measures"].keys():
        old_call = old_run["measures"][name]
        new_call = new_run["measures"][name]
        if old_call.get("part") == "metrics.metric" != new_call.get("part"):  # it had no constructor of its own yet
            old_run["measures"][name] = new_call | {"every": old_call["every"]}
    return old_run, new_run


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
