"""Enumerate all outcomes of a run that has few random numbers, with their probabilities.

`draws` records how each number is used. Numbers that are ranked against each other form
a group, and every other number is a group of its own. Groups are independent, so an
outcome consists of one digit per group:

    m different fixed thresholds        m + 1 intervals, each with its length as its probability
    thresholds that depend on the run   the same, but the run itself divides the interval, see `draws.Cells`
    an integer of m possible ones       m equally likely outcomes
    the order of m numbers              m!, or m!/(m - k)! for the k largest, or "m choose k" for their set
"""

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from fractions import Fraction
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._engine.xla import jit_fast_compile
from proofs_check import traced
from proofs_check.own import draws, marked_keys
from proofs_check.own.draws import Use

MOST_NUMBERS = 4096
"""Runs with more random numbers than this are not enumerated, even if most numbers have only one outcome."""


class Outcomes(NamedTuple):
    """The outcomes of D random numbers.

    Number j has the digit `outcome // strides[j] % radices[j]`, which indexes a row of
    `values` and `probabilities`.
    """

    number: int
    identities: np.ndarray
    """int64[D]."""
    strides: np.ndarray
    radices: np.ndarray
    values: np.ndarray
    """float64[R, D]. The value in (0, 1) of each number for each digit; NaN if the run splits its interval."""
    probabilities: np.ndarray
    """float64[R, D]. The probability of each digit, stored at the first number of its group. Other entries are 1."""
    most_shared: int
    """The argument `most_shared` of `draws.within`."""

    def run(self, run: Callable[[Array], Any], keys: Array) -> tuple[Any, Array]:
        """Return `run(keys)` for the outcome that the keys are marked with, and its probability. Differentiable."""
        digits = marked_keys.outcome(keys) // self.strides % self.radices
        indices = (digits, np.arange(len(self.identities)))
        is_open = np.isnan(self.values[0])
        values = jnp.asarray(self.values)[indices]
        low = jnp.where(is_open, 0.0, values)
        high = jnp.where(is_open, 1.0, values)
        cells = draws.Cells(jnp.asarray(self.identities), low, high, jnp.where(is_open, digits, -1))
        result, cells = draws.within(cells, self.most_shared, run, keys)
        # digits that are left over name an outcome that another row has already
        lengths = jnp.where(cells.digits > 0, 0.0, cells.high - cells.low)
        return result, jnp.prod(jnp.where(is_open, lengths, jnp.asarray(self.probabilities)[indices]))


class _Group(NamedTuple):
    """A group of m random numbers with r joint outcomes."""

    identities: Sequence[int]
    values: Any
    """[r, m]."""
    probabilities: Any
    """[r]."""
    most_shared: int = 0


class _TooManyError(Exception):
    """Raised if there are too many outcomes, or if they are not known before the run."""


