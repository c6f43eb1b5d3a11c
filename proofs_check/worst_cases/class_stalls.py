"""Search a class of functions for those on which a method stalls: it repeats a cycle where ∇f is not zero.

    maximise ‖∇F(x_0)‖² over F, h and the points of the cycle, subject to

    f_i = F + s_i h                  F in F(c + δ, L - δ) and h in F(-δ, δ), see `similar` and `interpolation`
    x_{t+c} = x_t                    for the whole state, see `cycles`; x_0 is the start of the cycle
    F(x_0) - inf F <= 1

Any L-smooth F has ‖∇F‖² <= 2 L (F - inf F), so the ‖∇F‖² of a stall is at most 2
(L - δ). A search that finds nothing proves nothing. A cycle counts as a stall if a
fresh run on actual functions of the class closes it to within `CLOSED`, and `lasting`
finds no later step at which the method behaves differently.
"""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import base
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Algorithm
from elastic_jax.laws.quick_keys import quick_key
from proofs_check import claims
from proofs_check.own import evaluation, functions
from proofs_check.own.functions import Member
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import cycles, interpolation, lasting, ledger, similar, stalls, steepest
from proofs_check.worst_cases.cycles import CycleWeights
from proofs_check.worst_cases.saved import Instance
from proofs_check.worst_cases.similar import SIMILAR
from proofs_check.worst_cases.stalls import NoStall
from proofs_check.worst_cases.steepest import Class, CycleData

NUM_REPEATS = 50
"""Number of cycles in a new run."""

LENGTHS = range(2, 5)
"""The cycle lengths, in steps, that are tried for methods without rounds."""

SAME = 1e-3
"""In a new run a cycle repeats as long as x_{t+c} is this close to x_t, relative to the extent of the cycle."""

CLOSED = 1e-6
"""A repetition has to start this close to an earlier one, or the cycle may be slow convergence."""


class ClassStall(NamedTuple):
    """Functions on which a method repeats a cycle where ∇f is not zero."""

    grad_norm_sq: float
    """‖∇f‖² at `point`, measured in a new run; at most 2 L (f - f*)."""
    value: float
    """f - f* at `point`: 1 if the run starts in the cycle."""
    point: np.ndarray
    """float64[d]. x_t after an averaging, if there is one."""
    length: int
    """The cycle length c, in steps."""
    num_repeats: int | None
    """Number of cycles, at most `NUM_REPEATS`, for which a fresh run from `point` stays in the cycle.

    It is smaller if rounding errors grow. It is None if a run has to start elsewhere,
    because the method has more state than x_t.
    """
    radius: float | None
    """If a run has to start elsewhere: starts tried up to this distance also end in a cycle; see `stalls.Stall`."""
    instance: Instance
    """The functions and x_0, to be saved by `saved`."""


def search(statement: Statement, method: Method, *, seed: int = 0) -> ClassStall | NoStall:
    """Search for functions on which `method` stalls with a large ‖∇f‖²; return the reason as text if none is found.

    Cycles are one round long. If the workers always agree, or never do, each of
    `LENGTHS` is tried.

    Args:
        statement: only its `constants`, `num_workers` and `dim` matter.
        method: one of its methods, linear in its gradients.
        seed: >= 0, the seed of the starting points.
    """
    function_class = class_of(statement)
    if isinstance(function_class, str):
        return NoStall(function_class, "skipped")
    with float64_on_cpu():
        algorithm = method.build(ledger.oracle, statement.num_workers)
        length = cycles.round_length(algorithm)
        if isinstance(length, str):
            return NoStall(length, "skipped")

        lengths = f"{length}" if length > 1 else f"{LENGTHS[0]} to {LENGTHS[-1]}"
        threshold_text = f"‖∇f‖² <= {steepest.SMALLEST:g} L (f - f*), which counts as ∇f = 0"
        reason = NoStall(
            f"every cycle of {lengths} steps that {steepest.NUM_STARTS} searches found has {threshold_text}"
        )
        for steps in (length,) if length > 1 else LENGTHS:
            cycle = cycles.of(algorithm, steps)
            if isinstance(cycle, str):
                return NoStall(cycle, "skipped")
            data = steepest.search(
                cycle, function_class, np.random.default_rng(seed), dim=min(steepest.DIM, statement.dim)
            )
            if data is not None:
                stall = run_again(statement, method, function_class, cycle, data)
                if not isinstance(stall, str):
                    return stall
                if reason.verdict != "undecided":
                    reason = stall
        return reason


def covers(statement: Statement) -> str:
    """Describe the sizes and functions that a result of `search` covers."""
    function_class = class_of(statement)
    dim = min(steepest.DIM, statement.dim)
    sizes = f"n = {statement.num_workers}, d = {statement.dim}"
    if isinstance(function_class, str):
        return sizes
    L, c, δ = function_class
    workers = f"workers with f ± h for a {δ:.4g}-smooth h" if δ else "equal workers"
    return f"{sizes}, cycles in {dim} dimensions, f with curvatures from {c:.4g} to {L:.4g}, {workers}, and f - f* <= 1"


