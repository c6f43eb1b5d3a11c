"""Seconds of a step, compared with the ideal loop, and of rounds of federated averaging, compared with DrJAX."""

import dataclasses
import os
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

from elastic_jax.benchmarks import grid, peers
from tools.accelerator.findings import Finding, attempt

ALGORITHM = "local_sgd"
WORKLOADS = {
    "small": (("quadratic d=100", 4), ("logistic 784x10", 4)),
    "full": (
        ("quadratic d=10000", 8),
        ("mlp 784-128-128-10", 8),
        ("mlp 784-128-128-10", 32),
        ("transformer 2x64", 8),
        ("cnn 16-32-64", 8),
        ("resnet-20", 8),
    ),
}
"""{size: (workload, number of workers)}; the slowest to compile are last."""
NUM_ROUNDS = {"small": 1, "full": 5}


def against_ideal(size: str) -> Iterator[Finding]:
    """Time each workload with `benchmarks.grid`."""
    for workload, num_workers in WORKLOADS[size]:
        case = f"{ALGORITHM}, {workload}, n={num_workers}"
        yield attempt(case, _time_against_ideal, workload, num_workers, NUM_ROUNDS[size])


def _time_against_ideal(case: str, workload: str, num_workers: int, num_rounds: int) -> Finding:
    row = grid.measure(ALGORITHM, workload, num_workers, 1, num_rounds=num_rounds)
    note = f"{row.ratio:.2f} of the ideal loop's {row.ideal_ms:.3g} ms; compiled in {row.compile_s:.0f} s"
    return Finding(case, row.step_ms, "ms a step", note=note, details=dataclasses.asdict(row))


def rounds(size: str, platform: str) -> Iterator[Finding]:
    """Time the work that `benchmarks.peers` shares with DrJAX."""
    if find_spec("drjax") is None:
        yield Finding("federated averaging", note="not measured: DrJAX is not installed")
        return
    if platform == "tpu":
        yield Finding("federated averaging", note="not measured: a TPU serves one process at a time")
        return
    os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"  # both programs hold memory of the same GPU
    for comparison in peers.COMPARISONS:
        if comparison.peer == peers.DRJAX:
            yield attempt(comparison.work, _time_against_drjax, comparison, NUM_ROUNDS[size])


def _time_against_drjax(case: str, comparison: peers.Comparison, num_rounds: int) -> Finding:
    """Time one piece of work in both libraries, in turn."""
    row = peers.compare_in(Path(sys.executable), comparison, num_rounds=num_rounds)
    note = f"DrJAX needs {row.theirs_ms:.3g} ms, {row.ratio:.2g} times as long"
    return Finding(case, row.ours_ms, "ms a round", note=note, details=row._asdict())
