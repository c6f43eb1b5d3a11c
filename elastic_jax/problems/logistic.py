"""Logistic regression with an l2 penalty.

The loss is convex and smooth, and the gradient of its data term is bounded:

    binary:       loss(x, (a, y)) = log(1 + exp(-s aᵀx)) + (reg/2) ‖x‖²,    s = 2y - 1, x in R^d
    multinomial:  loss(X, (a, y)) = -log softmax(aᵀX)_y + (reg/2) ‖X‖²,     X in R^{d x C}

With an intercept, the last entry of every feature vector a is 1, and the l2 penalty
does not include the corresponding row of X.

Let worker i have m_i examples with features A_i, and let b be the batch size. The
problem certifies these constants:

    L = max_i λ_max(A_iᵀA_i) / (4 m_i) + reg (binary: σ' <= 1/4), / (2 m_i) (multinomial: diag(p) - ppᵀ ⪯ ½ I),
    c >= reg (0 with an intercept),    σ² <= max_i mean_j h ‖a_ij‖² / b,    ζ² <= mean_i mean_j h ‖a_ij‖²,
    M² <= max_i ((mean_j h ‖a_ij‖²)^½ + reg R)² for ‖x‖ <= R, with h = 1 (binary) and 2 (multinomial: ‖p - e_y‖² <= 2).
"""

from __future__ import annotations

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import arguments, descriptions, products
from elastic_jax.base import Constants, Params, Problem, PyTree, Shards
from elastic_jax.data import splits
from elastic_jax.problems import _gradients, finite_sum


@splits.by_owners
@descriptions.problem
def build(
    *,
    num_workers: int,
    dataset: finite_sum.Source | None = None,
    reg: float = 1e-2,
    radius: float | None = None,
    batch_size: int | None = 1,
    num_examples: int = 256,
    dim: int = 10,
    num_classes: int = 2,
    split: str = "auto",
    alpha: float | None = None,
    seed: int = 0,
    strategy: str = "auto",
    chunk: int | None = None,
    num_microbatches: int = 1,
    mesh: jax.sharding.Mesh | None = None,
    intercept: bool = False,
    init_scale: float = 0.0,
) -> Problem:
    """Build a logistic regression, binary for two classes and multinomial for more.

    Args:
        num_workers: the number of workers, n >= 1.
        dataset: a data set from `data` with integer targets, or a pair of arrays
            (inputs [m, ...], labels int[m]). Defaults to synthetic examples.
        reg: the coefficient of the penalty ½ ‖x‖², >= 0.
        radius: the radius R > 0 of the ball ‖x‖ <= R on which M² is certified. Without
            a radius, M² is known only if `reg` is 0.
        batch_size: the number of examples in one worker's mini-batch, in [1, m/n].
            Every shard has at least this many examples. With None, each worker computes
            the full gradient on all its examples, so σ² = 0.
        num_examples: the number of synthetic examples, >= n.
        dim: the number of synthetic features, >= 1.
        num_classes: the number of synthetic classes, >= 2.
        split: how the examples are split over the workers, see `data.partition`.
            "auto" is "by_worker" if the data set has owners, and otherwise "iid".
        alpha: the concentration of the Dirichlet split, > 0.
        seed: the random seed of the synthetic data and of the split.
        strategy: how the oracle evaluates the workers, see `oracles.from_loss`.
        chunk: the number of workers evaluated at a time, see `oracles.from_loss`.
        num_microbatches: the number of micro-batches per mini-batch, see
            `oracles.from_loss`.
        mesh: the devices to spread the workers over, see `oracles.from_loss`.
        intercept: whether the model has an intercept, which is the last row of the
            parameters.
        init_scale: the standard deviation of the Gaussian starting point, >= 0. With 0,
            training starts at 0.

    Returns:
        A problem with parameters [d] or [d, C], plus one row if there is an intercept.
        The minimiser x* and the minimum f* are computed if there is a minimum (reg > 0)
        and the data are not larger than `finite_sum.LARGEST_SOLVED`. Otherwise, or with
        a warning if the search fails, f* is the lower bound 0.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax.numpy as jnp
        >>> from elastic_jax.problems import logistic
        >>> features = [[1.0, 0.0], [-1.0, 0.0], [0.0, 1.0], [0.0, -1.0]]
        >>> problem = logistic.build(num_workers=1, dataset=(features, [1, 0, 1, 0]), reg=0.125)
        >>> print(problem.constants.smoothness, problem.constants.grad_variance)
        0.25 1.0
        >>> print(f"{problem.objective(jnp.zeros(2), problem.data):.4f}", f"{problem.constants.optimal_value:.4f}")
        0.6931 0.4379
    """
    num_workers = arguments.worker_count(num_workers)
    reg = arguments.non_negative_real("reg", reg)
    radius = None if radius is None else arguments.positive_real("radius", radius)
    arguments.integer("num_classes", num_classes, low=2)
    intercept = arguments.flag("intercept", intercept)
    init_scale = arguments.non_negative_real("init_scale", init_scale)

    samples = finite_sum.examples(dataset, num_examples=num_examples, dim=dim, num_classes=num_classes, seed=seed)
    if samples.num_classes < 2:
        raise ValueError(
            f"dataset has {samples.num_classes} classes; it must have at least 2, with integer targets. "
            "To predict a quantity, use the problem mlp or log_cosh, or your own"
        )
    if intercept:
        samples = finite_sum.with_ones(samples)

    is_binary = samples.num_classes == 2
    shape = samples.features.shape[1:] + (() if is_binary else (samples.num_classes,))
    loss_options: dict[str, Any] = {"reg": reg}
    if intercept:
        loss_options["intercept"] = True
    loss = partial(binary_loss if is_binary else multinomial_loss, **loss_options)
    initializer = partial(finite_sum.normal, scale=init_scale) if init_scale else finite_sum.zeros
    examples = samples.features, samples.targets
    shards, oracle, batch_size = _gradients.shards_and_oracle(loss, examples, samples.targets, locals())

    solver_loss = loss if is_binary or not intercept else partial(_centred_loss, loss=loss)
    optimum, value = finite_sum.minimise_if_small(solver_loss, shards, shape) if reg > 0 else (None, None)
    return Problem(
        oracle=oracle,
        init=partial(initializer, shape=shape),
        data=shards,
        objective=partial(finite_sum.objective, loss=loss),
        evaluate=partial(finite_sum.held_out, batch=samples.held_out, measure=partial(measure, loss=loss)),
        constants=certified(
            shards,
            slope_sq=1.0 if is_binary else 2.0,
            curvature=0.25 if is_binary else 0.5,
            reg=reg,
            radius=radius,
            batch_size=batch_size,
        )._replace(
            optimum=optimum,
            optimal_value=0.0 if value is None else value,
            strong_convexity=0.0 if intercept else reg,
        ),
        num_workers=num_workers,
    )