def class_of(statement: Statement) -> Class | str:
    """Return the class F(c + δ, L - δ) for F that puts every f_i in the statement's class, or why there is none."""
    constants = statement.constants
    δ = constants.hessian_heterogeneity
    if not statement.has_function:
        return "CONSTANTS does not have a smoothness"
    if constants.grad_variance or constants.grad_second_moment is not None:
        return "it is for exact gradients of any size, without grad_variance and grad_second_moment"
    if constants.heterogeneity or constants.heterogeneity_at_optimum is not None:
        return "this search cannot limit heterogeneity; set it to 0, or give hessian_heterogeneity"

    L, c = statement.curvatures
    max_dissimilarity = (L - c) / 4  # leaves half of the curvatures to F
    if statement.num_workers == 1 or constants.heterogeneity == 0:
        δ = 0.0
    else:
        δ = max_dissimilarity if δ is None else min(δ, max_dissimilarity)
    return Class(L - δ, c + δ, δ)


def run_again(
    statement: Statement, method: Method, chosen: Class, cycle: CycleWeights, data: CycleData
) -> ClassStall | NoStall:
    """Run the method on functions that interpolate the points of a cycle, and measure where it ends.

    The run starts at the first point. If the method's state in the cycle holds more
    than this point, the run has to enter the cycle from elsewhere, and `stalls.search`
    finds a start.
    """
    algorithm = evaluation.algorithm(statement, method, SIMILAR)
    length = cycle.length
    with claims.as_numpy():
        member, params, value, slope = jax.device_get(
            _run_on_interpolants(data, chosen=chosen, algorithm=algorithm, length=length)
        )
        inputs = (member, np.zeros(algorithm.num_workers))
        slope_sq = float(slope @ slope)
        if cycle.has_memory:
            points = np.asarray(data.points)
            margin = np.ptp(points, axis=0).max()
            stall = stalls.search(
                algorithm,
                inputs,
                low=points.min(axis=0) - margin,
                high=points.max(axis=0) + margin,
                num_steps=100 * length,
                longest_cycle=5 * length,
            )
            if isinstance(stall, str):
                unreached = f"the search proposes a cycle with ‖∇f‖² = {slope_sq:.3g}, but no start that leads to it"
                return stall if stall.verdict == "undecided" else NoStall(unreached, "undecided")
            instance = _padded_instance(statement, method, member._replace(start=stall.start))
            point = _pad_to_dimension(stall.point, statement.dim)
            return ClassStall(stall.grad_norm_sq, stall.value, point, stall.length, None, stall.radius, instance)

        starts = params[::length]
        extent = np.ptp(params[: length + 1], axis=0).max()
        has_left = ~(np.abs(starts - starts[0]).max(axis=1) <= SAME * extent)
        num_repeats = int(np.argmax(np.append(has_left, True))) - 1
        earlier, later = np.triu_indices(max(num_repeats + 1, 0), 1)  # last digits can have a longer period
        gaps = np.abs(starts[later] - starts[earlier]).max(axis=1)
        if not np.any(gaps <= CLOSED * extent):
            return NoStall("the cycle found does not repeat in a new run")

        state = algorithm.init(quick_key(0), jnp.asarray(member.start))
        if doubt := lasting.doubt(algorithm, inputs, state, step=0, length=length, window=2 * length, is_closed=False):
            return stalls.undecided(slope_sq, doubt)
    instance = _padded_instance(statement, method, member)
    return ClassStall(slope_sq, float(value), np.asarray(instance.member.start), length, num_repeats, None, instance)


def _padded_instance(statement: Statement, method: Method, member: Member) -> Instance:
    """Pad the problem to the statement's dimension. It stays in the same class, and the new coordinates stay at 0."""
    pad = partial(_pad_to_dimension, dim=statement.dim)
    function = member.function
    function = function._replace(mean_centres=pad(function.mean_centres), centres=pad(function.centres))
    return Instance(statement.name, method.name, SIMILAR, Member(function, *map(pad, member[1:])), seed=0)


def _pad_to_dimension(points: Any, dim: int) -> Any:
    return np.pad(points, [(0, 0)] * (points.ndim - 1) + [(0, dim - points.shape[-1])])


@partial(jit_fast_compile, static_argnames=("chosen", "algorithm", "length"))
def _run_on_interpolants(
    data: CycleData, *, chosen: Class, algorithm: Algorithm, length: int
) -> tuple[Member, Array, Array, Array]:
    """Return the interpolating functions, x_t as float64[NUM_REPEATS c + 1, d], and f - f* and ∇f at x_0."""
    mean = interpolation.through(data.points, data.slopes[0], data.values[0], chosen.smoothness, chosen.convexity)
    δ = chosen.dissimilarity or chosen.smoothness  # h needs a class, even if no worker has it
    difference = interpolation.through(data.points, data.slopes[1], data.values[1], δ, -δ)
    lowest, optimum = interpolation.lowest(mean)
    zeros = jnp.zeros_like(optimum)
    function = similar.of(mean, difference, lowest, algorithm.num_workers)
    if not chosen.dissimilarity:
        function = function._replace(signs=jnp.zeros_like(function.signs))
    member = Member(function, zeros, zeros, optimum)

    def advance(state: Any, step: Array) -> tuple[Any, Array]:
        new_state, _ = algorithm.step(base.step_key(quick_key(0), step), state, (member, signs))
        return new_state, algorithm.global_params(state)

    signs = jnp.zeros(algorithm.num_workers)  # of the noise
    steps = jnp.arange(NUM_REPEATS * length + 1, dtype=jnp.int32)
    _, params = lax.scan(advance, algorithm.init(quick_key(0), zeros), steps)
    values, slopes = functions.mean(SIMILAR, member, params[:1])
    return member, params, values[0], slopes[0]
