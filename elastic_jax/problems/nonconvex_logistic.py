"""Binary logistic regression with a non-convex penalty.

The loss is smooth and bounded below, and its gradient is bounded:

    loss(x, (a, y)) = log(1 + exp(-s aᵀx)) + reg Σ_k x_k² / (1 + x_k²),    s = 2y - 1

The derivative of x²/(1 + x²) is 2x / (1 + x²)². Its absolute value is at most 3√3/8,
which is reached at x = 1/√3. The curvature of the non-convex penalty is in
[-reg/2, 2 reg].

With an intercept, the last entry of every feature vector a is 1. The penalty, and d
below, do not include the corresponding entry of x.

Let worker i have m_i examples with features A_i, and let b be the batch size. The
problem certifies these constants:

    L = max_i λ_max(A_iᵀA_i) / (4 m_i) + 2 reg,    σ² <= max_i mean_j ‖a_ij‖² / b,    ζ² <= mean_i mean_j ‖a_ij‖²,
    M² <= max_i ((mean_j ‖a_ij‖²)^½ + reg (3√3/8) √d)²,    f >= 0.

Source: the objective of Islamov, Safaryan, Alistarh, AsGrad, AISTATS 2024,
arXiv 2310.20452 (read) (as in its public code, with reg = 0.1).
"""

from __future__ import annotations

import math
from functools import partial

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax._core import arguments, descriptions
from elastic_jax.base import Problem, PyTree
from elastic_jax.data import splits
from elastic_jax.problems import _gradients, finite_sum, logistic

STEEPEST = 3 * math.sqrt(3) / 8
"""The steepest slope of x²/(1 + x²), which is max |2x / (1 + x²)²|."""


@splits.by_owners
@descriptions.problem
def build(
    *,
    num_workers: int,
    dataset: finite_sum.Source | None = None,
    reg: float = 0.1,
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
    """Build a binary logistic regression with the penalty reg Σ x²/(1 + x²).

    Args:
        num_workers: the number of workers, n >= 1.
        dataset: a data set from `data` with two classes, or a pair of arrays (inputs
            [m, ...], labels int[m] that are 0 or 1). Defaults to synthetic examples.
        reg: the coefficient of the non-convex penalty, >= 0.
        batch_size: the number of examples in one worker's mini-batch, in [1, m/n].
            Every shard has at least this many examples. With None, each worker computes
            the full gradient on all its examples, so σ² = 0.
        num_examples: the number of synthetic examples, >= n.
        dim: the number of synthetic features, >= 1.
        split: how the examples are split over the workers, see `data.partition`.
            "auto" is "by_worker" if the data set has owners, and otherwise "iid".
        alpha: the concentration of the Dirichlet split, > 0.
        seed: the random seed of the synthetic data and of the split.
        strategy: how the oracle evaluates the workers, see `oracles.from_loss`.
        chunk: the number of workers evaluated at a time, see `oracles.from_loss`.
        num_microbatches: the number of micro-batches per mini-batch, see
            `oracles.from_loss`.
        mesh: the devices to spread the workers over, see `oracles.from_loss`.
        intercept: whether the model has an intercept, which is the last parameter.

    Returns:
        A problem with parameters [d], or [d + 1] with an intercept, which all start at
        1. Its `optimal_value` is the lower bound 0.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> from elastic_jax.problems import nonconvex_logistic
        >>> features = [[1.0, 0.0], [-1.0, 0.0], [0.0, 1.0], [0.0, -1.0]]
        >>> problem = nonconvex_logistic.build(num_workers=1, dataset=(features, [1, 0, 1, 0]), reg=0.25)
        >>> print(problem.constants.smoothness, problem.constants.strong_convexity)
        0.625 None
    """
    num_workers = arguments.worker_count(num_workers)
    reg = arguments.non_negative_real("reg", reg)
    intercept = arguments.flag("intercept", intercept)
    samples = finite_sum.examples(dataset, num_examples=num_examples, dim=dim, num_classes=2, seed=seed)
    if samples.num_classes != 2:
        raise ValueError(
            f"dataset has {samples.num_classes} classes; it must have 2, with integer targets. "
            "To predict a quantity, use the problem mlp or log_cosh, or your own"
        )

    num_features = samples.features.shape[1]
    loss = partial(nonconvex_loss, reg=reg)
    if intercept:  # bound only if true, since the records of stored runs do not have it
        samples = finite_sum.with_ones(samples)
        loss = partial(loss, intercept=True)
    examples = samples.features, samples.targets
    shards, oracle, batch_size = _gradients.shards_and_oracle(loss, examples, samples.targets, locals())
    convex = logistic.certified(shards, slope_sq=1.0, curvature=0.25, batch_size=batch_size)
    grad_bound = math.sqrt(convex.grad_second_moment or 0.0) + reg * STEEPEST * math.sqrt(num_features)
    return Problem(
        oracle=oracle,
        init=partial(ones, size=samples.features.shape[1]),
        data=shards,
        objective=partial(finite_sum.objective, loss=loss),
        evaluate=partial(finite_sum.held_out, batch=samples.held_out, measure=partial(logistic.measure, loss=loss)),
        constants=convex._replace(
            smoothness=(convex.smoothness or 0.0) + 2 * reg,
            strong_convexity=None,
            grad_second_moment=grad_bound**2,
            optimal_value=0.0,
        ),
        num_workers=num_workers,
    )


def nonconvex_loss(params: Array, batch: PyTree, *, reg: float, intercept: bool = False) -> Array:
    """Return the mean loss of a batch at params [d].

    The batch is (features [b, d], labels int32[b] in {0, 1}). With `intercept`, the
    last parameter is the intercept.
    """
    squares = (params[:-1] if intercept else params) ** 2
    return logistic.binary_loss(params, batch, reg=0.0) + reg * jnp.sum(squares / (1 + squares))


def ones(key: Array, *, size: int) -> Array:
    """Return the starting point (1, ..., 1), float[d]."""
    del key
    return jnp.ones(size)
