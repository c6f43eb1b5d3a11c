"""Rounds of federated averaging in FedJAX, in which a few of many clients take part.

The faster of FedJAX's two backends counts.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any

import fedjax
import jax
import work
from fedjax.core.client_samplers import UniformGetClientSampler

NUM_DEVICES = min(os.cpu_count() or 1, work.NUM_SAMPLED)
"""For the backend "pmap", which gives a client to each device."""
os.environ["XLA_FLAGS"] = f"{os.environ.get('XLA_FLAGS', '')} --xla_force_host_platform_device_count={NUM_DEVICES}"
jax.config.update("jax_pmap_no_rank_reduction", False)  # FedJAX expects shards of `pmap` without a device axis
BACKENDS = ("jit", "pmap")


def grad(params: Any, batch: Any, key: Any) -> Any:
    """Return the gradient of one mini-batch."""
    del key
    return jax.grad(work.loss_of_pixels)(params, (batch["x"], batch["y"]))


def rounds(backend: str, shards: list[work.Shard]) -> Callable[[int], tuple[Any, Any]]:
    """Return a function that trains from the initial parameters.

    That function returns the clients of each round, and the result.
    """
    batches = fedjax.ShuffleRepeatBatchHParams(work.BATCH_SIZE, num_epochs=None, num_steps=work.LOCAL_STEPS, seed=0)
    with fedjax.for_each_client_backend(backend):
        algorithm = fedjax.algorithms.fed_avg.federated_averaging(
            grad, fedjax.optimizers.sgd(work.STEP_SIZE), fedjax.optimizers.sgd(1.0), batches
        )
    clients = fedjax.InMemoryFederatedData({b"%d" % number: {"x": x, "y": y} for number, (x, y) in enumerate(shards)})
    sampler = UniformGetClientSampler(clients, work.NUM_SAMPLED, seed=0)
    start = algorithm.init(jax.device_put(work.SAMPLED.params()))

    def compute(length: int) -> tuple[Any, Any]:
        state = start
        drawn = []
        for _ in range(length):
            state, by_client = algorithm.apply(state, sampler.sample())
            drawn.append(list(by_client))
        return drawn, jax.block_until_ready(state.params)

    return compute


def two_rounds(backend: str, shards: list[work.Shard]) -> tuple[Any, Any]:
    """Return what `work.check_rounds` needs."""
    return rounds(backend, shards)(2)


for name in BACKENDS:
    work.check_rounds(partial(two_rounds, name))
work.serve(*(rounds(name, work.unequal_shards()) for name in BACKENDS))
