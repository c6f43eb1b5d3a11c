"""Choose the live checks that apply to an algorithm.

The choice depends on the variant's route, its invariants, the annotations of its state
and the types of its parts.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import base, metrics, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import declarations, roles, view_gaps
from elastic_jax.barriers import Barrier
from elastic_jax.base import Algorithm, Params, Problem
from elastic_jax.crashes import CrashModel
from elastic_jax.deadlines import Deadline
from elastic_jax.delays import DelayModel
from elastic_jax.drops import DropModel
from elastic_jax.invariants import Invariant
from elastic_jax.reads import ReadModel
from elastic_jax.routes._following import fit
from proofs_check.live import gradients, graphs, ledger, optimizers, rounding, routed, steps, views
from proofs_check.live.carried import Check, Measure
from proofs_check.live.ledger import Plan
from proofs_check.live.rounding import Step, StepComparison
from proofs_check.live.variant import Variant, fraction_lost, promised

NEVER = {
    "EC:P2, P3, P9": "need ∇f on all training data at every view",
    "EC:X, EC:T": "are about expectations, which need many runs: use `elastic-jax prove`",
}
"""{ids: reason} for the statements that cannot be checked within a single step."""

MOST_DATA = 2**16
"""The most numbers in the training data for which the descent lemma is checked.

