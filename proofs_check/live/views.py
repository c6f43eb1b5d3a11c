"""Check the identities for x_t - v_t^i (EC:I2 to EC:I11, PS:I1), each within one step.

The variant's route or its invariants name the check. Each check has a function that
knows what x_t - v_t^i must be. The function computes that value from the state before
the step, and reads the fields of the state by their roles.

Some states do not keep the updates that a view is missing. The check then computes only
what this step adds to x_t - v_t^i, and draws the schedule again from the step's key.

If no check fits a variant, the result is "skipped", with an explanation. It never
counts as passed.
"""

from collections.abc import Callable
from functools import partial, reduce
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import base, links, stacked
from elastic_jax._methods import membership, roles, view_gaps
from elastic_jax.barriers import Barrier
from elastic_jax.base import Params, PyTree
from elastic_jax.crashes import CrashModel
from elastic_jax.reads import ReadModel
from elastic_jax.schedules import Schedule
from elastic_jax.shares import Shares
from proofs_check.live import messages, rounding, tables
from proofs_check.live.carried import Check
from proofs_check.live.messages import differs_by
from proofs_check.live.rounding import Step, StepComparison
from proofs_check.live.variant import Variant

DIFFERENCE = "difference between x and the views"
"""Description of a check that is skipped."""

NEEDED = {
    "ring": "history",
    "late_leaves": "history",
    "own_params": "local_params",
    "pushed": "pushed_params",
    "unseen_writes": "writes",
    **dict.fromkeys(("in_flight", "dropped", "unheard", "late_at_barrier"), "received_params"),
}
"""{kind of `Views`: the role of the annotated field that its check needs}."""


def check(variant: Variant) -> Check:
    """Return the check of x_t - v_t^i for a variant, or a skipped check that says why."""
    if variant.views is None:
        reason = (
            f"views differ from x_t by what is {', '.join(sorted(variant.reasons))}, and neither a route nor "
            "`INVARIANTS` names a check of that"
        )
        return Check("EC:I", DIFFERENCE, reason=view_gaps.missing_marks_hint(variant.reasons) or reason)

    kind = variant.views.kind
    if missing := [name for name in variant.views.fields.values() if name and not hasattr(variant.state, name)]:
        return Check("EC:I", DIFFERENCE, reason=f"the state has no field `{missing[0]}`")
    if kind in NEEDED and not variant.has(NEEDED[kind]):
        mark = base.mark(roles.MARKS[NEEDED[kind]][0]).capitalize()
        return Check("EC:I", DIFFERENCE, reason=f"exactly one field of the state must be annotated {mark}[...]")
    if NEEDED.get(kind) == "received_params":
        return _check_of_messages(variant, kind)

    memories = variant.fields("memories")
    if kind == "ring":
        return Check("EC:I2", "v is x of `staleness` steps ago", _past)
    if kind == "late_leaves":
        return Check("PL:I1", "each leaf of v is that of x as many steps ago as it is late", _compare_late_leaves)
    if kind == "snapshots" and variant.has("snapshots"):
        return Check("EC:I2", "v is x of `staleness` steps ago", _compare_with_snapshots)
    if kind == "on_schedule":
        return _check_of_schedule(variant)
    if kind == "own_params":
        return _check_of_own_params(variant)
    if kind == "unsent" and memories:
        return Check("EC:I7", "x - v = mean of the memories", partial(_unsent, variant=variant))
    if kind == "pushed":
        what = "v = numerator over its weight; x = their mean with what is in flight; weights are pushed, and sum to n"
        return Check("PS:I1", what, partial(_compare_push_sum, shares=variant.part(Shares)))
    if kind == "unseen_writes":
        compare = partial(_compare_unseen_writes, reads=variant.part(ReadModel))
        return Check("EC:I9" if memories else "EC:I6", "x - v = unseen coordinates of recent writes", compare)
    return Check("EC:I2", "v = x", partial(differs_by, missing=None))  # also if memories or snapshots are switched off


def _check_of_schedule(variant: Variant) -> Check:
    schedule = variant.part(Schedule)
    if schedule is None:
        return Check("EC:I", DIFFERENCE, reason="exactly one argument must be a `schedules.Schedule`")
    link = links.check(variant.part(links.Link))
    compare = partial(_compare_with_schedule, schedule=schedule, link=link, number=variant.steps_in_a_row)
    what = "v is x of `staleness` steps ago, as the schedule drawn anew says"
    has_local_steps = view_gaps.DOWNLOADED in variant.reasons
    return Check(
        "EC:I2", what + (", and the worker's own steps since" if has_local_steps else "; so is what is kept"), compare
    )


