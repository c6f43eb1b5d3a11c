"""Invariants: what is true of a variant's state and views in every step, declared as data in its own file.

    INVARIANTS = (invariants.own_params(), invariants.same_mean("trackers", "old_grads"))

`train --prove` and `elastic-jax check` test these declarations, besides what holds for all variants. They never choose
a check by the name of a field or an argument: a declaration gives the name, a field is found by its annotation, such as
`Unmixed[...]`, and a part by its type. A variant with nothing to add declares `INVARIANTS = ()`.

The tuple can also hold equations for fields that the variant's route leaves out, such as `routes.outer_step`. They are
written like a route, without accounts. docs/variants.md has examples.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Invariant:
    """A declaration, made by a function of this module."""

    kind: str
    """Which check it asks for."""
    fields: Mapping[str, str | None] = field(default_factory=dict)
    """{role in that check: name of a field of `State`, or None if there is no such field}."""
    arguments: Mapping[str, str] = field(default_factory=dict)
    """{role in that check: name of an argument of `build`}."""
    text: str = ""
    """Its wording in the answer, if the check does not have a fixed wording."""
    inferred_from: str = ""
    """The name from which it was guessed, in a module without `INVARIANTS`."""


class Views(Invariant):
    """A statement of what x_t - v_t^i is. A route names one of these; one in `INVARIANTS` takes its place."""


# The views.


def at_x() -> Views:
    """All views are the global parameters: v_t^i = x_t."""
    return Views("at_x")


def unsent() -> Views:
    """Views miss all fields that are annotated `Unsent`: the mean of those with a row per worker, plus the others.

    Memories may hold updates -α g, or α g as in many papers, or, if α is constant, gradients.
    """
    return Views("unsent")


def own_params(*, active: str | None = None, tables: Sequence[str] = ()) -> Views:
    """A view is its worker's row of the `Unmixed` field, or of the `Begun` one, and x_t is the mean of all rows.

    Fields that are annotated `Anchored` or `Unsent` count in that mean.

    Args:
        active: a field, int32[k], with the rows that the next step reads, if `Info.workers` can have -1 in their place.
        tables: further fields, [n, ...], of which the route writes only the rows of the active workers.
    """
    return Views("own_params", {"active": active} | {f"table {number}": name for number, name in enumerate(tables)})


def ring() -> Views:
    """The `Late` field is a ring buffer of r rows that has x_t in row t mod r, and v_t^i = x_{t - staleness}."""
    return Views("ring")


def snapshots(read_steps: str) -> Views:
    """The `Late` field has the x that each worker read last, and the field `read_steps`, int32[n], says when."""
    return Views("snapshots", {"read_steps": read_steps})


def on_schedule(schedule_state: str) -> Views:
    """Workers, views and staleness are as the variant's `schedules.Schedule` says, whose state is in this field.

    What workers have read is in the `Late` field, or in the `Downloaded` one if they take local steps.
    """
    return Views("on_schedule", {"schedule_state": schedule_state})


# The state.


def same_mean(rows: str, other: str | None = None, *, text: str = "") -> Invariant:
    """The workers' corrections cancel: the mean of the field `rows`, [n, ...], is 0, or the mean of `other` (CM:I1).

    Args:
        rows: a field in gradient units, such as duals, trackers or control variates.
        other: a field, [...] or [n, ...].
        text: the equation in the symbols of your source.
    """
    mean = "0" if other is None else f"mean of {other}"
    return Invariant("same_mean", {"rows": rows, "other": other}, text=text or f"mean of {rows} = {mean}")


def small_memories(memories: str, compressor: str) -> Invariant:
    """The field `memories`, [n, ...], is what the argument `compressor` leaves: ‖e'‖² <= γ ‖e + u‖² (EC:P7)."""
    return Invariant("small_memories", {"memories": memories}, {"compressor": compressor})


