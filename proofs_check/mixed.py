"""Reconstruct the mixing matrix of each step of a run from the algorithm's arguments and its schedule key.

The rows of X_t are the workers' parameters, followed by an anchor or auxiliary rows if
there are any. In steps with mixing, W_t is the matrix that the arguments specify. In
all other steps it is I:

    X_{t+1} = W_t X_t - α L_t [G_t; 0],    L_t = W_t if updates are mixed too, I if mixing comes first.

Nothing depends on the name of a variant. The algorithm's state is not used, because the
results are compared with that state. Claims can read `rows` and the values in `NAMES`.
"""

import functools
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import mixings
from elastic_jax._core import pytrees
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Algorithm
from proofs_check import cases, claims, missing_messages, statistics, trajectory, watched
from proofs_check.cases import Case
from proofs_check.record import Hypothesis
from proofs_check.trajectory import Trajectory, max_norm


class Mixed(NamedTuple):
    """Description of how an algorithm mixes its rows."""

    mixing: mixings.Mixing
    period: int
    """H: W_t is drawn in steps where t + 1 is a multiple of H."""
    num_auxiliary: int
    """v: the number of rows that do not receive gradients."""
    combines_first: bool
    """True if updates are added after the mixing."""

    @property
    def is_average(self) -> bool:
        """Return whether every mixing averages all workers, W = J, without auxiliary rows."""
        return self.num_auxiliary == 0 and self.mixing.contraction == 1.0 and self.mixing.block == 1


def of(algorithm: Algorithm) -> Mixed | None:
    """Return the mixing that an algorithm's bound arguments declare, or None if it does not fit this module's model."""
    declared = cases.declared(algorithm)
    n = algorithm.num_workers
    period = declared.get("period")
    weights = declared.get("worker_weights")
    if not isinstance(period, int):
        return None
    if (
        declared.get("first_exchange") not in (None, period)
        or declared.get("warmup_steps")
        or declared.get("group_size", 1) > 1
    ):
        return None  # rows are also mixed in steps other than H, 2 H, ...

    combines_first = bool(declared.get("combine_first"))
    if "mixing" in declared:
        mixing = declared["mixing"]
        return Mixed(mixing, period, mixing.num_rows - n, combines_first)
    if "elasticity" in declared and "clock" not in declared:
        return Mixed(mixings.elastic(n, declared["elasticity"]), period, 1, combines_first)
    if weights is None or max(weights) > min(weights):
        return None
    if declared.get("num_sampled") in (None, n):
        return Mixed(mixings.average(n), period, 0, False)
    size = sample_size(algorithm)
    return None if size is None else Mixed(mixings.sampled(n, size), period, 0, False)


def known(algorithm: Algorithm) -> Mixed:
    """Return the mixing of an algorithm. Raises `ValueError` if its arguments do not declare one."""
    declared = of(algorithm)
    if declared is None:
        raise ValueError(f"algorithm = {algorithm} does not say by its arguments how its rows are mixed")
    return declared


def where(condition: Callable[[Mixed], bool] = lambda _: True) -> Callable[[Algorithm], bool]:
    """Return a predicate that accepts an algorithm if it declares a mixing that satisfies `condition`."""
    return lambda algorithm: (declared := of(algorithm)) is not None and condition(declared)


def sample_size(algorithm: Algorithm) -> int | None:
    """Return the sample size c if sampled workers are replaced by their mean and the others do not change, else None.

    The result is also None if participants take the server's parameters when they join,
    because that is not a mixing of rows.
    """
    declared = cases.declared(algorithm)
    return None if "opt_states_at_joining" in declared else declared.get("num_sampled")


def matrices(case: Case) -> np.ndarray:
    """Return W_t, float64[T, r, r], drawn again from the schedule that all runs of the case share."""
    return _draw_matrices(case.algorithm, is_exact=case.trajectory.is_exact, num_steps=case.trajectory.num_steps)