def binary_loss(params: Array, batch: PyTree, *, reg: float, intercept: bool = False) -> Array:
    """Return the mean binary logistic loss of a batch at params [d].

    The batch is (features [b, d], labels int32[b] in {0, 1}). With `intercept`, the
    last parameter is the intercept.
    """
    features, labels = batch
    signs = (2 * labels - 1).astype(params.dtype)
    margins = signs * products.matmul(features.astype(params.dtype), params)
    return jnp.mean(jax.nn.softplus(-margins)) + _ridge(params, reg, intercept)


def multinomial_loss(params: Array, batch: PyTree, *, reg: float, intercept: bool = False) -> Array:
    """Return the mean multinomial logistic loss of a batch at params [d, C].

    The batch is (features [b, d], labels int32[b]). With `intercept`, the last row of
    the parameters is the intercept.
    """
    features, labels = batch
    log_probs = jax.nn.log_softmax(products.matmul(features.astype(params.dtype), params))
    # not a sum over a mask: jaxlib 0.10.2 computes that sum wrongly on a CPU if it is batched over many parameters
    label_log_probs = jnp.take_along_axis(log_probs, labels[:, None], axis=1)
    return -jnp.mean(label_log_probs) + _ridge(params, reg, intercept)


def _centred_loss(params: Array, batch: PyTree, *, loss: finite_sum.Loss) -> Array:
    """Return the loss plus a term that makes its minimiser unique.

    Without this term, all intercepts could shift by the same number.
    """
    return loss(params, batch) + 0.5 * jnp.sum(params[-1]) ** 2


def _ridge(params: Array, reg: float, intercept: bool) -> Array:
    weights = params[:-1] if intercept else params
    return 0.5 * reg * products.vdot(weights, weights)


def measure(params: Params, batch: PyTree, *, loss: finite_sum.Loss) -> dict[str, Array]:
    """Return the accuracy and the loss, without its penalty, on held-out examples."""
    if isinstance(loss, partial) and "reg" in loss.keywords:
        loss = partial(loss, reg=0.0)
    features, labels = batch
    params = products.wide(params)
    scores = products.matmul(features.astype(params.dtype), params)
    predictions = scores > 0 if params.ndim == 1 else jnp.argmax(scores, axis=1)
    accuracy = jnp.mean((predictions.astype(labels.dtype) == labels).astype(params.dtype))
    return {"test_accuracy": accuracy, "test_loss": loss(params, batch)}


def certified(
    shards: Shards,
    *,
    slope_sq: float,
    curvature: float,
    reg: float = 0.0,
    radius: float | None = None,
    batch_size: int | None,
) -> Constants:
    """Return the certified constants of a loss of aᵀx plus (reg/2) ‖x‖².

    The result does not include x* and f*.

    Args:
        shards: the examples, with the features as their first leaf.
        slope_sq: h, the maximum of ‖loss'‖², where loss' is the derivative with respect
            to aᵀx.
        curvature: the largest eigenvalue of loss''.
        reg: the coefficient of the penalty, >= 0.
        radius: the radius of the ball on which M² is certified. None means the whole
            space, which needs reg = 0.
        batch_size: the size of a mini-batch, >= 1, or None for full gradients.
    """
    features = finite_sum.shard_features(shards)
    means = np.array([slope_sq * finite_sum.row_norms_sq(rows).mean() for rows in features])
    max_ridge_grad = None if radius is None else reg * radius
    if reg == 0:
        max_ridge_grad = 0.0
    return Constants(
        smoothness=curvature * max(finite_sum.gram_eigenvalue(rows) for rows in features) + reg,
        strong_convexity=reg,
        grad_variance=0.0 if batch_size is None else float(means.max()) / batch_size,
        grad_second_moment=None if max_ridge_grad is None else float((np.sqrt(means.max()) + max_ridge_grad) ** 2),
        heterogeneity=float(means.mean()),
    )
