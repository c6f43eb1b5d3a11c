"""Objectives with two samples and known constants: each expectation is a finite sum over coin tosses.

    f(x) = Σ_j [ h_j x_j² / 2 + p log cosh x_j + q x_j² / (1 + x_j²) + a_j x_j ],    F(x, ±) = f(x) ± ⟨b, x⟩

Both samples are equally likely and the same for all workers, so that g(v, ±) = ∇f(v) ± b is unbiased with variance ‖b‖²
at every v. Parameters are one array or a list of consecutive layers. The coin is part of `data`, so that `vmap` can run
all 2^T sequences. All objectives share one formula with coefficients, so each variant compiles only once.
"""

from collections.abc import Mapping
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import arguments
from elastic_jax.base import Constants, PyTree

NUM_COORDINATES = 4


class Coefficients(NamedTuple):
    """Coefficients of the formula in the module's docstring."""

    curvature: np.ndarray
    """float[d], >= 0. h."""
    log_cosh: float
    """p >= 0."""
    rational: float
    """q >= 0."""
    slope: np.ndarray
    """float[d]. a."""
    offset: np.ndarray
    """float[d]. b: the coin adds ± b to the gradient."""


class Objective(NamedTuple):
    """An objective, its starting point and its exact constants."""

    coefficients: Coefficients
    start: np.ndarray
    constants: Constants


def sample_loss(params: Array, coefficients: Coefficients, coin: Array) -> Array:
    """Return F(x, coin): [d] and coin in {-1, +1} -> []; coin 0 gives f(x)."""
    square = params * params
    terms = (
        0.5 * coefficients.curvature * square
        + coefficients.log_cosh * jnp.log(jnp.cosh(params))
        + coefficients.rational * square / (1 + square)
        + (coefficients.slope + coin * coefficients.offset) * params
    )
    return jnp.sum(terms)


def oracle(keys: Array, views: PyTree, data: tuple[Coefficients, Array], workers: Array) -> tuple[Array, PyTree]:
    """Stacked oracle in which worker i uses the coin `data[1][i]` and ignores its key. Parameters may be in layers."""
    del keys
    coefficients, coins = data
    return jax.vmap(jax.value_and_grad(_loss_of_layers), (0, None, 0))(views, coefficients, coins[workers])


def layers(params: np.ndarray, num_layers: int) -> PyTree:
    """Split [..., d] into a list of `num_layers` parts [..., d / num_layers]; return the array itself for one layer."""
    return params if num_layers == 1 else list(np.split(params, num_layers, axis=-1))


def _loss_of_layers(params: PyTree, coefficients: Coefficients, coin: Array) -> Array:
    return sample_loss(jnp.concatenate(jax.tree.leaves(params)), coefficients, coin)


def objective(params: Array, coefficients: Coefficients) -> Array:
    """Return f(x): [d] -> []."""
    return sample_loss(params, coefficients, jnp.zeros((), params.dtype))


def objectives() -> Mapping[str, Objective]:
    """Return {name: objective}. Each objective is chosen so that some statement is tight on it, or can fail on it."""
    return {
        # ∇f(x) - ∇f(v) = L (x - v): the descent of theorem 2.1 is an equality
        "isotropic": _build_objective(curvature=(2.0,) * NUM_COORDINATES),
        "quadratic": _build_objective(curvature=(2.0, 1.0, 0.5, 0.25)),
        # x_0 = x*: the first step of the strongly convex recursion is an equality
        "at_optimum": _build_objective(curvature=(2.0, 1.0, 0.5, 0.25), start=(0.0,) * NUM_COORDINATES),
        "log_cosh": _build_objective(curvature=(0.5,) * NUM_COORDINATES, log_cosh=1.5),
        # convex but not strongly convex, c = 0, with a minimiser
        "convex": _build_objective(log_cosh=1.0),
        # not convex, with bounded gradients: M is certified
        "rational": _build_objective(rational=1.0),
        # all gradients, and all their entries, are equal: delays and top-k lose as much as the bounds allow
        "linear": _build_objective(slope=1.0, offset=(0.0,) * NUM_COORDINATES),
    }


def _build_objective(
    *,
    curvature: tuple[float, ...] = (0.0,) * NUM_COORDINATES,
    log_cosh: float = 0.0,
    rational: float = 0.0,
    slope: float = 0.0,
    offset: tuple[float, ...] = (0.3, -0.5, 0.8, 0.2),
    start: tuple[float, ...] = (1.0, -2.0, 0.5, 1.5),
) -> Objective:
    """Build an objective with its exact constants.

    log cosh has curvature in (0, 1] and slope in (-1, 1); x² / (1 + x²) has curvature
    in [-1/2, 2] and slope at most 3√3/8 in magnitude. Both terms and the quadratic term
    have their minimum, 0, at 0.
    """
    h = np.array(curvature)
    b = np.array(offset)
    x = np.array(start)
    is_curved = bool(h.any())
    grad_variance = float(b @ b)
    largest_slope = abs(slope) + log_cosh + rational * 3 * np.sqrt(3) / 8
    is_convex = not rational
    return Objective(
        coefficients=Coefficients(h, log_cosh, rational, np.full(len(h), slope), b),
        start=x,
        constants=Constants(
            smoothness=arguments.real("smoothness", float(h.max() + log_cosh + 2 * rational)),
            strong_convexity=float(h.min()) if is_convex else None,
            grad_variance=grad_variance,
            grad_second_moment=None if is_curved else float(len(h) * largest_slope**2) + grad_variance,
            heterogeneity=0.0,
            optimum=None if slope else np.zeros_like(x),
            optimal_value=None if slope else 0.0,
        ),
    )
