"""Runs in which gradients are pure noise, so that only noise drives the workers' parameters apart.

Let the gradients of all workers in all steps be different unit vectors of R^(T n). Then the rows are
X_t^i = -α Σ_s Σ_j c_ij(s) e_(s,j), where c_ij(s) is the weight in row i of the noise of worker j in step s. Their
squared norms α² Σ c² equal the expected squared norms for independent noises of variance 1. So one run gives exact
expectations, for any number of workers.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import pytrees
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Algorithm, Constants, PyTree
from proofs_check import mixed, trajectory, watched
from proofs_check.cases import Case
from proofs_check.trajectory import norms_sq

_roll = jit_fast_compile(trajectory.roll, static_argnames="algorithm")


def alone(name: str, algorithm: Algorithm, *, step_size: float, num_steps: int) -> Case:
    """Run an algorithm once on orthogonal gradients, which gives exact expectations for noises of variance 1.

    Args:
        name: label of the case in reports.
        algorithm: the algorithm to run; its oracle is replaced.
        step_size: α of the algorithm.
        num_steps: T.
    """
    numbers = jnp.arange(num_steps * algorithm.num_workers, dtype=jnp.int32).reshape(num_steps, -1)
    return _run(name, algorithm, _unit_vectors, numbers, step_size, dim=numbers.size, is_exact=True)


def normal(algorithm: Algorithm, *, step_size: float, num_steps: int, dim: int) -> Case:
    """Run an algorithm once on independent standard normal gradients; each of the `dim` coordinates is a sample."""
    unused = jnp.zeros((num_steps, algorithm.num_workers))
    return _run("normal noise", algorithm, _normal, unused, step_size, dim=dim, is_exact=False)


def spread(case: Case) -> np.ndarray:
    """Return ‖(I - J) X_t‖²/α² before each step, float64[T]."""
    return np.asarray(norms_sq(mixed.apart(mixed.rows(case.trajectory)[0])).sum(axis=1) / case.step_size**2)


def covariances(mixings: np.ndarray, of_updates: np.ndarray, *, num_workers: int) -> np.ndarray:
    """Return tr((I - J) V_t), float64[T], for the covariances V_0 = 0 and V_{t+1} = W_t V_t W_tᵀ + L_t P L_tᵀ.

    Args:
        mixings: float[T, r, r]. W_t, the matrices that mix the rows.
        of_updates: float[T, r, r]. L_t, the matrices that mix the updates.
        num_workers: n; P has 1 on the diagonal for each worker, else 0.
    """
    num_rows = mixings.shape[1]
    V = np.zeros((num_rows, num_rows))
    P = np.diag(np.arange(num_rows) < num_workers).astype(float)
    traces = []
    for W, L in zip(mixings, of_updates, strict=True):
        traces.append(np.trace(V) - V.sum() / num_rows)
        V = W @ V @ W.T + L @ P @ L.T
    return np.array(traces)


def constant_matrix(algorithm: Algorithm) -> np.ndarray:
    """Return the algorithm's constant mixing matrix W. Raises `ValueError` if W changes between mixings."""
    W = mixed.known(algorithm).mixing.constant_matrix
    if W is None:
        raise ValueError("constant_matrix is None; only one W in every mixing has modes")
    return W


def modes(algorithm: Algorithm) -> tuple[np.ndarray, np.ndarray]:
    """Return the eigenvalues and worker weights of the eigenvectors u_m of a symmetric W that are orthogonal to 1.

    Returns:
        The eigenvalues λ_m of W - J, and Σ_{i<n} u_m,i², the share of the workers in each mode: float64[r - 1] each.
    """
    W = constant_matrix(algorithm)
    # give the direction 1 an eigenvalue that no other mode can have
    eigenvalues, vectors = np.linalg.eigh(W + 9.0 / len(W))
    return eigenvalues[:-1], np.square(vectors[: algorithm.num_workers, :-1]).sum(axis=0)


def _run(
    name: str, algorithm: Algorithm, oracle: Any, numbers: Array, step_size: float, *, dim: int, is_exact: bool
) -> Case:
    key = trajectory.run_key(is_exact=is_exact)
    num_steps = len(numbers)
    with float64_on_cpu():
        keys = trajectory.step_keys(key[0], key[1:], num_steps=num_steps)[0]
        noisy = algorithm._replace(step=partial(algorithm.step, oracle=oracle))
        rollout = jax.device_get(_roll(keys, jnp.zeros(dim), (), numbers, algorithm=noisy))
    # f = 0 at all x_t and all views
    num_points = num_steps + 1 + numbers.size
    run = trajectory.laid_out(
        pytrees.batch_of_one(rollout),
        np.zeros(num_points),
        np.zeros((num_points, dim)),
        is_exact=is_exact,
    )
    return Case(name, algorithm, run, Constants(grad_variance=1.0), step_size)


def _unit_vectors(keys: Array, views: PyTree, data: Any, workers: Array) -> tuple[Array, PyTree]:
    """Return a one-hot gradient for each worker, at the index that `data` gives the worker in this step."""
    del keys
    _, numbers = data
    return jnp.zeros(workers.shape[0]), jax.nn.one_hot(numbers[workers], views.shape[1], dtype=views.dtype)


def _normal(keys: Array, views: PyTree, data: PyTree, workers: Array) -> tuple[Array, PyTree]:
    """Return gradients with independent standard normal coordinates."""
    del data
    return jnp.zeros(workers.shape[0]), watched.normal_rows(keys, views)
