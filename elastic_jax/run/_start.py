"""The values that metrics carry and see, which the reference and the engine share."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import base
from elastic_jax._core import arguments, pytrees
from elastic_jax._methods.stored import Swept
from elastic_jax.base import Algorithm, Info, Params, PyTree
from elastic_jax.metrics import Metric, Moment, Running, Total


def is_function(value: object) -> bool:
    """Return whether a value is a function.

    A callable tree, such as an Equinox model, does not count.
    """
    return callable(value) and jax.tree_util.all_leaves([value])


def moment_of(
    algorithm: Algorithm, t: Array, data: PyTree, key: Array, state: PyTree, new_state: PyTree, info: Info
) -> Moment:
    """Return the `Moment` of step t; in a sweep, with the algorithm of its point."""
    params = algorithm.global_params(state)
    new_params = algorithm.global_params(new_state)
    if isinstance(state, Swept) and algorithm.variant is not None:
        algorithm = base.hyper_parameters(algorithm)["build"](**state.point)
    return Moment(t, params, new_params, info, state, new_state, data, key, algorithm)


def is_carried(metric: Metric) -> bool:
    """Return whether a metric carries a value from step to step, besides a sum."""
    return isinstance(metric.measure, Running) or (
        isinstance(metric.measure, Total) and metric.measure.start is not None
    )


def start_of(metric: Metric, algorithm: Algorithm | None = None, params: Params = None) -> PyTree:
    """Return the result of a metric's `start`.

    Args:
        metric: a metric that carries a value.
        algorithm: the algorithm of the run.
        params: [...], the parameters. Only their shapes matter.
    """
    start: Callable[..., PyTree] | None = cast(Running | Total, metric.measure).start
    assert start is not None
    num_arguments = 1 if isinstance(metric.measure, Total) else arguments.num_positional(start)
    start_arguments = (algorithm, pytrees.zeros(params))[:num_arguments]
    return jax.tree.map(jnp.asarray, arguments.arrays("start()", start(*start_arguments)))


def init_metric_carry(metric: Metric, algorithm: Algorithm, state: PyTree) -> PyTree:
    """Return the value that a metric carries into step 0 of a run with this first state."""
    value = start_of(metric, algorithm, jax.eval_shape(algorithm.global_params, state))
    begun = getattr(metric, "begun", None)  # the live checks note what the first state holds
    return begun(value, state) if begun else value