def _check_of_own_params(variant: Variant) -> Check:
    if variant.has("read_params"):
        return Check("EC:I11", "v = own parameters when it began, x their mean now", _compare_with_read_params)
    what = "v = own parameters, whose mean is x"
    if view_gaps.UNSENT in variant.reasons:
        what = "v = own parameters; x = mean of these and the memories"
    return Check("EC:I11", what, partial(_unmixed, variant=variant))


def _check_of_messages(variant: Variant, kind: str) -> Check:
    substitution_id = "EC:I3" if variant.declared.get("substitute") else None
    if kind == "in_flight":
        is_unsent = variant.has("memories")
        what = "x - v = messages on their way" + (" and memories" if is_unsent else "")
        return Check("EC:I8" if is_unsent else substitution_id or "EC:I2", what, messages.in_flight)
    if kind == "unheard":
        compare = partial(messages.unheard, crashes=variant.part(CrashModel))
        return Check(substitution_id or "EC:I4", "x - v grows by what was not heard of the dying", compare)
    if kind == "late_at_barrier":
        barrier = variant.part(Barrier)
        id = "EC:I10" if barrier.over == "layers" else substitution_id or "EC:I2"
        return Check(id, "x - v = what was late at the barrier", partial(messages.late, barrier=barrier))
    if variant.has("pendings"):
        return Check(substitution_id or "EC:I5", "x - v = what is pending", messages.pending)
    return Check(substitution_id or "EC:I2", "x - v grows by what was dropped", messages.dropped)


def _past(step: Step) -> StepComparison:
    """Check that a view is the row of `history` that belongs to its staleness.

    The step must also store x_{t+1}, and change no other row.
    """
    t = step.num_steps
    ages = step.info.staleness
    num_rows = stacked.num_rows(step.state.history)
    slots = jnp.where((ages >= 0) & (ages < num_rows) & (ages <= t), (t - ages) % num_rows, -1)
    storage_check = tables.are_stored(
        step, "history", ((t + 1) % num_rows)[None], lambda _: step.new_params, is_ring=True
    )
    return rounding.worst(tables.were_read(step, "history", slots, step.info.views), storage_check)


def _compare_late_leaves(step: Step) -> StepComparison:
    """Check that each leaf of a view is read from that leaf's ring buffer.

    If the state has `older_params`, the leaf is also extrapolated. The step must store
    x_{t+1}, and must keep the values that it has read as the new `older_params`.
    """
    t = step.num_steps
    state = step.state
    delays = step.leaf_delays(step.params)

    def leaves_with_delay(delay: int, tree: PyTree, index: Array | None = None) -> PyTree:
        del index
        return jax.tree.map(lambda leaf, leaf_delay: leaf if leaf_delay == delay else None, tree, delays)

    # without a prediction the view is what was read; with one, the step stores that
    is_predicted = bool(jax.tree.leaves(state.older_params))
    old_params = step.new_state.older_params if is_predicted else stacked.first(step.info.views)
    old_params = stacked.like(old_params, step.params)
    comparisons = []
    for delay in sorted(set(jax.tree.leaves(delays))):
        read, written = ((steps % (delay + 1))[None] for steps in (t - jnp.minimum(delay, t), t + 1))
        comparisons.append(
            tables.were_read(step, "history", read, leaves_with_delay(delay, stacked.broadcast(old_params, 1)))
        )
        new_row = partial(leaves_with_delay, delay, step.new_params)
        comparisons.append(tables.are_stored(step, "history", written, new_row, is_ring=True))

    view = old_params
    if is_predicted:
        moves = stacked.subtract(stacked.wide(old_params), state.older_params)
        ahead = jax.tree.map(lambda move, delay: stacked.scale(step.prediction * delay, move), moves, delays)
        view = stacked.add(old_params, ahead)
    errors = stacked.subtract(step.info.views, stacked.broadcast(view, step.info.workers.shape[0]))
    has_right_ages = jnp.all(step.info.staleness == jnp.minimum(t, max(jax.tree.leaves(delays))))
    return rounding.worst(rounding.close(step, errors), rounding.holds(has_right_ages), *comparisons)


