"""Format a job's description as a few lines of text, and as plain data."""

from collections.abc import Iterator
from typing import Any

import numpy as np

from elastic_jax._io.units import as_count
from proofs_check.implementations.exchanges import matrices, methods, words
from proofs_check.implementations.exchanges.description import Description, Factor
from proofs_check.implementations.exchanges.groups import Group
from proofs_check.implementations.exchanges.recordings import Rounds, WorkerSteps

MOST_GROUPS = 8
"""Maximum number of groups that get their own line."""
MOST_TURNS = 6
"""Maximum number of points of the step-size schedule that are printed."""
MOST_WEIGHTS = 2**22
"""Maximum number of weights in the `mixings` of a group."""
BESIDE_HIDDEN_STEP = {
    "never exchanged": "not exchanged between the optimiser's steps",
    "each worker applies its own": "each worker gives its own to the optimiser",
}
"""{what is said of tensors without an exchange: what is known if the optimiser's step may contain one}."""


def as_lines(description: Description, *, names_method: bool = True) -> list[str]:
    """Return the whole description as lines. If the gradient factor is not 1, the last line interprets it."""
    method, factor = methods.find(description), description.factor
    return [
        _describe_size(description),
        *describe_exchanges(description),
        *_list_oddities(description),
        *_describe_step_sizes(description.step_sizes),
        *_describe_distance(description),
        *([f"The library has this exchange: {method}"] if method and names_method else []),
        *([interpret_factor(factor)] if factor and factor.reading != "one" else []),
    ]


def list_warnings(description: Description) -> list[str]:
    """Return the problems of the recording itself."""
    warnings = list(description.warnings)
    if isinstance(description.job, WorkerSteps) and not description.course.updates_sq.any():
        warnings.append("no step changes the parameters. If the optimiser works in place, `before` must be a copy.")
    if states := [tensor.name for tensor in description.job.tensors.listed if "opt_state" in tensor.name]:
        warnings.append(f"{states[0]} looks like a part of an optimiser's state. Record only the parameters.")
    return warnings


def describe_exchanges(description: Description) -> Iterator[str]:
    """Yield a line for each group of parameters, buffers and gradients."""
    job = description.job
    if job.num_workers == 1 and isinstance(job, WorkerSteps):
        if job.num_shards > 1:
            yield "The ranks are parts of one worker, as in FSDP. How they reduce their gradients is not seen."
        else:
            yield "A single worker does not exchange anything."
        if not description.find_notes("prior_steps"):
            yield "If the arrays have an axis of workers, give each worker's slice to a `Recorder` of its own."
        return
    is_buffer = job.tensors.have_role("buffer")
    buffers = [group for group in description.parameters if is_buffer[group.numbers].all()]
    params = [group for group in description.parameters if group not in buffers]
    yield from _describe_groups("Parameters" if isinstance(job, WorkerSteps) else "The server", params, description)
    yield from _describe_groups("Buffers", buffers, description)
    yield from _describe_groups("Gradients", description.gradients, description)

    if description.num_equal_grads:
        share = f"{description.num_equal_grads} of {description.num_seen_grads} steps"
        yield f"The workers' own gradients are equal in {share}, as if they read the same data. That hides any mean."
    elif (
        isinstance(job, WorkerSteps) and not description.num_seen_grads and all(each.is_blind.all() for each in params)
    ):
        yield "The workers' own gradients were not recorded, so an exchange before the optimiser's step is not seen."


def interpret_factor(factor: Factor) -> str:
    """Return a sentence on whether gradients are summed or averaged, for a factor that is not always 1."""
    n = factor.num_terms
    if factor.reading == "sum":
        return f"The gradients are a sum, not a mean. That is the same only if the job divides its loss by {n}."
    cause = "Clipping and loss scaling give such a factor."
    if factor.divides_twice:
        cause = f"The factor is 1/{n} in every step, as if the job divided a mean by {n} once more."
    if factor.reading == "mean":
        reason = (
            "backward() leaves the mean"
            if factor.after_backward == "mean"
            else "the factor is 1 in some steps, and never above"
        )
        return f"The gradients are a mean, not a sum: {reason}. {cause}"
    if factor.high > 1:
        reason = "neither clipping nor loss scaling makes a mean larger, so this may be a clipped sum"
    elif factor.after_backward == "sum":
        reason = f"backward() leaves the sum, and the later factor may or may not include a division by {n}"
    elif factor.divides_twice:
        reason = f"the factor is 1/{n} in every step, as if the job divided a mean by {n} once more"
    else:
        reason = "clipping and loss scaling give such a factor to both"
    return f"A sum and a mean of the gradients could not be told apart: {reason}."