def near_estimates(estimates: str, compressor: str, *, before_mixing: str | None = None) -> Invariant:
    """Compressed corrections move `estimates` towards the `Unmixed` rows: ‖x - x̂'‖² <= γ ‖x - x̂‖² (EC:P6).

    Args:
        estimates: a field, [n, ...], parameter units.
        compressor: the argument with the compressor.
        before_mixing: an argument that is False if x stands for the rows after the mixing; by default it is x + u.
    """
    order = {} if before_mixing is None else {"before_mixing": before_mixing}
    return Invariant("near_estimates", {"estimates": estimates}, {"compressor": compressor, **order})


def negative_grads(duals: str, *, unless: str | None = None) -> Invariant:
    """The field `duals`, [n, ...], becomes the negative gradients, unless the field `unless` holds arrays (AD:I1)."""
    return Invariant("negative_grads", {"duals": duals, "second_moments": unless})


def mean_of_tables(mean: str, tables: str) -> Invariant:
    """The field `mean`, [...], is the mean of all gradients in the field `tables`, [n, q, ...] (FS:I1)."""
    return Invariant("mean_of_tables", {"mean_grad": mean, "tables": tables})


def budget(counts: str, limit: str) -> Invariant:
    """No worker misses more messages than the argument `limit` allows, if that is not None (EC:P8).

    Args:
        counts: a field: int[n] or int[n, n], by receiver; or bool[n], whose False entries count for all workers.
        limit: an argument: a number, or a `crashes.CrashModel`.
    """
    return Invariant("budget", {"counts": counts}, {"limit": limit})


def optimizer_states(
    states: str, *, participants: str | None = None, server_params: str | None = None, counter: str | None = None
) -> Invariant:
    """The workers' optimiser `states` take one step, and are then kept, averaged, reset or copied.

    The variant says which by the arguments of `local_sgd` and `federated_averaging_sgd`: `period`, and any of
    `opt_states_at_averaging`, `opt_states_at_joining` and `opt_states_at_return`.

    Args:
        states: a field, [n, ...].
        participants: the field, int32[k], with the workers of a round, if these are not all.
        server_params: the field with the centre of the argument `proximal`.
        counter: the field with the step of the next averaging, if the period changes.
    """
    fields = {"opt_states": states, "participants": participants, "server_params": server_params}
    return Invariant("optimizer_states", fields | {"next_averaging": counter})


# Gradients and messages.


def rounds(period: str, **options: str) -> Invariant:
    """A worker sees the updates of others only after every H of its own steps: the law *period*.

    Args:
        period: the argument that is H.
        **options: further arguments, by their role. `first`: the step of the first exchange, and `first_in_group`, of
            the first one within groups. `warmup` and `group_size`: steps and groups in which gradients are averaged.
            `fragments`, `num_fragments`, `overlap` and `merge`: as in `outer_optimizer_sgd`.

    Raises:
        TypeError: an option is none of these.
    """
    roles = {"first", "first_in_group", "warmup", "group_size", "fragments", "num_fragments", "overlap", "merge"}
    if unknown := options.keys() - roles:
        raise TypeError(f"rounds has no option {min(unknown)!r}; its options are {', '.join(sorted(roles))}")
    return Invariant("rounds", arguments={"period": period, **options})


def compressed_updates(compressor: str, *, unless: str | None = None, warmup: str | None = None) -> Invariant:
    """Updates are compressed, u = C(-α g), and what C leaves out is lost: ‖u + α g‖² <= γ ‖α g‖² (EC:P6).

    Args:
        compressor: the argument that is C.
        unless: an argument that is True if error feedback keeps the rest, so that u = -α g.
        warmup: an argument with the number of steps in which messages are not compressed.
    """
    named = {"compressor": compressor, "error_feedback": unless, "warmup": warmup}
    return Invariant("compressed_updates", arguments={role: name for role, name in named.items() if name})


def own_grads(description: str) -> Invariant:
    """`Info.grads` are not the oracle's gradients at `Info.views`, but, for example, "estimated from two losses".

    The check g = g(v) is then skipped with this reason, and no convergence theorem is concluded.
    """
    return Invariant("own_grads", text=description)
