"""FS:P1. On least squares, the mean squared distance to the optimum follows a linear recursion.

Setting
    A least-squares problem is split over n machines. Compute times are exponential, so each machine is equally likely
    to arrive next. Each machine draws its functions uniformly. The server runs plain SGD, and the tables start at 0.

Statement (FS:P1, equality)
    E‖x_t - x*‖² = tr P E[z_t z_tᵀ],    E[z_{t+1} z_{t+1}ᵀ] = 1/(n q) Σ_{i,j} A_{ij} E[z_t z_tᵀ] A_{ij}ᵀ      for all t,
    with z = (x - x*, all r^{i,j} - r*^{i,j}, all s^i - x*): parameters, tables and the machines' views. r is the
    residual of an entry r b, A_{ij} is the effect of an arrival on z, and P selects the first d entries.

Why
    A gradient is ∇f_{i,j}(v) = (⟨b, v⟩ - y) b, so a table entry is determined by one number, its residual. At the
    optimum, Σ r* b = 0. Both h and ū vanish there, so a step is linear in z, without a constant term. The next machine
    and function are independent of the past.

Source
    Proved above. The algorithm is that of Glasgow, Wootters, AISTATS 2022, arXiv 2009.10717 (recalled).
"""

from collections.abc import Iterable, Iterator
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from proofs_check import watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.theory.finite_sums import planted, runs
from proofs_check.theory.finite_sums.runs import LeastSquares
from proofs_check.trajectory import norms_sq
from proofs_check.watched import Watched

ID = "FS:P1"
NAME = "second moments on least squares"
STEP_SIZE = 0.2
NUM_STEPS = 40
SIZES = ((3, 2, 2), (2, 3, 3))
"""Problem sizes (n, q, d). With d = 1, rare runs dominate the mean, and this many seeds cannot decide the claim."""


def tried(
    sizes: Iterable[tuple[int, int, int]] = SIZES, *, clock: str = "exponential times", plant: Plant = watched.unchanged
) -> Iterator[Recording]:
    """Yield runs of every variant with gradient tables, for each problem size. `clock` is a key of `runs.CLOCKS`."""
    for n, q, d in sizes:
        problem = runs.least_squares(n, q, d, seed=1)
        start = np.ones(d)
        for name, build in runs.variants():
            setting = f"{name} ({n} machines, {q} functions each, d = {d})"
            yield runs.run(
                setting,
                build,
                problem,
                start,
                num_steps=NUM_STEPS,
                num_seeds=4000,
                num_functions=q,
                step_size=STEP_SIZE,
                clock=runs.CLOCKS[clock],
                plant=plant,
            )


def maps(problem: LeastSquares, step_size: float) -> np.ndarray:
    """Return the transition matrices A_{ij}, stacked at index i q + j: float64[n q, D, D], D = d + n q + n d."""
    n, q, d = problem.features.shape
    features = problem.features

    def arrive(i: Array, j: Array, feature: Array, z: Array) -> Array:
        x = z[:d]
        residuals = z[d : d + n * q].reshape(n, q)
        views = z[d + n * q :].reshape(n, d)
        new_residual = jnp.vdot(feature, views[i])
        mean = jnp.einsum("nq,nqd->d", residuals, features) / (n * q)
        x = x - step_size * ((new_residual - residuals[i, j]) * feature + mean)
        # the machine stores the new residual and reads the new x
        return jnp.concatenate([x, residuals.at[i, j].set(new_residual).ravel(), views.at[i].set(x).ravel()])

    with float64_on_cpu():
        derivatives = jit_fast_compile(jax.vmap(jax.jacfwd(arrive, argnums=3), (0, 0, 0, None)))
        machines, functions = np.indices((n, q)).reshape(2, -1)
        return np.asarray(derivatives(machines, functions, features.reshape(-1, d), jnp.zeros(d + n * q + n * d)))


def predicted(problem: LeastSquares, start: np.ndarray, step_size: float, num_steps: int) -> np.ndarray:
    """Compute E‖x_t - x*‖² from the recursion of second moments, float64[T + 1].

    Args:
        problem: n machines with q functions.
        start: float[d]. x_0.
        step_size: α.
        num_steps: T.
    """
    n, _, d = problem.features.shape
    arrivals = maps(problem, step_size)
    offset = start - problem.optimum
    residuals = (problem.features @ problem.optimum - problem.targets).ravel()
    z_0 = np.concatenate([offset, -residuals, np.tile(offset, n)])
    moments = np.outer(z_0, z_0)
    distances_sq = []
    for _ in range(num_steps + 1):
        distances_sq.append(np.trace(moments[:d, :d]))
        moments = _propagate_moments(arrivals, moments)
    return np.array(distances_sq)


def largest_eigenvalue(problem: LeastSquares, step_size: float) -> float:
    """Return the asymptotic factor by which the matrix of second moments grows per step, by power iteration.

    Args:
        problem: n machines with q functions.
        step_size: α.
    """
    arrivals = maps(problem, step_size)
    moments = np.eye(arrivals.shape[1])
    for _ in range(1000):
        moments = _propagate_moments(arrivals, moments / np.trace(moments))
    return float(np.trace(moments))


def _propagate_moments(arrivals: np.ndarray, moments: np.ndarray) -> np.ndarray:
    """Return the mean of A E[z zᵀ] Aᵀ over all arrivals."""
    return np.mean(arrivals @ moments @ arrivals.transpose(0, 2, 1), axis=0)


def distances_sq(run: Watched) -> np.ndarray:
    """Return ‖x_t - x*‖²."""
    return norms_sq(run.params - run.problem.optimum)


def traces(run: Watched) -> np.ndarray:
    """Return tr P E[z_t z_tᵀ]."""
    return predicted(run.problem, run.params[0, 0], STEP_SIZE, NUM_STEPS)


CLAIMS = (Claim("mean square", "equality", distances_sq, traces, of_means=True, axes=("t",)),)


def bugs() -> Bugs:
    """Plant wrong table updates, and a clock with equal times. The recursion does not hold for any of them."""
    plants: dict[str, Plant] = {
        "the old entry is not replaced": planted.not_replaced,
        "the entry of another machine is taken out": planted.wrong_machine,
        "the mean grows by h/q": partial(planted.mean_grows_by, factor=3.0),
    }
    yield from watched.in_all(partial(tried, SIZES[:1]), plants)
    for case in tried(SIZES[:1], clock="equal times"):
        yield Bug("machines that come in turn", case)
