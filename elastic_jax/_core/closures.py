"""Read the settings of optax optimisers, which exist only in their functions' closures."""

import contextlib
import inspect
from collections.abc import Callable, Iterator, Mapping
from types import FunctionType
from typing import Any

import numpy as np


def transforms(optimizer: Any) -> list[dict[str, Any]]:
    """Return an optimiser's transformations in order, with their arguments as data.

    Arguments that have their default value are left out: `optax.adam(0.001)` gives
    [{"part": "scale_by_adam"}, {"part": "scale", "step_size": -0.001}].
    """
    parts: list[dict[str, Any]] = []
    for function in (optimizer.update, optimizer.init):  # most settings are in both
        for part in _describe_transforms(function):
            if not any(part.items() <= other.items() for other in parts):
                parts = [other for other in parts if not other.items() <= part.items()] + [part]
    return parts


def schedules(optimizer: Any) -> Iterator[Callable[..., Any]]:
    """Yield an optimiser's step-size schedules, also from `optax.inject_hyperparams`."""
    for function, captured in _walk_functions(optimizer.update, set()):
        if not str(function.__module__).startswith("optax."):  # a user's variables may mean anything
            continue
        injected = getattr(captured.get("sched_hps", {}).get("learning_rate"), "schedule_fn", None)
        if callable(schedule := captured.get("step_size_fn", injected)):
            yield schedule


def _describe_transforms(value: Any) -> Iterator[dict[str, Any]]:
    for function, captured in _walk_functions(value, set()):
        constructor = function.__globals__.get(function.__qualname__.partition(".")[0])
        settings = _scalar_settings(captured)
        if settings and inspect.isfunction(constructor):
            defaults = {name: argument.default for name, argument in inspect.signature(constructor).parameters.items()}
            default_settings = _scalar_settings(defaults)
            non_default = {name: item for name, item in settings.items() if default_settings.get(name) != item}
            yield {"part": constructor.__name__, **non_default}


def _walk_functions(value: Any, seen: set[Any]) -> Iterator[tuple[FunctionType, dict[str, Any]]]:
    """Yield all functions inside a value, each with the variables that it has captured."""
    if isinstance(value, Mapping):
        value = tuple(value.values())
    if isinstance(value, (tuple, list)):
        for item in value:
            yield from _walk_functions(item, seen)
    elif hasattr(value, "func") and hasattr(value, "keywords"):
        yield from _walk_functions((value.func, *value.args, *value.keywords.values()), seen)
    elif inspect.ismethod(value) and id(value.__self__) not in seen:  # such as those of optax.MultiSteps
        seen.add(id(value.__self__))
        yield from _walk_functions(getattr(value.__self__, "__dict__", {}), seen)
    elif inspect.isfunction(value) and value not in seen:
        seen.add(value)
        captured = dict(_captured_variables(value))
        yield value, captured
        yield from _walk_functions(captured, seen)


def _captured_variables(function: FunctionType) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each captured variable that has been assigned."""
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # an empty cell
            yield name, cell.cell_contents


def _scalar_settings(captured: Mapping[str, Any]) -> dict[str, Any]:
    """Return the captured numbers and strings, including any in nested dictionaries."""
    numbers: dict[str, Any] = {}
    for name, value in captured.items():
        if isinstance(value, Mapping):
            numbers |= _scalar_settings(value)
        elif isinstance(value, (bool, int, float, str)):
            numbers[name] = value
        elif isinstance(value, (np.ndarray, np.generic)) and value.ndim == 0:
            numbers[name] = value.item()
    return numbers
