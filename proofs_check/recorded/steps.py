"""The steps of a recorded run in float64, and the rounding error that its original precision explains."""

from collections.abc import Callable
from functools import cached_property
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from proofs_check.recorded import shared_memory
from proofs_check.recorded.files import RecordedArrays, row_of
from proofs_check.trajectory import norm, norms

PRECISIONS = (jnp.bfloat16, np.float16, np.float32, np.float64)
"""Dtypes from the least to the most precise."""
ALLOWANCE = 8
"""Roundings per number to allow for, in addition to one for each term of a sum."""
FEW = 8
"""The precision of an array with at most this many distinct magnitudes, such as signs times α, is not inferred."""
LARGEST = 1e145
"""Squared norms of larger numbers can overflow in float64."""

_SOURCES = {"updates": ("updates", "weights"), "grads": ("grads", "step_size", "weights"), "views": ("views", "mixing")}
"""{name: the arrays whose rounding errors affect a term of that name}."""


def shifts_of(run: RecordedArrays) -> np.ndarray | None:
    """Return `shift`, [T, d], the change of x in addition to the updates; None if the file has no usable `shift`."""
    shifts = run.others.get("shift")
    if shifts is None or shifts.dtype.kind != "f" or shifts.shape[:1] != (run.num_steps,) or run.mixing is not None:
        return None
    return shifts.reshape(run.num_steps, -1) if shifts.size == run.params[1:].size else None


def _run_finfo(run: RecordedArrays) -> Any:
    arrays = (run.params, run.views, run.updates, run.grads, run.memories)
    return _coarsest_exact_finfo(*(array for array in arrays if array is not None))


def _coarsest_exact_finfo(*arrays: np.ndarray) -> Any:
    """Return `finfo` of the least precise dtype that represents these arrays exactly."""
    for dtype in PRECISIONS:
        with np.errstate(all="ignore"):
            if all(np.array_equal(array.astype(dtype).astype(array.dtype), array, equal_nan=True) for array in arrays):
                return jnp.finfo(dtype)
    return jnp.finfo(np.float64)


def infer_finfo(values: Any) -> Any:
    """Return `finfo` of the dtype in which an array was computed, as far as its values reveal it."""
    array = np.asarray(values)
    sample = array.flat[np.linspace(0, array.size - 1, 1009).astype(int)].astype(np.float64)
    if len(np.unique(np.abs(sample))) > FEW:
        return _coarsest_exact_finfo(array)
    return jnp.finfo(array.dtype if jnp.issubdtype(array.dtype, jnp.floating) else np.float64)


class SharedRead(NamedTuple):
    """A `shared_memory.Read` summarised as scalars."""

    error: tuple[float, float]
    """(error, allowed rounding error) of the worst entry; see `worst`."""
    distance: float
    """‖x_t - v_t‖."""
    slack: float
    """The largest rounding error of `distance`."""
    num_unseen: int
    window: float
    num_lost: int


