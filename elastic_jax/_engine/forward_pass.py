"""Read the traced program of a loss, to order its layers and find misused layer state.

Nothing is computed or compiled. The leaves of a tree are sorted by name, which says
nothing about the network. The program, however, has the order of the forward pass.
"""

import functools
import operator
import re
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from elastic_jax._core import faults, pytrees
from elastic_jax._core.tracing import call_alone
from elastic_jax._engine import dataflow, jaxprs, switch
from elastic_jax._engine.jax_internals import Jaxpr, JaxprEqn
from elastic_jax.base import Params, PyTree

DROPOUT = (
    "Pass takes_key=True and use the key of loss(params, batch, key): rngs={'dropout': key} in flax linen, "
    "nnx.reseed(model, default=key, dropout=key) in nnx, key=key in Equinox. "
    "See 'Dropout and batch normalisation' in docs/notebooks/models.md"
)
STATISTICS = (
    "Keep batch_stats (nnx.BatchStat) out of the parameters, and compute them for evaluation with prepare= of "
    "supervised.build. See 'Dropout and batch normalisation' in docs/notebooks/models.md"
)
_RUNNING = re.compile(r"\bbatch_stats\b|\b(running|moving)_(mean|var|variance)\b|state_index\.init\b")
"""Names of running statistics in flax linen, PyTorch, Keras and Equinox."""
RECIPES = {
    "InvalidRngError": DROPOUT,
    "ModifyScopeVariableError": STATISTICS,
    "ScopeCollectionNotFound": STATISTICS,
    "TraceContextError": f"Merge the model in the loss, with nnx.merge(..., copy=True). {DROPOUT}",
}
"""{flax error about the state of a layer: the remedy in this library}."""


class Pass(NamedTuple):
    """The program of `loss(params, batch)` or `loss(params, batch, key)`.

    Unused results have been removed.
    """

    program: Jaxpr
    num_leaves: int
    """Number of leaves of the parameters, which are the program's first arguments."""
    num_data: int
    """Number of leaves of the batch, which are the next arguments."""
    result: Any
    """The shapes of the loss's result."""

    @property
    def data(self) -> int:
        """The set of the batch's leaves, as in `dataflow`."""
        return ((1 << self.num_data) - 1) << self.num_leaves

    def operations(self, draws: int = 0) -> list[dataflow.Operation]:
        """Return all operations, with the arguments that they depend on, see `dataflow`."""
        return dataflow.operations(self.program, [1 << index for index in range(len(self.program.invars))], draws)


def trace(
    loss: Callable[..., Any], params: Params, batch: PyTree, *, takes_key: bool = False, is_needed: bool = False
) -> Pass | None:
    """Trace a loss on shapes, or return None if that fails.

    The first step then reports the failure, with its real arguments. The result is also
    None if the installed JAX cannot remove unused results. With `is_needed`, that
    raises a `NotImplementedError` instead.
    """
    if not is_needed and not switch.is_available("checks of the loss"):
        return None
    key = [jax.eval_shape(jax.random.key, 0)] if takes_key else []
    shapes = pytrees.shapes((params, batch, *key))
    try:
        with jax.disable_jit(False):
            function = functools.partial(call_alone, loss)  # a new function, so that no old trace is reused
            whole, result = jax.make_jaxpr(function, return_shape=True)(*shapes)
    except Exception:
        return None
    program = jaxprs.eliminate_dead_code(whole).jaxpr
    return Pass(program, len(jax.tree.leaves(params)), len(jax.tree.leaves(batch)), result)


@functools.cache
def check_ranks() -> None:
    """Raise a `NotImplementedError` unless `ranks` can look inside a nested call.

    Without this test, layers would silently change their order.
    """
    matrix = jax.ShapeDtypeStruct((2, 2), "float32")
    traced = trace(
        jax.jit(lambda weights, x: (x @ weights[1] @ weights[0]).sum()), [matrix] * 2, matrix, is_needed=True
    )
    if traced is None or not operator.gt(*ranks(traced)):
        raise NotImplementedError(
            f"with JAX {jax.__version__}, elastic_jax cannot find the order of a model's layers; give leaf_order="
        )


def ranks(traced: Pass) -> tuple[int, ...]:
    """Return for each parameter leaf the index of its first operation with the batch.

    A cast or a penalty that involves only the parameters does not count. Leaves that
    never meet the batch come last.
    """
    operations = traced.operations()
    unused = (1 << traced.num_leaves) - 1
    first_uses = [len(operations)] * traced.num_leaves
    for number, (_, sources, is_call, _) in enumerate(operations):
        newly_used = sources & unused
        if not is_call and sources & traced.data and newly_used:
            first_uses = [number if newly_used >> leaf & 1 else rank for leaf, rank in enumerate(first_uses)]
            unused &= ~newly_used
    return tuple(first_uses)


def divides_by_data(traced: Pass, shape: tuple[int, ...]) -> bool:
    """Return whether the loss has a quotient of this shape with a data-only divisor.

    The dividend must depend on the parameters, and the divisor on the batch alone.
    """
    return any(
        operation.equation.primitive.name == "div"
        and _result_shape(operation.equation) == shape
        and operation.operands[0] & ((1 << traced.num_leaves) - 1)
        and operation.operands[1]
        and not operation.operands[1] & ~traced.data
        for operation in traced.operations()
    )


