"""Weighted means of a loss over examples, and a test of whether a loss is such a mean.

    loss(x, B) = Σ_j w_j loss(x, ξ_j) / Σ_j w_j        over the examples ξ_j of a batch B

The weight w_j is 1, unless the loss returns an `oracles.Weighted`. The loss on all data
can be measured block by block only if the loss has this form.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import _engine, stacked
from elastic_jax._core import frozen_weights, pytrees
from elastic_jax._core.tracing import call_alone
from elastic_jax._engine import xla
from elastic_jax._engine.packing import Packed
from elastic_jax.base import Params, PyTree, Shards
from elastic_jax.oracles import Weighted

NUM_RANDOM_PAIRS = 6
TOLERANCE = 1e-4
"""Relative tolerance for one program that sees the same examples in another order."""
LOOSE = 0.05
"""Relative tolerance between two programs, whose layers may round differently."""

WEIGHTS = (
    "If it is a mean over unmasked tokens or has class weights, return oracles.Weighted(mean, sum of the weights) "
    "from the loss, and from measure= if there is one. See 'Masks and class weights' in docs/notebooks/models.md"
)


def weighted_means(values: Array | Weighted, is_real: Array | bool = True) -> Weighted:
    """Return the means along the last axis, and their weights.

    Values of weight 0 are ignored. The mean of no values is 0.
    """
    value, weight = values if isinstance(values, Weighted) else (values, jnp.ones_like(values, bool))
    dtype = jnp.float64 if value.dtype == jnp.float64 else jnp.float32  # half precision cannot count tokens
    weight = jnp.where(is_real, weight.astype(dtype), 0)
    total = jnp.sum(weight, axis=-1)
    weighted = weight * jnp.where(weight != 0, value.astype(dtype), 0)
    return Weighted(jnp.sum(weighted, axis=-1) / jnp.where(total != 0, total, 1), total)


def example_losses(loss: Callable[..., Any], params: Params, examples: PyTree) -> Any:
    """Return the loss of each example, as a batch of one."""
    return jax.vmap(lambda example: loss(params, pytrees.batch_of_one(example)))(examples)


def real_examples(values: PyTree, shards: Shards) -> Array:
    """Return bool[n, m]: which `values` [n, m, ...] come from examples, not padding."""
    return jnp.arange(jax.tree.leaves(values)[0].shape[1], dtype=jnp.int32)[None] < shards.sizes[:, None]


def mean_over_workers(values: Array | Weighted, shards: Packed) -> Array:
    """Average the `values` float[m] within each worker, and then over the workers.

    Workers of weight 0 are left out.
    """
    n = shards.shape[0]
    if not isinstance(values, Weighted):
        losses = stacked.wide(values)
        return jnp.sum(losses / shards.sizes.astype(losses.dtype)[shards.owners]) / n
    value, weight = weighted_means(jax.tree.map(lambda leaf: leaf[:, None], values))
    totals = jax.ops.segment_sum(weight, shards.owners, n, indices_are_sorted=True)
    shares = weight / jnp.where(totals != 0, totals, 1)[shards.owners]
    return jnp.sum(shares * value) / jnp.sum(totals != 0, dtype=value.dtype)


def weighted_over_workers(values: Array | Weighted, shards: Shards, worker_weights: Array) -> Array:
    """Return Σ_i p_i f_i from the losses of the examples.

    The losses are [n, m], or belong to the pool of packed shards. Workers whose
    examples all have the weight 0 are left out.
    """
    if isinstance(shards, Packed):
        value, weight = weighted_means(jax.tree.map(lambda leaf: leaf.reshape(-1, 1), values))
        sums, totals = (
            jax.ops.segment_sum(terms, shards.owners, shards.shape[0]) for terms in (weight * value, weight)
        )
        means = sums / totals
    else:
        means, totals = weighted_means(values, real_examples(values, shards))
    return weighted_means(Weighted(means, worker_weights), totals != 0).value


def fault(
    loss: Callable[..., Any],
    traced: _engine.forward_pass.Pass,
    shapes: Params,
    examples: PyTree,
    *,
    measure: Callable[..., Any] | None,
    is_sum_meant: bool,
    frozen: frozen_weights.Frozen | None = None,
) -> str | None:
    """Test whether the loss of a batch is the mean of the losses of its examples.

    Return a description of the fault, or None if the test does not find one.

    A mean satisfies loss(a, b) + loss(b, a) = loss(a, a) + loss(b, b), and loss(a,
    a) = loss(a). Both identities are tested on a few pairs of examples. The test uses
    random parameters, because all examples may have the same loss at the initial
    parameters.

    Args:
        loss: the function `loss(params, batch)`.
        traced: the traced program of the loss.
        shapes: the shapes of the parameters.
        examples: the examples [m, ...], on the host.
        measure: the user's measure, if any. It is at fault only if it returns the loss
            of each example alone, without a weight.
        is_sum_meant: True if a sum is as good as a mean, as for batches of one example.
        frozen: the weights that the loss and the measure get as `frozen`, if any.
    """
    pairs = pytrees.take(examples, _choose_probe_pairs(examples))

    @xla.jit_fast_compile
    def probe(x: Params, pairs: PyTree, frozen: frozen_weights.Frozen | None) -> Any:
        of_pair = partial(_probe_pair, frozen_weights.give(loss, frozen), frozen_weights.give(measure, frozen), x)
        return lax.map(of_pair, pairs)

    try:
        results = jax.tree.map(partial(np.asarray, dtype=np.float64), probe(_random_params(shapes), pairs, frozen))
    except Exception:  # the loss may need a batch of another size
        return None

    mixed, doubled, expected, alone, measured = results
    scale = np.max(np.abs(doubled), where=np.isfinite(doubled), initial=0.0)
    tolerance = max(TOLERANCE, 4 * _engine.forward_pass.resolution(traced))

    def differ(one: np.ndarray, other: np.ndarray, tolerance: float) -> bool:
        is_finite = np.isfinite(one) & np.isfinite(other)
        return bool(np.any(np.abs(one[is_finite] - other[is_finite]) > tolerance * scale))

    if measured is not None and differ(measured, alone, LOOSE / 10):
        return None
    # 0/0 for an example without tokens, which does no harm next to another one
    if differ(mixed, expected, tolerance) or np.any(np.isfinite(mixed) & np.isnan(expected)):
        return (
            "the loss of a batch is not the mean of the losses of its examples, so the objective and the test loss, "
            f"which are measured example by example, are wrong. {WEIGHTS}. If examples depend on each other, as in "
            "batch normalisation (batch_stats) or a contrastive loss, pass measure= with the values at evaluation"
        )
    if measure is None and not is_sum_meant and differ(doubled, alone, LOOSE):
        return (
            "the loss changes with the size of the batch, as a sum does, but the objective and the test loss are "
            "measured example by example: they are on another scale than the workers' losses and gradients. Return "
            "the mean over the batch, or pass measure="
        )
    return None


def _probe_pair(loss: Callable[..., Any], measure: Any, params: Params, pair: PyTree) -> tuple[Any, ...]:
    """Return the five results that `fault` compares for a pair of examples (a, b).

    They are the loss of (a, b), the losses of (a, a) and (b, b), the mean of these two,
    the losses of a and b alone, and the losses that `measure` reports.
    """

    def batch_losses(*rows: list[int]) -> Any:
        return lax.map(partial(call_alone, loss, params), pytrees.take(pair, np.array(rows)))

    def drop_weight(result: Any) -> Array:
        return result.value if isinstance(result, Weighted) else result

    results = batch_losses([0, 1], [1, 0], [0, 0], [1, 1])
    mixed, doubled = (pytrees.take(results, part) for part in (slice(2), slice(2, 4)))
    measured = None if measure is None else drop_weight(call_alone(measure, params, pair)["loss"])
    return (
        weighted_means(mixed).value,
        drop_weight(doubled),
        weighted_means(doubled).value,
        drop_weight(batch_losses([0], [1])),
        measured,
    )


def _choose_probe_pairs(examples: PyTree) -> np.ndarray:
    """Return the indices int[p, 2] of the pairs of examples that `fault` tests.

    Besides random pairs, each leaf contributes the examples with the smallest and the
    largest sum. These extremes catch a single example that is padded, or that has a
    rare class.
    """
    leaves = jax.tree.leaves(examples)
    with np.errstate(all="ignore"):
        sums = [leaf.real.sum(axis=tuple(range(1, leaf.ndim)), dtype=np.float64) for leaf in leaves]
    extremes = [(leaf_sums.argmin(), leaf_sums.argmax()) for leaf_sums in sums]
    return np.array([*extremes, *np.random.default_rng(0).integers(len(leaves[0]), size=(NUM_RANDOM_PAIRS, 2))])


def _random_params(shapes: Params) -> Params:
    """Return random parameters at which layers preserve the scale of their inputs.

    Vectors are positive, because they may be scale factors.
    """
    random = np.random.default_rng(0)

    def random_leaf(leaf: Any) -> np.ndarray:
        count = min(math.prod(leaf.shape), 10_007)  # repeated in large leaves
        fan_in = max(math.prod(leaf.shape[:-1]), 1)
        values = random.normal(0, fan_in**-0.5, count) if leaf.ndim > 1 else random.uniform(0.1, 0.9, count)
        return np.resize(values.astype(leaf.dtype), leaf.shape)

    return jax.tree.map(random_leaf, shapes)