def of(run: Callable[[Array, Any], Any], keys: Array, inputs: Any, *, most: int) -> Outcomes | None:
    """Return the outcomes of `run(keys, inputs)`, for all `inputs` of these shapes; None if there are over `most`.

    Only keys that `marked_keys.marked` has marked with an outcome number are
    considered.
    """
    groups = []
    num_outcomes = 1
    try:
        for group in _independent_groups(_find_uses(run, keys, inputs), most):
            if len(group.values) > 1:
                groups.append(group)
                num_outcomes = _check_count(num_outcomes * len(group.values), most)
    except _TooManyError:
        return None

    sizes = np.array([len(group.identities) for group in groups], np.int64)
    radices = np.array([len(group.values) for group in groups], np.int64)
    values, probabilities = np.ones((2, radices.max(initial=1), sizes.sum()))
    for group, start, size, radix in zip(groups, np.cumsum(sizes) - sizes, sizes, radices, strict=True):
        values[:radix, start : start + size] = group.values
        probabilities[:radix, start] = group.probabilities
    identities = np.array([identity for group in groups for identity in group.identities], np.int64)
    strides = (np.cumprod(radices) // radices).repeat(sizes)
    shared = max((group.most_shared for group in groups), default=0)
    return Outcomes(num_outcomes, identities, strides, radices.repeat(sizes), values, probabilities, shared)


def _check_count(number: int, most: int) -> int:
    if number > most:
        raise _TooManyError
    return number


def _find_uses(run: Callable[[Array, Any], Any], keys: Array, inputs: Any) -> list[Use]:
    """Return the uses as NumPy arrays. `limits` and `is_needed` are None where they depend on the run."""
    collect_uses = jax.jit(partial(draws.uses, run))
    arguments = (jnp.asarray(True), keys, inputs)
    degrees = traced.degrees(collect_uses, arguments, (traced.ANY, 0, traced.ANY))
    if any(use.identities for use in degrees):  # then it is not known which numbers are the same
        raise _TooManyError

    def collect_constant_parts(*arguments: Any) -> Any:
        return jax.tree.map(lambda degree, array: None if degree else array, degrees, collect_uses(*arguments))

    return jax.device_get(jit_fast_compile(collect_constant_parts)(*arguments)) if degrees else []


def _independent_groups(uses: Sequence[Use], most: int) -> Iterator[_Group]:
    """Partition all random numbers into independent groups, and yield the groups."""
    kinds: dict[int, str] = {}
    for use in uses:
        kind = "order" if use.kind in ("top", "subset") else use.kind
        for identity in np.setdiff1d(use.identities, 0)[: MOST_NUMBERS + 1].tolist():
            if kind == "other" or kinds.setdefault(identity, kind) != kind:
                raise _TooManyError
        _check_count(len(kinds), MOST_NUMBERS)
    yield from _threshold_groups([use for use in uses if use.kind == "below"], most)
    yield from _integer_groups([use for use in uses if use.kind == "integer"], most)
    yield from _order_groups([use for use in uses if use.kind in ("order", "top", "subset")], most)


def _limits_by_identity(uses: Sequence[Use]) -> dict[int, set[Any]]:
    """Return {identity: its limits}, with None for those that depend on the run."""
    by_identity = defaultdict(set)
    for use in uses:
        is_read = use.identities > 0
        if use.limits is not None and use.is_needed is not None:
            is_read &= use.is_needed
        limits = itertools.repeat(None) if use.limits is None else use.limits[is_read].tolist()
        for identity, limit in zip(use.identities[is_read].tolist(), limits, strict=False):
            by_identity[identity].add(limit)
    return by_identity


def _threshold_groups(uses: Sequence[Use], most: int) -> Iterator[_Group]:
    for identity, limits in _limits_by_identity(uses).items():
        if None in limits:
            counts = np.concatenate([np.sum(use.identities == identity, axis=-1).ravel() for use in uses]).tolist()
            radix = _check_count(math.prod(count + 1 for count in counts), most)
            yield _Group([identity], np.full((radix, 1), np.nan), 1.0, max(counts))
        else:
            ends = np.array([0.0, *sorted(limit for limit in limits if 0 < limit < 1), 1.0])
            lengths = np.diff(list(map(_undo_float32_rounding, ends)))
            by_probability = np.argsort(-lengths, kind="stable")  # so that the first run is a typical one
            yield _Group([identity], (ends[:-1] + ends[1:])[by_probability, None] / 2, lengths[by_probability])


def _undo_float32_rounding(limit: float) -> float:
    """Recover a simple number such as 0.001 or 1/3 from its nearest float32, since claims use the exact number."""
    single = np.float32(limit)
    if float(single) != limit:
        return limit
    simple = float(Fraction(limit).limit_denominator(4096))
    return simple if np.float32(simple) == single else float(str(single))


def _integer_groups(uses: Sequence[Use], most: int) -> Iterator[_Group]:
    for identity, (number, *others) in _limits_by_identity(uses).items():
        if number is None or others:
            raise _TooManyError
        yield _Group([identity], (np.arange(_check_count(number, most))[:, None] + 0.5) / number, 1 / number)


def _order_groups(uses: Sequence[Use], most: int) -> Iterator[_Group]:
    rows = {
        (use.kind, use.k, tuple(row))
        for use in uses
        for row in use.identities[use.identities.any(axis=-1)].tolist()
        if len(set(row)) > 1
    }

    # rows that share a number are not independent, so they are merged
    groups: list[set[int]] = []
    for *_, row in sorted(rows):
        if 0 in row:  # compared with a number of the one schedule
            raise _TooManyError
        merged = set(row).union(*(group for group in groups if not group.isdisjoint(row)))
        groups = [*(group for group in groups if group.isdisjoint(row)), merged]

    for group in groups:
        size = len(group)
        (kind, k, row), *others = [entry for entry in rows if entry[2][0] in group]
        if others or kind == "order" or len(row) > size:
            kind = "top"
            k = size
        num_outcomes = _check_count(math.comb(size, k) if kind == "subset" else math.perm(size, k), most)
        _check_count(num_outcomes * size, 16 * most)  # the size of the table
        selections = itertools.combinations if kind == "subset" else itertools.permutations
        largest = np.array(list(selections(range(size), k)))
        ranks = np.tile(np.arange(size), (num_outcomes, 1))
        np.put_along_axis(ranks, largest, 2 * size - 1 - np.arange(k), axis=1)
        yield _Group(sorted(group), (ranks + 0.5) / (2 * size), 1 / num_outcomes)
