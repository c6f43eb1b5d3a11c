"""Read and validate the declarations of a variant's module, such as `ROUTE`.

No other code reads these attributes. docs/declarations.md says what each one means.

A misspelt name would switch a check off. It therefore breaks a law in
`elastic-jax check`. A run with checks is refused; one without does not depend on it.
"""

from __future__ import annotations

import difflib
import inspect
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from elastic_jax import base
from elastic_jax._core import arguments
from elastic_jax._methods import roles
from elastic_jax.base import Algorithm
from elastic_jax.invariants import Invariant
from elastic_jax.routes._following import arguments_of, fit
from elastic_jax.routes._route import Route

NO_ROUTE = "the variant does not declare a route"
NO_INVARIANTS = "memories, corrections, periods and limits of the method (declare `INVARIANTS`)"
"""What is not checked of a module without that declaration."""
SCHEDULED = ("workers", "staleness", "elapsed", "weights", "bits_sent")
"""The fields of `Info` that describe the schedule."""

FIELD = "field of its state"
ARGUMENT = "argument"
KEYWORD = "argument of `build`"

Uses = Iterator[tuple[str, str, Any]]
"""Triples of a declaration, the kind of name that it needs, and the name."""


@dataclass(frozen=True)
class Declarations:
    """The declarations of a module. Each field has the name of one, in lower case."""

    sgd_limit: Mapping[str, Any] | None
    route: Route | str
    """The route, or the reason why there is none."""
    invariants: tuple[Any, ...] | None
    """None if the module has no `INVARIANTS`."""
    cooperative: tuple[Any, ...]
    exact: tuple[Mapping[str, Any], ...]
    adaptive: Mapping[str, str | None]
    """{field of `Info`: the argument that makes it adaptive, or None if it always is}."""
    bits_beside: int
    by_layers: str | None
    in_a_row: str | None
    restless: str | None
    lighter_by: tuple[str, ...]
    corrected: Mapping[str, Any]
    added: Mapping[str, Callable[[Any], Any]]
    objective_weights: Callable[..., Any] | None

    @property
    def valid_invariants(self) -> list[Invariant | Route]:
        """The entries of `INVARIANTS` that are invariants or equations."""
        return [entry for entry in self.invariants or () if isinstance(entry, Invariant | Route)]

    def check_invariants(self, variant: str) -> None:
        """Raise a `TypeError` if an entry of `INVARIANTS` is not valid."""
        for entry in self.invariants or ():
            if not isinstance(entry, Invariant | Route):
                raise TypeError(
                    f"INVARIANTS of {variant} has {entry!r}; each entry must be the result of a function of "
                    "`elastic_jax.invariants`, such as invariants.own_params(), or equations made by `routes.route`"
                )

    def adaptive_fields(self, given: Mapping[str, Any]) -> tuple[str, ...]:
        """Return the fields of `Info` that depend on the gradients, with these arguments.

        Raises:
            ValueError: such a field is not one of `SCHEDULED`.
        """
        names = [name for name, cause in self.adaptive.items() if cause is None or given.get(cause) is not None]
        return tuple(arguments.one_of("ADAPTIVE", name, SCHEDULED) for name in names)


def read(module: Any) -> Declarations:
    """Return the declarations of a variant's module. None declares nothing.

    All are optional, and a single entry may stand for a sequence of one.
    """

    def declared(name: str, default: Any = None) -> Any:
        return getattr(module, name, default)

    route = declared("ROUTE")
    if not isinstance(route, Route):
        route = NO_ROUTE if route is None else f"ROUTE = {route!r} is not a route, such as routes.local"
    invariants = declared("INVARIANTS")
    adaptive = declared("ADAPTIVE")
    return Declarations(
        sgd_limit=declared("SGD_LIMIT"),
        route=route,
        invariants=None if invariants is None else _entries(invariants),
        cooperative=_entries(declared("COOPERATIVE")),
        exact=_entries(declared("EXACT")),
        adaptive=adaptive if isinstance(adaptive, Mapping) else dict.fromkeys(_entries(adaptive)),
        bits_beside=declared("BITS_BESIDE", 0),
        by_layers=declared("BY_LAYERS"),
        in_a_row=declared("IN_A_ROW"),
        restless=declared("RESTLESS"),
        lighter_by=_entries(declared("LIGHTER_BY")),
        corrected=declared("CORRECTED", {}),
        added=declared("ADDED", {}),
        objective_weights=declared("objective_weights"),
    )


