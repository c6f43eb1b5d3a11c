"""Find where the description of a job differs from a method's, beyond the uncertainty of the fits."""

from dataclasses import dataclass, field, replace

import numpy as np

from proofs_check.implementations.exchanges import matrices, outer, words
from proofs_check.implementations.exchanges.channels import Models, Parameters
from proofs_check.implementations.exchanges.description import Description
from proofs_check.implementations.exchanges.groups import Group
from proofs_check.implementations.exchanges.mixing import distinct_rows
from proofs_check.implementations.exchanges.recordings import Rounds, WorkerSteps

CHANGED_GRADIENTS = "how the method changes the gradients"
NOT_SEEN = "and the job does not"


@dataclass
class ExchangeFindings:
    """The findings of a comparison."""

    differences: list[tuple[int, str]] = field(default_factory=list)
    """(first step or round whose parameters are affected, description) of each difference."""
    doubts: list[str] = field(default_factory=list)
    """Reasons why the job cannot pass."""
    unchecked: list[str] = field(default_factory=list)
    """Aspects that were not checked, even if the job passes."""
    lines: list[str] = field(default_factory=list)
    has_seen_exchange: bool = False
    is_unexplained: bool = False
    """True if no fit explains how the method exchanges parameters."""
    steps_needed: int | None = None

    def add(self, other: "ExchangeFindings") -> None:
        """Merge in the findings about another group."""
        self.differences += other.differences
        self.doubts += other.doubts
        self.unchecked += [each for each in other.unchecked if each not in self.unchecked]
        self.has_seen_exchange |= other.has_seen_exchange
        self.is_unexplained |= other.is_unexplained


def between_steps(job: Description, method: Description) -> ExchangeFindings:
    """Compare a job with the same number of steps of a method. Each group of the job may match any fragment."""
    if _averages_elsewhere(job, method) or _averages_elsewhere(method, job):
        reason = "one of the job and the method exchanges gradients, and the other updates"
        return ExchangeFindings(doubts=[f"{reason}; those are the same only for a linear optimiser, such as SGD"])
    outcome = ExchangeFindings()
    matched = set()
    for found in job.trained:
        group = _as_before_step(found) if job.mixes_before_step else found
        outcomes = [_compare_parameters(group, other, job) for other in method.parameters]
        best = max(
            range(len(outcomes)), key=lambda place: min((t for t, _ in outcomes[place].differences), default=np.inf)
        )
        matched.add(best)
        outcome.add(_name_group(outcomes[best], found, job.trained, job))
    for place, other in enumerate(method.parameters):
        if place not in matched and other.steps and not outcome.is_unexplained and job.trained:
            outcome.differences += _compare_timetables(job.trained[0], other, "parameters")
    outcome.add(_compare_gradients(job, method))
    if job.hidden_step and (unseen := [each for each in outcome.differences if each[1].endswith(NOT_SEEN)]):
        outcome.differences = [each for each in outcome.differences if each not in unseen]
        outcome.doubts.insert(0, f"the exchange may lie inside the step of {job.hidden_step}. {words.RECORD_STEP}")
    return outcome


def between_rounds(description: Description, job: Rounds, server: Group, shares: list[np.ndarray]) -> ExchangeFindings:
    """Compare a job's rounds with a method's server, which weights the clients of round r by `shares[r]`."""
    outcome = ExchangeFindings()
    rounds = range(description.num_steps)
    expected = replace(server, steps=[*rounds], matrices=[] if server.outer else [shares[r][None] for r in rounds])
    for group in description.trained:
        kept = sorted(set(np.flatnonzero(~group.is_blind).tolist()) - set(group.steps))
        found = ExchangeFindings([(r, "the server keeps its own values") for r in kept])
        if group.outer and server.outer:
            weights = group.outer.form.weights
            for r in group.steps:
                used = outer.client_weights(weights, len(shares[r]), job.sizes[r])
                if np.abs(used - shares[r]).max() > 1e-4:
                    found.differences.append((r, "it gives its clients other weights"))
            expected = replace(expected, outer=server.outer._replace(form=group.outer.form))
        found.differences += _test_undetermined(group, expected, Models(job), delay=0)
        judged = _doubt_if_coarse(group, expected, description, is_late=job.lacks_starts)
        found.add(_compare_rules(judged, expected, job.num_workers, is_late=job.lacks_starts, delay=0))
        outcome.add(_name_group(found, group, description.trained, description))
    return outcome


def _averages_elsewhere(first: Description, second: Description) -> bool:
    """Return whether both keep their workers equal: `first` through gradients, `second` by averaging updates."""
    if not (first.gradients and first.gradients[0].steps and len(first.trained) == len(second.trained) == 1):
        return False
    (by_gradients,), (by_updates,) = first.trained, second.trained
    if by_gradients.steps or not by_updates.steps or by_updates.is_local or by_updates.outer:
        return False
    are_means = all(
        np.ptp(matrix) == 0 and np.isclose(matrix[0].sum(), 1) for matrix, _ in matrices.count(by_updates.matrices)
    )
    return bool(are_means and by_gradients.is_equal.all() and by_updates.is_equal.all())