def as_data(description: Description) -> dict[str, Any]:
    """Return what `--json` writes."""
    job, distances, factor = description.job, description.distances, description.factor
    method = methods.find(description)
    return {
        "num_workers": job.num_workers,
        "num_steps": description.num_steps,
        "exchanges": [_group_as_data(group, job) for group in description.parameters],
        "gradient_exchanges": [_group_as_data(group, job) for group in description.gradients],
        "gradient_factor": factor and {"low": factor.low, "high": factor.high, "reading": factor.reading},
        "num_equal_gradients": description.num_equal_grads,
        "constant_tensors": job.tensors.names(np.flatnonzero(description.course.is_constant)),
        "method": method
        and {"name": method.name, "set": [f"{name}={value}" for name, value in method.arguments.items()]},
        "step_sizes": description.step_sizes[:, 0].tolist(),
        "distances": None if distances is None else distances.tolist(),
        "lines": as_lines(description),
        "warnings": list_warnings(description),
    }


def spread_out(row: np.ndarray, clients: list[int], num_workers: int) -> np.ndarray:
    """Scatter the weights of a round's k clients, [1, k], into a vector over all n clients, [n]."""
    return np.bincount(clients, row[0], num_workers)


def _group_as_data(group: Group, job: WorkerSteps | Rounds) -> dict[str, Any]:
    n = job.num_workers
    known = [matrix for matrix in group.matrices if matrix is not None]
    mixings = None
    if len(known) == len(group.steps) and not group.mixes_changes and len(known) * n * n <= MOST_WEIGHTS:
        if isinstance(job, WorkerSteps):
            listed = {id(matrix): matrix.tolist() for matrix, _ in matrices.count(known)}
            mixings = [listed[id(matrix)] for matrix in known]
        elif all(job.clients[r] for r in group.steps):
            mixings = [
                [spread_out(row, job.clients[r] or [], n).tolist()] * n
                for r, row in zip(group.steps, known, strict=True)
            ]
    is_outer = group.outer and group.is_explained and group.outer.form.weights != "own"
    found = group.outer if is_outer else None
    return {
        "tensors": job.tensors.names(group.numbers),
        "steps": group.steps,
        "mixings": mixings,
        "outer": found and found.optimizers[0]._asdict(),
        "outer_form": found and found.form._asdict(),
        "mixes_earlier": group.mixes_earlier,
        "unexplained_steps": group.unexplained,
        "undetermined_steps": group.steps if group.outer and len(group.outer.optimizers) != 1 else group.undetermined,
    }


def _describe_size(description: Description) -> str:
    job = description.job
    num_constant = int(description.course.is_constant.sum())
    tensors = as_count(len(job.tensors), "tensor")
    if num_constant:
        tensors += f", of which {num_constant} never {'changes' if num_constant == 1 else 'change'}"
    if isinstance(job, WorkerSteps):
        shards = f" of {job.num_shards} ranks" * (job.num_shards > 1)
        return f"{as_count(job.num_workers, 'worker')}{shards}, {as_count(description.num_steps, 'step')}, {tensors}."
    return f"{as_count(job.num_workers, 'client')}, {as_count(description.num_steps, 'round')}, {tensors}."


def _describe_groups(label: str, groups: list[Group], description: Description) -> Iterator[str]:
    job = description.job
    for group in groups[:MOST_GROUPS]:
        text = words.describe_group(group, job, of_gradients=label == "Gradients")
        if description.hidden_step and not group.steps:
            text = BESIDE_HIDDEN_STEP.get(text, text)
        if label == "Parameters" and group.steps and description.mixes_before_step:
            text += ", between the next backward pass and its step"
        if label == "Gradients" and group.steps and description.changes_grads_later:
            text += "; the job changes them after backward(), as by clipping each entry"
        if group.unexplained and not group.is_local and job.tensors.have_role("unheld")[group.numbers].any():
            text += "; the watched optimiser does not have them, so give `watch` a list of all optimisers"
        if group.unexplained and label == "Buffers" and len(description.find_steps("misses_forward")) > 1:
            text += "; the forward pass changes them too, and could not be watched, as under torch.compile"
        names = job.tensors.names(group.numbers)
        is_named = len(groups) > 1 or label == "Buffers"
        which = f", {as_count(len(names), 'tensor')} ({words.list_some(names, 3)})" if is_named else ""
        yield f"{label}{which}: {text}."
    if len(groups) > MOST_GROUPS:
        yield f"{label}: {as_count(len(groups) - MOST_GROUPS, 'more group')}, which --json lists."


