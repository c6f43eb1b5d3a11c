"""List the layers of a network in the order in which the forward pass uses them, with their costs.

A layer is one leaf of the parameters, and is sent as one message. The order of leaves
in the pytree says nothing about the network, so the order is read from the jaxpr of the
forward pass. The operation counts come from the jaxpr too: each equation is charged to
the layer whose parameters it uses, or else to the most recent layer.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from elastic_jax._engine.jax_internals import Var
from elastic_jax.base import Params


class Costs(NamedTuple):
    """The costs of each of m layers, first to last."""

    order: tuple[int, ...]
    """The index of each layer's leaf in the tree."""
    elements: np.ndarray
    """int64[m], number of parameters."""
    operations: np.ndarray
    """int64[m], operations in one forward pass: two per multiply-add, and one per output entry of other operations."""


def measure(function: Callable[..., Any], params: Params, *inputs: Any) -> Costs:
    """Measure the costs of `function(params, *inputs)`, which must use every leaf. Only shapes are needed."""
    leaves = jax.tree.leaves(params)
    jaxpr = jax.make_jaxpr(function)(params, *inputs).jaxpr
    leaf_indices = dict(zip(jaxpr.invars, range(len(leaves)), strict=False))
    order: list[int] = []
    operations = [0] * len(leaves)
    for equation in jaxpr.eqns:
        operands = [operand for operand in equation.invars if isinstance(operand, Var)]
        used_leaves = [leaf_indices[operand] for operand in operands if operand in leaf_indices]
        if used_leaves and len(used_leaves) == len(operands):  # parameters alone, reshaped or converted: not yet used
            leaf_indices.update(dict.fromkeys(equation.outvars, used_leaves[0]))
            continue
        if used_leaves:
            layer = used_leaves[0]
            if layer not in order:
                order.append(layer)
        else:
            layer = order[-1] if order else 0
        operations[layer] += _count_operations(equation)

    assert sorted(order) == list(range(len(leaves))), "a leaf is not used"
    return Costs(
        tuple(order),
        np.array([math.prod(leaves[leaf].shape) for leaf in order]),
        np.array([operations[leaf] for leaf in order]),
    )


def _count_operations(equation: Any) -> int:
    size = math.prod(equation.outvars[0].aval.shape)
    if equation.primitive.name == "conv_general_dilated":
        kernel = equation.invars[1].aval.shape
        channels = kernel[equation.params["dimension_numbers"].rhs_spec[0]]
        return 2 * size * math.prod(kernel) // channels
    if equation.primitive.name == "dot_general":
        (contracted, _), _ = equation.params["dimension_numbers"]
        return 2 * size * math.prod(equation.invars[0].aval.shape[axis] for axis in contracted)
    return size
