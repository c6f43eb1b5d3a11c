"""Build problems in the paper's setting, in which all workers draw from the same distribution: every f_i is f.

Linear functions f(x) = ⟨a, x⟩, g = a + s z / √d with z standard gaussian, give the two extremes of missing gradients.
With s = 0 all gradients are equal, so that missing ones add up and attain the bounds in M. With a = 0 they are
independent noise, and the sum of n gradients has √n times the norm of one. In both cases ‖a‖² + s² = M² = 1, exactly
and everywhere.

Several problems can be combined into one, whose parameters are the trees of all of them by name. One program then runs
them all on the same schedule, and each problem has its own leaves.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax.base import Constants, Params, Problem, PyTree
from elastic_jax.problems import nonconvex_logistic


def linear(*, num_workers: int, dim: int, noise: float) -> Problem:
    """Build f(x) = ⟨a, x⟩ with the same a in every coordinate, ‖a‖² = 1 - noise².

    Args:
        num_workers: n >= 1.
        dim: d >= 1.
        noise: s in [0, 1].
    """
    slope = ((1 - noise**2) / dim) ** 0.5

    def oracle(keys: Array, views: Array, data: PyTree, workers: Array, /) -> tuple[Array, Array]:
        del data, workers
        grads = jnp.full_like(views, slope)
        if noise:
            draws = jax.vmap(partial(jax.random.normal, shape=views.shape[1:], dtype=views.dtype))(keys)
            grads = grads + jnp.asarray(noise / dim**0.5, views.dtype) * draws
        return jnp.asarray(slope, views.dtype) * jnp.sum(views, axis=1), grads

    return Problem(
        oracle=oracle,
        init=lambda _: jnp.zeros(dim),
        data=(),
        objective=lambda params, _: slope * stacked.vdot(params, jnp.ones_like(params)),
        evaluate=lambda _: {},
        constants=Constants(
            smoothness=0.0,
            strong_convexity=0.0,
            grad_variance=noise**2,
            grad_second_moment=1.0,
            heterogeneity=0.0,
        ),
        num_workers=num_workers,
    )


def logistic(*, num_workers: int, **sizes: Any) -> Problem:
    """Build `nonconvex_logistic` for n workers that all draw from the same examples: ζ = 0."""
    problem = nonconvex_logistic.build(num_workers=1, **sizes)
    return problem._replace(
        data=jax.tree.map(lambda leaf: jnp.repeat(leaf, num_workers, axis=0), problem.data),
        constants=problem.constants._replace(heterogeneity=0.0),
        num_workers=num_workers,
    )


def side_by_side(built: Mapping[str, Problem]) -> Problem:
    """Combine problems with the same number of workers. Parameters and data are {name: ...}; constants are unknown."""

    def oracle(keys: Array, views: PyTree, data: PyTree, workers: Array, /) -> tuple[Array, PyTree]:
        outputs = {name: problem.oracle(keys, views[name], data[name], workers) for name, problem in built.items()}
        losses = jnp.sum(jnp.stack([losses for losses, _ in outputs.values()]), axis=0)
        return losses, {name: grads for name, (_, grads) in outputs.items()}

    def objective(params: Params, data: PyTree) -> Array:
        return jnp.sum(jnp.stack([problem.objective(params[name], data[name]) for name, problem in built.items()]))

    return Problem(
        oracle=oracle,
        init=lambda key: {name: problem.init(key) for name, problem in built.items()},
        data={name: problem.data for name, problem in built.items()},
        objective=objective,
        evaluate=lambda _: {},
        constants=Constants(),
        num_workers=next(iter(built.values())).num_workers,
    )
