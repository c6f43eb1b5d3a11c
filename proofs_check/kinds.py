"""Kinds of worst-case instances: "gradients" for bounds that depend on M, and two with noise for bounds in σ.

gradients       f_t^i(x) = ⟨G_t^i, x⟩ for any G_t^i of norm at most M = 1. Every bound that depends on M alone applies.
noise of two    f(x) = Σ_j h_j x_j² / 2 with |h_j| <= L = 1, and gradients ∇f ± b with ‖b‖ = σ = 1, over all paths of
                two workers. Bounds in σ apply, up to the largest α for which the variant declares one.
noise of three  the same with three workers.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Algorithm, Constants, Oracle, PyTree
from elastic_jax.laws.settings import uneven_gradients
from proofs_check import cases, function_families, trajectory, two_samples
from proofs_check.cases import num_layers as num_layers
from proofs_check.function_families import GRADIENTS, Family, Member
from proofs_check.trajectory import Seen, Trajectory, flat

NUM_COORDINATES = two_samples.NUM_COORDINATES
NUM_WORKERS = 4
"""n for the kind "gradients"."""
NUM_STEPS = 40
"""T for the kind "gradients", large enough for geometric sums to approach their limit."""
MAX_TOSSES = cases.MAX_TOSSES

Variables = Mapping[str, Any]
"""The arrays that a search optimises, by name."""


QUADRATICS = Family("diagonal quadratics", lambda curvature, _, x: (curvature @ x**2 / 2, curvature * x))
"""The objectives of the two kinds with noise. `Member.function` is h, float[d]; f need not have a minimum."""


class Kind(NamedTuple):
    """A search space of instances; one of `KINDS`."""

    family: Family
    num_workers: int
    num_steps: int
    constants: Constants
    """Constants of the problem, from which the variant computes the bound that instances should attain."""
    stated: Constants
    """Constants that statements receive. If M is missing, statements use the second moment of the run."""
    starts: Callable[[int, np.random.Generator], Variables]
    """`starts(number, generator)` returns the initial candidates, arrays [number, ...]."""
    allowed: Callable[[Variables], Variables]
    """Project a candidate onto the constraints of this kind."""

    @property
    def oracle(self) -> Oracle:
        """The oracle with which algorithms are built."""
        return function_families.oracle(self.family)

    def member(self, variables: Variables) -> Member:
        """Return the problem with these variables, and x_0 = 0."""
        zeros = np.zeros(NUM_COORDINATES)
        function = variables["gradients" if self.family is GRADIENTS else "curvature"]
        return Member(function, variables.get("offset", zeros), zeros, zeros + np.nan)  # type: ignore[arg-type]

    def variables(self, member: Member) -> Variables:
        """Return the variables of a problem, the inverse of `member`."""
        if self.family is GRADIENTS:
            return {"gradients": member.function}
        return {"curvature": member.function, "offset": member.noise}

    def roll(self, algorithm: Algorithm, variables: Variables, seed: Array) -> Seen:
        """Run all sign sequences of the noise with the keys of one seed. Leaves are [S, T, ...] and differentiable."""
        member = self.member(variables)
        n = self.num_workers
        if self.family is GRADIENTS:
            inputs = member.function[None]
        else:
            inputs = trajectory.all_coins(self.num_steps, n, n)
        run = partial(trajectory.roll, step_keys(seed, inputs.shape[1]), start(algorithm), member, algorithm=algorithm)
        return jax.vmap(run)(inputs)


def step_keys(seed: Array, num_steps: int) -> Array:
    """Return the keys of the schedule and of the samples for each step: key[T + 1, 2]."""
    keys = jax.random.split(jax.random.key(seed))
    return trajectory.step_keys(keys[0], keys[1:], num_steps=num_steps)[0]


def distances_sq(kind: Kind, algorithm: Algorithm, variables: Variables, seed: Array) -> Array:
    """Return E‖x_t - v_t^i‖² for one schedule, the mean over all its runs: [T, k]."""
    return mean_distances_sq(kind.roll(algorithm, variables, seed))


def mean_distances_sq(seen: Seen) -> Array:
    """Return the mean of ‖x_t - v_t^i‖² over runs that `roll` returned: [T, k]."""
    gaps = flat(seen.info.views, 3) - flat(seen.params, 2)[:, :-1, None]
    return jnp.mean(jnp.sum(gaps * gaps, axis=-1), axis=0)


def start(algorithm: Algorithm) -> PyTree:
    """Return x_0 = 0, in `num_layers` layers. None of these bounds depends on the starting point."""
    return jax.tree.map(jnp.asarray, two_samples.layers(np.zeros(NUM_COORDINATES), num_layers(algorithm)))


def lay_out(kind: Kind, algorithm: Algorithm, variables: Variables, seed: int) -> Trajectory:
    """Run an instance and return its `Trajectory` for statements. f(x_t) and ∇f(x_t) are unknown and set to NaN."""
    with float64_on_cpu():
        projected = kind.allowed(jax.tree.map(jnp.asarray, variables))
        seen = jax.device_get(_roll(kind, algorithm, projected, jnp.asarray(seed)))
    num_runs, num_steps = seen.info.weights.shape[:2]
    num_points = num_runs * (num_steps + 1) + seen.info.weights.size
    unknown = np.full(num_points, np.nan), np.full((num_points, NUM_COORDINATES), np.nan)
    return trajectory.laid_out(seen, *unknown, is_exact=True, num_layers=num_layers(algorithm))


_roll = jit_fast_compile(Kind.roll, static_argnums=(0, 1))


def uneven_sequences() -> list[np.ndarray]:
    """Return gradients [T, n, d] in which some workers or entries are 0 or tiny in all steps."""
    return [
        np.tile(gradients, (NUM_STEPS, 1, 1)) for gradients in uneven_gradients(NUM_WORKERS, NUM_COORDINATES).values()
    ]


def _start_gradients(number: int, generator: np.random.Generator) -> Variables:
    """Return initial candidates that cycle through equal gradients (1, 1, ...), equal unit vectors, and random ones."""
    gradients = generator.standard_normal((number, NUM_STEPS, NUM_WORKERS, NUM_COORDINATES))
    gradients[::3] = 1.0
    gradients[1::3] = np.eye(NUM_COORDINATES)[0]
    return {"gradients": 2 * gradients}


def _clip_norms(variables: Variables) -> Variables:
    gradients = variables["gradients"]
    norms = jnp.sqrt(jnp.maximum(jnp.sum(gradients**2, axis=-1, keepdims=True), 1.0))
    return {"gradients": gradients / norms}


def _start_noise(number: int, generator: np.random.Generator) -> Variables:
    """Return initial candidates with curvatures of 1, -1 or random in between, and noise in random directions."""
    curvature = generator.uniform(-1, 1, (number, NUM_COORDINATES))
    curvature[::3] = 1.0
    curvature[1::3] = -1.0
    return {"curvature": curvature, "offset": generator.standard_normal((number, NUM_COORDINATES))}


def _clip_curvature_and_normalize_noise(variables: Variables) -> Variables:
    offset = variables["offset"]
    norm = jnp.sqrt(jnp.sum(offset**2, axis=-1, keepdims=True))
    return {"curvature": jnp.clip(variables["curvature"], -1.0, 1.0), "offset": offset / norm}


def _noise_kind(n: int) -> Kind:
    constants = Constants(smoothness=1.0, grad_variance=1.0, heterogeneity=0.0)
    return Kind(QUADRATICS, n, MAX_TOSSES // n, constants, constants, _start_noise, _clip_curvature_and_normalize_noise)


KINDS: Mapping[str, Kind] = {
    "gradients": Kind(
        GRADIENTS, NUM_WORKERS, NUM_STEPS, Constants(grad_second_moment=1.0), Constants(), _start_gradients, _clip_norms
    ),
    "noise of two": _noise_kind(2),
    "noise of three": _noise_kind(3),
}
"""{name: kind}."""
