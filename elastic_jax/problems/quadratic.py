"""A heterogeneous quadratic with Gaussian gradient noise.

Its constants are known exactly, and its steps are very fast.

    f_i(x) = ½ (x - b_i)ᵀ A_i (x - b_i),    A_i diagonal,    f = (1/n) Σ_i f_i
    g_i(v) = A_i (v - b_i) + noise · z / √d,    z standard gaussian in R^d

Let Ā = (1/n) Σ_i A_i, and let h be the mean of the vectors h_i = A_i b_i. The exact
constants are:

    L = max A_i,    c = min Ā,    σ² = noise²,    x* = Ā⁻¹ h,    ζ² = (1/n) Σ_i ‖h_i - h‖² if all A_i are the same.

M² is finite only on a ball. The same holds for ζ² if the A_i differ. For ‖x‖ <= R,
Minkowski's inequality gives:

    M² <= max_i (max(A_i) R + ‖h_i‖)² + σ²,    ζ² <= ((max (1/n) Σ_i (A_i - Ā)²)^½ R + ((1/n) Σ_i ‖h_i - h‖²)^½)².
"""

from __future__ import annotations

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import arguments, descriptions, limits, products
from elastic_jax.base import Constants, Problem, PyTree
from elastic_jax.keys import unrolled


@descriptions.problem
def build(
    *,
    num_workers: int,
    dim: int = 100,
    noise: float = 1.0,
    low_curvature: float = 0.1,
    high_curvature: float = 1.0,
    curvature_spread: float = 0.0,
    centre_spread: float = 1.0,
    radius: float | None = None,
    seed: int = 0,
) -> Problem:
    """Build a heterogeneous diagonal quadratic.

    Args:
        num_workers: the number of workers, n >= 1.
        dim: the dimension, d >= 1.
        noise: the standard deviation σ >= 0 of the gradient noise over all entries, in
            gradient units. With 0, no random numbers are drawn.
        low_curvature: the smallest entry of the mean of the A_i before
            `curvature_spread` is applied, > 0.
        high_curvature: the largest such entry, >= `low_curvature`.
        curvature_spread: how much the workers' curvatures differ, in [0, 1). Each entry
            of A_i is multiplied by a factor that is uniform on [1 - curvature_spread,
            1 + curvature_spread]. With 0, all workers have the same curvature.
        centre_spread: the standard deviation of each entry of the centres b_i, >= 0.
            With 0, all centres are 0.
        radius: the radius R > 0 of the ball ‖x‖ <= R on which M² and ζ² are certified.
            With None, they are certified for all x if they are finite.
        seed: the random seed of the A_i and b_i.

    Returns:
        A problem with parameters [d] in JAX's default float type. Its data are
        {"curvatures": [n, d], "centres": [n, d]}.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> from elastic_jax.problems import quadratic
        >>> problem = quadratic.build(num_workers=4, dim=10, noise=0.5, low_curvature=0.25)
        >>> problem.constants.smoothness, problem.constants.strong_convexity, problem.constants.grad_variance
        (1.0, 0.25, 0.25)
    """
    num_workers = arguments.worker_count(num_workers)
    dim = arguments.positive_integer("dim", dim)
    noise = arguments.non_negative_real("noise", noise)
    low = arguments.positive_real("low_curvature", low_curvature)
    high = arguments.real("high_curvature", high_curvature, low=low)
    curvature_spread = arguments.real("curvature_spread", curvature_spread, low=0.0, high=1.0 - 1e-9)
    centre_spread = arguments.non_negative_real("centre_spread", centre_spread)
    radius = None if radius is None else arguments.positive_real("radius", radius)
    random = arguments.seeded_generator(seed)
    # the factors, and A and b in their own dtype and in float64
    limits.check_memory(32 * num_workers * dim, "the curvatures and centres", {"num_workers": num_workers, "dim": dim})

    factors = random.uniform(1 - curvature_spread, 1 + curvature_spread, (num_workers, dim))
    # round to the dtype of the gradients, so that the constants are exact for them
    dtype = np.dtype(jnp.result_type(float))
    curvatures = (factors * np.linspace(low, high, dim)).astype(dtype)
    centres = random.normal(0.0, centre_spread, (num_workers, dim)).astype(dtype)
    return Problem(
        oracle=partial(oracle, noise=noise),
        init=partial(init, dim=dim),
        data={"curvatures": jnp.asarray(curvatures), "centres": jnp.asarray(centres)},
        objective=objective,
        evaluate=_nothing,
        constants=_constants(curvatures.astype(np.float64), centres.astype(np.float64), noise, radius),
        num_workers=num_workers,
    )


def oracle(
    keys: Array, views: Array, data: dict[str, Array], workers: Array, /, *, noise: float
) -> tuple[Array, Array]:
    """Return the noise-free losses f_i(v_i) and the gradients [k, d] of k workers.

    This takes only a few elementwise operations.
    """
    k = keys.shape[0]
    dim = data["centres"].shape[1]
    arguments.floats("views", views, (k, dim))
    # if all workers are active, they are in order; a worker that is not in the data reads NaN
    rows = data if k == stacked.num_rows(data) else stacked.take_rows(data, workers)
    offsets = views - rows["centres"].astype(views.dtype)
    slopes = rows["curvatures"].astype(views.dtype) * offsets
    losses = 0.5 * products.einsum("kd,kd->k", offsets, slopes)
    if noise == 0:
        return losses, slopes
    draws = jax.vmap(partial(jax.random.normal, shape=(dim,), dtype=views.dtype))(keys)
    return losses, slopes + jnp.asarray(noise / np.sqrt(dim), views.dtype) * draws


def init(key: Array, *, dim: int) -> Array:
    """Return a standard Gaussian starting point, float[d]."""
    return jax.random.normal(unrolled(key), (dim,))


def objective(params: Array, data: PyTree) -> Array:
    """Return f(params), float[]."""
    offsets = params[None] - data["centres"].astype(params.dtype)
    return 0.5 * jnp.mean(jnp.sum(data["curvatures"].astype(params.dtype) * offsets**2, axis=1))


def _constants(curvatures: np.ndarray, centres: np.ndarray, noise: float, radius: float | None) -> Constants:
    weights = np.full(len(curvatures), 1 / len(curvatures))
    pulls = curvatures * centres
    mean_curvature = weights @ curvatures
    mean_pull = weights @ pulls
    optimum = mean_pull / mean_curvature
    # if all workers have the same curvature, ∇f_i - ∇f does not depend on x
    slope_spread = (
        0.0 if np.all(curvatures == curvatures[:1]) else np.sqrt((weights @ (curvatures - mean_curvature) ** 2).max())
    )
    pull_spread = np.sqrt(weights @ np.sum((pulls - mean_pull) ** 2, axis=1))
    grad_bound = None if radius is None else np.max(curvatures.max(axis=1) * radius + np.linalg.norm(pulls, axis=1))
    effective_radius = 0.0 if slope_spread == 0 else radius
    return Constants(
        smoothness=float(curvatures.max()),
        strong_convexity=float(mean_curvature.min()),
        grad_variance=noise**2,
        grad_second_moment=None if grad_bound is None else float(grad_bound**2) + noise**2,
        heterogeneity=None if effective_radius is None else float((slope_spread * effective_radius + pull_spread) ** 2),
        optimum=optimum,
        optimal_value=float(0.5 * weights @ np.sum(curvatures * (optimum - centres) ** 2, axis=1)),
    )


def _nothing(params: Array) -> dict[str, Array]:
    """Return {}: an analytic objective does not have held-out examples."""
    del params
    return {}
