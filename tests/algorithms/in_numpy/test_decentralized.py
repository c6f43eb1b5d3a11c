"""The equations of the decentralised variants."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import compressors, mixings, shares, topologies
from elastic_jax.compressors.compressor import Nearness
from in_numpy.tiny import (
    ADAMW,
    ALL,
    BITS,
    HALF,
    KEY,
    LINK,
    D,
    N,
    T,
    as_tree,
    as_vectors,
    compare,
    copies,
    decaying,
    is_due,
    message_bits,
)

RING, COMPLETE = topologies.ring(N), topologies.complete(N)
KITE = topologies.from_matrix(np.array([[3, 3, 3, 3], [3, 5, 4, 0], [3, 4, 5, 0], [3, 0, 0, 9]]) / 12)
TIMETABLE = {"period": 3, "first_exchange": 5}
REAL = {"optimizer": ADAMW, "topology": KITE}


def num_receivers(matrix):
    return np.count_nonzero(matrix, axis=0) - 1


def choose(key, choices):
    return choices[int(jax.random.randint(key, (), 0, len(choices), np.int32))]


@compare({}, TIMETABLE | {"optimizer": ADAMW, "mixing": mixings.one_peer_exponential, "combine_first": True})
def test_gossip_sgd(run, mixing=None, combine_first=False, period=1, first_exchange=None):
    x, k = copies(), 0
    for t in run:
        u, w = run.updates(x), np.eye(N)
        if is_due(t + 1, period, first_exchange):
            w = (w + np.roll(w, 2 ** (k % 2), axis=1)) / 2 if mixing else RING.mixing_matrix
            k += 1
        x = w @ x + u if combine_first else w @ (x + u)
        yield x.mean(0), {"bits_sent": BITS * num_receivers(w)}


@compare(REAL | {"link": LINK})
def test_asynchronous_gossip_sgd(run, topology):
    x, v, reads = copies(), copies(), np.zeros(N)
    run.begin(ALL)
    for t in run:
        i = run.finish()
        j = choose(jax.random.fold_in(run.keys.schedule, 1), np.flatnonzero(topology.adjacency[i]))
        x[i] = x[j] = (x[i] + x[j]) / 2
        x[i] += run.optimizer(run.grad(v[i], i), v[i], i)
        yield x.mean(0), {"weights": 1 / N, "staleness": t - reads[i], "bits_sent": 2 * BITS}
        v[i], reads[i] = x[i], t + 1
        run.begin(i)


@compare({"compressor": HALF}, REAL | {"compressor": HALF, "consensus_step_size": 0.3, "quantize_first": False})
def test_choco_sgd(run, compressor, topology=RING, consensus_step_size=0.5, quantize_first=True):
    x, estimates, w = copies(), copies(), topology.mixing_matrix
    for _ in run:
        x = x + run.updates(x)
        if quantize_first:
            estimates += run.compress(compressor, x - estimates)
        x = x + consensus_step_size * (w @ estimates - estimates)
        if not quantize_first:
            estimates += run.compress(compressor, x - estimates)
        yield x.mean(0), {"bits_sent": message_bits(compressor) * num_receivers(w)}


@compare({}, REAL | {"momentum": 0.4, "is_corrected": False})
def test_decentlam_sgd(run, topology=RING, momentum=0.9, is_corrected=True):
    x, p, w = copies(), 0, topology.mixing_matrix
    for _ in run:
        u = run.updates(x)
        p = momentum * p + (w @ (x + u) - x if is_corrected else u)
        x = x + p if is_corrected else w @ (x + p)
        yield x.mean(0), {"bits_sent": BITS * num_receivers(w)}


@compare({"step_size": decaying}, REAL | {"momentum": 0.4, "nesterov": True})
def test_quasi_global_momentum_sgd(run, topology=RING, momentum=0.9, nesterov=False):
    x, m, w = copies(), 0, topology.mixing_matrix
    for t in run:
        alpha = run.alpha(t, True)
        g = -run.updates(x) / alpha
        direction = g + momentum * m
        new_x = w @ (x - alpha * (g + momentum * direction if nesterov else direction))
        x, m = new_x, momentum * m + (1 - momentum) * (x - new_x) / alpha
        yield x.mean(0), {"bits_sent": BITS * num_receivers(w)}


@compare(
    TIMETABLE | {"step_size": decaying},
    REAL | {"is_lazy": False, "combine_first": True},
    {"optimizer": ADAMW, "follows_schedule": False},
)
def test_exact_diffusion_sgd(
    run, topology=RING, is_lazy=True, combine_first=False, period=1, first_exchange=None, follows_schedule=True
):
    w = (np.eye(N) + topology.mixing_matrix) / 2 if is_lazy else topology.mixing_matrix
    x, duals, length = copies(), 0, 0
    for t in run:
        u = run.updates(x)
        length += run.alpha(t, follows_schedule)
        if not combine_first:
            x = x + u - run.alpha(t, follows_schedule) * duals
        if due := is_due(t + 1, period, first_exchange):
            duals = duals + (x - w @ x) / length
            x, length = w @ x, 0
        if combine_first:
            x = x + u - run.alpha(t, follows_schedule) * duals
        yield x.mean(0), {"bits_sent": BITS * due * num_receivers(w)}


@compare({}, REAL | {"order": "half"}, {"order": "combine_first"})
def test_gradient_tracking_sgd(run, topology=RING, order="adapt_first"):
    x, y, g, w = copies(), np.zeros((N, D)), 0, topology.mixing_matrix
    for _ in run:
        old, g = g, run.grads(x)
        y = w @ (y + g - old) if order == "adapt_first" else w @ y + g - old
        u = run.optimizer(y, x)
        x = w @ x + u if order == "combine_first" else w @ (x + u)
        yield x.mean(0), {"bits_sent": 2 * BITS * num_receivers(w)}


AS_IF_UNBIASED = HALF._replace(variance_factor=lambda _: 2.0)


@compare(
    {"compressor": HALF, "step_size": decaying},
    {"compressor": AS_IF_UNBIASED},
    REAL | {"compressor": HALF, "consensus_step_size": 0.6, "reference_step_size": 0.7},
    {"optimizer": ADAMW, "follows_schedule": False, "compressor": HALF},
)
def test_lead_sgd(
    run, compressor, topology=RING, consensus_step_size=None, reference_step_size=None, follows_schedule=True
):
    gamma, eta = (0.5 / 4, 1.0) if compressor is HALF else (1 / 7, 1 / 3)
    x, h, duals, w = copies(), copies(), 0, topology.mixing_matrix
    for t in run:
        y = x + run.updates(x) - run.alpha(t, follows_schedule) * duals
        estimates = h + run.compress(compressor, y - h)
        r = (consensus_step_size or gamma) / 2 * (estimates - w @ estimates)
        x = y - r
        duals = duals + r / run.alpha(t, follows_schedule)
        h = h + (reference_step_size or eta) * (estimates - h)
        yield x.mean(0), {"bits_sent": message_bits(compressor) * num_receivers(w)}


@compare({}, REAL | TIMETABLE | {"outer_step_size": 0.4, "momentum": 0.3})
def test_noloco_sgd(run, topology=COMPLETE, period=4, first_exchange=None, outer_step_size=0.7, momentum=0.5):
    x, z, p, matchings = copies(), copies(), 0, mixings.partners(topology)
    for t in run:
        x = x + run.updates(x)
        partners = choose(run.keys.schedule, matchings)
        if due := is_due(t + 1, period, first_exchange):
            p = momentum * p + outer_step_size * ((x + x[partners]) / 2 - z)
            x = z = z + p
        yield x.mean(0), {"bits_sent": BITS * due * (partners != ALL)}


@compare(
    {},
    {"optimizer": ADAMW, "shares": shares.random_peers(N), "delay": 2},
    {"optimizer": ADAMW, "shares": shares.random_peers(N), "num_pushes": 2},
    {"num_pushes": 3},
)
def test_push_sum_sgd(run, shares=None, delay=0, num_pushes=1):
    x = np.column_stack([copies(), np.ones(N)])  # the weight travels as a further entry
    arriving = np.zeros((T + delay, N, D + 1))
    for t in run:
        x[:, :D] += run.updates(x[:, :D] / x[:, D:])
        for push in range(t * num_pushes, (t + 1) * num_pushes):
            key = jax.random.fold_in(run.keys.schedule, push % num_pushes) if num_pushes > 1 else run.keys.schedule
            hops = np.asarray(jax.random.randint(key, (N,), 1, N, np.int32)) if shares else 2 ** (push % 2)
            np.add.at(arriving[t + delay], (ALL + hops) % N, x / 2)
            x, arriving[t] = x / 2 + arriving[t], 0
        yield (x + arriving[t + 1 :].sum(0)).mean(0)[:D], {"bits_sent": num_pushes * (BITS + 32)}


def near(distance=None):
    """Return a stand-in for the lattice: entries within `distance` of the reference lose 1/64, the others fail."""

    def decode(key, message, reference):
        message, reference = as_vectors(message, jnp), as_vectors(reference, jnp)
        return as_tree(jnp.where(abs(message - reference) <= distance.astype(float), 63 / 64 * message, reference))

    def num_failures(key, message, decoded):
        return jnp.sum(as_vectors(decoded, jnp) != 63 / 64 * as_vectors(message, jnp))

    nearness = Nearness(lambda tree: abs(as_vectors(tree, jnp)).max(), near, num_failures, 0.4, distance is None)
    return compressors.identity()._replace(decode=decode, bits=HALF.bits, nearness=nearness)


def draw_meeting(key, topology, parallel, local_steps, distribution):
    """Return the workers, the place of each one's partner among them, and their numbers of steps."""
    edges = np.argwhere(np.triu(topology.adjacency))
    workers = ALL if parallel else choose(key, [*edges, *edges[:, ::-1]])
    partners = choose(key, mixings.partners(topology)) if parallel else np.array([1, 0])
    if distribution == "fixed":
        return workers, partners, np.full(len(workers), local_steps)
    return workers, partners, np.array(jax.random.geometric(jax.random.fold_in(key, 1), 1 / local_steps, workers.shape))


