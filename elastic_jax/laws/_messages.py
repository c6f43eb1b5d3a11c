"""Laws about reads and messages: ages of views, delays, periods, bits."""

from __future__ import annotations

from functools import partial

import jax
import numpy as np

from elastic_jax import base, compressors, periods
from elastic_jax._methods import cuts, roles, view_gaps
from elastic_jax.delays import DelayModel
from elastic_jax.laws import cost, dependence, runs, settings, traffic
from elastic_jax.laws._global_step import split_layers
from elastic_jax.laws.cases import Case
from elastic_jax.laws.runs import DoesNotApply
from elastic_jax.reads import ReadModel


def law_ages(case: Case) -> None:
    """If a view is a past x_s, its `staleness` is t - s.

    Gradients are noisy and differ between workers, so a view does not equal a past x_s
    by chance. The law allows for two exceptions.

    A view that misses a coordinate of an old write looks younger if the write did not
    change that coordinate.

    A view looks older if workers have sent nothing since x_s, because x has moved only
    by updates that the workers have kept.
    """
    params, info = runs.run(case).batch(runs.FIRST_SAMPLES)
    num_checked = 0
    for t, (views, staleness) in enumerate(zip(info.views, info.staleness, strict=True)):
        assert np.all((staleness >= 0) & (staleness <= t)), f"step {t}: staleness {staleness}"
        distances = np.abs(params[: t + 1] - views[:, None]).max(-1)
        for age, is_past in zip(staleness, distances <= runs.ROUNDING * (1 + t), strict=True):
            matching_ages = t - np.flatnonzero(is_past)
            if not matching_ages.size or (age > matching_ages.max() and np.any(params[t - age + 1] == params[t - age])):
                continue
            if age < matching_ages.min() and not info.bits_sent[t - matching_ages.min() : t - age].any():
                continue
            assert age in matching_ages, (
                f"step {t}: staleness {age}, the view shows {matching_ages}; "
                "pass the ages of views in steps to `base.info` as `staleness`"
            )
            num_checked += 1
    if not num_checked:
        raise DoesNotApply("no view is a past x, so ages cannot be determined")


def law_marks(case: Case) -> None:
    """If views differ from x_t, a field of `State` is marked with the reason, and the views are what the mark says.

    The law compares the views with the marks in two cases: views that are an earlier x,
    as a whole or leaf by leaf, and views whose mean is x.
    """
    params, info = runs.run(case).batch(runs.FIRST_SAMPLES)
    is_used = info.workers >= 0
    if np.all(np.abs(info.views - params[:-1, None])[is_used] <= runs.ROUNDING):
        raise DoesNotApply("all views are x_t")

    reasons = view_gaps.with_params(case.build(), settings.params())
    if instruction := view_gaps.missing_marks_hint(reasons):
        raise DoesNotApply(instruction)
    if reasons == {base.mark(base.Late)}:
        past = params[np.maximum(np.arange(runs.NUM_STEPS)[:, None] - info.staleness, 0)]
        runs.agree(info.views[is_used], past[is_used], "a view is not x of `staleness` steps ago, as `Late` says")
    elif reasons == {base.mark(base.LateLeaves)}:
        _check_late_leaves(params, info)
    elif reasons == {base.mark(base.Unmixed)} and info.workers.shape[1] == case.num_workers and is_used.all():
        mean = np.einsum("tk,tkd->td", info.weights, info.views)
        runs.agree(mean, params[:-1], "x is not the mean of the views, as `Unmixed` says", axes="step coordinate")
    else:
        raise DoesNotApply("views with these marks are checked by `elastic-jax prove` and `train --prove`")


def _check_late_leaves(params: np.ndarray, info: base.Info) -> None:
    """Assert that each leaf of a view comes from an earlier x.

    The oldest leaf must be `staleness` steps old.
    """
    for t, (views, staleness) in enumerate(zip(info.views, info.staleness, strict=True)):
        distances = np.abs(split_layers(params[t::-1, None] - views)).max(-1)  # by age, worker and leaf
        is_past = distances <= runs.ROUNDING * (1 + t)
        for age, leaves in zip(staleness, is_past.swapaxes(0, 1), strict=True):
            assert leaves[: age + 1].any(axis=0).all(), (
                f"step {t}: a leaf of a view is not that of the last {age} steps, as `LateLeaves` says"
            )
            assert leaves[age].any(), f"step {t}: no leaf of a view is `staleness` = {age} steps old"


