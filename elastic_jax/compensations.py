"""Delay compensation (DC-ASGD): a first-order correction of late gradients.

The correction is applied before the optimiser uses a gradient:

    g + λ g ⊙ g ⊙ (x_t - v_t)                   instead of a gradient g at the view v_t

With the Hessian instead of λ g ⊙ g, the corrected gradient would be the gradient at
x_t, up to second order. There are two rules for λ:

    fixed       a constant, in units of 1/loss: a loss that is 10 times as large needs λ/10
    adaptive    strength/√(q + 1e-7) for each entry, with q = decay q + (1 - decay) g ⊙ g; without units

Source: Zheng et al., Asynchronous Stochastic Gradient Descent with Delay Compensation,
ICML 2017, arXiv 1609.08326 (second hand).
"""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import arguments, descriptions, opt_states
from elastic_jax.base import PyTree


class Compensation(NamedTuple):
    """A rule for λ, made by `compensations.fixed(0.04)` or `compensations.adaptive()`."""

    strength: float
    """The constant λ, or the factor in front of 1/√q for the adaptive rule."""
    decay: float | None = None
    """The decay of the running mean q; None if λ is constant."""


@descriptions.part(name="compensations.fixed")
def fixed(strength: float = 0.04) -> Compensation:
    """Compensate with a constant λ = `strength` > 0, in units of 1/loss."""
    return Compensation(arguments.positive_real("strength", strength))


@descriptions.part(name="compensations.adaptive")
def adaptive(strength: float = 2.0, *, decay: float = 0.95) -> Compensation:
    """Compensate with λ = strength/√(q + 1e-7), where q is a running mean of g ⊙ g.

    `strength` must be > 0, and the mean's `decay` must be in [0, 1).
    """
    return Compensation(arguments.positive_real("strength", strength), arguments.decay_factor("decay", decay))


def before(optimizer: optax.GradientTransformation, compensation: Compensation | None) -> optax.GradientTransformation:
    """Return an optimiser that corrects gradients and then applies `optimizer`.

    If `compensation` is None, the result is `optimizer` itself. Otherwise its `update`
    takes x_t - v_t as the argument `missing`, which `stacked.update_optimizer` passes
    on.
    """
    if compensation is None:
        return optimizer
    strength, decay = arguments.instance("compensation", compensation, Compensation, "e.g. compensations.fixed(0.04)")
    inner = optax.with_extra_args_support(optimizer)

    def init(params: PyTree) -> PyTree:
        return () if decay is None else stacked.zeros(params), inner.init(params)

    def update(
        rounded: PyTree, state: PyTree, params: PyTree = None, *, missing: PyTree = None, **others: Any
    ) -> tuple[PyTree, PyTree]:
        squares, inner_state = state
        grads = stacked.wide(rounded)
        if decay is None:
            factors = jax.tree.map(lambda _: strength, grads)
        else:
            squares = jax.tree.map(lambda q, grad: decay * q + (1 - decay) * grad * grad, squares, grads)
            factors = jax.tree.map(lambda q: strength / jnp.sqrt(q + 1e-7), squares)
        missing = jax.tree.map(jnp.zeros_like, grads) if missing is None else missing  # None only in checks
        corrected = stacked.like(jax.tree.map(_correct_gradient, grads, missing, factors), rounded)
        updates, inner_state = inner.update(corrected, inner_state, params, **others)
        return updates, (squares, inner_state)

    return opt_states.NeedsMissing(init, update)


def update_rule(compensation: Compensation | None) -> str | None:
    """Return the `update_rule` of an algorithm with this compensation."""
    return None if compensation is None else "-α times gradients with delay compensation"


def _correct_gradient(grad: Array, missing: Array, factor: Any) -> Array:
    return grad + factor * grad * grad * missing
