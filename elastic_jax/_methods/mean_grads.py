"""Steps along the mean over workers of their own mean gradients, in which fast workers do not weigh more.

    b^i    <- b^i + 1
    m^i    <- m^i + (g - m^i)/b^i       the mean of the b^i gradients that worker i has computed at one point
    (1/n) Σ_j m^j                       the gradient of the step

When a worker reads new parameters, b^i becomes 0, and its old mean no longer counts.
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
        means: [n, ...], gradient units. m^i.
        worker: int32[]. i.
        grad: [...], gradient units. g.
        count: int32[]. b^i with this gradient; at 1, the old mean is dropped.

    Returns:
        The new means [n, ...], and the change of m^i [...], counted from 0 if the old mean is dropped.
    """
    difference = subtract_old(grad, stacked.take_row(means, worker), has_old=count > 1)
    share = 1.0 / count.astype(float)
    new_mean = stacked.subtract(stacked.wide(grad), stacked.scale(1.0 - share, difference))
    return stacked.put_row(means, worker, new_mean), stacked.scale(share, difference)


def subtract_old(grad: PyTree, old: PyTree, *, has_old: Array) -> PyTree:
    """Return `grad` [...] minus the `old` row of its worker, or minus 0 without `has_old` bool[]."""
    old = jax.tree.map(lambda leaf: jnp.where(has_old, leaf, jnp.zeros_like(leaf)), old)
    return stacked.subtract(stacked.wide(grad), old)


def message_seconds(link: links.Link, params: Params, reads: Array) -> Array | float:
    """Return the time of the messages that belong to a gradient, simulated seconds.

    Args:
        link: of `links`.
        params: [...]; only their shapes matter.
        reads: bool[]. Whether the worker receives new parameters first; if it keeps its own, it only sends.
    """
    seconds = links.round_trip_seconds(link, params)
    return jnp.where(reads, seconds, seconds / 2) if link.takes_time else seconds