def law_unused_slots(case: Case) -> int:
    """An unused slot has weight, staleness and bits 0, and the view x_t.

    Each step has an active worker. But if sampled workers have periods of their own, they
    may all be waiting for the last step of the longest one.

    Returns:
        The number of unused slots.
    """
    params, info = runs.run(case)
    is_unused = info.workers < 0
    assert np.all(info.workers[is_unused] == -1), "a worker has a number below -1"
    for name in ("weights", "staleness", "bits_sent", "num_failures"):
        assert not np.any(getattr(info, name)[is_unused]), f"{name} of an unused slot is not 0"
    runs.agree((info.views - params[:, :-1, None])[is_unused], 0.0, "the view of an unused slot is not x")
    is_idle = np.all(is_unused, axis=-1)
    period = case.invariants.argument(case.invariants.first("rounds"), "period")
    if isinstance(period, tuple) and is_unused.shape[-1] < case.num_workers:
        is_idle = is_idle[:, max(period) - 1 :: max(period)]
    assert not is_idle.any(), "a step without active workers"
    if not is_unused.any():
        raise DoesNotApply("all slots are used in every step")
    return int(is_unused.sum())


def law_delays(case: Case) -> None:
    """The oldest view or unseen write is τ steps old; with a constant delay, all are, after the first steps."""
    model = roles.part(case.arguments, (DelayModel, ReadModel))
    if model is None:
        raise DoesNotApply("the variant does not have a delay model here")
    staleness = runs.run(case).info.staleness
    assert staleness.max() == model.max_delay, f"the largest staleness is {staleness.max()}, not {model.max_delay}"
    if getattr(model, "mean", None) == model.max_delay:
        assert np.all(staleness[:, model.max_delay :] == model.max_delay), "a constant delay is not constant"


def law_period(case: Case) -> None:
    """A worker sees the updates of others after its own steps H, 2H, ... and never in between.

    The variant declares this with `invariants.rounds`. The law allows for these cases:

    - If a field of `State` is marked `Learnt`, a worker keeps adding what it learnt at
      the last exchange, by the same amount in each step. One that joins after the first
      step may have learnt it then.
    - Fragments and overlap shift the exchanges by ⌊f H / F⌋ + D. If a first exchange is
      given, the exchanges begin at that step.
    - Gradients that are averaged, in a warm-up or in a group, are seen immediately.
    - A worker's own updates may depend on other workers at any time, for example
      through optimiser moments that are averaged with other periods.
    """
    rounds = case.invariants.first("rounds")
    argument = partial(case.invariants.argument, rounds)
    period = argument("period")
    if rounds is None or period is None:
        raise DoesNotApply("the variant does not declare rounds")
    timing = {rounds.arguments.get(role) for role in ("period", "first", "fragments", "warmup", "group_size")}
    if not timing & case.arguments.keys():  # the default may be longer than the run
        raise DoesNotApply("the variant does not have a period here")
    first_exchange = argument("first_in_group") or argument("first")
    group_size = argument("group_size", 1)

    # in the roll call each worker moves only its own coordinate, so the other coordinates show what it has received
    info = runs.run(case).batch(runs.ROLL_CALL).info
    allow_drift = case.has_mark(base.Learnt)
    changes = set[tuple[int, int]]()
    exchanges = set[tuple[int, int]]()
    for worker in range(case.num_workers):
        group = worker // group_size * group_size + np.arange(group_size)
        is_worker = info.workers == worker
        views, updates = (np.delete(rows[is_worker], group, axis=1) for rows in (info.views, info.updates))
        moves = np.diff(views, axis=0)
        seen = {step for step in _steps_with_change(moves, allow_drift=allow_drift) if step > argument("warmup", 0)}
        if allow_drift and not is_worker[0].any():
            seen.discard(1)
        changes |= {(worker, step) for step in seen}
        unexplained = (moves - updates[:-1]) / np.abs(views).max(initial=1)
        exchanges |= {
            (worker, step) for step in _steps_with_change(unexplained, allow_drift=allow_drift) if step in seen
        }
    changes = exchanges or changes  # if updates are the only way in which others are seen, they must keep the period

    if isinstance(period, periods.Period):
        ends = periods.averagings(period, runs.NUM_STEPS, first_exchange=first_exchange)
        off_schedule = sorted(
            (worker, step) for worker, step in changes if step not in ends and step - allow_drift not in ends
        )
        expected = f"in {ends}"
    else:
        lengths = np.broadcast_to(period, case.num_workers)
        expected = f"multiples of {period}"
        num_fragments = argument("num_fragments", 1)
        arrivals = np.arange(1, num_fragments + 1)[:, None] * lengths // num_fragments + argument("overlap", 0)
        if first_exchange is not None:
            arrivals = arrivals - lengths // num_fragments + first_exchange
            expected = f"{first_exchange} plus {expected}"

        off_schedule = []
        for worker, step in sorted(changes):
            since_arrival = step - arrivals[:, worker]
            if np.all((since_arrival < 0) | (since_arrival % lengths[worker] > allow_drift)):
                off_schedule.append((worker, step))

        needed = lengths + (first_exchange or 0)
        num_taken = np.bincount(info.workers[info.workers >= 0], minlength=case.num_workers)
        if not changes and np.sum(num_taken > needed) < min(2, case.num_workers):
            raise DoesNotApply(f"fewer than two workers take more than {needed.min()} of the {runs.NUM_STEPS} steps")

    if off_schedule:
        raise AssertionError(
            f"others become visible to (worker, after its steps) {off_schedule[:4]}, which are not {expected}; "
            "in between, a view may move only by the worker's `updates` in `base.info`, "
            "and by a constant from a field marked `Learnt[...]`; "
            "if workers also exchange in between, delete `rounds` from `INVARIANTS`"
        )
    if not (changes or case.num_workers == 1 or argument("merge") == 1):
        raise AssertionError("workers never learn of each other")


