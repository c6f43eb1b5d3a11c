"""The equations of the synchronous variants."""

import numpy as np
import scipy.fft

from elastic_jax import barriers, clocks, compressors, crashes, deadlines
from elastic_jax.compressors import low_rank
from in_numpy.tiny import (
    ADAMW,
    ALL,
    BITS,
    CLOCK,
    DROPS,
    HALF,
    IS_DELIVERED,
    KEY,
    LEAF_OF_ENTRY,
    START,
    TIMES,
    WEIGHTS,
    D,
    N,
    Optimizer,
    T,
    as_tree,
    as_vectors,
    compare,
    copies,
    decaying,
    message_bits,
    shares,
)


@compare({"compressor": HALF}, {"optimizer": ADAMW, "compressor": HALF, "error_feedback": True})
def test_synchronous_sgd(run, compressor, error_feedback=False):
    x, e = START, np.zeros((N, D))
    for _ in run:
        u = run.updates(copies(x))
        m = run.compress(compressor, e + u)
        e = error_feedback * (e + u - m)
        x = x + m.mean(0)
        yield x + e.mean(0), {"updates": u if error_feedback else m, "bits_sent": message_bits(compressor)}


class RankOne:
    """PowerSGD's projection of the matrices. The bias is sent whole."""

    bits = 64 * (2 + 3 + 3)

    def __init__(self):
        self.q = np.asarray(low_rank.first_factors(KEY, as_tree(START), rank=1)[0])

    def __call__(self, rows):
        biases, matrices = as_tree(rows)
        p = matrices.mean(0) @ self.q
        p /= np.linalg.norm(p)
        self.q = matrices.mean(0).T @ p
        return as_vectors((biases, p @ p.T @ matrices))


@compare({"optimizer": ADAMW, "rank": 1})
def test_power_sgd(run, rank):
    x, e, project = START, np.zeros((N, D)), RankOne()
    for _ in run:
        u = run.updates(copies(x))
        m = project(e + u)
        e = e + u - m
        x = x + m.mean(0)
        yield x + e.mean(0), {"updates": u, "bits_sent": RankOne.bits}


POWER = compressors.power_sgd(1, min_compression_rate=1.0)


@compare({"compressor": HALF}, {"optimizer": ADAMW, "compressor": POWER, "error_feedback": True, "warmup_steps": 3})
def test_data_parallel_sgd(run, compressor, error_feedback=False, warmup_steps=0):
    x, e, project = START, np.zeros((N, D)), RankOne()
    for t in run:
        w = e + run.grads(copies(x))
        if t < warmup_steps:
            m, info = w, {}
        elif compressor is POWER:
            m, info = project(w), {"bits_sent": RankOne.bits}
        else:
            m = run.compress(compressor, w)
            info = {"bits_sent": message_bits(compressor), "updates": -run.step_size(t) * m}
        e = error_feedback * (w - m)
        x = x + run.optimizer(m.mean(0), x, 0)
        yield x, info


@compare({"compressor": HALF}, {"optimizer": ADAMW, "compressor": HALF, "momentum": 0.3})
def test_ef21_sgd(run, compressor, momentum=0.0):
    x, m, estimates = START, 0, 0
    for t in run:
        m = momentum * m + (1 - momentum) * run.grads(copies(x))
        estimates = estimates + run.compress(compressor, m - estimates)
        x = x + run.optimizer(estimates.mean(0), x, 0)
        of_sgd = {} if run.optimizer.rule is ADAMW else {"updates": -run.step_size(t) * estimates}
        yield x, {"bits_sent": message_bits(compressor), **of_sgd}


@compare({}, {"optimizer": ADAMW, "compressor": HALF, "momentum": 0.7, "mean_over": "workers", "chunk_size": 2})
def test_demo_sgd(run, compressor=None, momentum=0.999, mean_over="senders", chunk_size=None):
    def transform(function, rows):  # 2 does not divide 3, so the chunks of the matrix are then single entries
        bias, matrix = as_tree(rows)
        matrix = matrix if chunk_size else function(matrix, axes=(-2, -1), norm="ortho")
        return as_vectors((function(bias, axes=-1, norm="ortho"), matrix))

    def largest(rows):
        return np.hstack([leaf * (abs(leaf) == abs(leaf).max(1, keepdims=True)) for leaf in np.hsplit(rows, [2])])

    x, m = START, 0
    for _ in run:
        m = momentum * m + run.grads(copies(x))
        q = transform(scipy.fft.dctn, m)
        q = run.compress(compressor, q) if compressor else largest(q)
        m = m - transform(scipy.fft.idctn, q)
        mean = q.sum(0) / (np.maximum(np.count_nonzero(q, axis=0), 1) if mean_over == "senders" else N)
        u = run.optimizer(np.sign(transform(scipy.fft.idctn, mean).round(13)), x, 0)
        x = x + u
        yield x, {"updates": u, "bits_sent": message_bits(compressor) if compressor else (64 + 1) + (64 + 4)}


HEARS = np.ones((T, N, N), bool)
HEARS[2, :, 1] = [True, False, False, False]  # the last update of worker 1 only reaches worker 0
HEARS[5, :, 3] = [False, True, False, False]  # that of worker 3 reaches no survivor


