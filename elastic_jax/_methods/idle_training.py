"""Warnings that training has stood still, for `run.run` and `as_optax` alike.

The run may be too short for its method, its optimiser may never apply an update or keep
skipping, its schedule may have ended, or its updates may round away.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache, partial
from typing import Any

import jax
import numpy as np
import optax
from jax import Array, lax

from elastic_jax import base, devices
from elastic_jax._core import closures, opt_states, skips
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods import stored
from elastic_jax.base import Algorithm, Params, PyTree

MAX_UNMOVED_FRACTION = 0.5
"""Largest share of half-precision entries that may stay unchanged without a warning."""
NEGLIGIBLE = 5e-4
"""Fraction of the largest step size below which a run counts as standing still.

A step size that was divided by 10 three times stays above this fraction.
"""
MANY_SKIPS = 10
"""Number of skipped gradients from which a run that ends on one gets a warning."""


def short_run_warnings(algorithm: Algorithm, start: Params, num_steps: int) -> Iterator[str]:
    """Yield warnings if the run is too short for the method's arguments."""
    arguments = base.hyper_parameters(algorithm)
    warmup = _integer_argument(arguments, "warmup_steps")
    first_end = _first_round(arguments)
    if num_steps <= warmup:
        yield f"the run never leaves its warm-up: num_steps = {num_steps}, and warmup_steps = {warmup}"
    elif num_steps < first_end:
        yield f"the run never completes a period: num_steps = {num_steps}, and the first one ends with step {first_end}"
    elif num_steps < (needed := _num_accumulated(arguments, start)):
        yield f"the run never applies an update: optax.MultiSteps needs {needed} gradients, but num_steps = {num_steps}"


def refuse_lost_accumulation(algorithm: Algorithm, start: Params) -> None:
    """Raise a `ValueError` if the method resets `optax.MultiSteps` between two of its updates."""
    arguments = base.hyper_parameters(algorithm)
    names = []
    if "reset" in (arguments.get("opt_states_at_joining"), arguments.get("opt_states_at_averaging")):
        names = ["period", "local_steps", "first_exchange"]
    elif "schedule" in arguments:  # each job has a new optimiser
        names = ["local_steps"]
    lengths = {name: _integers(arguments, name) for name in names}
    needed = _num_accumulated(arguments, start) if any(lengths.values()) else 1
    for name, values in lengths.items():
        if any(value % needed for value in values):
            raise ValueError(
                f"{name} = {arguments[name]}, after which {algorithm.name} resets its optimiser and drops what "
                f"optax.MultiSteps has collected; it must be a multiple of the {needed} gradients of an update"
            )


def _num_accumulated(arguments: Mapping[str, Any], start: Params) -> int:
    optimizer = arguments.get("optimizer")
    is_given = isinstance(optimizer, optax.GradientTransformation) and arguments.get("step_size") is None
    return opt_states.num_accumulated(arguments["optimizer"], start) if is_given else 1


def _first_round(arguments: Mapping[str, Any]) -> int:
    """Return the number of steps before the first exchange; 0 if the method has no period."""
    regular_length = (
        _integer_argument(arguments, "period")
        * (_integer_argument(arguments, "global_period") or 1)
        // (_integer_argument(arguments, "num_fragments") or 1)
    )
    return (
        _integer_argument(arguments, "first_exchange")
        or _integer_argument(arguments, "first_averaging")
        or regular_length
    )


def _integer_argument(arguments: Mapping[str, Any], name: str) -> int:
    """Return an integer argument, the smallest if each worker has its own, or else 0."""
    return min(_integers(arguments, name), default=0)


def _integers(arguments: Mapping[str, Any], name: str) -> tuple[int, ...]:
    value = arguments.get(name)
    values: Any = value if type(value) is tuple else (value,)
    return values if {type(item) for item in values} == {int} else ()


def skip_warnings(state: PyTree, num_steps: int) -> Iterator[str]:
    """Yield a warning if the optimiser has skipped its last gradient, and many before.

    A run that diverges behind such an optimiser keeps finite parameters.
    """
    if num_steps < MANY_SKIPS or not skips.can_skip(state) or not skips.is_skipping(state):
        return
    totals = devices.gather(opt_states.leaves_in(state, "total_notfinite"))  # `MultiSteps` does not count
    if not totals or max(total.max() for total in totals) >= MANY_SKIPS:
        yield (
            "the optimiser skipped its last gradient, as it does if one is not finite. Unless that was a single "
            "overflow, training has stood still; a smaller step size or loss scale may help"
        )


