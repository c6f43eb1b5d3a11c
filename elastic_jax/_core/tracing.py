"""Trace users' functions once for all programs, with JAX's own keys if they need them."""

import copy
import threading
from collections.abc import Callable
from functools import lru_cache, partial, wraps
from typing import Any, ParamSpec, Protocol, TypeVar

import jax

from elastic_jax._core import descriptions

Given = ParamSpec("Given")
Found = TypeVar("Found")

usual_keys: Any = jax.make_user_context(False)
"""Within `usual_keys(True)`, the library makes JAX's own keys instead of fast keys."""
counting: Any = jax.make_user_context(False)
"""Within `counting(True)`, an oracle marks its gradients, see `_engine.oracle_calls`."""
replaced_oracle: Any = jax.make_user_context(None)
"""Within `replaced_oracle(function)`, steps call this function instead of their oracle."""
_IN_USERS_MODEL = threading.RLock()


def call_alone(function: Callable[..., Found], *args: Any) -> Found:
    """Call a user's loss or measure while no other thread is in such a call.

    A function that is pure from outside may change an object while it runs, as
    `torch.func.functional_call` does. Threads then still compile at the same time.
    """
    with _IN_USERS_MODEL:
        return function(*args)


def or_usual_keys(function: Callable[Given, Found]) -> Callable[Given, Found]:
    """Decorate a function that passes fast keys to a user's code.

    If the call fails, it is repeated with JAX's own keys. So the function must not have
    side effects.
    """

    @wraps(function)
    def call(*args: Given.args, **keywords: Given.kwargs) -> Found:
        try:
            return function(*args, **keywords)
        except Exception as error:  # `jax.random.poisson` refuses them, and so does JAX if they meet other keys
            if usual_keys.value or isinstance(error, Warning):
                raise
        with usual_keys(True):  # an error with another cause comes again
            return function(*args, **keywords)

    return call


def with_new_identity(function: Any) -> Any:
    """Return a user's function as a new object with the same record.

    JAX caches traces by the identity of a function, but outside values that the
    function reads may have changed since it was traced. None and the library's own
    functions are returned unchanged.
    """
    if function is None or descriptions.is_ours(function):
        return function
    return copy.copy(function) if isinstance(function, partial | tuple) else _Wrapper(function)


class _Wrapper:
    def __init__(self, function: Callable[..., Any]) -> None:
        self.__wrapped__ = function
        self.__module__ = getattr(function, "__module__", "")
        self.__qualname__ = getattr(function, "__qualname__", type(function).__qualname__)

    def __call__(self, *args: Any, **keywords: Any) -> Any:
        return self.__wrapped__(*args, **keywords)


class HasStep(Protocol):
    """The part of an algorithm that is used here."""

    @property
    def step(self) -> Callable[..., Any]:
        """The function that takes a step."""


@lru_cache(maxsize=32)
def traced_once(algorithm: HasStep) -> Any:
    """Return `algorithm.step` under `jit`.

    It is traced only once, for all programs that contain it and for shape inference.
    """
    return jax.jit(algorithm.step, inline=True)
