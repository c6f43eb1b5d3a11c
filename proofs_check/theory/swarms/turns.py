"""Runs of workers that meet in pairs, recorded meeting by meeting, to test the statements on swarms.

A turn lasts from one meeting to the next: the steps of the workers that will meet, followed by their meeting. The
statements apply to all variants whose workers take local steps and then meet.
"""

import inspect
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import base, topologies
from elastic_jax.base import Algorithm, Oracle, PyTree
from proofs_check import cases, settings, trajectory
from proofs_check.claims import Plant, Recording
from proofs_check.mixed import apart as apart
from proofs_check.record import Hypothesis
from proofs_check.settings import Parts
from proofs_check.theory.assignments import runs as assignment_runs
from proofs_check.watched import given_grads, normal_rows, unchanged as unchanged

NUM_WORKERS = 6
DIM = 4
STEP_SIZE = cases.STEP_SIZE
NUM_SEEDS = 6
NUM_STEPS = 36

TARGETS = np.random.default_rng(0).standard_normal((NUM_WORKERS, DIM))
"""The target of each worker in `bounded_grads`."""

PARTS: Parts = {
    "plain": {},
    "on a ring, one step": {"topology": topologies.ring, "local_steps": 1},
    "geometric": {"distribution": "geometric", "local_steps": 3},
    "in parallel on a star": {"parallel": True, "topology": topologies.star},
    "non-blocking": {"mode": "non_blocking"},
    "non-blocking, geometric, in parallel": {
        "mode": "non_blocking",
        "distribution": "geometric",
        "parallel": True,
    },
    "lagged": {"mode": "lagged"},
    "lagged, in parallel": {"mode": "lagged", "parallel": True},
}
"""{label: arguments of `build`}."""


class Turns(NamedTuple):
    """S runs of K turns of n workers."""

    declared: Mapping[str, Any]
    """The arguments that the algorithm declares, and those given to its `build`."""
    before: np.ndarray
    """float64[S, K, n, d]. x^i at the start of the turn."""
    after: np.ndarray
    """float64[S, K, n, d]. x^i after its meeting."""
    steps: np.ndarray
    """float64[S, K, n, d]. U^i: the sum of each worker's updates in the turn."""
    lost: np.ndarray
    """float64[S, K, n, d]. The part that the lagged form drops in this meeting: half of each partner's last batch."""
    partners: np.ndarray
    """int32[S, K, n]. The worker that each one met, or itself if it met none."""
    num_steps: np.ndarray
    """int32[S, K, n]. Number of steps that each worker took in the turn."""

    @property
    def num_workers(self) -> int:
        """Number of workers n."""
        return self.before.shape[2]

    @property
    def degree(self) -> float:
        """r: the largest degree of the graph."""
        return float(topologies.degrees(self.declared["topology"]).max())

    @property
    def gap(self) -> float:
        """λ₂ of the graph's Laplacian."""
        return topologies.laplacian_lambda_2(self.declared["topology"])

    @property
    def scale(self) -> float:
        """The largest entry of any x^i; rounding errors are relative to it."""
        return float(np.abs(self.after).max())


def every(parts: Parts = PARTS, *, plant: Plant = unchanged) -> Iterator[Recording]:
    """Yield a case for each of `parts`. Workers have different targets and bounded, non-linear gradients.

    Args:
        parts: {label: arguments of `build`}.
        plant: plants a bug in each algorithm.
    """
    for label, arguments in cases.subset(parts.items(), number=2):
        setting = f" ({label}), {NUM_SEEDS} seeds"
        yield from recorded(setting, bounded_grads, TARGETS, NUM_STEPS, NUM_SEEDS, plant=plant, **arguments)


def bounded_grads(keys: Array, views: PyTree, data: PyTree, workers: Array) -> tuple[Array, PyTree]:
    """Return tanh(v - target)/√d + z/‖z‖. Both terms have norms of at most 1; the second is noise with mean zero."""
    return assignment_runs.bounded_grads(
        keys, views, assignment_runs.LogCoshData(jnp.asarray(data), noise=1.0), workers
    )


def noisy_pushes(keys: Array, views: PyTree, data: PyTree, workers: Array) -> tuple[Array, PyTree]:
    """Return the worker's row of the data plus noise, independently of the view."""
    noise = normal_rows(keys, views)
    losses, grads = given_grads(keys, views, data, workers)
    return losses, grads + noise


SECOND_MOMENT = 2.0
"""M² of `bounded_grads`: 1 from the first term plus 1 from the noise, which are uncorrelated."""


