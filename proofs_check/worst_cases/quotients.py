"""Maximise left / right over the free values and gradients of a run, by sequential quadratic programming.

JAX differentiates the run, through the variant's own `step`, and SciPy's SLSQP solves

    maximise left - q right   subject to the conditions of `free_runs`, and a limit for right

for q = left / right of the last solution, until q no longer grows. SLSQP passes through
points that violate the conditions. The quotient itself is unbounded there, but the
problem for each q stays bounded.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.flatten_util import ravel_pytree
from scipy import optimize

from elastic_jax._engine.xla import jit_fast_compile
from proofs_check.trajectory import norm
from proofs_check.worst_cases import free_runs
from proofs_check.worst_cases.free_runs import FreeProblem, FreeRun, Variables

NUM_ROUNDS = 8
"""Maximum number of values of q for each start."""
NUM_ITERATIONS = 200
"""Largest number of iterations of SLSQP for each q."""
GROWTH = 1.5
"""Upper limit on the right side, relative to its last value. This factor is squared whenever a solution reaches it."""
TOLERANCE = 1e-8
"""SLSQP stops when the scaled objective changes by less than this."""
SETTLED = 1e-5
"""Relative growth at which q counts as constant."""
UNDERSTATED = 0.5
"""The first q, relative to left / right at the start."""
MAX_FAILURES = 1
"""Number of solutions that may exceed `VIOLATION` before the search moves on to the next start."""
VIOLATION = 1e-7
"""Largest violation of a condition, for L = 1, in a solution that is accepted."""
HOPELESS = 1e-2
"""SLSQP is not restarted from a solution whose violation is larger than this."""


class Kink(NamedTuple):
    """A minimum or maximum in the sides."""

    sign: int
    """1 for a maximum, -1 for a minimum."""
    is_free: bool
    """True if it is replaced by a variable, because left / right grows towards the kink and SLSQP would get stuck."""


class Structure(NamedTuple):
    """Properties of the sides of a statement."""

    is_needed: np.ndarray
    """bool[m]. The rows of the layout that the sides depend on."""
    kinks: list[Kink]
    has_scale: bool
    """True if left / right depends on the scale of x_0 and f."""


class Numbers(NamedTuple):
    """The constants of one problem that SLSQP solves."""

    quotient: float
    """q."""
    limit: float
    """The upper limit on the right side."""
    scale: float
    """Unit of the objective."""
    place: int
    """Index of the entry of the sides that is maximised."""
    length: float
    """Unit of the variables: ‖x_0‖ at the start. SLSQP fails if they are large."""
    extrema: list[Array]
    """Units of the minima and maxima that are variables."""


def height(outcome: FreeRun) -> float:
    """Return the largest entry of left / right."""
    return float(_ratios(outcome).max())


def examine(problem: FreeProblem, variables: Variables) -> Structure:
    """Find out what the sides depend on, by perturbing the data of a random function and rerunning."""
    signs: list[int] = []

    def record_sign(sign: int, operands: Sequence[Array], result: Array) -> Array:
        del operands
        signs.append(sign)
        return result

    jax.eval_shape(lambda variables: free_runs.run(problem, variables, record_sign).left, variables)
    program = jit_fast_compile(lambda variables, additions: _run_with_extrema(problem, variables, additions)[0])
    no_additions = np.zeros(len(signs))

    affects_sides = []
    affects_points = []
    for row in range(problem.layout.num_rows):  # a NaN spreads to everything that depends on this row
        slopes, values = (jnp.asarray(leaf).at[row].set(jnp.nan) for leaf in (variables.slopes, variables.values))
        outcome = program(variables._replace(slopes=slopes, values=values), no_additions)
        affects_sides.append(np.isnan(outcome.left).any() or np.isnan(outcome.right).any())
        affects_points.append(np.concatenate([np.isnan(data.points[:-1, 0]) for data in outcome.functions]))
    is_needed = np.array(affects_sides)
    for _ in affects_sides:  # a gradient is needed, too, if a point of a needed row depends on it
        is_needed |= np.array(affects_points) @ is_needed

    base_ratios = _ratios(program(variables, no_additions))
    place = base_ratios.argmax()
    kinks = []
    for index, sign in enumerate(signs):
        additions = np.where(np.arange(len(signs)) == index, 1e-4, 0.0)
        growth = _ratios(program(variables, additions))[place] - base_ratios[place]
        kinks.append(Kink(sign, bool(growth * sign < 0)))
    heights = [height(program(candidate, no_additions)) for candidate in _scaled_copies(variables)]
    return Structure(is_needed, kinks, _plateau_edge(heights) is not None)


def climber(problem: FreeProblem, kinks: Sequence[Kink]) -> Callable[[Variables, float], FreeRun | None]:
    """Return `climb(start, distance)`, which maximises left / right near a start, or returns None if SLSQP fails.

    If left / right depends on the scale, the start is rescaled to `distance` times the
    scale at which the ratio changes. The programs are compiled once for all starts.
    """
    run = jit_fast_compile(partial(_run_with_extrema, problem))

    @partial(jit_fast_compile, static_argnames="unravel")
    def program(flat: Array, numbers: Numbers, *, unravel: Callable[[Array], Any]) -> Any:
        def evaluate(flat: Array) -> tuple[Array, Array]:
            variables, free = unravel(flat)
            results = _objective_and_margins(problem, kinks, variables, free, numbers)
            return results, results

        slopes, results = jax.jacfwd(evaluate, has_aux=True)(flat)
        return results, slopes

    def climb(start: Variables, distance: float) -> FreeRun | None:
        candidates = _scaled_copies(start)
        growth = GROWTH
        edge = _plateau_edge([height(run(candidate)[0]) for candidate in candidates])
        variables = candidates[len(candidates) // 2] if edge is None else candidates[edge].times(distance)
        outcome, extrema = run(variables)

        # the start can violate conditions, and be better than all functions of the class
        best = None
        quotient = UNDERSTATED * height(outcome)
        num_failures = 0
        for _ in range(NUM_ROUNDS):
            place = int(_ratios(outcome).argmax())
            limit = growth * float(_oriented_sides(outcome)[1][place])
            scale = limit if best is None else limit * max(quotient, 1e-3)
            length = norm(variables.start) + 1e-9
            free = [value for value, kink in zip(extrema, kinks, strict=True) if kink.is_free]
            units = [abs(value) + 1e-9 for value in free]
            relative = [value / unit for value, unit in zip(free, units, strict=True)]
            flat, unravel = ravel_pytree((variables.times(1 / length), relative))
            numbers = Numbers(quotient, limit, scale, place, length, units)

            solution, violation = _solve(partial(program, unravel=unravel), np.asarray(flat), numbers)
            variables = unravel(jnp.asarray(solution))[0].times(length)
            outcome, extrema = run(variables)
            if violation > VIOLATION:  # SLSQP often succeeds if it starts again from where it ended
                num_failures += 1
                if num_failures > MAX_FAILURES or violation > HOPELESS:
                    break
                continue

            gain = height(outcome) - quotient
            if best is None or gain > 0:
                best = outcome
            if gain <= SETTLED * abs(quotient):
                break
            quotient = height(outcome)
            if float(_oriented_sides(outcome)[1][place]) > 0.99 * limit:
                growth **= 2
        return best

    return climb


def _run_with_extrema(
    problem: FreeProblem, variables: Variables, additions: Array | None = None
) -> tuple[FreeRun, list[Array]]:
    """Return a run and the minima and maxima in its sides; `additions` float[kinks] are added to them."""
    extrema: list[Array] = []

    def change(sign: int, operands: Sequence[Array], result: Array) -> Array:
        del sign, operands
        extrema.append(result)
        return result if additions is None else result + additions[len(extrema) - 1]

    return free_runs.run(problem, variables, change), extrema


def _oriented_sides(outcome: FreeRun) -> tuple[Array, Array]:
    """Return both sides with right >= 0: the claim left <= right is also -right <= -left."""
    left = outcome.left
    right = outcome.right
    return jnp.where(right < 0, -right, left), jnp.where(right < 0, -left, right)


def _ratios(outcome: FreeRun) -> np.ndarray:
    """Return left / right for all entries; -inf where it is not a number."""
    left, right = map(np.asarray, _oriented_sides(outcome))
    with np.errstate(all="ignore"):
        return np.nan_to_num(left / (right + 1e-12 * abs(left)), nan=-np.inf, posinf=-np.inf)


def _scaled_copies(variables: Variables) -> list[Variables]:
    """Return copies of the data, rescaled to ‖x_0‖ from 1e-3 to 1e3. The middle copy has ‖x_0‖ = 1."""
    length = norm(variables.start)
    return [variables.times(scale / length) for scale in 10.0 ** np.arange(-3, 3.1, 0.25)]


def _plateau_edge(heights: Sequence[float]) -> int | None:
    """Return the index of the first scale next to which left / right drops; None if it is the same at all scales."""
    is_high = np.array(heights) >= (1 - 1e-3) * max(heights)
    is_edge = is_high[1:-1] & ~(is_high[:-2] & is_high[2:])
    return 1 + int(is_edge.argmax()) if is_edge.any() else None


def _objective_and_margins(
    problem: FreeProblem, kinks: Sequence[Kink], variables: Variables, free: Sequence[Array], numbers: Numbers
) -> Array:
    """Return the scaled objective left - q right, followed by all quantities that must be >= 0."""
    extrema = zip(free, numbers.extrema, strict=True)
    remaining_kinks = iter(kinks)
    margins: list[Array] = []

    def change(sign: int, operands: Sequence[Array], result: Array) -> Array:
        if not next(remaining_kinks).is_free:
            return result
        relative, unit = next(extrema)
        margins.extend(jnp.ravel(sign * (relative - operand / unit)) for operand in operands)
        return relative * unit

    outcome = free_runs.run(problem, variables.times(numbers.length), change)
    left, right = (side[numbers.place] for side in _oriented_sides(outcome))
    objective = (left - numbers.quotient * right) / numbers.scale
    L, _ = problem.statement.curvatures
    slack = 1 - right / numbers.limit
    return jnp.concatenate([jnp.stack([objective, slack]), outcome.margins / (L * numbers.length**2), *margins])


def _solve(program: Callable[..., Any], start: np.ndarray, numbers: Numbers) -> tuple[np.ndarray, float]:
    """Return the solution for one q, float64[variables], and by how much it violates the conditions."""
    cache: dict[bytes, tuple[np.ndarray, np.ndarray]] = {}

    def evaluate(flat: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        key = flat.tobytes()
        if key not in cache:
            cache.clear()
            cache[key] = jax.device_get(program(flat, numbers))
        return cache[key]

    conditions = {"type": "ineq", "fun": lambda flat: evaluate(flat)[0][1:], "jac": lambda flat: evaluate(flat)[1][1:]}
    solution = optimize.minimize(
        lambda flat: -evaluate(flat)[0][0],
        start,
        jac=lambda flat: -evaluate(flat)[1][0],
        method="SLSQP",
        constraints=conditions,
        options={"maxiter": NUM_ITERATIONS, "ftol": TOLERANCE},
    ).x
    return solution, -float(evaluate(solution)[0][1:].min())
