"""Linear regression with the log-cosh loss.

The loss is convex and smooth, and its gradient is bounded everywhere:

    loss(x, (a, y)) = log cosh(aᵀx - y),    ∇ = tanh(aᵀx - y) a

With an intercept, the last entry of every feature vector a is 1.

Let worker i have m_i examples with features A_i, and let b be the batch size. The
problem certifies these constants:

    L = max_i λ_max(A_iᵀA_i) / m_i,    M² <= max_i mean_j ‖a_ij‖²,    σ² <= max_i mean_j ‖a_ij‖² / b,
    ζ² <= mean_i mean_j ‖a_ij‖²,    c = 0 (convex; strictly convex if the features span the space).
"""

from __future__ import annotations

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import arguments, descriptions, products
from elastic_jax.base import Problem, PyTree
from elastic_jax.data import splits
from elastic_jax.problems import _gradients, finite_sum, logistic


@splits.by_owners
@descriptions.problem
def build(
    *,
    num_workers: int,
    dataset: finite_sum.Source | None = None,
    batch_size: int | None = 1,
    num_examples: int = 256,
    dim: int = 10,
    split: str = "auto",
    alpha: float | None = None,
    seed: int = 0,
    strategy: str = "auto",
    chunk: int | None = None,
    num_microbatches: int = 1,
    mesh: jax.sharding.Mesh | None = None,
    intercept: bool = False,
) -> Problem:
    """Build a linear regression with the log-cosh loss.

    Args:
        num_workers: the number of workers, n >= 1.
        dataset: a data set from `data`, or a pair of arrays (inputs [m, ...], targets
            [m]). Class labels are used as numeric targets. Defaults to synthetic
            examples.
        batch_size: the number of examples in one worker's mini-batch, in [1, m/n].
            Every shard has at least this many examples. With None, each worker computes
            the full gradient on all its examples, so σ² = 0.
        num_examples: the number of synthetic examples, >= n.
        dim: the number of synthetic features, >= 1.
        split: how the examples are split over the workers, see `data.partition`.
            "auto" is "by_worker" if the data set has owners, and otherwise "iid".
            Splits by label need integer targets.
        alpha: the concentration of the Dirichlet split, > 0.
        seed: the random seed of the synthetic data and of the split.
        strategy: how the oracle evaluates the workers, see `oracles.from_loss`.
        chunk: the number of workers evaluated at a time, see `oracles.from_loss`.
        num_microbatches: the number of micro-batches per mini-batch, see
            `oracles.from_loss`.
        mesh: the devices to spread the workers over, see `oracles.from_loss`.
        intercept: whether the model has an intercept, which is the last parameter. It
            starts at the median of the training targets, since a step of size α moves
            it by at most α.

    Returns:
        A problem with parameters [d], which start at 0, or [d + 1] with an intercept.
        A minimiser x* and the minimum f* are computed if the d features span the space
        and the data are not larger than `finite_sum.LARGEST_SOLVED`. Otherwise, or with
        a warning if the search fails, f* is the lower bound 0.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> from elastic_jax.problems import log_cosh
        >>> problem = log_cosh.build(num_workers=1, dataset=([[2.0], [2.0]], [3.0, 1.0]))
        >>> print(problem.constants.optimum, problem.constants.grad_second_moment)
        [1.] 4.0
    """
    num_workers = arguments.worker_count(num_workers)
    intercept = arguments.flag("intercept", intercept)
    samples = finite_sum.examples(dataset, num_examples=num_examples, dim=dim, num_classes=0, seed=seed)
    # Without the ones: one-hot features add up to them, which leaves the minimum as it is.
    has_full_rank = np.linalg.matrix_rank(samples.features) == samples.features.shape[1]
    if intercept:
        samples = finite_sum.with_ones(samples)
    targets = samples.targets.astype(samples.features.dtype)
    labels = samples.targets if np.issubdtype(samples.targets.dtype, np.integer) else None
    examples = samples.features, targets
    shards, oracle, batch_size = _gradients.shards_and_oracle(loss, examples, labels, locals())

    num_features = samples.features.shape[1]
    initializer = partial(_constant_model, value=float(np.median(targets))) if intercept else finite_sum.zeros
    optimum, value = finite_sum.minimise_if_small(loss, shards, (num_features,)) if has_full_rank else (None, None)
    held_out = samples.held_out and (samples.held_out[0], samples.held_out[1].astype(samples.features.dtype))
    return Problem(
        oracle=oracle,
        init=partial(initializer, shape=(num_features,)),
        data=shards,
        objective=partial(finite_sum.objective, loss=loss),
        evaluate=partial(finite_sum.held_out, batch=held_out, measure=measure),
        constants=logistic.certified(shards, slope_sq=1.0, curvature=1.0, batch_size=batch_size)._replace(
            optimum=optimum, optimal_value=0.0 if value is None else value
        ),
        num_workers=num_workers,
    )


def _constant_model(key: Array, *, shape: tuple[int], value: float) -> Array:
    """Return the parameters float[shape] that predict `value` for every example."""
    return finite_sum.zeros(key, shape=shape).at[-1].set(value)


def loss(params: Array, batch: PyTree) -> Array:
    """Return the mean loss of (features [b, d], targets float[b]) at params [d]."""
    features, targets = batch
    errors = products.matmul(features.astype(params.dtype), params) - targets.astype(params.dtype)
    return jnp.mean(jnp.logaddexp(errors, -errors) - jnp.log(jnp.asarray(2.0, params.dtype)))


def measure(params: Array, batch: PyTree) -> dict[str, Array]:
    """Return the loss on held-out examples."""
    return {"test_loss": loss(params, batch)}
