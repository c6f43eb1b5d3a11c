"""Tools for objectives that are finite sums over examples.

They give exact expectations, certified constants, and minimisers to machine precision,
for objectives of the form

    f = (1/n) Σ_i f_i,    f_i(x) = (1/m_i) Σ_j loss(x, ξ_ij)

A worker computes its stochastic gradient on a mini-batch of b examples, drawn with
replacement from its shard. The mean of this gradient is therefore ∇f_i, and its
variance is 1/b times the variance for a single example. Mean and variance are sums over
the examples, which this module computes exactly, without sampling. Without a batch
size, the oracle returns the full gradient ∇f_i.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import data, oracles, stacked
from elastic_jax._core import arguments, limits, platforms, products, pytrees
from elastic_jax._engine import jax_internals
from elastic_jax._engine.packing import Packed
from elastic_jax.base import Params, Problem, PyTree, Shards
from elastic_jax.keys import unrolled
from elastic_jax.problems import _means

Loss = Callable[[Params, PyTree], Array]
"""A function `loss(params, batch) -> float[]`, for a batch with leaves [b, ...].

The loss is a mean over the batch, plus terms that do not depend on the batch.
"""

LARGEST_SOLVED = 20_000_000
"""Largest number of examples times parameters for which a `build` computes x*.

