"""Plans for the methods of stored runs."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from elastic_jax import algorithms, base
from elastic_jax._core import by_name, descriptions
from elastic_jax._methods import cuts
from elastic_jax.planning import _horizon, _methods, _simulation
from elastic_jax.planning._periods import SmallestPeriod, period_for
from elastic_jax.planning._rows import Row, plan

if TYPE_CHECKING:
    from elastic_jax.run import StoredRun

_WITHOUT_EFFECT = ("step_size", "optimizer", "optimizers", "compensation", "proximal", "is_lazy", "mean_over", "stages")
"""Name suffixes of the arguments that do not affect times.

A record may not give these arguments in full.
"""


def plan_run(stored: StoredRun, *, num_workers: int, bound: Mapping[str, Any] | None = None, **settings: Any) -> Row:
    """Predict the seconds of the method that a stored run has used.

    The run may come from `run.run` or from `elastic-jax train`.

    Args:
        stored: a run from `run.read`.
        num_workers: the number of workers n. It must equal the run's, since the steps
            to a loss depend on n.
        bound: arguments that replace the run's own.
        **settings: the other arguments of `plan`, except `periods`. `clock` and `link`
            replace the run's own.

    Raises:
        ValueError: the run has a different number of workers, its variant is not in
            this library, or one of its arguments is neither recorded nor in `bound`.
    """
    return plan_runs([stored], num_workers=num_workers, bound=bound, **settings)[0]


def plan_runs(
    runs: Sequence[StoredRun],
    *,
    num_workers: int,
    bound: Mapping[str, Any] | None = None,
    **settings: Any,
) -> list[Row]:
    """Return `plan_run` for each of several runs.

    Each argument in `bound` applies to the runs whose variants take it.
    """
    methods = [_recover_method(stored, num_workers, bound or {}, settings) for stored in runs]
    _methods.check_bound(bound or {}, [method for method, _ in methods])
    rows = []
    for method, replaced in methods:
        (row,) = plan([method.name], num_workers=num_workers, bound=method.bound, **settings)
        if replaced:
            remark = f"Its steps to a loss are those of the run, with the run's own {' and '.join(replaced)}."
            row = row._replace(remarks=(*row.remarks, remark))
        rows.append(row)
    return rows


def period_for_run(
    share: float, stored: StoredRun, *, num_workers: int, bound: Mapping[str, Any] | None = None, **settings: Any
) -> SmallestPeriod:
    """Call `period_for` with the variant and the arguments of a stored run.

    `stored`, `num_workers`, `bound` and `settings` are as in `plan_run`.
    """
    method, _ = _recover_method(stored, num_workers, bound or {}, settings)
    return period_for(share, method.name, num_workers=num_workers, bound=method.bound, **settings)


def _recover_method(
    stored: StoredRun, num_workers: int, bound: Mapping[str, Any], settings: Mapping[str, Any]
) -> tuple[_methods.Method, list[str]]:
    """Return the method of a run, and the names of its arguments that `bound` replaces."""
    flags = stored.config.get("config", {})
    recorded = stored.config.get("asked", {}).get("arguments", {})
    is_from_cli = isinstance(flags, dict) and {"algorithm", "set", "num_workers"} <= flags.keys()
    if not is_from_cli and not (isinstance(recorded, dict) and recorded.get("variant") in algorithms.variants()):
        raise ValueError(
            f"{stored.folder} does not say which variant of this library it has used; it must be a run of one, or of "
            "`elastic-jax train`"
        )
    run_workers = flags["num_workers"] if is_from_cli else stored.config["algorithm"]["num_workers"]
    if run_workers != num_workers:
        raise ValueError(f"{stored.folder} has {run_workers} workers; it must have {num_workers}, as planned")

    name = flags["algorithm"] if is_from_cli else recorded["variant"]
    method = _methods.Method(name, algorithms.variant(name).build, num_workers, {})
    overrides = {argument: value for argument, value in bound.items() if method.takes(argument)}
    unknown: list[str] = []
    if is_from_cli:  # a file of recorded times need not exist any more
        texts = [text for text in flags["set"] if text.partition("=")[0] not in (*_methods.REPLACED, *overrides)]
        arguments = by_name.assignments(texts, flag="--set", of=[method.build])
    else:
        arguments, unknown = _recorded_arguments(method, recorded, overrides)
    sends_opt_state = (arguments | overrides).get("opt_states_at_averaging") == "averaged"
    if sends_opt_state and "optimizer" in recorded.keys() - arguments.keys() - overrides.keys():
        unknown.append("optimizer")
    if unknown:
        raise ValueError(
            f"{stored.folder} does not record {', '.join(unknown)} of {name} readably; give each with --set, e.g. "
            f"--set {unknown[0]}=..."
        )

    replaced = [argument for argument, value in overrides.items() if _differs(argument, value, recorded)]
    return method._replace(bound=_adapt_to_model(arguments, settings.get("params")) | overrides), replaced


def _differs(name: str, value: Any, recorded: Mapping[str, Any]) -> bool:
    return name in recorded and not name.endswith(_WITHOUT_EFFECT) and descriptions.as_record(value) != recorded[name]


def _adapt_to_model(arguments: dict[str, Any], params: Any) -> dict[str, Any]:
    """Return the arguments without the run's clocks and the names of its layers.

    Another model does not have these layers.
    """
    arguments = {name: _remove_clock(value) for name, value in arguments.items() if not name.endswith("stages")}
    if not isinstance(arguments.get("leaf_delays", 0), int):  # only a delay of all leaves hides messages
        del arguments["leaf_delays"]
    if params is None and arguments.get("fragments") is not None:
        arguments["num_fragments"] = cuts.check(arguments.pop("fragments"), arguments.get("num_fragments", 1))[1]
    return arguments


def _remove_clock(part: Any) -> Any:
    return part if _horizon.constructor_arguments(part).get("clock") is None else _methods.with_clock(part, None)


def _recorded_arguments(
    method: _methods.Method, recorded: Mapping[str, Any], overrides: Mapping[str, Any]
) -> tuple[dict[str, Any], list[str]]:
    """Return the recorded arguments of `build`, and the names of the unreadable ones.

    Arguments in `overrides` are left out.
    """
    # an argument that today's records have is missing only if it was added later, and then had its default
    added = base.hyper_parameters(method.build(_simulation.oracle, num_workers=4)).keys() - recorded.keys()
    arguments: dict[str, Any] = {}
    unknown = []
    for name in inspect.signature(method.build).parameters:
        if not (name in (*_methods.REPLACED, *overrides, *added) or name.endswith(_WITHOUT_EFFECT)):
            try:
                arguments |= _parse_recorded_argument(name, recorded[name])
            except (KeyError, TypeError, ValueError):
                unknown.append(name)
    return arguments, unknown


def _parse_recorded_argument(name: str, value: Any) -> dict[str, Any]:
    """Return the arguments that one recorded argument stands for.

    The record is plain data, or a part such as {"part": "compressors.top_k", ...}.
    """
    if not isinstance(value, dict):
        return {name: value}
    if name == "schedule" and "rule" in value.get("init", {}):  # with a link, only what it has bound is recorded
        start = value["init"]
        value = {
            "part": start["rule"],
            "num_jobs": start["num_jobs"],
            "num_workers": value["num_workers"],
            "num_awaited": value["num_awaited"],
        }
    if name == "leaf_delays":
        return {name: value.get("delay")}
    if name == "fragments":  # their number is recorded, too
        return {}
    return by_name.assignments([f"{name}={_format_call(value)}"], flag="--set")


def _format_call(value: Any) -> str:
    """Return a recorded part as a call, such as "top_k(fraction=0.01)", without its clock."""
    if not isinstance(value, dict):
        return repr(value)
    arguments = ", ".join(
        f"{name}={_format_call(item)}" for name, item in value.items() if name not in ("part", "clock")
    )
    return f"{value['part'].rpartition('.')[2]}({arguments})"
