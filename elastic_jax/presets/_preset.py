"""The decorator of presets."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from types import ModuleType
from typing import Any, TypeVar, cast

Preset = TypeVar("Preset", bound=Callable[..., Any])


def calls(variant: ModuleType, *, sets: tuple[str, ...] = ()) -> Callable[[Preset], Preset]:
    """Decorate a preset that passes `**more` on: its signature lists these arguments, for people and for commands.

    Args:
        variant: the module whose `build` it calls.
        sets: the arguments of `build` that the preset decides itself; to give one is a `TypeError`.
    """

    def decorate(preset: Preset) -> Preset:
        signature = inspect.signature(preset)
        of_build = inspect.signature(variant.build).parameters
        own = {name: each for name, each in signature.parameters.items() if each.kind is not each.VAR_KEYWORD}
        passed = {name: each for name, each in of_build.items() if name not in sets}
        first = {name: passed[name] for name in ("oracle", "num_workers")}
        listed = first | own | {name: each for name, each in passed.items() if name not in own}

        @functools.wraps(preset)
        def checked(*given: Any, **named: Any) -> Any:
            for name in named.keys() & sets:
                raise TypeError(
                    f"{name} = {named[name]!r} is given, but presets.{preset.__name__} decides it; leave it out, or "
                    f"call {variant.__name__.rpartition('.')[2]}.build"
                )
            return preset(*given, **named)

        vars(checked)["__signature__"] = signature.replace(parameters=list(listed.values()))
        return cast(Preset, checked)

    return decorate
