"""Switch the engine on or off, and disable tricks that the installed JAX cannot do.

Each trick asks `is_on` while it is traced. JAX caches the programs of the two settings
separately.
"""

import functools
import os
import warnings
from contextlib import AbstractContextManager
from typing import Any

import jax

from elastic_jax._engine import jax_internals

VARIABLE = "ELASTIC_JAX_ENGINE"
_VALUES = dict.fromkeys(("", "1", "on", "true", "yes"), True) | dict.fromkeys(("0", "off", "false", "no"), False)
_chosen: Any = jax.make_user_context(None)
NEEDS = {
    "checks of the loss": ("dce_jaxpr",),
    "fast convolutions": ("eval_jaxpr",),
    "fast keys": ("define_prng_impl",),
    "prefetching of rows": ("dce_jaxpr", "eval_jaxpr"),
    "pruning": ("dce_jaxpr", "eval_jaxpr"),
}
"""{trick: the functions of `jax_internals` that it calls}."""


@functools.cache
def is_available(trick: str) -> bool:
    """Return whether the installed JAX has all that a trick `NEEDS`; if not, warn once."""
    try:
        for name in NEEDS[trick]:
            jax_internals.find(name)
    except NotImplementedError as error:
        warnings.warn(f"{error}, so elastic_jax continues without {trick}", RuntimeWarning, stacklevel=2)
        return False
    return True


def is_on() -> bool:
    """Return whether the engine's tricks are used.

    The innermost `switched` decides, or else the environment variable.
    """
    return _is_on_by_default() if _chosen.value is None else bool(_chosen.value)


def switched(is_wanted: bool | None) -> AbstractContextManager[None]:
    """Return a context in which the engine is on or off in this thread.

    None keeps the current setting.
    """
    is_wanted = is_on() if is_wanted is None else is_wanted
    return _chosen(None if is_wanted and _is_on_by_default() else is_wanted)


def _is_on_by_default() -> bool:
    text = os.environ.get(VARIABLE, "")
    if (value := _VALUES.get(text.strip().lower())) is None:
        raise ValueError(f"{VARIABLE} = {text!r} cannot be read; it must be 0 or 1")
    return value
