"""Find a start from which a method stalls: x_t ends at a point, or in a cycle, where ∇f is not zero.

    x_{t+p} = x_t for all t >= T     the cycle; p is the smallest such number
    ‖∇f(x_t)‖² > 0                   for every t of the cycle at which workers synchronise, see `ends`

Local methods leave a fixed point and return to it in every round. Such a point counts
as a cycle here, and p is the length of a round.

The starts that stall can form a band that is too thin for random starts to hit. Such a band often separates starts that
end in different places. So the search bisects between two of these, a and b:

    m = (a + b)/2                    run from m; if it stalls, this is the result
    a = m or b = m                   replace the one whose end is closer to the end of m

The band stays between a and b until m is in it. A band that has the same end on both sides is not found in this way,
and a search that finds nothing proves nothing.

The search only proposes a cycle. It is a stall if the method is not random, a longer
run closes it to within rounding, and it continues at the later steps that `lasting`
tries. Otherwise the result is undecided.

The longer run has up to ten times the length, and must close the cycle to 10⁻¹² of the
size of x. A run that starts in a cycle from the class must close it to 10⁻⁶ of its
extent. A step along ∇f must be at least 10⁻⁹ of the largest parameter; otherwise the
run counts as not settled.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.flatten_util import ravel_pytree

from elastic_jax import oracles
from elastic_jax._core import arguments, pytrees
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax.base import Algorithm, Params, PyTree
from proofs_check.own.statements import Method, Statement
from proofs_check.trajectory import max_norm, norms
from proofs_check.worst_cases import ends, lasting
from proofs_check.worst_cases.ends import EndCycle

SAME_PLACE = 1e-3
"""Runs end at the same place if the distance between their ends is at most this fraction of the box's diagonal."""

FAR = 1000
"""Runs that diverge count as ending this many diagonals away from the box."""

UNSETTLED = "no run has settled"

RESOLVED = 4e-16
"""Two starts this close, relative to their largest entry, cannot be bisected further."""

LONGER = 10
"""A run that confirms a cycle is up to this many times as long as the other runs."""

MOST_DOUBTS = 3
"""The search ends after this many cycles that it could not confirm."""

_RANDOMNESS_DOUBT = "the method or its oracle is random, and a draw that this run did not have may end it"


class NoStall(str):
    """The reason why a search does not report a stall."""

    verdict: str
    """One of "not found", "undecided" for a cycle that may end, and "skipped" if no search applies."""

    def __new__(cls, reason: str, verdict: str = "not found") -> NoStall:
        """Return `reason` with a verdict."""
        instance = super().__new__(cls, reason)
        instance.verdict = verdict
        return instance


class Stall(NamedTuple):
    """A run that ends where ∇f is not zero."""

    start: Params
    """[...], parameter units. x_0."""
    point: Params
    """[...], parameter units. The point of the cycle with the smallest ‖∇f‖² among those where workers synchronise."""
    cycle: Params
    """[p, ...], parameter units. x_t over one cycle, from `point` on."""
    length: int
    """The cycle length p >= 1, in steps."""
    grad_norm_sq: float
    """‖∇f‖² at `point`, gradient units squared."""
    value: float
    """f at `point`."""
    radius: float
    """Distance from `start` up to which the tested starts also end in a cycle.

    One start in a random direction is tested at each of `num_starts` distances. The
    radius is 0 if the nearest one does not end in a cycle, as on the ridge between two
    basins.
    """
    num_runs: int
    """Number of starts that were run."""


