"""Upgrade the record of a run for its readers.

Format 1, which version 0.1 wrote, has only the functions of the algorithm and of the
metrics. Early records of format 2 have the values that are bound in them, but not the
entry "asked", with the calls that made them.
"""

import contextlib
from collections.abc import Mapping
from typing import Any

from elastic_jax import algorithms
from elastic_jax._core import closures
from elastic_jax._methods import declarations
from elastic_jax._metrics import weighting
from elastic_jax._migrations import rules

METRICS = {"_loss": "loss", "_objective": "objective", "_bits_sent": "total_bits", "_elapsed": "total_seconds"}
"""{function by which a record knows a metric: the metric's constructor}."""


def upgraded(run: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entry "run" of a config.json with what today's records have."""
    if "algorithm" not in run:  # a folder of an experiment's own has only settings
        return dict(run)
    record = {**run, "asked": run.get("asked") or _asked(run), "measures": _measures(run)}
    record.pop(rules.OLD_RULES, None)
    record["optimizers"] = _optimizers_of_flags(run) | run.get("optimizers", {})

    name = run.get("arguments", {}).get("variant")
    if name in algorithms._variant_packages():
        variant = algorithms.variant(name)
        old_values = rules.begun_with(run, declarations.read(variant).corrected)
        record["arguments"] = run["arguments"] | old_values
        record["asked"] = record["asked"] | {"arguments": record["asked"]["arguments"] | old_values}
        if (weights := weighting.declared_weights(variant, run["arguments"])) is not None:
            record.setdefault("objective_weights", weights.tolist())
    return record


def _asked(run: Mapping[str, Any]) -> dict[str, Any]:
    """Return what stands for the calls in a record without them."""
    if "arguments" not in run:
        return {"algorithm": run["algorithm"], "measures": run.get("metrics", {})}
    schedule = run["arguments"].get("schedule")
    has_count = isinstance(schedule, dict) and "num_awaited" in schedule  # `build` has made that schedule
    of_schedule = {"num_awaited": schedule["num_awaited"]} if has_count else {}
    return {"arguments": of_schedule | run["arguments"], "measures": run.get("measures", {})}


def _measures(run: Mapping[str, Any]) -> dict[str, Any]:
    """Return the calls of the metrics, also of those that are known only by their function."""
    measures = dict(run.get("measures", {}))
    for name, recorded in run.get("metrics", {}).items():
        measure = recorded.get("measure")
        function = measure.get("function", measure.get("per_step")) if isinstance(measure, dict) else measure
        call = measures.get(name, {})
        if str(function) in METRICS and call.get("part", "metrics.metric") == "metrics.metric":
            measures[name] = call | {"part": f"metrics.{METRICS[str(function)]}"}
    return measures


def _optimizers_of_flags(run: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entry "optimizers" of a command that has recorded only `--set`."""
    texts = [text for text in (run.get("config") or {}).get("set", []) if text.startswith("optimizer=")]
    if texts and "optimizers" not in run:
        from elastic_jax._core import by_name  # it imports all parts

        with contextlib.suppress(ValueError, TypeError):  # today's optax may not have this optimiser
            return {"optimizer": closures.transforms(by_name.assignments(texts, flag="--set")["optimizer"])}
    return {}
