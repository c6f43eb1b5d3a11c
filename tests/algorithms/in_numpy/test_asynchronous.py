"""The equations of the asynchronous variants. They keep all past parameters and messages, and no rings."""

import functools

import jax
import numpy as np

from elastic_jax import clocks, compensations, delays, reads, schedules
from in_numpy.tiny import (
    ADAMW,
    ALL,
    BITS,
    CLOCK,
    CURVATURES,
    DROPS,
    HALF,
    IS_DELIVERED,
    IS_PRESENT,
    LEAF_OF_ENTRY,
    LINK,
    MEMBERS,
    START,
    TARGETS,
    D,
    N,
    Optimizer,
    T,
    compare,
    copies,
    decaying,
    message_bits,
)

DELAYS = np.random.default_rng(1).integers(0, 4, (T, N, N)) * (1 - np.eye(N, dtype=int))
IS_UNSEEN = np.random.default_rng(2).random((T, 3, D)) < 0.15
FIXED, ADAPTIVE = compensations.fixed(0.3), compensations.adaptive(0.7, decay=0.6)
REAL = {"optimizer": ADAMW, "link": LINK}


class Compensation:
    """g + λ g ⊙ g ⊙ (x - v)."""

    def __init__(self, rule):
        self.rule = rule
        self.squares = 0

    def __call__(self, g, missing):
        self.squares = 0.6 * self.squares + 0.4 * g**2
        strength = {None: 0, FIXED: 0.3, ADAPTIVE: 0.7 / np.sqrt(self.squares + 1e-7)}[self.rule]
        return g + strength * g * g * missing


@compare(
    {"delays": delays.trace(DELAYS[:, 0])},
    {"delays": delays.trace(DELAYS[:, 0]), "max_delay": 5, "compensation": FIXED, "optimizer": ADAMW},
)
def test_delayed_sgd(run, delays, max_delay=None, compensation=None):
    xs, compensate = [START], Compensation(compensation)
    for t in run:
        ages = np.minimum(DELAYS[t, 0], t)
        v = np.array(xs)[t - ages]
        xs.append(xs[t] + run.optimizer(compensate(run.grads(v), xs[t] - v), v).mean(0))
        yield xs[-1], {"staleness": ages}


@compare(
    {},
    {"num_stages": 3, "leaf_stages": {"0": 2, "1": 0}},
    {"leaf_delays": {"0": 1, "1": 3}, "prediction": 0.7, "compensation": ADAPTIVE, "optimizer": ADAMW},
)
def test_pipeline_sgd(run, leaf_delays=None, num_stages=4, leaf_stages=None, prediction=0.0, compensation=None):
    # by default, a leaf is in the quarter of the 11 entries that has its middle
    stages = np.array(list(leaf_stages.values()) if leaf_stages else [0, 2])
    ages = (np.array(list(leaf_delays.values())) if leaf_delays else num_stages - 1 - stages)[LEAF_OF_ENTRY]
    xs, compensate = [START], Compensation(compensation)
    for t in run:
        old, older = (np.array(xs)[np.maximum(s - ages, 0), np.arange(D)] for s in (t, t - 1))
        v = copies(old + prediction * ages * (old - older))
        xs.append(xs[t] + run.optimizer(compensate(run.grads(v), xs[t] - v), xs[t]).mean(0))
        yield xs[-1], {"staleness": min(t, ages.max())}


LATE = {"delays": delays.trace(DELAYS)}


@compare(
    LATE | {"compressor": HALF, "error_feedback": True, "optimizer": ADAMW},
    LATE | {"drops": DROPS, "compressor": HALF, "max_delay": 4},
    LATE | {"drops": DROPS, "max_lost": 5, "fifo": False, "substitute": True, "optimizer": ADAMW},
)
def test_asynchronous_sgd(
    run,
    delays,
    max_delay=None,
    fifo=True,
    drops=None,
    max_lost=np.inf,
    substitute=False,
    compressor=None,
    error_feedback=False,
):
    x, e, sent = START, np.zeros((N, D)), []
    arrivals = np.zeros((T, N, N))  # [step of sending, receiver, sender]
    for t in run:
        v, staleness = copies(), np.zeros(N)
        for s, i, j in np.ndindex(t, N, N):
            v[i] += (sent[s][j] if arrivals[s, i, j] <= t else substitute * sent[s][i]) / N
            if t < arrivals[s, i, j] < np.inf:
                staleness[i] = max(staleness[i], t - s)
        u = run.updates(v)
        sent.append(run.compress(compressor, e + u))
        e = error_feedback * (e + u - sent[t])
        arrivals[t] = np.maximum(t + 1 + DELAYS[t], fifo * arrivals.max(0, where=arrivals < np.inf, initial=0))
        for i, j in np.argwhere(~IS_DELIVERED[t]):
            if drops and np.isinf(arrivals[:, i]).sum() < max_lost:
                arrivals[t, i, j] = np.inf
        u = u if error_feedback else sent[t]
        x = x + u.mean(0)
        yield x, {"updates": u, "staleness": staleness, "bits_sent": (N - 1) * message_bits(compressor)}