def receive(run, quantizer, resend, workers, partners, own, sent, radii):
    """Return what each worker decodes of its partner's message, the bits that it sends, and its lasting failures."""
    if not (quantizer and quantizer.nearness):
        return run.compress(quantizer, sent, workers)[partners], message_bits(quantizer), 0
    is_near = abs(sent[partners] - own) <= 0.4 * np.maximum(radii, radii[partners])[:, None]
    decoded, failed = np.where(is_near, 63 / 64 * sent[partners], own), ~is_near.all(1)
    if not resend:
        return decoded, message_bits(quantizer), failed
    return np.where(failed[:, None], sent[partners], decoded), message_bits(quantizer) + 32 + BITS * failed[partners], 0


@compare(
    {},
    {"mode": "non_blocking", "quantizer": HALF, "local_steps": 3},
    REAL | {"mode": "lagged", "distribution": "geometric"},
    {"topology": KITE, "balanced": False},
    {"topology": KITE, "parallel": True, "quantizer": near(), "local_steps": 1},
    {"quantizer": near(), "resend": False, "local_steps": 1},
)
def test_swarm_sgd(
    run,
    topology=COMPLETE,
    local_steps=2,
    distribution="fixed",
    mode="blocking",
    quantizer=None,
    parallel=False,
    balanced=True,
    resend=True,
):
    x, s, last_batches, radii, meetings = copies(), copies(), np.zeros((N, D)), np.zeros(N), np.zeros(N)
    degrees = topology.adjacency.sum(1)
    balanced &= not parallel and degrees.min() < degrees.max()
    factors = degrees.min() / degrees if balanced else np.ones(N)
    pair, partners, steps = draw_meeting(KEY, topology, parallel, local_steps, distribution)
    for t in run:
        is_active = steps == steps.max()  # the worker with fewer steps starts later
        steps -= is_active
        if balanced:  # the mean number of steps of a worker, of whom 3/4 of a pair are active for H = 2
            run.optimizer.schedule_steps[:] = int(t * 1.5 / N)
        u = factors[pair, None] * run.updates(x[pair], np.where(is_active, pair, -1))
        x[pair] += u
        radii[pair] += 2 * abs(u).max(1)
        info = {"weights": is_active * factors[pair] / N, "staleness": is_active * (t - meetings[pair]), "bits_sent": 0}
        if not steps.any():
            is_met = pair[partners] != pair
            own = x[pair] if mode == "blocking" else s[pair]
            other, bits, failed = receive(
                run, quantizer, resend, pair, partners, own, own - last_batches[pair], radii[pair]
            )
            mean = np.where(is_met[:, None], (own + other) / 2, own)
            batches = x[pair] - own
            x[pair] = s[pair] = mean + batches
            if mode == "lagged":
                last_batches[pair] = batches
            if mode == "non_blocking":
                waiting = np.asarray(
                    jax.random.bits(jax.random.fold_in(run.keys.schedule, 2), (2,), np.uint32)
                ).argmin()
                s[pair[waiting]] = mean[waiting]
            radii[pair[is_met]] = np.maximum(abs(other - own).max(1), radii[pair] / 2)[is_met]
            meetings[pair[is_met]] = t + 1
            info |= {"bits_sent": is_met * bits, "num_failures": is_met * failed, "elapsed": is_met.sum() / N}
            pair, partners, steps = draw_meeting(run.keys.schedule, topology, parallel, local_steps, distribution)
        yield x.mean(0), info


@pytest.mark.parametrize("num_workers", [5, 300], ids=["dense", "sparse"])
def test_the_matrix_of_two_pushes_applies_the_first_one_first(num_workers):
    random, kept = np.random.default_rng(0), np.eye(num_workers)
    first, second = ((kept + random.permutation(kept)) / 2 for _ in range(2))
    repeated = shares._repeated(shares._cyclic_shares(np.stack([first, second])), 2)
    assert not np.allclose(second @ first, first @ second)
    np.testing.assert_array_equal(repeated.matrices, [second @ first])
