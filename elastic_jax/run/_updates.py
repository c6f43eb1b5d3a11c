"""Count an optimiser's updates in a run, to give its schedule the right length."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array, lax

from elastic_jax import base, devices, oracles
from elastic_jax._core import arguments, opt_states
from elastic_jax._core.opt_states import OfUpdates
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods.idle_training import find_counts, typical_count
from elastic_jax.base import Algorithm, Params, PyTree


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
    them, as in AdaSync. If the method restarts the schedule, the result is the number of
    updates between two restarts.

    Args:
        build: a function `build(optimizer=...)` that returns the algorithm, such as
            `partial(swarm_sgd.build, problem.oracle, num_workers=8)`.
        params: [...], a starting point.
        data: the data of one step.
        num_steps: the number of steps T >= 1.
        name: the name of the optimiser's argument in `build`, such as
            "outer_optimizer".

    """
    num_steps = arguments.integer("num_steps", num_steps, low=1, high=2**31 - 2)
    counter = optax.GradientTransformation(
        lambda _: _Counter(jnp.int32(0)), lambda updates, state, _: (updates, _Counter(state[0] + 1))
    )
    algorithm = arguments.function("build", build, f"of {name}")(**{name: optax.chain(optax.sgd(0.01), counter)})

    def simulate(params: Params, data: PyTree) -> tuple[list[Array], Array]:
        def step(state: PyTree, t: Array) -> tuple[PyTree, Array]:
            state, _ = algorithm.step(jax.random.key(t), state, data)
            return state, jnp.array([0, *map(jnp.max, find_counts(state, "_Counter"))]).max()

        state, largest = lax.scan(step, algorithm.init(jax.random.key(0), params), jnp.arange(num_steps))
        return find_counts(state, "_Counter"), largest

    counts, largest = jax.device_get(jit_fast_compile(simulate)(params, data))
    if counts:
        return max(1, typical_count(counts, num_steps)) if np.all(np.diff(largest) >= 0) else int(np.max(largest))
    bound = base.hyper_parameters(algorithm)  # the state keeps no optimiser
    return int(np.max(bound["local_steps"])) if bound.get("restarts_schedules") else num_steps


def steps_per_epoch(algorithm: Algorithm, params: Params, problem: base.Problem) -> float:
    """Return the number of steps in which all workers together use as many examples as the problem has."""
    sizes, batch_size = getattr(problem.data, "sizes", None), oracles.batch_size(problem.oracle)
    if sizes is None or batch_size is None:
        raise ValueError("epochs are known only for a problem with examples and a batch_size; count steps instead")
    bound = base.hyper_parameters(algorithm)
    num_slots = base.num_active(algorithm, params, problem.data)
    if bound.get("local_epochs"):  # its epochs end with a filled batch
        return float(bound["period"] * algorithm.num_workers / (num_slots * bound["local_epochs"]))
    is_waiting = isinstance(bound.get("local_steps"), tuple) and "period" in bound
    gradients = num_slots * (np.mean(bound["local_steps"]) / bound["period"] if is_waiting else 1)
    return float(np.sum(devices.gather(sizes)) / (batch_size * gradients))


def with_num_updates(
    build: Callable[..., Algorithm], params: Params, problem: base.Problem, num_steps: int | None
) -> Callable[..., Algorithm]:
    """Return a `build` that gives each `OfUpdates` its count; a placeholder if `num_steps` is None."""
    counts: dict[str, int] = {}  # a sweep builds again while it is traced, when nothing can be counted
    epochs: dict[str, float] = {}

    def with_placeholders(**bound: Any) -> Algorithm:
        return build(**{name: value.at() if isinstance(value, OfUpdates) else value for name, value in bound.items()})

    def resolve(name: str, bound: Mapping[str, Any], num_steps: int) -> Any:
        others = {other: bound[other] for other in sorted(bound) if other != name}
        key = repr((name, others))
        if key not in counts:
            optimizer_name = "optimizer" if name == "step_size" else name
            counts[key] = num_updates(
                partial(with_placeholders, **others), params, problem.data, num_steps=num_steps, name=optimizer_name
            )
        accumulated = 1 if name == "step_size" else opt_states.num_accumulated(bound[name].at(), params)
        count = max(1, counts[key] // accumulated)
        if not bound[name].takes_epoch:
            return bound[name].at(count)
        if key not in epochs:
            epochs[key] = steps_per_epoch(with_placeholders(**others), params, problem)
        return bound[name].at(count, max(1, int(epochs[key] * count / num_steps + 1e-9)))

    if num_steps is None:
        return with_placeholders
    return lambda **bound: build(
        **bound | {name: resolve(name, bound, num_steps) for name in bound if isinstance(bound[name], OfUpdates)}
    )
