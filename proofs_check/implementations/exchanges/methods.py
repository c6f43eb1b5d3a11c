"""Find the library method, and its arguments, whose exchange matches the fitted one."""

import inspect
import json
import shlex
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from elastic_jax import algorithms
from proofs_check.implementations.exchanges import matrices, outer
from proofs_check.implementations.exchanges.description import Description
from proofs_check.implementations.exchanges.groups import Group
from proofs_check.implementations.exchanges.recordings import Rounds
from proofs_check.implementations.exchanges.timetables import Period

LONGEST_COMMAND = 160
"""Characters that fit on two lines after the words that introduce a command. Longer lists are left out."""
Arguments = dict[str, object]


class NamedMethod(NamedTuple):
    """The values of `--algorithm` and `--set`."""

    name: str
    arguments: Arguments

    def __str__(self) -> str:
        shown = {name: f"{name}={value}" for name, value in self.arguments.items()}

        def command() -> str:
            return shlex.join(["--algorithm", self.name, *(["--set", *shown.values()] if shown else [])])

        if len(command()) <= LONGEST_COMMAND:
            return command()
        longest = max(shown, key=lambda name: len(shown[name]))
        shown[longest] = f"{longest}=..."
        return f"{command()} (--json has all)"


def find(description: Description) -> NamedMethod | None:
    """Return the method that exchanges all trained tensors as the job does, if the library has one."""
    method = _find(description)
    if method is None:
        return None
    defaults = inspect.signature(algorithms.variant(method.name).build).parameters
    given = {name: (value, getattr(defaults.get(name), "default", ...)) for name, value in method.arguments.items()}
    return method._replace(arguments=_without_defaults(given))


def _find(description: Description) -> NamedMethod | None:
    job = description.job
    groups = [
        group for group in description.trained if not group.is_blind.all() and not group.is_local
    ] or description.trained
    if not groups or not all(group.is_explained and not group.is_local and not group.mixes_changes for group in groups):
        return None
    if isinstance(job, Rounds):
        return _find_federated(groups[0], job) if len(groups) == 1 and groups[0].steps else None
    sharing = _find_gradient_sharing(description)
    if sharing is None:
        return None
    if not any(group.steps for group in groups):
        is_always_shared = sharing.get("warmup_steps") == description.num_steps
        return NamedMethod("DDP", {}) if is_always_shared and groups[0].is_equal.all() else None

    periods = [group.period for group in groups if group.period]
    if len(periods) < len(groups):
        return None
    if description.begins_late:  # the recording does not show when the first exchange was
        shift = periods[0].length // len(groups) - 1 - min(periods).first
        periods = [period._replace(first=period.first + shift) for period in periods]
    if groups[0].outer:
        return None if sharing or description.mixes_before_step else _find_outer(groups, periods, description)
    return _find_mixing(groups[0], periods[0], sharing, description) if len(groups) == 1 else None


def _find_gradient_sharing(description: Description) -> Arguments | None:
    """Return the arguments of `local_sgd` that reproduce the exchange of gradients; None if no arguments do."""
    if not any(group.steps for group in description.gradients):
        return {}
    group, factor = description.gradients[0], description.factor
    if len(description.gradients) > 1 or not group.is_explained or not factor or factor.may_be_sum:
        return None
    n, error = description.job.num_workers, matrices.largest_error(group)
    group_sizes = np.ones(len(group.is_blind), int)
    for t, matrix in zip(group.steps, group.matrices, strict=True):
        parties = None if matrix is None else matrices.find_parties(matrix, error)
        if not parties or parties != np.arange(n)[: n - n % len(parties[0])].reshape(-1, len(parties[0])).tolist():
            return None
        group_sizes[t] = len(parties[0])

    seen = np.flatnonzero(~group.is_blind)
    warm_up = seen[: np.argmax(np.append(group_sizes[seen] < n, True))]
    later_sizes = set(group_sizes[seen[len(warm_up) :]].tolist())
    if len(later_sizes) != 1:
        return None if later_sizes else {"warmup_steps": description.num_steps}
    warmup_steps = int(seen[len(warm_up)]) if len(warm_up) else 0
    return _without_defaults({"warmup_steps": (warmup_steps, 0), "group_size": (later_sizes.pop(), 1)})