def resolution(traced: Pass) -> float:
    """Return the relative rounding error of the loss's least precise scalar.

    An example of such a scalar is a sum over examples.
    """
    dtypes = [
        getattr(result.aval, "dtype", bool)
        for equation, sources, *_ in traced.operations()
        for result in equation.outvars
        if sources & traced.data and getattr(result.aval, "shape", None) == ()
    ]
    return max((float(jnp.finfo(dtype).eps) for dtype in dtypes if jnp.issubdtype(dtype, jnp.floating)), default=0.0)


def normalises_by_batch(traced: Pass) -> bool:
    """Return whether a `BatchNorm` of flax or Equinox uses the statistics of the batch."""
    return any(
        {"BatchNorm.__call__", "_compute_stats"} <= jaxprs.callers(equation, "flax")
        or "BatchNorm.__call__" in jaxprs.callers(equation, "equinox")
        for equation in jaxprs.equations(traced.program)
        if equation.primitive.name == "reduce_sum"
    )


def check_state(traced: Pass, params: Params, batch: PyTree, allowed: Collection[str]) -> None:
    """Check that the loss does not rely on state that changes from call to call.

    Such state does not work, because the loss is a pure function.

    Raises:
        ValueError: the loss draws from a fixed key, or the parameters hold running
            statistics or other state, and that is not among the `allowed` faults.
    """
    operations = traced.operations()
    variables = _paths_and_variable_classes(params)
    statistics = {
        leaf: path for leaf, (path, kinds) in enumerate(variables) if "BatchStat" in kinds or _RUNNING.search(path)
    }
    read = {
        leaf
        for leaf in statistics
        if any(operation.sources >> leaf & 1 for operation in operations if not operation.is_call)
    }
    if unread := [path for leaf, path in statistics.items() if leaf not in read]:
        raise ValueError(
            f"{unread[0]} is a running statistic, which would keep its initial value: only gradients change "
            f"parameters. {STATISTICS}"
        )
    if read:
        description = (
            f"{statistics[min(read)]} is a running statistic, but is treated as a parameter: it is never estimated "
            "from the data, and gradients and weight decay change it. For fixed statistics, let the loss read them "
            f"from outside. {STATISTICS}"
        )
        faults.refuse("trained_state", description, allowed)

    if constants := [path for path, kinds in variables if kinds and not kinds & {"Param", "BatchStat"}]:
        description = (
            f"{constants[0]} is not an nnx.Param, but would be trained like one. To keep it fixed, use graph, params, "
            "rest = nnx.split(model, nnx.Param, ...), and nnx.merge(graph, params, rest) in the loss"
        )
        faults.refuse("trained_state", description, allowed)

    batch_sizes = {leaf.shape[:1] for leaf in jax.tree.leaves(batch)} - {(), (1,)}
    # draws that depend on neither the batch nor the key, which come after the parameters
    fixed_draws = [
        operation.equation
        for operation in operations
        if not operation.sources >> traced.num_leaves and _is_random_draw(operation.equation)
    ]
    if any(map(_is_dropout, fixed_draws)):
        description = "the loss has dropout with a fixed key, so every step would have the same mask"
        faults.refuse("fixed_noise", f"{description}. {DROPOUT}", allowed)
    if any(_result_shape(equation)[:1] in batch_sizes for equation in fixed_draws) or _has_fixed_mask(traced):
        description = "the loss draws random numbers for its examples from a fixed key, the same in every step"
        faults.refuse("fixed_noise", f"{description}. {DROPOUT}", allowed)


def _has_fixed_mask(traced: Pass) -> bool:
    """Return whether constant random numbers scale or select values of the examples.

    Under `vmap`, such a mask has the shape of one example, so only its use tells it
    from a random projection or a mask of the weights.
    """
    draws = 1 << len(traced.program.invars)
    return any(
        equation.primitive.name in ("mul", "select_n") and draws in operands and sources & traced.data
        for equation, sources, _, operands in traced.operations(draws)
    )


def training_layer(traced: Pass) -> str | None:
    """Return the kind of a layer that is in training mode; None if there is none."""
    if any(map(_is_dropout, jaxprs.equations(traced.program))):
        return "dropout"
    return "batch normalisation" if normalises_by_batch(traced) else None


def _result_shape(equation: Any) -> tuple[int, ...]:
    return tuple(equation.outvars[0].aval.shape)


def _is_random_draw(equation: JaxprEqn) -> bool:
    return equation.primitive.name == "random_bits" or jaxprs.random_function(equation) == "_bernoulli"


def _is_dropout(equation: JaxprEqn) -> bool:
    return jaxprs.random_function(equation) == "_bernoulli" and bool(jaxprs.callers(equation, "(flax|equinox)"))


def _paths_and_variable_classes(params: Params) -> list[tuple[str, set[str]]]:
    """Return each leaf's path, and the classes of its `nnx.Variable` if it has one."""

    def kinds(node: Any) -> set[str]:  # by name, because importing nnx takes long
        class_names = {kind.__name__ for kind in type(node).__mro__ if kind.__module__.startswith("flax.")}
        return class_names if "Variable" in class_names else set()

    return [
        (f"params{jax.tree_util.keystr(path)}", kinds(node))
        for path, node in jax.tree_util.tree_leaves_with_path(params, is_leaf=lambda node: bool(kinds(node)))
        for _ in jax.tree.leaves(node)
    ]