@compare(
    {"reads": reads.trace(IS_UNSEEN), "compressor": HALF},
    {"reads": reads.trace(IS_UNSEEN), "compressor": HALF, "error_feedback": True, "optimizer": ADAMW},
)
def test_shared_memory_sgd(run, reads, compressor, error_feedback=False):
    e, writes = np.zeros((N, D)), []
    for t in run:
        i = int(jax.random.randint(jax.random.fold_in(run.keys.schedule, 2**30), (), 0, N, np.int32))
        ages = [age for age in (1, 2, 3) if age <= t and IS_UNSEEN[t, age - 1].any()]
        v = START + sum(writes) - sum(IS_UNSEEN[t, age - 1] * writes[-age] for age in ages)
        u = run.optimizer(run.grad(v, i), v, i)
        writes.append(run.compress(compressor, e[i] + u, i))
        e[i] = error_feedback * (e[i] + u - writes[t])
        info = {"staleness": max(ages, default=0), "bits_sent": message_bits(compressor)}
        yield START + sum(writes) + e.sum(0), info | {"updates": u if error_feedback else writes[t]}


def rounds(run, rule, number, *, lengths=(1,) * N, members=None):
    """Yield t, the workers whose gradients make update t, and the steps at which they have read x."""
    reads, was_present = np.zeros(N, int), np.ones(N, bool)

    def read(workers, step):
        reads[workers] = step
        run.begin(workers, lengths=lengths)

    read(ALL, 0)
    for t in run:
        if members:
            read(ALL[IS_PRESENT[t] & ~was_present], t)
            was_present = IS_PRESENT[t]
            run.ends[~was_present] = np.inf
        arrived = []
        while len(arrived) < number:
            i = run.finish()
            if rule != "k_batch_fresh" or reads[i] == t:
                arrived.append((i, reads[i]))
            if "batch" in rule and len(arrived) < number:
                read(i, t)
        read(ALL if rule.endswith("_sync") else ALL[np.isinf(run.ends) & was_present], t + 1)
        yield t, *np.transpose(sorted(arrived))


def server(run, rule, number, weigh=lambda *_: 1):
    """X moves by its optimiser's update for the mean of the weighted gradients of a round."""
    xs = [START]
    for t, workers, read_steps in rounds(run, rule, number):
        v = np.array(xs)[read_steps]
        weights = np.ones(number) / number * weigh(t - read_steps, xs[t] - v)
        xs.append(xs[t] + run.optimizer(weights @ run.grads(v, workers), xs[t], 0))
        yield xs[-1], {"weights": weights, "staleness": t - read_steps}


def shorten(limit, ages, gaps):
    """Return min(C/‖x - v‖², α)/α for α = 0.1."""
    with np.errstate(divide="ignore"):
        return np.minimum(limit / np.sum(gaps**2, axis=1), 0.1) / 0.1


@compare(REAL | {"num_awaited": 3})
def test_k_sync_sgd(run, num_awaited):
    return server(run, "k_sync", num_awaited)


@compare(REAL | {"num_awaited": N})
def test_k_batch_sync_sgd(run, num_awaited):
    return server(run, "k_batch_sync", num_awaited)


@compare({"staleness_compensation": 0.01}, REAL | {"num_awaited": 2})
def test_k_async_sgd(run, num_awaited=1, staleness_compensation=np.inf):
    return server(run, "k_async", num_awaited, functools.partial(shorten, staleness_compensation))


