"""Test accuracies of the workers' own models, and of one model on each client's examples."""

from functools import partial
from typing import Any

import jax.numpy as jnp
from jax import Array, lax

from elastic_jax import oracles, stacked
from elastic_jax._core import arguments, frozen_weights, precision
from elastic_jax._methods import roles, stored
from elastic_jax.base import Params, Problem

SUMMARIES = ("each", "mean", "worst")


def of_model(problem: Problem, data: Any, params: Params, **options: Any) -> Array:
    """Return the entry "test_accuracy" of `problem.evaluate`."""
    scores = frozen_weights.reading_from(data, partial(problem.evaluate, **options) if options else problem.evaluate)(
        params
    )
    if "test_accuracy" not in scores:
        raise ValueError("test_accuracy needs a problem with test examples, and a measure with 'accuracy'")
    return scores["test_accuracy"]


def of_workers(moment: Any, *, problem: Problem, summary: str) -> Array:
    """Return the accuracies of the workers' own parameters, or else of the views of the step."""
    state = stored.unwrap_sweep_state(moment.state)
    field = roles.by_mark(state, "local_params")
    rows = moment.info.views if field is None else getattr(state, field)
    values = lax.map(lambda row: of_model(problem, moment.data, precision.rounded(row)), rows)
    is_used = moment.info.workers >= 0 if field is None else jnp.ones(stacked.num_rows(rows), bool)
    return summarized(values, is_used, summary)


def check_owners(problem: Problem) -> Problem:
    """Return the problem, if it knows the owners of its test examples."""
    if oracles._test_owners_of(problem.oracle) is None:
        raise ValueError(
            "client_accuracy needs test examples that have owners: a table with a column 'worker' or 'client', or a "
            "data.Dataset with `workers` and `test_workers`, split 'by_worker'"
        )
    return problem


def of_clients(problem: Problem, data: Any, params: Params, summary: str) -> Array:
    """Return the accuracy of `params` on each client's test examples."""
    owners: Any = oracles._test_owners_of(problem.oracle)
    values = of_model(problem, data, params, owners=owners, num_owners=problem.num_workers)
    return summarized(values, jnp.isin(jnp.arange(problem.num_workers, dtype=jnp.int32), owners), summary)


def summarized(values: Array, is_used: Array, summary: str) -> Array:
    """Return the used `values` float[k] with NaN for the others, or their mean, or the smallest."""
    if arguments.one_of("summary", summary, SUMMARIES) == "each":
        return jnp.where(is_used, values, jnp.nan)
    return jnp.mean(values, where=is_used) if summary == "mean" else jnp.min(values, where=is_used, initial=jnp.inf)
