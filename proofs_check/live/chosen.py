"""Choose the live checks that apply to an algorithm, from its state and its declared arguments, never by its name."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import compressors, metrics, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import view_gaps
from elastic_jax.base import Algorithm, Constants, Params, Problem, module_of
from elastic_jax.compressors import Compressor
from elastic_jax.metrics import Measure
from proofs_check import cases, missing_messages
from proofs_check.live import ledger, steps, views
from proofs_check.live.carried import Check
from proofs_check.live.ledger import Plan
from proofs_check.live.rounding import Comparison, Step

NEVER = {
    "EC:P2, P3, P9": "need ∇f on all training data at every view",
    "EC:X, EC:T": "are about expectations, which need many runs: use `elastic-jax prove`",
}
"""{ids: reason} of the statements that cannot be checked within a single step."""

MOST_DATA = 2**16
"""The descent lemma is checked if the training data have at most this many numbers, so that f and ∇f are cheap."""

NEVER_ENDING = 10**9
"""Staleness in steps, so large that a bound covers it only if it holds for every schedule, not just on average."""

IN_EXPECTATION = "the compressor is a contraction in expectation only"
"""Why checks of single steps are skipped for random compressors."""

BALANCES = {
    "trackers": ("old_grads", "Σ_i y^i = Σ_i g^i"),
    "controls": ("mean_control", "Σ_i q^i = n q"),
    "duals": ("", "Σ_i π^i = 0"),
}
"""{field: (field with the same mean, or "" if it is 0, claim)} for corrections that must not change the mean of x."""


class Variant:
    """The properties of an algorithm that determine its checks."""

    def __init__(self, algorithm: Algorithm, params: Params) -> None:
        """Read the algorithm's declared arguments and the shapes of its state."""
        self.algorithm, self.params = algorithm, params
        # variants without these two arguments behave as if they had these values
        self.declared = {
            "substitute": False,
            "quantize_first": True,
            **algorithm.arguments,
            **cases.declared(algorithm),
        }
        self.state = jax.eval_shape(algorithm.init, jax.random.key(0), params)
        names = getattr(self.state, "_fields", ())
        self.fields = frozenset(name for name in names if jax.tree.leaves(getattr(self.state, name)))
        self.reasons = view_gaps.with_params(algorithm, params)
        is_sgd = isinstance(self.declared.get("step_size"), float)
        self.not_sgd = "" if is_sgd else "the optimiser is not SGD with a constant step size"
        self.compressor = self.declared.get("compressor")
        self.declared["lost"], self.not_contracted = _loss(self.compressor, params)


def _loss(compressor: Compressor | None, params: Params) -> tuple[float, str]:
    """Return γ, the largest fraction of a squared norm that is lost, and why it does not bound that of each message."""
    lost = 0.0 if compressor is None else compressors.residual_fraction(compressor, params)
    if lost is None:
        return math.inf, "the compressor is not a contraction"
    return lost, "" if compressor is None or compressor.is_pathwise else IN_EXPECTATION


def chosen(algorithm: Algorithm, params: Params, problem: Problem | None) -> tuple[Check, ...]:
    """Return all checks for a run of `algorithm`, including skipped ones. See `live.checks`."""
    arguments.instance("algorithm", algorithm, Algorithm, "made by a variant's build")
    arguments.arrays("params", params)
    variant = Variant(algorithm, params)
    of_views = views.check(variant.reasons, variant.fields, variant.declared)
    plan = _plan(variant, problem) if of_views.measure is not None else None
    checks = [
        Check("finite", "x and the views are finite", steps.is_finite),
        *_limits(variant),
        *_updates(variant),
        *_corrections(variant),
        of_views,
        *_kept(variant),
        _bound(variant),
        _descent(problem),
        *(Check(id, "not checked during a run", reason=reason) for id, reason in NEVER.items()),
    ]
    n = algorithm.num_workers
    return tuple(
        check._replace(measure=partial(_measured, check.measure, variant.declared), plan=plan, num_workers=n)
        if check.measure
        else check
        for check in checks
    )


