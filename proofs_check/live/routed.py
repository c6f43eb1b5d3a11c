"""Check a step against the route that its variant declares; see `elastic_jax.routes`.

The module `views` checks that x - v equals what the state says is missing. This module
applies the route to the old state, and compares the result with the new state, entry by
entry. That shows that a view misses exactly the declared updates. Rounding errors of
earlier steps do not weaken the comparison.
"""

from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import routes, stacked
from elastic_jax._methods import frozen
from elastic_jax.base import PyTree
from elastic_jax.routes._following import arguments_of, follow, settle, use_slack
from elastic_jax.routes._route import distances, length
from proofs_check.live import rounding, steps, tables
from proofs_check.live.rounding import Step, StepComparison
from proofs_check.live.variant import Variant

BOUND = "‖x - v‖ <= lengths of the updates that v misses"
"""The claim of `is_within_accounts`."""
EQUATIONS = "the new state is as these equations say"
"""The claim of `follows_equations`."""


def advance(step: Step, variant: Variant, accounts: PyTree) -> tuple[Step, PyTree]:
    """Follow the route for one step.

    Args:
        step: the step.
        variant: a variant that has a route.
        accounts: two versions of the route's accounts D_t. The first is exact, as in
            the lemma. The second includes the rounding errors that each step can add.

    Returns:
        The step and the new accounts. The step now has the route's `flow`, and the
        `bounds` and `rounded_bounds` on ‖x - v‖.
    """
    flow = _flow_of(step, variant.route, variant)

    excursions = distances(step.info.views, step.params) + routes.lengths(step.info.updates)
    size = length(step.params) + jnp.max(rounding.only_used(step.info.workers, excursions))
    bounds, exact = settle(flow, accounts[0])
    rounded_bounds, rounded = settle(flow, accounts[1], 2 * rounding.eps(step.params) * size)
    results = {"flow": flow, "bounds": bounds, "rounded_bounds": rounded_bounds}
    return step._replace(declared={**step.declared, **results}), (exact, rounded)


def is_within_accounts(step: Step, *, has_drift: bool) -> StepComparison:
    """Check the route's bound, EC:P11: ‖x_t - v_t^i‖ <= Σ_r |c_t^ir| D_t^r.

    `has_drift` has the same meaning as in `steps.is_within`.
    """
    # x can be a sum over k workers, and the squares of entries below √tiny vanish in the lengths of updates
    slack = len(step.info.workers) * rounding.eps(step.params) * length(step.params)
    slack += 1e3 * (stacked.num_elements(step.params) * float(jnp.finfo(jnp.float32).tiny)) ** 0.5
    slack += step.rounded_bounds - step.bounds
    with jax.numpy_dtype_promotion("standard"):
        unit = jnp.maximum(jnp.max(step.bounds), steps.longest_update(step))
        return steps.is_within(step, step.bounds, unit, has_drift=has_drift, slack=slack)


def follows_route(step: Step) -> StepComparison:
    """Check that the new state, the views and `Info` agree with the route."""
    return _compare_with_flow(step, step.flow)


def follows_equations(step: Step, *, equations: routes.Route, variant: Variant) -> StepComparison:
    """Check the new state and `Info` against equations in the variant's invariants."""
    return _compare_with_flow(step, _flow_of(step, equations, variant))


def _flow_of(step: Step, route: routes.Route, variant: Variant) -> routes.Flow:
    # in a sweep, the step is that of another point than the checks were made for
    arguments = arguments_of(variant.algorithm) | arguments_of(step.algorithm or variant.algorithm)
    return follow(route, arguments, step.moment)


def _compare_with_flow(step: Step, flow: routes.Flow) -> StepComparison:
    flow = use_slack(flow, step.new_state, step.info)
    info = dict(flow.info)
    shift = info.pop("shift", None)
    comparisons = [
        rounding.same(getattr(step.new_state, name), value, step=step, workers=tables.workers_of(step, name))
        for name, value in flow.schedule.items()
    ]
    comparisons += [rounding.same(getattr(step.info, name), value) for name, value in info.items()]
    if shift is not None:
        comparisons.append(rounding.with_note(_compare_params(step, step.info.shift, shift, ()), "shift"))
    if flow.views is not None:
        views, expected = rounding.only_used(step.info.workers, (step.info.views, flow.views))
        comparisons.append(_compare_params(step, views, expected, step.info.workers))

    params = {name: value for name, value in flow.params.items() if jax.tree.leaves(value)}
    step = rounding.including(step, *(getattr(step.state, name) for name in params))
    for name, value in params.items():
        comparisons.append(_compare_params(step, getattr(step.new_state, name), value, tables.workers_of(step, name)))
    for name, (indices, rows) in flow.rows.items():
        if jax.tree.leaves(rows):
            comparisons += _compare_rows(step, name, indices, rows)
    return rounding.worst(rounding.holds(jnp.array(True)), *comparisons)


def _compare_params(step: Step, actual: PyTree, expected: PyTree, workers: Any) -> StepComparison:
    """Compare two trees like the parameters, in the precision of the parameters.

    Frozen leaves are left out, since they do not take the route. `workers` is as in
    `rounding.close`.
    """
    errors = stacked.like(stacked.subtract(actual, expected), step.params)
    if step.declared.get("optimizer") is not None:
        errors = frozen.zero_frozen_leaves(step.optimizer, step.params, errors)
    return rounding.close(
        rounding.as_mixed_in(step, expected), errors, num_terms=len(step.info.workers), workers=workers
    )


def _compare_rows(step: Step, field: str, indices: Array, rows: PyTree) -> Iterator[StepComparison]:
    """Check that the step writes `rows` at these indices of a table, and nothing else.

    The old rows at these indices must still be as they were last written.
    """
    table = getattr(step.new_state, field)
    old_rows = stacked.take_rows(getattr(step.state, field), indices)
    workers = indices if len(tables.workers_of(step, field)) else ()
    yield _compare_params(rounding.including(step, old_rows), stacked.take_rows(table, indices), rows, workers)
    yield tables.were_read(step, field, indices, old_rows)
    yield tables.are_stored(step, field, indices, lambda index: stacked.take_row(table, index))
