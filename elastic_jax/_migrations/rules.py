"""Runs that began before a variant or a default was corrected.

A variant declares `CORRECTED = {argument: value that gives the old rule}`. A record
without the argument is that of a run with this value. No call is ever changed to match
such a record.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any

import jax
from jax import Array

from elastic_jax import base
from elastic_jax._core import descriptions
from elastic_jax._io import assignments
from elastic_jax._methods import layers
from elastic_jax.base import Algorithm, Params
from elastic_jax.run._storage import changes

OLD_RULES = "old_rules"
"""Entry in which versions up to 0.6.0 list the old values with which they have resumed a run."""
CHANGED_DEFAULTS = ("own_optimizers", "balanced", "pure_half_precision", "worker_weights", "leaf_order")
"""Arguments that a call has to name to get what a stored run got by default."""


def begun_with(run: Mapping[str, Any], corrected: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a variant's `CORRECTED` that hold for a stored run without its asking."""
    asked = {*run.get("arguments", {}), *run.get("asked", {}).get("arguments", {})} - {*run.get(OLD_RULES, {})}
    return {name: value for name, value in corrected.items() if name not in asked}


def with_effective_balancing(run: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a record in which a swarm is balanced only if that changes its steps, as today's records say."""
    asked = run.get("asked", {}).get("arguments", {})
    if asked.get("balanced") is not True or run.get("arguments", {}).get("step_weights", ()) is not None:
        return run
    return {**run, "asked": {**run["asked"], "arguments": {**asked, "balanced": False}}}


def has_guessed_order(run: Mapping[str, Any], algorithm: Algorithm, params: Params, data: Any) -> bool:
    """Return whether a stored run asked for the forward order, but got that of the names, which the call names."""
    stored = {**run.get("arguments", {}), **run.get("asked", {}).get("arguments", {})}
    if stored.get("leaf_order") != "forward" or {**algorithm.asked, **algorithm.arguments}.get("leaf_order") != "names":
        return False
    forward = with_values(algorithm, {"leaf_order": "forward"})
    key = jax.random.key(0)
    try:
        jax.eval_shape(lambda params, data: forward.step(key, forward.init(key, params), data), params, data)
    except ValueError as error:
        return layers.GUESSED in str(error)
    return False


def has_no_intercept(run: Mapping[str, Any]) -> bool:
    """Return whether a command began on a prepared table without an intercept, and without asking for that."""
    flags = run.get("config") or {}
    is_chosen = any(assignments.split(text)[0] == "intercept" for text in flags.get("problem_set", ()))
    return bool(flags.get("prepare")) and not is_chosen and not has_intercept(run)


def has_intercept(run: Mapping[str, Any]) -> bool:
    """Return whether the problem of a command has an intercept."""
    # Every command measures the objective, whereas a variant may hide the call that made its oracle.
    return bool(run.get("asked", {}).get("measures", {}).get("objective", {}).get("problem", {}).get("intercept"))


def with_values(algorithm: Algorithm, values: Mapping[str, Any]) -> Algorithm:
    """Return the algorithm with these arguments, wherever its functions have them bound."""
    if not values or not isinstance(algorithm.step, partial):
        return algorithm
    if values.get("balanced") is False:  # a swarm binds the weights that follow from it
        values = {**values, "step_weights": None}
    functions = (algorithm.init, algorithm.step, algorithm.consistency_bound)
    memo = dict[int, Any]()
    init, step, bound = (_rebind(function, values, memo) for function in functions)
    changed = algorithm._replace(init=init, step=step, consistency_bound=bound)
    return changed._replace(
        arguments=descriptions.Arguments(base.hyper_parameters(changed)),
        asked=descriptions.Arguments({name: values.get(name, old) for name, old in algorithm.asked.items()}),
    )


def _rebind(function: Any, values: Mapping[str, Any], memo: dict[int, Any]) -> Any:
    """Rebind these arguments in a `partial`, and in the functions bound to it.

    Any other value is returned unchanged. `memo` has the results by the id of
    `function`. An object that several functions share stays one object, because
    `base.hyper_parameters` would take a different object for a change by the user.
    """
    if not isinstance(function, partial):
        return function
    old = {name: value for name, value in function.keywords.items() if name != "oracle"}  # which is the user's
    new = {name: values[name] if name in values else _rebind(value, values, memo) for name, value in old.items()}
    is_same = all(new[name] is old[name] for name in old)
    rebound = function if is_same else partial(function.func, *function.args, **{**function.keywords, **new})
    return memo.setdefault(id(function), rebound)


def that_matter(old_values: Mapping[str, Any], algorithm: Algorithm, params: Params, data: Any) -> dict[str, Any]:
    """Return the old values that would give the algorithm another program."""
    bound = base.hyper_parameters(algorithm) | dict(algorithm.asked)
    return {
        name: value
        for name, value in old_values.items()
        if bound.get(name, value) != value
        and not _have_same_program(algorithm, with_values(algorithm, {name: value}), params, data)
    }


def _have_same_program(one: Algorithm, other: Algorithm, params: Params, data: Any) -> bool:
    def first_step(algorithm: Algorithm, key: Array, params: Params, data: Any) -> Any:
        return algorithm.step(key, algorithm.init(key, params), data)

    if one is other:  # its step is wrapped, so the old value cannot be tried
        return False
    key = jax.random.key(0)
    return (
        len({changes.operations_checksum(partial(first_step, each), key, params, data) for each in (one, other)}) == 1
    )
