"""The equations of the variants with local steps."""

import jax
import numpy as np

from elastic_jax import mixings
from in_numpy.tiny import (
    ADAMW,
    ALL,
    BITS,
    HALF,
    HALF_BITS,
    IS_PRESENT,
    KEY,
    LEAF_OF_ENTRY,
    LINK,
    MEMBERS,
    POST_LOCAL,
    START,
    WEIGHTS,
    D,
    N,
    Optimizer,
    compare,
    copies,
    decaying,
    is_due,
    mask_of_half,
    message_bits,
    shares,
)

TIMETABLE = {"period": 3, "first_exchange": 5}
REAL = TIMETABLE | {"optimizer": ADAMW}
UNEQUAL = {"optimizer": ADAMW, "period": (1, 3, 4, 2), "num_sampled": 3, "worker_weights": WEIGHTS}
LEAVING = {"optimizer": ADAMW, "members": MEMBERS}

draw_participants = jax.jit(mixings.draw_participants, static_argnames=("num_workers", "num_sampled"))


def participants(key, number):
    return np.asarray(draw_participants(key, num_workers=N, num_sampled=number))


def working(t, period, workers):
    """Return the participants, with -1 for those that wait: one with a shorter period does so before its last step."""
    if isinstance(period, int):
        return workers
    place = t % max(period)
    return np.where((place == max(period) - 1) | (place < np.take(period, workers) - 1), workers, -1)


def rejoin(run, members, x, z, opt_states_at_return):
    """Return who is present in this step. Workers that return start from z."""
    if not members:
        return np.ones(N, bool)
    is_present, was_present = IS_PRESENT[run.t], IS_PRESENT[run.t - 1] | (run.t == 0)
    returning, staying = ALL[is_present & ~was_present], ALL[is_present & was_present]
    x[returning] = z
    run.optimizer.schedule_steps[returning] = run.t
    if opt_states_at_return == "reset":
        run.optimizer.reset(returning)
    elif opt_states_at_return == "copied" and len(staying):
        run.optimizer.moments[returning] = run.optimizer.moments[staying[0]]
        run.optimizer.counts[returning] = run.optimizer.counts[staying[0]]
    return is_present


