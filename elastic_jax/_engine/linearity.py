"""Test whether an optimiser is linear in the gradients, by reading its traced program.

Nothing is run. Take n instances of a linear optimiser, each with its own gradients. The
mean of their updates equals the update of a single instance that gets the mean
gradient.

Terms without gradients, such as weight decay, are allowed. So are tests for NaN and
infinity, which have the same result on all workers of a healthy run.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from elastic_jax._core import opt_states
from elastic_jax._engine.jax_internals import Jaxpr, JaxprEqn
from elastic_jax._engine.jaxprs import jaxprs_in_params, walk

CONSTANT, LINEAR, OTHER = range(3)
"""The ways in which a value can depend on the gradients and losses."""

_LINEAR_IN_ALL = frozenset(
    (
        *("add", "add_any", "sub", "neg", "copy", "copy_p", "convert_element_type", "real", "reduce_sum", "cumsum"),
        *("broadcast_in_dim", "reshape", "squeeze", "transpose", "rev", "slice", "split", "concatenate", "pad"),
        *("stop_gradient", "optimization_barrier", "reduce_precision", "sharding_constraint", "stack", "unstack"),
    )
)
"""Operations that are linear in all their operands together."""
_BILINEAR = frozenset(("mul", "dot_general", "conv_general_dilated"))
_CONSTANT_OPERANDS = {
    "div": slice(1, None),
    "select_n": slice(1),
    "dynamic_slice": slice(1, None),
    "gather": slice(1, None),
    "dynamic_update_slice": slice(2, None),
}
"""Operations that are linear if these operands are constant."""


def is_linear(optimizer: optax.GradientTransformation, params: Any) -> bool:
    """Return whether all updates are linear in the gradients.

    Only the shapes of `params` [...] matter. The result is also False if the program
    has an operation that is not known to be linear.
    """
    state = jax.eval_shape(optimizer.init, params)
    loss = jax.ShapeDtypeStruct((), jnp.float32)
    program = jax.make_jaxpr(partial(opt_states.update_optimizer, optimizer))(params, state, params, loss).jaxpr
    num_leaves = len(jax.tree.leaves(params))
    state_kinds = [CONSTANT] * len(jax.tree.leaves(state))
    while True:  # follow the gradients through the state, until nothing changes
        results = _classify_results(program, [*[LINEAR] * num_leaves, *state_kinds, *[CONSTANT] * num_leaves, LINEAR])
        next_kinds = list(map(max, state_kinds, results[num_leaves:]))
        if next_kinds == state_kinds:
            return OTHER not in results[:num_leaves]
        state_kinds = next_kinds


def _classify_results(program: Jaxpr, inputs: Sequence[int]) -> list[int]:
    return walk(program, inputs, _classify_equation, constant=lambda _: CONSTANT)


def _classify_equation(equation: JaxprEqn, operands: list[int]) -> list[int]:
    name = equation.primitive.name
    worst = max(operands, default=CONSTANT)
    inner = list(jaxprs_in_params(equation.params))
    if worst == CONSTANT or name == "is_finite" or (name == "ne" and equation.invars[0] is equation.invars[1]):
        return [CONSTANT] * len(equation.outvars)
    if name == "cond" and operands[0] == CONSTANT:
        branch_results = [_classify_results(branch, operands[1:]) for branch in inner]
        return list(map(max, zip(*branch_results, strict=True)))
    if name in ("jit", "pjit", "closed_call", "custom_jvp_call", "custom_vjp_call"):
        return _classify_results(inner[0], operands)

    preserves_linearity = (
        name in _LINEAR_IN_ALL
        or (name == "integer_pow" and equation.params["y"] == 1)
        or (name in _BILINEAR and CONSTANT in operands)
        or (name in _CONSTANT_OPERANDS and not any(operands[_CONSTANT_OPERANDS[name]]))
    )
    results: list[Any] = [result.aval for result in equation.outvars]
    return [worst if preserves_linearity and jnp.issubdtype(aval.dtype, jnp.inexact) else OTHER for aval in results]
