"""Meetings: which two workers average next, and how many steps each takes before.

The workers of a graph meet in pairs. `edges` draws one edge at a time. `matchings`
draws many edges that do not share a worker. Draws depend only on the schedule's key.

Source: Nadiradze, Sabour, Davies, Li, Alistarh, Asynchronous Decentralized SGD with
Quantized and Local Updates, NeurIPS 2021, arXiv 1910.12308 (recalled), the model of
computation.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import mixings, stacked, topologies
from elastic_jax._core import descriptions

DISTRIBUTIONS = ("fixed", "geometric")


class Meetings(NamedTuple):
    """A distribution of meetings.

    `meetings.edges` and `meetings.matchings` make such a distribution from a topology.
    """

    draw: Callable[[Array], tuple[Array, Array]]
    """`draw(key) -> (workers int32[k], partners int32[k])`: the next meeting.

    `partners` has the position of each worker's partner in `workers`. A worker that
    rests has its own position.
    """
    num_workers: int
    """The number of workers n."""
    num_active: int
    """The number of workers k in one draw."""
    num_draws: int
    """Number of different draws, which are all equally likely."""
    contraction: float
    """The rate p at which meetings shrink Γ = Σ_i ‖x^i - x‖².

    Without gradients, one draw gives E Γ' <= (1 - p) Γ.
    """
    apart: Callable[[int], float]
    """`apart(local_steps) -> c`, such that E Γ <= (α c M)² after each meeting.

    M and H are as in `spread`.
    """
    spread: Callable[[int], float]
    """`spread(local_steps) -> c`, such that E‖x_t - x_t^i‖² <= (α c M)².

    The bound holds for each active worker i. It assumes that E‖g‖² <= M² for all
    gradients, and that each worker takes H steps before it meets another.
    """

    @property
    def all_active(self) -> bool:
        """Return whether all workers are active in every step.

        The active workers are then 0, 1, ..., n - 1, in this order.
        """
        return self.num_active == self.num_workers

    def covers(self, num_workers: int, staleness: int) -> bool:
        """Return whether `spread` holds for every schedule, not only on average."""
        del num_workers, staleness
        return self.num_draws == 1


@descriptions.part(name="meetings.edges")
def edges(topology: topologies.Topology) -> Meetings:
    """Draw one of the m edges uniformly, with its ends in either order, so k = 2.

    The contraction is p = λ₂ / (2 m), where λ₂ belongs to the Laplacian D - A. On a
    graph in which all degrees are r, this is λ₂ / (r n).

    To bound the spread, let D_i = x^i - x. Let U_i be the sum of worker i's H steps, so
    E‖U_i‖² <= (α H M)². After i and j meet,

        Γ' = Γ - ½ ‖D_i - D_j‖² + ⟨D_i + D_j, U_i + U_j⟩ + (½ - 1/n) ‖U_i + U_j‖²       exactly.

    On average over the edges, the second term is at most -p Γ, and E‖D_i + D_j‖² <= (2
    r/m) Γ, where r is the largest degree.

    So G = (E Γ)^½ satisfies G'² <= (1 - p) G² + b G + c, with b = 2 α H M (2 r/m)^½ and
    c = (2 - 4/n) (α H M)².

    The right side grows with G, so G stays below the larger fixed point, (b + (b² + 4 p
    c)^½) / (2 p).

    Finally, worker i is in a meeting with a probability of at most r/(2 m), and has
    taken at most H - 1 steps since its last meeting.

    If there are only two workers, they are equal after each meeting, and the spread is
    H - 1.
    """
    topology = topologies.check(topology)
    n = topologies.num_workers(topology)
    pairs = topologies.edges(topology)
    _require_two_workers(topology)

    # with n = 2 all workers are active, so they must stay in order, see `all_active`
    table = pairs if n == 2 else np.concatenate([pairs, pairs[:, ::-1]])
    m = len(pairs)
    share = int(topologies.degrees(topology).max()) / (2 * m)
    contraction = topologies.laplacian_lambda_2(topology) / (2 * m)
    apart = partial(_apart_by_edges, num_workers=n, contraction=contraction, share=share)
    return Meetings(
        draw=partial(_draw_edge, table=table.astype(np.int32)),
        num_workers=n,
        num_active=2,
        num_draws=m,
        contraction=contraction,
        apart=apart,
        spread=partial(_spread_of_edges, apart=apart, share=share),
    )


@descriptions.part(name="meetings.matchings")
def matchings(topology: topologies.Topology) -> Meetings:
    """Draw a matching uniformly from the matchings that the edges are split into.

    All workers are drawn, so k = n. Workers outside the matching's pairs rest. With an
    odd number of workers, at least one rests. The matchings, p and the spread are the
    same as for `mixings.matchings`.

    For `apart`, G' <= ρ (G + √n α H M) with ρ = √(1 - p), so G <= √n α H M ρ/(1 - ρ).
    """
    mixing = mixings.matchings(topology)
    _require_two_workers(topology)
    table = mixings.partners(topology)
    n = mixing.num_rows
    return Meetings(
        draw=partial(_draw_matching, table=table),
        num_workers=n,
        num_active=n,
        num_draws=len(table),
        contraction=mixing.contraction,
        apart=partial(_apart_by_matchings, mixing=mixing),
        spread=partial(_spread_of_matchings, mixing=mixing),
    )


def balancing(topology: topologies.Topology) -> tuple[float, ...] | None:
    """Return the step weights w_i = min degree / degree(i), or None for all 1.

    With these weights, `edges` gives all workers the same weight in the objective.
    """
    degrees = topologies.degrees(topology)
    return None if degrees.min() == degrees.max() else tuple((degrees.min() / degrees).tolist())


def steps_per_worker(num_steps: Array, num_workers: int, local_steps: int, distribution: str) -> Array:
    """Return a worker's mean number of local steps in `num_steps` steps: int32[].

    This assumes that meetings are drawn by `edges`.
    """
    # A meeting waits for the larger of two geometric numbers, whose mean is H (3H - 2)/(2H - 1).
    busy = 1 if distribution == "fixed" else (2 * local_steps - 1) / (3 * local_steps - 2)
    return (num_steps.astype(jnp.float32) * (2 * busy / num_workers)).astype(jnp.int32)


def draw_steps(key: Array, num_active: int, *, local_steps: int, distribution: str) -> Array:
    """Return how many steps each worker takes before it meets another: int32[k].

    Args:
        key: the schedule's key.
        num_active: the number of active workers k.
        local_steps: the mean number of steps H >= 1.
        distribution: "fixed" always gives H steps. "geometric" gives
            P(h) = (1/H)(1 - 1/H)^(h - 1), as between the ticks of independent Poisson
            clocks.
    """
    if distribution == "fixed" or local_steps == 1:
        return jnp.full(num_active, local_steps, jnp.int32)
    return jax.random.geometric(key, 1.0 / local_steps, (num_active,), jnp.int32)


def draw_turn(key: Array, meeting: Meetings, local_steps: int, distribution: str) -> tuple[Array, Array, Array]:
    """Draw the next workers, their partners, and their numbers of local steps.

    Each result is int32[k].
    """
    workers, partners = meeting.draw(key)
    key_steps = jax.random.fold_in(key, 1) if distribution != "fixed" else key
    steps = draw_steps(key_steps, meeting.num_active, local_steps=local_steps, distribution=distribution)
    return workers, partners, steps


def advance(
    key: Array, state: Any, meeting: Meetings, local_steps: int, distribution: str
) -> tuple[Array | None, Array, dict[str, Array]]:
    """Advance the schedule of meetings by one step.

    Return which workers step now, whether they meet afterwards, and the fields of the
    state that describe the next meeting.

    The workers with the most steps left take a step. They are returned as bool[k], or
    as None if these are always all workers.
    """
    is_active = state.remaining_steps == jnp.max(state.remaining_steps)
    remaining = state.remaining_steps - is_active.astype(jnp.int32)
    is_due = jnp.all(remaining == 0)
    drawn = draw_turn(key, meeting, local_steps, distribution)
    upcoming = stacked.where(is_due, drawn, (state.next_workers, state.next_partners, remaining))
    fields = dict(zip(("next_workers", "next_partners", "remaining_steps"), upcoming, strict=True))
    return None if distribution == "fixed" else is_active, is_due, fields


def pick_one_per_pair(key: Array, partners: Array) -> Array:
    """Choose one worker of each pair at random: bool[k], False for workers that rest."""
    coins = jax.random.bits(key, partners.shape, jnp.uint32)
    positions = jnp.arange(partners.shape[0], dtype=jnp.int32)
    is_tie = coins == coins[partners]
    return (coins > coins[partners]) | (is_tie & (positions < partners))


def _require_two_workers(topology: topologies.Topology) -> None:
    n = topologies.num_workers(topology)
    if n < 2:
        raise ValueError(
            f"num_workers = {n}, of the topology {topology.name}; it must be at least 2, so that workers can meet"
        )


def _draw_edge(key: Array, *, table: np.ndarray) -> tuple[Array, Array]:
    chosen = jnp.asarray(table)[jax.random.randint(key, (), 0, len(table), jnp.int32)]
    return chosen, jnp.array([1, 0], jnp.int32)


def _draw_matching(key: Array, *, table: np.ndarray) -> tuple[Array, Array]:
    chosen = jnp.asarray(table)[jax.random.randint(key, (), 0, len(table), jnp.int32)]
    return jnp.arange(table.shape[1], dtype=jnp.int32), chosen


def _apart_by_edges(local_steps: int, *, num_workers: int, contraction: float, share: float) -> float:
    """Return c of `Meetings.apart`; `share` is r / (2 m)."""
    if num_workers == 2:
        return 0.0
    b = 2 * local_steps * math.sqrt(4 * share)
    c = (2 - 4 / num_workers) * local_steps**2
    return (b + math.sqrt(b**2 + 4 * contraction * c)) / (2 * contraction)


def _spread_of_edges(local_steps: int, *, apart: Callable[[int], float], share: float) -> float:
    return math.sqrt(share) * apart(local_steps) + local_steps - 1


def _apart_by_matchings(local_steps: int, *, mixing: mixings.Mixing) -> float:
    lost = math.sqrt(1 - mixing.contraction)
    return math.sqrt(mixing.num_rows) * local_steps * lost / (1 - lost)


def _spread_of_matchings(local_steps: int, *, mixing: mixings.Mixing) -> float:
    constant = mixings.spread(mixing, period=local_steps, num_workers=mixing.num_rows)
    assert constant is not None  # on a connected graph all workers converge
    return constant