def _compare_with_snapshots(step: Step) -> StepComparison:
    """Check that a view is the x that its worker read `staleness` steps ago.

    Workers that read in this step must store x_{t+1}.
    """
    t = step.num_steps
    workers = step.info.workers
    old_read_steps = step.state.read_steps
    new_read_steps = step.new_state.read_steps
    reads = new_read_steps == t + 1
    readers = jnp.where(reads, jnp.arange(len(reads), dtype=jnp.int32), -1)
    has_right_ages = jnp.all(t - stacked.take_rows(old_read_steps, workers) == step.info.staleness)
    has_right_steps = jnp.all(reads | (new_read_steps == old_read_steps))
    return rounding.worst(
        tables.were_read(step, "snapshots", workers, step.info.views),
        tables.are_stored(step, "snapshots", readers, lambda _: step.new_params),
        rounding.holds(has_right_ages & has_right_steps),
    )


def _compare_with_schedule(
    step: Step, *, schedule: Schedule, link: links.Link, number: int | tuple[int, ...]
) -> StepComparison:
    """Check that the workers, views, staleness and seconds match the schedule.

    The schedule is drawn again from the key of the step. Workers that read in this step
    must also store what they read, x_t or x_{t+1}.

    Args:
        step: the step.
        schedule: the variant's schedule. The parameters that workers have read are in
            `snapshots`, one row per slot.
        link: the variant's link.
        number: the number of successive local steps H, or one number per worker. After
            the first step, each view is the previous view plus its update. Slots beyond
            a worker's last step are unused.
    """
    info = step.info
    t = step.num_steps
    params = step.params
    seconds = links.round_trip_seconds(link, params)
    _, this_round = schedule.next_round(step.schedule_key, step.state.schedule_state, t, seconds)

    max_steps = int(np.max(number))
    local_steps = jnp.broadcast_to(jnp.asarray(number, jnp.int32), schedule.num_workers)[this_round.workers]
    is_used = (jnp.arange(max_steps, dtype=jnp.int32)[None] < local_steps[:, None]).reshape(-1)
    workers, ages = (jnp.repeat(values, max_steps) for values in (this_round.workers, t - this_round.read_steps))
    workers = jnp.where(is_used, workers, -1)
    ages = jnp.where(is_used, ages, 0)
    is_on_schedule = jnp.all(workers == info.workers) & jnp.all(ages == info.staleness)
    comparisons = [
        rounding.holds(is_on_schedule & (this_round.elapsed == info.elapsed) & jnp.all(this_round.read_steps <= t))
    ]

    views = stacked.broadcast(params, schedule.num_awaited)
    if schedule.num_slots:
        is_old = this_round.read_steps < t
        first_views = jax.tree.map(lambda leaf: leaf[::max_steps], info.views)
        views = stacked.where_rows(is_old, first_views, views)

        def row_to_store(slot: Array) -> PyTree:
            last = jnp.max(
                jnp.where(this_round.kept_slots == slot, jnp.arange(len(this_round.kept_slots), dtype=jnp.int32), 0)
            )
            return stacked.where(this_round.next_reads[last] > t, step.new_params, params)

        comparisons.append(tables.were_read(step, "snapshots", this_round.slots, first_views, is_old))
        comparisons.append(tables.are_stored(step, "snapshots", this_round.kept_slots, row_to_store))

    reached = stacked.add(info.views, info.updates)
    expected = jax.tree.map(partial(_successive_views, number=max_steps), views, reached)
    expected = stacked.where_rows(is_used, expected, stacked.broadcast(params, workers.shape[0]))
    return rounding.worst(rounding.close(step, stacked.subtract(info.views, expected)), *comparisons)


def _successive_views(first: Array, reached: Array, *, number: int) -> Array:
    """Return the views of H = `number` local steps.

    The first view is given. Each further view is the point that the previous step
    reached. Shapes: [K, ...] and [K H, ...] -> [K H, ...].
    """
    rows = reached.reshape(-1, number, *reached.shape[1:])
    return jnp.concatenate([first[:, None], rows[:, :-1]], axis=1).reshape(reached.shape)


