"""Compare the steps of an outer optimiser with its momentum.

Between two updates of the momentum m, the workers move x by their updates. The outer
optimiser therefore gets

    Δ = -Σ_t Σ_k weights_t^k u_t^k          the pseudo-gradient: old minus new

The *alignment* is the cosine of the angle between Δ and m before the update. A momentum
accumulates pseudo-gradients, so it is old minus new as well. Each fragment of the
parameters is compared when its own momentum is updated.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import products
from elastic_jax.base import Algorithm, Info, Params, PyTree, hyper_parameters

FIELDS = ("trace", "mu", "momentum")
"""Field names of a momentum: in `optax.trace`, Adam's family, and our optimisers."""


class Alignment(NamedTuple):
    """The sum of the alignments so far."""

    pseudo_grad: Params
    """[...], parameter units. Δ since the last update of the momentum."""
    total: Array
    """float[]. The sum of the cosines."""
    num_updates: Array
    """int32[]. Number of cosines in `total`."""


def start(algorithm: Algorithm, params: Params) -> Alignment:
    """Return the sum before the first step."""
    del algorithm
    return Alignment(stacked.zeros(params), jnp.zeros(()), jnp.int32(0))


def add(alignment: Alignment, algorithm: Algorithm, state: PyTree, new_state: PyTree, info: Info) -> Alignment:
    """Return the sum after one more step, which changes nothing without an outer momentum."""
    momentum = find_momentum(algorithm, state, alignment.pseudo_grad)
    new_momentum = find_momentum(algorithm, new_state, alignment.pseudo_grad)
    if momentum is None or new_momentum is None:
        return alignment
    mean_update = stacked.weighted_sum(info.weights, stacked.only_rows(info.workers >= 0, stacked.wide(info.updates)))
    pseudo_grad = stacked.subtract(alignment.pseudo_grad, mean_update)

    is_updated = jax.tree.map(lambda one, other: jnp.any(one != other), momentum, new_momentum)
    due_grad, due_momentum = [
        jax.tree.map(lambda leaf, is_due: jnp.where(is_due, leaf, 0), tree, is_updated)
        for tree in (pseudo_grad, momentum)
    ]
    norms_sq_product = stacked.norm_sq(due_grad) * stacked.norm_sq(due_momentum)
    is_counted = norms_sq_product > 0
    cosine = stacked.vdot(due_grad, due_momentum) / jnp.sqrt(jnp.where(is_counted, norms_sq_product, 1))
    return Alignment(
        pseudo_grad=jax.tree.map(lambda leaf, is_due: jnp.where(is_due, 0, leaf), pseudo_grad, is_updated),
        total=alignment.total + jnp.where(is_counted, cosine, 0).astype(alignment.total.dtype),
        num_updates=alignment.num_updates + is_counted.astype(jnp.int32),
    )


def read(alignment: Alignment) -> Array:
    """Return the mean alignment, float[]; NaN if there was no momentum."""
    return alignment.total / alignment.num_updates.astype(alignment.total.dtype)


def find_momentum(algorithm: Algorithm, state: PyTree, params: Params) -> Params | None:
    """Return the outer momentum [...]; None unless it covers all parameters.

    The outer momentum is recognised by its shape, since the workers' momenta have a
    worker axis. If each fragment of the parameters has its own optimiser, their momenta
    are put together.
    """
    if hyper_parameters(algorithm).get("outer_optimizer") is None:
        return None
    leaves, treedef = jax.tree.flatten(params)

    def has_momentum(node: PyTree) -> bool:
        return any(name in FIELDS for name in getattr(node, "_fields", ()))

    momenta: dict[int, Array] = {}
    for node in filter(has_momentum, jax.tree.leaves(state, is_leaf=has_momentum)):
        momentum = jax.tree.leaves(next(getattr(node, name) for name in FIELDS if hasattr(node, name)))
        if len(momentum) == len(leaves) and all(
            part.shape == leaf.shape or part.size == 0 for part, leaf in zip(momentum, leaves, strict=True)
        ):
            momenta.update({index: products.wide(part) for index, part in enumerate(momentum) if part.size})

    if any(leaf.size and index not in momenta for index, leaf in enumerate(leaves)):
        return None
    return jax.tree.unflatten(treedef, [momenta.get(index, leaf) for index, leaf in enumerate(leaves)])