class Steps:
    """Access to a run in float64. It converts single steps, so that a long run is not copied in memory."""

    def __init__(self, run: RecordedArrays) -> None:
        """Determine the precision of the run."""
        self.run = run
        self.num_active = run.weights.shape[1]
        self._finest = _run_finfo(run)
        self.eps = float(self._finest.eps)
        self._known_limits: dict[str, Any] = {}

    def limits(self, name: str) -> Any:
        """Return `finfo` of the array with this name, which in mixed precision can be coarser than that of the run."""
        if name not in self._known_limits:
            sources = _SOURCES.get("grads" if name == "updates" and self.run.updates is None else name, (name,))
            arrays = [getattr(self.run, source, self.run.others.get(source)) for source in sources]
            candidates = [self._finest, *(infer_finfo(array) for array in arrays if array is not None)]
            self._known_limits[name] = max(candidates, key=lambda limits: float(limits.eps))
        return self._known_limits[name]

    def rounding(self, **terms: Any) -> np.ndarray:
        """Return the largest rounding error in each entry of a sum; each term is named after the array it comes from.

        An array with lower precision than the run gets only the tolerance that a sum of
        k terms needs. A larger tolerance would hide bugs.
        """
        total = np.zeros(())
        roundings = ALLOWANCE + self.num_active
        for name, values in terms.items():
            limits = self.limits(name)
            relative = max(roundings * self.eps, (1 + self.num_active / 2) * float(limits.eps))
            total = total + relative * np.abs(values) + roundings * _underflow_error(limits)
        return total

    @cached_property
    def first_overflow(self) -> int:
        """The first step that can explain later infinite or NaN values; T if there is none.

        In this step an update is not finite, or adding it to x may overflow. If the run
        has no updates, it is the first step in which x is not finite.
        """
        largest = min(LARGEST, *(float(self.limits(name).max) / 4 for name in ("params", "views", "memories")))

        def size(t: int) -> Any:
            sizes = np.abs(self.params(t))
            if self.has_updates:  # then a NaN in x_t, t > 0, is a bug and not an overflow
                sizes = (np.nan_to_num(sizes, posinf=0) if t else sizes) + np.abs(self.updates(t)).sum(axis=0)
            return sizes.max(initial=0.0)

        return int(np.argmin(np.append(self.over(size) < largest, False)))

    @property
    def sizes(self) -> str:
        """T, n and d, as text."""
        return f"T = {self.run.num_steps}, n = {self.num_workers}, d = {self.run.params.shape[1]}"

    @property
    def has_updates(self) -> bool:
        """Return whether the run has updates, or gradients and α to compute them as -α g."""
        return self.run.updates is not None or (self.run.grads is not None and self.run.step_size is not None)

    @property
    def num_workers(self) -> int:
        """Return the number of workers n, as far as the arrays reveal it."""
        run = self.run
        stacked = [array.shape[axis] for array, axis in ((run.memories, 1), (run.mixing, 2)) if array is not None]
        return max(self.num_active, int(run.workers.max()) + 1, *stacked)

    def params(self, t: int) -> np.ndarray:
        """Return x_t as it was stored: [d]."""
        return row_of(self.run.params, t)

    def updates(self, t: int) -> np.ndarray:
        """Return u_t, or -α g_t if the run has only gradients: [k, d]."""
        if self.run.updates is not None:
            return row_of(self.run.updates, t)
        return -row_of(self.run.step_size, t) * row_of(self.run.grads, t)

    def shift(self, t: int) -> np.ndarray:
        """Return the change of x in addition to the updates, such as an outer step: [d]."""
        shifts = shifts_of(self.run)
        return np.zeros(self.run.params.shape[1]) if shifts is None else row_of(shifts, t)

    def weights(self, t: int) -> np.ndarray:
        """Return the weight of each update in step t: [k]."""
        return row_of(self.run.weights, t)

    def views(self, t: int) -> np.ndarray | None:
        """Return the recorded views, otherwise x of `staleness` steps ago: [k, d]. None if both are missing."""
        if self.run.views is not None:
            return row_of(self.run.views, t)
        if self.run.staleness is None:
            return None
        return row_of(self.run.params, np.maximum(t - self.run.staleness[t], 0))

    def rows(self, t: int) -> np.ndarray:
        """Return the parameters of all workers, ordered by worker: [n, d]. The run's views must be these parameters."""
        views = self.views(t)
        assert views is not None
        return views[np.argsort(self.run.workers[t])]

    @cached_property
    def longest_update(self) -> float:
        """Parameter units. max_t α_t M if M is given, otherwise the norm of the longest update in the run."""
        run = self.run
        if run.grad_second_moment is not None and run.step_size is not None:
            return float(np.max(run.step_size) * run.grad_second_moment**0.5)
        return largest_finite(self._update_norms)

    @cached_property
    def longest_gradient(self) -> float | None:
        """M of the run, gradient units: max ‖u_t^i‖ / α_t. None if α or the updates are unknown."""
        sizes = self.run.step_size
        if sizes is None or not self.has_updates:
            return None
        return largest_finite(self._update_norms[sizes > 0] / sizes[sizes > 0].astype(np.float64))

    @cached_property
    def _update_norms(self) -> np.ndarray:
        return self.over(lambda t: norms(self.updates(t)).max())

    @cached_property
    def shared_reads(self) -> dict[int, SharedRead]:
        """{t: the read of step t} of a run on a shared memory; empty without `overlapped_writes`, views or updates."""
        run = self.run
        if run.overlapped_writes is None or run.views is None or not self.has_updates:
            return {}
        limits = _coarsest_exact_finfo(run.views)  # `params` is a sum that the recorder may have taken more precisely
        reads = shared_memory.follow(
            run, lambda t: self.weights(t) @ self.updates(t), eps=float(limits.eps), allowance=ALLOWANCE
        )
        with np.errstate(all="ignore"):
            return {read.step: _summarize_read(read, _underflow_error(limits)) for read in reads}

    @property
    def num_lost(self) -> int:
        """Return the number of entries of writes that the reads of a shared memory show to be lost."""
        return sum(read.num_lost for read in self.shared_reads.values())

    def mixed(self, t: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return W_t (X_t + U_t), W_t X_t + U_t, and the sums of the absolute values of their terms, all [n, d]."""
        matrix = row_of(self.run.mixing, t)
        rows = self.rows(t)
        updates = self.updates(t)[np.argsort(self.run.workers[t])]
        sizes = np.abs(matrix) @ (np.abs(rows) + np.abs(updates)) + np.abs(updates)
        return matrix @ (rows + updates), matrix @ rows + updates, sizes

    @cached_property
    def combines_first(self) -> bool:
        """Return True if W X + U (updates added after mixing) fits the run better than W (X + U)."""

        def errors(t: int) -> Any:
            if t + 1 == self.run.num_steps:
                return 0.0, 0.0
            with_updates, without_updates, sizes = self.mixed(t)
            return np.linalg.norm(self.rows(t + 1) - [with_updates, without_updates], axis=(1, 2)) / sizes.max()

        before, after = np.nansum(self.over(errors), axis=0)
        return bool(after < before)

    def over(self, function: Callable[[int], Any]) -> np.ndarray:
        """Return `function(t)` for all steps t, stacked."""
        with np.errstate(all="ignore"):  # a run may overflow
            return np.asarray([function(t) for t in range(self.run.num_steps)], np.float64)


def _underflow_error(limits: Any) -> float:
    """Return the error of a number near 0: hardware flushes subnormal numbers to 0, except in float16."""
    return float(limits.smallest_subnormal if limits.dtype == np.float16 else limits.tiny)


def _summarize_read(read: shared_memory.Read, underflow: float) -> SharedRead:
    rounding = read.rounding + (ALLOWANCE + read.num_unseen) * underflow
    distance, slack = map(norm, (read.gap, rounding))
    return SharedRead(worst(read.error, rounding), distance, slack, read.num_unseen, read.window, read.num_lost)


def largest_finite(values: np.ndarray) -> float:
    """Return the largest of the finite values >= 0, or 0."""
    return float(values.max(where=np.isfinite(values), initial=0.0))


def worst(errors: np.ndarray, allowed: np.ndarray) -> tuple[float, float]:
    """Return the absolute error and the allowed error of the worst entry; (NaN, 0) if an error is not finite."""
    allowed = np.broadcast_to(allowed, errors.shape).ravel()
    errors = np.abs(errors).ravel()
    if not np.isfinite(errors).all():
        return float("nan"), 0.0
    badness = errors - allowed if np.any(errors > allowed) else errors / np.maximum(allowed, 1e-300)
    index = int(np.argmax(badness))
    return float(errors[index]), float(allowed[index])
