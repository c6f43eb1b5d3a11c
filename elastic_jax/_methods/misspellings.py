"""Find names in a variant's declarations that the variant does not have.

Such a name would switch a check off. It breaks a law in `elastic-jax check`, and a run
warns of it.
"""

from __future__ import annotations

import difflib
import inspect
import sys
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any
from weakref import WeakSet

from elastic_jax import base
from elastic_jax._methods import roles
from elastic_jax.base import Algorithm
from elastic_jax.invariants import Invariant
from elastic_jax.routes._route import Route, arguments_of

FIELD = "field of its state"
ARGUMENT = "argument"
KEYWORD = "argument of `build`"

Uses = Iterator[tuple[str, str, Any]]
"""Triples of a declaration, the kind of name that it needs, and the name."""

_WARNED: WeakSet[Any] = WeakSet()


def find(algorithm: Algorithm, state: Any = None) -> list[str]:
    """Return a sentence for each mistake in the declarations of an algorithm's module.

    `state` is a state or its class, and defaults to the module's `State`. Fields are
    not looked up if there is neither.
    """
    module = sys.modules.get(algorithm.variant or "")
    if module is None:
        return []
    state = getattr(module, "State", None) if state is None else state
    parameters = inspect.signature(module.build).parameters if callable(getattr(module, "build", None)) else None
    known: dict[str, Collection[str]] = {ARGUMENT: [*arguments_of(algorithm), *algorithm.asked, *(parameters or ())]}
    if state is not None:
        attributes = [name for name in dir(state) if not hasattr(tuple, name)]
        known[FIELD] = [*getattr(state, "_fields", ()), *getattr(state, "__annotations__", ()), *attributes]
    if parameters is not None and all(each.kind is not each.VAR_KEYWORD for each in parameters.values()):
        known[KEYWORD] = list(parameters)

    mistakes = list(_misnamed_declarations(module, algorithm.name))
    for declaration, kind, name in _uses(module, state):
        if kind in known and name not in known[kind]:
            close = difflib.get_close_matches(str(name), known[kind], 1)
            hint = f"; did you mean `{close[0]}`?" if close else "."
            mistakes.append(f"{declaration} names `{name}`, but {algorithm.name} has no such {kind}{hint}")
    return list(dict.fromkeys(mistakes))


def warn(algorithm: Algorithm, state: Any = None) -> None:
    """Warn of the mistakes that `find` returns, once for each algorithm."""
    if (mistakes := find(algorithm, state)) and algorithm.step not in _WARNED:
        _WARNED.add(algorithm.step)
        warnings.warn(f"{' '.join(mistakes)} Checks that need this are switched off.", UserWarning, stacklevel=1)


def entries(declared: Any) -> tuple[Any, ...]:
    """Return the entries of a declaration that is a sequence, a single entry or None."""
    if declared is None:
        return ()
    return tuple(declared) if isinstance(declared, tuple | list | set | frozenset) else (declared,)


def _uses(module: Any, state: Any) -> Uses:
    """Yield all names of fields and arguments in a module's declarations."""

    def declared(name: str) -> Any:
        return getattr(module, name, None)

    if isinstance(route := declared("ROUTE"), Route):
        yield from _uses_of_route(f"ROUTE = {route}", route, state)
    for entry in entries(declared("INVARIANTS")):
        if isinstance(entry, Route):
            yield from _uses_of_route(f"`{entry}` in INVARIANTS", entry, state)
        elif isinstance(entry, Invariant):
            where = f"`{entry.kind}` in INVARIANTS"
            yield from ((where, FIELD, name) for name in entry.fields.values() if name)
            yield from ((where, ARGUMENT, name) for name in entry.arguments.values() if name)

    for declaration in ("BY_LAYERS", "IN_A_ROW", "LIGHTER_BY"):
        yield from ((declaration, ARGUMENT, name) for name in entries(declared(declaration)))
    if isinstance(adaptive := declared("ADAPTIVE"), Mapping):
        yield from (("ADAPTIVE", ARGUMENT, name) for name in adaptive.values())
    yield from (("ADDED", FIELD, name) for name in _keys([declared("ADDED")]))
    for declaration in ("SGD_LIMIT", "CORRECTED", "EXACT"):
        yield from ((declaration, KEYWORD, name) for name in _keys(entries(declared(declaration))))
    for pair in entries(declared("COOPERATIVE")):
        yield from (("COOPERATIVE", KEYWORD, name) for name in _keys(entries(pair)))


def _uses_of_route(where: str, route: Route, state: Any) -> Uses:
    for role in route.fields + route.optional:
        name = route.names.get(role, role)
        # a route of another variant spells out the usual names, which may be optional, or found by an annotation
        if name != role or (role in route.fields and roles.by_mark(state, role) is None):
            yield where, FIELD, name
    _, *parameters = inspect.signature(route.flow).parameters.values()
    required = (each for each in parameters if each.default is each.empty and each.kind is not each.VAR_KEYWORD)
    yield from ((where, ARGUMENT, parameter.name) for parameter in required)


def _keys(values: Iterable[Any]) -> list[str]:
    return [key for value in values if isinstance(value, Mapping) for key in value]


def _has_entry(*kinds: type) -> Callable[[Any], bool]:
    return lambda value: any(isinstance(entry, kinds) for entry in entries(value))


_IS_VALUE_OF: Mapping[str, Callable[[Any], bool]] = {
    "ROUTE": _has_entry(Route),
    "INVARIANTS": _has_entry(Invariant, Route),
    "SGD_LIMIT": _has_entry(Mapping),
    "EXACT": _has_entry(Mapping),
    "COOPERATIVE": _has_entry(tuple, list),
}
"""{declaration that adds a check: whether a value could be meant for it}.

The other declarations excuse a variant from a check, so a law fails without them.
"""


def _misnamed_declarations(module: Any, variant: str) -> Iterator[str]:
    """Describe each declaration whose own name is misspelt, or whose route is none."""
    names = vars(module)
    for name, value in list(names.items()):
        if not name.isupper() or name.startswith("_") or name in _IS_VALUE_OF:
            continue
        for meant in difflib.get_close_matches(name, _IS_VALUE_OF.keys() - names.keys(), 1, cutoff=0.8):
            if _IS_VALUE_OF[meant](value):
                yield f"{variant} sets `{name}`, which is not a declaration; did you mean `{meant}`?"
    if not isinstance(route := names.get("ROUTE"), Route | None):
        yield f"ROUTE = {route!r} of {variant} is not a route, such as routes.local."
    adaptive = names.get("ADAPTIVE")
    for name in adaptive if isinstance(adaptive, Mapping) else entries(adaptive):
        if name not in base.Info._fields:
            yield f"ADAPTIVE of {variant} names `{name}`, but `Info` has no such field."
