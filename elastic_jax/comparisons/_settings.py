"""Settings of stored runs as short text."""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

from elastic_jax._reports import abridged

_OF_DATA = ("problem", "data", "target", "prepare", "drop", "regression", "num_workers", "x64")
"""First words of the settings that can explain why two runs have different data."""
_OF_VARIANT = ("num_workers", "step_size", "clock", "link")
"""Flags that mean the same as the variant's argument of that name."""


def of_runs(configs: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, str]]:
    """Return the `settings` of each run, by its name.

    If no setting explains why two runs have different data, as with an edited file or
    another `--root`, the runs also get the setting "data checksum".
    """
    found = {name: settings(config) for name, config in configs.items()}
    checksums = {
        name: f"{zlib.crc32(repr(config['data']).encode()):08x}"
        for name, config in configs.items()
        if isinstance(config.get("data"), list)  # that of a loader is not recorded
    }
    causes = {
        name: {key: text for key, text in found[name].items() if text and key.partition(" ")[0] in _OF_DATA}
        for name in checksums
    }
    pairs = itertools.combinations(checksums, 2)
    if any(causes[one] == causes[other] and checksums[one] != checksums[other] for one, other in pairs):
        for name, checksum in checksums.items():
            found[name]["data checksum"] = checksum
    return found


def settings(config: Mapping[str, Any]) -> dict[str, str]:
    """Return a run's flags of `train`, or the arguments of its variant and its problem."""
    flags = dict(config.get("config") or {})
    if config.get("x64"):
        flags["x64"] = True
    call = _problem_call(config)
    if "algorithm" in flags:
        of_variant, of_problem = (
            dict(text.partition("=")[::2] for text in flags.pop(flag, [])) for flag in ("set", "problem_set")
        )
        if call.get("intercept"):  # on a prepared table, this takes no flag
            of_problem["intercept"] = True
        flags |= {name: ",".join(sorted(map(str, value))) for name, value in flags.items() if isinstance(value, list)}
        taken = flags.keys() - _OF_VARIANT
        flags |= {f"set {name}" if name in taken else name: text for name, text in of_variant.items()}
        flags |= {f"problem {name}": text for name, text in of_problem.items()}
    else:
        flags |= config.get("arguments", {})
        if "part" in call:
            flags.setdefault("problem", str(call.pop("part")).removeprefix("problems.").removesuffix(".build"))
            flags |= {
                f"problem {name}": str(tuple(value)) if name == "widths" else value
                for name, value in call.items()
                if name not in ("num_workers", "mesh")
            }
        for name, parts in config.get("optimizers", {}).items():
            if not isinstance(flags.get("step_size"), float):
                texts = [_as_text(part) or "" for part in parts if not _is_rate(part)]
                flags[name] = " ".join(text.removeprefix("scale_by_").removesuffix("()") for text in texts)
    return {name: text for name, value in flags.items() if (text := _as_text(value)) is not None}


def _problem_call(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the recorded call of the problem's `build`; {} if there is none."""
    oracle = config.get("asked", {}).get("arguments", {}).get("oracle")
    return dict(oracle) if isinstance(oracle, Mapping) else {}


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
