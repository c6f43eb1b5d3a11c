"""Measure the cost of relaxations.

Each variant runs with its parts on the same model, and is compared with the same ideal
loop. Delays, drops, crashes, barriers and reads may make a step up to a fifth slower. A
compressor may also add the time of its own selection, which is measured separately.
"""

import dataclasses
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax

from elastic_jax import barriers, compressors, crashes, delays, drops, mixings, reads, topologies
from elastic_jax.benchmarks import grid, timing, workloads
from elastic_jax.compressors import Compressor, entrywise

WORKLOAD = "cnn 16-32-64"
NUM_WORKERS = 8
LIMIT = 1.2
LIMIT_MIXED = 1.15

_TOP_K = compressors.top_k(0.01)
_MEMORY: Mapping[str, Any] = {"compressor": _TOP_K, "error_feedback": True}

RELAXED: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "crashes": ("crash_sgd", {"crashes": crashes.worst(3)}),
    "crashes, stand-ins": ("crash_sgd", {"crashes": crashes.worst(3), "substitute": True}),
    "drops sent again": ("lossy_sgd", {"drops": drops.random(0.2), "piggyback": True}),
    "permanent drops, a budget": ("lossy_sgd", {"drops": drops.random(0.2), "piggyback": False, "max_missing": 8}),
    "a barrier for half": ("elastic_scheduling_sgd", {"barrier": barriers.number(0.5)}),
    "a barrier by norms, over layers": ("elastic_scheduling_sgd", {"barrier": barriers.own_norm_sum(0.5)}),
    "messages late": ("asynchronous_sgd", {"delays": delays.uniform(4)}),
    "messages late, stand-ins": ("asynchronous_sgd", {"delays": delays.uniform(4), "substitute": True}),
    "messages late, top 1 %": ("asynchronous_sgd", {"delays": delays.uniform(4), "fifo": True, **_MEMORY}),
    "whole views late": ("delayed_sgd", {"delays": delays.uniform(4)}),
    "arrival order": ("parameter_server_sgd", {}),
    "inconsistent reads": ("shared_memory_sgd", {"reads": reads.ages(8)}),
    "inconsistent reads by masks": ("shared_memory_sgd", {"reads": reads.masks(8, 0.5)}),
    "inconsistent reads, top 1 %": ("shared_memory_sgd", {"reads": reads.ages(8), **_MEMORY}),
    "top 1 %, memory": ("synchronous_sgd", _MEMORY),
}
"""{relaxation: (variant, its arguments)}."""

MIXED: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "a mixing of all rows": ("cooperative_sgd", {}),
    "its own optimiser state": ("local_sgd", {"opt_states_at_averaging": "averaged", "num_sampled": 4}),
    "participants": ("federated_averaging_sgd", {"num_sampled": 4}),
    "springs": ("elastic_averaging_sgd", {}),
    "springs, in turn": ("asynchronous_elastic_averaging_sgd", {}),
    "an anchor one round late": ("overlap_local_sgd", {"anchor_decay": 0.7}),
    "an average one round late": ("cocod_sgd", {}),
    "an outer optimiser": ("outer_optimizer_sgd", {}),
    "an outer optimiser, in fragments": ("outer_optimizer_sgd", {"num_fragments": 4, "overlap": 1, "merge": 0.5}),
    "neighbours on a ring": ("gossip_sgd", {}),
    "matchings": ("gossip_sgd", {"mixing": mixings.matchings(topologies.complete(8))}),
}
"""{way of mixing: (variant, its arguments)}."""

PAIRED: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "pairs, one at a time": ("swarm_sgd", {"local_steps": 1}),
    "pairs, a matching": ("swarm_sgd", {"local_steps": 1, "parallel": True}),
    "pairs, a matching, non-blocking": ("swarm_sgd", {"mode": "non_blocking", "parallel": True}),
    "pairs, a matching, 8 bits": ("swarm_sgd", {"quantizer": compressors.lattice(256), "parallel": True}),
    "pairs of finished workers": ("asynchronous_gossip_sgd", {}),
    "shares are pushed": ("push_sum_sgd", {}),
    "estimates in both places": ("choco_sgd", {}),
}
"""{way of pairing or sending: (variant, its arguments)}."""

