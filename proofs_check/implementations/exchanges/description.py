"""Fit all exchanges of a job, and measure its step sizes and the distance between its workers."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from proofs_check.implementations import rank_files
from proofs_check.implementations.exchanges import channels, groups, recordings, timetables
from proofs_check.implementations.exchanges.groups import Group
from proofs_check.implementations.exchanges.recordings import Rounds, WorkerSteps

Progress = Callable[[str, int, int], None]
"""A progress callback: `progress(activity, steps done, total steps)`."""


class Factor(NamedTuple):
    """The ratio of the applied gradients to the mixed local gradients, over all steps."""

    low: float
    high: float
    num_terms: int
    """The number of gradients that a worker mixes."""
    after_backward: str | None
    """Set to "mean" or "sum" if `backward()` produces that reduction in every step, otherwise None."""
    reading: str
    """Set to "one" if the factor is always 1; otherwise "mean", "sum", or "unknown" if the data cannot decide."""

    @property
    def divides_twice(self) -> bool:
        """True if the factor is 1/n in every step."""
        return bool(np.allclose([self.low, self.high], 1 / self.num_terms, rtol=0.01)) and self.num_terms > 1

    @property
    def may_be_sum(self) -> bool:
        """True if there is evidence that the gradients are summed."""
        return self.reading == "sum" or (self.reading == "unknown" and (self.high > 1 or self.after_backward == "sum"))


@dataclass(frozen=True, eq=False)
class Description:
    """The exchanges and the trajectory statistics of a job with T steps or rounds."""

    job: WorkerSteps | Rounds
    course: timetables.Course
    parameters: list[Group]
    """The groups of all tensors that ever change or differ between workers. Large, trained ones come first."""
    gradients: list[Group] = field(default_factory=list)
    """The groups of gradients. Empty if the workers' local gradients were not recorded, or are all equal."""
    factor: Factor | None = None
    changes_grads_later: bool = False
    """True if the gradients were fitted as they were right after `backward()`, since the job changes them later."""
    num_seen_grads: int = 0
    """Number of steps in which all workers have finite local gradients."""
    num_equal_grads: int = 0
    """Number of those steps in which all local gradients are equal."""
    custom_step: str | None = None
    """The name of an optimiser whose step is not PyTorch's, and may contain an exchange."""
    is_seen_through: bool = False
    """True if that step is one of plain SGD, followed by the exchange that is described."""
    not_finite: str | None = None
    """What has made the parameters NaN or infinite at the end of the described steps: "exchange" or "step"."""
    restarts: Sequence[int] = ()
    warnings: Sequence[str] = ()

    @property
    def num_steps(self) -> int:
        """Number of steps T, up to the first step whose parameters are not finite."""
        return len(self.course.distances_sq)

    @property
    def hidden_step(self) -> str | None:
        """The name of an optimiser in whose step an exchange would not be seen."""
        return None if self.is_seen_through else self.custom_step

    @property
    def trained(self) -> list[Group]:
        """The groups that have parameters of the watched optimiser."""
        is_trained = self.job.tensors.have_role("parameter")
        return [group for group in self.parameters if is_trained[group.numbers].any()]

    @property
    def prior_steps(self) -> int | None:
        """Number of steps before the recording, according to the optimiser state; None if nonzero but unknown."""
        return next(iter(self.find_notes("prior_steps")), 0)

    @property
    def begins_late(self) -> bool:
        """True if the optimiser took steps before the recording; if that is not noted, if the workers start unequal."""
        return self.prior_steps != 0 if self.find_notes("prior_steps") else not self.course.starts_equal

    @property
    def mixes_before_step(self) -> bool:
        """True if parameters are exchanged between the backward pass and the optimiser's step."""
        num_exchanges = max((len(group.steps) for group in self.trained if not group.is_local), default=0)
        return 2 * len(self.find_steps("moves_after_backward")) > num_exchanges > 0

    @property
    def distances(self) -> np.ndarray | None:
        """float[T]. The workers' distance from their mean, in units of the root mean square of their updates."""
        update_sq = self.course.updates_sq.mean()
        return np.sqrt(self.course.distances_sq / update_sq) if update_sq > 0 else None

    @property
    def step_sizes(self) -> np.ndarray:
        """float[T, n, parameter groups]. The recorded step sizes; NaN where a worker did not record one."""
        notes = self.job.notes[: self.num_steps] if isinstance(self.job, WorkerSteps) else []
        num_groups = max(map(len, self.find_notes("step_sizes")), default=0)
        sizes = np.full((len(notes), self.job.num_workers, num_groups), np.nan)
        for t, workers in enumerate(notes if num_groups else ()):
            for worker, noted in enumerate(workers):
                sizes[t, worker, : len(noted.get("step_sizes", ()))] = noted.get("step_sizes", ())
        return sizes

    def find_notes(self, key: str) -> list[Any]:
        """Return the values of one of the recorder's notes, in the order of steps and workers."""
        notes = self.job.notes[: self.num_steps] if isinstance(self.job, WorkerSteps) else []
        return [noted[key] for workers in notes for noted in workers if key in noted]

    def find_steps(self, *keys: str) -> dict[int, list[int]]:
        """Return {step: the workers for which any of the notes `keys` is true}."""
        notes = self.job.notes[: self.num_steps] if isinstance(self.job, WorkerSteps) else []
        found = ([i for i, noted in enumerate(workers) if any(map(noted.get, keys))] for workers in notes)
        return {t: workers for t, workers in enumerate(found) if workers}


