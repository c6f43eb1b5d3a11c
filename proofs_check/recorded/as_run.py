"""Expose a recorded run under the names that the sides of a statement read; see `proofs_check.own.runs`."""

from collections.abc import Callable
from functools import cached_property
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array

from proofs_check import claims
from proofs_check.own import runs
from proofs_check.recorded import constant
from proofs_check.recorded.files import AXES, row_of
from proofs_check.recorded.noise import Noise, has_exact_gradients
from proofs_check.recorded.steps import Steps, largest_finite
from proofs_check.trajectory import norms

SHORT = {"L": "smoothness", "c": "strong_convexity", "variance": "grad_variance", "second_moment": "grad_second_moment"}
"""Short names of the constants."""


class RecordedRun(runs.FunctionRun):
    """One recorded run. Reading an array that is not in the file raises `claims.UnknownError` with the reason.

    Besides the arrays of `Recording`, any other array in the file can be read by name.
    Arrays with a single element also appear in `given`, like the arguments of a
    variant.
    """

    def __init__(self, steps: Steps, noise: Noise | str) -> None:
        """Make the run; arrays are converted to float64 when they are read.

        Args:
            steps: the steps of the run.
            noise: the result of `recorded.measure_noise`. It supplies σ² and ζ² if the file does not.
        """
        scalars = {name: value.item() for name, value in steps.run.others.items() if value.size == 1}
        super().__init__(self._find, _raise_no_function, _Given(scalars))
        self._steps = steps
        self._noise = noise
        self.names_read: set[str] = set()
        """The long names of the arrays and constants that have been read."""
        self.estimates_read: set[str] = set()
        """The names in `names_read` whose values were estimated."""

    @property
    def num_steps(self) -> int:
        """Number of steps, T."""
        return self._steps.run.num_steps

    @property
    def is_single(self) -> bool:
        """True if each step has exactly one gradient."""
        return self._steps.num_active == 1

    @cached_property
    def distances_sq(self) -> Array:
        """[T, k]. ‖x_t - v_t^i‖²."""
        steps = self._steps
        rows = steps.over(lambda t: np.broadcast_to(constant.distances(steps, t), (steps.num_active,)))
        return jnp.asarray(rows**2)

    def _find(self, name: str) -> Any:
        """Return the value of an attribute that is not defined above."""
        steps = self._steps
        name = SHORT.get(name, name)
        self.names_read.add(name)
        if name in ("grad_variance", "heterogeneity"):
            return self._constant_of_noise(name)
        if name in _READERS:
            return _READERS[name](steps)
        value = required(steps, name)
        return jnp.asarray(value, None if np.asarray(value).dtype.kind in "iub" else float)

    def _constant_of_noise(self, name: str) -> float:
        """Return σ² or ζ² from the file, or else the estimate."""
        run = self._steps.run
        noise = self._noise
        saved = run.grad_variance if name == "grad_variance" else run.others.get(name)
        if saved is not None:
            return float(saved)
        if name == "grad_variance" and has_exact_gradients(self._steps):
            return 0.0
        self.estimates_read.add(name)
        if isinstance(noise, str):
            raise claims.UnknownError(f"the run does not have the array {name!r}, and it cannot be estimated: {noise}")
        return float(getattr(noise, name).middle)


class _Given(dict[str, Any]):
    """The arguments of the method that are stored in the file."""

    def __missing__(self, name: str) -> Any:
        raise claims.UnknownError(f"the run does not have the array {name!r}")


def _raise_no_function(_: Array) -> tuple[Array, Array]:
    raise claims.UnknownError("a recorded run does not have a function f for run.value(x)")


def required(steps: Steps, name: str) -> Any:
    """Return an array of the file by its name; raise `claims.UnknownError` if the file does not have it."""
    value = getattr(steps.run, name, None) if name in AXES else steps.run.others.get(name)
    if value is None:
        raise claims.UnknownError(f"the run does not have the array {name!r}")
    return value


def _read_step_size(steps: Steps) -> float:
    sizes = required(steps, "step_size")
    if np.any(sizes != sizes[0]):
        raise claims.UnknownError(f"the step size is not constant, but from {sizes.min():.3g} to {sizes.max():.3g}")
    return float(sizes[0])


def _read_smoothness(steps: Steps) -> float:
    """Return the largest curvature during the run, since the curvature at x_0 is often much smaller."""
    return float(required(steps, "smoothness").max())


def _read_views(steps: Steps) -> Array:
    if steps.views(0) is None:
        raise claims.UnknownError("the run does not have the array 'views'")
    return jnp.asarray(steps.over(steps.views))


def _read_updates(steps: Steps) -> Array:
    if not steps.has_updates:
        raise claims.UnknownError("the run does not have the array 'updates'")
    return jnp.asarray(steps.over(steps.updates))


def _read_second_moment(steps: Steps) -> float:
    """Return M², or ‖g‖² of the longest gradient if the file does not have it."""
    if steps.run.grad_second_moment is not None:
        return steps.run.grad_second_moment
    if (longest := longest_gradient(steps)) is None:
        raise claims.UnknownError("the run does not have the array 'grad_second_moment'")
    return longest**2


def longest_gradient(steps: Steps) -> float | None:
    """Return max ‖g‖, from `grads` if the run has them, since updates need not be -α g; None if it is unknown."""
    grads = steps.run.grads
    if grads is None:
        return steps.longest_gradient
    return largest_finite(steps.over(lambda t: norms(row_of(grads, t)).max()))


_READERS: dict[str, Callable[[Steps], Any]] = {
    "num_workers": lambda steps: steps.num_workers,
    "lowest": lambda _: 0.0,  # `values` are relative to f*
    "step_size": _read_step_size,
    "smoothness": _read_smoothness,
    "grad_second_moment": _read_second_moment,
    "views": _read_views,
    "updates": _read_updates,
    "memories": lambda steps: jnp.asarray(required(steps, "memories")[:-1], float),
}
"""Values that are not simply an array of the file."""
