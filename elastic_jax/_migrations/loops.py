"""States of `as_optax` and `checked` that flax or orbax have saved with 0.5.0 or 0.6.0.

Since then, the state of a half-precision model has become float32, and checked states
have gained records.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax.base import PyTree

RENAMED = {"finite_x_and_the_views_are_finite": "finite_x__the_views_and_the_state_are_finite"}
"""{label of a check in a saved state: its label now}."""
_SAME_ARGUMENTS = "the template must come from a tx with the same arguments and parameters"


def upgraded(saved: PyTree, template: PyTree) -> PyTree:
    """Restore a state that an earlier version has saved.

    The method's state and the checks' records are kept. Checks that are new begin with the next step.

    Args:
        saved: the checkpoint as nested dicts and lists of arrays, from
            `flax.serialization.msgpack_restore`, or from orbax's `restore` without a target.
        template: what was saved, as this version makes it before the first step: the
            `opt_state`, or a tree that contains it, such as a `TrainState`.

    Returns:
        A tree with the structure, dtypes and shardings of `template`.

    Raises:
        ValueError: `saved` comes from another model, or from a `tx` with other arguments.
    """
    arrays = {_names(path): leaf for path, leaf in jax.tree.leaves_with_path(saved)}
    is_checked = any("observed" in names for names in arrays)

    def restore(path: Any, fresh: Any) -> Any:
        names = _names(path)
        if names not in arrays and "observed" in names and is_checked:
            return fresh
        array = arrays.pop(names, None)
        if names[-2:] == ("records", "places") and np.shape(array) != np.shape(fresh):
            return fresh  # it is ordered by the checks, and only words a violation
        if array is None or np.shape(array) != np.shape(fresh):
            found = "is missing" if array is None else f"has the shape {np.shape(array)}, and not {np.shape(fresh)}"
            raise ValueError(f"{'.'.join(names)} {found} in the saved state; {_SAME_ARGUMENTS}")
        if not isinstance(fresh, jax.Array):
            return array
        return jax.device_put(jnp.asarray(array, fresh.dtype), fresh.sharding if fresh.committed else None)

    state = jax.tree.map_with_path(restore, template)
    if arrays:
        raise ValueError(f"the template has no place for {'.'.join(next(iter(arrays)))}; {_SAME_ARGUMENTS}")
    return state


def _names(path: Any) -> tuple[str, ...]:
    """Return a path as texts, since both libraries turn fields and indices into keys."""
    names = (jax.tree_util.keystr((key,), simple=True) for key in path)
    return tuple(RENAMED.get(name, name) for name in names)
