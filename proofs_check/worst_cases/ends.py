"""Run a method from many starts until each run stays at a point, repeats a cycle or diverges.

    x_{t+p} = x_t for all t >= T     a cycle, with the smallest such p; a point is a cycle with p = 1

A run that converges slowly also seems to stand still. But over p steps it moves by
about α p ‖∇f‖, whereas a cycle does not move at all, up to rounding and its remaining
convergence. So x_{t+p} counts as equal to x_t if

    ‖x_{t+p} - x_t‖ <= 10⁻⁶ α ‖∇f‖,        α = Σ w ‖u‖ / Σ w ‖g‖ over the last steps

This test only proposes a cycle, since a zigzag or tiny outer steps can converge even
more slowly. To confirm the cycle, the run continues until x_t repeats up to rounding,
across all cycles in its last steps.

Only the points of a cycle at which the workers synchronise are counted, such as the
point after each averaging in a local method. If the workers always have the same
parameters, or never do, all points count.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.flatten_util import ravel_pytree

from elastic_jax import base, stacked
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.laws.quick_keys import quick_key
from proofs_check.trajectory import max_norm, norms

STATIONARY = 1e-10
"""∇f counts as 0 where ‖∇f‖² is at most this fraction of its largest value at the starts."""

CLOSED = 1e-6
"""The largest ‖x_{t+p} - x_t‖ in a cycle, relative to the length of a gradient step."""

ROUNDING = 1e-15
"""Rounding error of a parameter, relative to the largest one."""

SAME = 1000 * ROUNDING
"""Points are the same if they differ by at most this fraction of the numbers that they are computed from."""


class EndCycle(NamedTuple):
    """A cycle of x_t where ∇f is not zero."""

    points: np.ndarray
    """float64[p, d], parameter units. x_t over one cycle, starting at the counted point with the smallest ‖∇f‖²."""
    grad_norm_sq: float
    """‖∇f‖² at the first point, gradient units squared."""
    value: float
    """f at the first point."""


class Ends(NamedTuple):
    """Where and how each of K runs ends."""

    places: np.ndarray
    """float64[K, d], parameter units. The last x_t; not finite if the run diverges."""
    cycles: tuple[EndCycle | None, ...]
    """For each run, its cycle if ∇f is not zero there."""
    has_settled: np.ndarray
    """bool[K]. True if the run diverges, repeats a cycle, or stays where ∇f is zero."""
    states: Any = None
    """The last states, leaves [K, ...]."""
    num_steps: int = 0
    """Number of steps taken to reach `states`."""


class KeptSteps(NamedTuple):
    """The data kept from each of W steps."""

    params: Any
    """float64[W, d], parameter units. x_t."""
    apart_sq: Any
    """float64[W], parameter units squared. The largest ‖x_t - v_t^i‖² over workers."""
    moved: Any
    """float64[W], parameter units. Σ_i w_t^i ‖u_t^i‖."""
    pulled: Any
    """float64[W], gradient units. Σ_i w_t^i ‖g_t^i‖."""
    values: Any
    """float64[W]. f(x_t)."""
    slopes_sq: Any
    """float64[W], gradient units squared. ‖∇f(x_t)‖²."""


def run(
    algorithm: Algorithm,
    data: PyTree,
    starts: np.ndarray,
    *,
    unravel: Callable[[Array], Params],
    num_steps: int,
    longest_cycle: int,
    smallest: float,
    is_strict: bool = False,
) -> Ends:
    """Run every start until all runs have settled, or for `num_steps` steps.

    Args:
        algorithm: any variant with an oracle of exact gradients.
        data: the data of its steps.
        starts: float64[K, d].
        unravel: converts [d] to the parameters of one worker.
        num_steps: rounded up to a multiple of 2 `longest_cycle`.
        longest_cycle: the largest p that is recognised.
        smallest: ∇f counts as 0 where ‖∇f‖² is at most this.
        is_strict: if True, a cycle has to close to within rounding.
    """
    states = _init(jnp.asarray(starts), algorithm=algorithm, unravel=unravel)
    window = 2 * longest_cycle
    for first_step in range(0, num_steps, window):
        states, history = _advance(
            states, data, jnp.int32(first_step), algorithm=algorithm, unravel=unravel, num_steps=window
        )
        history = jax.device_get(history)
        verdicts = [
            _detect_cycle(KeptSteps(*rows), smallest=smallest, is_strict=is_strict)
            for rows in zip(*history, strict=True)
        ]
        if all(has_settled for has_settled, _ in verdicts):
            break
    have_settled, cycles = zip(*verdicts, strict=True)
    return Ends(history.params[:, -1], cycles, np.array(have_settled), states, first_step + window)


def _detect_cycle(history: KeptSteps, *, smallest: float, is_strict: bool) -> tuple[bool, EndCycle | None]:
    """Return whether a run has settled in its last W steps, and its cycle if ∇f is not zero there."""
    if not (np.isfinite(history.params).all() and np.isfinite(history.slopes_sq).all()):
        return True, None
    rounding = ROUNDING * max_norm(history.params)
    is_counted = _counted_steps(history.apart_sq <= np.square(1000 * rounding))
    if history.slopes_sq[is_counted].max() <= smallest:
        return True, None

    step_size = history.moved.sum() / max(history.pulled.sum(), np.finfo(float).tiny)
    tolerance = CLOSED * step_size * history.slopes_sq[is_counted].min() ** 0.5
    length = period(history.params, tolerance) if step_size == 0 or tolerance > rounding else 0
    if is_strict and length:
        tolerance = min(
            tolerance, SAME * max(max_norm(history.params), history.apart_sq.max() ** 0.5, history.moved.max())
        )
        length = period(history.params, tolerance)
    if length == 0 or (is_strict and np.ptp(history.params[::length], axis=0).max() > tolerance):
        return False, None

    cycle_slopes_sq = np.where(is_counted, history.slopes_sq, np.inf)[-length:]
    first = len(is_counted) - length + int(np.argmin(cycle_slopes_sq))
    if cycle_slopes_sq.min() <= smallest:
        return True, None
    points = np.roll(history.params[-length:], len(is_counted) - first, axis=0)
    return True, EndCycle(points, float(history.slopes_sq[first]), float(history.values[first]))


def _counted_steps(agree: np.ndarray) -> np.ndarray:
    """Return the steps that count, bool[W]: where workers start to agree, or else where they agree, or else all."""
    starts_to_agree = agree & ~np.concatenate([[True], agree[:-1]])
    return next((steps for steps in (starts_to_agree, agree) if steps.any()), np.ones_like(agree))


def period(points: np.ndarray, tolerance: float) -> int:
    """Return the smallest p <= W/2 with ‖x_{t+p} - x_t‖ <= `tolerance` for all t, or 0. `points` is float64[W, d]."""
    half = len(points) // 2
    # compare first where x_t moves most, since it may rest during a long part of a cycle
    fastest = int(np.argmax(norms(np.diff(points[: half + 1], axis=0))))
    gaps = norms(points[fastest + 1 : fastest + 1 + half] - points[fastest])
    for length in 1 + np.flatnonzero(gaps <= tolerance):
        if norms(points[length:] - points[:-length]).max() <= tolerance:
            return int(length)
    return 0


@partial(jax.jit, static_argnames=("algorithm", "unravel"))
def _init(starts: Array, *, algorithm: Algorithm, unravel: Callable[[Array], Params]) -> Any:
    return jax.vmap(lambda start: algorithm.init(quick_key(0), unravel(start)))(starts)


@partial(jax.jit, static_argnames=("algorithm", "unravel", "num_steps"))
def _advance(
    states: Any,
    data: PyTree,
    first_step: Array,
    *,
    algorithm: Algorithm,
    unravel: Callable[[Array], Params],
    num_steps: int,
) -> tuple[Any, KeptSteps]:
    """Take `num_steps` steps from every state; leaves of `KeptSteps` are [K, W, ...]."""

    def advance(state: Any, step: Array) -> tuple[Any, tuple[Array, ...]]:
        params = algorithm.global_params(state)
        new_state, info = algorithm.step(base.step_key(quick_key(0), step), state, data)
        moved, pulled = (
            jnp.sum(jnp.abs(info.weights) * jnp.sqrt(stacked.norms_sq(rows))) for rows in (info.updates, info.grads)
        )
        apart_sq = jnp.max(stacked.distances_sq(info.views, params))
        return new_state, (ravel_pytree(params)[0], apart_sq, moved, pulled)

    steps = first_step + jnp.arange(num_steps, dtype=jnp.int32)
    states, history = jax.vmap(lambda state: lax.scan(advance, state, steps))(states)
    evaluate = partial(_evaluate, data=data, seed=jnp.uint32(0), algorithm=algorithm, unravel=unravel)
    return states, KeptSteps(*history, *jax.vmap(evaluate)(history[0]))


def slopes_sq(
    algorithm: Algorithm, data: PyTree, points: np.ndarray, *, unravel: Callable[[Array], Params]
) -> np.ndarray:
    """Return ‖∇f‖² at points float64[K, d]: float64[K], gradient units squared.

    Raises:
        ValueError: the algorithm does not have an oracle, or its gradients differ between two keys.
    """
    if base.oracle_of(algorithm) is None:
        raise ValueError(f"algorithm = {algorithm} does not have an oracle= to read f and ∇f from")
    evaluate = partial(_evaluate, jnp.asarray(points), data, algorithm=algorithm, unravel=unravel)
    first, second = (np.asarray(evaluate(jnp.uint32(seed))[1]) for seed in range(2))
    if not np.array_equal(first, second, equal_nan=True):
        raise ValueError("the gradients of the oracle are random; give one of exact gradients, without a batch_size")
    return first


@partial(jax.jit, static_argnames=("algorithm", "unravel"))
def _evaluate(
    points: Array, data: PyTree, seed: Array, *, algorithm: Algorithm, unravel: Callable[[Array], Params]
) -> tuple[Array, Array]:
    """Return f = (1/n) Σ_i f_i and ‖∇f‖² at points float64[m, d]: float64[m] each."""
    oracle = base.oracle_of(algorithm)
    workers = jnp.arange(algorithm.num_workers, dtype=jnp.int32)
    assert oracle is not None
    keys = stacked.worker_keys(quick_key(seed), workers)

    def evaluate_point(point: Array) -> tuple[Array, Array]:
        losses, grads = oracle(keys, stacked.broadcast(unravel(point), algorithm.num_workers), data, workers)
        return jnp.mean(losses), stacked.norm_sq(stacked.worker_mean(grads))

    return jax.vmap(evaluate_point)(points)
