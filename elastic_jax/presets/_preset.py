"""The decorator that ties a preset to the variant that it builds."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from types import ModuleType
from typing import Any, TypeVar, cast

Preset = TypeVar("Preset", bound=Callable[..., Any])


def calls(variant: ModuleType, *, sets: tuple[str, ...] = ()) -> Callable[[Preset], Preset]:
    """Decorate a preset that passes `**more` on to a variant's `build`.

    The decorated preset's signature lists the forwarded arguments, so that readers and
    the command line can see them.

    Args:
        variant: the module whose `build` the preset calls.
        sets: the arguments of `build` that the preset sets itself. Passing any of them
            raises a `TypeError`.
    """

    def decorate(preset: Preset) -> Preset:
        signature = inspect.signature(preset)
        build_parameters = inspect.signature(variant.build).parameters
        leading = {name: build_parameters[name] for name in ("oracle", "num_workers")}
        explicit = {
            name: parameter
            for name, parameter in signature.parameters.items()
            if parameter.kind is not parameter.VAR_KEYWORD
        }
        forwarded = {
            name: parameter for name, parameter in build_parameters.items() if name not in sets and name not in explicit
        }
        parameters = leading | explicit | forwarded

        @functools.wraps(preset)
        def check_and_build(*args: Any, **kwargs: Any) -> Any:
            for name in kwargs.keys() & sets:
                raise TypeError(
                    f"{name} = {kwargs[name]!r} is given, but presets.{preset.__name__} decides it; leave it out, or "
                    f"call {variant.__name__.rpartition('.')[2]}.build"
                )
            return preset(*args, **kwargs)

        vars(check_and_build)["__signature__"] = signature.replace(parameters=list(parameters.values()))
        return cast(Preset, check_and_build)

    return decorate
