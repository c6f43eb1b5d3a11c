"""Find the reasons why a variant's views differ from the global parameters.

The reasons determine which statements apply: a statement applies to the variants that
have exactly the statement's reasons.

Views are computed from the algorithm's state. So anything that makes views differ from
x_t is a field of the state, and the field's type names the reason. See
`elastic_jax.base`.
"""

from __future__ import annotations

import functools
from typing import Any

import jax
import jax.numpy as jnp

from elastic_jax import base
from elastic_jax._core import arrays
from elastic_jax.base import Algorithm, Params

LATE, CORRECTED, UNSENT, UNSEEN = map(base.mark, (base.Late, base.Corrected, base.Unsent, base.Unseen))
LATE_LEAVES, PREDICTED = map(base.mark, (base.LateLeaves, base.Predicted))
UNDELIVERED, SUBSTITUTED = map(base.mark, (base.Undelivered, base.Substituted))
UNMIXED, BEGUN, ANCHORED = map(base.mark, (base.Unmixed, base.Begun, base.Anchored))
DOWNLOADED, PUSHED = map(base.mark, (base.Downloaded, base.Pushed))

OF_OWN_PARAMS = frozenset({UNMIXED, ANCHORED, UNSENT, BEGUN})
"""The reasons that can occur together if a view is a worker's own parameters."""

USUAL = ("params", "opt_state", "opt_states")
"""Fields that never need a mark: the parameters that all workers read, and
optimiser states.
"""


@functools.cache
def find_reasons(algorithm: Algorithm) -> frozenset[str]:
    """Return the reasons why views differ from x_t; empty if they never differ.

    The function looks only at shapes, and computes nothing.
    """
    return with_params(algorithm, jnp.zeros(7))


def with_params(algorithm: Algorithm, params: Params) -> frozenset[str]:
    """Return the same as `find_reasons`, for parameters of any structure.

    If no field of a `State` is marked, any field outside `USUAL` that grows with the
    parameters may be a reason. The result then contains the names of these fields,
    which match no statement.
    """
    state = _state_shapes(algorithm, params)
    names = getattr(state, "_fields", ())
    marks = {name: base.marks(type(state), name) for name in names}
    if any(base.mark(base.NotInViews) in field_marks or field_marks & base.REASONS for field_marks in marks.values()):
        return frozenset().union(*(marks[name] & base.REASONS for name in names if _has_floats(getattr(state, name))))

    larger = _state_shapes(algorithm, jax.tree.map(_grow_last_axis, params))
    return frozenset(
        name for name in names if name not in USUAL and _sizes(getattr(state, name)) != _sizes(getattr(larger, name))
    )


def missing_marks_hint(reasons: frozenset[str]) -> str | None:
    """Return advice to mark fields if some reasons are field names, else None."""
    if not (names := reasons - base.REASONS):
        return None
    return (
        f"views may differ from x_t because of {', '.join(sorted(names))} in State: mark each field that makes them "
        "differ with the reason, for example Late[...], or one as NotInViews[...] if none does (docs/declarations.md)"
    )


def _state_shapes(algorithm: Algorithm, params: Params) -> Any:
    return jax.eval_shape(algorithm.init, jax.random.key(0), params)


def _grow_last_axis(leaf: Any) -> jax.ShapeDtypeStruct:
    """Return the shape of a leaf with one more element along its last axis."""
    shape = jnp.shape(leaf)
    return jax.ShapeDtypeStruct((*shape[:-1], (shape[-1] if shape else 1) + 1), leaf.dtype)


def _sizes(value: Any) -> list[int]:
    return [leaf.size for leaf in jax.tree.leaves(value)]


def _has_floats(value: Any) -> bool:
    return any(arrays.has_float_dtype(leaf) for leaf in jax.tree.leaves(value))
