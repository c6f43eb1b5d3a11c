"""The steps of a recorded run in float64, and the rounding error that its original precision explains."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from proofs_check.recorded import shared_memory
from proofs_check.recorded.files import Recording

PRECISIONS = (jnp.bfloat16, np.float16, np.float32, np.float64)
"""Dtypes from the least to the most precise."""
ALLOWANCE = 8
"""Roundings per number to allow for, in addition to one for each term of a sum."""


def eps(run: Recording) -> float:
    """Return the eps of the least precise dtype that represents all numbers of the run exactly.

    Runs are often saved in a more precise dtype than they were computed in.
    """
    arrays = (run.params, run.views, run.updates, run.grads, run.memories)
    return _eps_of(*(array for array in arrays if array is not None))


def _eps_of(*arrays: np.ndarray) -> float:
    for dtype in PRECISIONS:
        with np.errstate(over="ignore"):
            if all(np.array_equal(array.astype(dtype).astype(array.dtype), array, equal_nan=True) for array in arrays):
                return float(jnp.finfo(dtype).eps)
    return float(jnp.finfo(np.float64).eps)


class SharedRead(NamedTuple):
    """A `shared_memory.Read` in single numbers."""

    error: tuple[float, float]
    """The largest error compared with what rounding explains, see `worst`."""
    distance: float
    """‖x_t - v_t‖."""
    slack: float
    """Its largest rounding error."""
    num_unseen: int
    window: float
    num_lost: int


class Steps:
    """Access to a run in float64. It converts single steps, so that a long run is not copied in memory."""

    def __init__(self, run: Recording) -> None:
        """Determine the precision of the run."""
        self.run, self.eps, self.num_active = run, eps(run), run.weights.shape[1]

    @property
    def has_updates(self) -> bool:
        """Return whether the run has updates, or gradients and α to compute them as -α g."""
        return self.run.updates is not None or (self.run.grads is not None and self.run.step_size is not None)

    @property
    def num_workers(self) -> int:
        """Return n, as far as the arrays show it."""
        run = self.run
        stacked = [array.shape[axis] for array, axis in ((run.memories, 1), (run.mixing, 2)) if array is not None]
        return max(self.num_active, int(run.workers.max()) + 1, *stacked)

    def params(self, t: int) -> np.ndarray:
        """Return x_t as it was stored: [d]."""
        return self.run.params[t].astype(np.float64)

    def updates(self, t: int) -> np.ndarray:
        """Return u_t, or -α g_t if the run has only gradients: [k, d]."""
        if self.run.updates is not None:
            return self.run.updates[t].astype(np.float64)
        assert self.run.grads is not None
        assert self.run.step_size is not None
        return -float(self.run.step_size[t]) * self.run.grads[t].astype(np.float64)

    def weights(self, t: int) -> np.ndarray:
        """Return the weight of each update in step t: [k]."""
        return self.run.weights[t].astype(np.float64)

    def views(self, t: int) -> np.ndarray | None:
        """Return the recorded views, otherwise x of `staleness` steps ago: [k, d]. None if both are missing."""
        if self.run.views is not None:
            return self.run.views[t].astype(np.float64)
        if self.run.staleness is None:
            return None
        return self.run.params[np.maximum(t - self.run.staleness[t], 0)].astype(np.float64)

    def rows(self, t: int) -> np.ndarray:
        """Return the parameters of all workers, ordered by worker: [n, d]. Only for runs whose views are these."""
        views = self.views(t)
        assert views is not None
        return views[np.argsort(self.run.workers[t])]

    @cached_property
    def longest_update(self) -> float:
        """Parameter units. max_t α_t M if M is given, otherwise the norm of the longest update in the run."""
        run = self.run
        if run.grad_second_moment is not None and run.step_size is not None:
            return float(np.max(run.step_size) * run.grad_second_moment**0.5)
        return float(self.over(lambda t: np.linalg.norm(self.updates(t), axis=1).max()).max())

    @cached_property
    def longest_gradient(self) -> float | None:
        """M of the run, gradient units: max ‖u_t^i‖ / α_t. None if α or the updates are unknown."""
        sizes = self.run.step_size
        if sizes is None or not self.has_updates:
            return None
        return float(self.over(lambda t: np.linalg.norm(self.updates(t), axis=1).max() / float(sizes[t])).max())

    @cached_property
    def shared_reads(self) -> dict[int, SharedRead]:
        """{t: the read of step t} of a run on a shared memory; empty without `overlapped_writes`, views or updates."""
        run = self.run
        if run.overlapped_writes is None or run.views is None or not self.has_updates:
            return {}
        precision = _eps_of(run.views)  # `params` is a sum that the recorder may have taken more precisely
        reads = shared_memory.follow(
            run, lambda t: self.weights(t) @ self.updates(t), eps=precision, allowance=ALLOWANCE
        )
        return {
            read.step: SharedRead(
                error=worst(read.error, read.rounding),
                distance=float(np.linalg.norm(read.gap)),
                slack=float(np.linalg.norm(read.rounding)),
                num_unseen=read.num_unseen,
                window=read.window,
                num_lost=read.num_lost,
            )
            for read in reads
        }

    @property
    def num_lost(self) -> int:
        """Return how often reads of a shared memory show that an entry has lost a write."""
        return sum(read.num_lost for read in self.shared_reads.values())

    def mixed(self, t: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return W_t (X_t + U_t), W_t X_t + U_t, and the sums of the absolute values of their terms, all [n, d]."""
        assert self.run.mixing is not None
        matrix = self.run.mixing[t].astype(np.float64)
        rows, updates = self.rows(t), self.updates(t)[np.argsort(self.run.workers[t])]
        sizes = np.abs(matrix) @ (np.abs(rows) + np.abs(updates)) + np.abs(updates)
        return matrix @ (rows + updates), matrix @ rows + updates, sizes

    @cached_property
    def combines_first(self) -> bool:
        """Return whether updates are added after mixing, W X + U, or before, W (X + U), judged by the first 8 steps."""
        errors = np.zeros(2)
        for t in range(min(8, self.run.num_steps - 1)):
            new_rows, (with_updates, without_updates, _) = self.rows(t + 1), self.mixed(t)
            errors += np.linalg.norm(new_rows - with_updates), np.linalg.norm(new_rows - without_updates)
        return bool(errors[1] < errors[0])

    def over(self, function: Callable[[int], Any]) -> np.ndarray:
        """Return `function(t)` for all steps t, stacked."""
        return np.asarray([function(t) for t in range(self.run.num_steps)], np.float64)


def worst(errors: np.ndarray, allowed: np.ndarray) -> tuple[float, float]:
    """Return the difference that is largest compared with its rounding error, and that error. (NaN, 0) for NaN."""
    errors, allowed = np.abs(errors).ravel(), np.broadcast_to(allowed, errors.shape).ravel()
    if not np.isfinite(errors).all():
        return float("nan"), 0.0
    place = (
        int(np.argmax(errors - allowed))
        if np.any(errors > allowed)
        else int(np.argmax(errors / np.maximum(allowed, 1e-300)))
    )
    return float(errors[place]), float(allowed[place])
