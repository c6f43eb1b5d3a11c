"""The law that a step follows its variant's route and the equations in `INVARIANTS`."""

from __future__ import annotations

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import base, metrics, stacked
from elastic_jax._core import arrays
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods import declarations
from elastic_jax.laws import dependence, runs, settings
from elastic_jax.laws.cases import Case
from elastic_jax.laws.runs import DoesNotApply
from elastic_jax.routes import Flow, Route
from elastic_jax.routes._following import arguments_of, fit, follow, open_accounts, settle, use_slack
from elastic_jax.routes._route import distances

TOLERANCE = 1e-9
"""The tolerance, relative to the largest entry of a step, or to 1.

Fields in float32, such as times, have a tolerance of 100 eps instead.
"""


def law_route(case: Case) -> None:
    """Every step does what the variant's `ROUTE` says, and what further routes among its `INVARIANTS` say.

    The views must also stay within the bound from the route's accounts.

    Any integer argument could be a period. The run is long enough to cover the longest
    such period twice.
    """
    algorithm = case.build()
    route = declarations.route_of(algorithm, case.state_shapes)
    equations = [fit(each, algorithm, case.state_shapes) for each in case.invariants.equations]
    declared = [each for each in (route, *equations) if isinstance(each, Route)]
    if not declared:
        raise DoesNotApply(str(route))

    num_steps = dependence.two_periods(case)
    keys, data = runs.first_samples(case)
    accounts = open_accounts(route, algorithm, settings.params()) if isinstance(route, Route) else None

    def simulate(keys: Array, data: Any) -> Any:
        step = partial(_compare_step, algorithm, declared, keys, data)
        start = algorithm.init(keys[0], settings.params()), accounts
        return lax.scan(step, start, jnp.arange(num_steps, dtype=jnp.int32))[1]

    is_finite, pairs = jax.device_get(jit_fast_compile(simulate)(keys, data))
    faults = [
        (fault, what)
        for what, (actual, expected) in pairs.items()
        for leaf, value in zip(*map(jax.tree.leaves, (actual, expected)), strict=True)
        if (fault := _first_difference(leaf, value, is_finite))
    ]
    if faults:
        (step, got, wanted), what = min(faults, key=lambda fault: fault[0][0])
        raise AssertionError(
            f"in step {step}, {what}: got {got:.6g}, expected {wanted:.6g}; correct the step, or change or delete the "
            "declaration if your method is another"
        )
    if misfit := next((each for each in equations if isinstance(each, str)), None):
        raise DoesNotApply(misfit)


def _compare_step(
    algorithm: base.Algorithm, declared: list[Route], keys: Array, data: Any, carry: tuple[Any, Any], t: Array
) -> tuple[tuple[Any, Any], tuple[Array, dict[str, Any]]]:
    """Take a step, and pair its results with what the routes expect.

    Return the state and accounts, whether x is finite, and {what: (actual, expected)}.
    """
    state, accounts = carry
    key = base.step_key(keys, t)
    new_state, info = algorithm.step(key, state, data)
    params, new_params = map(algorithm.global_params, (state, new_state))
    moment = metrics.Moment(t, params, new_params, info, state, new_state, data, key, algorithm)

    pairs: dict[str, Any] = {}
    for route in declared:
        flow = follow(route, arguments_of(algorithm), moment)
        compared = _pair_with_step(use_slack(flow, new_state, info), moment)
        pairs |= {f"{name} is not as `{route}` says": pair for name, pair in compared.items()}
        if accounts is not None and route is declared[0]:
            bounds, accounts = settle(flow, accounts)
            far = jnp.where(info.workers >= 0, distances(info.views, params), 0)
            pairs[f"‖x - v‖ is above the bound of the accounts of `{route}`"] = far, jnp.minimum(far, bounds)
    return (new_state, accounts), (jnp.isfinite(stacked.norm_sq(new_params)), pairs)


def _pair_with_step(flow: Flow, moment: metrics.Moment) -> dict[str, tuple[Any, Any]]:
    """Return {name: (the step's result, the flow's expectation)}.

    Both sides are lists of arrays of equal shapes. Random keys are left out.
    """
    info = moment.info
    written = {name: stacked.put_rows(getattr(moment.state, name), *rows) for name, rows in flow.rows.items()}
    fields = {**flow.params, **written, **flow.schedule}
    trees = {f"`{name}`": (getattr(moment.new_state, name), value) for name, value in fields.items()}
    trees |= {f"`{name}` of `Info`": (getattr(info, name), value) for name, value in flow.info.items()}
    if flow.views is not None:
        trees["a view"] = stacked.only_rows(info.workers >= 0, (info.views, flow.views))

    def as_arrays(actual: Any, expected: Any) -> tuple[list[Array], list[Array]]:
        leaves = zip(jax.tree.leaves(actual), jax.tree.leaves(expected), strict=True)
        numbers = [(leaf, value) for leaf, value in leaves if not arrays.has_key_dtype(leaf)]
        return [leaf for leaf, _ in numbers], [jnp.full(leaf.shape, value, leaf.dtype) for leaf, value in numbers]

    return {name: as_arrays(*pair) for name, pair in trees.items() if jax.tree.leaves(pair[1])}


def _first_difference(
    actual: np.ndarray, expected: np.ndarray, is_finite: np.ndarray
) -> tuple[int, float, float] | None:
    """Return the first step at which two arrays [T, ...] differ, and both values.

    Steps count only as long as x is finite, according to `is_finite`, bool[T].
    """
    tolerance = max(TOLERANCE, 100 * float(np.finfo(actual.dtype).eps)) if actual.dtype.kind == "f" else 0.0
    got, wanted = (values.reshape(len(values), -1).astype(float) for values in (actual, expected))
    scale = np.max(np.abs(wanted), axis=1, keepdims=True, initial=1.0, where=np.isfinite(wanted))
    with np.errstate(invalid="ignore"):  # infinite times are equal
        is_off = ~((np.abs(got - wanted) <= tolerance * scale) | (got == wanted) | np.isnan(wanted))
    places = np.argwhere(is_off & np.logical_and.accumulate(is_finite)[:, None])
    return (int(places[0, 0]), got[*places[0]], wanted[*places[0]]) if len(places) else None