def _plan(variant: Variant, problem: Problem | None) -> Plan | None:
    """Return the large tables of a variant whose views are checked; None if there are none."""
    names = {*ledger.OF_ROWS, *BALANCES} - {"memories"}
    if view_gaps.UNMIXED in variant.reasons or view_gaps.UNSEEN in variant.reasons:  # see `tables.is_mean`
        names |= {"local_params", "memories"}
    if "mean_grad" in variant.fields:
        names.add("tables")
    size = stacked.num_elements(variant.params)
    structure: Any = jax.tree.structure(variant.params)
    fields = {name: getattr(variant.state, name) for name in names & variant.fields}
    rows = {
        name: stacked.num_elements(field) / max(1, size)
        for name, field in fields.items()
        if structure == jax.tree.structure(field)
    }
    if max(rows.values(), default=0) <= ledger.MOST_ROWS:
        return None
    k = _num_active(variant, problem)
    large = {name: number for name, number in rows.items() if number > max(ledger.MOST_ROWS, 2 * k)}
    if not large:
        return None
    return Plan(variant.algorithm, variant.state, frozenset(large), math.ceil(max(large.values()) / k))


def _num_active(variant: Variant, problem: Problem | None) -> int:
    """Return k. The data of the run are not known here, so that the step gets an oracle that does without."""

    def oracle(keys: Any, views: Params, data: Any, workers: Any) -> tuple[Any, Params]:
        del keys, data
        return jnp.zeros(workers.shape, jnp.float32), views

    step, data = partial(variant.algorithm.step, oracle=oracle), () if problem is None else problem.data
    try:
        return len(jax.eval_shape(step, jax.random.key(0), variant.state, data)[1].workers)
    except Exception:  # a step that reads the data itself, or takes no oracle; any k gives valid checks
        return 1


def _measured(measure: Callable[[Step], Comparison], declared: Mapping[str, Any], step: Step) -> Comparison:
    # a resumed run keeps the order of the layers that it began with, which the checks could not know
    running = {} if step.algorithm is None else cases.declared(step.algorithm)
    kept: dict[str, Any] = {name: running[name] for name in ("leaf_order", "leaf_delays") if name in running}
    return measure(step._replace(declared={**declared, **kept}))


def _unless(reason: str, id: str, what: str, measure: Callable[[Step], Comparison]) -> Check:
    """Return the check, skipped if there is a reason."""
    return Check(id, what, reason=reason) if reason else Check(id, what, measure)


def _limits(variant: Variant) -> Iterator[Check]:
    """Check the weights, and the declared limits on ages, missing messages and crashed workers."""
    algorithm, declared, module = variant.algorithm, variant.declared, module_of(variant.algorithm)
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
    most_crashes = declared["crashes"].max_crashes if "crashes" in declared else None
    budgets = (most_crashes, declared.get("max_missing"), declared.get("max_lost"))
    for name, most in zip(("is_alive", "num_missing", "num_lost"), budgets, strict=True):
        if most is not None and name in variant.fields:
            yield Check("EC:P8", "no more missing than the budget", partial(steps.has_few_missing, most=int(most)))


def _updates(variant: Variant) -> Iterator[Check]:
    """Check how x moves by the updates, and how the updates follow from the gradients."""
    declared, what = variant.declared, "u = -α g"
    yield Check("EC:I1", "x moves by Σ w u", partial(steps.moves_by_updates, has_duals=_has_duals(variant)))
    if variant.algorithm.update_rule is not None:
        yield Check("updates", what, reason=f"the updates are {variant.algorithm.update_rule}")
    elif variant.not_sgd:
        yield Check("updates", what, reason=variant.not_sgd)
    elif "deadline" in declared:
        deadline, num_layers = declared["deadline"], len(jax.tree.leaves(variant.params))
        is_scaled = declared["is_corrected"] and deadline.chances is not None
        chances = deadline.chances(variant.algorithm.num_workers, num_layers) if is_scaled else None
        what += " by the factor of each layer, and the seconds, with the deadline drawn again"
        yield Check("updates", what, partial(steps.is_by_layers, chances=chances))
    # variants without the argument `error_feedback`, or whose workers have parameters of their own, compress something
    # other than the update
    elif declared.get("error_feedback", True) or declared["lost"] == 0 or view_gaps.UNMIXED in variant.reasons:
        yield Check("updates", what, steps.is_plain)
    else:
        yield _unless(variant.not_contracted, "EC:P6", "‖u + α g‖² <= γ ‖α g‖²", steps.is_contracted)


def _has_duals(variant: Variant) -> bool:
    """Return whether the state has duals that add up to 0. Those of inexact ADMM, with `second_moments`, do not."""
    return "duals" in variant.fields and not hasattr(variant.state, "second_moments")