@compare({"staleness_compensation": 0.01}, REAL | {"num_awaited": 3})
def test_k_batch_async_sgd(run, num_awaited=1, staleness_compensation=np.inf):
    return server(run, "k_batch_async", num_awaited, functools.partial(shorten, staleness_compensation))


@compare({"stops": True}, REAL | {"batch_size": 3})
def test_rennala_sgd(run, batch_size=1, stops=False):
    return server(run, "k_batch_sync" if stops else "k_batch_fresh", batch_size)


@compare(REAL | {"schedule": schedules.pure(N, num_awaited=2, clock=CLOCK)})
def test_scheduled_sgd(run, schedule):
    return server(run, "k_async", schedule.num_awaited)


@compare(
    {"schedule": schedules.pure(N, clock=CLOCK)},
    REAL | {"schedule": schedules.k_async(N, 2, clock=CLOCK), "threshold": 1, "rule": "drop"},
)
def test_delay_adaptive_sgd(run, schedule, threshold=N, rule="proportional"):
    def weigh(ages, gaps):
        return ages <= threshold if rule == "drop" else threshold / np.maximum(threshold, ages)

    return server(run, "k_async", schedule.num_awaited, weigh)


@compare(
    {"local_steps": 2, "step_size": decaying, "restarts_schedules": True},
    REAL
    | {
        "outer_optimizer": ADAMW,
        "num_awaited": 2,
        "local_steps": (2, 1, 2, 1),
        "staleness_exponent": 0.3,
        "members": MEMBERS,
    },
)
def test_fedbuff_sgd(
    run, local_steps, outer_optimizer=1.0, num_awaited=1, staleness_exponent=0.5, members=None, restarts_schedules=False
):
    xs, outer, lengths = [START], Optimizer(outer_optimizer), np.broadcast_to(local_steps, N)
    for t, workers, read_steps in rounds(run, "k_batch_async", num_awaited, lengths=lengths, members=members):
        delta, slots = 0, []
        for k, (i, s) in enumerate(zip(workers, read_steps, strict=True)):
            y, inner = xs[s], Optimizer(run.optimizer.rule)
            weight = (1 + t - s) ** -staleness_exponent / num_awaited
            for q in range(lengths[i]):
                inner.schedule_steps[:] = q if restarts_schedules else t
                y = y + inner(run.grad(y, i, repeat=list(workers[:k]).count(i) + q * num_awaited), y, i)
                slots.append((weight, t - s, BITS * (q == lengths[i] - 1)))
            for _ in range(lengths[i], max(lengths)):
                run.grad(y, -1)
                slots.append((0, 0, 0))
            delta += weight * (xs[s] - y)
        xs.append(xs[t] + outer(delta, xs[t], 0))
        yield xs[-1], dict(zip(("weights", "staleness", "bits_sent"), np.transpose(slots), strict=True))


@compare({}, REAL | {"compensation": ADAPTIVE})
def test_parameter_server_sgd(run, compensation=None):
    xs, compensate = [START], Compensation(compensation)
    for t, (i,), (s,) in rounds(run, "k_async", 1):
        xs.append(xs[t] + run.optimizer(compensate(run.grad(xs[s], i), xs[t] - xs[s]), xs[t], 0))
        yield xs[-1], {"staleness": t - s}


@compare({}, REAL | {"num_functions": 2})
def test_adsaga_sgd(run, num_functions=1):
    xs, table = [START], np.zeros((N, num_functions, D))
    for t, (i,), (s,) in rounds(run, "k_async", 1):
        j = int(jax.random.randint(jax.random.fold_in(run.keys.samples, 2**30 + 2), (), 0, num_functions, np.int32))
        g = run.grad(xs[s], i, example=j if num_functions > 1 else None)
        xs.append(xs[t] + run.optimizer(g - table[i, j] + table.mean(axis=(0, 1)), xs[t], 0))
        table[i, j] = g
        yield xs[-1], {"staleness": t - s}


@compare(REAL)
def test_ia2_sgd(run):
    xs, last_grads = [START], {}
    for t, (i,), (s,) in rounds(run, "k_async", 1):
        last_grads[i] = run.grad(xs[s], i)
        has_all = len(last_grads) == N
        xs.append(xs[t] + (run.optimizer(sum(last_grads.values()) / N, xs[t], 0) if has_all else 0))
        yield xs[-1], {"staleness": t - s, "weights": has_all / N}