def _steps_with_change(moves: np.ndarray, *, allow_drift: bool) -> list[int]:
    """Return the steps whose `moves` [t, d] are not 0.

    With `allow_drift`, return the steps whose move differs from the previous move.
    """
    if allow_drift:
        moves = np.diff(moves, axis=0, prepend=0 * moves[:1])
    return [int(step) + 1 for step in np.flatnonzero(np.any(~(np.abs(moves) <= runs.ROUNDING), axis=1))]


def law_bits(case: Case) -> None:
    """In each step, a worker sends a whole number of messages with exactly the declared number of bits.

    The law allows for these cases:

    - If a message is sent in consecutive fragments, `num_fragments` fragments count as
      one message.
    - A variant declares any bits that it sends in addition to the parameters as
      `BITS_BESIDE`.
    - If gradients enter by layers, a message consists of exactly the layers that enter.
    - Messages may have any size if the module declares that `bits_sent` depends on the
      gradients, and does not declare `message_bits`.
    - A compressor acts only after a declared warm-up.
    - Some messages may be sent uncompressed, as in MARINA, if other messages are
      compressed.
    """
    message_bits = case.build().message_bits
    if "bits_sent" in case.adaptive_fields and message_bits is None:
        bits = runs.run(case).info.bits_sent
        assert np.all((bits >= 0) & (bits == np.round(bits))), f"{np.unique(bits)} are not numbers of bits"
        assert bits.any(), "nothing is ever sent; pass the bits of each worker to `base.info` as `bits_sent`"
        return

    info = runs.run(case).info
    params = settings.params()
    leaves = jax.tree.leaves(params)
    if case.is_by_layers:
        layer_bits = np.array([8 * leaf.nbytes for leaf in leaves])
        expected = np.any(split_layers(info.updates[runs.BOUNDED :]), axis=-1) @ layer_bits
        np.testing.assert_array_equal(info.bits_sent[runs.BOUNDED :], expected, "bits are not those of the layers sent")
        return

    compressor = case.message_compressors[0]
    of_rounds = partial(case.invariants.argument, case.invariants.first("rounds"))
    dense_bits = compressors.identity().bits(params)
    extra_bits = case.declarations.bits_beside

    bits = info.bits_sent.astype(float)
    warmup_steps = case.invariants.warmup_steps
    if roles.parts(case.arguments, compressors.Compressor) and warmup_steps:
        assert np.all(bits[:, :warmup_steps] == dense_bits), "the warm-up is not uncompressed"
        bits = bits[:, warmup_steps:]

    bits_per_message = compressor.bits(params) + extra_bits
    if message_bits is not None:
        bits_per_message = message_bits(params)
    num_fragments = of_rounds("num_fragments", 1)
    if of_rounds("fragments") is not None:  # rows of a leaf are compressed as a leaf of their own
        choice, num_fragments = cuts.check(of_rounds("fragments"), num_fragments)
        bits_per_message = sum(
            compressor.bits([leaves[index] if rows is None else leaves[index][rows] for index, rows in pieces.items()])
            for pieces in cuts.pieces(params, choice, num_fragments)
        )

    if num_fragments > 1:
        fragment_bits = bits[np.any(bits, axis=(1, 2))][:, np.any(bits, axis=(0, 2))]
        num_complete = fragment_bits.shape[1] // num_fragments * num_fragments
        bits = fragment_bits[:, :num_complete].reshape(len(fragment_bits), -1, num_fragments, bits.shape[2])
        assert bits.all(), "a fragment is missing"
        bits = bits.sum(axis=2)

    is_dense = bits == dense_bits + extra_bits
    num_messages = np.where(is_dense & bits[~is_dense].any(), 1, bits / bits_per_message)
    assert np.all(num_messages == np.round(num_messages)), (
        f"{np.unique(bits)} bits are not multiples of {bits_per_message}; if messages have another size, pass "
        "`message_bits` to `base.bind`, or declare the bits in addition to the parameters in the module: BITS_BESIDE"
    )
    assert num_messages.min() >= 0
    assert num_messages.max() <= max(1, case.num_workers), f"{num_messages.max()} messages of one worker in one step"
    assert num_messages.max() > 0, "nothing is ever sent; pass the bits of each worker to `base.info` as `bits_sent`"


