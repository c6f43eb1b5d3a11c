"""The weights p_i in Σ_i p_i f_i, the function that a method minimises."""

from collections.abc import Mapping
from types import ModuleType
from typing import Any

import jax
import numpy as np

from elastic_jax import base
from elastic_jax._core import descriptions, products, pytrees
from elastic_jax._methods import declarations
from elastic_jax.routes._following import call_with

METRIC = "weighted_objective"
NO_RANKING = "so they minimise different functions, and their objectives give no ranking; compare their test values"
TOLERANCE = 0.01
"""Total variation distance up to which two weightings count as the same.

The shards of an even split differ by one example, which should not count as a different
objective.
"""


def declared_weights(module: ModuleType | None, arguments: Mapping[str, Any]) -> np.ndarray | None:
    """Return float64[n] with sum 1, by a variant's `objective_weights`; None without it."""
    if (declaration := declarations.read(module).objective_weights) is None:
        return None
    weights = np.array(call_with(declaration, arguments), float)
    return weights / weights.sum()


def weights_of(algorithm: base.Algorithm) -> np.ndarray | None:
    """Return the `declared_weights` of an algorithm."""
    return declared_weights(base.module_of(algorithm), base.hyper_parameters(algorithm))


def objective(problem: base.Problem, params: base.Params, data: base.PyTree, weights: Any) -> jax.Array:
    """Return Σ_i p_i f_i(params), float[]."""
    function: Any = problem.objective
    if descriptions.is_ours(function) and isinstance(data, base.Shards):  # one pass, on any layout of the shards
        return function(params, data, worker_weights=weights)
    values = jax.vmap(lambda row: function(params, pytrees.batch_of_one(row)))(data)
    return products.vdot(weights.astype(values.dtype), values)


def differ(weights: np.ndarray | None, others: np.ndarray | None = None) -> bool:
    """Return whether two weightings make different objectives; None means equal weights."""
    if weights is None:
        return others is not None and differ(others)
    if others is not None and len(others) != len(weights):
        return differ(weights) or differ(others)
    return np.abs(weights - (weights.mean() if others is None else others)).sum() / 2 > TOLERANCE
