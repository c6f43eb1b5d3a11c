"""Functions of similar workers: f_i = F + s_i h, where F and h interpolate given points.

h is δ-smooth and |s_i| <= 1, so ∇f_i - ∇F is δ-Lipschitz. Half of the workers have s_i = 1, and as many have s_i = -1;
if n is odd, the last has s_i = 0. So F is the mean of the f_i. If F is in F(c + δ, L - δ) of `interpolation`, every f_i
is in F(c, L).
"""

from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax import Array

from proofs_check.own.functions import Family
from proofs_check.worst_cases import interpolation
from proofs_check.worst_cases.interpolation import Interpolant


class Similar(NamedTuple):
    """F + s_i h - lowest. The `mean_...` fields define the `interpolation.Interpolant` F; the next four define h."""

    mean_smoothness: Array
    mean_convexity: Array
    mean_centres: Array
    mean_offsets: Array
    smoothness: Array
    convexity: Array
    centres: Array
    offsets: Array
    signs: Array
    """float[n]. s_i."""
    lowest: Array
    """float[]. inf F."""


def signs(num_workers: int) -> np.ndarray:
    """Return s_i, float64[n]."""
    half = num_workers // 2
    return np.concatenate([np.ones(half), -np.ones(half), np.zeros(num_workers % 2)])


def of(mean: Interpolant, difference: Interpolant, lowest: Array, num_workers: int) -> Similar:
    """Return the functions with F = `mean`, whose infimum is `lowest`, and h = `difference`."""
    return Similar(*mean, *difference, jnp.asarray(signs(num_workers)), lowest)


def _evaluate(function: Similar, worker: Array, x: Array) -> tuple[Any, Any]:
    mean = Interpolant(*function[:4])
    difference = Interpolant(*function[4:8])
    sign = jnp.where(worker >= 0, function.signs[worker], 0.0)
    value, slope = interpolation.value_and_slope(mean, x)
    difference_value, difference_slope = interpolation.value_and_slope(difference, x)
    return value + sign * difference_value - function.lowest, slope + sign * difference_slope


SIMILAR = Family("functions of similar workers", _evaluate)
