"""The free variables of a worst case: x_0, the gradients and the values of one or several functions.

`forms` has a vector for each gradient that a run uses. Many of them are the same
variable, because a method evaluates the same function twice at the same point, or
because all workers share a function. `lay_out` finds the distinct variables, and writes
every quantity that a run reads as a linear combination of them. Throughout, x* = 0 and
f* = 0.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from elastic_jax.base import Constants
from proofs_check.worst_cases.forms import Form, Forms

EQUAL = 1e-13
"""The largest difference between the coefficients of equal points, relative to the weights of gradients in them."""


class Evaluation(NamedTuple):
    """One evaluation of a function: the point, the gradient and the value."""

    point: np.ndarray
    """float64[l]. The weights of the free vectors in the point."""
    slope: np.ndarray
    """float64[l]. The weights of the free vectors in the gradient."""
    value: int | None
    """Index of the value among the free values; None if the value is 0."""


class VariableLayout(NamedTuple):
    """l free vectors, of which the first is x_0, and v free values."""

    functions: Sequence[Sequence[Evaluation]]
    """Where each function is evaluated: one for all workers, or n."""
    tilts: np.ndarray
    """float64[n, l]. b_i: f_i is the function plus ⟨b_i, x⟩."""
    vectors: np.ndarray
    """float64[m, l]. The vectors V of `Forms`, in terms of the free vectors."""
    products: np.ndarray
    """float64[p, l, l]. The weights of the inner products of free vectors in the values F of `Forms`."""
    values: np.ndarray
    """float64[p, v]. The weights of the free values in F, which are added to the inner products."""

    def form(self, form: Form) -> Form:
        """Rewrite a form in V and F as a form in the free variables."""
        value_terms = np.einsum("e,eij->ij", form.linear, self.products)
        quadratic = self.vectors.T @ form.quadratic @ self.vectors + value_terms
        return Form(quadratic, form.linear @ self.values, form.constant)


def lay_out(found: Forms, of_forms: Sequence[Form], constants: Constants, num_workers: int) -> VariableLayout:
    """Return the variables that `of_forms` depend on, for the function class of a statement."""
    needed = np.flatnonzero(_needed_evaluations(found, of_forms))
    is_tilted = num_workers > 1 and bool(constants.heterogeneity)
    num_functions = 1 if num_workers == 1 or constants.heterogeneity is not None else num_workers
    max_free = 1 + num_workers + num_functions * (len(needed) + 1)
    basis = np.eye(max_free)
    num_free = 1
    num_values = 0

    tilts = np.zeros((num_workers, max_free))
    if is_tilted:  # Σ b_i = 0
        tilts[:-1] = basis[1:num_workers]
        tilts[-1] = -tilts.sum(axis=0)
        num_free = num_workers
    functions: list[list[Evaluation]] = [[] for _ in range(num_functions)]
    if constants.strong_convexity is not None:  # Σ ∇f_i(x*) = 0
        slopes_at_optimum = np.zeros((num_functions, max_free))
        slopes_at_optimum[:-1] = basis[num_free : num_free + num_functions - 1]
        slopes_at_optimum[-1] = -slopes_at_optimum.sum(axis=0)
        num_free += num_functions - 1
        for function, slope in zip(functions, slopes_at_optimum, strict=True):
            function.append(Evaluation(np.zeros(max_free), slope, None))

    vectors = np.zeros((len(found.points) + 1, max_free))
    products = np.zeros((len(found.points), max_free, max_free))
    values = np.zeros((len(found.points), max_free))
    vectors[0, 0] = 1.0
    for index in needed:
        point = found.points[index] @ vectors
        worker = found.workers[index]
        queried = functions if worker < 0 or num_functions == 1 else [functions[worker]]
        for function in queried:
            evaluation = next((earlier for earlier in function if _are_equal(earlier.point, point)), None)
            if evaluation is None:
                evaluation = Evaluation(point, basis[num_free], num_values)
                function.append(evaluation)
                num_free += 1
                num_values += 1
            vectors[index + 1] += evaluation.slope / len(queried)
            if evaluation.value is not None:
                values[index, evaluation.value] += 1 / len(queried)
        if worker >= 0:
            vectors[index + 1] += tilts[worker]
            products[index] = (np.outer(tilts[worker], point) + np.outer(point, tilts[worker])) / 2

    trimmed = [
        [Evaluation(point[:num_free], slope[:num_free], value) for point, slope, value in function]
        for function in functions
    ]
    return VariableLayout(
        trimmed, tilts[:, :num_free], vectors[:, :num_free], products[:, :num_free, :num_free], values[:, :num_values]
    )


def _needed_evaluations(sides: Forms, forms: Sequence[Form]) -> np.ndarray:
    """Return which evaluations the forms read, and those that their points depend on: bool[p]."""
    used = np.zeros(len(sides.points) + 1, bool)
    for form in forms:
        used |= form.quadratic.any(axis=0)
        used[1:] |= form.linear != 0
    for index in reversed(range(len(sides.points))):  # a point depends only on earlier gradients
        if used[index + 1]:
            used |= sides.points[index] != 0
    return used[1:] & (sides.workers != -2)


def _are_equal(point: np.ndarray, other: np.ndarray) -> bool:
    sizes = abs(point) + abs(other)
    sizes[1:] = sizes[1:].max(initial=0)
    return bool((abs(point - other) <= EQUAL * sizes).all())