@compare({"crashes": crashes.trace(HEARS)}, {"optimizer": ADAMW, "crashes": crashes.trace(HEARS), "substitute": True})
def test_crash_sgd(run, crashes, substitute=False):
    x, y, is_alive = START, copies(), np.ones(N, bool)
    for t in run:
        u = run.updates(y, np.where(is_alive, ALL, -1))
        survives = is_alive & HEARS[t].diagonal()
        for i in ALL[survives]:
            y[i] += sum(u[j] if HEARS[t, i, j] else substitute * u[i] for j in ALL[is_alive]) / N
        weights = (is_alive & (substitute | HEARS[t, survives].any(0))) / N
        x = x + weights @ u
        yield x, {"weights": weights, "bits_sent": BITS * is_alive}
        is_alive = survives


@compare(
    {"drops": DROPS},
    {"drops": DROPS, "substitute": True, "max_missing": 3, "optimizer": ADAMW},
    {"drops": DROPS, "piggyback": False, "max_missing": 5},
    {"drops": DROPS, "piggyback": False, "substitute": True},
)
def test_lossy_sgd(run, drops, piggyback=True, substitute=False, max_missing=np.inf):
    x, sent = START, []
    missing = [[[] for _ in ALL] for _ in ALL]  # [receiver][sender]: the steps of the updates that have not arrived
    for t in run:
        gaps = [sum(sent[s][j] - substitute * sent[s][i] for j in ALL for s in missing[i][j]) for i in ALL]
        sent.append(run.updates(np.array([x - gap / N for gap in gaps])))
        counts = np.array([list(map(len, row)) for row in missing])
        for i in ALL:
            needed = 0 if piggyback else counts[i].sum()
            for j in ALL:
                needed += ~IS_DELIVERED[t, i, j] * (1 + piggyback * counts[i, j])
                if not IS_DELIVERED[t, i, j] and needed <= max_missing:
                    missing[i][j].append(t)
                elif piggyback:
                    missing[i][j].clear()
        x = x + sent[t].mean(0)
        # a message for each receiver that is behind, and one for all others
        num_messages = np.minimum(np.count_nonzero(counts, axis=0) + 1, N - 1)
        yield x, {"staleness": counts.max(1), "bits_sent": BITS * num_messages} if piggyback else {}


OVER_WORKERS = barriers.trace(IS_DELIVERED)
OVER_LAYERS = barriers.trace(IS_DELIVERED[..., :2], over="layers")


@compare(
    {"barrier": OVER_WORKERS},
    {"barrier": OVER_WORKERS, "substitute": True, "optimizer": ADAMW},
    {"barrier": OVER_LAYERS, "step_size": decaying},
    {"barrier": OVER_LAYERS, "substitute": True},
)
def test_elastic_scheduling_sgd(run, barrier, substitute=False):
    y, x, was_late = copies(), START, False
    for t in run:
        u = run.updates(y)
        has = IS_DELIVERED[t][:, :, None] if barrier is OVER_WORKERS else IS_DELIVERED[t][:, None, LEAF_OF_ENTRY]
        y = x + np.array([np.where(has[i], u, substitute * u[i]).mean(0) for i in ALL])
        x = x + u.mean(0)
        yield x, {"staleness": was_late}
        was_late = ~has.all(axis=(1, 2))


DEADLINE = deadlines.after(0.75, CLOCK._replace(survival=clocks.exponential().survival))


@compare({"deadline": DEADLINE}, {"deadline": DEADLINE, "is_corrected": False, "optimizer": ADAMW})
def test_layerwise_straggler_sgd(run, deadline, is_corrected=True):
    x = START
    limits = np.array([0.75, 1.5])[LEAF_OF_ENTRY]  # the last of two layers is reached in half of a gradient's time
    for t in run:
        has = TIMES[:, t, None] <= limits
        u = has * run.optimizer(has * run.grads(copies(x)), x)
        if is_corrected:
            u *= N / np.maximum(has.sum(0), 1) / (1 - np.exp(-limits) ** N)
        x = x + u.mean(0)
        yield x, {"updates": u, "bits_sent": 64 * has.sum(1), "elapsed": min(0.75, TIMES[:, t].max())}


@compare(
    {"penalty": 8.0},
    {"step_size": decaying, "rho": 0.5, "weight_decay": 0.3, "decay": 0.8, "epsilon": 0.1, "worker_weights": WEIGHTS},
    {"optimizer": ADAMW, "rho": 0.0, "penalty": 4.0},
)
def test_inexact_admm_sgd(
    run, penalty=None, rho=1.0, weight_decay=0.0, decay=0.999, epsilon=1e-8, worker_weights=(1,) * N
):
    if penalty and run.optimizer.rule is not ADAMW:
        run.optimizer = Optimizer(1 / penalty)
    x, duals, q = START, 0, 0
    for t in run:
        sigma, next_sigma = (penalty or 1 / run.step_size(s) for s in (t, t + 1))
        d = duals - sigma * run.updates(copies(x))
        q = decay * q + (1 - decay) * d**2
        w = x - d / (sigma + rho * (np.sqrt(q / (1 - decay ** (t + 1))) + epsilon))
        duals = duals + sigma * (w - x)
        x = shares(worker_weights) @ (next_sigma * w + duals) / (next_sigma + weight_decay)
        yield x, {"weights": shares(worker_weights)}
