"""Pool runs that differ only in their seeds."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from elastic_jax._migrations import spellings
from elastic_jax.run import _doubts
from elastic_jax.run._results import StoredRun
from elastic_jax.run._storage import comparison, run_records
from elastic_jax.run._storage.run_records import strip_entries

_SEED_ENTRIES = {"seed", "seeds", "num_seeds", "seed_strategy", "mesh"}
"""Entries that may differ at any depth of two records."""


def pool_seeds(runs: Mapping[str, StoredRun]) -> dict[str, StoredRun]:
    """Merge runs that differ only in their seeds, such as the runs of a job array.

    The runs of a pool may differ in the key, the values of the initial parameters, the
    seed of the split and the devices. A pool has the steps that all its runs have
    measured. If one run has diverged or is unfinished, the whole pool counts as
    diverged or unfinished.

    Args:
        runs: the result of `read`.

    Returns:
        {name: run}. A pool has the seeds of all its runs, and a name such as "ddp-0 and
        2 more". A run that matches no other run is returned unchanged.

    Raises:
        ValueError: two runs have the same seed, so their interval would be too narrow.
    """
    pools: dict[str, list[StoredRun]] = {}
    for name, run in runs.items():
        first_name = next((other for other in pools if _differ_only_in_seeds(run, runs[other])), name)
        pool = pools.setdefault(first_name, [])
        for other in pool:
            if all(run.config.get(entry) == other.config.get(entry) for entry in ("key", "params", "data")):
                raise ValueError(f"{other.folder} and {run.folder} have the same seed; leave one out to pool the rest")
        pool.append(run)
    return {f"{name} and {len(pool) - 1} more" if pool[1:] else name: _merge(pool) for name, pool in pools.items()}


def _differ_only_in_seeds(run: StoredRun, other: StoredRun) -> bool:
    has_other_split = _split_seed(run) != _split_seed(other)
    one, another = spellings.aligned(_without_seeds(run, has_other_split), _without_seeds(other, has_other_split))
    return not any(comparison.differences(*spellings.aligned(another, one)))  # either may be the older one


def _split_seed(run: StoredRun) -> list[Any]:
    """Return the problem's seed, from the call that built it or the call inside a user's."""
    oracle = run.config.get("asked", {}).get("arguments", {}).get("oracle", {})
    return [oracle.get("seed"), oracle.get("oracle", {}).get("seed")]


def _without_seeds(run: StoredRun, has_other_split: bool) -> dict[str, Any]:
    """Return the record of a run without its seeds, and without what follows from them."""
    record = run_records.identifying_entries(run.config)
    record = run_records.drop_entries(record, ("key", "backend", "num_devices", "devices_per_worker"))
    record["params"] = _doubts._recorded_problem(run)["shapes"]
    if not has_other_split:
        return strip_entries(record, _SEED_ENTRIES)
    # The problem's other arguments are compared in the record of its call.
    return strip_entries(record | {"data": None}, _SEED_ENTRIES | {"problem_set", "worker_weights"})


def _merge(pool: Sequence[StoredRun]) -> StoredRun:
    """Stack the seeds of a pool into one run.

    If a run has diverged, the pool gets its folder, which records the divergence.
    """
    first = min(pool, key=lambda run: run.divergence is None)
    if len(pool) == 1:
        return first
    history = {}
    for name in first.history:
        if all(name in run.history for run in pool):
            curves = [run.history[name] for run in pool]
            shared = functools.reduce(np.intersect1d, [steps for steps, _ in curves])
            history[name] = shared, np.concatenate([values[:, np.isin(steps, shared)] for steps, values in curves])
    final = {
        name: np.concatenate([run.final[name] for run in pool])
        for name in first.final
        if all(name in run.final for run in pool)
    }
    config = strip_entries(first.config, _SEED_ENTRIES)
    for flag, entry in {"own_starts": "params", "own_splits": "data"}.items():
        if any(run.config.get(entry) != config.get(entry) for run in pool):
            config[flag] = True
    return StoredRun(first.folder, config, history, final)