def _as_before_step(group: Group) -> Group:
    """Attribute an exchange between a backward pass and its optimiser step to that step, as D-PSGD does."""
    is_blind, is_equal = np.append(True, group.is_blind[:-1]), np.zeros_like(group.is_equal)
    steps, unexplained, undetermined = (
        [t + 1 for t in each] for each in (group.steps, group.unexplained, group.undetermined)
    )
    return replace(
        group,
        steps=steps,
        unexplained=unexplained,
        undetermined=undetermined,
        is_blind=is_blind,
        is_equal=is_equal,
        mixes_earlier=True,
    )


def _name_group(outcome: ExchangeFindings, group: Group, groups: list[Group], job: Description) -> ExchangeFindings:
    if len(groups) == 1:
        return outcome
    names = words.list_some(job.job.tensors.names(group.numbers), 2)
    return replace(outcome, differences=[(t, f"for {names}, {text}") for t, text in outcome.differences])


def _compare_parameters(group: Group, other: Group, job: Description) -> ExchangeFindings:
    if group.is_local and other.steps:
        return ExchangeFindings(
            doubts=["the workers never differ, so the job's steps look the same without any exchange"]
        )
    if group.is_local:
        return ExchangeFindings(unchecked=["the changes that all workers make alike between steps"])
    if other.unexplained or other.undetermined:
        return ExchangeFindings(is_unexplained=True)
    outcome = ExchangeFindings(_compare_timetables(group, other, "parameters"))
    if isinstance(job.job, WorkerSteps):
        outcome.differences += _test_undetermined(group, other, Parameters(job.job), delay=1)
    group = _doubt_if_coarse(group, other, job, is_late=job.begins_late)
    outcome.add(_compare_rules(group, other, job.job.num_workers, is_late=job.begins_late, delay=1))
    if apart := np.flatnonzero(other.is_equal & ~group.is_equal[: len(other.is_equal)]).tolist():
        outcome.differences.append((apart[0] + 1, "its workers differ where the method's are equal"))
    return outcome


def _test_undetermined(
    group: Group, other: Group, channel: Parameters | Models, *, delay: int
) -> list[tuple[int, str]]:
    """Return the first undetermined exchange whose data still rule out the method's matrix."""
    if group.is_inside or group.mixes_earlier or other.mixes_earlier:
        return []
    expected = dict(zip(other.steps, other.matrices, strict=False))
    previous = dict(zip(group.steps, [-1, *group.steps], strict=False))
    columns = channel.tensors.columns(group.numbers)
    for t in group.undetermined:
        if (matrix := expected.get(t)) is not None:
            sent, received, rounding, _ = channel.read(t, previous[t]).take(columns)
            if np.any(np.abs(received - distinct_rows(matrix) @ sent) > rounding):
                return [(t + delay, "the method's weights do not fit")]
    return []


def _doubt_if_coarse(group: Group, other: Group, job: Description, *, is_late: bool) -> Group:
    """Mark a group as undetermined if no outer step was fitted, but the method's matches it within rounding."""
    if group.outer or not other.outer or not group.steps or not set(group.steps) <= set(other.steps):
        return group
    if isinstance(job.job, Rounds):
        channel: Models | Parameters = Models(job.job)
        known = other.outer._replace(form=outer.OuterForm("sizes"))
    else:
        channel, known = Parameters(job.job), other.outer
    if not outer.holds(channel, other.steps, job.job.tensors.columns(group.numbers), known, is_late=is_late):
        return group
    return replace(group, unexplained=[], undetermined=group.steps)


def _compare_gradients(job: Description, method: Description) -> ExchangeFindings:
    other = method.gradients[0] if method.gradients else None
    if other is None or not other.is_explained:
        return ExchangeFindings(unchecked=[CHANGED_GRADIENTS])
    outcome = ExchangeFindings()
    for group in job.gradients:
        if not other.steps:  # a job may clip single entries or add a term, which is its optimiser's business
            fitted = [
                t
                for t, matrix in zip(group.steps, group.matrices, strict=True)
                if matrix is not None or group.is_equal[t]
            ]
            found = ExchangeFindings(_compare_timetables(replace(group, steps=fitted), other, "gradients"))
        else:
            found = ExchangeFindings(_compare_timetables(group, other, "gradients"))
            stay_equal = all(each.is_equal.all() for each in job.trained)
            if group.unexplained and (stay_equal or group.is_equal[group.unexplained].all()):
                found.doubts.append("the workers stay in step, but no mixing fits their gradients, as with compression")
            else:
                found.add(_compare_rules(group, other, job.job.num_workers, is_late=False, delay=1))
        outcome.add(_name_group(found, group, job.gradients, job))

    factor = job.factor
    if other.steps and not job.gradients:
        reason = "are equal" if job.num_equal_grads else "were not recorded"
        outcome.doubts.append(f"the workers' own gradients {reason}, so their exchange was not seen")
    elif other.steps and factor and factor.reading == "sum":
        outcome.differences.append(
            (job.gradients[0].steps[0] + 1, "it adds the gradients, and the method averages them")
        )
    elif other.steps and factor and factor.may_be_sum:
        outcome.doubts.append("the gradients may be a sum, which could not be told apart from a mean")
    return outcome


