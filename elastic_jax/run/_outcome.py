"""The end of a run: its final values, and warnings if it has not done what its method is for."""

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

MOSTLY = 0.5
"""Share of the entries in half precision above which a warning says that they have not moved."""


def final_metrics(program: Program) -> dict[str, Any]:
    """Return {name: measure} of the metrics that have a value after the last step."""
    return {name: measure for name, (measure, _) in program.metrics if isinstance(measure, metrics._OfModel)}


@partial(jax.jit, static_argnums=0)
def final_values(program: Program, state: PyTree, data: PyTree) -> dict[str, PyTree]:
    """Return these metrics at the model of one lane."""

    def of_one(state: PyTree) -> dict[str, PyTree]:
        params = stored.model(state, program.algorithm.global_params(state))
        unknown: Any = None
        moment = metrics.Moment(unknown, params, unknown, unknown, state, unknown, data)
        return {name: measure(moment) for name, measure in final_metrics(program).items()}

    values = (jax.vmap(of_one) if program.is_batched else of_one)(state)
    if program.mesh is None:
        return values
    return jax.lax.with_sharding_constraint(values, NamedSharding(program.mesh, PartitionSpec()))


def shortfalls(algorithm: Algorithm, start: Params, num_steps: int) -> Iterator[str]:
    """Yield what the arguments of a method keep it from doing in a run of this length."""
    given = base.hyper_parameters(algorithm)
    period = _integer(given, "period")
    warmup = _integer(given, "warmup_steps")
    usual = period * (_integer(given, "global_period") or 1) // (_integer(given, "num_fragments") or 1)
    first = _integer(given, "first_exchange") or _integer(given, "first_averaging") or usual
    if num_steps <= warmup:
        yield f"the run never leaves its warm-up: num_steps = {num_steps}, and warmup_steps = {warmup}"
    elif num_steps < first:
        yield f"the run never completes a period: num_steps = {num_steps}, and the first one ends with step {first}"

    lifetime = num_steps
    cause = f"num_steps = {num_steps}"
    if "reset" in (given.get("opt_states_at_joining"), given.get("opt_states_at_averaging")) and period:
        longest = max(_integer(given, "period", max), first)
        lifetime, cause = min((lifetime, cause), (longest, f"it is reset after each period of {longest} steps"))
    elif "schedule" in given and "local_steps" in given:  # each job has a new optimiser
        lifetime = _integer(given, "local_steps", max)
        cause = f"it is reset after local_steps = {lifetime}"
    if isinstance(optimizer := given.get("optimizer"), optax.GradientTransformation) and given.get("step_size") is None:
        needed = opt_states.num_accumulated(optimizer, start)
        if lifetime < needed:
            yield f"the run never applies an update: optax.MultiSteps needs {needed} gradients, but {cause}"


def _integer(given: Mapping[str, Any], name: str, choose: Any = min) -> int:
    """Return an argument that is an integer, or one for each worker; 0 if it is anything else."""
    values = value if type(value := given.get(name)) is tuple else (value,)
    return int(choose(values)) if {type(each) for each in values} == {int} else 0


def doubts(algorithm: Algorithm, starts: Sequence[Params], result: Result, *, may_diverge: bool) -> Iterator[str]:
    """Yield what is wrong with the last parameters; without `starts`, only that they are not finite."""
    if result.divergence is None and not may_diverge and not _is_finite(result):
        yield f"the parameters are not finite after step {result.num_steps - 1}; a smaller step size may help"
    elif result.divergence is None and starts:
        yield from _standstills(algorithm, starts, result)


def _standstills(algorithm: Algorithm, starts: Sequence[Params], result: Result) -> Iterator[str]:
    """Yield a warning if a server's model has not moved, or most of a model in half precision; frozen leaves aside."""
    model = stored.model(result.state, result.params)
    optimizer = base.hyper_parameters(algorithm).get("optimizer")
    start = starts[0]
    axis = int(result.seed_strategy is not None)
    if jax.tree.map(lambda leaf: leaf.shape[axis:], model) != jax.tree.map(jnp.shape, start):
        return  # a user's `init` may take anything
    pairs = list(zip(jax.tree.leaves(start), jax.tree.leaves(model), strict=True))
    if any(getattr(old, "committed", False) and old.devices() != new.devices() for old, new in pairs):
        return  # one program cannot read both
    if starts[1:]:
        pairs = [(old, new[0]) for old, new in pairs]
    narrow = [place for place, (_, new) in enumerate(pairs) if new.dtype.itemsize < 4]
    if narrow and isinstance(optimizer, optax.GradientTransformation):
        are_frozen = opt_states.fixed(optimizer, start).updates
        narrow = [place for place in narrow if not are_frozen[place]]
    whose = "the model" if model is result.params else "the server's model"
    if narrow and (share := 1 - _share(_has_moved, [pairs[place] for place in narrow])) > MOSTLY:
        yield (
            f"the run never moved most of {whose}: {share:.0%} of its {pairs[narrow[0]][1].dtype} entries are "
            "unchanged, as when small steps round away; keep the parameters in float32"
        )
    elif model is not result.params and not _share(_has_moved, pairs):
        yield f"the run never changed {whose}, so the final values are those of the start"


def _is_finite(result: Result) -> bool:
    """Return whether x and the server's model are finite."""
    leaves = jax.tree.leaves((result.params, stored.model(result.state, result.params)))
    return not _share(_is_lost, [(leaf,) for leaf in leaves])


def _has_moved(xp: Any, old: Any, new: Any) -> Any:
    return xp.broadcast_to(old.astype(new.dtype), new.shape) != new


def _is_lost(xp: Any, leaf: Any) -> Any:
    return ~xp.isfinite(leaf)


def _share(test: Callable[..., Any], leaves: Sequence[tuple[Any, ...]]) -> float:
    """Return the share of entries that pass `test(numpy, *leaves)`; small arrays on a CPU do not need a program."""
    numbers = arrays.in_memory(leaves)
    count = _count_on_device(test, leaves) if numbers is None else sum(test(np, *each).sum() for each in numbers)
    return float(count) / max(1, sum(each[-1].size for each in leaves))


@partial(jax.jit, static_argnums=0)
def _count_on_device(test: Callable[..., Any], leaves: Sequence[tuple[Any, ...]]) -> Any:
    return sum(jnp.sum(test(jnp, *each), dtype=jnp.float32) for each in leaves)
