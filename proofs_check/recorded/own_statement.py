"""Compare both sides of a user-defined statement on the arrays of a recorded run.

Constants such as L come from the run, not from `CONSTANTS`. The check assumes, and
cannot verify, that the run is one of METHODS on a function of the class.

An excess is undecided in these cases:

- The statement has a `grad_variance`, `AVERAGES_SCHEDULES`, or a method with a random
  compressor. Only `prove` and `tighten` take the mean.
- It is about exact gradients, and the file shows this neither by `grad_variance=0` nor
  by `slopes` that equal the mean of `grads`.
- A side reads an estimate of σ² or ζ², or a gradient is longer than the file's M.
- The run's L, c or M² is outside of `CONSTANTS`, and the statement does not read it.
- The rounding errors of all steps together can explain it.
"""

import time
from collections.abc import Iterator, Mapping

import numpy as np

from proofs_check import claims, evidence, record
from proofs_check.own import evaluation, runs
from proofs_check.own.statements import Statement
from proofs_check.record import Comparison, Hypothesis, Judgement
from proofs_check.recorded import as_run, shaken
from proofs_check.recorded.as_run import RecordedRun
from proofs_check.recorded.noise import Noise, has_exact_gradients
from proofs_check.recorded.steps import Steps
from proofs_check.report import Outcome

_ADDS_UP = "the rounding errors of all steps together can explain the excess"


def outcome(statement: Statement, steps: Steps, noise: Noise | str, *, setting: str) -> Outcome:
    """Compare both sides wherever they are finite. If an array is missing, the check is skipped and names it.

    Statements are about means over runs. An excess beyond rounding therefore counts as
    a violation only if this run is the only possible run for its problem and its
    constants are known. Otherwise the verdict is undecided, and both numbers are
    reported.

    Args:
        statement: as `own.statements.load` returns it.
        steps: the steps of the run.
        noise: as `recorded.measure_noise` returns it.
        setting: name of the run in the record.
    """
    started_at = time.perf_counter()
    try:
        with claims.as_numpy():
            check = _judge_statement(statement, steps, noise, setting)
    except claims.UnknownError as unknown:
        check = record.skip(statement.name, "one run", "upper", setting, str(unknown))
    return Outcome(statement.name, [check], [], time.perf_counter() - started_at)


def _judge_statement(statement: Statement, steps: Steps, noise: Noise | str, setting: str) -> Judgement:
    run = RecordedRun(steps, noise)

    def compare(*, adds_up: bool = False) -> Comparison:
        left, right = (np.asarray(side) for side in runs.sides(statement, run))
        rounding = shaken.rounding(statement, steps, noise, adds_up=adds_up)
        return evidence.compared(left[None], right[None], rounding=rounding, is_exact=True, counts=left != right)

    tests = _hypotheses(statement, steps, run)
    check = record.judge(statement.name, "one run", "upper", setting, tests, compare, steps=run.num_steps)
    check = check._replace(covers=_describe_coverage(statement, steps, run))
    if check.verdict != "violated":
        return check

    doubt = next(_undecided_reasons(statement, steps, run), "")
    if not doubt and compare(adds_up=True).holds:
        doubt = _ADDS_UP
    if not doubt:
        return check
    return check._replace(
        verdict="undecided", reason=f"{doubt}; in this run, {check.measured:.4g} > {check.claimed:.4g}"
    )


def _hypotheses(statement: Statement, steps: Steps, run: RecordedRun) -> list[Hypothesis]:
    """Return the hypotheses that `assume` and DIMENSION impose."""
    conditions = statement.assume(run) if statement.assume else {}
    if not isinstance(conditions, Mapping):
        raise TypeError(f"assume(run) returned {conditions!r}; it must return a mapping such as {{'α <= 1/L': True}}")
    tests = [Hypothesis(str(name), bool(holds), "in this run") for name, holds in conditions.items()]
    if isinstance(statement.dimension, int):
        dim = steps.run.params.shape[1]
        tests.append(Hypothesis(f"DIMENSION = {statement.dimension}", dim == statement.dimension, f"d = {dim}"))
    return tests


def _describe_coverage(statement: Statement, steps: Steps, run: RecordedRun) -> str:
    """Describe the sizes of the run and the assumptions that are not verified."""
    text = f"one run with {steps.sizes}, taken to be one of METHODS"
    if statement.has_function:
        text += " on a function of the class"
        if "values" in run.names_read:
            text += ", with f* = 0"
    if statement.has_noise and statement.has_symmetric_noise:
        text += "; its noise is taken to be symmetric"
    if statement.dimension is None and steps.run.params.shape[1] != statement.dim:
        text += f"; without DIMENSION, `prove` and `tighten` judge it for d = {statement.dim}"
    return text


def _undecided_reasons(statement: Statement, steps: Steps, run: RecordedRun) -> Iterator[str]:
    """Yield the reasons for which an excess in this run does not refute the statement."""
    constants = statement.constants
    recorded = steps.run
    if statement.averages_schedules or constants.grad_variance:
        yield "the claim is about means over runs"
    if constants.smoothness is not None and not has_exact_gradients(steps):
        yield "the claim is for exact gradients, which the file does not show; if they are, save grad_variance=0"
    for name in sorted(run.estimates_read):
        yield f"run.{name} is an estimate from this run; save it in the file if it is known"
    longest = as_run.longest_gradient(steps) or 0.0
    moment = recorded.grad_second_moment
    if moment is not None and longest > moment**0.5 + steps.rounding(grads=longest):
        yield "a gradient is longer than the file's M, which then limits only their mean"

    L = recorded.smoothness
    for name, letter, value, sign in (
        ("smoothness", "L", None if L is None else float(L.max()), 1),
        ("strong_convexity", "c", recorded.strong_convexity, -1),
        ("grad_second_moment", "M²", longest**2, 1),
    ):
        stated = getattr(constants, name)
        is_outside = None not in (value, stated) and sign * (value - stated) > evidence.MARGIN * stated
        if is_outside and name not in run.names_read:  # a side may have the number of CONSTANTS built in
            yield f"the statement is for {letter} = {stated:.4g}, and does not read the run's {letter} = {value:.4g}"
    for method in statement.methods.values():
        if evaluation.paths_of(statement, method).num_runs > 1:
            yield f"the claim is about means over the draws of METHODS[{method.name!r}]"
