"""Logistic regression with an l2 term: convex, smooth, with bounded data gradients.

    binary:       loss(x, (a, y)) = log(1 + exp(-s aᵀx)) + (reg/2) ‖x‖²,    s = 2y - 1, x in R^d
    multinomial:  loss(X, (a, y)) = -log softmax(aᵀX)_y + (reg/2) ‖X‖²,     X in R^{d x C}

With an intercept, the last entry of every a is 1, and the l2 term does not include the corresponding row of X.

Certified constants, where worker i has m_i examples with features A_i:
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
from elastic_jax.problems import _gradients, finite_sum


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
    split: str = "iid",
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
        num_workers: n >= 1.
        dataset: from `data`, with integer targets, or a pair of arrays (inputs [m, ...], labels int[m]); default
            synthetic examples.
        reg: >= 0, the coefficient of ½ ‖x‖².
        radius: R > 0; M² is certified for ‖x‖ <= R. Without it, M² is known only if reg is 0.
        batch_size: in [1, m/n], examples per mini-batch of one worker; every shard has at least this many. None:
            full gradients, on all examples of the worker, so σ² = 0.
        num_examples: >= n, number of synthetic examples.
        dim: >= 1, number of synthetic features.
        num_classes: >= 2, number of synthetic classes.
        split: of the examples over the workers, see `data.partition`.
        alpha: > 0, concentration of the Dirichlet split.
        seed: of the synthetic data and of the split.
        strategy: how the oracle evaluates the workers, see `oracles.from_loss`.
        chunk: see `oracles.from_loss`.
        num_microbatches: see `oracles.from_loss`.
        mesh: see `oracles.from_loss`.
        intercept: whether the last row of the parameters is an intercept b.
        init_scale: >= 0, standard deviation of the normally distributed starting point; with 0, training starts at 0.

    Returns:
        A problem with params [d] or [d, C], plus one row with an intercept. x* and f* are computed if there is a
        minimum (reg > 0) and the data are not larger than `finite_sum.LARGEST_SOLVED`; otherwise f* is the lower bound
        0.

    Raises:
        TypeError, ValueError: naming the argument, its value and its range.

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
    """Return the mean loss of (features [b, d], labels int32[b] in {0, 1}) at params [d]; `intercept`: b is last."""
    features, labels = batch
    signs = (2 * labels - 1).astype(params.dtype)
    margins = signs * products.matmul(features.astype(params.dtype), params)
    return jnp.mean(jax.nn.softplus(-margins)) + _ridge(params, reg, intercept)


def multinomial_loss(params: Array, batch: PyTree, *, reg: float, intercept: bool = False) -> Array:
    """Return the mean loss of (features [b, d], labels int32[b]) at params [d, C]; `intercept`: b is last."""
    features, labels = batch
    log_probs = jax.nn.log_softmax(products.matmul(features.astype(params.dtype), params))
    # not a sum over a mask: jaxlib 0.10.2 computes that sum wrongly on a CPU if it is batched over many parameters
    label_log_probs = jnp.take_along_axis(log_probs, labels[:, None], axis=1)
    return -jnp.mean(label_log_probs) + _ridge(params, reg, intercept)


def _centred_loss(params: Array, batch: PyTree, *, loss: finite_sum.Loss) -> Array:
    """Return the loss with a unique minimiser; without the extra term, all intercepts can shift by the same number."""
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
    """Return the certified constants of a loss of aᵀx plus (reg/2) ‖x‖², without x* and f*.

    Args:
        shards: the examples, with the features as first leaf.
        slope_sq: h, the maximum of ‖loss'‖², where loss' is the derivative with respect to aᵀx.
        curvature: the largest eigenvalue of loss''.
        reg: >= 0.
        radius: of the ball in which M² is certified; None for the whole space, which needs reg = 0.
        batch_size: >= 1, or None for full gradients.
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
