"""Choose the live checks that apply to an algorithm, from its state and its declared arguments, never by its name."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import metrics, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import view_gaps
from elastic_jax.base import Algorithm, Params, Problem, module_of
from elastic_jax.routes._route import UNDECLARED
from proofs_check import missing_messages
from proofs_check.live import ledger, optimizers, routed, steps, views
from proofs_check.live.carried import Check, Measure
from proofs_check.live.ledger import Plan
from proofs_check.live.rounding import Comparison, Step
from proofs_check.live.variant import Variant, promised

NEVER = {
    "EC:P2, P3, P9": "need ∇f on all training data at every view",
    "EC:X, EC:T": "are about expectations, which need many runs: use `elastic-jax prove`",
}
"""{ids: reason} of the statements that cannot be checked within a single step."""

MOST_DATA = 2**16
"""The descent lemma is checked if the training data have at most this many numbers, so that f and ∇f are cheap."""

BALANCES = {
    "trackers": ("old_grads", "Σ_i y^i = Σ_i g^i"),
    "controls": ("mean_control", "Σ_i q^i = n q"),
    "duals": ("", "Σ_i π^i = 0"),
}
"""{field: (field with the same mean, or "" if it is 0, claim)} for corrections that must not change the mean of x."""


def chosen(algorithm: Algorithm, params: Params, problem: Problem | None) -> tuple[Check, ...]:
    """Return all checks for a run of `algorithm`, including skipped ones. See `live.checks`."""
    arguments.instance("algorithm", algorithm, Algorithm, "made by a variant's build")
    arguments.arrays("params", params)

    variant = Variant(algorithm, params)
    view_check = views.check(variant.reasons, variant.fields, variant.declared)
    plan = _plan_large_tables(variant, problem) if view_check.measure is not None else None
    checks = [
        Check("finite", "x and the views are finite", steps.is_finite),
        *_limit_checks(variant),
        *_update_checks(variant),
        *_correction_checks(variant),
        view_check,
        *_conservation_checks(variant),
        _skip_if(variant.no_route, "route", "updates reach the views as declared", routed.follows_route),
        *_optimizer_checks(variant),
        *_bound_checks(variant),
        _descent_check(problem),
        *(Check(id, "not checked during a run", reason=reason) for id, reason in NEVER.items()),
    ]
    n = algorithm.num_workers
    return tuple(
        check._replace(measure=Measure(check.measure, variant), plan=plan, num_workers=n) if check.measure else check
        for check in checks
    )


def _plan_large_tables(variant: Variant, problem: Problem | None) -> Plan | None:
    """Return the large tables of a variant whose views are checked; None if there are none."""
    names = {*ledger.OF_ROWS, *BALANCES} - {"memories"}
    if view_gaps.UNMIXED in variant.reasons or view_gaps.UNSEEN in variant.reasons:  # see `tables.is_mean`
        names |= {"local_params", "memories"}
    if "mean_grad" in variant.fields:
        names.add("tables")

    size = stacked.num_elements(variant.params)
    structure: Any = jax.tree.structure(variant.params)
    fields = {name: getattr(variant.state, name) for name in names & variant.fields}
    row_counts = {
        name: stacked.num_elements(field) / max(1, size)
        for name, field in fields.items()
        if structure == jax.tree.structure(field)
    }
    if max(row_counts.values(), default=0) <= ledger.MOST_ROWS:
        return None

    k = _num_active(variant, problem)
    large = {name: num_rows for name, num_rows in row_counts.items() if num_rows > max(ledger.MOST_ROWS, 2 * k)}
    if not large:
        return None
    return Plan(variant.algorithm, variant.state, frozenset(large), math.ceil(max(large.values()) / k))


def _num_active(variant: Variant, problem: Problem | None) -> int:
    """Return k. The data of the run are not known here, so the step is traced with an oracle that ignores them."""

    def oracle(keys: Any, views: Params, data: Any, workers: Any) -> tuple[Any, Params]:
        del keys, data
        return jnp.zeros(workers.shape, jnp.float32), views

    step = partial(variant.algorithm.step, oracle=oracle)
    data = () if problem is None else problem.data
    try:
        return len(jax.eval_shape(step, jax.random.key(0), variant.state, data)[1].workers)
    except Exception:  # a step that reads the data itself, or takes no oracle; any k gives valid checks
        return 1


def _skip_if(reason: str, id: str, what: str, measure: Callable[[Step], Comparison]) -> Check:
    """Return the check, skipped if there is a reason."""
    return Check(id, what, reason=reason) if reason else Check(id, what, measure)


def _limit_checks(variant: Variant) -> Iterator[Check]:
    """Check the weights, and the declared limits on ages, missing messages and crashed workers."""
    algorithm = variant.algorithm
    declared = variant.declared
    module = module_of(algorithm)

    num_rows = None
    if view_gaps.UNMIXED in variant.reasons and "local_params" in variant.fields:  # x is the mean of all rows
        num_rows = stacked.num_rows(variant.state.local_params) + (view_gaps.ANCHORED in variant.reasons)
    weights = partial(
        steps.has_weights,
        num_workers=algorithm.num_workers,
        num_rows=num_rows,
        can_be_less=any(declared.get(name) is not None for name in getattr(module, "LIGHTER_BY", ())),
        in_a_row=int(np.max(declared.get(getattr(module, "IN_A_ROW", ""), 1))),
        is_of_present="membership" in variant.fields,
    )
    yield Check("weights", "at most 1/n for each that arrives in parallel steps, 1 in single ones", weights)

    max_delay = missing_messages.delay(algorithm)
    if max_delay is None and "drops" in declared:
        max_delay = declared["drops"].max_consecutive
    yield Check("EC:P8", "ages within what is declared", partial(steps.has_ages, max_delay=max_delay))

    budgets = {
        "is_alive": declared["crashes"].max_crashes if "crashes" in declared else None,
        "num_missing": declared.get("max_missing"),
        "num_lost": declared.get("max_lost"),
    }
    for name, budget in budgets.items():
        if budget is not None and name in variant.fields:
            yield Check("EC:P8", "no more missing than the budget", partial(steps.has_few_missing, most=int(budget)))


def _update_checks(variant: Variant) -> Iterator[Check]:
    """Check how x moves by the updates, and how the updates follow from the gradients."""
    declared = variant.declared
    what = "u = -α g"
    yield Check("EC:I1", "x moves by Σ w u", partial(steps.moves_by_updates, has_duals=_has_duals(variant)))
    if variant.algorithm.update_rule is not None:
        yield Check("updates", what, reason=f"the updates are {variant.algorithm.update_rule}")
    elif variant.not_sgd:
        yield Check("updates", what, reason=variant.not_sgd)
    elif "deadline" in declared:
        deadline = declared["deadline"]
        num_layers = len(jax.tree.leaves(variant.params))
        is_scaled = declared["is_corrected"] and deadline.chances is not None
        chances = deadline.chances(variant.algorithm.num_workers, num_layers) if is_scaled else None
        what += " by the factor of each layer, and the seconds, with the deadline drawn again"
        yield Check("updates", what, partial(steps.is_by_layers, chances=chances))
    # variants without the argument `error_feedback`, or whose workers have parameters of their own, compress something
    # other than the update
    elif declared.get("error_feedback", True) or declared["lost"] == 0 or view_gaps.UNMIXED in variant.reasons:
        yield Check("updates", what, steps.is_plain)
    else:
        yield _skip_if(variant.not_contracted, "EC:P6", "‖u + α g‖² <= γ ‖α g‖²", steps.is_contracted)


def _has_duals(variant: Variant) -> bool:
    """Return whether the state has duals that add up to 0. Those of inexact ADMM, with `second_moments`, do not."""
    return "duals" in variant.fields and not hasattr(variant.state, "second_moments")


def _correction_checks(variant: Variant) -> Iterator[Check]:
    """Check what is kept to correct gradients or messages: duals, trackers, controls, memories and estimates."""
    fields = variant.fields
    if hasattr(variant.state, "second_moments"):
        partial_step_reason = "with second moments, a dual moves only part of the way to the negative gradient"
        reason = partial_step_reason if "second_moments" in fields else variant.not_sgd
        yield _skip_if(reason, "AD:I1", "π' = -g", steps.has_learnt)
    for rows, (mean, what) in BALANCES.items():
        if rows in fields and (rows != "duals" or _has_duals(variant)):
            yield _skip_if(variant.not_sgd, "CM:I1", what, partial(steps.has_balance, rows=rows, mean=mean))
    if variant.compressor is not None and "memories" in fields:
        reason = _why_memories_hold_more(variant) or variant.not_contracted
        yield _skip_if(reason, "EC:P7", "‖e'‖² <= γ ‖e + u‖²", steps.has_small_memories)
    if variant.compressor is not None and "estimates" in fields:
        yield _skip_if(variant.not_contracted, "EC:P6", "‖x - x̂'‖² <= γ ‖x - x̂‖²", steps.has_near_estimates)


def _why_memories_hold_more(variant: Variant) -> str:
    """Return why a memory can hold more than a compressor leaves of one update, or "" if it cannot."""
    if view_gaps.UNMIXED in variant.reasons:
        return "a message has the updates of several steps"
    is_adaptive = "bits_sent" in getattr(module_of(variant.algorithm), "ADAPTIVE", ())
    return "gradients decide which workers send" if is_adaptive else ""


def _conservation_checks(variant: Variant) -> Iterator[Check]:
    """Check that no update is lost, and the mean of gradient tables, if the state has all that they consist of."""
    fields = variant.fields
    has_messages = "pendings" in fields or {"messages", "due_steps"} <= fields
    if has_messages and "received_params" in fields and "lost_params" not in fields:
        yield Check("EC:I11", "applied + on its way + memories grow by Σ w u", steps.keeps_mass)
    if {"tables", "mean_grad"} <= fields:
        yield Check("FS:I1", "mean of the tables", steps.has_mean_of_tables)


def _optimizer_checks(variant: Variant) -> Iterator[Check]:
    """Check the workers' optimiser states, if a variant with a route has an argument that says what becomes of them."""
    declared = variant.declared
    has_states = "opt_states" in variant.fields and {"optimizer", "period"} <= declared.keys()
    if variant.no_route != UNDECLARED and has_states and optimizers.ARGUMENTS & declared.keys():
        is_shared = declared.get("warmup_steps") or declared.get("group_size", 1) > 1
        reason = "workers average their gradients before their optimisers" if is_shared else ""
        yield _skip_if(reason, "optimizers", "states are kept, averaged or reset", optimizers.has_declared_states)