At this size, the computation takes some seconds. `minimise` itself has no limit.
"""


RESIDUAL = 1e-12
"""Maximum norm of the gradient at the result of `minimise`, in gradient units."""

MAX_NEWTON_STEPS = 20


class Moments(NamedTuple):
    """Exact moments of the stochastic gradients of every worker at one view."""

    mean: Params
    """[n, ...], gradient units. The mean gradient ∇f_i of each worker."""
    variance: Array
    """float[n], gradient units squared. The variance E‖g_i - ∇f_i‖²."""
    second_moment: Array
    """float[n], gradient units squared. The second moment E‖g_i‖²."""


def enumerate_grads(problem: Problem, params: Params) -> Params:
    """Return the gradient of every example of every worker at `params` [...].

    The result is [n, m, ...]. The padding of a shard repeats its examples.
    """
    return jax.vmap(partial(_per_example_grads, problem, params))(problem.data.examples)


def _per_example_grads(problem: Problem, params: Params, examples: PyTree) -> Params:
    """Return the gradient of each of the examples [m, ...]."""
    value_and_grad = problem.oracle.keywords["value_and_grad"]  # type: ignore[attr-defined]  # of oracles.from_loss

    def example_grad(example: PyTree) -> Params:
        batch = pytrees.batch_of_one(example)
        if oracles.batch_size(problem.oracle) is None:
            batch = Shards(batch, jnp.ones((), jnp.int32))
        return value_and_grad(params, batch, num_microbatches=1)[1]

    return jax.vmap(example_grad)(examples)


def moments(problem: Problem, params: Params) -> Moments:
    """Return the exact mean, variance and second moment of the gradients at `params`."""
    batch_size = oracles.batch_size(problem.oracle) or math.inf  # full gradients have no variance
    if isinstance(problem.data, Packed):
        grads = stacked.wide(_per_example_grads(problem, params, problem.data.pool))
        return _packed_moments(grads, problem.data, batch_size)

    grads = stacked.wide(enumerate_grads(problem, params))
    sizes = problem.data.sizes
    n, longest = jax.tree.leaves(grads)[0].shape[:2]
    flat = jnp.concatenate([leaf.reshape(n, longest, -1) for leaf in jax.tree.leaves(grads)], axis=2)
    is_real = _means.real_examples(grads, problem.data)
    weights = is_real.astype(flat.dtype) / sizes[:, None].astype(flat.dtype)
    mean = jax.tree.map(lambda leaf: products.einsum("nm,nm...->n...", weights, leaf), grads)
    flat_mean = products.einsum("nm,nmd->nd", weights, flat)
    # use centred gradients: near an optimum, the difference of two second moments would lose precision
    offsets_sq = jnp.sum((flat - flat_mean[:, None]) ** 2, axis=2)
    variance = products.einsum("nm,nm->n", weights, offsets_sq) / batch_size
    return Moments(mean, variance, variance + jnp.sum(flat_mean**2, axis=1))


def _packed_moments(grads: Params, shards: Packed, batch_size: float) -> Moments:
    """Return the moments from the gradients [m, ...] of all examples."""

    def mean_per_worker(values: Array) -> Array:
        totals = jax.ops.segment_sum(values, shards.owners, shards.shape[0], indices_are_sorted=True)
        return jax.vmap(jnp.divide)(totals, shards.sizes.astype(totals.dtype))

    mean = jax.tree.map(mean_per_worker, grads)
    norms_sq = jax.vmap(stacked.norm_sq)
    offsets = jax.tree.map(lambda leaf, centre: leaf - centre[shards.owners], grads, mean)
    variance = mean_per_worker(norms_sq(offsets)) / batch_size
    return Moments(mean, variance, variance + norms_sq(mean))


def objective(params: Params, shards: Shards, *, loss: Loss, worker_weights: Array | None = None) -> Array:
    """Return the exact objective f(params), float[].

    The objective is the mean over workers of each worker's mean loss. Pass
    `worker_weights`, float[n], for a weighted mean over workers.
    """
    shard_losses = partial(_means.example_losses, loss, params)
    losses = shard_losses(shards.pool) if isinstance(shards, Packed) else jax.vmap(shard_losses)(shards.examples)
    if worker_weights is not None:
        return _means.weighted_over_workers(losses, shards, worker_weights)
    if isinstance(shards, Packed):
        return _means.mean_over_workers(losses, shards)
    losses = stacked.wide(losses)
    is_real = _means.real_examples(losses, shards)
    return jnp.mean(jnp.sum(jnp.where(is_real, losses, 0), axis=1) / shards.sizes.astype(losses.dtype))


def minimise(loss: Loss, shards: Shards, shape: tuple[int, ...]) -> tuple[np.ndarray, float]:
    """Minimise a convex objective f that has a minimum.

    Return the minimiser x*, float64[shape], and f(x*), such that ‖∇f(x*)‖ <= 1e-12. The
    search runs L-BFGS, and then Newton's method with conjugate gradients, which does
    not need the Hessian matrix.

    Raises:
        ArithmeticError: if the gradient cannot be made that small.
    """
    from scipy import optimize  # slow to import, and only this needs it
    from scipy.sparse import linalg

    size = math.prod(shape)
    with platforms.float64_on_cpu():
        shards64 = jax.tree.map(platforms.in_float64, shards)

        def flat_objective(flat: Array, examples: Shards) -> Array:
            return objective(flat.reshape(shape), examples, loss=loss)

        @jax.jit
        def hessian_vector_product(flat: Array, direction: Array, examples: Shards) -> Array:
            return jax.jvp(lambda point: jax.grad(flat_objective)(point, examples), (flat,), (direction,))[1]

        value_and_grad = jax.jit(jax.value_and_grad(flat_objective))

        def evaluate(flat: np.ndarray) -> tuple[float, np.ndarray]:
            value, grad = value_and_grad(flat, shards64)
            return float(value), np.asarray(grad)

        lbfgs_result = optimize.minimize(
            evaluate, np.zeros(size), jac=True, method="L-BFGS-B", options={"gtol": 1e-7, "ftol": 0.0, "maxiter": 2000}
        )
        optimum = np.asarray(lbfgs_result.x)
        value, gradient = evaluate(optimum)

        for _ in range(MAX_NEWTON_STEPS):
            if np.linalg.norm(gradient) <= RESIDUAL / 100:
                break
            hessian = linalg.LinearOperator(
                (size, size),
                lambda v, at=optimum: np.asarray(hessian_vector_product(at, v.reshape(size), shards64)),
                dtype=np.float64,
            )
            with np.errstate(divide="ignore", invalid="ignore"):  # the residual is checked below
                proposal = optimum - linalg.cg(hessian, gradient, rtol=1e-8, maxiter=10 * size)[0]
            proposed_value, proposed_gradient = evaluate(proposal)
            if not np.linalg.norm(proposed_gradient) < np.linalg.norm(gradient):
                break
            optimum = proposal
            value = proposed_value
            gradient = proposed_gradient

    residual = float(np.linalg.norm(gradient))
    if not residual <= RESIDUAL:
        raise ArithmeticError(f"the minimiser was not found: its gradient has norm {residual:.3g}, not {RESIDUAL:.0e}")
    return optimum.reshape(shape), value


def minimise_if_small(loss: Loss, shards: Shards, shape: tuple[int, ...]) -> tuple[np.ndarray | None, float | None]:
    """Return the result of `minimise`, or (None, None) above `LARGEST_SOLVED`.

    If the search fails, the result is (None, None) with a warning, since training does
    not need the minimum.
    """
    if int(np.sum(np.asarray(shards.sizes))) * math.prod(shape) > LARGEST_SOLVED:
        return None, None
    try:
        with jax_internals.not_intercepted():  # also in a dry run, the search needs real gradients
            return minimise(loss, shards, shape)
    except ArithmeticError as error:
        warnings.warn(
            f"f* is unknown, since {error}. Training does not need it, but f − f* cannot be shown. The usual cause is "
            "features or targets of a large scale",
            stacklevel=1,
        )
        return None, None


def zeros(key: Array, *, shape: tuple[int, ...]) -> Array:
    """Return the starting point 0, float[shape]."""
    del key
    return jnp.zeros(shape)


def normal(key: Array, *, shape: tuple[int, ...], scale: float) -> Array:
    """Return a starting point with independent entries N(0, scale²), float[shape]."""
    return scale * jax.random.normal(unrolled(key), shape)


def held_out(
    params: Params, *, batch: PyTree, measure: Callable[[Params, PyTree], dict[str, Array]]
) -> dict[str, Array]:
    """Return the values of `measure` on the held-out batch, or {} without one."""
    return {} if batch is None else measure(params, batch)


Source = data.Dataset | tuple[Any, Any]
"""A data set from `data`, or a pair of raw arrays (inputs [m, ...], targets [m])."""


class Examples(NamedTuple):
    """Real or synthetic examples as floats, for the analytic losses."""

    features: np.ndarray
    """float[m, d]. The features of the training examples."""
    targets: np.ndarray
    """int32[m] or float[m]. The targets of the training examples."""
    held_out: tuple[Array, Array] | None
    """Features [k, d] and targets [k] for evaluation, or None."""
    num_classes: int


def examples(dataset: Source | None, *, num_examples: int, dim: int, num_classes: int, seed: int) -> Examples:
    """Return the examples of `dataset` as floats, or synthetic examples for None.

    Inputs are flattened, and bytes are scaled to [0, 1].

    Synthetic examples have Gaussian features of norm about 1, and labels from a random
    linear rule. A tenth of the labels is replaced at random, so no hyperplane separates
    the classes.

    Args:
        dataset: a data set from `data`, or a pair of raw arrays (inputs [m, ...],
            targets [m]).
        num_examples: the number of synthetic examples, m >= 1.
        dim: the number of synthetic features, d >= 1.
        num_classes: the number of synthetic classes, or 0 for real-valued targets.
        seed: the random seed of the synthetic examples.
    """
    dtype = np.dtype(jnp.result_type(float))
    if dataset is not None:
        return _convert_dataset(dataset, dtype)
    num_examples = arguments.positive_integer("num_examples", num_examples)
    dim = arguments.positive_integer("dim", dim)
    random = arguments.seeded_generator(seed)
    sizes = {"num_examples": num_examples, "dim": dim}
    if num_classes:
        sizes["num_classes"] = num_classes
    limits.check_memory(12 * num_examples * dim + 8 * (num_examples + dim) * num_classes, "the examples", sizes)

    features = (random.normal(size=(num_examples, dim)) / np.sqrt(dim)).astype(dtype)
    if num_classes == 0:
        targets = features @ random.normal(size=dim) + random.normal(size=num_examples)
        return Examples(features, targets.astype(dtype), None, 0)
    labels = np.argmax(features @ random.normal(size=(dim, num_classes)), axis=1)
    flipped = random.random(num_examples) < 0.1
    labels = np.where(flipped, random.integers(0, num_classes, num_examples), labels)
    return Examples(features, labels.astype(np.int32), None, num_classes)


def with_ones(found: Examples) -> Examples:
    """Return the examples with an additional last feature of 1, for an intercept."""

    def append_ones(features: Any) -> np.ndarray:
        return np.pad(features, ((0, 0), (0, 1)), constant_values=1)

    held_out = found.held_out and (jnp.asarray(append_ones(found.held_out[0])), found.held_out[1])
    return found._replace(features=append_ones(found.features), held_out=held_out)


def shard_features(shards: Shards) -> list[np.ndarray]:
    """Return the features of every worker without padding, float64[m_i, d].

    The features are the first leaf of the examples.
    """
    if isinstance(shards, Packed):
        pool = np.asarray(jax.tree.leaves(shards.pool)[0], np.float64)
        return np.split(pool, np.asarray(shards.firsts)[1:])
    features = np.asarray(jax.tree.leaves(shards.examples)[0], np.float64)
    return [rows[:size] for rows, size in zip(features, np.asarray(shards.sizes), strict=True)]


def gram_eigenvalue(features: np.ndarray) -> float:
    """Return λ_max(AᵀA / m) for features A [m, d]."""
    rows, columns = features.shape
    gram = features @ features.T if rows < columns else features.T @ features
    return float(np.linalg.eigvalsh(gram)[-1]) / rows


def row_norms_sq(features: np.ndarray) -> np.ndarray:
    """Return ‖a_j‖² of every example, float64[m]."""
    return np.einsum("md,md->m", features, features)


def _convert_dataset(dataset: Source, dtype: np.dtype[Any]) -> Examples:
    if isinstance(dataset, data.Dataset):
        data.check(dataset)
        test_examples = None
        if len(dataset.test_inputs):
            test_examples = (
                jnp.asarray(_to_feature_matrix(dataset.test_inputs, dtype)),
                jnp.asarray(dataset.test_targets),
            )
        features = _to_feature_matrix(dataset.train_inputs, dtype)
        return Examples(features, dataset.train_targets, test_examples, dataset.num_classes)

    hint = 'e.g. data.load("digits"), or a pair (inputs [m, ...], targets [m])'
    if len(arguments.instance("dataset", dataset, tuple, hint)) != 2:
        raise ValueError(f"dataset = {arguments.describe(dataset)}; it must be a pair (inputs [m, ...], targets [m])")
    inputs, targets = (arguments.array(f"dataset[{index}]", part) for index, part in enumerate(dataset))
    if not inputs.ndim or targets.shape != inputs.shape[:1] or not len(inputs):
        raise ValueError(
            f"dataset has inputs of shape {list(inputs.shape)} and targets of shape {list(targets.shape)}; they must "
            "be [m, ...] and [m] with the same m >= 1"
        )
    if not np.issubdtype(targets.dtype, np.integer):
        return Examples(_to_feature_matrix(inputs, dtype), targets.astype(dtype), None, 0)
    if targets.min() < 0:
        raise ValueError(f"dataset has the label {targets.min()}; labels must be 0, 1, ..., C - 1")
    return Examples(_to_feature_matrix(inputs, dtype), targets.astype(np.int32), None, int(targets.max()) + 1)


def _to_feature_matrix(inputs: np.ndarray, dtype: np.dtype[Any]) -> np.ndarray:
    if not np.isfinite(inputs).all():
        raise ValueError("dataset has inputs that are not finite; every one must be a finite number")
    scale = 255.0 if inputs.dtype == np.uint8 else 1.0
    return (inputs.reshape(len(inputs), -1) / scale).astype(dtype)
