"""Routes on which a view is the worker's own parameters x^i.

The account of worker i is x - x^i, and a step adds ū - u^i to it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import jax.numpy as jnp
from jax import Array

from elastic_jax import invariants, mixings, stacked
from elastic_jax._methods import membership
from elastic_jax.base import Params, PyTree
from elastic_jax.routes._matrices import multiply
from elastic_jax.routes._route import Accounts, Flow, Step, distances, measure_contraction, route
from elastic_jax.routes._timetable import count_exchanges, ends_round, is_exchange

OWN_PARAMS = invariants.own_params()


def local_steps(step: Step) -> PyTree:
    """Return y^i = x^i + u^i: [n, ...]."""
    return stacked.add(step.state.local_params, step.updates)


def add_to_all(rows: PyTree, params: Params) -> PyTree:
    """Add `params` [...] to each of `rows` [n, ...]."""
    return stacked.add(rows, stacked.broadcast(params, stacked.num_rows(rows)))


def pull(share: Array | float, rows: PyTree, target: Params) -> PyTree:
    """Return share · (target - row) for each of `rows` [n, ...]."""
    return stacked.scale(share, add_to_all(stacked.scale(-1.0, rows), target))


def measure_mixing(step: Step, views: PyTree, next_views: PyTree) -> Accounts:
    """Return the accounts of the active workers, with a measured ρ.

    In this step, the workers move from `views` to `next_views`, both [k, ...].
    """
    new_params = stacked.add(step.move, step.params)
    before = distances(stacked.add(views, step.updates), new_params)
    return measure_contraction(distances(step.updates, step.move), before, distances(next_views, new_params))


def mix_to(step: Step, rows: PyTree, **others: PyTree) -> Flow:
    """Return the flow of a step that leaves the workers at `rows` [n, ...].

    ρ is measured.
    """
    return Flow([measure_mixing(step, step.state.local_params, rows)], params={"local_params": rows, **others})


def average(step: Step, is_due: Array, weights: Array, *, has_shift: bool = False, merge: float = 0.0) -> Flow:
    """Return the flow of a step that ends with an averaging if `is_due`.

    The averaging sets x^i = b y^i + (1 - b) Σ_j p_j y^j + shift, so ρ = b.
    """
    stepped = local_steps(step)
    merged = stacked.add(stepped, pull(1 - merge, stepped, stacked.weighted_sum(weights, stepped)))
    rows = stacked.where(is_due, add_to_all(merged, step.shift) if has_shift else merged, stepped)
    rho = jnp.where(is_due, merge, 1.0)
    drift = Accounts(rho, rho * distances(step.updates, stacked.weighted_sum(weights, step.updates)))
    return Flow([drift], params={"local_params": rows}, info={"weights": weights})


def shares_among(is_included: Array, weights: Array) -> Array:
    """Normalise `weights` float[n] over the included workers; the others get 0."""
    included = jnp.where(is_included, weights, 0)
    return included / jnp.where(jnp.any(is_included), jnp.sum(included), 1)


def uncovered_options(members: Any = membership.ALWAYS, warmup_steps: int = 0, group_size: int = 1) -> dict[str, Any]:
    """Return the options that these routes do not cover.

    With these options, a worker does not move by the update that `Info` reports.
    """
    return {
        "members": getattr(members, "is_changing", members),
        "warmup_steps": warmup_steps,
        "group_size": group_size > 1,
    }


@route("local_params", uncovered=uncovered_options, views=OWN_PARAMS, optional=("next_averaging",))
def local(
    step: Step,
    *,
    period: Any,
    num_workers: int,
    first_exchange: int | None = None,
    worker_weights: tuple[float, ...] | None = None,
    num_sampled: int | None = None,
) -> Flow:
    """The route of local SGD: workers average their parameters every `period` steps.

    In every step, workers add their updates to their `local_params`.

    ρ is 0 in a step with an averaging, and 1 otherwise. ρ is measured if only some
    workers take part, because they are sampled or have their own periods.
    """
    weights = jnp.asarray(worker_weights or (1 / num_workers,) * num_workers)
    is_due, counters = ends_round(step.num_steps, period, first_exchange, step.state)
    if num_sampled is not None:
        is_due &= mixings.draw_sample(step.keys.schedule, num_workers=num_workers, num_sampled=num_sampled)
    if not is_due.ndim:
        return replace(average(step, is_due, weights), schedule=counters)

    stepped = local_steps(step)
    means = stacked.broadcast(stacked.weighted_sum(shares_among(is_due, weights), stepped), num_workers)
    return replace(mix_to(step, stacked.where_rows(is_due, means, stepped)), schedule=counters)


@route("local_params", uncovered=uncovered_options, views=OWN_PARAMS, optional=("next_averaging",))
def outer(step: Step, *, period: Any, num_workers: int, first_exchange: int | None = None, merge: float = 0.0) -> Flow:
    """The route of local SGD with an outer optimiser.

    It is like `local`, but every `period` steps x^i = b y^i + (1 - b) s. Here b is
    `merge`, and s is the same for all workers.

    s cancels in x - x^i, so ρ = b for any outer optimiser. `routes.outer_step` checks
    how s is computed.
    """
    is_due, counters = ends_round(step.num_steps, period, first_exchange, step.state)
    flow = average(step, is_due, jnp.full(num_workers, 1 / num_workers), has_shift=True, merge=merge)
    return replace(flow, schedule=counters)


@route("local_params", views=OWN_PARAMS, optional=("auxiliary_params",))
def gossip(
    step: Step,
    *,
    mixing: mixings.Mixing,
    num_workers: int,
    period: int = 1,
    first_exchange: int | None = None,
    combine_first: bool = False,
) -> Flow:
    """The route of gossip: workers mix their parameters every `period` steps.

    `local_params` become W (x + u), or W x + u with `combine_first`. ρ is measured.

    W is `mixing.matrix`. If W has more rows than there are workers, the extra rows are
    `auxiliary_params`.
    """
    rows = step.state.local_params if combine_first else local_steps(step)
    has_auxiliary = mixing.num_rows > num_workers
    if has_auxiliary:
        rows = stacked.concatenate(stacked.pool(rows), step.state.auxiliary_params)

    number = count_exchanges(step.num_steps, period, first_exchange)
    mixed = multiply(mixing.matrix, step.keys.schedule, number, rows)
    rows = stacked.where(is_exchange(step.num_steps, period, first_exchange), mixed, rows)

    others = {}
    if has_auxiliary:
        rows, others["auxiliary_params"] = stacked.split(rows, num_workers)
        rows = stacked.unpool(rows)
    return mix_to(step, stacked.add(rows, step.updates) if combine_first else rows, **others)