def _unsent(step: Step, *, variant: Variant) -> StepComparison:
    """Check that x_t - v_t = (1/k) Σ_i e_t^i, for k active workers.

    Memories that do not have a row for each worker are added in full.
    """
    k = step.info.workers.shape[0]
    held = _sum_of_memories(variant, step.state.whole_state, lambda num_rows: jnp.full(num_rows, 1.0 / k))
    missing = (stacked.broadcast(stacked.scale(factor, held), k) for factor in _conventions(variant))
    return rounding.best(*(differs_by(step, rows) for rows in missing))


def _sum_of_memories(variant: Variant, state: Any, weights: Callable[[int], Array]) -> Params:
    """Return the sum of all `Unsent` fields.

    The rows of a field with r rows are weighted by `weights(r)`, float[r].
    """

    def total(name: str) -> Params:
        memory = getattr(state, name)
        return stacked.weighted_sum(weights(stacked.num_rows(memory)), memory) if variant.is_stacked(name) else memory

    return reduce(stacked.add, map(total, variant.fields("memories")))


def _conventions(variant: Variant) -> list[float]:
    """Return the factors that can turn an error memory into an update.

    There are several, because some papers store α g or g instead of -α g.
    """
    factors = [1.0, -1.0] if variant.not_sgd else [1.0, -1.0, -variant.step_size]
    return factors if view_gaps.UNSENT in variant.reasons else [*factors, 0.0]  # x need not count unmarked ones


def _compare_with_read_params(step: Step) -> StepComparison:
    """Check that a view is the worker's row at the time when it began the gradient.

    x must be the mean of all current rows. Workers that finish a gradient in this step
    must read their new row.
    """
    workers = step.info.workers
    return rounding.worst(
        tables.were_read(step, "read_params", workers, step.info.views),
        tables.is_mean(step, lambda state: stacked.worker_mean(state.local_params)),
        tables.are_stored(step, "read_params", workers, partial(stacked.take_row, step.new_state.local_params)),
    )


def _is_mean(step: Step, mean: PyTree) -> StepComparison:
    """Check that x_t = `mean`, a sum over workers that are all active."""
    return rounding.close(step, stacked.subtract(step.params, mean), num_terms=step.num_terms)


def _unmixed(step: Step, *, variant: Variant) -> StepComparison:
    """Check that the views are the workers' rows, and that x is their weighted mean.

    The mean includes the workers' error memories, and has the same weights as the
    updates. If these weights do not add up to 1, the remaining weight goes to the
    anchor or the auxiliary rows.
    """
    info = step.info
    state = step.state
    local = state.local_params
    num_rows = stacked.num_rows(local)
    if state.membership:
        return _compare_with_present_workers(step)

    all_active = info.workers.shape[0] == num_rows
    # A step may change any row, so that fingerprints are of no use. XLA reads the rows once if the step takes the same.
    indices = state.active if variant.has("active") else info.workers
    active_rows = local if all_active else stacked.take_rows(local, indices)
    weight = jnp.max(info.weights)  # idle workers have weight 0 in `Info`, but their rows count in the mean
    if variant.can_be_lighter:  # that shortens the steps, and does not weight the rows
        weight = jnp.full_like(weight, 1 / num_rows)
    weights = jnp.where(info.workers < 0, weight, info.weights) if all_active else jnp.broadcast_to(weight, (num_rows,))
    if variant.row_weights is not None:
        weights = jnp.asarray(variant.row_weights, info.weights.dtype)[indices]
        weights /= jnp.sum(weights)

    def weighted_mean(state: Any, factor: float) -> PyTree:
        mean = stacked.weighted_sum(weights, state.local_params)
        for name in variant.fields("anchor_params", "auxiliary_params"):
            anchors = getattr(state.whole_state, name)
            anchor = stacked.worker_mean(anchors) if variant.is_stacked(name) else anchors
            mean = stacked.add(mean, stacked.scale(1.0 - jnp.sum(weights), anchor))
        if not variant.fields("memories"):
            return mean
        return stacked.add(mean, stacked.scale(factor, _sum_of_memories(variant, state.whole_state, lambda _: weights)))

    factors = _conventions(variant) if variant.fields("memories") else [0.0]
    is_mean = rounding.best(*(tables.is_mean(step, partial(weighted_mean, factor=factor)) for factor in factors))
    errors = rounding.only_used(info.workers, stacked.subtract(info.views, active_rows))
    return rounding.worst(rounding.close(step, errors), is_mean)


