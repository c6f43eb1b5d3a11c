"""Choose and check the statements that the arrays of a recorded run can test.

A single run cannot test statements about expectations, so only statements that hold in every run are checked. Bounds
use M, the norm of the longest gradient in the run, or a larger value from the file. A step is left out if the run has
overflowed, if it needs an x from before the recording, or if rounding errors are larger than what is compared.
"""

import functools
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np

from proofs_check import evidence, record
from proofs_check.record import Comparison, Hypothesis, Judgement
from proofs_check.recorded import constant
from proofs_check.recorded.files import row_of
from proofs_check.recorded.steps import Steps, shifts_of, worst
from proofs_check.report import Outcome
from proofs_check.theory.consistency.error_feedback import minkowski_constant
from proofs_check.trajectory import max_norm, norm, norms


class StepSides(NamedTuple):
    """The two sides of a check in one step. For an equality, they are the residual and the largest rounding error."""

    measured: float
    claimed: float
    rounding: float = 0.0
    """The largest violation of an inequality that rounding can explain."""
    effect: float = 0.0
    """The magnitude of the quantity that an equality tests, such as the update."""
    coarsest: float = 0.0
    """The largest rounding error of any entry, if it is larger than `claimed`."""


LEFT_OUT = StepSides(0.0, 0.0)
"""The placeholder for a step in which the check could not have failed."""

Measure = Callable[[Steps, int], StepSides]
"""`measure(steps, t)`."""

_NO_FACTOR = "a memory is longer than its message, but without `contraction_factor` the compressor may do that"
_HIDDEN = "both sides are zero, or smaller than the rounding errors of the run"


def outcomes(steps: Steps, *, setting: str = "the recorded run") -> list[Outcome]:
    """Return one outcome for each statement that concerns the run; a check is skipped if an array for it is missing.

    Args:
        steps: the steps of the run.
        setting: name of the run in the records.
    """
    checks_by_id: dict[str, list[Judgement]] = {}
    started_at = time.perf_counter()
    for id, name, kind, missing, measure in _applicable_statements(steps):
        hypotheses = [Hypothesis(array, False, "not in the file") for array in missing]
        if not hypotheses and kind != "equality":
            hypotheses = [*_common_hypotheses(steps), *_specific_hypotheses(steps, measure)]
        check = _judge_statement(steps, measure, (id, name, kind, setting), hypotheses)
        checks_by_id.setdefault(id, []).append(check)
    seconds = time.perf_counter() - started_at
    return [Outcome(id, checks, [], seconds / len(checks_by_id)) for id, checks in checks_by_id.items()]


def _applicable_statements(steps: Steps) -> Iterator[tuple[str, str, str, list[str], Measure]]:
    """Yield (id, form, kind, missing arrays, measure) for each statement that applies to the run."""
    run = steps.run
    missing_updates = [] if steps.has_updates else ["updates"]
    if run.mixing is not None:
        missing_rows = missing_updates + ([] if run.views is not None else ["views"])
        if not missing_rows and steps.num_active != run.mixing.shape[-1]:
            missing_rows = ["a view of every worker in every step"]
        yield "CO:I1", "x is the mean of the workers", "equality", missing_rows, _is_mean
        yield "CO:I1", "mixing does not move the mean", "equality", missing_rows, _keeps_mean
        yield "CO:I2", "one step", "equality", missing_rows, _is_mixed
        yield "CO:I3", "one step", "upper", missing_rows, _spread_contracts
        return

    if run.memories is None:
        yield "EC:I1", "one step", "equality", missing_updates, _moves_by_updates
    else:
        yield "EC:I11", "one step, with the memories", "equality", missing_updates, _moves_by_updates
        yield "EC:P7", "one step", "upper", missing_updates, _memory_contracts
        if run.contraction_factor is not None:
            yield "EC:E7", "b(γ) M", "upper", missing_updates, _is_within_memories

    missing_ages = [name for name in ("views", "staleness") if getattr(run, name) is None]
    if run.overlapped_writes is not None:
        missing = missing_updates + missing_ages
        yield "EC:I6", "views miss only parts of recent writes", "equality", missing, _view_has_writes
        yield "EC:P5", "in every run", "upper", missing, _is_within_window
        yield "EC:E3", "τ M", "upper", missing, _is_within_writes
        return
    if run.views is not None or run.staleness is not None:
        yield "EC:I2", "views are x of `staleness` steps ago", "equality", missing_ages, _view_has_age
    if run.staleness is not None:
        yield "EC:E2", "s M", "upper", missing_updates, _is_within_ages