def _compare_timetables(group: Group, other: Group, what: str) -> list[tuple[int, str]]:
    where = "in" if what == "gradients" else "after"
    ours, theirs = set(group.steps), set(other.steps)
    extra = [t for t in group.steps if t not in theirs and t < len(other.is_blind)]
    missing = [t for t in other.steps if t not in ours and not group.is_blind[t]]
    return [
        *((t + 1, f"it exchanges {what} {where} step {t}, and the method does not") for t in extra[:1]),
        *((t + 1, f"the method exchanges {what} {where} step {t}, {NOT_SEEN}") for t in missing[:1]),
    ]


def _compare_rules(group: Group, other: Group, n: int, *, is_late: bool, delay: int) -> ExchangeFindings:
    """Compare the exchanges that job and method share. `delay` is 1 if an exchange first affects the next step."""
    expected = dict(zip(other.steps, other.matrices or [None] * len(other.steps), strict=True))
    undetermined = set(group.undetermined)
    common = [t for t in group.steps if t in expected and t not in undetermined]
    if not common:
        inside = f"they lie inside the optimiser's step. {words.RECORD_STEP}"
        reason = inside if group.is_inside else "the sample does not determine them"
        return ExchangeFindings(doubts=[f"the exchanges are in the right steps, but {reason}"] * bool(undetermined))
    misfit = ", but near the mean, as in a lower precision" * words.is_near_mean(group)
    outcome = ExchangeFindings(
        has_seen_exchange=True, unchecked=["the exchanges that are undetermined"] * bool(undetermined)
    )
    outcome.differences += [
        (t + delay, f"its exchange is unexplained{misfit}") for t in group.unexplained[:1] if t in expected
    ]
    # Single rounds of an outer step can be a mixing, as the first one of SlowMo is.
    if len(group.unexplained) >= len(common) or (outcome.differences and other.outer and not group.outer):
        return outcome

    if group.outer and other.outer:
        outcome.add(_compare_outer(group.outer, other.outer, n, [t + delay for t in common]))
        if group.begins_late and not is_late:
            outcome.doubts.append(
                "the later rounds agree, but the first does not start from the first parameters without momentum"
            )
    elif group.outer:
        outcome.differences.append((common[0] + delay, "it takes an outer step, and the method mixes"))
    elif other.outer:
        is_first_alike = abs(other.outer.fitted.coefficients()[0] - 1) < 1e-6 and len(common) > 1
        outcome.differences.append(
            (common[int(is_first_alike)] + delay, "it mixes, and the method takes an outer step")
        )
    elif group.mixes_changes:
        outcome.differences.append((common[0] + delay, "the weights of its clients do not sum to 1"))
    elif group.mixes_earlier != other.mixes_earlier:
        outcome.differences.append(
            (common[0] + delay, f"it mixes {'before' if group.mixes_earlier else 'after'} it applies its update")
        )
    else:
        slack = matrices.largest_error(group)  # one matrix stands for the estimates of many steps
        for t, matrix in zip(group.steps, group.matrices, strict=True):
            theirs = expected.get(t)
            if matrix is None or theirs is None:
                continue
            if np.abs(distinct_rows(matrix) - distinct_rows(theirs)).max() > 2 * slack:
                outcome.differences.append((t + delay, "it mixes with other weights"))
                break
    return outcome


def _compare_outer(found: outer.Outer, expected: outer.Outer, n: int, steps: list[int]) -> ExchangeFindings:
    error = 2 * (found.error + expected.error)
    forms = found.form, expected.form
    if forms[0]._replace(merge=0) != forms[1]._replace(merge=0) or abs(forms[0].merge - forms[1].merge) > error:
        is_own = forms[0].weights == "own"
        reason = "is on each worker's own change" if is_own else "has other weights, another overlap or another merge"
        return ExchangeFindings([(steps[0], f"its outer step {reason}")])

    def are_close(first: outer.Optimizer, second: outer.Optimizer) -> bool:
        is_sized = abs(first.step_size - second.step_size) <= error * max(abs(second.step_size), 0.1)
        return is_sized and abs(first.momentum - second.momentum) <= error and first.is_nesterov == second.is_nesterov

    if any(are_close(first, second) for first in found.optimizers for second in expected.optimizers):
        return ExchangeFindings(unchecked=["the kind of outer momentum"] * (len(found.optimizers) > 1))
    ratio = found.fitted.coefficients()[0] / expected.fitted.coefficients()[0]
    if abs(ratio - 1) > 2 * error:
        hint = ", as with the sum over workers instead of their mean" * bool(abs(ratio / n - 1) <= 2 * error)
        return ExchangeFindings([(steps[0], f"its first outer step is {ratio:.3g} times the method's{hint}")])
    if found.optimizers and expected.optimizers:
        return ExchangeFindings([(steps[min(1, len(steps) - 1)], "its outer step has another momentum")])
    return ExchangeFindings(unchecked=["the outer momentum"])
