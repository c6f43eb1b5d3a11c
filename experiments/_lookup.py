"""Find experiments by their names."""

import importlib
from types import ModuleType

from elastic_jax._core import arguments, registry


def names() -> list[str]:
    """Return the names that `elastic-jax reproduce` accepts."""
    return list(registry.names("experiments"))


def experiment(name: str) -> ModuleType:
    """Return the module of an experiment; for an unknown name, raise a `ValueError` that suggests the closest one."""
    return importlib.import_module(f"experiments.{arguments.one_of('experiment', name, names())}")
