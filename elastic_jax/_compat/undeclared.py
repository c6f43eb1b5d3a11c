"""Infer the invariants of a variant that does not declare `INVARIANTS`.

Such a variant keeps the checks that version 0.4 chose by the names of its fields and
arguments.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from elastic_jax import barriers, base, crashes, deadlines, invariants, mixings, reads, schedules, shares, topologies
from elastic_jax._core import descriptions
from elastic_jax._methods import roles, view_gaps
from elastic_jax.compressors import Compressor
from elastic_jax.invariants import Invariant, Views

Guesses = Iterator[tuple[str, Invariant]]
"""Pairs of a name and the invariant that is inferred from it."""

_OF_ROUNDS = {
    "first": "first_exchange",
    "first_in_group": "first_group_exchange",
    "warmup": "warmup_steps",
    **{name: name for name in ("group_size", "fragments", "num_fragments", "overlap", "merge")},
}


def infer_invariants(state: Any, reasons: frozenset[str], arguments: Mapping[str, Any], route: Any) -> list[Invariant]:
    """Return the invariants that the names suggest, each marked with its source name.

    Args:
        state: the shapes of the variant's state.
        reasons: why the variant's views differ from x_t, from `view_gaps`.
        arguments: {name: value} of the variant's arguments.
        route: the variant's `ROUTE`, or the reason why it has none.
    """
    fields = {name for name in getattr(state, "_fields", ()) if roles.has_arrays(state, name)}
    guesses = [*_of_state(state, reasons, fields, arguments), *_of_arguments(state, reasons, arguments, route)]
    name, views = next(_of_views(state, reasons, fields, arguments), ("", None))
    of_route = getattr(route, "views", None)
    # a route names the same check without a guess, but does not know of further fields next to the workers' own
    if views is not None and (of_route is None or of_route.kind != views.kind or views.kind == "own_params"):
        guesses.append((name, views))
    return [replace(invariant, inferred_from=name) for name, invariant in guesses]


def _of_views(state: Any, reasons: frozenset[str], fields: set[str], arguments: Mapping[str, Any]) -> Guesses:
    """Yield the view checks that annotations alone do not determine; the first counts."""

    def views(kind: str, *names: str) -> Views:
        return Views(kind, {name: name if hasattr(state, name) else None for name in names})

    if reasons == {view_gaps.LATE} and "history" in fields:
        yield "history", views("ring", "history")
    if reasons - {view_gaps.PREDICTED} == {view_gaps.LATE_LEAVES} and "leaf_delays" in arguments:
        yield "leaf_delays", views("late_leaves")
    is_on_schedule = hasattr(state, "schedule_state") and roles.part(arguments, schedules.Schedule)
    if is_on_schedule and (reasons <= {view_gaps.LATE} or reasons == {view_gaps.DOWNLOADED}):
        yield "schedule_state", invariants.on_schedule("schedule_state")
    if reasons - {view_gaps.CORRECTED} == {view_gaps.LATE} and {"snapshots", "read_steps"} <= fields:
        yield "read_steps", views("snapshots", "snapshots", "read_steps")
    if reasons == {view_gaps.PUSHED} and "push_weights" in fields and roles.part(arguments, shares.Shares):
        yield "push_weights", views("pushed", "push_weights", "messages", "message_weights")
    if reasons - {view_gaps.UNSENT} == {view_gaps.UNSEEN} and roles.part(arguments, reads.ReadModel):
        yield "params", Views("unseen_writes", {"params": "params"})

    if view_gaps.UNMIXED in reasons and reasons <= view_gaps.OF_OWN_PARAMS:
        unmarked = {"anchor_params", "auxiliary_params", "memories"}.difference(
            roles.marked(state, base.Anchored, base.Unsent)
        )
        if len(roles.marked(state, base.Unmixed)) > 1:
            unmarked.add("local_params")
        if names := sorted(fields & {"next_workers", "base_params", "last_batches", *unmarked}):
            tables = [name for name in ("base_params", "last_batches") if name in fields]
            own = invariants.own_params(active="next_workers" if "next_workers" in fields else None, tables=tables)
            yield names[0], replace(own, fields={**own.fields, **{name: name for name in unmarked & fields}})

    if reasons - {view_gaps.UNSENT, view_gaps.SUBSTITUTED} != {view_gaps.UNDELIVERED}:
        return
    if "pendings" in fields and view_gaps.UNSENT not in reasons:
        yield "pendings", views("dropped", "pendings", "num_missing")
    if {"messages", "due_steps"} <= fields:
        yield "due_steps", views("in_flight", "messages", "due_steps", "lost_params")
    if reasons != {view_gaps.UNDELIVERED}:
        return
    if "is_alive" in fields and roles.part(arguments, crashes.CrashModel):
        yield "is_alive", views("unheard", "is_alive")
    if "num_missing" in fields:
        yield "num_missing", views("dropped", "pendings", "num_missing")
    if isinstance(arguments.get("barrier"), barriers.Barrier):
        yield "barrier", views("late_at_barrier")


def _of_state(state: Any, reasons: frozenset[str], fields: set[str], arguments: Mapping[str, Any]) -> Guesses:
    if "is_alive" in fields and isinstance(arguments.get("crashes"), crashes.CrashModel):
        yield "is_alive", invariants.budget("is_alive", "crashes")
    for counts, limit in (("num_missing", "max_missing"), ("num_lost", "max_lost")):
        if counts in fields and limit in arguments:
            yield counts, invariants.budget(counts, limit)

    if "duals" in fields and hasattr(state, "second_moments"):
        yield "second_moments", invariants.negative_grads("duals", unless="second_moments")
    elif "duals" in fields:
        yield "duals", invariants.same_mean("duals", text="Σ_i π^i = 0")
    if {"trackers", "old_grads"} <= fields:
        yield "trackers", invariants.same_mean("trackers", "old_grads", text="Σ_i y^i = Σ_i g^i")
    if {"controls", "mean_control"} <= fields:
        yield "controls", invariants.same_mean("controls", "mean_control", text="Σ_i q^i = n q")
    if {"tables", "mean_grad"} <= fields:
        yield "tables", invariants.mean_of_tables("mean_grad", "tables")

    if not isinstance(arguments.get("compressor"), Compressor):
        return
    if "memories" in fields:
        yield "memories", invariants.small_memories("memories", "compressor")
    if "estimates" in fields and view_gaps.UNMIXED in reasons:
        yield "estimates", invariants.near_estimates("estimates", "compressor", before_mixing="quantize_first")


def _of_arguments(state: Any, reasons: frozenset[str], arguments: Mapping[str, Any], route: Any) -> Guesses:
    # with a graph and a route of its own, a variant may also gossip between its periods, which that route then checks
    has_graph = roles.parts(arguments, (mixings.Mixing, topologies.Topology))
    has_own_route = hasattr(route, "flow") and not descriptions.is_ours(route.flow)
    # (an argument named "" does not exist, so that only the other roles of an invariant count)
    period = next((name for name in ("period", "local_steps") if name in arguments), None)
    if period is not None:
        yield period, invariants.rounds("" if has_graph and has_own_route else period, **_OF_ROUNDS)

    if "compressor" in arguments:
        can_lose = "error_feedback" in arguments and view_gaps.UNMIXED not in reasons
        compressor = "compressor" if can_lose else ""
        yield (
            "error_feedback",
            invariants.compressed_updates(compressor, unless="error_feedback", warmup="warmup_steps"),
        )
    if isinstance(arguments.get("deadline"), deadlines.Deadline) and "is_corrected" in arguments:
        yield "deadline", Invariant("by_layers", arguments={"is_corrected": "is_corrected"})

    rules = sorted(arguments.keys() & {"opt_states_at_averaging", "opt_states_at_joining", "opt_states_at_return"})
    if rules and route is not None and hasattr(state, "opt_states") and {"optimizer", "period"} <= arguments.keys():
        named = {"participants": "participants", "server_params": "server_params", "counter": "next_averaging"}
        present = {role: name for role, name in named.items() if hasattr(state, name)}
        yield rules[0], invariants.optimizer_states("opt_states", **present)
