"""Replay a watched job's updates through a method, as the gradients of SGD with step size 1."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

import numpy as np
import optax

from elastic_jax.base import Algorithm
from proofs_check.implementations import gradients, jobs
from proofs_check.implementations.exchanges.description import Description
from proofs_check.implementations.exchanges.differences import CHANGED_GRADIENTS, ExchangeFindings
from proofs_check.implementations.exchanges.recordings import WorkerSteps

Read = Callable[[int], tuple[np.ndarray, np.ndarray]]
"""Returns the parameters before a step, and the amount that the local optimisers subtract from them; both [n, d]."""


def replay_steps(
    description: Description, job: WorkerSteps, build: Callable[..., Algorithm], outcome: ExchangeFindings
) -> ExchangeFindings:
    """Continue a comparison in which no fit explains how the method exchanges parameters."""
    if description.begins_late:
        return replace(
            outcome, doubts=["the recording begins in the middle of the job, so the method's state is unknown"]
        )
    if CHANGED_GRADIENTS in outcome.unchecked or description.mixes_before_step or job.num_shards > 1:
        return replace(
            outcome, doubts=["no fit describes the method, and the job's updates cannot be replayed through it"]
        )

    def read(t: int) -> tuple[np.ndarray, np.ndarray]:
        before, after = job.params(t)
        return before, before - after

    return replay(description, build, read, description.num_steps)


def replay(description: Description, build: Callable[..., Algorithm], read: Read, num_steps: int) -> ExchangeFindings:
    """Compare a job's trained parameters with the parameters that a method computes from the job's updates."""
    tensors = description.job.tensors
    numbers = np.flatnonzero(tensors.have_role("parameter") & ~description.course.is_constant)
    listed = [tensors.listed[number] for number in numbers]
    if {tensor.dtype for tensor in listed} not in ({"float32"}, {"float64"}):
        return ExchangeFindings(
            doubts=["no fit describes the method, and a replay needs parameters in float32 or float64"]
        )
    columns = tensors.columns(numbers)

    def rows() -> Iterator[tuple[np.ndarray, ...]]:
        return (tuple(each[:, columns] for each in read(t)) for t in range(num_steps))

    shapes = {tensor.name: tensor.shape for tensor in listed}
    entries = {tensor.name: tensor.entries for tensor in listed}
    job = jobs.Job(num_steps, len(read(0)[0]), shapes, entries, rows)
    finding = gradients.check(job, partial(build, optimizer=optax.sgd(1.0)), of_updates=True)
    *lines, last = finding.lines
    if finding.verdict == "differs":
        reason = "a replay of the workers' updates gives other parameters"
        return ExchangeFindings([(finding.first_differing_step or 0, reason)], lines=lines)
    if finding.verdict == "undecided":
        return ExchangeFindings(
            doubts=[last.removeprefix("Undecided: ").removesuffix(".")], steps_needed=finding.steps_needed
        )
    return ExchangeFindings(
        has_seen_exchange=True,
        lines=["A replay of the workers' updates through the method gives the job's parameters."],
    )
