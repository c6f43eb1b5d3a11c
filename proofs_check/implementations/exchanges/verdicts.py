"""Compare the exchange of a watched job with a method's exchange.

The method is watched too, and the two descriptions are compared. If the method's own exchange is neither a mixing nor
an outer step, as with compression, the job's updates are replayed through it instead.

Gradients that no mixing fits are undecided if the workers stay equal. Changes that
equal workers all make alike, as in Lookahead, are not judged. In federated rounds, all
float tensors count.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from elastic_jax import base
from elastic_jax._methods import given
from elastic_jax.base import Algorithm
from proofs_check.implementations import replay
from proofs_check.implementations.exchanges import differences, report, servers, simulation, updates
from proofs_check.implementations.exchanges.description import Description, fit
from proofs_check.implementations.exchanges.differences import ExchangeFindings
from proofs_check.implementations.exchanges.recordings import Rounds, WorkerSteps
from proofs_check.implementations.finding import Finding

UNCHECKED = "The workers' own optimiser was not checked"


@dataclass(frozen=True, repr=False, eq=False)
class JobVerdict(Finding):
    """The verdict on a watched job, with its description."""

    description: Description = field(kw_only=True)

    def as_data(self) -> dict[str, Any]:
        """Return what `--json` writes: the keys of a description, and of a verdict."""
        verdict = {each.name: getattr(self, each.name) for each in fields(Finding) if each.name != "curves"}
        return report.as_data(self.description) | verdict

    def write_page(self, path: str | Path) -> None:
        """Write an HTML page with the verdict, the description and its figure."""
        from proofs_check.implementations.exchanges import page  # Matplotlib is slow to import

        *lines, verdict = str(self).splitlines()
        page.write(self.description, [verdict, *lines], path)


def compare(
    description: Description, build: Callable[..., Algorithm], arguments: dict[str, Any], name: str | None = None
) -> JobVerdict:
    """Return whether a job exchanges as a method does. The method's own `optimizer` and `step_size` are ignored.

    Raises:
        ValueError: the method cannot take the steps of the job's workers.
    """
    job = description.job
    arguments = {"num_workers": job.num_workers} | getattr(build, "keywords", {}) | arguments
    # The spy must be the workers' optimiser, and keep its state.
    replaced = {"step_size": None, "opt_states_at_averaging": "kept"}
    arguments |= {"optimizer": simulation.SPY} | {key: replaced[key] for key in replaced.keys() & arguments.keys()}
    algorithm = build(given.oracle, **arguments)
    if "leaf_order" in {
        *base.hyper_parameters(algorithm),
        *algorithm.asked,
    }:  # the stand-ins for the tensors have no forward pass
        arguments["leaf_order"] = "names"
    if isinstance(job, Rounds):
        outcome = servers.compare(description, job, algorithm, build, arguments)
    elif job.num_workers == 1:
        outcome = ExchangeFindings(doubts=["the recording has one worker, so it shows no exchange"])
    elif not description.course.updates_sq.any():
        outcome = ExchangeFindings(doubts=["the recording does not show the steps of the optimiser"])
    else:
        outcome = _compare_steps(description, job, algorithm, partial(build, **arguments))
    return _conclude(description, name or algorithm.name, outcome)


def _compare_steps(
    description: Description, job: WorkerSteps, algorithm: Algorithm, build: Callable[..., Algorithm]
) -> ExchangeFindings:
    bound, num_steps = base.hyper_parameters(algorithm), description.num_steps
    names = [f"fragment {number}" for number in range(bound.get("num_fragments", 1))]
    if bound.get("fragments") is not None:
        names = job.tensors.names(np.flatnonzero(job.tensors.have_role("parameter")))
    period = bound["period"] if isinstance(bound.get("period"), int) else min(num_steps, 64)
    prior = description.prior_steps or 0
    num_shown = (bound.get("first_exchange") or 0) + 5 * period + 1
    simulated = simulation.simulate(build, job.num_workers, names, prior + num_steps + num_shown, len(job.tensors.eps))
    if prior + 1 >= len(simulated.rows):
        return ExchangeFindings(
            doubts=[f"the recording begins after {prior} steps, too late to run the method that far"]
        )
    first_rounds = fit(simulated.take(0, num_shown))
    is_compressed = replay.is_compressed(algorithm)
    lines = [f"The method's {line[0].lower()}{line[1:]}" for line in report.describe_exchanges(first_rounds)]
    lines = [] if is_compressed else lines  # its small stand-ins for the tensors may be sent whole
    if simulated.is_random:
        return ExchangeFindings(
            doubts=["the method draws at random, so its exchanges cannot be compared one by one"], lines=lines
        )

    def compare_from(first: int) -> ExchangeFindings:
        method = fit(simulated.take(first, num_steps))
        outcome = differences.between_steps(description, _as_unexplained(method) if is_compressed else method)
        outcome.unchecked += [f"the steps from {method.num_steps} on"] * (method.num_steps < num_steps)
        return outcome

    outcome = compare_from(prior)
    if outcome.differences and description.begins_late:
        others = map(compare_from, _list_places(description, first_rounds))
        outcome = next((each for each in others if not each.differences), outcome)
    if outcome.is_unexplained and not outcome.differences:
        outcome = updates.replay_steps(description, job, build, outcome)
    if not (outcome.differences or outcome.doubts or outcome.has_seen_exchange):
        outcome = _explain_no_exchange(description, first_rounds, outcome)
    return replace(outcome, lines=lines + outcome.lines) if outcome.differences or outcome.doubts else outcome


def _as_unexplained(method: Description) -> Description:
    parameters, gradients = (
        [replace(group, unexplained=group.steps) for group in groups]
        for groups in (method.parameters, method.gradients)
    )
    return replace(method, parameters=parameters, gradients=gradients)


def _list_places(description: Description, method: Description) -> list[int]:
    """Return the candidate steps of the method at which a recording that starts mid-round could begin."""
    seen = [group.steps[0] for group in description.trained if group.steps]
    return sorted(t - min(seen) for group in method.parameters for t in group.steps if seen and t > min(seen))[:8]


def _explain_no_exchange(description: Description, method: Description, outcome: ExchangeFindings) -> ExchangeFindings:
    needed = min((group.steps[0] + 2 for group in method.parameters if group.steps), default=0)
    if needed > description.num_steps:
        reason = f"the recording ends before the first exchange; it needs {needed} steps"
        return replace(outcome, doubts=[reason], steps_needed=needed)
    if differences.CHANGED_GRADIENTS in outcome.unchecked:
        reason = "the method compresses or corrects the gradients, which only a replay can check; use `Recorder.record`"
        return replace(outcome, doubts=[reason])
    return replace(outcome, doubts=["no step shows an exchange, since the workers are equal anyway"])


def _conclude(description: Description, name: str, outcome: ExchangeFindings) -> JobVerdict:
    noun = "round" if isinstance(description.job, Rounds) else "step"
    first = instead = None
    if description.not_finite == "exchange":
        outcome.differences.append((description.num_steps, "its exchange turns finite parameters into NaN or infinity"))
    elif description.not_finite:
        outcome.doubts.append(f"the first {description.num_steps} {noun}s agree, but then the job is not finite")
    if outcome.differences:
        first, reason = min(outcome.differences, key=lambda each: each[0])
        instead = " ".join(report.describe_exchanges(description))
        verdict, last = "differs", f"Failed: the job differs from {name} from {noun} {first} on: {reason}. {UNCHECKED}."
    elif outcome.doubts:
        verdict, last = "undecided", f"Undecided: {outcome.doubts[0]}. {UNCHECKED}."
    else:
        has_others = len(description.trained) < len(description.parameters)
        unchecked = [UNCHECKED, *outcome.unchecked, *["tensors outside that optimiser, such as buffers"] * has_others]
        passed = f"Passed: the exchanges of all {description.num_steps} {noun}s agree with {name}"
        verdict, last = "agrees", f"{', but '.join([passed, *_list_caveats(description)])}. {', nor '.join(unchecked)}."
    return JobVerdict(
        verdict,
        [*report.as_lines(description, names_method=verdict != "agrees"), *outcome.lines, last],
        np.empty((0, 2)),
        first_differing_step=first,
        instead=instead,
        steps_needed=outcome.steps_needed,
        warnings=report.list_warnings(description),
        description=description,
    )


def _list_caveats(description: Description) -> list[str]:
    """Return the caveats to add to the verdict line, for users who read only that line."""
    factor = description.factor
    caveats = []
    if factor and factor.divides_twice:
        caveats.append(f"its gradients are 1/{factor.num_terms} of the mean")
    elif factor and factor.reading == "unknown":
        caveats.append("a sum and a mean of the gradients could not be told apart")
    if description.find_steps("has_leftover"):
        caveats.append("its gradients are not always cleared")
    return [" and ".join(caveats)] if caveats else []
