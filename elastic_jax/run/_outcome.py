"""The final values of a run, and warnings if it has not done what its method is for."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec

from elastic_jax import base, metrics
from elastic_jax._core import arrays, opt_states
from elastic_jax._methods import stored
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.run._program import Program
from elastic_jax.run._results import Result

MAX_UNMOVED_FRACTION = 0.5
"""Largest share of half-precision entries that may stay unchanged without a warning."""


def final_metrics(program: Program) -> dict[str, Any]:
    """Return {name: measure} of the metrics that have a value after the last step."""
    return {name: measure for name, (measure, _) in program.metrics if isinstance(measure, metrics._OfModel)}


@partial(jax.jit, static_argnums=0)
def final_values(program: Program, state: PyTree, data: PyTree) -> dict[str, PyTree]:
    """Return the values of the `final_metrics` at the model of one lane."""

    def measure_seed(state: PyTree) -> dict[str, PyTree]:
        params = stored.model(state, program.algorithm.global_params(state))
        unknown: Any = None
        moment = metrics.Moment(unknown, params, unknown, unknown, state, unknown, data, algorithm=program.algorithm)
        return {name: measure(moment) for name, measure in final_metrics(program).items()}

    values = (jax.vmap(measure_seed) if program.is_batched else measure_seed)(state)
    if program.mesh is None:
        return values
    return jax.lax.with_sharding_constraint(values, NamedSharding(program.mesh, PartitionSpec()))


def short_run_warnings(algorithm: Algorithm, start: Params, num_steps: int) -> Iterator[str]:
    """Yield warnings if the run is too short for the method's arguments."""
    arguments = base.hyper_parameters(algorithm)
    period = _integer_argument(arguments, "period")
    warmup = _integer_argument(arguments, "warmup_steps")
    regular_length = (
        period
        * (_integer_argument(arguments, "global_period") or 1)
        // (_integer_argument(arguments, "num_fragments") or 1)
    )
    first_end = (
        _integer_argument(arguments, "first_exchange")
        or _integer_argument(arguments, "first_averaging")
        or regular_length
    )
    if num_steps <= warmup:
        yield f"the run never leaves its warm-up: num_steps = {num_steps}, and warmup_steps = {warmup}"
    elif num_steps < first_end:
        yield f"the run never completes a period: num_steps = {num_steps}, and the first one ends with step {first_end}"

    lifetime = num_steps
    cause = f"num_steps = {num_steps}"
    if "reset" in (arguments.get("opt_states_at_joining"), arguments.get("opt_states_at_averaging")) and period:
        longest = max(_integer_argument(arguments, "period", max), first_end)
        lifetime, cause = min((lifetime, cause), (longest, f"it is reset after each period of {longest} steps"))
    elif "schedule" in arguments and "local_steps" in arguments:  # each job has a new optimiser
        lifetime = _integer_argument(arguments, "local_steps", max)
        cause = f"it is reset after local_steps = {lifetime}"

    optimizer = arguments.get("optimizer")
    if isinstance(optimizer, optax.GradientTransformation) and arguments.get("step_size") is None:
        needed = opt_states.num_accumulated(optimizer, start)
        if lifetime < needed:
            yield f"the run never applies an update: optax.MultiSteps needs {needed} gradients, but {cause}"


def _integer_argument(arguments: Mapping[str, Any], name: str, choose: Any = min) -> int:
    """Return an integer argument, or 0 if the argument is anything else.

    If each worker has its own value, `choose` picks one.
    """
    value = arguments.get(name)
    values = value if type(value) is tuple else (value,)
    return int(choose(values)) if {type(item) for item in values} == {int} else 0


def final_params_warnings(
    algorithm: Algorithm, starts: Sequence[Params], result: Result, *, may_diverge: bool
) -> Iterator[str]:
    """Yield warnings about the last parameters.

    Without `starts`, the only check is that the parameters are finite.
    """
    if result.divergence is not None:
        return
    if not may_diverge and not _is_finite(result):
        yield f"the parameters are not finite after step {result.num_steps - 1}; a smaller step size may help"
    elif starts:
        yield from _unmoved_model_warnings(algorithm, starts, result)


def _unmoved_model_warnings(algorithm: Algorithm, starts: Sequence[Params], result: Result) -> Iterator[str]:
    """Yield a warning if a server's model, or most of a half-precision one, is unmoved.

    Frozen leaves do not count towards the half-precision entries.
    """
    model = stored.model(result.state, result.params)
    optimizer = base.hyper_parameters(algorithm).get("optimizer")
    start = starts[0]
    num_seed_axes = int(result.seed_strategy is not None)
    if jax.tree.map(lambda leaf: leaf.shape[num_seed_axes:], model) != jax.tree.map(jnp.shape, start):
        return  # a user's `init` may take anything
    pairs = list(zip(jax.tree.leaves(start), jax.tree.leaves(model), strict=True))
    if any(getattr(old, "committed", False) and old.devices() != new.devices() for old, new in pairs):
        return  # one program cannot read both
    if starts[1:]:
        pairs = [(old, new[0]) for old, new in pairs]

    half_precision = [index for index, (_, new) in enumerate(pairs) if new.dtype.itemsize < 4]
    if half_precision and isinstance(optimizer, optax.GradientTransformation):
        are_frozen = opt_states.find_fixed_leaves(optimizer, start).updates
        half_precision = [index for index in half_precision if not are_frozen[index]]

    subject = "the model" if model is result.params else "the server's model"
    unmoved = 1 - _fraction_of_entries(_has_moved, [pairs[index] for index in half_precision]) if half_precision else 0
    if unmoved > MAX_UNMOVED_FRACTION:
        yield (
            f"the run never moved most of {subject}: {unmoved:.0%} of its {pairs[half_precision[0]][1].dtype} entries "
            "are unchanged, as when small steps round away; keep the parameters in float32"
        )
    elif model is not result.params and not _fraction_of_entries(_has_moved, pairs):
        yield f"the run never changed {subject}, so the final values are those of the start"


def _is_finite(result: Result) -> bool:
    """Return whether x and the server's model are finite."""
    leaves = jax.tree.leaves((result.params, stored.model(result.state, result.params)))
    return not _fraction_of_entries(_is_non_finite, [(leaf,) for leaf in leaves])


def _has_moved(xp: Any, old: Any, new: Any) -> Any:
    return xp.broadcast_to(old.astype(new.dtype), new.shape) != new


def _is_non_finite(xp: Any, leaf: Any) -> Any:
    return ~xp.isfinite(leaf)


def _fraction_of_entries(test: Callable[..., Any], leaves: Sequence[tuple[Any, ...]]) -> float:
    """Return the share of entries that pass `test(numpy, *leaves)`.

    Small arrays on a CPU are tested without compiling a program.
    """
    host_leaves = arrays.as_numpy_if_small(leaves)
    if host_leaves is None:
        count = _count_on_device(test, leaves)
    else:
        count = sum(test(np, *operands).sum() for operands in host_leaves)
    return float(count) / max(1, sum(operands[-1].size for operands in leaves))


@partial(jax.jit, static_argnums=0)
def _count_on_device(test: Callable[..., Any], leaves: Sequence[tuple[Any, ...]]) -> Any:
    return sum(jnp.sum(test(jnp, *operands), dtype=jnp.float32) for operands in leaves)