def _common_hypotheses(steps: Steps) -> Iterator[Hypothesis]:
    """Yield the hypotheses of all bounds: weights sum to at most 1, and no gradient is longer than a given M."""
    run = steps.run
    total = float(steps.over(lambda t: np.abs(steps.weights(t)).sum()).max())
    yield Hypothesis("weights sum to at most 1", total <= 1 + 1e-5, f"they sum to {total:.4g}")
    if run.grad_second_moment is not None:
        longest = steps.longest_gradient
        limit = run.grad_second_moment**0.5
        holds = longest is None or longest <= limit + float(steps.rounding(updates=limit))
        yield Hypothesis("no gradient is longer than M", holds, f"one has length {longest}, M is {limit:.4g}")


def _specific_hypotheses(steps: Steps, measure: Measure) -> Iterator[Hypothesis]:
    """Yield the additional hypotheses that only some bounds need."""
    run = steps.run
    if measure is _is_within_ages and run.memories is not None:
        yield Hypothesis("equal weights", not np.ptp(run.weights), "x_t includes the memories with one weight")
    if measure is _is_within_memories and run.memories is not None:
        first = float(norms(row_of(run.memories, 0)).max())
        is_small = first <= _memory_constant(steps) * steps.longest_update + float(steps.rounding(memories=first))
        yield Hypothesis("the first memories are within the bound", is_small, f"one has length {first:.4g}")
    if measure is _spread_contracts and run.mixing is not None:
        error = max_norm(run.mixing.astype(np.float64).sum(axis=2) - 1)
        is_stochastic = error <= float(steps.rounding(views=1.0))
        yield Hypothesis("rows of W sum to 1", is_stochastic, f"one is off by {error:.3g}")


def _judge_statement(
    steps: Steps, measure: Measure, names: tuple[str, str, str, str], hypotheses: list[Hypothesis]
) -> Judgement:
    """Judge one statement, and return its check with the number of steps that it covers.

    `names` is (id, form, kind, setting).
    """
    sides = functools.cache(lambda: steps.over(lambda t: measure(steps, t)).T)
    check = record.judge(*names, hypotheses, lambda: _compare_sides(steps, *sides()[:3]), steps=steps.run.num_steps)
    if check.verdict == "skipped":
        return check

    measured, claimed, rounding, effects, coarsest = sides()
    num_covered = np.sum(np.isfinite(measured + claimed) & (np.maximum(measured, claimed) > rounding))
    check = check._replace(covers=f"{num_covered} of the steps of this run: {steps.sizes}")
    if effects.any():
        has_effect = (effects > 0) & np.isfinite(effects + coarsest)
        noticed = np.maximum(claimed, coarsest)[has_effect] / effects[has_effect]
        check = check._replace(resolution=float(np.min(noticed, initial=np.inf)))
    if check.verdict == "violated" and measure is _memory_contracts and steps.run.contraction_factor is None:
        return check._replace(verdict="undecided", reason=_NO_FACTOR)
    return check._replace(reason=_HIDDEN, where="") if check.verdict == "vacuous" else check


def _compare_sides(steps: Steps, measured: np.ndarray, claimed: np.ndarray, rounding: np.ndarray) -> Comparison:
    comparison = evidence.compared(measured[None], claimed[None], rounding=rounding, is_exact=True)
    # an infinite or undefined result of finite numbers is a mistake of the program, and not an overflow
    for t in np.flatnonzero(~np.isfinite(measured[: steps.first_overflow]))[:1]:
        return Comparison(float(measured[t]), float(claimed[t]), None, f"t = {t}: not finite", None, False, False)
    return comparison


def _equality_sides(errors: np.ndarray, allowed: np.ndarray, effects: np.ndarray) -> StepSides:
    """Return the sides of an equality, or `LEFT_OUT` if it holds but rounding hides the `effects` that it tests."""
    sides = StepSides(*worst(errors, allowed), effect=max_norm(effects), coarsest=float(np.max(allowed)))
    return LEFT_OUT if sides.measured <= sides.claimed and np.all(np.abs(effects) <= allowed) else sides


def _worst_worker_sides(measured: np.ndarray, claimed: np.ndarray, rounding: np.ndarray) -> StepSides:
    """Return the sides of the worker that exceeds its bound the most, after allowing for rounding.

    If no worker exceeds its bound, use the worker with the largest measured value.
    """
    excess = measured - claimed - rounding
    worker = int(np.argmax(excess if np.any(excess > 0) else measured))
    return StepSides(float(measured[worker]), float(claimed[worker]), float(rounding[worker]))