def search(
    algorithm: Algorithm,
    data: PyTree,
    *,
    low: Params,
    high: Params,
    num_starts: int = 64,
    num_steps: int = 20_000,
    longest_cycle: int = 1000,
    seed: int = 0,
) -> Stall | NoStall:
    """Search for a start in a box from which `algorithm` stalls; return the reason as text if none is found.

    Args:
        algorithm: any variant, built with an oracle without noise, e.g. `oracles.from_loss(objective)`.
        data: the data of its steps; for `objective(params, worker)` this is `jnp.arange(num_workers)`.
        low: [...], the lower corner of the box.
        high: [...], the upper corner, > `low` in every entry.
        num_starts: >= 2, the number of random starts, and of pairs to bisect between.
        num_steps: >= 1, the maximum steps per run. A run that confirms a cycle has `LONGER` times as many.
        longest_cycle: >= 1, steps. Longer cycles are not recognised; for a local method, at least its period.
        seed: >= 0, the seed of the starts.

    Raises:
        TypeError, ValueError: an argument is invalid, or two keys give different
        gradients. For an argument, the message gives its name, value and range.

    Example:
        >>> import jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import local_sgd
        >>> oracle = oracles.from_loss(lambda x, i: 0.5 * (1 + i) * jnp.sum((x - i) ** 2))  # f' = 0 at 2/3
        >>> algorithm = local_sgd.build(oracle, num_workers=2, step_size=0.5, period=2)
        >>> stall = search(algorithm, jnp.arange(2), low=jnp.zeros(1), high=jnp.ones(1))
        >>> print(stall.point, stall.length)
        [0.57142857] 2
    """
    arguments.integer("num_starts", num_starts, low=2)
    arguments.positive_integer("num_steps", num_steps)
    arguments.positive_integer("longest_cycle", longest_cycle)
    generator = arguments.seeded_generator(seed)

    with float64_on_cpu():
        lowest, highest, unravel = _flatten_box(low, high)
        starts = generator.uniform(lowest, highest, (num_starts, len(lowest)))
        slopes_sq = ends.slopes_sq(algorithm, data, starts, unravel=unravel)
        smallest = ends.STATIONARY * float(slopes_sq.max(where=np.isfinite(slopes_sq), initial=0.0))
        run = partial(
            ends.run,
            algorithm,
            data,
            unravel=unravel,
            num_steps=num_steps,
            longest_cycle=longest_cycle,
            smallest=smallest,
        )
        diagonal = float(np.linalg.norm(highest - lowest))

        pairs = None
        num_runs = 0
        num_unsettled = 0
        num_diverged = 0
        doubts: list[NoStall] = []
        while len(doubts) < MOST_DOUBTS and (pairs is None or pairs.are_apart(SAME_PLACE * diagonal)):
            starts = starts if pairs is None else pairs.starts.mean(axis=0)
            outcome = run(starts)
            num_runs += num_starts
            num_unsettled += int(np.sum(~outcome.has_settled))
            num_diverged += int(np.sum(~np.isfinite(outcome.places).all(axis=1)))
            if pairs is None and not outcome.has_settled.any():
                return NoStall(
                    f"{UNSETTLED} after {num_steps} steps: x_t still moves, and repeats no cycle of at most "
                    f"{longest_cycle} steps"
                )

            for start, proposed in zip(starts, outcome.cycles, strict=True):
                if proposed is None or len(doubts) >= MOST_DOUBTS:
                    continue
                cycle = _confirm_cycle(run, start, proposed)
                if isinstance(cycle, EndCycle):
                    radius = _basin_radius(run, start, diagonal * np.geomspace(1e-12, 0.1, num_starts), generator)
                    return _unravel_stall(start, cycle, unravel, radius=radius, num_runs=num_runs + num_starts)
                if cycle is not None:
                    doubts.append(cycle)

            far = FAR * diagonal
            end_points = np.clip(np.nan_to_num(outcome.places, nan=far), lowest - far, highest + far)
            pairs = (
                _pair_starts(starts, end_points, generator)
                if pairs is None
                else _bisect_pairs(pairs, starts, end_points)
            )

    reason = f"none of {num_runs} runs stalls"
    if num_diverged:
        reason += f"; {num_diverged} of them diverge"
    if num_unsettled:
        reason += f"; {num_unsettled} of them had not settled after {num_steps} steps"
    return doubts[0] if doubts else NoStall(f"{reason}; ‖∇f‖² <= {smallest:.2g} counts as 0")


def _confirm_cycle(run: partial[ends.Ends], start: np.ndarray, proposed: EndCycle) -> EndCycle | NoStall | None:
    """Return the cycle that a run from `start` stays in, or the reason to doubt it; None if the run has no cycle."""
    algorithm, data = run.args
    options = run.keywords
    if lasting.is_random(algorithm, options["unravel"](jnp.asarray(start)), data):
        return undecided(proposed.grad_norm_sq, _RANDOMNESS_DOUBT)

    outcome = run(start[None], num_steps=LONGER * options["num_steps"], is_strict=True)
    (cycle,) = outcome.cycles
    if not outcome.has_settled[0]:
        reason = f"it does not close up to rounding in {outcome.num_steps:,} steps, and may be slow convergence"
        return undecided(proposed.grad_norm_sq, reason)
    if cycle is None:
        return None

    state = pytrees.take(outcome.states, 0)
    window = 2 * options["longest_cycle"]
    doubt = lasting.doubt(algorithm, data, state, step=outcome.num_steps, length=len(cycle.points), window=window)
    return undecided(cycle.grad_norm_sq, doubt) if doubt else cycle


def undecided(grad_norm_sq: float, doubt: str) -> NoStall:
    """Return an undecided result for a cycle with this ‖∇f‖², with `doubt` as the reason why it may end."""
    return NoStall(f"a run seems to stay in a cycle with ‖∇f‖² = {grad_norm_sq:.3g}, but {doubt}", "undecided")


def _basin_radius(
    run: partial[ends.Ends], start: np.ndarray, distances: np.ndarray, generator: np.random.Generator
) -> float:
    """Return the largest of K distances up to which a start in a random direction runs into a cycle, or 0."""
    directions = generator.standard_normal((len(distances), len(start)))
    perturbed = run(start + distances[:, None] * directions / np.linalg.norm(directions, axis=1, keepdims=True))
    is_stalled = np.array([cycle is not None for cycle in perturbed.cycles])
    return float(max(distances[np.logical_and.accumulate(is_stalled)], default=0.0))


