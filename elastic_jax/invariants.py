"""Invariants: facts about a variant's state and views that hold in every step.

A variant declares its invariants as data in its own file:

    INVARIANTS = (invariants.own_params(), invariants.same_mean("trackers", "old_grads"))

`train --prove` and `elastic-jax check` test these declarations, in addition to the
properties of all variants. A variant with nothing to add declares `INVARIANTS = ()`.

The checks are never chosen by the name of a field or an argument. Either a declaration
gives the name, or a field is found by its annotation, such as `Unmixed[...]`, and a
part by its type. A name that the variant does not have breaks a law, and a checked run
is refused.

The tuple can also hold equations for fields that the variant's route leaves out, such
as `routes.outer_step`. Write such equations like a route, but without accounts.
docs/declarations.md has examples.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Invariant:
    """One entry of `INVARIANTS`. The functions of this module create them."""

    kind: str
    """The name of the check to run."""
    fields: Mapping[str, str | None] = field(default_factory=dict)
    """{role in the check: name of a `State` field, or None if there is none}."""
    arguments: Mapping[str, str] = field(default_factory=dict)
    """{role in the check: name of an argument of `build`}."""
    text: str = ""
    """The wording in the report, for checks that do not have a fixed wording."""


class Views(Invariant):
    """An invariant that says what x_t - v_t^i is.

    A route names a default `Views`. A `Views` in `INVARIANTS` overrides that default.
    """


# The views.


def at_x() -> Views:
    """Declare that all views equal the global parameters: v_t^i = x_t."""
    return Views("at_x")


def unsent() -> Views:
    """Declare that views miss exactly the fields that are annotated `Unsent`.

    A field with one row per worker counts with its mean over workers. Any other field
    counts in full.

    The memories may hold updates -α g, or α g as in many papers. If α is constant, they
    may also hold gradients.
    """
    return Views("unsent")


def own_params(*, active: str | None = None, tables: Sequence[str] = (), weights: str | None = None) -> Views:
    """Declare that each view is the worker's own row, and x_t the mean of all rows.

    The view is read from the `Unmixed` field, or from the `Begun` field. Fields that
    are annotated `Anchored` or `Unsent` count towards the mean.

    Args:
        active: the name of a field, int32[k], that holds the rows which the next step
            reads. Give it if `Info.workers` can report -1 instead of those rows.
        tables: the names of further fields, [n, ...], in which the route writes only
            the rows of the active workers.
        weights: the name of an argument with a weight for each worker, or with None for equal
            ones. x_t is then the weighted mean of one row for each worker in `active`, also
            of those that wait in this step.
    """
    fields = {"active": active} | {f"table {number}": name for number, name in enumerate(tables)}
    return Views("own_params", fields, {} if weights is None else {"weights": weights})


def ring() -> Views:
    """Declare that views are read from a ring buffer: v_t^i = x_{t - staleness}.

    The buffer is the `Late` field. It has r rows, and holds x_t in row t mod r.
    """
    return Views("ring")


def snapshots(read_steps: str) -> Views:
    """Declare that the `Late` field holds the x that each worker last read.

    `read_steps` names the field, int32[n], that holds the step of each read.
    """
    return Views("snapshots", {"read_steps": read_steps})


def on_schedule(schedule_state: str) -> Views:
    """Declare that workers, views and staleness follow a `schedules.Schedule`.

    `schedule_state` names the field with the state of the variant's schedule. The
    parameters that workers have read are in the `Late` field, or in the `Downloaded`
    field if workers take local steps.
    """
    return Views("on_schedule", {"schedule_state": schedule_state})


# The state.


def same_mean(rows: str, other: str | None = None, *, weights: str | None = None, text: str = "") -> Invariant:
    """Declare that the workers' corrections cancel (CM:I1).

    The mean of the field `rows` over workers is 0, or equals the mean of `other`.

    Args:
        rows: the name of a field, [n, ...], in gradient units, such as duals, trackers
            or control variates.
        other: the name of a second field, [...] or [n, ...].
        weights: the name of an argument with the workers' weights in the mean of `rows`.
        text: the equation as it should be reported, in the symbols of your source.
    """
    mean = "0" if other is None else f"mean of {other}"
    named = {} if weights is None else {"weights": weights}
    return Invariant("same_mean", {"rows": rows, "other": other}, named, text or f"mean of {rows} = {mean}")


def small_memories(memories: str, compressor: str) -> Invariant:
    """Declare that error memories hold only what a compressor leaves out (EC:P7).

    The check is ‖e'‖² <= γ ‖e + u‖². `memories` names the field, [n, ...], and
    `compressor` names the argument of `build`.
    """
    return Invariant("small_memories", {"memories": memories}, {"compressor": compressor})


def near_estimates(estimates: str, compressor: str, *, before_mixing: str | None = None) -> Invariant:
    """Declare that compressed corrections move estimates towards the `Unmixed` rows.

    The check is ‖x - x̂'‖² <= γ ‖x - x̂‖² (EC:P6).

    Args:
        estimates: the name of the field with the estimates, [n, ...], in parameter
            units.
        compressor: the name of the argument that holds the compressor.
        before_mixing: the name of a boolean argument. If that argument is False, x in
            the check means the rows after mixing. By default it means x + u.
    """
    order = {} if before_mixing is None else {"before_mixing": before_mixing}
    return Invariant("near_estimates", {"estimates": estimates}, {"compressor": compressor, **order})


def negative_grads(duals: str, *, unless: str | None = None) -> Invariant:
    """Declare that a step sets the duals to the negative gradients (AD:I1).

    `duals` names the field, [n, ...]. The check is skipped if the field named by
    `unless` holds arrays.
    """
    return Invariant("negative_grads", {"duals": duals, "second_moments": unless})


def mean_of_tables(mean: str, tables: str) -> Invariant:
    """Declare that one field is the mean of all stored gradients (FS:I1).

    `mean` names that field, [...]. `tables` names the field with the gradients,
    [n, q, ...].
    """
    return Invariant("mean_of_tables", {"mean_grad": mean, "tables": tables})


def budget(counts: str, limit: str) -> Invariant:
    """Declare that no worker misses more messages than a limit allows (EC:P8).

    Args:
        counts: the name of the field that counts missing messages. It is int[n] or
            int[n, n], indexed by receiver. It can also be bool[n], where each False
            entry counts for all workers.
        limit: the name of an argument that holds a number or a `crashes.CrashModel`. If
            that argument is None, there is no limit.
    """
    return Invariant("budget", {"counts": counts}, {"limit": limit})


def optimizer_states(
    states: str, *, participants: str | None = None, server_params: str | None = None, counter: str | None = None
) -> Invariant:
    """Declare that a field keeps the states of the argument `optimizer`.

    A worker's state takes one optimiser step with the worker's gradient and view, and
    is then kept. To average, reset or copy it instead, take the same arguments as
    `local_sgd` and `federated_averaging_sgd`: `period`, and any of
    `opt_states_at_averaging`, `opt_states_at_joining` and `opt_states_at_return`. A
    single state for all workers takes one step with Σ w g and x_t.

    `elastic-jax check` also compares the updates with the optimiser's, and tests
    `SGD_LIMIT` with momentum and with a schedule.

    Args:
        states: the name of the field with the optimiser states, [n, ...], or with the
            single state, [...].
        participants: the name of the field, int32[k], with the workers of a round, if
            not all workers take part.
        server_params: the name of the field with the centre of the `proximal` term.
        counter: the name of the field with the step of the next averaging, if the
            period changes.
    """
    fields = {"opt_states": states, "participants": participants, "server_params": server_params}
    return Invariant("optimizer_states", fields | {"next_averaging": counter})


def carried_states(states: str, optimizer: str = "optimizer") -> Invariant:
    """Declare that a field keeps the states of an optimiser that `optimizer_states` does not describe.

    Such an optimiser gets trackers, signs or an outer change in place of the step's
    gradients, or it steps only now and then. The check is that a step gives the optimiser
    the stored state, and stores the one that it gets back.

    Args:
        states: the name of the field with the states.
        optimizer: the name of the argument with the optimiser.
    """
    return Invariant("carried_states", {"opt_states": states}, {"optimizer": optimizer})


# Gradients and messages.


def rounds(period: str, **options: str) -> Invariant:
    """Declare that a worker sees the others' updates only every H of its own steps.

    The law *period* checks this declaration.

    Args:
        period: the name of the argument that holds H.
        **options: the names of further arguments, by their role. `first` is the step of
            the first exchange, and `first_in_group` the step of the first exchange
            within groups. `warmup` and `group_size` give the steps and the groups in
            which gradients are averaged. `fragments`, `num_fragments`, `overlap` and
            `merge` mean the same as in `outer_optimizer_sgd`.

    Raises:
        TypeError: an option is not one of these roles.
    """
    roles = {"first", "first_in_group", "warmup", "group_size", "fragments", "num_fragments", "overlap", "merge"}
    if unknown := options.keys() - roles:
        raise TypeError(f"rounds has no option {min(unknown)!r}; its options are {', '.join(sorted(roles))}")
    return Invariant("rounds", arguments={"period": period, **options})


def compressed_updates(compressor: str, *, unless: str | None = None, warmup: str | None = None) -> Invariant:
    """Declare that updates are compressed, u = C(-α g), and that the rest is lost.

    The check is ‖u + α g‖² <= γ ‖α g‖² (EC:P6).

    Args:
        compressor: the name of the argument that holds C.
        unless: the name of an argument that is True if error feedback keeps the rest,
            so that u = -α g.
        warmup: the name of an argument with the number of steps in which messages are
            not compressed.
    """
    named = {"compressor": compressor, "error_feedback": unless, "warmup": warmup}
    return Invariant("compressed_updates", arguments={role: name for role, name in named.items() if name})


def own_grads(description: str) -> Invariant:
    """Declare that `Info.grads` are not the oracle's gradients at `Info.views`.

    `description` says what they are instead, for example "estimated from two losses".
    The check g = g(v) is then skipped with this reason, and no convergence theorem is
    applied.
    """
    return Invariant("own_grads", text=description)