def rounding_warnings(
    algorithm: Algorithm, model: Params, fraction_moved: Callable[[list[int]], float], *, is_served: bool
) -> Iterator[str]:
    """Yield a warning if most trained half-precision entries are those of the start.

    Args:
        algorithm: the algorithm of the run.
        model: [...], the parameters. Only their shapes and dtypes matter.
        fraction_moved: returns the share of entries that have changed in the leaves
            with the given indices.
        is_served: whether the model is a server's, and not x.
    """
    leaves = jax.tree.leaves(model)
    narrow = [index for index, leaf in enumerate(leaves) if leaf.dtype.itemsize < 4 and leaf.size]
    optimizer = base.hyper_parameters(algorithm).get("optimizer")
    if narrow and isinstance(optimizer, optax.GradientTransformation):
        are_frozen = opt_states.find_fixed_leaves(optimizer, model).updates
        narrow = [index for index in narrow if not are_frozen[index]]

    if narrow and (unmoved := 1 - fraction_moved(narrow)) > MAX_UNMOVED_FRACTION:
        subject = "the server's model" if is_served else "the model"
        yield (
            f"the run never moved most of {subject}: {unmoved:.0%} of its {leaves[narrow[0]].dtype} entries are "
            "unchanged, as when small steps round away; keep the parameters in float32"
        )


def find_counts(state: PyTree, *kinds: str) -> list[Array]:
    """Return the counts in the optimiser states of these types."""
    nodes = jax.tree.leaves(state, is_leaf=lambda node: type(node).__name__ in kinds)
    return [node[0] for node in nodes if isinstance(node, tuple)]


def typical_count(counts: list[Any], num_steps: int) -> int:
    """Return the mean count, or T if any count has reached T.

    Absent workers catch up when they return.
    """
    numbers = np.concatenate([np.ravel(count) for count in counts])
    return num_steps if numbers.max() == num_steps else round(numbers.mean())


def schedule_warnings(algorithm: Algorithm, state: PyTree, num_steps: int) -> Iterator[str]:
    """Yield a warning for each schedule that ended before the run did.

    `state` is the last state of the run.
    """
    build_arguments = base.hyper_parameters(algorithm)
    is_restarted = build_arguments.get("restarts_schedules")
    state = stored.unwrap_sweep_state(state)
    names = [name for name, value in build_arguments.items() if isinstance(value, optax.GradientTransformation)]
    fields = state._asdict() if hasattr(state, "_asdict") else {"": state}
    # `outer_opt_state` belongs to `outer_optimizer`, and a field without such a prefix to `optimizer`
    owners = {field: field.partition("_")[0] + "_optimizer" for field in fields}

    for name in names:
        opt_states = [
            fields[field] for field, owner in owners.items() if name == (owner if owner in names else "optimizer")
        ]
        counts = find_counts(opt_states, "ScaleByScheduleState", "WrappedScheduleState")
        for schedule in closures.schedules(build_arguments[name]) if opt_states and not is_restarted else ():
            length = typical_count(devices.gather(counts), num_steps) if counts else num_steps
            step_sizes = _sample_schedule(schedule, length)
            has_ended = np.logical_and.accumulate(step_sizes[::-1] == step_sizes[-1])
            if has_ended.sum() > 1 and step_sizes[-1].max() < NEGLIGIBLE * step_sizes.max():
                yield (
                    f"{algorithm.name} stood still in the last {has_ended.mean():.0%} of its {length} updates, since "
                    f"the schedule of its {name} had ended. Give that the length num_updates in --set and --over, or "
                    "run.num_updates(...) in Python"
                )


def _sample_schedule(schedule: Callable[..., Any], length: int) -> np.ndarray:
    """Return the magnitudes of a schedule at up to 200 different counts below `length`."""
    counts = np.linspace(0, max(0, length - 1), 200).astype(np.int32)
    with jax.numpy_dtype_promotion("standard"):
        step_sizes = np.abs(_compile_schedule(_Same(schedule))(counts))
    return np.asarray(step_sizes[np.unique(counts, return_index=True)[1]])


class _Same:
    """A schedule as the key of a cache, even if it is not hashable."""

    def __init__(self, schedule: Callable[..., Any]) -> None:
        self.schedule = schedule

    def __hash__(self) -> int:
        return id(self.schedule)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and other.schedule is self.schedule


@lru_cache(maxsize=16)  # a user's loop may ask in every step
def _compile_schedule(key: _Same) -> Callable[..., Any]:
    return jit_fast_compile(partial(lax.map, key.schedule))