def _list_oddities(description: Description) -> Iterator[str]:
    job = description.job
    noun = "step" if isinstance(job, WorkerSteps) else "round"
    if description.restarts:
        yield f"The job was restarted before {words.list_steps(description.restarts, noun)}; its files are joined."
    if isinstance(job, Rounds):
        yield from _describe_clients(description, job)
        return

    if description.prior_steps != 0:
        yield f"The optimiser had taken {description.prior_steps or 'some'} steps before the recording."
    elif not description.course.starts_equal:
        yield "The workers start unequal."
    for group in description.trained[:1]:
        takes_outer_steps = group.outer and group.outer.form[:2] == ("equal", 0)
        if takes_outer_steps and not group.is_equal[group.steps].all():
            yield "The workers still differ after their outer steps."
        if description.hidden_step and not group.steps:
            yield f"An exchange inside the step of {description.hidden_step} is not seen. {words.RECORD_STEP}."
        elif description.is_seen_through:
            yield f"The step of {description.custom_step} fits plain SGD, and any exchange in it is described."
    if skipped := description.find_steps("is_skipped", "is_idle"):
        yield f"The optimiser's step is skipped {_list_skips(skipped, job.num_workers)}."
    if leftovers := description.find_steps("has_leftover"):
        yield f"Gradients are not cleared before {words.list_steps(list(leftovers))}: backward() adds to the old ones."


def _list_skips(skipped: dict[int, list[int]], num_workers: int) -> str:
    by_workers: dict[tuple[int, ...], list[int]] = {}
    for t, workers in skipped.items():
        by_workers.setdefault(tuple(workers), []).append(t)
    parts = []
    for who, steps in by_workers.items():
        by = "all workers" if len(who) == num_workers else words.list_steps(who, "worker")
        parts.append(f"in {words.list_steps(steps)} by {by}")
    return "; ".join([*parts[:3], *["and in further steps"] * (len(parts) > 3)])


def _describe_clients(description: Description, rounds: Rounds) -> Iterator[str]:
    counts = [len(sizes) for sizes in rounds.sizes]
    if min(counts) < rounds.num_workers:
        text = f"{words.describe_range(counts)} of the clients take part in a round"
        if all(rounds.clients):
            times = np.bincount(np.concatenate([each or [] for each in rounds.clients]))
            seen = np.flatnonzero(times)
            if len(seen) <= words.MOST_LISTED:
                named = words.list_some([rounds.labels[client] for client in seen])
                text += f": the clients {named} in {words.list_some(times[seen].tolist())} rounds"
            else:
                text += f": {len(seen)} clients in {words.describe_range(times[seen])} rounds each"
            text += f", and the other {rounds.num_workers - len(seen)} in none" * (len(seen) < rounds.num_workers)
        yield f"{text}."
    if max(counts) > 1 and not description.course.distances_sq.any():
        yield "The clients' models are equal in every round, as if they shared their tensors."
    if rounds.jumps:
        yield f"The server's last result is not the start of {words.list_steps(rounds.jumps, 'round')}."


def _describe_step_sizes(sizes: np.ndarray) -> Iterator[str]:
    """Yield a description of the step-size schedule, in terms of its turning points."""
    if not np.isfinite(sizes).any():
        return
    highest, lowest = np.fmax.reduce(sizes, axis=1), np.fmin.reduce(sizes, axis=1)
    courses: dict[bytes, int] = {}
    for number, course in enumerate(highest.T):
        courses.setdefault(course.tobytes(), number)
    for number in list(courses.values())[:3]:
        course = highest[:, number]
        steps = np.flatnonzero(np.isfinite(course))
        moving = np.flatnonzero(np.diff(course[steps]))
        signs = np.sign(np.diff(course[steps])[moving])
        turns = moving[:-1][signs[1:] != signs[:-1]] + 1
        points = [f"{course[t]:.3g} in step {t}" for t in steps[[0, *turns, -1]]]
        text = words.list_some(points, MOST_TURNS) if len(moving) else f"{course[steps[0]]:.3g}"
        rises_again = np.any((signs[:-1] < 0) & (signs[1:] > 0))
        label = f"Step size of group {number}" if len(courses) > 1 else "Step size"
        yield f"{label}: {text}{'; it rises again after falling' if rises_again else ''}."
    if unequal := np.flatnonzero((highest > lowest).any(1)).tolist():
        yield f"The workers' step sizes differ in {words.list_steps(unequal)}; the largest is given."


def _describe_distance(description: Description) -> Iterator[str]:
    distances, job = description.distances, description.job
    if distances is None or not distances.max() > 1e-3:
        return
    is_counted = ~job.tensors.have_role("buffer") & ~description.course.is_constant
    sample = f"estimated from {job.tensors.counts[is_counted].sum()} entries"
    size = f"{np.sqrt(np.mean(distances**2)):.2g}"
    if isinstance(job, Rounds):
        yield f"The clients end a round {size} of their updates from their mean, {sample}."
    else:
        yield f"The workers are {size} updates from their mean, and at most {distances.max():.2g}, {sample}."
