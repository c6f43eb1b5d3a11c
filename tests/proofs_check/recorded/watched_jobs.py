"""Jobs in NumPy that share no code with the library, recorded by `record_step` and `record_round`."""

import json

import numpy as np
from commands import exit_status

from elastic_jax.recorder import Recorder

SHAPES = {"embedding": (40, 8), "dense/kernel": (8, 24), "dense/bias": (24,), "norm/scale": (24,), "temperature": ()}


def first_params(random, shapes, dtype):
    dtypes = dtype if isinstance(dtype, dict) else dict.fromkeys(shapes, dtype)
    scales = {"dense/bias": 0.0, "norm/scale": 0.0}
    return {
        name: np.asarray((name == "norm/scale") + scales.get(name, 0.05) * random.normal(size=shape), dtypes[name])
        for name, shape in shapes.items()
    }


def run(
    folder,
    exchange,
    *,
    n=4,
    num_steps=33,
    dtype=np.float32,
    shapes=SHAPES,
    seed=0,
    first=0,
    lacks=(),
    size=0.003,
    saved_as=None,
    **options,
):
    """Record a job from step `first`, and return its folder.

    `exchange(t, name, before, after)` returns the rows [n, ...] of a tensor for step t + 1. The workers in `lacks`,
    pairs of a step and a worker, neither take nor record that step.
    """
    random = np.random.default_rng(seed)
    rows = {name: np.stack([leaf] * n) for name, leaf in first_params(random, shapes, dtype).items()}
    drifts = {name: random.normal(size=leaf.shape[1:]) for name, leaf in rows.items()}
    recorders = [Recorder(folder, rank=rank, num_workers=n, **options) for rank in range(n)]
    for t in range(num_steps):
        steps = np.array([(t, rank) not in lacks for rank in range(n)])
        updates = {name: size * (drifts[name] / 2 + random.normal(size=leaf.shape)) for name, leaf in rows.items()}
        after = {name: (leaf + (steps * updates[name].T).T).astype(leaf.dtype) for name, leaf in rows.items()}
        for rank in np.flatnonzero(steps) if t >= first else ():
            trees = ({name: np.asarray(leaf[rank], saved_as) for name, leaf in tree.items()} for tree in (rows, after))
            recorders[rank].record_step(*trees)
        rows = {
            name: np.broadcast_to(exchange(t, name, rows[name], leaf), leaf.shape).astype(leaf.dtype)
            for name, leaf in after.items()
        }
    return folder


def weighted_sum(weights, rows):
    """Round after every operation, as an all-reduce in the rows' dtype does."""
    total = np.zeros_like(rows[0])
    for weight, row in zip(weights, rows, strict=True):
        total = total + (float(weight) * row).astype(rows.dtype)
    return total


def mean(rows):
    return (weighted_sum(np.ones(len(rows)), rows) / len(rows)).astype(rows.dtype)


def mixed(*matrices, period=1, first=None, of_before=False):
    """Mix with some matrices in turn."""
    first = period - 1 if first is None else first

    def exchange(t, _, before, after):
        if t < first or (t - first) % period:
            return after
        matrix = matrices[(t - first) // period % len(matrices)]
        rows = np.stack([weighted_sum(row, before if of_before else after) for row in matrix])
        return rows + (after - before) if of_before else rows

    return exchange


def averaged(period, first=None):
    first = period - 1 if first is None else first
    return lambda t, _name, _before, after: after if t < first or (t - first) % period else mean(after)


def never(_t, _name, _before, after):
    return after


def outer(period, size=0.7, momentum=0.9, *, is_nesterov=True, first=None, reduce=mean, overlap=0, merge=0.0):
    """Take the steps of `torch.optim.SGD` on the pseudo-gradient, in the dtype of the parameters."""
    first = period - 1 if first is None else first
    anchors, buffers, sent = {}, {}, {}

    def exchange(t, name, before, after):
        anchor = anchors.setdefault(name, before[0])
        if t + overlap >= first and (t + overlap - first) % period == 0:
            sent[name] = after
        if t < first or (t - first) % period:
            return after
        grad = reduce(anchor - sent[name])
        buffers[name] = (momentum * buffers.get(name, 0) + grad).astype(after.dtype)
        direction = (grad + momentum * buffers[name]).astype(after.dtype) if is_nesterov else buffers[name]
        anchors[name] = (anchor - size * direction).astype(after.dtype)
        return merge * after + (1 - merge) * anchors[name] if merge else anchors[name]

    return exchange


def except_for(names, other, usual):
    return lambda t, name, *rows: (other if name in names else usual)(t, name, *rows)


def ring(n):
    return sum(np.roll(np.eye(n), shift, axis=1) for shift in (-1, 0, 1)) / 3


def federated(
    folder, server, *, sizes=(10, 20, 30, 40, 50), num_sampled=5, num_rounds=6, label=int, dtype=np.float32, **options
):
    """Record rounds whose result is `server(name, start, models, sizes)`; return the clients of each."""
    random = np.random.default_rng(0)
    start = first_params(random, SHAPES, dtype)
    recorder = Recorder(folder, rank=0, num_workers=len(sizes), **options)
    samples = [random.permutation(len(sizes))[:num_sampled] for _ in range(num_rounds)]
    samples = [np.sort(each) for each in samples] if num_sampled == len(sizes) else samples
    for clients in samples:
        models = {
            name: (leaf + 0.02 * random.normal(size=(len(clients), *leaf.shape))).astype(dtype)
            for name, leaf in start.items()
        }
        own_sizes = np.array(sizes)[clients]
        result = {name: np.asarray(server(name, start[name], models[name], own_sizes), dtype) for name in start}
        trees = [{name: leaf[place] for name, leaf in models.items()} for place in range(len(clients))]
        recorder.record_round(
            start, dict(zip(map(label, clients), trees, strict=True)) if label else trees, own_sizes, result
        )
        start = result
    return samples


def by_size(_name, _start, models, sizes):
    return weighted_sum(sizes / sizes.sum(), models)


def check(folder, *flags):
    """Return the JSON of `elastic-jax check`, with its exit status and its lines as one text."""
    output = folder.with_name(f"{folder.name}.json")
    output.unlink(missing_ok=True)
    status = exit_status("check", folder, "--json", output, *flags)
    found = json.loads(output.read_text(encoding="utf-8"))
    return found | {"status": status, "text": "\n".join([*found["warnings"], *found["lines"]])}
