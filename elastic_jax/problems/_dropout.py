"""Run a user's flax module with its dropout on or off.

A module says which mode it is in by an argument such as `train`, or it leaves that to its
`nn.Dropout` layers. Both ways work here.
"""

import inspect
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from flax import linen as nn

IN_TRAINING = {"train": True, "training": True, "is_training": True, "deterministic": False}
"""The usual arguments of a module's `__call__`, with their values in training."""


@contextmanager
def mode(module: nn.Module, *, is_training: bool, is_random: bool) -> Iterator[dict[str, Any]]:
    """Yield the keywords for a call of `module`. Unless `is_random`, its `nn.Dropout` layers do nothing."""
    accepted = inspect.signature(module.__call__).parameters
    with nullcontext() if is_random else nn.intercept_methods(_without_dropout):
        yield {name: value == is_training for name, value in IN_TRAINING.items() if name in accepted}


def _without_dropout(function: Any, args: Any, keywords: Any, context: Any) -> Any:
    if isinstance(context.module, nn.Dropout) and context.method_name == "__call__":
        return args[0] if args else keywords["inputs"]
    return function(*args, **keywords)
