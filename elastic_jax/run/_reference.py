"""The definition of a run: a plain scan over `algorithm.step`, with its metrics.

`run.run` gives the same states and measurements, to rounding. With `engine=False`, its
loop takes this `step`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import _engine, base
from elastic_jax._methods import master_weights
from elastic_jax._methods.start import first_state, init_key
from elastic_jax.base import Algorithm, Info, Params, PyTree
from elastic_jax.metrics import Metric, Moment, Running, Total
from elastic_jax.run._start import init_metric_carry, is_carried, moment_of

Metrics = Mapping[str, Metric]
Carry = tuple[PyTree, dict[str, PyTree]]
"""The state of the algorithm, and {metric: what it carries from step to step}."""


def run(
    algorithm: Algorithm, params: Params, data: Callable[[Array], PyTree], num_steps: int, key: Array, metrics: Metrics
) -> tuple[PyTree, dict[str, tuple[np.ndarray, PyTree]]]:
    """Return one seed's last state and {metric: (steps, values)}.

    Step t gets the data `data(t)`.
    """

    def advance(carry: Carry, t: Array) -> tuple[Carry, dict[str, PyTree]]:
        return step(algorithm, metrics, t, num_steps - 1, key, carry, data(t))[:2]

    with _engine.switched(False):
        state = first_state(algorithm, key, init_key(key), params)
        carried = {
            name: init_metric_carry(metric, algorithm, state) for name, metric in metrics.items() if is_carried(metric)
        }
        (state, _), values = lax.scan(advance, (state, carried), jnp.arange(num_steps, dtype=jnp.int32))

    history = {}
    for name, (measure, every) in metrics.items():
        steps = np.union1d(np.arange(0, num_steps, every), [num_steps - 1])
        rows = np.cumsum(np.asarray(values[name], np.float64)) if isinstance(measure, Total) else values[name]
        history[name] = steps, jax.tree.map(lambda leaf, steps=steps: np.asarray(leaf)[steps], rows)
    return state, history


def step(
    algorithm: Algorithm, metrics: Metrics, t: Array, last: Array | int, key: Array, carry: Carry, data: PyTree
) -> tuple[Carry, dict[str, PyTree], Info]:
    """Take step t, and return the new carry, {metric: value} and the step's `Info`.

    The value of a `Total` is what the step adds to the sum.
    """
    state, carried = carry
    key = base.step_key(key, t)
    new_state, info = algorithm.step(key, state, data)
    moment = moment_of(algorithm, t, data, key, state, new_state, info)

    carried = dict(carried)
    values = {}
    with master_weights.of_model(algorithm):
        for name, (measure, every) in metrics.items():
            if isinstance(measure, Running):
                carried[name] = measure.update(carried[name], moment._replace(is_last=t == last))
                values[name] = carried[name] if measure.read is None else measure.read(carried[name])
            elif isinstance(measure, Total) and measure.start is not None:
                carried[name], added = measure.per_step(carried[name], moment._replace(is_last=t == last))
                values[name] = jnp.sum(added)
            elif isinstance(measure, Total):
                values[name] = jnp.sum(measure.per_step(moment))
            else:
                values[name] = _measure_if_due((t % every == 0) | (t == last), measure, moment)
    return (new_state, carried), jax.tree.map(jnp.asarray, values), info


def _measure_if_due(is_due: Array, measure: Callable[[Moment], PyTree], moment: Moment) -> Any:
    zeros = jax.tree.map(jnp.zeros_like, jax.eval_shape(lambda: measure(moment)))
    return lax.cond(is_due, lambda: measure(moment), lambda: zeros)
