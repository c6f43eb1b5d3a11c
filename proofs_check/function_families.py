"""Families of functions with known constants, used to check statements and to search for counterexamples.

A `Member` is one problem. It consists of an objective f = (1/n) Σ_i f_i with minimum 0,
a starting point, and stochastic gradients ∇f_i(x) ± b with a random sign for each
worker and step. A `Family` defines how its functions are evaluated. Members are pytrees
of arrays, so a program is compiled once per family, and a search can differentiate with
respect to a member.
"""

import functools
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax.base import Oracle, PyTree
from proofs_check.trajectory import UnknownError, flat


class Member(NamedTuple):
    """One problem from a family."""

    function: PyTree
    """The parameters of the function, passed as the first argument of `Family.evaluate`."""
    noise: Array
    """float[d], gradient units. The noise vector b, with ‖b‖² = σ².

    If the noise depends on x, this is float[1 + d, d]: b stacked on W^T, see `noises`.
    """
    start: Array
    """float[d], parameter units. x_0."""
    optimum: Array
    """float[d], parameter units. x*; NaN if it is unknown."""


class Family(NamedTuple):
    """A family of functions."""

    name: str
    """Display name in the plural, such as "ridge functions"."""
    evaluate: Callable[[PyTree, Array, Array], tuple[Array, Array]] | None
    """`evaluate(function, worker, x) -> (f_i(x) - f*, ∇f_i(x))`, with `worker` int[] and x float[d].

    Worker -1 stands for the mean f. The field is None for `GRADIENTS`, whose members
    are not functions.
    """

    @property
    def noun(self) -> str:
        """The word for one member of the family."""
        return "function" if self.evaluate is not None else "gradients"


def mean(family: Family, member: Member, points: Array) -> tuple[Array, Array]:
    """Return f - f* and ∇f: [N, d] -> ([N], [N, d])."""
    return of_workers(family, member, points, jnp.full(len(points), -1))


def of_workers(family: Family, member: Member, points: Array, workers: Array) -> tuple[Array, Array]:
    """Return f_i - f* and ∇f_i for the worker of each point: [N, d], int[N] -> ([N], [N, d])."""
    if family.evaluate is None:
        raise UnknownError("values")
    return jax.vmap(partial(family.evaluate, member.function))(workers, points)


@functools.cache
def oracle(family: Family) -> Oracle:
    """Return the stacked oracle for a family's problems. Its `data` is (member, this step's row of `inputs`)."""
    return partial(_noisy, family=family)


def inputs(family: Family, member: Member, signs: Array) -> Array:
    """Return the oracle's inputs for all steps: the signs, float[T, n], or the gradients themselves, float[T, n, d]."""
    return signs if family.evaluate is not None else member.function


def noises(member: Member, points: Array) -> Array:
    """Return the noise at each point, up to its sign: b, or ‖b‖ (b + W x)/‖b + W x‖; [N, d] -> [N, d]."""
    if member.noise.ndim == 1:
        return jnp.broadcast_to(member.noise, points.shape)
    directions = member.noise[0] + points @ member.noise[1:]
    variance = jnp.sum(member.noise[0] ** 2)
    # 1e-300 avoids 0/0, and can only make the noise smaller
    return directions * jnp.sqrt(variance / (jnp.sum(directions**2, axis=1, keepdims=True) + 1e-300))


def _noisy(
    keys: Array, views: PyTree, data: tuple[Member, Array], workers: Array, *, family: Family
) -> tuple[Array, PyTree]:
    """Return f_i(v) - f* and ∇f_i(v) ± b(v). Parameters may be in layers."""
    del keys  # all randomness is in the signs, so that a run can go through all of them
    member, step_inputs = data
    points, unflatten = stacked_rows(views)
    if family.evaluate is None:
        return jnp.zeros(len(points), points.dtype), unflatten(step_inputs[workers])
    values, slopes = of_workers(family, member, points, workers)
    return values, unflatten(slopes + step_inputs[workers][:, None] * noises(member, points))


def stacked_rows(tree: PyTree) -> tuple[Array, Callable[[Array], PyTree]]:
    """Flatten a tree with leaves [N, ...] to rows [N, d]. Return the rows and a function that unflattens them."""
    leaves, treedef = jax.tree.flatten(tree)
    ends = np.cumsum([leaf[0].size for leaf in leaves])[:-1]

    def unflatten(rows: Array) -> PyTree:
        parts = jnp.split(rows, ends, axis=1)
        return jax.tree.unflatten(treedef, [part.reshape(leaf.shape) for part, leaf in zip(parts, leaves, strict=True)])

    return flat(tree, 1), unflatten


GRADIENTS = Family("given gradients", None)
"""Arbitrary bounded gradients, for statements that assume nothing else. `Member.function` is float[T, n, d]."""