SCHEDULED: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "one of 8 awaited": ("k_async_sgd", {}),
    "4 of 8 awaited": ("k_async_sgd", {"num_awaited": 4}),
    "4 gradients of 8 awaited": ("k_batch_async_sgd", {"num_awaited": 4}),
    "4 of 8, the others stopped": ("k_sync_sgd", {"num_awaited": 4}),
    "jobs are given out": ("scheduled_sgd", {}),
    "late ones left out": ("ringmaster_sgd", {}),
}
"""{way of waiting: (variant, its arguments)}.

The ideal loop computes as many gradients as the variant uses.
"""

CASES = {**RELAXED, **MIXED, **PAIRED, **SCHEDULED}
"""All cases that are timed, by name."""


def measure(label: str, num_devices: int, *, num_rounds: int, devices_per_worker: int = 1) -> grid.Row:
    """Measure one of `CASES`.

    Args:
        label: the name of the case.
        num_devices: the number of devices to spread the workers over.
        num_rounds: the number of rounds, >= 1.
        devices_per_worker: the number of devices that share a worker, see
            `grid.measure`.
    """
    variant, parts = CASES[label]
    base_limit = LIMIT_MIXED if label in MIXED else LIMIT
    row = grid.measure(
        variant,
        WORKLOAD,
        NUM_WORKERS,
        num_devices,
        num_rounds=num_rounds,
        parts=parts,
        devices_per_worker=devices_per_worker,
    )
    compressor = parts.get("compressor")
    selection_ms = 0.0 if compressor is None else 1e3 * selection_seconds(compressor, row.num_active, num_rounds)
    # a ratio is promised only if each device computes whole gradients of its own
    is_spread = row.num_active >= num_devices and devices_per_worker == 1
    limit = base_limit + selection_ms / row.ideal_ms if is_spread and jax.default_backend() == "cpu" else None
    return dataclasses.replace(row, algorithm=f"{variant} ({label})", limit=limit)


def selection_seconds(compressor: Compressor, num_messages: int, num_rounds: int) -> float:
    """Return the median seconds in which messages of the model's shape are compressed."""
    params = workloads.WORKLOADS[WORKLOAD](1, None).problem.init(jax.random.key(0))
    keys = jax.random.split(jax.random.key(1), num_messages)
    messages = jax.tree.map(lambda leaf: jax.random.normal(keys[0], (num_messages, *leaf.shape), leaf.dtype), params)
    compress = jax.jit(partial(compressors.compress_rows, compressor))
    return timing.medians([lambda: compress(keys, messages)], num_rounds)[0]


def selection_ratio(fraction: float, num_rounds: int, *, num_messages: int = 8, dim: int = 1_000_000) -> float:
    """Compare top-k of stacked messages with selecting from one message at a time.

    The baseline is the faster of two exact selections.
    """
    messages = jax.random.normal(jax.random.key(0), (num_messages, dim))
    keys = jax.random.split(jax.random.key(1), num_messages)
    k = round(fraction * dim)

    def bare(select: Callable[[Array, int], Array]) -> Callable[[], Array]:
        chosen = jax.jit(lambda rows: lax.map(lambda row: jnp.where(select(jnp.abs(row), k), row, 0), rows))
        return lambda: chosen(messages)

    ours = jax.jit(partial(compressors.compress_rows, compressors.top_k(fraction)))
    sides = [lambda: ours(keys, messages), bare(entrywise.by_indices), bare(entrywise.by_digits)]
    first, *others = timing.medians(sides, num_rounds)
    return first / min(others)
