"""Count an optimiser's updates in a run, and warn of schedules that do not fit."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array, lax

from elastic_jax import base, devices
from elastic_jax._core import arguments, closures
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods import stored
from elastic_jax.base import Algorithm, Params, PyTree

NEGLIGIBLE = 5e-4
"""Fraction of the largest step size below which a run counts as standing still.

A step size that was divided by 10 three times stays above this fraction.
"""
RESTARTS = "{} resets its {}, so a schedule restarts again and again, instead of spanning the run"


class _Counter(NamedTuple):
    num_updates: Array


def num_updates(
    build: Callable[..., Algorithm], params: Params, data: PyTree = (), *, num_steps: int, name: str = "optimizer"
) -> int:
    """Return how many updates a method's optimiser is expected to count in a run.

    Use the result as the length of the optimiser's schedule. It is T for most methods,
    the mean over workers if each worker counts its own steps, and the number of rounds
    for an outer optimiser.

    The function simulates one run. It computes gradients only if the count depends on
    them, as in AdaSync.

    Args:
        build: a function `build(optimizer=...)` that returns the algorithm, such as
            `partial(swarm_sgd.build, problem.oracle, num_workers=8)`.
        params: [...], a starting point.
        data: the data of one step.
        num_steps: the number of steps T >= 1.
        name: the name of the optimiser's argument in `build`, such as
            "outer_optimizer".

    Warns:
        UserWarning: the method restarts the schedule. The result is then the number
            of updates between two restarts.
    """
    num_steps = arguments.integer("num_steps", num_steps, low=1, high=2**31 - 2)
    counter = optax.GradientTransformation(
        lambda _: _Counter(jnp.int32(0)), lambda updates, state, _: (updates, _Counter(state[0] + 1))
    )
    algorithm = arguments.function("build", build, f"of {name}")(**{name: optax.chain(optax.sgd(0.01), counter)})

    def simulate(params: Params, data: PyTree) -> tuple[list[Array], Array]:
        def step(state: PyTree, t: Array) -> tuple[PyTree, Array]:
            state, _ = algorithm.step(jax.random.key(t), state, data)
            return state, jnp.array([0, *map(jnp.max, _find_counts(state, "_Counter"))]).max()

        state, largest = lax.scan(step, algorithm.init(jax.random.key(0), params), jnp.arange(num_steps))
        return _find_counts(state, "_Counter"), largest

    counts, largest = jax.device_get(jit_fast_compile(simulate)(params, data))
    if counts and np.all(np.diff(largest) >= 0):
        return max(1, _typical_count(counts, num_steps))
    warnings.warn(RESTARTS.format(algorithm.name, name), stacklevel=2)
    return int(np.max(largest if counts else base.hyper_parameters(algorithm).get("local_steps", 1)))


def _find_counts(state: PyTree, *kinds: str) -> list[Array]:
    """Return the counts in the optimiser states of these types."""
    nodes = jax.tree.leaves(state, is_leaf=lambda node: type(node).__name__ in kinds)
    return [node[0] for node in nodes if isinstance(node, tuple)]


def _typical_count(counts: list[Any], num_steps: int) -> int:
    """Return the mean count, or T if any count has reached T.

    Absent workers catch up when they return.
    """
    numbers = np.concatenate([np.ravel(count) for count in counts])
    return num_steps if numbers.max() == num_steps else round(numbers.mean())


def schedule_warnings(algorithm: Algorithm, state: PyTree, num_steps: int) -> Iterator[str]:
    """Yield a warning for each schedule that restarted, or ended before the run did.

    `state` is the last state of the run.
    """
    build_arguments = base.hyper_parameters(algorithm)
    state = stored.unwrap_sweep_state(state)
    names = [name for name, value in build_arguments.items() if isinstance(value, optax.GradientTransformation)]
    fields = state._asdict() if hasattr(state, "_asdict") else {"": state}
    # `outer_opt_state` belongs to `outer_optimizer`, and a field without such a prefix to `optimizer`
    owners = {field: field.partition("_")[0] + "_optimizer" for field in fields}

    for name in names:
        opt_states = [
            fields[field] for field, owner in owners.items() if name == (owner if owner in names else "optimizer")
        ]
        counts = _find_counts(opt_states, "ScaleByScheduleState", "WrappedScheduleState")
        for schedule in closures.schedules(build_arguments[name]) if opt_states else ():
            length = _typical_count(devices.gather(counts), num_steps) if counts else num_steps
            sampled_counts = np.unique(np.linspace(0, max(0, length - 1), 200).astype(np.int32))
            with jax.numpy_dtype_promotion("standard"):
                step_sizes = np.abs(jit_fast_compile(partial(lax.map, schedule))(sampled_counts))
            has_ended = np.logical_and.accumulate(step_sizes[::-1] == step_sizes[-1])
            if not counts and not has_ended.all():
                yield RESTARTS.format(algorithm.name, name)
            elif has_ended.sum() > 1 and step_sizes[-1].max() < NEGLIGIBLE * step_sizes.max():
                yield (
                    f"{algorithm.name} stood still in the last {has_ended.mean():.0%} of its {length} updates, since "
                    f"the schedule of its {name} had ended. Give that the length num_updates in --set and --over, or "
                    "run.num_updates(...) in Python"
                )
