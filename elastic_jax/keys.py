"""Random keys from which a CPU draws the same numbers as from JAX's, bit for bit, but several times as fast."""

from __future__ import annotations

from typing import Any

import jax
from jax import Array

from elastic_jax import _engine
from elastic_jax._core import platforms, tracing


def unrolled(key: Array, *, for_init: bool = False) -> Array:
    """Return the same key or keys in the form that is fast on a CPU.

    Keys split or folded from them have the same form, and they give the same numbers as the original. They work with
    every function of `jax.random` but `poisson`; `run.run` keeps the original if a step or a metric refuses them. Keys
    on an accelerator, keys of other generators, and all keys if `jax_threefry_partitionable` or the engine is off
    are returned unchanged.

    Args:
        key: key[...].
        for_init: whether the program draws each array only once, as the initialisation of a model does. Then it
            compiles in about half the time, but `jax.random.randint` takes two to three times as long.
    """
    is_partitionable = jax.config.jax_threefry_partitionable  # type: ignore[attr-defined]  # defined at run time
    is_wanted = _engine.is_on() and platforms.is_cpu() and not tracing.usual_keys.value
    if (
        is_wanted
        and is_partitionable
        and jax.random.key_impl(key) == "threefry2x32"
        and _engine.is_available("fast keys")
    ):
        generator = _engine.threefry.UNROLLED_FOR_INIT if for_init else _engine.threefry.UNROLLED
        return jax.random.wrap_key_data(jax.random.key_data(key), impl=generator)
    return key


def __getattr__(name: str) -> Any:
    """Return a constant of the generator, which is defined when it is first needed."""
    if name in ("DTYPES", "KEY_PARITY", "ROTATIONS", "UNROLLED", "UNROLLED_FOR_INIT"):
        return getattr(_engine.threefry, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
