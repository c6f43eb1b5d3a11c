"""Describe in words when and how a group of tensors is exchanged."""

from collections.abc import Iterable, Sequence

import numpy as np

from elastic_jax._io.units import as_count
from proofs_check.implementations.exchanges import matrices, mixing, outer
from proofs_check.implementations.exchanges.groups import Group
from proofs_check.implementations.exchanges.recordings import Rounds, WorkerSteps

MOST_LISTED = 8
"""Maximum number of steps, workers or weights in a list."""
NEAR_MEAN = 0.05
RECORD_STEP = "Call `record_step` inside it, with the parameters before and after the local update"


def describe_group(group: Group, job: WorkerSteps | Rounds, *, of_gradients: bool = False) -> str:
    """Return a clause such as "every 8 steps, the mean"."""
    if not group.steps:
        return _describe_no_exchange(group, job, of_gradients=of_gradients)
    noun = "round" if isinstance(job, Rounds) else "step"
    preposition = "in" if of_gradients or isinstance(job, Rounds) else "after"
    when = _describe_timetable(group, noun, preposition)
    if group.is_local:
        when = f"equal on all workers, but changed between steps: {when}"
    if group.is_inside:
        return f"{when}, the workers become equal inside the optimiser's step, so the weights cannot be seen"

    clauses = []
    if group.outer:
        clauses.append(_describe_outer(group.outer, job, len(group.steps)))
    elif any(matrix is not None for matrix in group.matrices):
        clauses.append(_describe_server(group, job) if isinstance(job, Rounds) else _describe_mixings(group))
    if of_gradients and clauses:
        clauses[0] += _describe_factors(group)
    if group.mixes_earlier:
        clauses[0] += ", of the parameters from before the step"
    if clauses and (num_others := len(group.unexplained) + len(group.undetermined)):
        clauses[0] = f"an exchange; in {len(group.steps) - num_others} of {len(group.steps)}, {clauses[0]}"
    is_partial = bool(clauses) or bool(group.unexplained and group.undetermined)
    for steps, verdict, reason in (
        (group.unexplained, "unexplained", _explain_misfit(group, of_gradients=of_gradients)),
        (group.undetermined, "undetermined", _explain_doubt(job)),
    ):
        where = f" {preposition} {list_steps(steps, noun)}" if is_partial and steps else ""
        clauses += [f"{verdict}{where}: {reason}"] if steps else []
    if group.begins_late:
        clauses.append("the first round does not fit, as when the job has begun before the recording")
    return f"{when}, {'; '.join(clauses)}"


def list_steps(steps: Sequence[int], noun: str = "step") -> str:
    """Return "step 3", "steps 0 to 9" or "steps 1, 4 and 6"."""
    if len(steps) > 2 and steps[-1] - steps[0] == len(steps) - 1:
        return f"{noun}s {steps[0]} to {steps[-1]}"
    return f"{noun}{'s' * (len(steps) > 1)} {list_some(steps)}"


def list_some(items: Sequence[object], most: int = MOST_LISTED) -> str:
    """Return "a, b and c", or the first few and the number of the rest."""
    texts = [*map(str, items[: most - 1]), f"{len(items) - most + 1} more"] if len(items) > most else [*map(str, items)]
    return " and ".join(filter(None, [", ".join(texts[:-1]), texts[-1]]))


def describe_optimizer(optimizer: outer.Optimizer) -> str:
    """Return "size 0.7, with Nesterov momentum 0.9"."""
    kind = "Nesterov" if optimizer.is_nesterov else "plain"
    momentum = f"with {kind} momentum {optimizer.momentum:.4g}" if optimizer.momentum else "without momentum"
    return f"size {optimizer.step_size:.4g}, {momentum}"


def _describe_no_exchange(group: Group, job: WorkerSteps | Rounds, *, of_gradients: bool) -> str:
    if isinstance(job, Rounds):
        return "never exchanged: the server keeps its own values"
    if of_gradients:
        return "each worker applies its own"
    if len(group.is_equal) and group.is_equal.all():
        return "equal on all workers in every step"
    return "never exchanged"


def _describe_factors(group: Group) -> str:
    fitted = [factors for factors, matrix in zip(group.factors, group.matrices, strict=True) if matrix is not None]
    factors = describe_range(np.ravel(fitted))
    is_one = np.abs(np.subtract(fitted, 1)).max() <= (2 + len(fitted[0])) * matrices.largest_error(group)
    return "" if is_one else f", times {factors}"


