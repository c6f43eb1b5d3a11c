"""Steps along the mean of the workers' own mean gradients.

Each worker's gradients are averaged first, so fast workers do not get more weight:

    b^i    <- b^i + 1
    m^i    <- m^i + (g - m^i)/b^i       the mean of the b^i gradients that worker i has computed at one point
    (1/n) Σ_j m^j                       the gradient of the step

When a worker reads new parameters, b^i becomes 0, and the worker's old mean no longer
counts.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import links, stacked
from elastic_jax.base import Params, PyTree, Stacked


def add_grad(means: Stacked[PyTree], worker: Array, grad: PyTree, count: Array) -> tuple[Stacked[PyTree], PyTree]:
    """Add a gradient to the mean of its worker.

    Args:
        means: [n, ...], gradient units. The workers' means m^i.
        worker: int32[]. The worker i.
        grad: [...], gradient units. The new gradient g.
        count: int32[]. The count b^i, including this gradient. If the count is 1, the
            old mean is dropped.

    Returns:
        The new means [n, ...], and the change of m^i [...]. If the old mean is dropped,
        the change is measured from 0.
    """
    difference = subtract_old(grad, stacked.take_row(means, worker), has_old=count > 1)
    share = 1.0 / count.astype(float)
    new_mean = stacked.subtract(stacked.wide(grad), stacked.scale(1.0 - share, difference))
    return stacked.put_row(means, worker, new_mean), stacked.scale(share, difference)


def subtract_old(grad: PyTree, old: PyTree, *, has_old: Array) -> PyTree:
    """Return `grad` [...] minus its worker's `old` row if `has_old` bool[].

    Otherwise return `grad` itself.
    """
    old = jax.tree.map(lambda leaf: jnp.where(has_old, leaf, jnp.zeros_like(leaf)), old)
    return stacked.subtract(stacked.wide(grad), old)


def message_seconds(link: links.Link, params: Params, reads: Array) -> Array | float:
    """Return the simulated seconds that the messages for one gradient take.

    Args:
        link: a link from `links`.
        params: the parameters [...]. Only their shapes matter.
        reads: bool[]. Whether the worker first receives new parameters. A worker that
            keeps its own parameters only sends.
    """
    seconds = links.round_trip_seconds(link, params)
    return jnp.where(reads, seconds, seconds / 2) if link.takes_time else seconds
