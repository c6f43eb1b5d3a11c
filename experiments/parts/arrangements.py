"""Arrange the parameters of a problem differently: as one vector, or with its layers in a given order.

A vector has a single leaf, so operations that draw or select per leaf compile in a fraction of the time.
"""

from collections.abc import Callable

import jax
from jax import Array
from jax.flatten_util import ravel_pytree

from elastic_jax._core import pytrees
from elastic_jax.base import Params, Problem, PyTree


def param_shapes(problem: Problem) -> Params:
    """Return the shapes and dtypes of the parameters, without drawing them."""
    return jax.eval_shape(problem.init, jax.random.key(0))


def as_vector(problem: Problem) -> Problem:
    """Return `problem` with float[d] as its parameters."""
    shapes = param_shapes(problem)
    unravel = ravel_pytree(pytrees.zeros(shapes))[1]
    return _arranged(problem, lambda params: ravel_pytree(params)[0], unravel)


def in_order(problem: Problem, order: tuple[int, ...]) -> Problem:
    """Return `problem` with a tuple of leaves in this order as its parameters."""
    treedef = jax.tree.structure(param_shapes(problem))

    def arrange(params: Params) -> tuple[Array, ...]:
        leaves = jax.tree.leaves(params)
        return tuple(leaves[leaf] for leaf in order)

    def restore(layers: tuple[Array, ...]) -> Params:
        leaves = dict(zip(order, layers, strict=True))
        return jax.tree.unflatten(treedef, [leaves[leaf] for leaf in range(len(order))])

    return _arranged(problem, arrange, restore)


def _arranged(problem: Problem, arrange: Callable[[Params], Params], restore: Callable[[Params], Params]) -> Problem:
    """Return `problem` with arrange(x) as its parameters; `restore` is the inverse."""

    def oracle(keys: Array, views: PyTree, data: PyTree, workers: Array, /) -> tuple[Array, PyTree]:
        losses, grads = problem.oracle(keys, jax.vmap(restore)(views), data, workers)
        return losses, jax.vmap(arrange)(grads)

    return problem._replace(
        oracle=oracle,
        init=lambda key: arrange(problem.init(key)),
        objective=lambda params, data: problem.objective(restore(params), data),
        evaluate=lambda params: problem.evaluate(restore(params)),
    )