def _describe_timetable(group: Group, noun: str, preposition: str) -> str:
    period = group.period
    if period and period.length == 1:
        return f"every {noun}" + f" from {noun} {period.first} on" * (period.first > 0)
    if period and len(group.steps) > 1:
        first = f" (the first round has {period.first + 1})" * (period.first + 1 != period.length)
        return f"every {period.length} {noun}s{first}"
    if len(group.steps) <= 4 or group.steps[-1] - group.steps[0] < len(group.steps):
        return f"{preposition} {list_steps(group.steps, noun)}"

    lengths, counts = np.unique(np.diff(group.steps), return_counts=True)
    length = int(lengths[counts.argmax()])
    due = np.arange(group.steps[0], group.steps[-1] + 1, length)
    missed = [int(t) for t in np.setdiff1d(due, group.steps) if not group.is_blind[t]]
    if not set(group.steps) <= set(due) or 4 * len(missed) > len(due):
        return f"{preposition} {list_steps(group.steps, noun)}"
    every = f"every {noun}" if length == 1 else f"every {length} {noun}s"
    return f"{every} from {noun} {due[0]} to {due[-1]}" + (
        f", but not {preposition} {list_steps(missed, noun)}" if missed else ""
    )


def is_near_mean(group: Group) -> bool:
    """Return whether the unexplained exchanges are close to the mean."""
    return group.distance_from_mean is not None and group.distance_from_mean <= NEAR_MEAN


def _explain_misfit(group: Group, *, of_gradients: bool) -> str:
    if is_near_mean(group):
        distance = group.distance_from_mean or 0.0
        return f"it misses the mean by {100 * distance:.2g} % of the workers' spread, as in a lower precision"
    return "no mixing fits" if of_gradients else "no mixing fits, and no outer step with a fixed size and momentum"


def _explain_doubt(job: WorkerSteps | Rounds) -> str:
    num_senders = max(map(len, job.sizes)) if isinstance(job, Rounds) else job.num_workers
    many = f"the weights of more than {mixing.MOST_SENDERS} senders are not fitted, " * (
        num_senders > mixing.MOST_SENDERS
    )
    return f"{many}the sample has too few entries, or the workers differ by little more than rounding"


def _describe_outer(found: outer.Outer, job: WorkerSteps | Rounds, num_rounds: int) -> str:
    form = found.form
    text = f"an outer step of {', or of '.join(map(describe_optimizer, found.optimizers))}"
    if len(found.optimizers) > 1:
        text += f" (undetermined: {'a third round' if num_rounds < 3 else 'more precise numbers'} would decide)"
    elif not found.optimizers:
        text = f"a move of {found.fitted.step_size:.4g} times the mean change"
        text += " (its step size and momentum are undetermined: they take three rounds)"

    if form.weights == "own":
        return f"{text}, on each worker's own change, so the workers exchange nothing"
    if isinstance(form.weights, tuple):
        text += f", on a mean with the weights {_list_weights(form.weights)}"
    elif isinstance(job, Rounds):
        text += ", on the mean by size" if form.weights == "sizes" else ", on the plain mean, although the sizes differ"
    elif len(found.optimizers) == 1 and _suggests_sum(size := found.optimizers[0].step_size, job.num_workers):
        text += f", which is a step of size {size / job.num_workers:.4g} on the sum of the workers' changes"
    if form.overlap:
        text += f", sent {as_count(form.overlap, 'step')} earlier"
    return text + f", merged with {form.merge:g} of each worker's own parameters" * bool(form.merge)


def _suggests_sum(size: float, num_workers: int) -> bool:
    """Return whether an outer step size is unusual for a mean, and usual for a sum."""
    return size > 1 and 0.3 <= size / num_workers <= 1


def _describe_server(group: Group, rounds: Rounds) -> str:
    if group.mixes_changes:
        fitted = [(r, row) for r, row, _, _ in matrices.compare_weights(group, rounds)]
        sums = describe_range(row.sum() for _, row in fitted)
        weights = f"in round {fitted[0][0]} they are {_list_weights(fitted[0][1])}"
        return f"the start plus a weighted sum of the clients' changes; the weights sum to {sums}, and {weights}"
    kind = matrices.name_weights(group, rounds)
    if kind == "sizes" and all(is_equal for *_, is_equal in matrices.compare_weights(group, rounds)):
        reason = "rounding hides" if any(map(np.ptp, rounds.sizes)) else "the sizes are equal, so they do not show"
        return f"the mean; {reason} whether it is weighted by size"
    if kind == "sizes":
        return "the mean, weighted by size"
    r, row = next((r, row) for r, row, is_by_size, _ in matrices.compare_weights(group, rounds) if not is_by_size)
    sizes = f"the sizes are {list_some([f'{size:g}' for size in rounds.sizes[r]])}"
    if kind == "equal":
        return f"the plain mean, not weighted by size: in round {r}, {sizes}"
    total = "" if abs(row.sum() - 1) <= len(row) * matrices.largest_error(group) else f", which sum to {row.sum():.3g}"
    return f"other weights than by size: in round {r}, they are {_list_weights(row)}{total}, and {sizes}"


