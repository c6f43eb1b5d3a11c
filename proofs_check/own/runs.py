"""One run of a method on a function, as the two sides of a statement read it."""

import difflib
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax.base import Algorithm, Constants
from proofs_check import claims
from proofs_check.own import calls
from proofs_check.own.statements import Method, Statement
from proofs_check.trajectory import (
    Seen,
    flat as flat,
)

Evaluate = Callable[[Array], tuple[Array, Array]]
"""`evaluate(points) -> (f - f*, ∇f)` at points: [N, d] -> ([N], [N, d])."""


class Functions(NamedTuple):
    """The objective functions of a run. A search substitutes functions whose values it is free to choose."""

    mean: Evaluate
    """f, the mean of the f_i."""
    of_views: Callable[[Array, Array], tuple[Array, Array]]
    """f_i at the views: [T, k, d], int[T, k] -> ([T, k], [T, k, d])."""
    optimum: Array | None = None
    """float[d]. x*, if it is known."""


class FunctionRun(claims.Run):
    """One run of T steps with k gradients each, on one function. f* is 0, and parameters are laid out flat, [d].

    Arrays, in parameter or gradient units:

        params              [T + 1, d]      x_t
        views, grads        [T, k, d]       v_t^i, and the stochastic gradients G_t^i there
        updates, weights    [T, k, d], [T, k]   x_{t+1} = x_t + Σ_i w_t^i u_t^i, for most methods
        staleness, workers  int[T, k]       age of each view in steps, and the active workers
        local_params        [T, n, d]       x_t^i before step t, where workers have their own parameters
        memories            [T, n, d]       error-feedback memories of the compressors
        values, slopes      [T + 1], [T + 1, d]     f(x_t) and ∇f(x_t)
        view_values, view_slopes    [T, k], [T, k, d]   f_i(v_t^i) and ∇f_i(v_t^i)
        distances_sq        [T, k]          ‖x_t - v_t^i‖²
        optimum             [d]             x*, for convex f

    Numbers:

        start_distance_sq   ‖x_0 - x*‖²
        num_steps, num_workers, step_size   T, n and α
        L, c, variance      CONSTANTS.smoothness, .strong_convexity and .grad_variance, also under these names
        second_moment, heterogeneity        M² and ζ²
        constant            the B that the variant guarantees for these constants: E‖x_t - v_t^i‖² <= α² B²

    `value(x)` is f(x) for any point x, such as a mean of the x_t. `given` has the
    arguments in METHODS. Arguments of a variant that are numbers are attributes too,
    such as `run.period`, and so are further numbers in METHODS. A method is skipped if
    a side reads a value that the method does not have.
    """

    def __init__(self, read: Callable[[str], Any], mean: Evaluate, given: Mapping[str, Any]) -> None:
        """Create a run that looks up its values with `read(name)`."""
        super().__init__(read)
        self._mean = mean
        self.given = given

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # Python and NumPy ask for these
            raise AttributeError(name)
        return super().__getattr__(name)

    def value(self, x: Any) -> Array:
        """Return f(x) - f* for one point x: [d] -> []."""
        return self._mean(jnp.asarray(x)[None])[0][0]

    @property
    def distances_sq(self) -> Array:
        """[T, k]. ‖x_t - v_t^i‖², parameter units squared; `accuracy` accounts for its rounding errors."""
        return claims.norms_sq(self.params[:-1, None] - self.views)

    @property
    def start_distance_sq(self) -> Array:
        """‖x_0 - x*‖², parameter units squared."""
        return claims.norms_sq(self.params[0] - self.optimum)


def of(seen: Seen, statement: Statement, method: Method, algorithm: Algorithm, functions: Functions) -> FunctionRun:
    """Wrap one result of `trajectory.roll`, leaves [T, ...], as the `FunctionRun` that the sides read."""
    info = seen.info
    views = flat(info.views, 2)
    params = flat(seen.params, 1)
    constants = numbers(statement, method, algorithm, params)

    def read(name: str) -> Any:
        check_name(name, statement)
        if name in ("values", "slopes"):
            return functions.mean(params)[name == "slopes"]
        if name in ("view_values", "view_slopes"):
            return functions.of_views(views, info.workers)[name == "view_slopes"]
        if name in ("memories", "local_params", "other_params"):
            tree = getattr(seen, name)
            return require_known(name, flat(tree, 2) if jax.tree.leaves(tree) else None)
        if name == "optimum":
            return require_known(name, functions.optimum)
        if name == "params":
            return params
        if name == "views":
            return views
        if name in ("grads", "updates"):
            return flat(getattr(info, name), 2)
        if name in ("weights", "workers", "staleness"):
            return getattr(info, name)
        if name == "shifts":
            return flat(info.shift, 1)
        return require_known(name, constants.get(name))

    return FunctionRun(read, functions.mean, method.given)


def numbers(statement: Statement, method: Method, algorithm: Algorithm, params: Array) -> dict[str, Any]:
    """Return the constants that a run can read by name; None where one is unknown."""
    constants = statement.constants
    variance = constants.grad_variance or 0.0
    bound = algorithm.consistency_bound(constants._replace(grad_variance=variance), params[0])
    step_size = method.step_size
    arguments = {**method.defaults, **method.given, **method.numbers}
    return {
        **{name: value for name, value in arguments.items() if isinstance(value, int | float)},
        **constants._asdict(),
        "L": constants.smoothness,
        "c": constants.strong_convexity,
        "variance": variance,
        "grad_variance": variance,
        "second_moment": constants.grad_second_moment,
        "lowest": 0.0,
        "step_size": step_size,
        "num_workers": statement.num_workers,
        "constant": None if bound is None or step_size is None else float(bound) ** 0.5 / step_size,
    }


def require_known(name: str, value: Any) -> Any:
    """Return the value of `run.name`; raise `UnknownError` if it is None."""
    if value is None:
        raise claims.UnknownError(name)
    return value


ARRAYS = (
    *("params", "views", "grads", "updates", "weights", "staleness", "workers", "shifts"),
    *("local_params", "other_params", "memories", "values", "slopes", "view_values", "view_slopes", "optimum"),
)
"""Names of the arrays that `of` can read."""


LETTERS = {
    "x": "params",
    "v": "views",
    "g": "grads",
    "f": "values",
    "T": "num_steps",
    "n": "num_workers",
    "alpha": "step_size",
    "sigma": "variance",
    "M": "second_moment",
    "mu": "c",
    "B": "constant",
}
"""{symbol used in papers: attribute name}, for suggestions in error messages."""


def check_name(name: str, statement: Statement) -> None:
    """Raise an `AttributeError` that suggests the closest name if no run of the statement can have `name`."""
    attributes = {name for name in dir(FunctionRun) if not name.startswith("_")}
    known = {
        *ARRAYS,
        *Constants._fields,
        *claims.NAMES,
        *claims.OF_RUNS,
        "given",
        *attributes,
        *statement.names_of_methods,
    }
    if name not in known:
        public = sorted(candidate for candidate in known if candidate[0] != "_")
        matches = [LETTERS[name]] if name in LETTERS else difflib.get_close_matches(name, public, n=1)
        hint = (
            f"did you mean {matches[0]!r}?" if matches else f"it has {', '.join(ARRAYS)}, and numbers such as step_size"
        )
        raise AttributeError(f"a run does not have {name!r}; {hint}")


def sides(statement: Statement, run: FunctionRun) -> tuple[Array, Array]:
    """Return both sides of one run, with the same shape; see `calls.sides` for errors."""
    return calls.sides(statement.left, statement.right, run)