def covers(statement: Statement) -> str:
    """Describe the objective, sizes and starts that a result of `of_statement` covers."""
    low, high = (np.asarray(corner, float) for corner in statement.starts or ((), ()))
    box = " and ".join(map(as_text, (low, high)))
    return f"the file's objective with n = {statement.num_workers}, d = {low.size}, and starts between {box}"


def as_text(point: Any) -> str:
    """Format the first eight entries of a point, followed by "..." if there are more."""
    entries = [f"{entry:.6g}" for entry in np.ravel(point)[:8]]
    if np.size(point) > 8:
        entries.append("...")
    return f"[{', '.join(entries)}]"


def of_statement(statement: Statement, method: Method, *, seed: int = 0) -> Stall | NoStall:
    """Search for a stall of one of a statement's methods on its `objective`, from its `starts`.

    If no run settles, or a run leaves its cycle later, the search is repeated with runs
    that are ten times as long.
    """
    if statement.objective is None or statement.starts is None:
        raise ValueError(
            f"{statement.name} needs objective(params, worker), and STARTS = (lowest x_0, highest x_0), such as "
            "([-1.0, -1.0], [1.0, 1.0])"
        )
    low, high = (np.asarray(arguments.array("STARTS", corner), float) for corner in statement.starts)
    if low.shape != high.shape or not np.all(low < high):
        raise ValueError(f"STARTS = {statement.starts}; every x_0 must be lower in the first corner than in the second")
    with float64_on_cpu():
        algorithm = method.build(oracles.from_loss(statement.objective), statement.num_workers)
        for longest_cycle in (1000, 10_000):
            stall = search(
                algorithm,
                jnp.arange(statement.num_workers),
                low=low,
                high=high,
                num_steps=20 * longest_cycle,
                longest_cycle=longest_cycle,
                seed=seed,
            )
            if not (isinstance(stall, str) and (UNSETTLED in stall or lasting.LEAVES in stall)):
                break
        return stall


class Pairs(NamedTuple):
    """Pairs of starts that may have a stall between them."""

    starts: np.ndarray
    """float64[2, K, d], parameter units."""
    places: np.ndarray
    """float64[2, K, d], parameter units. The end points of their runs."""

    def are_apart(self, smallest: float) -> bool:
        """Return whether any pair can still be bisected and has end points more than `smallest` apart."""
        closest = RESOLVED * max_norm(self.starts)
        is_resolved = np.ptp(self.starts, axis=0).max(axis=-1) <= closest
        return bool(np.any(~is_resolved & (norms(self.places[0] - self.places[1]) > smallest)))


def _pair_starts(starts: np.ndarray, end_points: np.ndarray, generator: np.random.Generator) -> Pairs:
    """Pair each start, float64[K, d], with the one of eight random others whose end point is farthest from its own."""
    others = generator.integers(len(starts), size=(8, len(starts)))
    farthest = np.argmax(norms(end_points[others] - end_points), axis=0)
    partners = others[farthest, np.arange(len(starts))]
    return Pairs(np.stack([starts, starts[partners]]), np.stack([end_points, end_points[partners]]))


def _bisect_pairs(pairs: Pairs, middles: np.ndarray, end_points: np.ndarray) -> Pairs:
    """In each pair, replace by the midpoint the start whose end point is closer to the midpoint's end point."""
    distances = norms(pairs.places - end_points)
    is_closer = np.stack([distances[0] <= distances[1], distances[0] > distances[1]])[..., None]
    return Pairs(np.where(is_closer, middles, pairs.starts), np.where(is_closer, end_points, pairs.places))


def _unravel_stall(
    start: np.ndarray, cycle: EndCycle, unravel: Callable[[Array], Params], *, radius: float, num_runs: int
) -> Stall:
    """Build the `Stall`, with the flat vectors converted to the method's parameter structure."""
    points = jax.device_get(jax.vmap(unravel)(jnp.asarray(cycle.points)))
    return Stall(
        start=jax.device_get(unravel(jnp.asarray(start))),
        point=pytrees.take(points, 0),
        cycle=points,
        length=len(cycle.points),
        grad_norm_sq=cycle.grad_norm_sq,
        value=cycle.value,
        radius=radius,
        num_runs=num_runs,
    )


def _flatten_box(low: Params, high: Params) -> tuple[np.ndarray, np.ndarray, Callable[[Array], Params]]:
    """Return both corners of the box as float64[d], and the function that restores their structure from [d]."""
    low = arguments.float_params("low", low)
    high = arguments.float_params("high", high)
    arguments.like("high", high, low, "low")
    first, unravel = ravel_pytree(jax.tree.map(lambda leaf: leaf.astype(jnp.float64), low))
    lowest = np.asarray(first, np.float64)
    highest = np.asarray(ravel_pytree(high)[0], np.float64)
    if not (np.isfinite([lowest, highest]).all() and np.all(lowest < highest)):
        raise ValueError(f"high = {high} must be finite and > low = {low} in every entry")
    return lowest, highest, unravel
