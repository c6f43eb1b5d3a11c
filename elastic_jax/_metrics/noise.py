"""Estimate gradient noise and heterogeneity from a run's own gradients.

Worker i computes g_t^i = ∇f_i(v_t) + ξ_t^i. With δ_t^i = ∇f_i(v_t) - ∇f(v_t), the
deviation of its gradient from the mean is

    d_t^i = g_t^i - (1/n) Σ_j g_t^j = δ_t^i + ξ_t^i - (1/n) Σ_j ξ_t^j

Two steps s < t give the estimates

    ζ² ≈ z_t = (1/n) Σ_i ⟨d_s^i, d_t^i⟩,    σ² ≈ S_t - z_t n/(n - 1),    S_t = 1/(n - 1) Σ_i ‖d_t^i‖²

For ζ², note that the noises of two steps are independent and have mean 0. Hence
E z_t = (1/n) Σ_i ⟨δ_s^i, δ_t^i⟩. This equals ζ² if the δ^i hardly change from s to t.

For σ², note that the workers' noises within one step are independent too. Hence
E Σ_i ‖ξ^i - ξ̄‖² = (n - 1) σ², with σ² = (1/n) Σ_i E‖ξ^i‖². It follows that
E S_t = n/(n - 1) ζ² + σ².

σ² also gives the part of ‖(1/n) Σ_i g^i‖² that is not noise:
‖∇f‖² ≈ ‖(1/n) Σ_i g_t^i‖² - σ²/n.

The estimates can be biased:

- A large α changes the δ^i from s to t, which makes z_t too small.
- In local methods, a worker's own noise also moves its own view, which correlates d_s^i
  and d_t^i. Therefore only steps in which all workers have the same view are compared.
  For local SGD, these are the first steps after each averaging.
- Samples that are drawn without replacement are not independent.
- With batch normalisation, the mean of g^i is not ∇f_i of any fixed function.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax.base import Algorithm, Info, Params, PyTree, Stacked

NUM_BLOCKS = 10
"""The smallest number of blocks whose means give a band."""
QUANTILE = 2.2622
"""Quantile of Student's t with `NUM_BLOCKS` - 1 degrees of freedom, for 95 % bands.

