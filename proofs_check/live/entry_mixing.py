"""Find out whether a traced program mixes the entries of a leaf.

A rotation spreads the rounding error of one large entry over all entries of its leaf. A
norm passes it on to all that is scaled by the norm. Such results must be allowed the
rounding of the leaf's largest entry. A sum over workers does not mix entries.

Operations are classified by the shapes of their operands. An operation whose operands do
not have the shape of a leaf counts as mixing, unless they are too small to hold one.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import jax.numpy as jnp

from elastic_jax._engine import jaxprs
from proofs_check.live.entries import Shape

_TRANSFORMS = re.compile(
    r"fft|conv_general|qr|svd|eig|cholesky|lu$|.*_solve|geqrf|householder|pallas|ffi|pure_callback"
)
_REDUCTIONS = re.compile(r"reduce_(sum|prod|max|min)$|cum|sort|top_k|approx_top_k")


@dataclass(frozen=True)
class Model:
    """The shapes that distinguish a model's entries from its workers in a program."""

    leaves: Sequence[Any]
    """The leaves of the parameters, or their shapes."""
    num_workers: int

    @cached_property
    def shapes(self) -> set[Shape]:
        """The distinct shapes of the leaves."""
        return {leaf.shape for leaf in self.leaves}

    @cached_property
    def sizes(self) -> set[int]:
        """The distinct sizes of the leaves that have several entries."""
        return set(map(math.prod, self.shapes)) - {0, 1}

    def is_mixed_by(self, equation: Any, *, counts_norms: bool) -> bool:
        """Return whether an equation, or one that is nested in it, mixes entries.

        Without `counts_norms`, reductions and inner products are ignored.
        """
        nested = (inner for jaxpr in jaxprs.jaxprs_in_params(equation.params) for inner in jaxprs.equations(jaxpr))
        return any(self._mixes(each, counts_norms) for each in (equation, *nested))

    def _mixes(self, equation: Any, counts_norms: bool) -> bool:
        name = equation.primitive.name
        operands = [operand.aval for operand in equation.invars]
        if name == "dot_general":
            contracted, batch = equation.params["dimension_numbers"]
            if not counts_norms and equation.outvars[0].aval.ndim == len(batch[0]):  # an inner product
                return False
            smaller, larger = sorted(zip(operands, contracted, strict=True), key=lambda pair: pair[0].size)
            return self._has_entries(*larger) or self._can_hold_leaf(*smaller)
        if _TRANSFORMS.match(name):
            return any(self._has_entries(operand, range(operand.ndim)) for operand in operands)
        if _REDUCTIONS.match(name) and (counts_norms or name == "cumsum"):
            axis = equation.params.get("axis", equation.params.get("dimension", operands[0].ndim - 1))
            return self._has_entries(operands[0], equation.params.get("axes", (axis,)))
        return False

    def _can_hold_leaf(self, factor: Any, axes: Sequence[int]) -> bool:
        """Return whether the smaller factor of a product may be a leaf, instead of weights."""
        length = math.prod(factor.shape[axis] for axis in axes)
        if length in (0, 1, self.num_workers):
            return False
        return any(size % length == 0 and factor.size % size == 0 for size in self.sizes)

    def _has_entries(self, operand: Any, axes: Sequence[int]) -> bool:
        """Return whether entries of a leaf lie along these axes of an operand."""
        if not jnp.issubdtype(operand.dtype, jnp.inexact) or math.prod(operand.shape[axis] for axis in axes) <= 1:
            return False
        if operand.ndim <= 2 and set(operand.shape) <= {1, self.num_workers}:  # weights or losses
            return False
        ranks = [len(shape) for shape in self.shapes if shape and operand.shape[-len(shape) :] == shape]
        if ranks:
            return max(axes) >= operand.ndim - max(ranks)
        return operand.size > self.num_workers**2 or any(operand.size % size == 0 for size in self.sizes)