@functools.cache
def _draw_matrices(algorithm: Algorithm, *, is_exact: bool, num_steps: int) -> np.ndarray:
    """Return W_t for runs of an algorithm; cached, because it is slow to compile."""
    mixed = known(algorithm)
    key = trajectory.run_key(is_exact=is_exact)
    with float64_on_cpu():
        keys = missing_messages.schedule_keys(key, num_steps)
        steps = jnp.arange(num_steps, dtype=jnp.int32)
        draws = jit_fast_compile(jax.vmap(mixed.mixing.matrix))(keys, steps // mixed.period)
        is_due = (np.arange(num_steps) + 1) % mixed.period == 0
        return np.where(is_due[:, None, None], np.asarray(draws, np.float64), np.eye(mixed.mixing.num_rows))


def of_updates(case: Case) -> np.ndarray:
    """Return L_t, the matrix that is applied to the updates, float64[T, r, r]."""
    mixing = matrices(case)
    return np.broadcast_to(np.eye(mixing.shape[1]), mixing.shape) if known(case.algorithm).combines_first else mixing


def rows(run: Trajectory) -> np.ndarray:
    """Return X_t before each step, float64[S, T, r, d]."""
    assert run.local_params is not None
    parts = [run.local_params] if run.other_params is None else [run.local_params, run.other_params]
    return np.concatenate(parts, axis=2)


NAMES: Mapping[str, Callable[[Case], Any]] = {
    "mixings": matrices,
    "mixings_of_updates": of_updates,
    "num_rows": lambda case: known(case.algorithm).mixing.num_rows,
    "contraction": lambda case: known(case.algorithm).mixing.contraction,
    "block": lambda case: known(case.algorithm).mixing.block,
}
"""Values that claims can read: W_t and L_t, [T, r, r], the number of rows r, and the constants p and b.

p is the contraction over a block of b mixings, see `mixings`.
"""

claims.NAMES.update(NAMES)
claims.OF_RUNS["rows"] = lambda case: rows(case.trajectory)


def grads(run: claims.Run) -> Array:
    """Return [G_t; 0], [T, r, d], with zeros for rows without gradients."""
    return jnp.pad(run.grads, ((0, 0), (0, run.rows.shape[1] - run.grads.shape[1]), (0, 0)))


def apart(values: Any) -> Any:
    """Subtract the mean of all rows from each row, which multiplies [..., r, d] by I - J."""
    return values - values.mean(axis=-2, keepdims=True)


def is_doubly_stochastic(case: Case) -> Hypothesis:
    """Check that rows and columns of all W_t sum to 1."""
    mixing = matrices(case)
    worst = max(max_norm(mixing.sum(axis=axis) - 1) for axis in (1, 2))
    return Hypothesis("doubly stochastic", worst <= statistics.ROUNDING, f"off by at most {worst:.1e}")


def without_grads(algorithm: Algorithm, start: np.ndarray, keys: Array, *, first: int = 0) -> np.ndarray:
    """Run with zero gradients, so that only mixing moves the rows. Return the rows, float64[S, T + 1, r, d].

    Args:
        algorithm: its state must have `local_params`, and an anchor or auxiliary rows
            if `start` has more rows than there are workers.
        start: float[r, d]. X_0.
        keys: key[S, T, 2]. The schedule key and the sample key of each step.
        first: the index of the first step.
    """
    n = algorithm.num_workers
    worker_rows = start[:n]
    fields: dict[str, Any] = {"local_params": worker_rows, "round_params": worker_rows, "num_steps": np.int32(first)}
    if len(start) > n:
        fields |= {"anchor_params": start[n], "auxiliary_params": start[n:]}
    fields = pytrees.stack_on_host([fields] * len(keys))
    keys = jnp.concatenate([keys, keys[:, :1]], axis=1)
    run = watched.record("", still(algorithm), fields["local_params"][:, 0], keys, fields=fields).runs
    other_rows = (
        run.anchor_params[:, :, None] if hasattr(run, "anchor_params") else getattr(run, "auxiliary_params", ())
    )
    return np.concatenate([run.local_params, *jax.tree.leaves(other_rows)], axis=2)


def still(algorithm: Algorithm) -> Algorithm:
    """Return the algorithm with all gradients replaced by zero."""
    return algorithm._replace(step=partial(algorithm.step, oracle=partial(watched.constant_grads, 0.0)))
