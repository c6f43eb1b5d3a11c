"""FS:I1. At every step, the mean that the server stores is that of all machines' tables.

Setting
    Each machine stores the last gradient of each of its q functions in a table. It works on one job at a time, and
    sends the change of the table entry. The server runs plain SGD. The clock and the number of functions are arbitrary.
    The test rebuilds the tables a_t in NumPy from the machine, the function and the gradient recorded in each step.

Statement (FS:I1, equality)
    tables:     a_t of the machines are the rebuilt ones: each step replaces one entry by g_t          for every t,
    mean:       ū_t = 1/(n q) Σ_i Σ_j a_t^{i,j}                                                         for every t,
    step:       x_{t+1} = x_t - α (g_t - a_t^{i,j} + 1/(n q) Σ_{k,l} a_t^{k,l})                         for every t.

Why
    The stored mean ū and the tables start at 0, and changing one entry by h changes the mean by h/(n q). This requires
    that the entry used to compute h is unchanged when h arrives, that is, that no other message about the same function
    is in flight.

Source
    Glasgow, Wootters, AISTATS 2022, arXiv 2009.10717 (recalled), the algorithm; proved above.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np

from elastic_jax import links
from proofs_check import cases, watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.theory.finite_sums import planted, runs
from proofs_check.watched import Watched

ID = "FS:I1"
NAME = "mean of gradient tables"
STEP_SIZE = 0.1
SIZES = {"4 machines, 3 functions each": (4, 3), "5 machines, one function each": (5, 1), "one machine": (1, 4)}


def tried(*, plant: Plant = watched.unchanged) -> Iterator[Recording]:
    """Yield runs with several clocks and problem sizes, and with communication delays."""
    parts: dict[str, dict[str, Any]] = {label: {"clock": clock} for label, clock in runs.CLOCKS.items()}
    parts["messages that take time"] = {"link": links.link(0.5)}
    sizes_and_parts = [(size, part) for size in SIZES for part in parts]
    for name, build in runs.variants():
        for size, part in cases.subset(sizes_and_parts, number=2):
            n, q = SIZES[size]
            problem = runs.least_squares(n, q, 3)
            yield runs.run(
                f"{name} ({size}, {part})",
                build,
                problem,
                np.ones(3),
                plant=plant,
                num_functions=q,
                step_size=STEP_SIZE,
                **parts[part],
            )


def rebuilt(run: Watched) -> np.ndarray:
    """Rebuild the tables from the record of each step: [S, T + 1, n, q, d]."""
    tables = np.zeros_like(run.tables)
    all_runs = np.arange(len(tables))
    for t in range(run.grads.shape[1]):
        tables[:, t + 1] = tables[:, t]
        tables[all_runs, t + 1, run.workers[:, t], run.functions[:, t]] = run.grads[:, t]
    return tables


def means(run: Watched) -> np.ndarray:
    """Return 1/(n q) Σ_i Σ_j a_t^{i,j}."""
    return rebuilt(run).mean(axis=(2, 3))


def stepped(run: Watched) -> np.ndarray:
    """Return x_t - α (g_t - a_t^{i,j} + 1/(n q) Σ_{k,l} a_t^{k,l})."""
    seeds, steps = np.indices(run.workers.shape)
    old_entries = rebuilt(run)[seeds, steps, run.workers, run.functions]
    return run.params[:, :-1] - STEP_SIZE * (run.grads - old_entries + means(run)[:, :-1])


CLAIMS = (
    Claim("tables", "equality", lambda run: run.tables, rebuilt, scale=runs.scale, axes=("t", "i", "j")),
    Claim("mean", "equality", lambda run: run.mean_grad, means, scale=runs.scale, axes=("t",)),
    Claim("step", "equality", lambda run: run.params[:, 1:], stepped, scale=runs.scale, axes=("t",)),
)


def bugs() -> Bugs:
    """Plant entries that are not replaced or belong to another machine, and means that change too much or too early."""
    plants: dict[str, tuple[Plant, tuple[str, ...]]] = {
        "the old entry is not replaced": (planted.not_replaced, ("tables", "mean")),
        "the entry of another machine is taken out": (planted.wrong_machine, ("mean", "step")),
        "the mean grows by h": (partial(planted.mean_grows_by, factor=12.0), ("mean", "step")),
        "the mean grows by h/q": (partial(planted.mean_grows_by, factor=4.0), ("mean", "step")),
        "the mean takes h up before x moves": (planted.mean_first, ("step",)),
        "x moves by the share of h alone": (partial(planted.averaged_message, number=12), ("step",)),
    }
    for bug, (plant, claims) in plants.items():
        case = next(tried(plant=plant))
        for claim in claims:
            yield Bug(f"{bug}: {claim}", case, [claim])
