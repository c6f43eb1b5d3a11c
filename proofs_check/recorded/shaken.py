"""Estimate how much the rounding errors of a recorded run can change the sides of a statement.

The sides are recomputed from arrays that are perturbed by their rounding errors, with
several sign patterns. An error δ in x_t also changes what is computed from x_t: f by
about ‖∇f‖ δ, and gradients by up to L δ. So f(x_t) stops decreasing near x*, however
precisely it is stored. The result is an estimate, not a bound.
"""

from functools import cached_property
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array

from proofs_check.own import runs
from proofs_check.own.statements import Statement
from proofs_check.recorded.as_run import RecordedRun
from proofs_check.recorded.noise import Noise
from proofs_check.recorded.steps import Steps
from proofs_check.trajectory import norms

NUM_PATTERNS = 6
"""Number of sign patterns. The first two are all +1 and all -1, and the others are random."""

_DERIVED_FROM_PARAMS = ("values", "slopes", "grads", "updates")
"""Arrays that are computed from parameters."""


def rounding(statement: Statement, steps: Steps, noise: Noise | str, *, adds_up: bool = False) -> np.ndarray:
    """Return how much rounding can change each entry of left - right: float[...] >= 0.

    Args:
        statement: the statement whose sides are evaluated.
        steps: the steps of the run.
        noise: as `recorded.measure_noise` returns it.
        adds_up: include the errors of all earlier steps in x_t, as if they all had the same sign.
    """
    sides = np.asarray(runs.sides(statement, RecordedRun(steps, noise)))
    changes = np.zeros(sides.shape[1:])
    for pattern in range(NUM_PATTERNS):
        run = _Shaken(steps, noise, pattern, adds_up=adds_up, has_function=statement.has_function)
        with np.errstate(all="ignore"):
            changes = np.fmax(changes, np.abs(np.asarray(runs.sides(statement, run)) - sides).sum(axis=0))
    return changes


class _Shaken(RecordedRun):
    """The recorded run with every float array perturbed by its rounding error."""

    def __init__(self, steps: Steps, noise: Noise | str, pattern: int, *, adds_up: bool, has_function: bool) -> None:
        super().__init__(steps, noise)
        self._pattern = pattern
        self._adds_up = adds_up
        self._has_function = has_function
        self._perturbed: dict[str, Any] = {}

    @cached_property
    def distances_sq(self) -> Array:
        """[T, k]. ‖x_t - v_t^i‖²."""
        distances = np.sqrt(RecordedRun(self._steps, self._noise).distances_sq)
        errors = norms(self._steps.rounding(views=self._params) + self._drift)[:-1, None]
        return jnp.asarray((distances + self._signs(distances.shape) * errors) ** 2)

    def _find(self, name: str) -> Any:
        if name not in self._perturbed:
            value = super()._find(name)
            is_float = jnp.issubdtype(jnp.result_type(value), jnp.floating)
            # other numbers are mostly arguments, and may be used as indices
            is_rounded = is_float and (np.ndim(value) or name in ("step_size", "second_moment", "grad_second_moment"))
            self._perturbed[name] = jnp.asarray(self._perturb(name, np.asarray(value))) if is_rounded else value
        return self._perturbed[name]

    def _perturb(self, name: str, values: np.ndarray) -> np.ndarray:
        # f - f* is a difference, whose terms do not fall with it
        sizes = np.fmax.accumulate(np.abs(values)) if name == "values" else values
        errors = self._steps.rounding(**{"grads" if name.endswith("second_moment") else name: sizes})
        if name in _DERIVED_FROM_PARAMS and self._has_function:
            errors = errors + self._propagated_error(name, values).reshape(-1, *[1] * (values.ndim - 1))
        changed: np.ndarray = values + self._signs(values.shape) * errors
        if name not in ("params", "views"):
            return changed
        # the same for x_t and its views, along or against the direction in which x has moved
        away = np.where(self._params[-1] < self._params[0], -1.0, 1.0)
        drift = self._signs(away.shape) * away * self._drift
        return changed + (drift if name == "params" else drift[:-1, None])

    def _signs(self, shape: tuple[int, ...]) -> np.ndarray:
        if self._pattern < 2:
            return np.full(shape, (-1.0) ** self._pattern)
        return np.random.default_rng([self._pattern, len(self._perturbed)]).choice([-1.0, 1.0], shape)

    @cached_property
    def _params(self) -> np.ndarray:
        return self._steps.run.params.astype(np.float64)

    @cached_property
    def _drift(self) -> np.ndarray:
        """[T + 1, d]. The sum of the rounding errors of all steps before t, or zeros."""
        errors = self._adds_up * float(self._steps.limits("params").eps) * np.abs(self._params)
        return np.cumsum(errors, axis=0) - errors[0]

    def _propagated_error(self, name: str, values: np.ndarray) -> np.ndarray:
        """Return the error that the array inherits from x_t in each step, using the array's steepest slope so far."""
        errors = norms(self._steps.rounding(params=self._params) + self._drift)[: len(values)]
        changes = norms(np.diff(values.reshape(len(values), -1), axis=0))
        moves = norms(np.diff(self._params[: len(values)], axis=0))
        slopes = np.fmax.accumulate(np.append(0.0, changes / np.where(moves > 0, moves, np.inf)))
        smoothness = self._steps.run.smoothness
        if smoothness is not None and name != "updates":  # x may be too close to x* to move at all
            L = float(smoothness.max())
            slopes = np.fmax(slopes, np.sqrt(2 * L * np.abs(values)) + L * errors if name == "values" else L)
        return np.asarray(slopes * errors)
