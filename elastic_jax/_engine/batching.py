"""Find the values that all seeds share under `vmap`, and compute them only once.

Each lane of the `vmap` is the run of one seed. `vmap` replaces a condition on a batched
value by both branches and a selection. So a step counter must stay unbatched, or else
the work that is due once per period is done in every step. Shared values are found from
the traced program alone.

Gain: 4 times, for a step of DiLoCo with top 5 %, a period of 25 and four seeds under
`vmap`.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import Array

from elastic_jax._core import pytrees
from elastic_jax._engine.jax_internals import ClosedJaxpr, Jaxpr, JaxprEqn
from elastic_jax._engine.jaxprs import bind, called_program, jaxprs_in_params, parts_of_scan, walk


class Flow(NamedTuple):
    """Which parts of a program are affected by arguments that differ between lanes."""

    differs: list[bool]
    """For each result, whether it may differ."""
    choices: list[JaxprEqn]
    """The conditions and loops, at any depth, in which lanes may take different paths."""


def follow(program: Jaxpr, differs: Sequence[bool]) -> Flow:
    """Return what may differ between lanes, given which arguments differ."""
    choices: list[JaxprEqn] = []

    def rule(equation: JaxprEqn, operands: list[bool]) -> list[bool]:
        flow = _follow_equation(equation, operands)
        choices.extend(flow.choices)
        return flow.differs

    return Flow(walk(program, differs, rule, constant=lambda _: False), choices)


def operands_and_branches(choice: JaxprEqn) -> tuple[list[Any], list[ClosedJaxpr]]:
    """Return the shapes of the operands of a condition or loop, and its parts."""
    return [operand.aval for operand in choice.invars], [
        ClosedJaxpr(part, ()) for part in jaxprs_in_params(choice.params)
    ]


def follow_loop(body: Jaxpr, differs: Sequence[bool], carry: slice) -> Flow:
    """Like `follow`, but for all iterations of a loop.

    The first results of `body` are the arguments `carry` of the next iteration. A
    carried value counts as different if it differs in any iteration, or before the
    first.
    """
    differs = list(differs)
    while True:
        flow = follow(body, differs)
        before = differs[carry]
        differs[carry] = after = [old or new for old, new in zip(before, flow.differs, strict=False)]
        if after == before:
            return Flow(after + flow.differs[len(after) :], flow.choices)


def _follow_equation(equation: JaxprEqn, differs: list[bool]) -> Flow:
    name = equation.primitive.name
    params = equation.params
    num_results = len(equation.outvars)
    if name == "cond" and not differs[0]:
        flows = [follow(branch.jaxpr, differs[1:]) for branch in params["branches"]]
        results = zip(*(flow.differs for flow in flows), strict=True)
        return Flow(list(map(any, results)), [choice for flow in flows for choice in flow.choices])
    if name == "scan":
        return follow_loop(params["jaxpr"].jaxpr, differs, parts_of_scan(equation)[1])
    if name == "while":
        num_cond_consts = params["cond_nconsts"]
        flow = follow_loop(params["body_jaxpr"].jaxpr, differs[num_cond_consts:], slice(params["body_nconsts"], None))
        if not follow(params["cond_jaxpr"].jaxpr, differs[:num_cond_consts] + flow.differs).differs[0]:
            return flow
    if name in ("cond", "while"):
        return Flow([True] * num_results, [equation])
    if name == "optimization_barrier":
        return Flow(differs, [])
    if (called := called_program(equation)) is not None:
        return follow(getattr(called, "jaxpr", called), differs)
    # the host may answer each call differently
    return Flow([any(differs) or bool(equation.effects) or "callback" in name] * num_results, [])


def vmap(function: Callable[..., Any], is_shared: Sequence[bool], at_once: int | None = None) -> Callable[..., Any]:
    """Return `jax.vmap(function)`, with the shared leaves left unbatched.

    Arguments and results are [S, ...]. `is_shared` has an entry for each leaf of the
    arguments. For a shared leaf, `function` gets the first lane's value. With
    `at_once`, the lanes are computed in groups of that size, which saves memory.
    """

    def call(*args: Any) -> Any:
        leaves, treedef = jax.tree.flatten(args)
        operands = [leaf[0] if shared else leaf for leaf, shared in zip(leaves, is_shared, strict=True)]
        axes = [None if shared else 0 for shared in is_shared]
        batched = jax.vmap(lambda flat: function(*jax.tree.unflatten(treedef, flat)), (axes,), axis_size=len(leaves[0]))
        return batched(operands)

    def call_in_groups(size: int, *args: Any) -> Any:
        num_lanes = len(jax.tree.leaves(args)[0])
        lanes = np.minimum(np.arange(-(-num_lanes // size) * size), num_lanes - 1)  # the last fills its group
        results = jax.lax.map(lambda group: call(*pytrees.take(args, group)), lanes.reshape(-1, size))
        return jax.tree.map(lambda leaf: leaf.reshape(len(lanes), *leaf.shape[2:])[:num_lanes], results)

    return call if at_once is None else partial(call_in_groups, at_once)


def with_separate_schedule_key(step: Callable[..., Any]) -> Callable[..., Any]:
    """Turn `step(keys, ...)` into `step(schedule, keys, ...)`.

    The new step reads `schedule[0]` instead of `keys[0]`. Both arrays are key[2].
    `vmap` batches an array as a whole, so a schedule key that the lanes share needs an
    array of its own.
    """

    def call(schedule: Array, keys: Array, *others: Any) -> Any:
        program, shapes = jax.make_jaxpr(step, return_shape=True)(keys, *others)
        results = _evaluate_with_schedule_key(program, jax.tree.leaves((keys, others)), keys, schedule)
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    return call


def _evaluate_with_schedule_key(program: Any, arguments: Sequence[Any], keys: Array, schedule: Array) -> list[Any]:
    """Evaluate a closed jaxpr with `schedule[0]` for `keys[0]`, also in nested calls."""

    def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
        name = equation.primitive.name
        has_keys = any(operand is keys for operand in operands)
        if has_keys and name == "slice" and tuple(equation.params["limit_indices"]) == (1,):
            return bind(equation, [schedule])
        if has_keys and name == "unstack":  # `first, second = keys`, in newer versions of JAX
            return [schedule[0], keys[1]]
        if has_keys and (called := called_program(equation)) is not None:
            return _evaluate_with_schedule_key(called, operands, keys, schedule)
        return bind(equation, operands)

    return walk(program, arguments, rule)