def describe(recording: rank_files.RankRecording, progress: Progress = lambda *_: None) -> Description:
    """Describe a recording of steps or rounds.

    Raises:
        ValueError: the ranks have no tensor in common, or the first step is not finite.
    """
    job, warnings = recordings.load(recording)
    description = fit(job, progress)
    if custom := next(filter(None, description.find_notes("optimizer")), None):
        description = replace(_see_through(description, progress) or description, custom_step=custom)

    last = description.num_steps
    noun, length = ("step", len(job.notes)) if isinstance(job, WorkerSteps) else ("round", len(job.sizes))
    if last < length:
        description = replace(description, not_finite="exchange" if _is_spoilt_by_exchange(job, last) else "step")
        cause = ", although the exchange before it got finite ones" * (description.not_finite == "exchange")
        warnings.append(f"the parameters are not finite in {noun} {last}{cause}. Only earlier {noun}s are described.")
    return replace(description, restarts=recording.restarts, warnings=warnings)


def _is_spoilt_by_exchange(job: WorkerSteps | Rounds, t: int) -> bool:
    """Return whether an exchange has made trained parameters non-finite, from numbers that are far from overflow."""
    if isinstance(job, Rounds):
        sent, received = np.delete(job.rows(t), 1, axis=0), job.rows(t)[1:2]
    else:
        sent, received = job.params(t - 1)[1], job.params(t)[0]
    is_trained = job.tensors.per_column(job.tensors.have_role("parameter"))
    largest = job.tensors.per_column(
        np.array([6e4 if each.dtype == "float16" else 3e38 for each in job.tensors.listed])
    )
    is_moderate = np.all(np.abs(sent) * len(sent) <= largest / 100)
    return bool(is_moderate and not np.isfinite(received[:, is_trained]).all())


def _see_through(description: Description, progress: Progress) -> Description | None:
    """Describe a job whose optimiser takes a step of plain SGD and then mixes; None if that does not explain it."""
    job, sizes = description.job, description.step_sizes
    assert isinstance(job, WorkerSteps)
    if not sizes.size or np.any(sizes > sizes[..., :1]) or np.any(sizes < sizes[..., :1]):
        return None
    is_trained = job.tensors.per_column(job.tensors.have_role("parameter"))

    def params(t: int) -> np.ndarray:
        (before, after), grads = job.params(t), job.grads(t)
        return np.stack(
            [before, after if grads is None else np.where(is_trained, before - sizes[t, :, :1] * grads[0], after)]
        )

    for num_steps in sorted({min(groups.NUM_PROBED, len(sizes)), len(sizes)}):  # most optimisers fail at once
        found = fit(job._replace(params=params, notes=job.notes[:num_steps]), progress)
        are_means = (np.allclose(matrix.sum(1), 1, atol=0.01) for each in found.trained for matrix in each.matrices)  # type: ignore[union-attr]
        if num_steps < 3 or any(each.outer or each.is_local or not each.is_explained for each in found.trained):
            return None
        if not all(are_means):
            return None
    return replace(found, is_seen_through=True)


