"""The objectives of the library's own proofs, scaled to the class of a statement."""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import pytrees
from elastic_jax._core.platforms import float64_on_cpu
from proofs_check import two_samples
from proofs_check.own import functions
from proofs_check.own.functions import Family, Member
from proofs_check.own.statements import Statement


def _evaluate(function: tuple[two_samples.Coefficients, Array], worker: Array, x: Array) -> tuple[Array, Array]:
    """Return s f(x) and s ∇f(x) for the scale s; all workers have the same f."""
    del worker
    coefficients, scale = function
    value, slope = jax.value_and_grad(two_samples.objective)(x, coefficients)
    return scale * value, scale * slope


def _evaluate_either(function: tuple[Any, Any, Array], worker: Array, x: Array) -> tuple[Array, Array]:
    ridges, objective, is_objective = function
    assert functions.RIDGES.evaluate is not None
    ridge_result = functions.RIDGES.evaluate(ridges, worker, x)
    return jax.tree.map(partial(jnp.where, is_objective), _evaluate(objective, worker, x), ridge_result)


EITHER = Family("ridge functions or objectives of the proofs", _evaluate_either)
"""Both kinds of functions in one family, so that a method is compiled once for all functions that it is tried on."""


def joined(ridges: Member, objectives: Member) -> Member:
    """Return the members of `EITHER` for a batch of ridge functions, followed by a batch of objectives."""
    num_ridges = len(ridges.start)
    num_objectives = len(objectives.start)

    # every member has a function of each family; the unused one is a copy of that family's first
    padded_ridges = pytrees.take(ridges.function, np.pad(range(num_ridges), (0, num_objectives)))
    padded_objectives = pytrees.take(objectives.function, np.pad(range(num_objectives), (num_ridges, 0)))

    if ridges.noise.ndim == 3:  # this noise may depend on x; the objectives' noise does not
        constant: Any = np.zeros((num_objectives, *ridges.noise.shape[1:]))
        constant[:, 0] = objectives.noise
        objectives = objectives._replace(noise=constant)
    other_fields = pytrees.concatenate_on_host([ridges[1:], objectives[1:]])
    return Member(
        (padded_ridges, padded_objectives, np.repeat([False, True], (num_ridges, num_objectives))), *other_fields
    )


def of_class(statement: Statement) -> tuple[Member, list[str]] | None:
    """Return the library's objectives that have a minimum and are in the statement's class.

    The result is a batch of members and their names, or None if no objective qualifies.
    """
    L = statement.constants.smoothness
    c = statement.constants.strong_convexity
    if L is None or statement.dim != two_samples.NUM_COORDINATES:
        return None

    batch = []
    names = []
    with float64_on_cpu():
        for name, objective in two_samples.objectives().items():
            constants = objective.constants
            if constants.optimal_value is None or not constants.smoothness:
                continue
            if not objective.start.any() and not statement.constants.grad_variance:
                continue  # it would stay at its optimum
            scale = L / constants.smoothness
            if c is not None and (constants.strong_convexity is None or constants.strong_convexity * scale < c):
                continue

            offset = objective.coefficients.offset
            noise: Any = np.asarray(offset) * (statement.constants.grad_variance or 0.0) ** 0.5 / np.linalg.norm(offset)
            coefficients = jax.tree.map(np.float64, objective.coefficients)._replace(offset=np.zeros_like(offset))
            start: Any = np.asarray(objective.start, float)
            batch.append(Member((coefficients, np.float64(scale)), noise, start, np.zeros_like(start)))
            names.append(f"the objective {name}")
    if not batch:
        return None
    return pytrees.stack_on_host(batch), names
