"""Device memory of states, compared with the formulas in their docstrings."""

import gc
from collections.abc import Iterator

import jax

from elastic_jax import algorithms, metrics, stacked
from elastic_jax.benchmarks import relaxed
from elastic_jax.problems import quadratic
from tools.accelerator.findings import Finding, attempt

DIM = {"small": 10_000, "full": 1_000_000}
CASES = ("top 1 %, memory", "messages late", "whole views late", "an outer optimiser")
"""Names in `relaxed.CASES` whose states hold more than one set of parameters for each worker."""
LIMIT = 1.1
"""Allocators round up the size of an array; of arrays this large, by much less than a tenth."""


def states(size: str) -> Iterator[Finding]:
    """Measure each state after its first step."""
    for label in CASES:
        yield attempt(label, state, DIM[size])


def state(label: str, dim: int) -> Finding:
    """Measure one of `CASES` on quadratics with `dim` coordinates.

    If the device does not count its memory, the bytes of the arrays are used.
    """
    variant, parts = relaxed.CASES[label]
    problem = quadratic.build(num_workers=relaxed.NUM_WORKERS, dim=dim)
    algorithm = algorithms.variant(variant).build(problem.oracle, num_workers=relaxed.NUM_WORKERS, **parts)
    params = problem.init(jax.random.key(0))
    key = jax.random.key(1)
    step = jax.jit(lambda key, state, data: algorithm.step(key, state, data)[0], donate_argnums=1)
    before = bytes_in_use()
    new_state = jax.block_until_ready(step(key, algorithm.init(key, params), problem.data))
    after = bytes_in_use()
    formula = metrics.promised_state_bytes(algorithm, params)
    array_bytes = stacked.num_bytes(new_state)
    measured = array_bytes if before is None or after is None else after - before
    note = f"{measured / 1e6:.2f} MB; the formula says {formula / 1e6:.2f} MB"
    if before is None:
        note += "; this device does not count its memory, so the arrays are counted"
    details = {"measured_bytes": measured, "array_bytes": array_bytes, "formula_bytes": formula}
    return Finding(f"{variant} ({label})", measured / formula, "of the formula", LIMIT, note, details=details)


def bytes_in_use() -> int | None:
    """Return the bytes allocated on the first device; None if it does not count them, as on a CPU."""
    gc.collect()
    stats = jax.local_devices()[0].memory_stats()
    return None if stats is None else stats["bytes_in_use"]