def fit(job: WorkerSteps | Rounds, progress: Progress = lambda *_: None) -> Description:
    """Fit the exchanges of a loaded job, and return its description."""
    reading, fitting = partial(progress, "Reading parameters"), partial(progress, "Fitting parameters")
    with np.errstate(invalid="ignore", over="ignore"):
        if isinstance(job, Rounds):
            evidence, course = timetables.scan_rounds(job, reading)
        else:
            evidence, course = timetables.scan_parameters(job, reading)
        if not len(course.distances_sq):
            raise ValueError("the parameters are not finite in the first step, so no exchange can be described")
        channel = channels.Models(job) if isinstance(job, Rounds) else channels.Parameters(job)
        is_apart = _find_always_equal(evidence, course, job.tensors.have_role("buffer"))
        parts = (np.flatnonzero(is_part & ~course.is_constant) for is_part in (~is_apart, is_apart))
        parameters = [group for numbers in parts for group in groups.explain(channel, evidence, numbers, fitting)]
        description = Description(job, course, _sort(parameters, job))
        return _add_gradients(description, job, progress) if isinstance(job, WorkerSteps) else description


def _sort(found: list[Group], job: WorkerSteps | Rounds) -> list[Group]:
    """Put trained tensors first, and among those the largest group."""
    is_trained = job.tensors.have_role("parameter")
    sizes = np.array([tensor.size for tensor in job.tensors.listed])
    return sorted(found, key=lambda group: (not is_trained[group.numbers].any(), -sizes[group.numbers].sum()))


def _find_always_equal(evidence: timetables.Evidence, course: timetables.Course, is_buffer: np.ndarray) -> np.ndarray:
    """Return a mask, bool[K], of the tensors that fit any mixing. They must be kept apart from those that show one."""
    is_blind = ~np.any(evidence.moved | evidence.kept, axis=0)
    return is_blind & (course.is_shared | is_blind[~is_buffer].all())


def _add_gradients(description: Description, steps: WorkerSteps, progress: Progress) -> Description:
    """Fit the gradients that the optimisers receive. If no mixing fits, try those from right after `backward()`."""
    found = _fit_gradients(description, steps, progress)
    if (
        steps.reduced_grads
        and 5 in description.find_notes("rows")
        and any(each.unexplained for each in found.gradients)
    ):
        other = _fit_gradients(description, steps._replace(grads=steps.reduced_grads), progress)
        if not any(group.unexplained for group in other.gradients):
            return replace(other, changes_grads_later=True)
    return found


def _fit_gradients(description: Description, steps: WorkerSteps, progress: Progress) -> Description:
    reading, fitting = partial(progress, "Reading gradients"), partial(progress, "Fitting gradients")
    evidence, is_seen, are_equal = timetables.scan_gradients(steps, description.num_steps, reading)
    numbers = np.flatnonzero((evidence.moved | evidence.kept).any(0))
    gradients = _sort(groups.explain(channels.Gradients(steps), evidence, numbers, fitting), steps)
    best = max(gradients, key=lambda group: sum(matrix is not None for matrix in group.matrices), default=None)
    factor = _read_factor(best, steps) if best else None
    return replace(
        description,
        gradients=gradients,
        factor=factor,
        num_seen_grads=int(is_seen.sum()),
        num_equal_grads=int(are_equal.sum()),
    )


def _read_factor(group: Group, steps: WorkerSteps) -> Factor | None:
    """Distinguish a sum from a mean. Clipping and loss scaling only shrink gradients, and only after `backward()`."""
    fitted = [r for r, matrix in enumerate(group.matrices) if matrix is not None]
    if not fitted:
        return None
    factors = np.array([group.factors[r][0] for r in fitted])
    terms = np.array([np.count_nonzero(group.matrices[r][0]) for r in fitted])  # type: ignore[index]
    errors = (2 + terms) * np.array(group.errors)[fitted]
    rescaled = np.array([steps.notes[group.steps[r]][0].get("rescaled_by") or np.nan for r in fitted])
    after_backward = next(
        (name for name, size in (("mean", 1), ("sum", terms)) if np.all(np.abs(factors / rescaled / size - 1) <= 0.02)),
        None,
    )

    is_one, is_sum = (np.abs(factors / size - 1) <= errors for size in (1, terms))
    if is_one.all():
        reading = "one"
    elif np.any(factors > 1 + errors):
        is_at_most_sum = np.all(factors <= terms * (1 + errors))
        reading = "sum" if is_at_most_sum and (is_sum.any() or after_backward == "sum") else "unknown"
    else:
        reading = "mean" if after_backward == "mean" or is_one.sum() > 1 else "unknown"
    return Factor(float(factors.min()), float(factors.max()), int(terms.max()), after_backward, reading)