def _moves_by_updates(steps: Steps, t: int) -> StepSides:
    """Check x_{t+1} + Σ_i w^i e_{t+1}^i = x_t + Σ_i w^i (e_t^i + u_t^i) + shift, with e = 0 without memories."""
    old = steps.params(t)
    new = steps.params(t + 1)
    weights = steps.weights(t)[:, None]
    weighted_updates = weights * steps.updates(t)
    error = new - old - weighted_updates.sum(axis=0) - steps.shift(t)
    moves = np.abs(weighted_updates).sum(axis=0) + np.abs(steps.shift(t))
    allowed = steps.rounding(params=np.abs(old) + np.abs(new), updates=moves)
    if steps.run.overlapped_writes is not None:  # x_t may be computed as x_0 plus a sum, whose terms are that large
        allowed += steps.rounding(params=steps.params(0))
    if steps.run.memories is not None:
        before, after = _active_memories(steps, t)
        error += (weights * (after - before)).sum(axis=0)
        allowed += steps.rounding(memories=(np.abs(before) + np.abs(after)).sum(axis=0))
    return _equality_sides(error, allowed, moves)


def _active_memories(steps: Steps, t: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the memories of the workers that are active in step t, before and after it, both [k, d]."""
    memories = steps.run.memories
    workers = steps.run.workers[t]
    return row_of(memories, (t, workers)), row_of(memories, (t + 1, workers))


def _memory_contracts(steps: Steps, t: int) -> StepSides:
    """Check ‖e_{t+1}^i‖ <= √γ ‖e_t^i + u_t^i‖ for the worker closest to violating it; γ = 1 if it is not given."""
    before, after = _active_memories(steps, t)
    updates = steps.updates(t)
    contraction = steps.run.contraction_factor
    lost = 1.0 if contraction is None else 1 - contraction
    rounding = steps.rounding(memories=np.abs(before) + np.abs(after), updates=updates)
    measured, uncompressed, slack = norms([after, before + updates, rounding])
    return _worst_worker_sides(measured, lost**0.5 * uncompressed, slack)


def _view_has_age(steps: Steps, t: int) -> StepSides:
    """Check v_t^i = x_{t-s}, where s is the staleness in the file."""
    run = steps.run
    assert run.staleness is not None
    ages = run.staleness[t]
    views = steps.views(t)
    assert views is not None
    if np.any(ages < 0):
        return StepSides(float("inf"), 0.0)
    if np.all(ages > t):
        return LEFT_OUT

    # older views are from before the recording
    views = views[ages <= t]
    read_steps = t - ages[ages <= t]
    expected = row_of(run.params, read_steps)
    later = row_of(run.params, read_steps + 1)
    return _equality_sides(views - expected, steps.rounding(views=views, params=expected), later - expected)


def _is_within_ages(steps: Steps, t: int) -> StepSides:
    """Check ‖x_t - v_t^i‖ <= Σ_{r=t-s}^{t-1} α_r M, plus the memories at step t - s and the shifts since then."""
    run = steps.run
    assert run.staleness is not None
    ages = np.clip(run.staleness[t], 0, t)
    distances = np.where(run.staleness[t] > t, 0.0, constant.distances(steps, t))
    held = np.array([norm(constant.held_back(steps, t - age)) for age in ages])
    if shifts_of(run) is not None:
        held += [sum(norm(steps.shift(r)) for r in range(t - age, t)) for age in ages]
    claimed = ages * steps.longest_update + held
    # each of the s steps rounds x, and all can do so in the same direction
    drift = ages * steps.num_active / 2 * float(steps.limits("params").eps) * norm(steps.params(t))
    return _worst_worker_sides(
        distances, claimed, _distance_tolerance(steps, t) + drift + steps.rounding(updates=claimed, memories=held)
    )


def _view_has_writes(steps: Steps, t: int) -> StepSides:
    """Check v_t = x_{t-s} + Σ_r D_{t,r} w_r, summed over the writes that overlap the read; see `shared_memory`."""
    read = steps.shared_reads[t]
    sides = StepSides(*read.error)
    write = norm(steps.weights(t) @ steps.updates(t))
    return LEFT_OUT if sides.measured <= sides.claimed and write <= read.slack else sides._replace(effect=float(write))


def _is_within_window(steps: Steps, t: int) -> StepSides:
    """Check ‖x_t - v_t‖ <= Σ_r ‖w_r‖, summed over the τ writes that the read may have missed."""
    read = steps.shared_reads[t]
    return StepSides(read.distance, read.window, read.slack)


def _is_within_writes(steps: Steps, t: int) -> StepSides:
    """Check ‖x_t - v_t‖ <= α τ M with the τ of this read. This implies the recalled √d τ M with the largest τ."""
    read = steps.shared_reads[t]
    return StepSides(read.distance, read.num_unseen * steps.longest_update, read.slack)


def _memory_constant(steps: Steps) -> float:
    """Return b(γ); the memory of each worker is at most b(γ) α M."""
    contraction = steps.run.contraction_factor
    assert contraction is not None
    return float(minkowski_constant(1 - contraction))


def _is_within_memories(steps: Steps, t: int) -> StepSides:
    """Check ‖x_t - v_t‖ <= b(γ) α M, where x_t - v_t is the mean of the memories.

    If workers take turns, the bound is multiplied by n/k.
    """
    memories = steps.run.memories
    factor = _memory_constant(steps)
    assert memories is not None
    share = float(steps.weights(t).max()) * memories.shape[1]
    claimed = share * (factor * steps.longest_update)
    # the rounding error of each step is in the memory, like an update
    rounding = steps.rounding(memories=claimed, updates=share * steps.longest_update) * (1 + factor)
    return StepSides(norm(constant.held_back(steps, t)), claimed, float(rounding))


def _distance_tolerance(steps: Steps, t: int) -> float:
    """Return the largest rounding error of the distance of a view from x_t."""
    params = steps.params(t)
    return norm(np.maximum(steps.rounding(params=params), steps.rounding(views=params)))


def _is_mean(steps: Steps, t: int) -> StepSides:
    """Check x_t = (1/n) Σ_i x_t^i."""
    rows = steps.rows(t)
    params = steps.params(t)
    allowed = steps.rounding(params=params, views=np.abs(rows).mean(axis=0))
    return _equality_sides(params - rows.mean(axis=0), allowed, rows)


def _keeps_mean(steps: Steps, t: int) -> StepSides:
    """Check x_{t+1} = x_t + (1/n) Σ_i u_t^i, where x is the mean over all workers."""
    old = steps.params(t)
    new = steps.params(t + 1)
    rows = steps.rows(t)
    updates = steps.updates(t)
    allowed = steps.rounding(params=abs(old) + abs(new), views=abs(rows).mean(0), updates=abs(updates).mean(0))
    return _equality_sides(new - old - updates.mean(axis=0), allowed, abs(updates) + abs(rows - old))


def _mixing_error(steps: Steps, t: int, sizes: np.ndarray) -> np.ndarray:
    """Return the largest rounding error of X_{t+1}, [n, d], from the sizes that `Steps.mixed` returns."""
    return steps.rounding(views=sizes, updates=np.abs(steps.updates(t)).max(axis=0))


def _is_mixed(steps: Steps, t: int) -> StepSides:
    """Check X_{t+1} = W_t (X_t + U_t), or W_t X_t + U_t if `Steps.combines_first`. All steps use the same form."""
    if t + 1 == steps.run.num_steps:  # the file does not have X_T
        return LEFT_OUT
    with_updates, without_updates, sizes = steps.mixed(t)
    expected = without_updates if steps.combines_first else with_updates
    return _equality_sides(steps.rows(t + 1) - expected, _mixing_error(steps, t, sizes), expected - steps.rows(t))


def _spread_contracts(steps: Steps, t: int) -> StepSides:
    """Check ‖(I - J) X_{t+1}‖ <= ζ ‖(I - J) X_t‖ + y ‖(I - J) U_t‖, with ζ = ‖W_t - J‖.

    y = ζ, or 1 if mixing comes first.
    """
    if t + 1 == steps.run.num_steps:  # the file does not have X_T
        return LEFT_OUT
    matrix = row_of(steps.run.mixing, t)
    spectral_norm = float(np.linalg.norm(matrix - 1 / len(matrix), ord=2))
    spread = constant.spread(steps.rows(t))
    update_spread = constant.spread(steps.updates(t))
    claimed = spectral_norm * spread + (1.0 if steps.combines_first else spectral_norm) * update_spread
    rounding = norm(_mixing_error(steps, t, steps.mixed(t)[2]))
    return StepSides(constant.spread(steps.rows(t + 1)), claimed, rounding)
