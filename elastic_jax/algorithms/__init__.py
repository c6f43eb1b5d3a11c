"""All variants, one file each, in four families.

`variants()` returns the registry that tests, tables and tools use. One line in a
family's `__init__.pyi` registers a variant, which is imported when it is first used.

Where only one variant per family is shown, it is the family's first variant.
"""

from __future__ import annotations

import importlib
import inspect
from types import ModuleType
from typing import TYPE_CHECKING

import lazy_loader

from elastic_jax._core import registry, usual_names
from elastic_jax.algorithms import asynchronous, decentralized, local, synchronous

if TYPE_CHECKING:  # every variant can be imported from here, whatever its family
    from elastic_jax.algorithms.asynchronous import *  # noqa: F403
    from elastic_jax.algorithms.decentralized import *  # noqa: F403
    from elastic_jax.algorithms.local import *  # noqa: F403
    from elastic_jax.algorithms.synchronous import *  # noqa: F403

FAMILIES = (synchronous, asynchronous, local, decentralized)

GROUP = "elastic_jax.algorithms"
"""The entry-point group in which installed packages register variants."""

if not TYPE_CHECKING:  # a type checker that sees `__getattr__` accepts any name
    __getattr__, _, _VARIANTS = lazy_loader.attach(
        __name__,
        submod_attrs={family.__name__.rpartition(".")[2]: registry.names(family.__name__) for family in FAMILIES},
    )
    __all__ = ["FAMILIES", "GROUP", "families", "spelled", "underlying", "variant", "variants", *_VARIANTS]

    def __dir__() -> list[str]:
        return __all__


def families() -> dict[str, dict[str, ModuleType]]:
    """Return {family: {variant: module}}, in the order of registration."""
    return {_bare_name(family): registry.modules(family.__name__) for family in FAMILIES}


def variants() -> dict[str, ModuleType]:
    """Return {variant: module} for all families."""
    return {name: module for members in families().values() for name, module in members.items()}


def variant(name: str) -> ModuleType:
    """Return the module of a variant by its name.

    For a preset, return a module whose `build` is the preset.

    Args:
        name: a variant or preset of this library, in any letter case. It can also be a
            variant that an installed package registers in the entry-point group
            "elastic_jax.algorithms", or your own module, such as "./my_sgd.py" or
            "my_package.my_sgd".

    Raises:
        ValueError: if the name is unknown (the message suggests the closest name), or
            if the module does not have `build`.
        FileNotFoundError: if the file does not exist.
    """
    from elastic_jax._core import arguments  # imports JAX, and names can be listed without it

    name = spelled(name)
    packages = _variant_packages()
    if name in packages:
        return importlib.import_module(f"{packages[name]}.{name}")

    entry_points = registry.installed(GROUP)
    if name not in entry_points and name in usual_names.presets():
        module = ModuleType(f"{usual_names.PACKAGE}.{name}")
        build = getattr(importlib.import_module(usual_names.PACKAGE), name)
        vars(module).update(build=build, __doc__=build.__doc__)
        return module

    if "." not in name:
        known = [*packages, *usual_names.presets(), *entry_points]
        if name not in known:
            registry.check_not_a_file("variant", name)
        arguments.one_of("algorithm", name, known, listed_by="elastic-jax list", compared=name.casefold())

    module = entry_points[name].load() if name in entry_points else registry.from_user(name)
    if not callable(getattr(module, "build", None)):
        raise ValueError(f"algorithm = {name!r} has no function `build(oracle, *, num_workers, ...)`; it must have one")
    first = next(iter(inspect.signature(module.build).parameters.values()), None)
    if first is not None and first.name != "oracle" and first.kind is first.KEYWORD_ONLY:
        raise ValueError(f"`build` of {name} takes no oracle; if it makes a problem, give it to `train --problem`")
    return module


def spelled(name: str) -> str:
    """Return the library's spelling of a name, or the name itself if it is unknown.

    For example, "DiLoCo" becomes "diloco", and "FedBuff" becomes "fedbuff_sgd".
    """
    if name in _variant_packages() or name in registry.installed(GROUP):
        return name
    return usual_names.resolved(name, _variant_packages()) or name


def underlying(name: str) -> str:
    """Return the name of the variant that a preset calls, or else `spelled(name)`."""
    name = spelled(name)
    preset = (
        None if name in _variant_packages() or name in registry.installed(GROUP) else usual_names.presets().get(name)
    )
    return name if preset is None else preset.variant


def _variant_packages() -> dict[str, str]:
    return {name: family.__name__ for family in FAMILIES for name in registry.names(family.__name__)}


def _bare_name(module: ModuleType) -> str:
    return module.__name__.rpartition(".")[2]
