"""Random members of the class of functions that a statement is about."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax._core import pytrees
from proofs_check import claims
from proofs_check.own import functions
from proofs_check.own.functions import KNOTS, Family, Member
from proofs_check.own.statements import Statement
from proofs_check.trajectory import norm, sum_of_squares

MOST_DIRECTIONS = 16
"""The largest d in which a function has a ridge direction for each parameter, and noise that depends on x."""

FARTHEST = 15
"""Problems are rescaled by factors from 10^-15 to 10^15."""

NUM_WAVY = 18
"""Number of intervals of a non-convex ridge function. The worst cases have one wave per step."""

NUM_KINDS = 4
"""Number of kinds of random members, see `raw`."""


def family(statement: Statement) -> Family:
    """Return the family that covers the class of a statement."""
    if not statement.has_function:
        return functions.GRADIENTS
    return functions.RIDGES if statement.rarest is None else functions.SKEWED


def random(statement: Statement, num_steps: int, number: int, *, seed: int = 0) -> Member:
    """Return a batch of random members, leaves [number, ...].

    A quarter of the members are quadratics with the largest curvature. Another quarter
    are linear far from the optimum (Huber functions), or oscillate there if f need not
    be convex. These are the worst cases of gradient descent. The distance from the
    start to the optimum is drawn on a logarithmic scale.
    """
    generator = np.random.default_rng(seed)
    with claims.as_numpy():
        members = [constrained(statement, raw(statement, num_steps, generator, j)) for j in range(number)]
        return pytrees.stack_on_host(members)


def raw(statement: Statement, num_steps: int, generator: np.random.Generator, kind: int) -> dict[str, Any]:
    """Draw the unconstrained arrays that `constrained` turns into a member.

    `kind` mod 4 selects the function: 0 for a quadratic, 1 for a Huber function, and 2
    or 3 for an arbitrary function. If f need not be convex, the Huber function has
    waves added.
    """
    n = statement.num_workers
    d = statement.dim
    constants = statement.constants
    direction = generator.standard_normal(d)
    direction /= norm(direction)
    drive = max(constants.grad_variance or 0.0, heterogeneity(statement) or 0.0)
    # near the optimum a bound has to hold without the term of the start, if something drives x_t away from it
    start = direction * 10 ** generator.uniform(-3 if drive and kind % 8 == 0 else -1, 1)

    if constants.smoothness is None:
        # the same for all workers and steps, for all steps, or neither: what a method accumulates, or averages
        shape = ((1, 1), (1, n), (1, n), (num_steps, n))[kind % 4]
        gradients = np.broadcast_to(2 * generator.standard_normal((*shape, d)), (num_steps, n, d))
        return {"gradients": gradients, "start": start, "log_size": 0.0, "log_start": 0.0}

    is_convex = constants.strong_convexity is not None
    rows = min(d, MOST_DIRECTIONS) + (2 if is_convex else 0)  # a convex function can have more than it has parameters
    directions = generator.standard_normal((rows, d))
    log_scales = generator.uniform(-4.0, 1.0, rows)
    num_heights = len(KNOTS) + 1 if is_convex else NUM_WAVY
    heights = generator.uniform(0.0 if is_convex else -1.0, 1.0, (rows, num_heights))
    noise = generator.standard_normal((1 + d if d <= MOST_DIRECTIONS else 1, d))
    tilts = generator.standard_normal((n, d))

    if kind % 4 < 2:  # almost all in the direction of the start, in which the noise is constant
        directions *= 0.01
        noise *= 0.01
        directions[0] = direction
        noise[0] = direction
        heights[:] = 1.0
        if kind % 4 == 1 and is_convex:
            heights[:, [0, -1]] = 0.0
        elif kind % 4 == 1:
            first = generator.integers(3, num_heights // 2)
            heights[0, first::2] = -1.0
            log_scales[0] = np.log(norm(start) / generator.uniform(first, num_heights))

    usual_sq = (drive or constants.grad_second_moment or constants.smoothness) / constants.smoothness  # of √L x_0
    free = {
        "directions": directions,
        "heights": heights,
        "log_scales": log_scales,
        "tilts": tilts,
        "noise": noise,
        "start": start,
        "log_size": np.log(usual_sq) / 2,
        "log_curvature": 0.0,
        "roundness": -1.0,
    }
    if statement.rarest is None:
        return free

    # most probabilities are moderate, and the rarer value points towards the optimum as often as away from it
    log_odds = generator.choice([-1.0, 1.0]) * generator.uniform(0, 3 if generator.random() < 0.6 else _odds(statement))
    # skew matters most where the gradient is small compared with the noise, or with its more common value
    nearer = 10 ** generator.uniform(-2, 0) if generator.random() < 0.5 else 1.0
    log_noise = min(generator.uniform(-2.0, 1.0), 0.0)
    return free | {"log_odds": log_odds, "log_noise": log_noise, "log_size": free["log_size"] + np.log(nearer)}


def _odds(statement: Statement) -> float:
    """Return the largest |log(p / (1 - p))| of skewed noise."""
    assert statement.rarest is not None
    return float(np.log(1 / statement.rarest - 1))


def unusual(
    statement: Statement, num_steps: int, generator: np.random.Generator, kind: int, *, decades: float = 0.0
) -> dict[str, Any]:
    """Like `raw`, but with structure that random arrays never have.

    Examples are sparse or flat vectors, one worker that opposes all others, and very
    small curvature.

    The problem is scaled by 10^`decades`. Gradients with a bounded norm can only be
    scaled down, so above that bound only the start grows.
    """
    free = raw(statement, num_steps, generator, kind)
    n = statement.num_workers
    d = statement.dim
    vector = _draw_unit_vector(d, generator)
    log_size = decades * np.log(10)
    free["start"] = norm(free["start"]) * (_draw_unit_vector(d, generator) if kind % 4 == 3 else vector)
    if "gradients" in free:
        pattern = np.outer(_draw_unit_vector(num_steps, generator), _draw_unit_vector(n, generator))[..., None]
        pattern = np.ones_like(pattern) if kind % 4 < 2 else pattern / np.abs(pattern).max()
        return free | {"gradients": pattern * vector, "log_size": min(log_size, 0.0), "log_start": log_size}

    if kind % 4 < 2:
        free["directions"] *= (4 / d) ** 0.5
        free["directions"][0] = free["noise"][0] = vector
    if generator.random() < 0.5:
        free["tilts"] = np.outer(_draw_unit_vector(n, generator), vector) + 1e-3 * free["tilts"]
    far, flat, linear = generator.uniform(0, FARTHEST * np.log(10), 3) ** 2 / 35 * (generator.random(3) < 0.15)
    return free | {
        "log_size": free["log_size"] + log_size,
        "tilts": free["tilts"] * np.exp(far / 2),
        "log_curvature": -flat,
        "log_scales": free["log_scales"] - linear,
        "roundness": generator.choice([-1.0, -1.0, generator.random(), 1.0]),
    }


def _draw_unit_vector(size: int, generator: np.random.Generator) -> np.ndarray:
    """Draw a unit vector, float[size]: one-hot, constant, alternating, two-level, power-law or Gaussian."""
    indices = np.arange(size)
    num_high = np.floor(size ** generator.random())
    shapes = (
        indices == 0,
        indices == size - 1,
        np.ones(size),
        (-1.0) ** indices,
        np.where(indices < num_high, 1.0, generator.choice([-1.0, 0.0, size ** -generator.random()])),
        (1.0 + indices) ** -generator.uniform(0, 2),
        generator.standard_normal(size),
    )
    # ties and zeros are broken, since rounding could break them either way
    vector = shapes[generator.integers(len(shapes))] + 1e-5 * generator.standard_normal(size)
    return vector / norm(vector)


def heterogeneity(statement: Statement) -> float | None:
    """Return the upper bound on (1/n) Σ_i ‖∇f_i(x*)‖²; None if the statement does not set one."""
    limits = statement.constants.heterogeneity, statement.constants.heterogeneity_at_optimum
    return min((limit for limit in limits if limit is not None), default=None)


def constrained(statement: Statement, variables: dict[str, Any]) -> Member:
    """Project the unconstrained arrays onto the function class, and return the member. Differentiable.

    If the class has a second-moment bound M², the gradients at the start satisfy it.
    Whether later gradients do depends on the method. Skewed noise then shares M² with
    ∇f, so its variance can be less than σ².
    """
    constants = statement.constants
    free = {name: jnp.asarray(value) for name, value in variables.items()}
    zeros = jnp.zeros(statement.dim)
    unknown = jnp.full(statement.dim, jnp.nan)
    L = constants.smoothness
    c = constants.strong_convexity
    moment = constants.grad_second_moment
    if L is None:
        assert moment is not None
        norms = jnp.sqrt(jnp.maximum(jnp.sum(free["gradients"] ** 2, axis=-1, keepdims=True), 1.0))
        size = moment**0.5 * jnp.exp(jnp.minimum(free["log_size"], 0.0))
        return Member(size * free["gradients"] / norms, zeros, jnp.exp(free["log_start"]) * free["start"], unknown)

    size = jnp.exp(free["log_size"])
    min_curvature = c or 0.0
    limit = heterogeneity(statement)
    max_curvature = min_curvature + (L - min_curvature) * jnp.exp(jnp.minimum(free["log_curvature"], 0.0))
    function: Any = functions.ridges(
        *(free[name] for name in ("directions", "heights", "tilts")),
        smoothness=max_curvature,
        convexity=None
        if c is None
        else min_curvature + (max_curvature - min_curvature) * jnp.clip(free["roundness"], 0.0, 1 - 1e-6),
        heterogeneity=L * size**2 * jnp.mean(sum_of_squares(free["tilts"])) if limit is None else limit,
        scales=size * jnp.exp(free["log_scales"]),
    )

    noise = zeros
    variance: Any = constants.grad_variance or 0.0
    if statement.rarest is not None:
        log_odds = jnp.clip(free["log_odds"], -_odds(statement), _odds(statement))
        function = functions.SkewedRidges(*function, jax.nn.sigmoid(log_odds))  # type: ignore[call-arg]
        if moment is not None:
            variance = min(variance, (1 - 1e-6) * moment) * jnp.exp(2 * jnp.minimum(free["log_noise"], 0.0))
    if constants.grad_variance:
        noise_offset = free["noise"][0] * (variance / jnp.sum(free["noise"][0] ** 2)) ** 0.5
        noise_matrix = free["noise"][1:] * (variance * L) ** 0.5 / size
        noise = jnp.concatenate([noise_offset[None], noise_matrix]) if len(noise_matrix) else noise_offset
    member = Member(function, noise, size * free["start"] / L**0.5, unknown if c is None else zeros)
    if moment is None:
        return member

    workers = jnp.arange(statement.num_workers)
    slopes = functions.of_workers(functions.RIDGES, member, jnp.tile(member.start, (len(workers), 1)), workers)[1]
    largest = jnp.sqrt(jnp.max(sum_of_squares(slopes)) + 1e-300)
    return functions.scaled(member, jnp.minimum(1.0, (moment - variance) ** 0.5 / largest))._replace(noise=noise)
