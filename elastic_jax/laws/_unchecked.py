"""List what the laws have not checked of a variant that passes them."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterable, Iterator

from elastic_jax import base
from elastic_jax._methods import declarations, roles
from elastic_jax.laws._declarations import COVERAGES
from elastic_jax.laws._plan import Plan
from elastic_jax.laws.cases import Case
from elastic_jax.routes._route import Route

Held = Collection[tuple[str, str]]
"""The pairs (name of a law, name of a case) in which the law has held."""


def describe(plan: Plan, held: Held) -> list[str]:
    """Return a phrase for each thing that the laws of a plan have left unchecked."""
    tried = [case for case in plan if any(name == case.name for _, name in held)]
    stepped = [case for case in plan if ("global step", case.name) in held]  # neither limits nor extra optimisers
    laws = {law for law, _ in held}
    default = next(iter(plan))
    return [
        *_of_updates(default, tried, laws),
        *_of_views(stepped, held),
        *_of_declarations(default, tried, held),
        _of_arguments(default, stepped),
        *(["the size of the state"] if "bytes" not in laws else []),
        *(["cost (--at-scale)"] if not any(law.__name__ == "law_cost" for law in plan[default]) else []),
        *(["traffic (--on-mesh)"] if not any(law.__name__ == "law_traffic" for law in plan[default]) else []),
    ]


def _of_updates(default: Case, tried: list[Case], laws: set[str]) -> Iterator[str]:
    if "gradients" not in laws:
        yield "where gradients are computed"
    if "updates" not in laws:
        yield "how gradients become updates"
    kinds = {getattr(each, "kind", None) for each in _tested_invariants(tried)}
    has_optimizer = "optimizer" in default.invariants.arguments or any(not case.is_plain for case in tried)
    if "carried_states" in kinds and "optimizer_states" not in kinds:
        yield "what the optimiser gets as its gradient"
    elif has_optimizer and "optimizer_states" not in kinds:
        yield "the optimiser's state, and so momentum and schedules (declare `invariants.optimizer_states`)"
    if "sgd limit" not in laws:
        yield "a limit of synchronous SGD (`SGD_LIMIT`)"
    yield from (f"how `{name}` is updated" for name in roles.marked(default.state_shapes, base.Learnt))
    if any(COVERAGES[case].has_unchecked_shift for case in tried if case in COVERAGES):
        yield "what the step reports as `shift`"


def _of_views(stepped: list[Case], held: Held) -> Iterator[str]:
    routes = {case: declarations.route_of(case.build(), case.state_shapes) for case in stepped}
    without_route = [case for case in stepped if isinstance(routes[case], str)]
    if len(without_route) == len(stepped):
        yield "which updates a view misses (`ROUTE`)"
    elif without_route:
        causes = _quote(name for case in without_route for name in case.arguments) or "the defaults"
        yield f"which updates a view misses with {causes}"
    if all(law != "consistency" for law, _ in held):
        yield "a bound on the distance (`consistency_bound`)"


def _of_declarations(default: Case, tried: list[Case], held: Held) -> Iterator[str]:
    """Yield the declarations that no case has tested."""
    if default.declarations.invariants is None:
        yield declarations.NO_INVARIANTS
    tested = _tested_invariants(tried)
    by_laws = {
        "own_grads": True,  # it only switches a law off
        "rounds": any(law == "period" for law, _ in held),
        "compressed_updates": any(("updates", case.name) in held and case.loses_mass for case in tried),
    }
    tested += [default.invariants.first(kind) for kind, is_tested in by_laws.items() if is_tested]
    declared = default.declarations.valid_invariants
    untested = [str(entry) if isinstance(entry, Route) else entry.kind for entry in declared if entry not in tested]
    if untested:
        yield f"{_quote(untested)} of `INVARIANTS`"
    if default.declarations.exact:
        yield "`EXACT` (elastic-jax prove)"


def _of_arguments(default: Case, stepped: list[Case]) -> str:
    """Name the arguments of `build` that have the same value in all these cases."""
    _, *parameters = inspect.signature(default.module.build).parameters.values()
    varied = {"step_size", "own_optimizers"}.union(*(case.arguments for case in stepped))
    names = [each.name for each in parameters if each.name not in varied and each.kind is not each.VAR_KEYWORD]
    return f"other values of {_quote(['num_workers', *names])}"


def _tested_invariants(tried: list[Case]) -> list[object]:
    return [entry for case in tried if case in COVERAGES for entry in COVERAGES[case].declared]


def _quote(names: Iterable[str]) -> str:
    *others, last = [f"`{name}`" for name in dict.fromkeys(names)] or [""]
    return f"{', '.join(others)} and {last}" if others else last
