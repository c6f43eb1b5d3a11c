"""Choose the configuration with which a stored folder resumes after the set-up of its size has changed.

python -m experiments.parts.set_ups NAME SIZE       stores the current set-up; run it before you change one
"""

import json
import re
import sys
import warnings
from collections.abc import Iterator
from dataclasses import asdict, fields, is_dataclass
from pathlib import Path
from typing import Any, TypeVar

import experiments
from elastic_jax._migrations import experiments as migrations
from experiments.parts import settings

FORMERLY = "formerly"
"""Metadata key for a field that corrects a result. It holds the value used by folders that predate the field."""
FORMER_SMOKE = "former_smoke"
"""Metadata key for a field's earlier value at size smoke, with which existing smoke folders resume."""

Config = TypeVar("Config")
Values = dict[str, Any]
"""{field: its value in JSON}; nested fields have names such as "network.dataset"."""


def reconcile(path: Path, config: Config, size: str) -> tuple[Config, bool]:
    """Return the configuration with which the folder of this config.json resumes, and whether it gets more seeds.

    Raises:
        ValueError: the file is damaged, or its configuration matches neither this request nor an earlier version of it.
    """
    former = _former_values(config, size)
    former_json = json.loads(json.dumps(former))
    requested = _flatten(describe(config, size))
    defaults = _flatten(describe(type(config)(), size)) | former_json
    try:
        stored = _flatten(migrations.upgrade(json.loads(path.read_text(encoding="utf-8"))))
    except (ValueError, AttributeError) as error:
        raise ValueError(f"{path} is damaged ({error}); give another --run-dir") from error
    stored = {name: defaults.get(name) for name in requested} | stored
    if stored == requested:
        return config, False

    corrected = {name: value for name, value in former_json.items() if stored[name] == value != requested[name]}
    conflicts = _find_conflicts(stored, requested | corrected)

    # a value that was given by --set may since have become the size's own
    agreed = {
        name: field.value for name, field in settings.of(config).items() if stored.get(name) == requested.get(name)
    }
    for earlier in _earlier_set_ups(config, size):
        candidate = settings.with_values(earlier, agreed) if conflicts else earlier
        values = _flatten(describe(candidate, size))
        if candidate != config and not _find_conflicts(stored, values):
            warnings.warn(
                f"{path.parent} was started with an earlier set-up of size {size} and continues with it, see its "
                f"{path.name}; for the current set-up, give another --run-dir",
                stacklevel=3,
            )
            return candidate, stored != values

    if conflicts:
        differences = ", ".join(f"{name} = {stored.get(name)} there, {requested.get(name)} now" for name in conflicts)
        raise ValueError(f"{path.parent} holds a run with another configuration: {differences}; give another --run-dir")
    for name, value in corrected.items():
        warnings.warn(
            f"{path.parent} was started with {name} = {value!r} and continues with it; for the corrected "
            f"{name} = {requested[name]!r}, give another --run-dir",
            stacklevel=3,
        )
    return settings.with_values(config, {name: former[name] for name in corrected}), stored != requested | corrected


def describe(config: Any, size: str) -> Any:
    """Return a configuration as plain data, as it would be read back from its JSON file."""
    return json.loads(json.dumps({"size": size, **asdict(config)}))


def restored(like: Any, stored: Any) -> Any:
    """Convert the content of config.json to a configuration with the same dataclasses as `like`."""
    if isinstance(stored, list):
        return tuple(restored(None, item) for item in stored)
    if not isinstance(stored, dict) or not is_dataclass(like):
        return stored
    config_class: Any = type(like)
    values = {field.name: field.metadata[FORMERLY] for field in fields(like) if FORMERLY in field.metadata} | stored
    return config_class(**{name: restored(value, values[name]) for name, value in vars(like).items() if name in values})


def _earlier_set_ups(config: Any, size: str) -> Iterator[Any]:
    """Yield what the same request meant in earlier versions: each earlier set-up, with the `--set` changes applied."""
    name = type(config).__module__
    for stored in migrations.earlier_set_ups(name, size):
        changes = settings.differences(config, sys.modules[name].SIZES[size])
        yield settings.with_values(restored(config, stored), changes)


def _former_values(config: Any, size: str, prefix: str = "") -> dict[str, Any]:
    """Return {field: its former value}, from the metadata of all fields."""
    keys = (FORMERLY, FORMER_SMOKE) if size == "smoke" else (FORMERLY,)
    former: dict[str, Any] = {}
    for field in fields(config):
        for key in keys:
            if key in field.metadata:
                former[prefix + field.name] = field.metadata[key]
        value = getattr(config, field.name)
        if is_dataclass(value):
            former |= _former_values(value, size, f"{prefix}{field.name}.")
    return former


def _flatten(nested: dict[str, Any], prefix: str = "") -> Values:
    values: Values = {}
    for name, value in nested.items():
        values |= _flatten(value, f"{prefix}{name}.") if isinstance(value, dict) else {prefix + name: value}
    return values


def _find_conflicts(stored: Values, requested: Values) -> list[str]:
    """Return the fields that differ, except numbers of seeds that have grown."""
    seeds = (name for name in requested if re.fullmatch(r"(.*\.)?num_(network_|convex_)?seeds", name))
    grown = {name for name in seeds if (stored.get(name) or 0) < (requested[name] or 0)}
    return sorted(name for name in {*stored, *requested} - grown if stored.get(name) != requested.get(name))


if __name__ == "__main__":
    script = experiments.experiment(sys.argv[1])
    with migrations.SET_UPS.open("a", encoding="utf-8") as file:
        print(json.dumps([script.__name__, describe(script.SIZES[sys.argv[2]], sys.argv[2])]), file=file)