def _bound_checks(variant: Variant) -> Iterator[Check]:
    """Check the variant's `consistency_bound`, unless it only holds on average, and the bound of its route.

    In checkpoints and records, the first bound that a run has is EC:P4; see `Verdict.statement`.
    """
    what = "‖x - v‖² <= bound of the variant, M = max ‖g‖ so far"
    bound = promised(variant)
    has_drift = view_gaps.UNDELIVERED in variant.reasons
    if not isinstance(bound, str):
        yield Check("EC:P4", what, partial(steps.is_bounded, bound=bound, has_drift=has_drift))
    elif variant.no_route:
        yield Check("EC:P4", what, reason=bound)
    if not variant.no_route:
        id = "EC:P4" if isinstance(bound, str) else "EC:P11"
        yield Check(id, routed.BOUND, partial(routed.is_within_accounts, has_drift=has_drift))


def _descent_check(problem: Problem | None) -> Check:
    id = "EC:P1"
    what = "f(x') <= f(x) + ⟨∇f(x), x' - x⟩ + (L/2) ‖x' - x‖²"
    if problem is None or problem.constants.smoothness is None:
        return Check(id, what, reason="the smoothness L of the objective is unknown")
    num_numbers = sum(leaf.size for leaf in jax.tree.leaves(problem.data))
    if num_numbers > MOST_DATA:
        return Check(id, what, reason=f"computing ∇f on {num_numbers} numbers of data in every step is too expensive")
    objective = cast(metrics.Measure, metrics.objective(problem, 1).measure)
    return Check(id, what, partial(steps.descends, objective=objective, smoothness=problem.constants.smoothness))
