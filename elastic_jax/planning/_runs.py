"""Plans for the methods of stored runs."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from elastic_jax import algorithms, base
from elastic_jax._core import (
    by_name,
)
from elastic_jax.planning._rows import Row, _oracle, plan

if TYPE_CHECKING:
    from elastic_jax.run import StoredRun


def plan_run(stored: StoredRun, *, num_workers: int, bound: Mapping[str, Any] | None = None, **settings: Any) -> Row:
    """Predict the seconds of the method that a run has used, from `run.run` or `elastic-jax train`.

    Args:
        stored: of `run.read`.
        num_workers: n, which must be that of the run, since the steps to a loss depend on it.
        bound: arguments that replace those of the run.
        **settings: as in `plan`, without `periods`.

    Raises:
        ValueError: the run has another number of workers, is of a variant that is not in this library, or does not
            record one of its arguments, which `bound` must then contain.
    """
    flags, recorded = (stored.config.get(name, {}) for name in ("config", "arguments"))
    is_of_train = isinstance(flags, dict) and {"algorithm", "set", "num_workers"} <= flags.keys()
    if not is_of_train and not (isinstance(recorded, dict) and recorded.get("variant") in algorithms.variants()):
        raise ValueError(
            f"{stored.folder} does not say which variant of this library it has used; it must be a run of one, or of "
            "`elastic-jax train`"
        )
    found = flags["num_workers"] if is_of_train else stored.config["algorithm"]["num_workers"]
    if found != num_workers:
        raise ValueError(f"{stored.folder} has {found} workers; it must have {num_workers}, as planned")
    name = flags["algorithm"] if is_of_train else recorded["variant"]
    own = by_name.assignments(flags["set"], flag="--set") if is_of_train else _recorded_arguments(stored, bound or {})
    return plan([name], num_workers=num_workers, bound={**own, **(bound or {})}, **settings)[0]


_WITHOUT_EFFECT = frozenset(
    (
        *("oracle", "num_workers", "step_size", "optimizer", "outer_optimizer", "clock", "link"),
        *("staleness_compensation", "is_lazy", "own_optimizers", "server_optimizer", "proximal", "mean_over"),
    )
)
"""Arguments of a run that a plan replaces, or on which its times do not depend."""


def _recorded_arguments(stored: StoredRun, bound: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `build` that a run folder records, without those in `bound`."""
    recorded = stored.config["arguments"]
    schedule = recorded.get("schedule")
    if isinstance(schedule, dict) and "num_awaited" in schedule:  # which `build` has made from its own arguments
        recorded = {"num_awaited": schedule["num_awaited"], **recorded}
    own, unknown, build = {}, [], algorithms.variant(recorded["variant"]).build
    # an argument that today's records have is missing only if it was added later, and then had its default
    added = base.hyper_parameters(build(_oracle, num_workers=4)).keys() - recorded.keys()
    for name in inspect.signature(build).parameters:
        if name in _WITHOUT_EFFECT or name in bound or name in added:
            continue
        try:
            own[name] = _from_record(name, recorded[name])
        except (KeyError, TypeError, ValueError):
            unknown.append(name)
    if unknown:
        raise ValueError(
            f"{stored.folder} does not record {', '.join(unknown)} of {recorded['variant']} readably; "
            f"give each with --set, e.g. --set {unknown[0]}=..."
        )
    return own


def _from_record(name: str, value: Any) -> Any:
    """Return an argument from its record: plain data, or a part such as {"part": "compressors.top_k", ...}."""
    if not isinstance(value, dict):
        return value
    return by_name.assignments([f"{name}={_call(value)}"], flag="--set")[name]


def _call(value: Any) -> str:
    """Return a recorded part as a call, such as "top_k(fraction=0.01)"."""
    if not isinstance(value, dict):
        return repr(value)
    given = ", ".join(f"{name}={_call(item)}" for name, item in value.items() if name != "part")
    return f"{value['part'].rpartition('.')[2]}({given})"
