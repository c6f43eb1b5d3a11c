"""The state before step 0, which is the same in `run.run` and in `as_optax`."""

import jax
from jax import Array

from elastic_jax import base
from elastic_jax._core.opt_states import reseed_states
from elastic_jax.base import Algorithm, Params, PyTree

INIT = 2**31 - 1
"""The step number from which the key of `init` is derived; no step has it."""


def init_key(key: Array) -> Array:
    """Return the key of `init`. With two keys, it comes from the schedule's key."""
    return base.step_key(key[0] if key.ndim else key, INIT)


def first_state(algorithm: Algorithm, key: Array, key_of_init: Array, params: Params) -> PyTree:
    """Return the state before step 0 of a run with this key[] or key[2]."""
    state = algorithm.init(key_of_init, params)
    return with_sample_keys(state, key[1]) if key.ndim else state


def with_sample_keys(state: PyTree, key: Array) -> PyTree:
    """Return the state with its optimisers' keys derived from the samples' key.

    The state's own keys still come from the schedule's key.
    """
    parts, treedef = jax.tree.flatten(state, is_leaf=lambda part: part is not state)
    return jax.tree.unflatten(treedef, [part if hasattr(part, "dtype") else reseed_states(part, key) for part in parts])
