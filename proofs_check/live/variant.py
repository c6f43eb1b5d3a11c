"""Read what a variant declares, so that its checks can be chosen.

The declarations are the variant's arguments, the fields of its state, its route, its
invariants and its bound.
"""

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import jax
import numpy as np

from elastic_jax import base, compressors, invariants, stacked
from elastic_jax._core import precision
from elastic_jax._methods import declarations, master_weights, roles, view_gaps
from elastic_jax._methods.declared_invariants import DeclaredInvariants
from elastic_jax._methods.membership import Membership
from elastic_jax.base import Algorithm, Constants, Params
from elastic_jax.compressors import Compressor
from elastic_jax.invariants import Invariant, Views
from elastic_jax.routes._following import locate_fields
from elastic_jax.routes._route import Route
from proofs_check import cases
from proofs_check.live import entries
from proofs_check.live.rounding import RoundingFields

NEVER_ENDING = 10**9
"""A staleness, in steps, that tells pathwise bounds from bounds on average.

It is so large that a bound covers it only if the bound holds for every schedule.
"""

IN_EXPECTATION = "the compressor is a contraction in expectation only"
"""The reason for skipping checks of single steps with a random compressor."""


class Variant:
    """The properties of an algorithm that determine its checks."""

    def __init__(self, algorithm: Algorithm, params: Params, *, all_entries: bool = False) -> None:
        """Read the algorithm's declared arguments and the shapes of its state.

        With `all_entries`, even a large model is compared in full.
        """
        if master_weights.are_needed(algorithm, params):
            algorithm, params = master_weights.kept(algorithm, params), precision.widened(params)
        self.is_sampled = not all_entries and entries.is_sampled(params)
        self.algorithm = algorithm
        self.params = params
        self.module = base.module_of(algorithm)
        self.declared = {**algorithm.arguments, **cases.declared(algorithm)}
        self.state = jax.eval_shape(algorithm.init, jax.random.key(0), params)
        self.reasons = view_gaps.with_params(algorithm, params)
        self.declarations = declarations.read(self.module)
        self.invariants = DeclaredInvariants(algorithm, self.declared)

        step_size = self.declared.get("step_size")
        is_sgd = isinstance(step_size, float)
        self.not_sgd = "" if is_sgd else "the optimiser is not SGD with a constant step size"
        # α or its schedule; 0 with another optimiser
        self.step_size: Any = step_size if is_sgd or callable(step_size) else 0

        self.route: Any = declarations.route_of(algorithm, self.state)
        self.no_route = self.route if isinstance(self.route, str) else ""

        self.views = self._find_views()
        self.roles = self.roles_in(self.views)

    def roles_in(self, invariant: Invariant | None) -> dict[str, str | None]:
        """Return {role: the field with that role, or None}.

        Fields are found by their annotation or type, unless `invariant` names them.
        """
        found = {role: roles.by_mark(self.state, role) for role in roles.MARKS}
        names = getattr(self.state, "_fields", ())
        found["membership"] = next((name for name in names if isinstance(getattr(self.state, name), Membership)), None)
        return found | dict(invariant.fields if invariant else {})

    def has(self, role: str) -> bool:
        """Return whether the field that has this role in the view check holds arrays."""
        return roles.has_arrays(self.state, self.roles.get(role))

    def fields(self, *wanted: str) -> list[str]:
        """Return the fields that hold arrays and have one of the `wanted` roles.

        A field also counts if it has the annotation of such a role.
        """
        marks = [mark for role in wanted for mark in roles.MARKS.get(role, ())]
        names = dict.fromkeys([*map(self.roles.get, wanted), *roles.marked(self.state, *marks)])
        return [name for name in names if name and roles.has_arrays(self.state, name)]

    def is_stacked(self, name: str) -> bool:
        """Return whether a field like the parameters has leading axes."""
        return bool(jax.tree.leaves(getattr(self.state, name))[0].ndim > np.ndim(jax.tree.leaves(self.params)[0]))

    def part(self, kind: Any) -> Any:
        """Return the argument that is a part of this type; None unless it is unique."""
        return roles.part(self.declared, kind)

    @property
    def can_be_lighter(self) -> bool:
        """True if an argument listed in the variant's `LIGHTER_BY` is set."""
        return any(self.declared.get(name) is not None for name in self.declarations.lighter_by)

    @property
    def row_weights(self) -> tuple[float, ...] | None:
        """Each worker's weight in x, if the invariant of the views declares one."""
        if self.views is None or "weights" not in self.views.arguments:
            return None
        return self.invariants.argument(self.views, "weights") or (1.0,) * self.algorithm.num_workers

    @property
    def steps_in_a_row(self) -> Any:
        """The value of the argument that `IN_A_ROW` names, or 1 if there is none.

        It is a single number, or one number for each worker.
        """
        return self.declared.get(self.declarations.in_a_row or "", 1)

    @property
    def sizes(self) -> RoundingFields:
        """The fields that determine rounding errors."""
        estimates = (each.fields["estimates"] for each in self.invariants.entries if each.kind == "near_estimates")
        stored = self.fields(
            "received_params", "history", "older_params", "local_params", "lost_params", "pushed_params"
        )
        kept = [*stored, *filter(None, estimates), *sorted(self.reasons - base.REASONS)]
        sent = self.fields("memories", "writes", "pendings", "messages", "stand_ins")
        memories = sum(self._num_rows("memories"))
        return RoundingFields(tuple(kept), tuple(sent), sum(self._terms_of_sums()), memories)

    def _num_rows(self, *wanted: str) -> list[int]:
        return [stacked.num_rows(getattr(self.state, name)) for name in self.fields(*wanted) if self.is_stacked(name)]

    def _terms_of_sums(self) -> Iterator[int]:
        yield from self._num_rows("pendings", "local_params", "pushed_params")
        yield from (num_rows**2 for num_rows in self._num_rows("writes"))
        for name in self.fields("messages"):
            num_slots, n = jax.tree.leaves(getattr(self.state, name))[0].shape[:2]
            yield num_slots**2 * n  # (1/n) Σ over slots and senders

    def _find_views(self) -> Views | None:
        """Return the invariant that says how the views are checked.

        It comes from `INVARIANTS`, or else from the route, or else from the
        annotations.
        """
        if declared := next((each for each in self.invariants.entries if isinstance(each, Views)), None):
            return declared

        route = self.declarations.route  # also with an option that it does not cover
        if isinstance(route, Route):
            route = locate_fields(route, self.state)
        if isinstance(route, Route) and route.views is not None:
            marked = {role: name for role, name in route.names.items() if role in roles.MARKS}
            named = {
                role: route.names.get(name, name if hasattr(self.state, name) else None) if name else None
                for role, name in route.views.fields.items()
            }
            return replace(route.views, fields=marked | named)

        if self.reasons <= {view_gaps.CORRECTED}:
            return invariants.at_x()
        if self.reasons == {view_gaps.UNSENT}:
            return invariants.unsent()
        is_own = view_gaps.UNMIXED in self.reasons and self.reasons <= view_gaps.OF_OWN_PARAMS
        return invariants.own_params() if is_own else None