def _describe_mixings(group: Group) -> str:
    error = matrices.largest_error(group)
    counted = matrices.count(group.matrices)
    if len(counted) == 1:
        return _describe_matrix(counted[0][0], error)
    cycle = matrices.find_cycle(group.matrices)
    if len(counted) <= 3:
        parts = (f"{_describe_matrix(each, error, with_gap=False)} ({_list_uses(each, group)})" for each, _ in counted)
        text = ("in turn, " if cycle else "") + "; or ".join(parts)
    elif means := _describe_changing_means(counted, error):
        return means
    else:
        degrees = np.concatenate([np.count_nonzero(each, axis=1) - (np.diag(each) != 0) for each, _ in counted])
        text = f"gossip with {len(counted)} matrices{' in turn' if cycle else ''}"
        text += f", in which a worker receives from {describe_range(degrees)} of the others"
    if any(matrices.have_equal_rows(matrix, error) for matrix, _ in counted):
        return text
    if cycle:
        return f"{text}; a whole cycle has spectral gap {matrices.spectral_gap(cycle):.3g}"
    distinct, numbers = zip(*counted, strict=True)
    gap = matrices.spectral_gap([np.average(distinct, axis=0, weights=numbers)])
    return f"{text}; the mean matrix has spectral gap {gap:.3g}"


def _list_uses(matrix: np.ndarray, group: Group) -> str:
    steps = [t for t, each in zip(group.steps, group.matrices, strict=True) if each is matrix]
    return list_steps(steps) if len(steps) <= 3 else f"{len(steps)} times, first in step {steps[0]}"


def _describe_changing_means(counted: list[tuple[np.ndarray, int]], error: float) -> str | None:
    parties = [matrices.find_parties(matrix, error) or [] for matrix, _ in counted]
    if all(len(each) == 1 for each in parties):
        times = np.sum([number * (np.diag(matrix) < 1) for matrix, number in counted], axis=0)
        sizes = describe_range(len(each[0]) for each in parties)
        return f"the mean of {sizes} of the {len(times)} workers, who take part {list_some(times.tolist())} times"
    if all(matrices.have_equal_rows(matrix, error) for matrix, _ in counted):
        return f"a mean whose weights change, such as {_list_weights(counted[0][0][0])}"
    return None


def _describe_matrix(matrix: np.ndarray, error: float, *, with_gap: bool = True) -> str:
    n = len(matrix)
    if matrices.have_equal_rows(matrix, error):
        return _describe_weighted_sum(matrix.mean(0), error)
    parties = matrices.find_parties(matrix, error)
    if parties == []:
        return "no change"
    if parties and len(parties) == 1:
        return f"the mean of workers {list_some(parties[0])}, while the others keep their values"
    if parties:
        text = f"means within the groups {list_some(['{' + ', '.join(map(str, party)) + '}' for party in parties], 4)}"
        return text + ", which never meet" * with_gap
    if np.abs(matrix - matrix[0, 0] * np.eye(n)).max() <= error:
        return f"each worker multiplies its own values by {matrix[0, 0]:.4g}"

    named = matrices.name_graph(matrix, error)
    others = [int(j) for j in np.flatnonzero(matrix[0]) if j]
    if named:
        graph = matrices.GRAPHS[named[0]]
    else:
        kind = "a graph" if np.array_equal(matrix != 0, matrix.T != 0) else "a directed graph"
        graph = f"{kind} in which worker 0 receives from {list_some(others) if others else 'no other'}"
    weights = list(dict.fromkeys(f"{weight:.3g}" for weight in matrix[matrix != 0]))
    text = f"gossip on {graph}, with weights {list_some(weights, 4)}"
    if not matrices.keeps_mean(matrix, error):
        which, axis = ("rows", 1) if np.abs(matrix.sum(1) - 1).max() > n * error else ("columns", 0)
        return f"{text}, which does not keep the mean: its {which} sum to {describe_range(matrix.sum(axis))}"
    return text + f", and spectral gap {matrices.spectral_gap([matrix]):.3g}" * with_gap


def _describe_weighted_sum(weights: np.ndarray, error: float) -> str:
    senders = np.flatnonzero(weights).tolist()
    if not senders:
        return "zeros"
    total = weights.sum()
    is_mean = abs(total - 1) <= len(weights) * error
    if np.ptp(weights[senders]) > 2 * error:
        return f"a {'mean' if is_mean else 'sum'} with the weights {_list_weights(weights)}"
    if len(senders) == 1 and is_mean:
        return f"a copy of worker {senders[0]}"
    of_some = f" of workers {list_some(senders)}, for all" * (len(senders) < len(weights))
    if is_mean:
        return f"the mean{of_some}"
    return (
        f"the sum{of_some}, not the mean" if abs(weights.max() - 1) <= error else f"{total:.4g} times the mean{of_some}"
    )


def _list_weights(weights: Iterable[float]) -> str:
    return list_some([f"{weight:.3g}" for weight in weights])


def describe_range(numbers: Iterable[float]) -> str:
    """Return "2" or "0.5 to 2"."""
    listed = list(numbers)
    return " to ".join(dict.fromkeys(f"{number:.3g}" for number in (min(listed), max(listed))))
