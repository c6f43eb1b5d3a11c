"""Settings of stored runs as short text."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

from elastic_jax._core import by_name, closures
from elastic_jax._reports import abridged


def settings(config: Mapping[str, Any]) -> dict[str, str]:
    """Return a run's flags of `elastic-jax train`, or the arguments of its variant."""
    flags = dict(config.get("config") or {})
    if "algorithm" in flags:
        texts = [*flags.pop("set", []), *(f"problem {text}" for text in flags.pop("problem_set", []))]
        flags |= dict(text.partition("=")[::2] for text in texts)
    else:
        flags |= config.get("arguments", {})
        for name, parts in config.get("optimizers", {}).items():
            if not isinstance(flags.get("step_size"), float):
                texts = [_as_text(part) or "" for part in parts if not _is_rate(part)]
                flags[name] = " ".join(text.removeprefix("scale_by_").removesuffix("()") for text in texts)
    return {name: text for name, value in flags.items() if (text := _as_text(value)) is not None}


def step_size(config: Mapping[str, Any]) -> str:
    """Return a run's step size, or the learning rate inside its optimiser.

    The result is "" if the run records neither.
    """
    arguments = config.get("arguments") or config.get("algorithm", {}).get("consistency_bound") or {}
    flags = config.get("config") or {}
    recorded = arguments.get("step_size", flags.get("step_size"))
    if isinstance(recorded, (int, float)):
        return f"{recorded:g}"
    parts = config.get("optimizers", {}).get("optimizer")
    texts = [text for text in flags.get("set", []) if text.startswith("optimizer=")]
    if parts is None and texts:  # an earlier version has recorded only the flag
        with contextlib.suppress(ValueError, TypeError):  # today's optax may not have this optimiser
            parts = closures.transforms(by_name.assignments(texts, flag="--set")["optimizer"])

    full_text = ", ".join(dict.fromkeys(_describe_rates(parts or [])))
    schedules = [part for part in parts or [] if part["part"].endswith("schedule") and "init_value" in part]
    if not schedules:
        return full_text
    largest = max(part.get(name, 0) for part in schedules for name in ("init_value", "end_value"))
    return abridged.with_short_form(
        full_text, ", ".join([f"{largest:g}", *dict.fromkeys(map(_schedule_kind, schedules))])
    )


def _schedule_kind(schedule: Mapping[str, Any]) -> str:
    if schedule.get("end_value", 0) > schedule["init_value"]:
        return "warm-up"
    return "linear" if schedule.get("power") == 1 else str(schedule["part"]).partition("_")[0]


def _is_rate(part: Mapping[str, Any]) -> bool:
    return part["part"] in ("scale", "scale_by_learning_rate") or part["part"].endswith("schedule")


def _describe_rates(parts: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return schedules and factors of the updates; factors of 1 only set their sign."""
    schedules = [
        f"{part['value']:g}" if part["part"] == "constant_schedule" else _as_text(part) or ""
        for part in parts
        if part["part"].endswith("schedule")
    ]
    factors = [abs(part["step_size"]) for part in parts if part["part"] == "scale" and abs(part["step_size"]) != 1]
    rates = [part["learning_rate"] for part in parts if "learning_rate" in part]
    return schedules or [f"{factor:g}" for factor in factors or rates]


def _as_text(value: Any) -> str | None:
    """Return a setting as short text; None for arrays, functions and other long values."""
    if isinstance(value, Mapping):
        if "part" not in value:
            return None
        parts = {name: _as_text(item) for name, item in value.items() if name != "part"}
        listed = ", ".join(f"{name}={text}" for name, text in parts.items() if text)
        return f"{str(value['part']).rpartition('.')[2]}({listed})"
    if isinstance(value, list):
        return None
    return "" if value is None else str(value)