The limit keeps f and ∇f cheap enough to compute in every step.
"""
_STATES = "states are kept, averaged or reset"


def chosen(
    algorithm: Algorithm, params: Params, problem: Problem | None, *, all_entries: bool = False
) -> tuple[Check, ...]:
    """Return all checks for a run, including the skipped checks. See `live.checks`."""
    arguments.instance("algorithm", algorithm, Algorithm, "made by a variant's build")
    arguments.arrays("params", params)

    variant = Variant(algorithm, params, all_entries=arguments.flag("all_entries", all_entries))
    declarations.refuse_mistakes(algorithm, variant.state)
    return _checks_of(variant, problem)


def for_laws(algorithm: Algorithm, params: Params) -> tuple[Check, ...]:
    """Return the checks of a run, and those that only `elastic-jax check` makes.

    The latter compare the updates with those of a declared optimiser. That needs
    float64, since an optimiser such as Adam magnifies the rounding of small gradients.
    """
    variant = Variant(algorithm, params)
    checks = _checks_of(variant, None)
    states = next((check for check in checks if check.what == _STATES and check.measure), None)
    is_lossy = fraction_lost(variant.invariants.lossy_compressor(), params)[0] > 0
    if states is None or is_lossy or algorithm.update_rule is not None:
        return checks
    measure = replace(cast(Measure, states.measure), compare=optimizers.has_optimizer_updates, namesakes=())
    return (*checks, states._replace(what="the updates are those of the optimiser", measure=measure))


def _checks_of(variant: Variant, problem: Problem | None) -> tuple[Check, ...]:
    view_check = _with_roles(views.check(variant), variant, variant.views)
    plan = _plan_large_tables(variant, problem) if view_check.measure is not None else None
    checks = [
        Check("finite", "x, the views and the state are finite", partial(steps.is_finite, fields=_memories(variant))),
        *_limit_checks(variant),
        *_declared_checks(variant, "budget"),
        _gradient_check(variant),
        *_update_checks(variant),
        *_declared_checks(variant, "negative_grads", "same_mean", "small_memories", "near_estimates"),
        view_check,
        *(_conservation_checks(variant) if view_check.measure is not None else ()),
        *_declared_checks(variant, "mean_of_tables"),
        _skip_if(variant.no_route, "route", "updates reach the views as declared", routed.follows_route),
        *_equation_checks(variant),
        *_declared_checks(variant, "optimizer_states", "carried_states"),
        *_bound_checks(variant),
        _descent_check(problem),
        *(Check(id, "not checked during a run", reason=reason) for id, reason in NEVER.items()),
    ]

    def complete(check: Check) -> Check:
        if check.measure is None:
            return check
        measure = check.measure if isinstance(check.measure, Measure) else Measure(check.measure, variant)
        others = (other.measure for other in checks if other is not check and other.label == check.label)
        measure = replace(measure, namesakes=tuple(other for other in others if isinstance(other, Measure)))
        return check._replace(measure=measure, plan=plan, num_workers=variant.algorithm.num_workers)

    return tuple(map(complete, checks))


def _memories(variant: Variant) -> list[str]:
    """Return the annotated fields in which a NaN could stay without reaching x."""
    return roles.marked(variant.state, base.Unsent, base.Corrected, base.Learnt, base.Served, base.NotInViews)


def _with_roles(check: Check, variant: Variant, invariant: Invariant | None, more: Mapping[str, None] = {}) -> Check:
    """Make a check read the fields that an invariant names."""
    if check.measure is None or invariant is None:
        return check
    measure = Measure(check.measure, variant, {**more, **variant.roles_in(invariant)}, invariant)
    return check._replace(measure=measure)


def _plan_large_tables(variant: Variant, problem: Problem | None) -> Plan | None:
    """Return the large tables of a variant whose views are checked, or None."""
    written = [variant.roles[role] for role in ("history", "snapshots", "read_params", "writes")]
    summed = []
    if view_gaps.UNMIXED in variant.reasons or view_gaps.UNSEEN in variant.reasons:  # see `tables.is_mean`
        summed = variant.fields("local_params", "memories")
        written.append(variant.roles["memories"])
    declared = variant.invariants
    balanced = [invariant.fields["rows"] for invariant in declared.entries if invariant.kind == "same_mean"]
    of_tables = declared.first("mean_of_tables")
    averaged = [of_tables.fields["mean_grad"], of_tables.fields["tables"]] if of_tables else []

    size = stacked.num_elements(variant.params)
    structure: Any = jax.tree.structure(variant.params)
    fields = {name: getattr(variant.state, name, ()) for name in (*written, *summed, *balanced, *averaged) if name}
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
    of_route = variant.fields("local_params", *(role for role in variant.roles if role.startswith("table ")))
    return Plan(
        variant.algorithm,
        variant.state,
        frozenset(large),
        math.ceil(max(large.values()) / k),
        written=tuple(name for name in large if name in written),
        of_route=tuple(of_route) if variant.roles["local_params"] in large else (),
        summed=tuple(name for name in summed if name in large),
        averaged=tuple(map(str, averaged)) if large.keys() & averaged else (),
    )


def _num_active(variant: Variant, problem: Problem | None) -> int:
    """Return k, the number of active workers in a step.

    The data of the run are not known here, so the step is traced with an oracle that
    ignores its data.
    """

    def oracle(keys: Any, views: Params, data: Any, workers: Any) -> tuple[Any, Params]:
        del keys, data
        return jnp.zeros(workers.shape, jnp.float32), views

    step = partial(variant.algorithm.step, oracle=oracle)
    data = () if problem is None else problem.data
    try:
        return len(jax.eval_shape(step, jax.random.key(0), variant.state, data)[1].workers)
    except Exception:  # a step that reads the data itself, or takes no oracle; any k gives valid checks
        return 1


def _skip_if(reason: str, id: str, what: str, measure: Callable[[Step], StepComparison]) -> Check:
    """Return the check, skipped if there is a reason."""
    return Check(id, what, reason=reason) if reason else Check(id, what, measure)


def _limit_checks(variant: Variant) -> Iterator[Check]:
    """Check the weights, and the limit on ages that a part declares."""
    num_rows = None
    if variant.has("local_params"):  # x is the mean of all rows
        rows = getattr(variant.state, str(variant.roles["local_params"]))
        num_rows = stacked.num_rows(rows) + (view_gaps.ANCHORED in variant.reasons)
    weights = partial(
        steps.has_weights,
        num_workers=variant.algorithm.num_workers,
        num_rows=num_rows,
        can_be_less=variant.can_be_lighter,
        in_a_row=int(np.max(variant.steps_in_a_row)),
        is_of_present=variant.has("membership"),
    )
    if variant.row_weights is not None:
        weights = partial(steps.has_shares, row_weights=variant.row_weights, field=str(variant.roles["active"]))
    yield Check("weights", "at most 1/n for each that arrives in parallel steps, 1 in single ones", weights)

    max_delay = None
    if variant.part(Barrier):
        max_delay = 1
    elif models := roles.parts(variant.declared, (DelayModel, ReadModel)):
        max_delay = sum(int(model.max_delay) for model in models)
    elif drops := variant.part(DropModel):
        max_delay = drops.max_consecutive
    yield Check("EC:P8", "ages within what is declared", partial(steps.has_ages, max_delay=max_delay))


def _gradient_check(variant: Variant) -> Check:
    own = variant.invariants.first("own_grads")
    reason = f"the gradients are {own.text}" if own else ""
    return _skip_if(reason, "gradients", "g = g(v)", partial(gradients.are_at_views, algorithm=variant.algorithm))


def _update_checks(variant: Variant) -> Iterator[Check]:
    """Check how x moves by the updates, and how the updates follow from the gradients."""
    declared = variant.invariants
    what = "u = -α g"
    yield Check("EC:I1", "x moves by Σ w u", partial(steps.moves_by_updates, has_duals=_has_duals(variant)))

    by_layers = declared.first("by_layers")
    lost, not_contracted = fraction_lost(declared.lossy_compressor(), variant.params)
    if variant.algorithm.update_rule is not None:
        yield Check("updates", what, reason=f"the updates are {variant.algorithm.update_rule}")
    elif variant.not_sgd:
        yield Check("updates", what, reason=variant.not_sgd)
    elif by_layers and (deadline := variant.part(Deadline)):
        num_layers = len(jax.tree.leaves(variant.params))
        is_scaled = declared.argument(by_layers, "is_corrected") and deadline.chances is not None
        chances = deadline.chances(variant.algorithm.num_workers, num_layers) if is_scaled else None
        what += " by the factor of each layer, and the seconds, with the deadline drawn again"
        compare = partial(steps.is_by_layers, deadline=deadline, chances=chances)
        yield _with_roles(Check("updates", what, compare), variant, by_layers)
    elif lost == 0:
        yield Check("updates", what, steps.is_plain)
    else:
        check = _skip_if(not_contracted, "EC:P6", "‖u + α g‖² <= γ ‖α g‖²", partial(steps.is_contracted, lost=lost))
        yield _with_roles(check, variant, declared.first("compressed_updates"))


def _has_duals(variant: Variant) -> bool:
    """Return whether the step relies on corrections that add up to 0.

    The variant's `same_mean` invariants decide. Without such an invariant, the result
    is true if a field is annotated `Learnt`.
    """
    others = [each.fields["other"] for each in variant.invariants.entries if each.kind == "same_mean"]
    return None in others if others else bool(roles.marked(variant.state, base.Learnt))


def _declared_checks(variant: Variant, *kinds: str) -> Iterator[Check]:
    """Yield the checks for the variant's invariants of these kinds.

    An invariant is left out if its field or part is switched off.
    """
    for invariant in variant.invariants.entries:
        if invariant.kind not in kinds:
            continue
        names = [name for name in invariant.fields.values() if name]
        unknown = [name for name in invariant.arguments.values() if name not in variant.declared]
        if missing := [name for name in names if not hasattr(variant.state, name)]:
            yield Check(invariant.kind, f"of {names[0]}", reason=f"the state has no field `{missing[0]}`")
        elif unknown:
            yield Check(invariant.kind, f"of {names[0]}", reason=f"the variant has no argument `{unknown[0]}`")
        elif roles.has_arrays(variant.state, names[0]) and (check := _check_of(variant, invariant)):
            yield _with_roles(check, variant, invariant)


def _check_of(variant: Variant, invariant: Invariant) -> Check | None:
    argument = partial(variant.invariants.argument, invariant)
    if invariant.kind == "same_mean":
        return _skip_if(
            variant.not_sgd, "CM:I1", invariant.text, partial(steps.has_balance, weights=argument("weights"))
        )
    if invariant.kind == "mean_of_tables":
        return Check("FS:I1", "mean of the tables", steps.has_mean_of_tables)
    if invariant.kind == "negative_grads":
        reason = variant.not_sgd
        if roles.has_arrays(variant.state, invariant.fields["second_moments"]):
            reason = "with second moments, a dual moves only part of the way to the negative gradient"
        return _skip_if(reason, "AD:I1", "π' = -g", steps.has_learnt)
    if invariant.kind == "carried_states":
        field, name = str(invariant.fields["opt_states"]), invariant.arguments["optimizer"]
        compare = partial(optimizers.carries_states, algorithm=variant.algorithm, field=field, argument=name)
        return Check("optimizers", f"each step continues the state of `{name}`", compare)
    if invariant.kind == "optimizer_states":
        declared = variant.invariants
        is_shared = declared.warmup_steps or declared.argument(declared.first("rounds"), "group_size", 1) > 1
        reason = "workers average their gradients before their optimisers" if is_shared else ""
        if "optimizer" not in variant.declared:
            reason = "the variant does not bind an argument `optimizer`"
        return _skip_if(reason, "optimizers", _STATES, optimizers.has_declared_states)

    part = argument("limit" if invariant.kind == "budget" else "compressor")
    if part is None:
        return None
    if invariant.kind == "budget":
        most = part.max_crashes if isinstance(part, CrashModel) else part
        return Check("EC:P8", "no more missing than the budget", partial(steps.has_few_missing, most=int(most)))
    lost, reason = fraction_lost(part, variant.params)
    if invariant.kind == "small_memories":
        reason = _why_memories_hold_more(variant) or reason
        return _skip_if(reason, "EC:P7", "‖e'‖² <= γ ‖e + u‖²", partial(steps.has_small_memories, lost=lost))
    compare = partial(steps.has_near_estimates, lost=lost, is_before_mixing=argument("before_mixing", True))
    return _skip_if(reason, "EC:P6", "‖x - x̂'‖² <= γ ‖x - x̂‖²", compare)


def _why_memories_hold_more(variant: Variant) -> str:
    """Return why an error memory can exceed the residual of one update, or ""."""
    if view_gaps.UNMIXED in variant.reasons:
        return "a message has the updates of several steps"
    return "gradients decide which workers send" if "bits_sent" in variant.declarations.adaptive else ""


def _conservation_checks(variant: Variant) -> Iterator[Check]:
    """Check that no update is lost, if the state holds all messages in flight."""
    has_messages = variant.has("pendings") or variant.has("due_steps")
    if has_messages and variant.has("received_params") and not variant.has("lost_params"):
        check = Check("EC:I11", "applied + on its way + memories grow by Σ w u", steps.keeps_mass)
        yield _with_roles(check, variant, variant.views, {"pendings": None})


def _equation_checks(variant: Variant) -> Iterator[Check]:
    """Check the equations among the invariants, and the parts that have a matrix."""
    for declared in variant.invariants.equations:
        equations: Any = fit(declared, variant.algorithm, variant.state)
        reason = equations if isinstance(equations, str) else ""
        if rounding.eps(variant.params) > np.finfo(np.float32).eps:  # XLA rounds it in some places and not in others
            reason = "in half precision, rounding changes what a compressor or an outer optimiser does"
        compare = partial(routed.follows_equations, equations=equations, variant=variant)
        yield _skip_if(reason, str(declared), routed.EQUATIONS, Measure(compare, variant, declaration=declared))
    if parts := roles.parts(variant.declared, graphs.KINDS):
        yield Check("mixing", "mixing X gives W X", partial(graphs.match_matrices, graphs=parts))


def _bound_checks(variant: Variant) -> Iterator[Check]:
    """Check the variant's `consistency_bound` and the bound of its route.

    A `consistency_bound` that holds only on average is not checked.

    Checkpoints and records store the first of these bounds that a run has under the id
    EC:P4; see `Verdict.statement`.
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