def law_dependence(case: Case) -> None:
    """A step in which the state of a worker begins to depend on another worker has sent bits, and enough of them.

    The law perturbs one worker's gradients. It then watches the other workers' views,
    and their rows of all `Stacked` fields.

    The watched values must stay the same until bits are sent. After that, the number of
    independent ways in which they change must not exceed the count of numbers that fit
    in those bits.

    The law therefore finds a field that is averaged without being counted, even if
    other fields are sent in the same step.
    """
    if case.build().num_workers == 1:
        raise DoesNotApply("there is only one worker")
    fault = next(dependence.faults(case), None)
    assert fault is None, f"{fault}; add all that a worker sends to `bits_sent` of `base.info`"


def law_traffic(case: Case) -> None:
    """On a mesh, devices exchange what the method sends, or one dense average, however many workers there are.

    In a step in which the method sends nothing, nothing large may move between workers.

    An algorithm that cannot meet these limits gives the reason as `extra_traffic`.
    Declaring `extra_traffic` without need also breaks the law.
    """
    faults = list(traffic.faults(case))
    for fault, reason in faults:
        assert reason, (
            f"{fault} (P: its share of the parameters). Mark the fields of `State` with a row for each worker as "
            "`Stacked`; if the traffic cannot be avoided, say why: base.bind(..., extra_traffic=...)"
        )
    if faults:
        raise DoesNotApply(f"extra traffic is declared: {faults[0][1]}")
    reason = case.build().extra_traffic
    assert not reason, f"extra_traffic = {reason!r} is declared, but devices exchange no more than they may"


def law_cost(case: Case) -> None:
    """A step costs what its gradients and messages need, however many workers wait and however long delays may be.

    The bytes and operations of a step must not grow like the model size times n, or
    times the longest delay. This also applies with metrics and with several seeds.

    An algorithm that needs such work gives the reason as `extra_cost`. Declaring
    `extra_cost` without need also breaks the law.
    """
    reason = None
    for fault, reason in cost.faults(case):
        assert reason, f"{fault}. {cost.ADVICE}"
    if reason:
        raise DoesNotApply(f"extra cost is declared: {reason}")
    reason = cost.measure(case, cost.WORKERS[1]).algorithm.extra_cost
    has_fixed_delay = case.arguments.keys() & cost.LATE.keys()  # which may be what the declaration is about
    assert not reason or has_fixed_delay, f"extra_cost = {reason!r} is declared, but a step costs no more than it may"
