"""Group the tensors of a job by how they are exchanged.

All tensors with the same exchange schedule are fitted together, on a few exchanges. If
nothing fits, the set is split in halves. A rule that fits is then tested on all
exchanges and tensors. The tensors that it does not explain are fitted next.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import starmap
from typing import NamedTuple

import numpy as np

from proofs_check.implementations.exchanges import mixing, outer, timetables
from proofs_check.implementations.exchanges.channels import (
    Changes,
    Channel,
    EarlierParameters,
    Exchange,
    Models,
    Parameters,
)
from proofs_check.implementations.exchanges.outer import Outer
from proofs_check.implementations.exchanges.timetables import Evidence, Progress

NUM_PROBED = 8
"""Number of exchanges that are used to search for a rule."""
MOST_TRIALS = 24
"""Maximum number of subsets of a group's tensors that are tried."""
COARSEST_OF_SUBSET = 0.01
"""The largest uncertainty allowed for a rule that is fitted to a subset.

It is stricter than usual: among many subsets, one that is mostly rounding noise would
fit some rule by chance.
"""
FINE = 1e-3
"""If a mixing fits with at most this uncertainty, no outer step is tried."""
MOST_RULES = 6
"""Maximum number of rules for one exchange schedule. Tensors that remain count as unexplained."""
NUM_REMEMBERED = 16
"""Number of recent matrices that are tried on a step whose data do not determine a matrix."""


@dataclass(frozen=True, eq=False)
class Group:
    """Tensors that are exchanged in the same way, in R of T steps."""

    numbers: np.ndarray
    """The indices of the tensors, in ascending order."""
    steps: list[int]
    is_blind: np.ndarray
    """bool[T]. True if the step could not show an exchange: the workers are equal anyway, or a gradient is missing."""
    is_equal: np.ndarray
    """bool[T]. True if the workers have the same values after the step."""
    matrices: list[np.ndarray | None] = field(default_factory=list)
    """The mixing matrix of each exchange, [m, k]. Equal matrices are the same object. Empty with an outer step."""
    errors: list[float] = field(default_factory=list)
    """The uncertainty of each matrix's weights."""
    factors: list[np.ndarray] = field(default_factory=list)
    """The factors [m] on the mixed rows, in each exchange."""
    outer: Outer | None = None
    unexplained: list[int] = field(default_factory=list)
    """The steps that no rule fits."""
    undetermined: list[int] = field(default_factory=list)
    """The steps whose data do not single out one rule."""
    distance_from_mean: float | None = None
    """The median of `mixing.distance_from_mean` over some unexplained steps."""
    begins_late: bool = False
    """True if the first rounds fit the outer step only by assuming that the job began before the recording."""
    mixes_earlier: bool = False
    """True if the parameters from before the step are mixed, as in D-PSGD."""
    is_inside: bool = False
    """True if the workers become equal inside the optimiser's step."""
    is_local: bool = False
    """True if the workers are equal before and after each change, so it may need no communication, as in Lookahead."""
    mixes_changes: bool = False
    """True if the server adds a weighted sum of the clients' changes to its model, as in FedNova."""

    @property
    def is_explained(self) -> bool:
        """True if one rule is known for all exchanges."""
        return not (self.unexplained or self.undetermined or (self.outer and len(self.outer.optimizers) != 1))

    @property
    def period(self) -> timetables.Period | None:
        """The period of the exchanges, if they have one."""
        return timetables.find_period(self.steps, self.is_blind)


class _FittedRule(NamedTuple):
    """A rule that fits the tensors `core` in the probed exchanges: an outer step, or else mixings in `channel`."""

    channel: Channel
    core: np.ndarray
    outer: Outer | None
    matrices: list[np.ndarray]
    error: float

    @property
    def judges(self) -> np.ndarray:
        """The tensors whose majority says if the rule fits an exchange. Buffers must not outvote parameters."""
        trained = self.core[self.channel.tensors.have_role("parameter")[self.core]]
        return trained if len(trained) else self.core


