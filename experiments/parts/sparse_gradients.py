"""Full gradients of a binary logistic regression from the non-zero features alone, for all workers and runs at once.

    z = M x,    ∇f_i(x_i) = -(Mᵀ σ(-z))_i / m_i + λ x_i

x is the concatenation of all workers' parameters; the block-diagonal M has a row s aᵀ for each example. Only 4 % of the
features of w8a are not 0, and on a CPU the product costs little more for eight runs under `jax.vmap` than for one.
"""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from scipy import sparse

from elastic_jax._engine.jax_internals import sparse_product
from elastic_jax.base import Problem
from elastic_jax.problems import finite_sum


class Blocks(NamedTuple):
    """The examples of all workers; matrices are compressed sparse rows."""

    signed: tuple[Array, Array, Array]
    """M, [N, n d]."""
    weighted: tuple[Array, Array, Array]
    """Mᵀ with the rows of worker i divided by m_i, [n d, N]."""
    means: tuple[Array, Array, Array]
    """[n, N]: takes the mean over each worker's examples."""


def of(problem: Problem, *, reg: float) -> Problem:
    """Convert a binary `problems.logistic` with this `reg` to sparse form. Call its oracle for all workers at once."""
    features = finite_sum.shard_features(problem.data)
    signs = 2 * np.asarray(problem.data.examples[1]) - 1
    blocks = [
        sparse.csr_array(rows * row_signs[: len(rows), None]) for rows, row_signs in zip(features, signs, strict=True)
    ]
    weighted = [block.T / block.shape[0] for block in blocks]
    means = [sparse.csr_array(np.full((1, len(rows)), 1 / len(rows))) for rows in features]
    matrices = (sparse.block_diag(diagonal, format="csr") for diagonal in (blocks, weighted, means))
    arrays = (jax.device_put((m.data, m.indices.astype(np.int32), m.indptr.astype(np.int32))) for m in matrices)
    return problem._replace(oracle=partial(_oracle, reg=reg), data=Blocks(*arrays))


def _oracle(keys: Array, views: Array, data: Blocks, workers: Array, /, *, reg: float) -> tuple[Array, Array]:
    del keys, workers
    losses, grads = _of_one(views.ravel(), data)
    return losses + 0.5 * reg * jnp.sum(views**2, axis=1), grads.reshape(views.shape) + reg * views


def _batched_losses_and_grads(params: Array, data: Blocks) -> tuple[Array, Array]:
    """Return the losses [S, n] and gradients [S, n d] at params [S, n d], without the l2 term."""
    margins = sparse_product(data.signed, params.T)
    losses = sparse_product(data.means, jax.nn.softplus(-margins))
    return losses.T, -sparse_product(data.weighted, jax.nn.sigmoid(-margins)).T


@jax.custom_batching.custom_vmap
def _of_one(params: Array, data: Blocks) -> tuple[Array, Array]:
    """Return the losses [n] and gradients [n d] of one seed, without the l2 term."""
    losses, grads = _batched_losses_and_grads(params[None], data)
    return losses[0], grads[0]


@_of_one.def_vmap
def _mapped(size: int, is_mapped: Any, params: Array, data: Blocks) -> tuple[tuple[Array, Array], tuple[bool, bool]]:
    """Batch seeds as the columns of one product. JAX's default rule would repeat the matrices for each seed."""
    del size, is_mapped
    return _batched_losses_and_grads(params, data), (True, True)
