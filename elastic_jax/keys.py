"""Random keys that are several times as fast as JAX's own keys on a CPU.

They give the same random numbers, bit for bit.
"""

from __future__ import annotations

import jax
from jax import Array

from elastic_jax import _engine
from elastic_jax._core import platforms, tracing


def unrolled(key: Array, *, for_init: bool = False) -> Array:
    """Convert one or more keys to the form that is fast on a CPU.

    The converted keys give the same numbers as the originals. Keys that are split or
    folded from them are fast, too. They work with every function of `jax.random` except
    `poisson`. `run.run` keeps the original keys if a step or a metric rejects the
    converted keys.

    Keys are returned unchanged on an accelerator, if they belong to another generator,
    or if `jax_threefry_partitionable` or the engine is off.

    Args:
        key: key[...], the keys to convert.
        for_init: whether the program draws each array only once, as the initialisation
            of a model does. The program then compiles in about half the time, but
            `jax.random.randint` takes two to three times as long.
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