def fraction_lost(compressor: Compressor | None, params: Params) -> tuple[float, str]:
    """Return γ, the largest fraction of a squared norm that the compressor loses.

    The second result says why γ does not hold for every single message, or is "".
    """
    lost = 0.0 if compressor is None else compressors.residual_fraction(compressor, params)
    if lost is None:
        return math.inf, "the compressor is not a contraction"
    return lost, "" if compressor is None or compressor.is_pathwise else IN_EXPECTATION


def promised(variant: Variant) -> float | str:
    """Return the variant's pathwise bound on ‖x - v‖² for M = 1, or why it has none."""
    if not all(compressor.is_pathwise for compressor in roles.parts(variant.declared, Compressor)):
        return IN_EXPECTATION
    if averaged := cases.averages_over(variant.algorithm, NEVER_ENDING):
        return f"the bound is an average over `{averaged[0]}`; EC:E2 has one for a single schedule"
    bound_of = variant.algorithm.consistency_bound
    small, large = (bound_of(Constants(grad_second_moment=moment), variant.params) for moment in (1.0, 4.0))
    if small is None or large is None:
        return "the variant does not have a bound that depends on M alone"
    if not math.isclose(4 * small, large, rel_tol=1e-9):
        return "the bound is not proportional to M²"
    return float(small)


def longest_distance(variant: Variant, num_steps: int) -> float:
    """Return the largest ‖x - v‖ / (α M) in `num_steps` steps without communication.

    A stale view misses at most all moves of x. A worker with its own parameters can
    also move in the opposite direction.
    """
    only_misses = variant.reasons <= {view_gaps.LATE, view_gaps.LATE_LEAVES, view_gaps.UNSENT, view_gaps.UNSEEN}
    factor = 1 if only_misses else max(1, 2 * (1 - 1 / variant.algorithm.num_workers))
    return float(factor * (num_steps - 1) * np.max(variant.steps_in_a_row))


def is_out_of_reach(variant: Variant, num_steps: int) -> bool:
    """Return whether no run of this length could exceed the variant's pathwise bound."""
    bound = None if variant.not_sgd else promised(variant)
    if not isinstance(bound, float) or bound == 0:
        return False
    return bool(bound**0.5 >= variant.step_size * longest_distance(variant, num_steps) * (1 - 1e-9))
