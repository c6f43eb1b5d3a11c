"""Random keys from which a CPU draws the same numbers as from JAX's, bit for bit, but several times as fast.

JAX's generator is Threefry-2x32 (Salmon, Moraes, Dror, Shaw, Parallel Random Numbers: As Easy as 1, 2, 3, SC 2011).
On a CPU JAX runs its twenty rounds as a loop, which the compiler neither fuses nor vectorises. So small draws cost tens
of microseconds, and so does folding data into many keys. Here the rounds are unrolled, as JAX itself does on
accelerators, so that a draw is one fused kernel.
"""

from __future__ import annotations

import jax
from jax import Array

from elastic_jax import _engine
from elastic_jax._core import tracing
from elastic_jax._engine.threefry import UNROLLED, UNROLLED_FOR_INIT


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
    is_counted = jax.config.jax_threefry_partitionable  # type: ignore[attr-defined]  # configuration has it at run time
    is_wanted = _engine.is_on() and jax.default_backend() == "cpu" and not tracing.usual_keys.value
    if is_wanted and is_counted and jax.random.key_impl(key) == "threefry2x32":
        return jax.random.wrap_key_data(jax.random.key_data(key), impl=UNROLLED_FOR_INIT if for_init else UNROLLED)
    return key
