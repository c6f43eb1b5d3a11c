"""Find a method's largest stable step size, to compare methods before tuning them.

On f(x) = x²/2, synchronous SGD converges for α < 2. Stale gradients and rare averaging
lower that limit. The ratio of two methods' limits suggests how much smaller one
method's step size should be:

    build = partial(delayed_sgd.build, delays=delays.constant(8))
    limit = stability.largest_step_size(build)      # 0.1845
    first_guess = tuned_step_size_of_synchronous_sgd * limit / stability.OF_SYNCHRONOUS

With a constant delay τ, the iteration is x_{t+1} = x_t - α x_{t-τ}, and the limit is
2 sin(π/(2(2τ + 1))). The proof has three steps.

The sequence x_t = z^t solves the iteration if z^τ (1 - z) = α. For small α, all roots z
of this equation have |z| < 1.

At the limit, one root lies on the unit circle: z = e^{iθ}, 0 < θ <= π. Comparing the
magnitudes of both sides gives α = 2 sin(θ/2).

Comparing their angles gives τ θ + (θ - π)/2 = 2π m. The smallest θ is π/(2τ + 1), for
m = 0.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import base, compressors
from elastic_jax._core import arguments, platforms
from elastic_jax.base import Algorithm

OF_SYNCHRONOUS = 2.0
"""The largest stable step size of synchronous SGD, for which x_{t+1} = (1 - α) x_t."""
LOWEST, HIGHEST = 1e-4, 1e2
"""Step sizes between which the limit is searched."""
NUM_STEPS = 4096
NUM_TRIED = 64
"""Number of step sizes tried at once; three rounds give the limit to four digits."""
UNDEFINED = "the largest stable step size is not defined"
START = 1e-3
"""The start x_0, so close to the minimum that gradient clipping has no effect."""


def largest_step_size(
    build: Callable[..., Algorithm], *, num_workers: int = 8, curvatures: Sequence[float] | None = None
) -> float:
    """Return the step size below which a method converges on f(x) = x²/2.

    By default, all workers have this same loss. All smaller step sizes that were tried
    converge too. On a function with curvature L, the limit is the result divided by L.

    Args:
        build: the `build` of a variant. Bind its other arguments with
            `functools.partial`, as in `partial(local_sgd.build, period=8)`.
        num_workers: the number of workers n >= 1.
        curvatures: the curvature h_i > 0 of each worker, whose loss is then h_i x²/2.
            The default is 1 for all workers.

    Returns:
        The step size α > 0, to four digits.

    Raises:
        TypeError: `build` is not a function, or does not take `step_size`.
        ValueError: the limit is not defined. This happens if messages are compressed,
            if the schedule is random (the limit would depend on it), or if the method
            converges with no step size or with every step size.
    """
    arguments.function("build", build, "of a variant, e.g. local_sgd.build")
    num_workers = arguments.worker_count(num_workers)
    h = np.ones(num_workers) if curvatures is None else np.array(arguments.positive("curvatures", curvatures))
    if len(h) != num_workers:
        raise ValueError(f"curvatures = {curvatures!r}; it must be {num_workers} numbers, one for each worker")

    with platforms.float64_on_cpu():
        algorithm = build(_oracle, num_workers=num_workers, step_size=1.0)
        if algorithm.update_rule is not None:
            raise ValueError(f"{UNDEFINED}: updates are {algorithm.update_rule}")
        if _is_lossy(algorithm):
            raise ValueError(f"{UNDEFINED}: messages are compressed, and in one dimension that has no effect")

        trajectories = jax.jit(jax.vmap(partial(_trajectory, algorithm), (None, 0)))
        first_run, second_run = (
            trajectories(jax.random.key(seed), np.outer(np.full(NUM_TRIED, 0.01), h)) for seed in (0, 1)
        )
        if not np.allclose(first_run, second_run, rtol=1e-9, atol=1e-12 * START):
            raise ValueError(
                f"{UNDEFINED}: the schedule is random; give a fixed one, such as delays.constant(8) or "
                "clocks.constant(1.0)"
            )

        low = LOWEST
        high = HIGHEST
        for _ in range(3):
            step_sizes = np.geomspace(low, high, NUM_TRIED)
            is_stable = _converges(np.asarray(trajectories(jax.random.key(0), np.outer(step_sizes, h))))
            if not is_stable[0] or is_stable.all():
                quantifier = "any" if is_stable.all() else "no"
                raise ValueError(
                    f"{UNDEFINED}: the method converges with {quantifier} step size in [{LOWEST:g}, {HIGHEST:g}]"
                )
            first_unstable = int(np.argmin(is_stable))
            low = step_sizes[first_unstable - 1]
            high = step_sizes[first_unstable]
    return math.sqrt(low * high)


def _is_lossy(algorithm: Algorithm) -> bool:
    """Return whether messages with many numbers are compressed."""
    parameters = base.hyper_parameters(algorithm)
    compressor = parameters.get("compressor")
    is_compressed = compressor is not None and compressors.residual_fraction(compressor, jnp.zeros(64)) != 0
    return is_compressed or parameters.get("quantizer") is not None or "rank" in parameters


def _oracle(_: Array, views: Array, curvatures: Array, workers: Array, /) -> tuple[Array, Array]:
    """Return the losses and gradients of h_i x²/2.

    Step size 1 with curvature α h_i acts like step size α with curvature h_i.
    """
    h = curvatures[workers]
    return h * views[:, 0] ** 2 / 2, h[:, None] * views


def _trajectory(algorithm: Algorithm, key: Array, curvatures: Array) -> Array:
    """Return the largest distance of x_t and the views from 0 at each step, [T]."""

    def step(state: base.PyTree, t: Array) -> tuple[base.PyTree, Array]:
        new_state, info = algorithm.step(base.step_key(key, t), state, curvatures)
        return new_state, jnp.maximum(jnp.max(jnp.abs(info.views)), jnp.abs(algorithm.global_params(state))[0])

    initial_state = algorithm.init(base.step_key(key, 2**31 - 1), jnp.full(1, START))
    return lax.scan(step, initial_state, jnp.arange(NUM_STEPS, dtype=jnp.int32))[1]


def _converges(distances: np.ndarray) -> np.ndarray:
    """Return whether each trajectory converges: [m, T] -> [m].

    Its distances must shrink from the third to the last quarter, or be rounding errors.
    """
    third, last = (part.max(axis=1) for part in np.split(distances, 4, axis=1)[2:])
    return np.asarray((last < third) | (last < 1e-9 * START))
