"""Gradients that are τ steps old cost gradient descent nothing on smooth convex functions."""

from elastic_jax import delays
from elastic_jax.base import Constants

CONSTANTS = Constants(smoothness=1.0, strong_convexity=0.0)
NUM_STEPS, DIMENSION = 8, "any"
METHODS = {f"τ = {tau}": ("delayed_sgd", {"delays": delays.constant(tau), "step_size": 0.3}) for tau in (2, 4)}


def left(run):
    return run.values[-1]  # f(x_T) - f*


def right(run):
    return run.start_distance_sq / (4 * run.step_size * run.num_steps + 2)