def _find_outer(groups: list[Group], periods: list[Period], description: Description) -> NamedMethod | None:
    """Return DiLoCo with matching arguments, or None. Its fragment f of F is sent ⌊f H / F⌋ steps into a round."""
    found, (first, length), count = groups[0].outer, min(periods), len(groups)
    if not found or found.form.weights != "equal":
        return None
    if any(
        not each.outer or (each.outer.form, each.outer.optimizers) != (found.form, found.optimizers) for each in groups
    ):
        return None
    if sorted(periods) != [(first + f * length // count - length // count, length) for f in range(1, count + 1)]:
        return None
    if not found.form.merge and not all(group.is_equal[group.steps].all() for group in groups):
        return None
    first_exchange = length // count if description.begins_late else first + 1 - found.form.overlap
    arguments = {
        "period": (length, None),
        "first_exchange": (first_exchange, length // count),
        "num_fragments": (count, 1),
        "overlap": (found.form.overlap, 0),
        "merge": (found.form.merge, 0),
        "outer_optimizer": (_as_optax(found.optimizers[0]), "sgd(0.7,momentum=0.9,nesterov=True)"),
    }
    return NamedMethod("DiLoCo", _without_defaults(arguments))


def _find_mixing(group: Group, period: Period, sharing: Arguments, description: Description) -> NamedMethod | None:
    error = matrices.largest_error(group)
    distinct = [matrix for matrix, _ in matrices.count(group.matrices)]
    mixes_earlier = group.mixes_earlier or description.mixes_before_step
    # An exchange just before a step belongs to that step in the method. The one in step 0 changes nothing.
    shift = int(description.mixes_before_step)
    first = period.first + shift if period != (0, 1) else 0
    timetable = _without_defaults({"period": (period.length, None), "first_exchange": (first + 1, period.length)})
    if len(distinct) == 1 and not mixes_earlier and matrices.have_equal_rows(distinct[0], error):
        weights = distinct[0].mean(0)
        if weights.min() <= 0 or abs(weights.sum() - 1) > len(weights) * error:
            return None
        unequal = {"worker_weights": _as_list(_short_weights(weights, error))} if np.ptp(weights) > 2 * error else {}
        return NamedMethod("local_sgd", timetable | sharing | unequal)
    if sharing or not all(matrices.keeps_mean(matrix, error) and matrix.min() >= 0 for matrix in distinct):
        return None

    cycle = matrices.find_cycle(group.matrices)
    if not cycle:
        sizes = {tuple(map(len, matrices.find_parties(matrix, error) or ())) for matrix in distinct}
        is_sampled = len(sizes) == 1 and len(min(sizes)) == 1 and not mixes_earlier
        return NamedMethod("local_sgd", timetable | {"num_sampled": min(sizes)[0]}) if is_sampled else None
    if matrices.spectral_gap(cycle) <= error:
        return None
    num_unseen = (group.steps[0] + shift - first) // period.length
    mixing = _name_mixing(np.roll(cycle, num_unseen, axis=0), error)
    arguments = {name: value for name, value in timetable.items() if (name, value) != ("period", 1)}
    return NamedMethod(
        "gossip_sgd", {"mixing": mixing} | arguments | _without_defaults({"combine_first": (mixes_earlier, False)})
    )


def _name_mixing(cycle: np.ndarray, error: float) -> str:
    named = matrices.name_graph(cycle[0], error) if len(cycle) == 1 else None
    if named and named[1]:
        return f"constant({named[1]})"
    n = cycle.shape[1]
    one_peer = [(np.eye(n) + np.roll(np.eye(n), 2**power, axis=1)) / 2 for power in range((n - 1).bit_length())]
    if len(one_peer) == len(cycle) and np.abs(cycle - one_peer).max() <= error:
        return f"one_peer_exponential({n})"
    return f"cycle({_as_list(np.array([_short_matrix(matrix, error) for matrix in cycle]))})"


def _without_defaults(arguments: Mapping[str, tuple[object, object]]) -> Arguments:
    """Turn {name: (value, default)} into {name: value}, leaving out values that equal their default."""
    return {name: value for name, (value, default) in arguments.items() if value != default}


def _find_federated(group: Group, rounds: Rounds) -> NamedMethod | None:
    kind = group.outer.form.weights if group.outer else matrices.name_weights(group, rounds)
    if group.period != (0, 1) or kind not in ("sizes", "equal"):
        return None
    arguments: Arguments = {"worker_weights": "None"} if kind == "equal" else {}
    if len(counts := set(map(len, rounds.sizes))) == 1 and min(counts) < rounds.num_workers:
        arguments["num_sampled"] = min(counts)
    if not group.outer:
        return NamedMethod("FedAvg", arguments)
    return NamedMethod("FedOpt", arguments | {"server_optimizer": _as_optax(group.outer.optimizers[0])})


def _short_weights(weights: np.ndarray, error: float) -> np.ndarray:
    """Return the smallest whole numbers whose shares are within `error` of the weights."""
    totals = [*range(1, 1000), *(10**digits for digits in range(3, 12))]
    rounded = (np.maximum(np.round(weights * total), 1) for total in totals)
    return next((each for each in rounded if np.abs(each / each.sum() - weights).max() <= error), weights)


def _short_matrix(matrix: np.ndarray, error: float) -> np.ndarray:
    """Return a matrix within `error` whose rows and columns sum to 1, with as few decimals as possible."""
    for digits in range(1, 12):
        rounded = matrix.round(digits)
        rounded += np.diag(1 - rounded.sum(1))
        if np.abs(rounded.sum(0) - 1).max() < 1e-13 and np.abs(rounded - matrix).max() <= error and rounded.min() >= 0:
            return rounded
    return _balance(matrix)


def _balance(matrix: np.ndarray) -> np.ndarray:
    """Return an estimated matrix with its rows and columns scaled to sum to 1, as the library requires."""
    for _ in range(100):
        matrix = matrix / matrix.sum(0)
        matrix = matrix / matrix.sum(1, keepdims=True)
    return matrix


def _as_list(numbers: np.ndarray) -> str:
    return json.dumps(numbers.round(12).tolist(), separators=(",", ":")).replace(".0,", ",").replace(".0]", "]")


def _as_optax(optimizer: outer.Optimizer) -> str:
    momentum = f",momentum={optimizer.momentum}" * bool(optimizer.momentum)
    return f"sgd({optimizer.step_size}{momentum}{',nesterov=True' * optimizer.is_nesterov})"