def _compare_with_present_workers(step: Step) -> StepComparison:
    """Check the views and x when workers can leave and return.

    The views must be the rows of the workers that stay. x must be the mean of the rows
    of the workers that were present before the step.
    """
    state = step.state
    n = step.info.workers.shape[0]
    weights = jnp.asarray(step.declared.get("worker_weights", (1.0 / n,) * n))
    mean = stacked.weighted_sum(membership.shares(state.membership, weights), state.local_params)
    stays = jnp.where(state.membership.is_present, step.info.workers, -1)
    errors = rounding.only_used(stays, stacked.subtract(step.info.views, state.local_params))
    return rounding.worst(rounding.close(step, errors), _is_mean(step, mean))


def _compare_push_sum(step: Step, *, shares: Shares) -> StepComparison:
    """Check the views, x and the weights of push-sum.

    A view times its push-sum weight must be the worker's numerator. x must be the mean
    of all numerators, including the numerators in flight.

    The weights must be positive and add up to n. The shares are drawn again from the
    key of the step, and must turn the old weights into the new weights.
    """
    state = step.state
    weights = state.push_weights
    n = weights.shape[0]
    total = jnp.sum(weights)
    mean = stacked.worker_mean(state.pushed_params)
    retained, arriving = shares.push(step.schedule_key, step.num_steps, weights)
    if jax.tree.leaves(state.messages):
        delay = state.message_weights.shape[0]
        total = total + jnp.sum(state.message_weights)
        in_flight = stacked.weighted_sum(jnp.full((delay, n), 1.0 / n), state.messages, num_axes=2)
        mean = stacked.add(mean, in_flight)
        arriving = state.message_weights[step.num_steps % delay]

    eps = float(jnp.finfo(weights.dtype).eps)
    t = step.num_steps.astype(weights.dtype)
    error = jnp.max(jnp.abs(step.new_state.push_weights - retained - arriving))
    # a weight is rounded at most four times per round, by half an eps each time
    has_right_sum = jnp.abs(total - n) <= (rounding.ALLOWANCE + 2 * t) * eps * n
    has_right_weights = has_right_sum & (jnp.min(weights) > 0) & (error <= rounding.ALLOWANCE * eps * n)
    numerators = stacked.scale_rows(weights, step.info.views)
    return rounding.worst(
        rounding.close(step, stacked.subtract(numerators, state.pushed_params)),
        _is_mean(step, mean),
        rounding.holds(has_right_weights),
    )


def _compare_unseen_writes(step: Step, *, reads: ReadModel) -> StepComparison:
    """Check that a view is missing exactly the writes that the read model hides.

    x_t - v_t must be the hidden part of the last τ writes, plus the sum of all error
    memories. The hidden part is drawn again from the key of the step. The ring buffer
    of writes must store the newest write.
    """
    t = step.num_steps
    state = step.state
    num_rows = stacked.num_rows(state.writes)
    ages = jnp.arange(1, reads.max_delay + 1, dtype=jnp.int32)
    # the rows before this step, which overwrites the oldest one
    writes = stacked.take_rows(state.writes, (t - ages) % num_rows)
    hidden = reads.draw(step.schedule_key, t, writes)
    unseen = jax.tree.map(lambda write, is_hidden: jnp.where(is_hidden, write, 0), writes, hidden)
    missing = stacked.weighted_sum(jnp.ones(reads.max_delay), unseen)

    if tables.is_large(step, "writes"):
        step = rounding.including(step, writes)
    written = stacked.subtract(step.new_state.params, state.params)
    storage_check = tables.are_stored(step, "writes", (t % num_rows)[None], lambda _: written, is_ring=True)

    def add_memories(tree: PyTree, state: Any) -> PyTree:
        return stacked.add(tree, stacked.weighted_sum(jnp.ones(stacked.num_rows(state.memories)), state.memories))

    if tables.is_large(step, "memories"):  # x_t - v_t in two parts, with the shared memory in between
        storage_check = rounding.worst(
            storage_check, tables.is_mean(step, lambda state: add_memories(state.params, state))
        )
        step = step._replace(moment=step.moment._replace(params=state.params))
    elif jax.tree.leaves(state.memories):
        missing = add_memories(missing, state)
    return rounding.worst(differs_by(step, stacked.broadcast(missing, 1)), storage_check)