def recorded(
    setting: str,
    oracle: Oracle,
    data: np.ndarray,
    num_steps: int,
    num_seeds: int,
    *,
    start: np.ndarray | None = None,
    step_size: float = STEP_SIZE,
    plant: Plant = unchanged,
    **given: Any,
) -> Iterator[Recording]:
    """Run every variant with a separate schedule for each seed, and keep the turns that all runs have finished.

    Args:
        setting: description for the record, after the name of the variant.
        oracle: passed to `build`.
        data: passed to each step, float[n, d].
        num_steps: T.
        num_seeds: S.
        start: starting points of the workers, float[n, d]; zero by default.
        step_size: α.
        plant: plants a bug in the algorithm.
        **given: further arguments of `build`.
    """
    for name, build in settings.builds("local_steps", "topology", "mode"):
        whole_steps = (
            {"balanced": False} if "balanced" in inspect.signature(build).parameters else {}
        )  # as in the paper
        algorithm = plant(build(oracle, num_workers=len(data), step_size=step_size, **whole_steps | given))
        initial_params = np.zeros(data.shape) if start is None else start
        roll = partial(_scan_turns, algorithm=algorithm, num_steps=num_steps)
        turns, is_due = trajectory.for_each_key(roll, num_seeds, initial_params, data)

        # Keep the steps that end a turn; the stable sort moves them to the front, in order.
        num_turns = int(is_due.sum(axis=1).min())
        ends = np.argsort(~is_due, axis=1, kind="stable")[:, :num_turns]
        finished = [leaf[np.arange(num_seeds)[:, None], ends] for leaf in turns]
        runs = Turns({**cases.declared(algorithm), **given}, *finished)
        yield Recording(f"{name}{setting}", runs, num_seeds, num_turns)


def spread(rows: np.ndarray) -> np.ndarray:
    """Return Γ = Σ_i ‖x^i - x‖²: [..., n, d] -> [...]."""
    return trajectory.norms_sq(apart(rows)).sum(axis=-1)


def spread_after(run: Turns) -> np.ndarray:
    """Return Γ after each meeting."""
    return spread(run.after)


def partners_rows(rows: np.ndarray, partners: np.ndarray) -> np.ndarray:
    """Return the row of each worker's partner: [S, K, n, d] and [S, K, n] -> [S, K, n, d]."""
    return np.take_along_axis(rows, partners[..., None], axis=2)


def slowest(topology: topologies.Topology) -> np.ndarray:
    """Return the eigenvector of λ₂ of the Laplacian, [n, 1]: the rows that meetings average out most slowly."""
    laplacian = np.diag(topologies.degrees(topology)) - topology.adjacency.astype(float)
    return np.linalg.eigh(laplacian)[1][:, 1:2]


def is_one_edge(run: Turns) -> Hypothesis:
    """Check that one pair meets at a time."""
    num_active = run.declared["meeting"].num_active
    return Hypothesis("one edge at a time", num_active == 2 < run.num_workers, f"k = {num_active}")


def is_blocking(run: Turns) -> Hypothesis:
    """Check that meetings are blocking: workers average their current parameters."""
    return Hypothesis("blocking", run.declared["mode"] == "blocking", f"mode = {run.declared['mode']}")


def is_exact(run: Turns) -> Hypothesis:
    """Check that parameters are sent without quantisation."""
    return Hypothesis("nothing is quantised", run.declared["quantizer"] is None, f"{run.declared['quantizer']}")


def _scan_turns(
    key: Array, start: Array, data: Array, *, algorithm: Algorithm, num_steps: int
) -> tuple[tuple[Array, ...], Array]:
    """Return, for each step, the arrays of `Turns` for the current turn so far, and whether the step ends the turn."""
    all_workers = jnp.arange(algorithm.num_workers, dtype=jnp.int32)
    no_steps = jnp.zeros_like(start), jnp.zeros_like(all_workers)

    def advance(carry: Any, t: Array) -> tuple[Any, Any]:
        state, before, steps, step_counts = carry
        new_state, info = algorithm.step(base.step_key(key, t), state, data)
        rows = jnp.where(info.workers < 0, algorithm.num_workers, info.workers)
        steps = steps.at[rows].add(info.updates, mode="drop")
        step_counts = step_counts.at[rows].add(1, mode="drop")
        partners = all_workers.at[state.next_workers].set(state.next_workers[state.next_partners])
        last_batches = state.last_batches if jax.tree.leaves(state.last_batches) else jnp.zeros_like(start)
        lost = jnp.where((partners != all_workers)[:, None], last_batches / 2, 0.0)

        # a turn ends with this step if no worker has more than one step left
        is_due = jnp.max(state.remaining_steps) == 1
        next_turn = jax.tree.map(
            partial(jnp.where, is_due), (new_state.local_params, *no_steps), (before, steps, step_counts)
        )
        return (new_state, *next_turn), ((before, new_state.local_params, steps, lost, partners, step_counts), is_due)

    state = algorithm.init(jax.random.fold_in(key, num_steps), start[0])._replace(local_params=start)
    if jax.tree.leaves(state.base_params):
        state = state._replace(base_params=start)
    return lax.scan(advance, (state, start, *no_steps), jnp.arange(num_steps, dtype=jnp.int32))[1]