def explain(channel: Channel, evidence: Evidence, numbers: np.ndarray, progress: Progress) -> list[Group]:
    """Group the tensors `numbers` by their exchange rule. Tensors that no rule fits form one group per role."""
    groups: list[Group] = []
    rest: list[int] = []
    for members in timetables.split(evidence, numbers, channel.tensors.have_role("parameter")):
        for _ in range(MOST_RULES):
            group = _begin_group(evidence, members)
            if not group.steps or group.is_inside:
                groups.append(group)
                members = members[:0]
            elif rule := _search(channel, group):
                group = _apply(rule, group, progress)
                if not len(group.numbers):
                    break
                _add(groups, group, evidence)
                members = np.setdiff1d(members, group.numbers)
            else:
                break
            if not len(members):
                break
        rest += members.tolist()

    roles = [channel.tensors.have_role(role) for role in ("parameter", "unheld", "buffer")]
    rests = (np.intersect1d(rest, np.flatnonzero(has_role)).astype(int) for has_role in roles)
    return groups + [_describe_rest(channel, _begin_group(evidence, each), progress) for each in rests if len(each)]


def _describe_rest(channel: Channel, group: Group, progress: Progress) -> Group:
    """For tensors without a rule, find the individual steps that a mixing explains."""
    group = _apply_mixings(_FittedRule(channel, group.numbers, None, [], np.inf), group, progress, keeps_all=True)
    probed = group.steps[:NUM_PROBED]
    if not isinstance(channel, Parameters | Models) or not set(probed) & set(group.unexplained):
        return group
    if outer.may_fit(channel, probed, channel.tensors.columns(group.numbers)):
        return replace(group, matrices=[None] * len(group.steps), unexplained=[], undetermined=group.steps)
    return group


def _begin_group(evidence: Evidence, numbers: np.ndarray) -> Group:
    moved, kept, equal, inside, alike = (flags[:, numbers] for flags in evidence)
    steps = np.flatnonzero(moved.any(1)).tolist()
    is_inside = bool(steps) and bool(inside[steps].any(1).all())
    group = Group(numbers, steps, ~(moved | kept).any(1), np.all(equal, axis=1))
    group = replace(group, is_local=bool(steps) and not is_inside and bool(alike[steps].all()))
    return replace(group, is_inside=True, undetermined=steps) if is_inside else group


def _add(groups: list[Group], group: Group, evidence: Evidence) -> None:
    """Add a group, or merge it with an existing group that has the same rule.

    Such twins arise because a rule fitted to low-precision tensors is too inexact for
    high-precision ones.
    """
    if twin := next((each for each in groups if _are_twins(each, group)), None):
        groups.remove(twin)
        group = replace(min(group, twin, key=_mean_error), numbers=np.union1d(group.numbers, twin.numbers))
    groups.append(replace(group, is_equal=np.all(evidence.equal[:, group.numbers], axis=1)))


def _mean_error(group: Group) -> float:
    return group.outer.error if group.outer else float(np.mean(group.errors))


def _are_twins(first: Group, second: Group) -> bool:
    if len({(*each.steps, each.mixes_earlier, each.mixes_changes) for each in (first, second)}) > 1:
        return False
    if first.outer and second.outer:
        have_one_rule = (first.outer.form, first.outer.optimizers) == (second.outer.form, second.outer.optimizers)
        gap = np.abs(first.outer.fitted.coefficients() - second.outer.fitted.coefficients()).max()
        return (
            have_one_rule
            and first.unexplained == second.unexplained
            and gap <= 4 * (first.outer.error + second.outer.error)
        )
    if first.outer or second.outer or not (first.is_explained and second.is_explained):
        return False
    return all(
        np.array_equal(first.matrices[r], second.matrices[r])  # type: ignore[arg-type]
        and np.allclose(first.factors[r], second.factors[r], rtol=first.errors[r] + second.errors[r], atol=0)
        for r in range(len(first.steps))
    )


def _search(channel: Channel, group: Group) -> _FittedRule | None:
    """Return a rule that fits some tensors of a group, using its first exchanges or else its last ones."""
    pairs = list(zip(group.steps, [-1, *group.steps], strict=False))
    for probed in dict.fromkeys((tuple(pairs[:NUM_PROBED]), tuple(pairs[-NUM_PROBED:]))):
        if rule := _try(channel, probed, group.numbers, is_thorough=True)[0]:
            return rule

    kinds: dict[tuple[str, str, bool], list[int]] = {}
    for number in group.numbers:
        tensor = channel.tensors.listed[number]
        kinds.setdefault((tensor.role, tensor.dtype, len(tensor.shape) > 1), []).append(number)
    subsets = [np.array(numbers) for numbers in kinds.values()]
    for trial in range(MOST_TRIALS if len(group.numbers) > 1 else 0):
        if not subsets:
            break
        numbers = subsets.pop(0)
        rule, misfits = _try(channel, pairs[-NUM_PROBED:], numbers, is_thorough=False)
        if rule and rule.error <= COARSEST_OF_SUBSET:
            return rule
        if not rule and len(numbers) > 1:
            # Each kind of tensor is tried first. After that, the half that fits better is split before the others.
            place = max(len(kinds) - 1 - trial, 0)
            subsets[place:place] = map(np.sort, np.array_split(numbers[np.argsort(misfits, kind="stable")], 2))
    return None