With more blocks, the bands are slightly too wide.
"""


class Pairs(NamedTuple):
    """Sums over all compared pairs of steps, in blocks of equal length."""

    deviations: Stacked[PyTree]
    """[n, ...], gradient units. d_s^i of the last step s with a common view."""
    has_deviations: Array
    """bool[]. Whether there has been such a step."""
    sums: Array
    """float[2 * NUM_BLOCKS, 2], gradient units squared. Σ z_t and Σ S_t in every block.

    With `has_means`, a third column holds Σ ‖(1/n) Σ_i g_t^i‖².
    """
    num_pairs: Array
    """int32[]. Pairs compared so far."""
    length: Array
    """int32[]. Number of pairs in a full block.

    When all blocks are full, they are joined two by two, and the length doubles.
    """


def start(algorithm: Algorithm, params: Params, *, has_means: bool = False) -> Pairs:
    """Return the sums before the first step; `has_means` is needed for `signal_and_noise`."""
    return Pairs(
        deviations=stacked.broadcast(stacked.zeros(params), algorithm.num_workers),
        has_deviations=jnp.zeros((), bool),
        sums=jnp.zeros((2 * NUM_BLOCKS, 3 if has_means else 2)),
        num_pairs=jnp.int32(0),
        length=jnp.int32(1),
    )


def add(pairs: Pairs, info: Info) -> Pairs:
    """Return the sums after one more step.

    The step is ignored unless all workers have computed at the same view.
    """
    n = stacked.num_rows(pairs.deviations)
    if n < 2 or info.workers.shape[0] != n:
        return pairs
    return add_rows(pairs, info.grads, all_share_view(info))


def all_share_view(info: Info) -> Array:
    """Return bool[]: whether all n workers are active, and have the same view."""
    return all_active(info) & has_common_view(info.views)


def all_active(info: Info) -> Array:
    """Return whether the slots of `info` are all workers in order: bool[]."""
    return jnp.all(info.workers == jnp.arange(info.workers.shape[0], dtype=jnp.int32))


def add_rows(pairs: Pairs, rows: Stacked[PyTree], is_common: Array) -> Pairs:
    """Return the sums after one more g_t^i, given as `rows` [n, ...] with n >= 2.

    The rows are ignored if `is_common` bool[] is False.
    """
    n = stacked.num_rows(rows)
    grads = stacked.wide(rows)
    mean = stacked.worker_mean(grads)
    deviations = stacked.subtract(grads, stacked.broadcast(mean, n))
    product = stacked.vdot(pairs.deviations, deviations) / n
    spread = stacked.norm_sq(deviations) / (n - 1)

    is_pair = is_common & pairs.has_deviations
    is_full = is_pair & (pairs.num_pairs == len(pairs.sums) * pairs.length)
    columns = [product, spread, stacked.norm_sq(mean)][: pairs.sums.shape[1]]
    # When all blocks are full, neighbours are merged, so that a run of any length needs the same memory.
    merged_blocks = jnp.concatenate(
        [pairs.sums.reshape(NUM_BLOCKS, 2, -1).sum(1), jnp.zeros_like(pairs.sums[NUM_BLOCKS:])]
    )
    sums = jnp.where(is_full, merged_blocks, pairs.sums)
    length = jnp.where(is_full, 2 * pairs.length, pairs.length)
    increment = jnp.where(is_pair, jnp.stack(columns).astype(sums.dtype), 0)
    return Pairs(
        deviations=stacked.where(is_common, deviations, pairs.deviations),
        has_deviations=pairs.has_deviations | is_common,
        sums=sums.at[jnp.minimum(pairs.num_pairs // length, len(sums) - 1)].add(increment),
        num_pairs=pairs.num_pairs + is_pair.astype(jnp.int32),
        length=length,
    )


def has_common_view(views: PyTree) -> Array:
    """Return whether all rows are equal up to rounding: [n, ...] -> bool[]."""

    def is_equal(leaf: Array) -> Array:
        rounding = 8 * jnp.finfo(leaf.dtype).eps * jnp.max(jnp.abs(leaf))
        return jnp.max(jnp.abs(leaf - leaf[:1])) <= rounding

    return jnp.all(jnp.stack([is_equal(leaf) for leaf in jax.tree.leaves(views) if leaf.size]))


def heterogeneity(pairs: Pairs) -> Array:
    """Return ζ² and the ends of its band: float[3]."""
    return _mean_with_band(pairs, pairs.sums[:, 0])


def grad_variance(pairs: Pairs) -> Array:
    """Return σ² and the ends of its band: float[3]."""
    n = stacked.num_rows(pairs.deviations)
    return _mean_with_band(pairs, pairs.sums[:, 1] - pairs.sums[:, 0] * n / max(n - 1, 1))


def signal_and_noise(pairs: Pairs) -> tuple[Array, Array]:
    """Return the means of ‖∇f‖² and σ² over all pairs, float[] each.

    Both are NaN without a pair. The estimate from a single pair is a difference that is
    often negative, so divide only these means.
    """
    n = stacked.num_rows(pairs.deviations)
    product, spread, mean_sq = jnp.sum(pairs.sums.T, axis=1) / pairs.num_pairs.astype(pairs.sums.dtype)
    variance = spread - product * n / max(n - 1, 1)
    return mean_sq - variance / n, variance


def _mean_with_band(pairs: Pairs, sums: Array) -> Array:
    """Return the mean over all pairs, and a band from the means of the full blocks.

    The band is NaN until `NUM_BLOCKS` blocks are full.
    """
    num_pairs, length, num_full = (
        number.astype(sums.dtype) for number in (pairs.num_pairs, pairs.length, pairs.num_pairs // pairs.length)
    )
    mean = jnp.sum(sums) / num_pairs

    is_full = jnp.arange(len(sums), dtype=jnp.int32) < pairs.num_pairs // pairs.length
    center = jnp.sum(jnp.where(is_full, sums, 0)) / (length * num_full)
    variance = jnp.sum(jnp.where(is_full, (sums / length - center) ** 2, 0)) / (num_full - 1)
    half_width = jnp.where(num_full >= NUM_BLOCKS, QUANTILE * jnp.sqrt(variance / num_full), jnp.nan)
    return jnp.stack([mean, mean - half_width, mean + half_width])