def _corrections(variant: Variant) -> Iterator[Check]:
    """Check what is kept to correct gradients or messages: duals, trackers, controls, memories and estimates."""
    fields = variant.fields
    if hasattr(variant.state, "second_moments"):
        partly = "with second moments, a dual moves only part of the way to the negative gradient"
        reason = partly if "second_moments" in fields else variant.not_sgd
        yield _unless(reason, "AD:I1", "π' = -g", steps.has_learnt)
    for rows, (mean, what) in BALANCES.items():
        if rows in fields and (rows != "duals" or _has_duals(variant)):
            yield _unless(variant.not_sgd, "CM:I1", what, partial(steps.has_balance, rows=rows, mean=mean))
    if variant.compressor is not None and "memories" in fields:
        reason = _holds_more(variant) or variant.not_contracted
        yield _unless(reason, "EC:P7", "‖e'‖² <= γ ‖e + u‖²", steps.has_small_memories)
    if variant.compressor is not None and "estimates" in fields:
        yield _unless(variant.not_contracted, "EC:P6", "‖x - x̂'‖² <= γ ‖x - x̂‖²", steps.has_near_estimates)


def _holds_more(variant: Variant) -> str:
    """Return why a memory can hold more than a compressor leaves of one update, or "" if it cannot."""
    if view_gaps.UNMIXED in variant.reasons:
        return "a message has the updates of several steps"
    is_adaptive = "bits_sent" in getattr(module_of(variant.algorithm), "ADAPTIVE", ())
    return "gradients decide which workers send" if is_adaptive else ""


def _kept(variant: Variant) -> Iterator[Check]:
    """Check that no update is lost, and the mean of gradient tables, if the state has all that they consist of."""
    fields = variant.fields
    has_messages = "pendings" in fields or {"messages", "due_steps"} <= fields
    if has_messages and "received_params" in fields and "lost_params" not in fields:
        yield Check("EC:I11", "applied + on its way + memories grow by Σ w u", steps.keeps_mass)
    if {"tables", "mean_grad"} <= fields:
        yield Check("FS:I1", "mean of the tables", steps.has_mean_of_tables)


def _bound(variant: Variant) -> Check:
    """Check the variant's `consistency_bound`, with M the largest ‖g‖ so far, unless it only holds on average."""
    # the id of EC:X1 in checkpoints and records, see `verdict.STATEMENTS`
    id, what = "EC:P4", "‖x - v‖² <= bound of the variant, M = max ‖g‖ so far"
    bound = promised(variant)
    if isinstance(bound, str):
        return Check(id, what, reason=bound)
    has_drift = view_gaps.UNDELIVERED in variant.reasons
    return Check(id, what, partial(steps.is_bounded, bound=bound, has_drift=has_drift))


def promised(variant: Variant) -> float | str:
    """Return the variant's bound on ‖x - v‖² in every run for M = 1, or why there is none."""
    if variant.compressor is not None and not variant.compressor.is_pathwise:
        return IN_EXPECTATION
    if averaged := cases.averages_over(variant.algorithm, NEVER_ENDING):
        return f"the bound is an average over `{averaged[0]}`; EC:E2 has one for a single schedule"
    bound_of = variant.algorithm.consistency_bound
    small, large = (bound_of(Constants(grad_second_moment=moment), variant.params) for moment in (1.0, 4.0))
    if small is None or large is None:
        return "the variant does not have a bound that depends on M alone"
    if not math.isclose(4 * small, large, rel_tol=1e-9):
        return "the bound is not proportional to M²"
    return float(small)


def _descent(problem: Problem | None) -> Check:
    id, what = "EC:P1", "f(x') <= f(x) + ⟨∇f(x), x' - x⟩ + (L/2) ‖x' - x‖²"
    if problem is None or problem.constants.smoothness is None:
        return Check(id, what, reason="the smoothness L of the objective is unknown")
    num_numbers = sum(leaf.size for leaf in jax.tree.leaves(problem.data))
    if num_numbers > MOST_DATA:
        return Check(id, what, reason=f"computing ∇f on {num_numbers} numbers of data in every step is too expensive")
    objective = cast(Measure, metrics.objective(problem, 1).measure)
    return Check(id, what, partial(steps.descends, objective=objective, smoothness=problem.constants.smoothness))