def _try(
    channel: Channel, probed: Sequence[tuple[int, int]], numbers: np.ndarray, *, is_thorough: bool
) -> tuple[_FittedRule | None, np.ndarray]:
    """Return a rule that fits all tensors `numbers` in the probed exchanges, and each tensor's misfit to a mixing."""
    columns = channel.tensors.columns(numbers)
    matrices, error, misfits = _try_mixings(channel, probed, columns)
    per_column = np.zeros(len(channel.tensors.eps))
    per_column[columns] = misfits
    by_tensor = channel.tensors.max(per_column)[numbers]
    if isinstance(channel, Parameters | Models) and error > FINE:
        steps, previous = [t for t, _ in probed], probed[0][1]
        found = outer.fit(channel, steps, previous, columns, is_thorough=is_thorough and not matrices)
        # In half precision, a mixing may be within rounding of an outer step that the data still tell from it.
        if found and not found.is_mixing:
            return _FittedRule(channel, numbers, found, [], found.error), by_tensor
    if matrices:
        return _FittedRule(channel, numbers, None, matrices, error), by_tensor
    if isinstance(channel, Parameters | Models):
        other = EarlierParameters(channel.steps) if isinstance(channel, Parameters) else Changes(channel.rounds)
        matrices, error, _ = _try_mixings(other, probed, columns)
        if matrices:
            return _FittedRule(other, numbers, None, matrices, error), by_tensor
    return None, by_tensor


def _try_mixings(
    channel: Channel, probed: Sequence[tuple[int, int]], columns: np.ndarray | slice
) -> tuple[list[np.ndarray], float, np.ndarray]:
    """Return the matrices that the probed exchanges determine, their smallest uncertainty, and the last misfits.

    The list of matrices is empty if any exchange fits no matrix.
    """
    exchanges, fits = [], []
    for t, previous in probed:
        exchanges.append(channel.read(t, previous).take(columns))
        fits.append(mixing.fit(exchanges[-1], slice(None), is_scaled=channel.is_scaled))
        if np.any(fits[-1].misfits > 1):
            return [], np.inf, fits[-1].misfits
    fitted = [(fit, exchange) for fit, exchange in zip(fits, exchanges, strict=True) if fit.error <= mixing.COARSEST]
    if not fitted and isinstance(channel, Parameters | EarlierParameters):  # together they may determine one matrix
        pooled = Exchange(*(np.concatenate(arrays, axis=-1) for arrays in list(zip(*exchanges, strict=True))[:3]))
        fit = mixing.fit(pooled, slice(None))
        fitted = [(fit, pooled)] if fit.error <= mixing.COARSEST and np.all(fit.misfits <= 1) else []
    matrices = _Matrices(channel, columns)
    distinct = {id(matrix): matrix for matrix in starmap(matrices.label, fitted)}
    return list(distinct.values()), min((fit.error for fit, _ in fitted), default=np.inf), fits[-1].misfits


def _apply(rule: _FittedRule, group: Group, progress: Progress) -> Group:
    """Return the group of those tensors that follow a rule in all exchanges that it explains."""
    if not rule.outer:
        return _apply_mixings(rule, group, progress, keeps_all=False)
    assert isinstance(rule.channel, Parameters | Models)
    tensors = rule.channel.tensors
    unexplained, is_exception = [], np.zeros(len(tensors), bool)
    rounds = outer.equations(rule.channel, group.steps, -1, slice(None), rule.outer.form)
    for r, equation in enumerate(rounds):
        progress(r, len(group.steps))
        is_off = ~(tensors.max(outer.misfits(equation, rule.outer.fitted)) <= 1)
        if np.mean(is_off[rule.judges]) > 0.5:
            unexplained.append(group.steps[r])
        else:
            is_exception |= is_off
    begins_late = group.steps[0] in unexplained and not set(unexplained) - set(group.steps[: outer.UNKNOWN_ROUNDS])
    numbers = group.numbers[~is_exception[group.numbers]]
    return replace(
        group,
        numbers=numbers,
        outer=rule.outer,
        unexplained=[] if begins_late else unexplained,
        begins_late=begins_late,
    )