@compare({}, REAL | {"batch_size": 6})
def test_malenia_sgd(run, batch_size=N):
    x, batches = START, [[] for _ in ALL]
    run.begin(ALL)
    for _ in run:
        i, weight = run.finish(), 0
        batches[i].append(run.grad(x, i))
        if all(batches) and 1 / np.mean([1 / len(batch) for batch in batches]) >= batch_size / N:
            x = x + run.optimizer(sum(np.mean(batch, 0) for batch in batches) / N, x, 0)
            weight = 1 / (N * len(batches[i]))
            batches = [[] for _ in ALL]
            run.begin(ALL)
        else:
            run.begin(i, round_trips=0.5)
        yield x, {"weights": weight}


@compare(REAL)
def test_ringleader_sgd(run):
    xs, reads, batches = [START], np.zeros(N, int), [[] for _ in ALL]
    next_batches = {}  # of the workers that have read in this round
    run.begin(ALL)
    for t in run:
        i = run.finish()
        next_batches.get(i, batches[i]).append(run.grad(xs[reads[i]], i))
        is_update = i not in next_batches and all(batches)
        mean = sum(np.mean(batch, 0) for batch in batches if batch) / N
        xs.append(xs[t] + (run.optimizer(mean, xs[t], 0) if is_update else 0))
        yield xs[-1], {"weights": is_update / (N * len(batches[i])), "staleness": t - reads[i]}
        run.begin(i, round_trips=1 if is_update else 0.5)
        if is_update:
            reads[i], next_batches[i] = t + 1, []
        if len(next_batches) == N:
            batches = [next_batches.pop(j) for j in ALL]


@compare(REAL, {"threshold": 3, "is_strict": False, "stops": True})
def test_ringmaster_sgd(run, threshold=N, is_strict=True, stops=False):
    xs, reads, missed = [START], np.zeros(N, int), np.zeros(N, int)
    is_too_old = np.greater_equal if is_strict else np.greater
    run.begin(ALL)
    for t in run:
        i = run.finish()
        g = run.grad(xs[reads[i]], i)
        is_used = not is_too_old(missed[i], threshold)
        xs.append(xs[t] + (run.optimizer(g, xs[t], 0) if is_used else 0))
        yield xs[-1], {"weights": is_used, "staleness": t - reads[i]}
        missed += is_used
        readers = ALL[(i == ALL) | (stops & is_too_old(missed, threshold))]
        reads[readers], missed[readers] = t + 1, 0
        run.begin(readers)


AS_IF_EXPONENTIAL = {"clock": CLOCK._replace(known_slope=clocks.exponential().known_slope)}


@compare(
    AS_IF_EXPONENTIAL | REAL | {"window": 1.5},
    AS_IF_EXPONENTIAL | {"waiting": "k_sync"},
    {"waiting": "k_batch_sync", "num_awaited": 2, "window": 1.5},
    {"waiting": "k_batch_async", "window": 1.5},
)
def test_adasync_sgd(run, num_awaited=1, waiting="k_async", window=10.0):
    def loss(x):
        return np.sum(CURVATURES * (x - TARGETS.mean(1)) ** 2)

    def cost(k):  # K² T'(K)
        return k**2 / (1 if "batch" in waiting else N - k)

    xs, reads, buffer, k, window_start = [START], np.zeros(N, int), [], num_awaited, 0
    run.begin(ALL)
    for t in run:
        i = run.finish()
        buffer.append(run.grad(xs[reads[i]], i))
        is_full = len(buffer) == k
        xs.append(xs[t] + (run.optimizer(np.mean(buffer, 0), xs[t], 0) if is_full else 0))
        yield xs[-1], {"weights": is_full / k, "staleness": (t - reads[i]) * waiting.endswith("_async")}
        if is_full or "batch" in waiting:
            readers = ALL if is_full and waiting.endswith("_sync") else ALL[np.isinf(run.ends)]
            reads[readers] = t + 1
            run.begin(readers)
        if is_full:
            buffer = []
        if is_full and run.now - window_start >= window:
            window_start = run.now
            k = max(k, sum(cost(ALL + 0.5) <= cost(num_awaited) * loss(START) / loss(xs[-1])))
    assert k > num_awaited