@compare(
    {},
    REAL | {"worker_weights": WEIGHTS, "warmup_steps": 2, "group_size": 2},
    REAL | {"worker_weights": WEIGHTS, "num_sampled": 3, "opt_states_at_averaging": "averaged"},
    {"optimizer": ADAMW, "period": (2, 3, 2, 6), "opt_states_at_averaging": "reset"},
    LEAVING | {"period": POST_LOCAL, "min_members": 2, "opt_states_at_return": "copied", "worker_weights": WEIGHTS},
    LEAVING | TIMETABLE,
)
def test_local_sgd(
    run,
    period=4,
    first_exchange=None,
    warmup_steps=0,
    group_size=1,
    worker_weights=(1,) * N,
    num_sampled=None,
    opt_states_at_averaging="kept",
    members=None,
    min_members=1,
    opt_states_at_return="kept",
):
    x, z, p, is_counted = copies(), START, shares(worker_weights), np.ones(N, bool)
    for t in run:
        is_present = rejoin(run, members, x, z, opt_states_at_return)
        is_counted &= is_present
        size = N if t < warmup_steps else group_size
        in_groups = np.array([shares(p * (ALL // size == i // size)) for i in ALL])
        g = in_groups @ run.grads(x, np.where(is_present, ALL, -1))
        x[is_present] += run.optimizer(g[is_present], x[is_present], is_present)

        due = np.array([is_due(t + 1, period[i] if type(period) is tuple else period, first_exchange) for i in ALL])
        if num_sampled:
            due &= np.asarray(jax.random.permutation(run.keys.schedule, N)) < num_sampled
        sends = due & is_counted & (is_counted.sum() >= min_members)
        if sends.any():
            z = shares(p * sends) @ x
            if opt_states_at_averaging == "averaged":
                run.optimizer.moments[due] = np.tensordot(shares(p * sends), run.optimizer.moments, 1)
            elif opt_states_at_averaging == "reset":
                run.optimizer.reset(due)
        x[due] = z
        is_counted |= due
        num_messages = sends * (3 if opt_states_at_averaging == "averaged" else 1) + (size > 1)
        yield shares(p * is_present) @ x, {"weights": shares(p * is_present), "bits_sent": BITS * num_messages}


@compare(
    {"compressor": HALF, "error_feedback": True},
    REAL | {"outer_optimizer": ADAMW, "num_fragments": 2, "overlap": 2, "merge": 0.3},
    {"fragments": (1, np.array([0, 1, 0]))},
    LEAVING
    | {
        "period": POST_LOCAL,
        "min_members": 2,
        "opt_states_at_return": "reset",
        "compressor": HALF,
        "error_feedback": 0.7,
        "mean_over": "senders",
    },
)
def test_outer_optimizer_sgd(
    run,
    outer_optimizer="nesterov",
    period=4,
    first_exchange=None,
    num_fragments=1,
    fragments=None,
    overlap=0,
    merge=0.0,
    compressor=None,
    error_feedback=False,
    mean_over="workers",
    members=None,
    min_members=1,
    opt_states_at_return="kept",
):
    fragment_of_entry = np.repeat(np.hstack(fragments), [2, 3, 3, 3]) if fragments else LEAF_OF_ENTRY % num_fragments
    firsts = [first_exchange]
    if fragment_of_entry.any():  # the second of two fragments follows after half a period, rounded up
        firsts = (first_exchange or period // 2) + np.array([0, (period + 1) // 2])
    x, z, e, outer, is_counted = copies(), START, np.zeros((N, D)), Optimizer(outer_optimizer), np.ones(N, bool)
    for t in run:
        is_present = rejoin(run, members, x, z, opt_states_at_return)
        is_counted &= is_present
        x += run.updates(x, np.where(is_present, ALL, -1))
        bits = 0
        for fragment, first in enumerate(firsts):
            has = fragment_of_entry == fragment
            if is_due(t + 1, period, first) and is_counted.sum() >= min_members:
                d = (z - x + error_feedback * e)[is_counted]
                m = run.compress(compressor, d, is_counted)
                e[is_counted] = d - m
                number = np.maximum(np.count_nonzero(m, axis=0), 1) if mean_over == "senders" else len(m)
                z = z + has * outer(m.sum(0) / number, z, fragment)
                bits += is_counted * message_bits(compressor) * has.mean()
            if is_due(t + 1 - overlap, period, first):
                x = np.where(has, merge * x + (1 - merge) * z, x)
                is_counted[:] = True
        yield x[is_present].mean(0), {"weights": shares(is_present), "bits_sent": bits}


@compare(
    {},
    REAL | {"group_optimizer": ADAMW, "outer_optimizer": ADAMW, "global_period": 2, "merge": 0.3},
    REAL | {"global_period": 2, "merge": 0.3},  # the route does not cover an optimiser of the groups
    {"num_groups": 4, "period": 2, "global_period": 3, "first_exchange": 5, "first_group_exchange": 3},
)
def test_hierarchical_sgd(
    run,
    group_optimizer=1.0,
    outer_optimizer="nesterov",
    num_groups=2,
    period=4,
    global_period=4,
    first_exchange=None,
    first_group_exchange=None,
    merge=0.0,
):
    in_groups, outer, size = Optimizer(group_optimizer), Optimizer(outer_optimizer), N // num_groups
    x, z, s, w = copies(), copies(number=num_groups), START, START
    for t in run:
        x = x + run.updates(x)
        due = is_due(t + 1, period, first_group_exchange or (first_exchange or 0) % period)
        is_global = is_due(t + 1, period * global_period, first_exchange)
        if due:
            z = z + in_groups(z - x.reshape(num_groups, size, D).mean(1), z, ALL[:num_groups])
            if is_global:
                w = w + outer((s - z).mean(0), w, 0)
                s = z = merge * z + (1 - merge) * w
            x = z.repeat(size, axis=0)
        yield x.mean(0), {"bits_sent": BITS * due + BITS * is_global * (ALL % size == 0)}


@compare(
    {},
    REAL | {"num_sampled": 3, "worker_weights": WEIGHTS, "proximal": 0.4},
    REAL | {"opt_states_at_joining": "reset", "server_optimizer": ADAMW},
    UNEQUAL | {"opt_states_at_joining": "reset", "proximal": 0.4},
)
def test_federated_averaging_sgd(
    run,
    period=4,
    first_exchange=None,
    num_sampled=N,
    worker_weights=(1,) * N,
    opt_states_at_joining="kept",
    server_optimizer=1.0,
    proximal=0.0,
):
    z, server = START, Optimizer(server_optimizer)
    x, workers = copies(z, num_sampled), participants(KEY, num_sampled)
    for t in run:
        q = shares(np.take(worker_weights, workers))
        run.optimizer.schedule_steps[:] = t
        active = working(t, period, workers)
        works, grads, x = active >= 0, run.grads(x, active) + proximal * (x - z), x.copy()
        x[works] += run.optimizer(grads[works], x[works], active[works])
        if due := is_due(t + 1, np.max(period), first_exchange):
            z = z + server(z - q @ x, z, 0)
            x, workers = copies(z, num_sampled), participants(run.keys.schedule, num_sampled)
            if opt_states_at_joining == "reset":
                run.optimizer.reset(workers)
        yield q @ x, {"weights": q * works, "bits_sent": BITS * due}


@compare(
    TIMETABLE | {"opt_states_at_joining": "kept"},
    {"period": (1, 3, 4, 2), "step_size": decaying},
    UNEQUAL,
)
def test_normalized_averaging_sgd(
    run, period, first_exchange=None, num_sampled=N, worker_weights=(1,) * N, opt_states_at_joining="reset"
):
    z, a = START, 0
    x, workers = copies(z, num_sampled), participants(KEY, num_sampled)
    for t in run:
        q, active = shares(np.take(worker_weights, workers)), working(t, period, workers)
        run.optimizer.schedule_steps[:] = t
        x = x + run.updates(x, active)
        a += (active >= 0) * run.alpha(t, True)  # for a constant gradient, all of Adam's updates are like its first
        if due := is_due(t + 1, np.max(period), first_exchange):
            z = z + (q @ a) * (q / a) @ (x - z)
            x, workers, a = copies(z, num_sampled), participants(run.keys.schedule, num_sampled), 0
            if opt_states_at_joining == "reset":
                run.optimizer.reset(workers)
        yield q @ x, {"weights": q * (active >= 0), "bits_sent": BITS * due}


@compare(
    TIMETABLE | {"step_size": decaying},
    {"optimizer": ADAMW, "num_sampled": 3, "server_step_size": 0.7},
    {"optimizer": ADAMW, "follows_schedule": False, "period": 3},
    UNEQUAL | {"opt_states_at_joining": "reset"},
)
def test_scaffold_sgd(
    run,
    period=8,
    first_exchange=None,
    num_sampled=N,
    worker_weights=(1,) * N,
    opt_states_at_joining="kept",
    server_step_size=1.0,
    follows_schedule=True,
):
    z, q, p, length = START, np.zeros((N, D)), shares(worker_weights), 0
    x, workers = copies(z, num_sampled), participants(KEY, num_sampled)
    for t in run:
        weights, active = shares(p[workers]), working(t, period, workers)
        run.optimizer.schedule_steps[:] = t
        alpha = (active >= 0)[:, None] * run.alpha(t, follows_schedule)
        x = x + run.updates(x, active) + alpha * (q[workers] - p @ q)
        length += alpha
        if due := is_due(t + 1, np.max(period), first_exchange):
            q[workers] += (z - x) / length - p @ q
            z = z + server_step_size * (weights @ x - z)
            x, workers, length = copies(z, num_sampled), participants(run.keys.schedule, num_sampled), 0
            if opt_states_at_joining == "reset":
                run.optimizer.reset(workers)
        yield weights @ x, {"weights": weights * (active >= 0), "bits_sent": BITS * due}


@compare(
    {"step_size": decaying},
    {"optimizer": ADAMW, "mean_period": 2.5},
    {"optimizer": ADAMW, "follows_schedule": False, "mean_period": 2.5},
)
def test_scaffnew_sgd(run, mean_period=8.0, follows_schedule=True):
    x, duals = copies(), 0
    for t in run:
        x = x + run.updates(x) - run.alpha(t, follows_schedule) * duals
        if due := bool(jax.random.bernoulli(run.keys.schedule, 1 / mean_period)):
            duals = duals + (x - x.mean(0)) / (run.alpha(t, follows_schedule) * mean_period)
            x = copies(x.mean(0))
        yield x.mean(0), {"bits_sent": BITS * due}
    assert np.any(duals)


@compare(REAL | {"max_length": 0.15})
def test_clipped_local_sgd(run, max_length, period, first_exchange):
    x = copies()
    for t in run:
        u = run.updates(x)
        x = x + u * np.minimum(1, max_length / np.linalg.norm(u, axis=1, keepdims=True))
        if due := is_due(t + 1, period, first_exchange):
            x = copies(x.mean(0))
        yield x.mean(0), {"bits_sent": BITS * due}


@compare(REAL)
def test_cocod_sgd(run, period, first_exchange):
    x = z = copies()
    for t in run:
        x = x + run.updates(x)
        if due := is_due(t + 1, period, first_exchange):
            x = z = z.mean(0) + x - z
        yield x.mean(0), {"bits_sent": BITS * due}


@compare({}, REAL | {"pull": 0.3, "anchor_decay": 0.4})
def test_overlap_local_sgd(run, pull=0.6, anchor_decay=0.0, period=4, first_exchange=None):
    x, z, m = copies(), START, 0
    for t in run:
        x = x + run.updates(x)
        if due := is_due(t + 1, period, first_exchange):
            x = (1 - pull) * x + pull * z
            m = anchor_decay * m + z - x.mean(0)
            z = z - m
        yield (1 - pull) * x.mean(0) + pull * z, {"weights": (1 - pull) / N, "bits_sent": BITS * due}


@compare({"optimizer": ADAMW, "fraction": 0.5})
def test_sparta_sgd(run, fraction):
    x = copies()
    for _ in run:
        x = x + run.updates(x)
        x = np.where(mask_of_half(run.keys.schedule), x.mean(0), x)
        yield x.mean(0), {"bits_sent": HALF_BITS}


@compare({}, REAL | {"mixing": mixings.one_peer_exponential(N + 2), "num_auxiliary": 2})
def test_cooperative_sgd(run, mixing=None, num_auxiliary=0, period=4, first_exchange=None):
    x, k = copies(number=N + num_auxiliary), 0
    for t in run:
        x[:N] += run.updates(x[:N])
        if due := is_due(t + 1, period, first_exchange):
            x = (x + np.roll(x, -(2 ** (k % 3)), axis=0)) / 2 if mixing else copies(x.mean(0))
            k += 1
        yield x.mean(0), {"weights": 1 / len(x), "bits_sent": BITS * due}


@compare({}, REAL | {"elasticity": 0.15, "combine_first": True})
def test_elastic_averaging_sgd(run, elasticity=2 / (N + 2), period=4, first_exchange=None, combine_first=False):
    x, z = copies(), START
    for t in run:
        y = x + run.updates(x)
        due = is_due(t + 1, period, first_exchange)
        forces = due * elasticity * ((x if combine_first else y) - z)
        x = y - forces
        z = z + forces.sum(0)
        yield (x.sum(0) + z) / (N + 1), {"weights": 1 / (N + 1), "bits_sent": BITS * due}


@compare({}, REAL | {"elasticity": 0.15, "first_exchange": 1, "link": LINK})
def test_asynchronous_elastic_averaging_sgd(run, elasticity=0.9 / N, period=4, first_exchange=None):
    x, z, meetings = copies(), START, np.zeros(N)
    run.begin(ALL, round_trips=is_due(1, period, first_exchange))
    for t in run:
        i = run.finish()
        due = is_due(run.num_jobs[i], period, first_exchange)
        force = due * elasticity * (x[i] - z)
        x[i] += run.optimizer(run.grad(x[i], i), x[i], i) - force
        z = z + force
        yield (x.sum(0) + z) / (N + 1), {"weights": 1 / (N + 1), "bits_sent": BITS * due, "staleness": t - meetings[i]}
        meetings[i] = t + 1 if due else meetings[i]
        run.begin(i, round_trips=is_due(run.num_jobs[i] + 1, period, first_exchange))