def _apply_mixings(rule: _FittedRule, group: Group, progress: Progress, *, keeps_all: bool) -> Group:
    """Fit a matrix to each exchange. With `keeps_all`, a tensor that does not fit leaves the step unexplained."""
    channel, tensors = rule.channel, rule.channel.tensors
    core, judges = tensors.columns(rule.core), rule.judges
    matrices = _Matrices(channel, core, rule.matrices)
    group = replace(group, matrices=[], errors=[], factors=[], unexplained=[], undetermined=[], is_inside=False)
    is_exception = np.zeros(len(tensors), bool)
    distances: list[float] = []
    for r, (t, exchange) in enumerate(_read_all(channel, group.steps)):
        progress(r, len(group.steps))
        fit = mixing.fit(exchange, core, matrices.recent(exchange), is_scaled=channel.is_scaled)
        is_off = tensors.max(fit.misfits) > 1
        is_determined = fit.error <= mixing.COARSEST
        matrix = None
        if np.mean(is_off[judges]) > 0.5 if is_determined and not keeps_all else is_off[rule.core].any():
            group.unexplained.append(t)
            if len(distances) < 4 * NUM_PROBED:
                distances.append(mixing.distance_from_mean(exchange.take(core), is_scaled=channel.is_scaled))
        elif is_determined:
            is_exception |= is_off
            matrix = matrices.label(fit, exchange)
        else:
            group.undetermined.append(t)
        group.matrices.append(matrix)
        group.errors.append(matrices.widen(fit.error))
        group.factors.append(fit.factors)
    if isinstance(channel, EarlierParameters):  # its steps mix what the workers had before them
        starts_equal = not np.ptp(channel.steps.params(0)[0], axis=0).any()
        group = replace(group, mixes_earlier=True, is_blind=np.append(starts_equal, group.is_equal[:-1]))
    return replace(
        group,
        numbers=group.numbers[~is_exception[group.numbers]],
        mixes_changes=isinstance(channel, Changes),
        distance_from_mean=float(np.median(distances)) if distances else None,
    )


def _read_all(channel: Channel, steps: Sequence[int]) -> Iterator[tuple[int, Exchange]]:
    for t, previous in zip(steps, [-1, *steps], strict=False):
        yield t, channel.read(t, previous)


class _Matrices:
    """The distinct matrices of a group, so that estimates of the same matrix become one object."""

    def __init__(self, channel: Channel, columns: np.ndarray | slice, known: Sequence[np.ndarray] = ()) -> None:
        self._eps = float(np.median(channel.tensors.eps[columns]))
        self._known = {_key(matrix): matrix for matrix in known}
        self._errors: dict[int, float] = {}

    def widen(self, error: float) -> float:
        """Add the error from the job's rounding of its weights (float32 at best), which more entries do not reduce."""
        return error + max(self._eps, 2.0**-23)

    def recent(self, exchange: Exchange) -> list[np.ndarray]:
        shape = len(exchange.received), len(exchange.sent)
        newest = (matrix for matrix, _ in zip(reversed(self._known.values()), range(NUM_REMEMBERED), strict=False))
        return [matrix for matrix in newest if matrix.shape == shape]

    def label(self, fit: mixing.Fit, exchange: Exchange) -> np.ndarray:
        """Return the simplest matrix that the fit does not rule out."""
        error = self.widen(fit.error)
        means = sorted(mixing.usual_means(exchange), key=lambda mean: np.linalg.norm(_subtract(mean, fit.matrix)))
        for matrix in (*means, *self.recent(exchange)):
            if np.abs(_subtract(matrix, fit.matrix)).max() <= error + self._errors.get(id(matrix), 0.0):
                return self._known.setdefault(_key(matrix), matrix)
        matrix = mixing.simplify(fit.matrix, error)
        matrix = self._known.setdefault(_key(matrix), matrix)
        self._errors[id(matrix)] = error
        return matrix


def _key(matrix: np.ndarray) -> tuple[tuple[int, ...], bytes]:
    rows = mixing.distinct_rows(matrix)
    return matrix.shape, (rows[:1] if np.all(rows == rows[0]) else rows).tobytes()


def _subtract(first: np.ndarray, second: np.ndarray) -> np.ndarray:
    return np.asarray(mixing.distinct_rows(first) - mixing.distinct_rows(second))
