"""The time of RelaySGD's table, from a few epochs of one row on random images: CIFAR-10 is too large for the pack."""

import time
from collections.abc import Iterator
from dataclasses import replace

from elastic_jax.data import stand_ins
from experiments import relay_sgd
from tools.accelerator import job
from tools.accelerator.findings import Finding

EPOCHS = 10


def relay_row(size: str) -> Iterator[Finding]:
    """Time the batch of RelaySGD with momentum. Half of its epochs are tested, so the hours are an upper estimate."""
    whole = relay_sgd.SIZES["paper" if size == "full" else "smoke"]
    config = replace(whole, epochs=EPOCHS)
    with stand_ins.allowed():
        problem, labels = relay_sgd._load(config)
    batches = relay_sgd.batches_of(config, relay_sgd.row_of(config, "relay_momentum"), problem)
    shards = relay_sgd.shards_of(problem, labels, config.alphas, 0)
    points = [
        {"step_size": 0.01, "first_shard": float(first)} for first in range(0, len(shards.sizes), config.num_workers)
    ]
    with job.alone(120):
        batches.train(points, shards, 0)  # compiles
        start = time.perf_counter()
        batches.train(points, shards, 0)
        seconds = (time.perf_counter() - start) / EPOCHS
    yield Finding(f"an epoch of {len(points)} cells", seconds, "seconds")
    hours = seconds * whole.epochs * len(whole.methods) * len(whole.seeds) / 3600
    yield Finding("the whole table at that rate, an estimate", hours, "hours")
