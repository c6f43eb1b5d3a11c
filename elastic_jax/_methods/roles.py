"""Find a variant's fields and parts by their roles, whatever the variant calls them.

Checks and routes read fields and parts this way. A role has the name that the library's
own variants use. For example, the field that is annotated `Unmixed` has the role
`local_params`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import jax

from elastic_jax import base

MARKS: Mapping[str, tuple[Any, ...]] = {
    "history": (base.Late, base.LateLeaves),
    "snapshots": (base.Late, base.Downloaded),
    "older_params": (base.Predicted,),
    "local_params": (base.Unmixed,),
    "read_params": (base.Begun,),
    "anchor_params": (base.Anchored,),
    "auxiliary_params": (base.Anchored,),
    "memories": (base.Unsent,),
    "writes": (base.Unseen,),
    "received_params": (base.Undelivered,),
    "stand_ins": (base.Substituted,),
    "pushed_params": (base.Pushed,),
}
"""{role of a field: the annotations that give it this role}."""


class ByRole:
    """A wrapper of a state whose fields are read by their roles.

    A role that has no field reads as (). A name that is not a role reads the field of
    that name.
    """

    def __init__(self, state: Any, fields: Mapping[str, str | None]) -> None:
        """`fields` is {role: name of the field, or None}."""
        self.whole_state = state
        self.field_names = fields

    def __getattr__(self, role: str) -> Any:
        """Return the field with this role."""
        name = self.field_names.get(role, role)
        return () if name is None else getattr(self.whole_state, name)


def field_name(state: Any, role: str) -> str:
    """Return the name of the field that `getattr(state, role)` reads."""
    return (state.field_names.get(role) or role) if isinstance(state, ByRole) else role


def marked(state: Any, *marks: Any) -> list[str]:
    """Return the names of the fields that have any of these annotations.

    `state` may be a state or its class.
    """
    kind = state if isinstance(state, type) else type(state)
    texts = set(map(base.mark, marks))
    return [name for name in getattr(kind, "_fields", ()) if base.marks(kind, name) & texts]


def by_mark(state: Any, role: str) -> str | None:
    """Return the field whose annotation gives it this role; None unless it is unique."""
    names = marked(state, *MARKS.get(role, ()))
    if len(names) > 1 and not isinstance(state, type):
        names = [name for name in names if has_arrays(state, name)]
    return names[0] if len(names) == 1 else None


def has_arrays(state: Any, name: str | None) -> bool:
    """Return whether a state has this field, and the field is not empty."""
    return name is not None and bool(jax.tree.leaves(getattr(state, name, ())))


def parts(arguments: Mapping[str, Any], kind: type | tuple[type, ...]) -> list[Any]:
    """Return the arguments that are parts of this type, each once."""
    return list({id(value): value for value in arguments.values() if isinstance(value, kind)}.values())


def part(arguments: Mapping[str, Any], kind: type | tuple[type, ...]) -> Any:
    """Return the argument that is a part of this type; None unless it is unique."""
    found = parts(arguments, kind)
    return found[0] if len(found) == 1 else None