def of(algorithm: Algorithm) -> Declarations:
    """Return the declarations of the variant that has built an algorithm."""
    return read(base.module_of(algorithm))


def route_of(algorithm: Algorithm, state: Any = None) -> Route | str:
    """Return the route that covers an algorithm, or the reason why there is none.

    `state` defaults to the `State` class of the algorithm's module.
    """
    route = of(algorithm).route
    if isinstance(route, str):
        return route
    return fit(route, algorithm, state or getattr(base.module_of(algorithm), "State", None))


def find_mistakes(algorithm: Algorithm, state: Any = None) -> list[str]:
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
    for declaration, kind, name in _uses(read(module), state):
        if kind in known and name not in known[kind]:
            close = difflib.get_close_matches(str(name), known[kind], 1)
            hint = f"; did you mean `{close[0]}`?" if close else "."
            mistakes.append(f"{declaration} names `{name}`, but {algorithm.name} has no such {kind}{hint}")
    return list(dict.fromkeys(mistakes))


def refuse_mistakes(algorithm: Algorithm, state: Any = None) -> None:
    """Raise a `ValueError` with the mistakes that `find_mistakes` returns."""
    if mistakes := find_mistakes(algorithm, state):
        raise ValueError(f"{' '.join(mistakes)} The checks that need this cannot be made.")


def _entries(declared: Any) -> tuple[Any, ...]:
    """Return the entries of a declaration that is a sequence, a single entry or None."""
    if declared is None:
        return ()
    return tuple(declared) if isinstance(declared, tuple | list | set | frozenset) else (declared,)


def _uses(declared: Declarations, state: Any) -> Uses:
    """Yield all names of fields and arguments in the declarations."""
    if isinstance(declared.route, Route):
        yield from _uses_of_route(f"ROUTE = {declared.route}", declared.route, state)
    for entry in declared.valid_invariants:
        if isinstance(entry, Route):
            yield from _uses_of_route(f"`{entry}` in INVARIANTS", entry, state)
        else:
            where = f"`{entry.kind}` in INVARIANTS"
            yield from ((where, FIELD, name) for name in entry.fields.values() if name)
            yield from ((where, ARGUMENT, name) for name in entry.arguments.values() if name)

    uses = {
        "BY_LAYERS": (ARGUMENT, _entries(declared.by_layers)),
        "IN_A_ROW": (ARGUMENT, _entries(declared.in_a_row)),
        "LIGHTER_BY": (ARGUMENT, declared.lighter_by),
        "ADAPTIVE": (ARGUMENT, [cause for cause in declared.adaptive.values() if cause is not None]),
        "ADDED": (FIELD, _keys([declared.added])),
        "SGD_LIMIT": (KEYWORD, _keys(_entries(declared.sgd_limit))),
        "CORRECTED": (KEYWORD, _keys(_entries(declared.corrected))),
        "EXACT": (KEYWORD, _keys(declared.exact)),
        "COOPERATIVE": (KEYWORD, _keys(entry for pair in declared.cooperative for entry in _entries(pair))),
    }
    for declaration, (kind, names) in uses.items():
        yield from ((declaration, kind, name) for name in names)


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
    return lambda value: any(isinstance(entry, kinds) for entry in _entries(value))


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
    for name in read(module).adaptive:
        if name not in base.Info._fields:
            yield f"ADAPTIVE of {variant} names `{name}`, but `Info` has no such field."
