"""The ledger of a run: the weight of every gradient in x_t and in each view.

    x_t   = a_t   x_0 + Σ_{s, j} w_t(s, j)   g_s^j        g_s^j: the gradient in slot j of step s
    v_t^i = a_t^i x_0 + Σ_{s, j} w_t^i(s, j) g_s^j

The traced program of a run shows whether x_t and the views are linear in x_0 and the gradients. No number of runs can
show that, since a threshold can lie beyond all of them. The variant then runs once with distinct unit vectors as x_0
and g_s^j, so that the coordinates of x_t are its weights. A second run, on random vectors, shows whether all
coordinates have the same weights: two linear maps that agree on random vectors are equal, with probability 1.

For x_0 = 0 and gradients of norm at most M, the largest distances follow exactly:

    max ‖x_t - v_t^i‖ = M Σ_{s, j} |w_t(s, j) - w_t^i(s, j)|

"<=" is the triangle inequality. "=" holds if each g_s^j is M sign(w_t(s, j) - w_t^i(s, j)) times the same unit vector.
"""

import functools
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import base
from elastic_jax._core import arguments
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine import jax_internals, jaxprs, xla
from elastic_jax.base import Algorithm, PyTree
from proofs_check import traced, trajectory
from proofs_check.kinds import step_keys
from proofs_check.trajectory import max_norm

ROUNDING = 1e-9
"""The largest relative error of the points that the weights predict."""

_ANOTHER_ORACLE = "algorithm has another oracle; build it with proofs_check.worst_cases.ledger.oracle"


class Ledger(NamedTuple):
    """Weights in a run of T steps with k slots. The m = 1 + T k columns are x_0, g_0^0, g_0^1, ..., in this order."""

    params: np.ndarray
    """float64[T + 1, m]. The weights in x_t."""
    views: np.ndarray
    """float64[T, k, m]. The weights in v_t^i."""
    workers: np.ndarray
    """int64[T, k]. The worker in each slot; -1 in an empty one."""
    staleness: np.ndarray
    """int64[T, k], steps."""

    @property
    def differences(self) -> np.ndarray:
        """float64[T, k, T, k]. The weight of each gradient in x_t - v_t^i."""
        return (self.params[:-1, None] - self.views)[..., 1:].reshape(self.workers.shape * 2)

    @property
    def largest_distances(self) -> np.ndarray:
        """float64[T, k], parameter / gradient units. The largest ‖x_t - v_t^i‖ / M for x_0 = 0."""
        return np.abs(self.differences).sum(axis=(2, 3))

    @property
    def tree_distances(self) -> np.ndarray | None:
        r"""int64[number of applied gradients]. Tree distance between x_t and the view of the gradient applied to it.

        Points are the nodes of a tree, and applying a gradient g leads from x to its child x - α g. Let A and B be the
        gradients on the paths from x_0 to x_t and to v_t. If their common gradients come first, the paths split after
        A ∩ B, and the distance is the number of edges from there to the farther point: max(|A \ B|, |B \ A|). It is
        the staleness if every step applies a gradient, and less if some are discarded.

        The theory of Birch SGD, arXiv 2505.09218 (second hand), bounds the number of steps by the largest tree
        distance, R. There is no such tree, and the result is None, if a step has several gradients or if their weights
        differ.
        """
        step_size = max_norm(self.params[:, 1:])
        if self.workers.shape[1] > 1 or not step_size:
            return None
        applied = -self.params / step_size
        seen = -self.views[:, 0] / step_size
        for weights in (applied, seen):
            if np.minimum(np.abs(weights[:, 1:]), np.abs(weights[:, 1:] - 1)).max() > ROUNDING:
                return None
        missing = np.rint(applied[:-1, 1:] - seen[:, 1:])
        distances = np.maximum((missing > 0).sum(axis=1), (missing < 0).sum(axis=1))
        is_applied = np.rint(np.diagonal(applied[1:, 1:])) > 0
        return distances[is_applied]

    def worst_signs(self, step: int, slot: int, num_workers: int) -> np.ndarray | None:
        """Return the signs, float64[T, n], of each worker's gradients that attain `largest_distances[step, slot]`.

        Return None if a worker has two gradients in a step that need different signs.
        """
        signs = self.differences[step, slot]
        signs = np.sign(signs) * (np.abs(signs) > ROUNDING * max_norm(signs))
        by_worker = np.stack([np.where(self.workers == worker, signs, 0) for worker in range(num_workers)], axis=1)
        has_plus = (by_worker > 0).any(axis=2)
        has_minus = (by_worker < 0).any(axis=2)
        return None if (has_plus & has_minus).any() else np.where(has_minus, -1.0, 1.0)


def oracle(keys: Array, views: PyTree, data: tuple[PyTree, Array], workers: Array) -> tuple[Array, PyTree]:
    """Return the gradient `data[1][j]`, float[d], for slot j, in each layer of the parameters.

    `record` requires algorithms that are built with this oracle.
    """
    del keys
    rows = _take_slots_jitted(data[1], workers)
    # losses are 0 but not constants of the program, so that a variant whose steps read them does not count as linear
    return 0 * jnp.sign(rows[:, 0]), jax.tree.map(lambda _: rows, views)


def _take_slots(rows: Array, workers: Array) -> Array:
    return rows[jnp.arange(workers.shape[0])]


_take_slots_jitted = jax.jit(_take_slots)  # a program of its own, so that `_count_oracle_calls` finds it


def record(
    algorithm: Algorithm,
    *,
    num_steps: int,
    seed: int = 0,
    keys: Array | None = None,
    num_layers: int = 1,
    is_tested: bool = True,
) -> Ledger | str:
    """Run an algorithm and return its ledger, or a string that says why it does not have one.

    Args:
        algorithm: built with `oracle`.
        num_steps: T >= 1.
        seed: the seed of the schedule, see `step_keys`.
        keys: the keys of the steps, key[T + 1, 2], instead of those of `seed`.
        num_layers: number of leaves of the parameters, for variants that treat them separately.
        is_tested: False to skip the second run, if the algorithm has passed this test with another schedule.

    Raises:
        ValueError: the algorithm is built with another oracle.
    """
    arguments.positive_integer("num_steps", num_steps)
    arguments.positive_integer("num_layers", num_layers)
    if base.oracle_of(algorithm) not in (oracle, None):  # None: it is not an argument of `step`
        raise ValueError(_ANOTHER_ORACLE)

    with float64_on_cpu():
        keys = _step_keys_jitted(np.asarray(seed), num_steps=num_steps) if keys is None else keys
        run = _compile_if_linear(algorithm, jax.ShapeDtypeStruct(keys.shape, keys.dtype), num_layers)
        if isinstance(run, str):
            return run
        unit_vectors, random_vectors = _probe_vectors(1 + num_steps * num_slots(algorithm, num_layers))
        unit_run = jax.device_get(run(keys, unit_vectors))
        weights = unit_run.params[0], unit_run.views[0]
        if is_tested:
            points = jax.device_get(run(keys, random_vectors))
            # the weights of the first layer must be those of all layers
            predicted = (matrix @ random_vectors for matrix in weights)
            if not all(map(_is_close, (points.params, points.views), predicted)):
                return "its parameters are not a sum of its gradients with fixed weights"
    return Ledger(*weights, np.asarray(unit_run.workers, np.int64), np.asarray(unit_run.staleness, np.int64))


def _is_close(points: np.ndarray, predicted: np.ndarray) -> bool:
    return np.allclose(points, predicted, rtol=0, atol=ROUNDING * max_norm(points))


class _Points(NamedTuple):
    """The points of a run whose parameters have l leaves of d numbers."""

    params: Array
    """float[l, T + 1, d]."""
    views: Array
    """float[l, T, k, d]."""
    workers: Array
    staleness: Array


_step_keys_jitted = jax.jit(step_keys, static_argnames="num_steps")


def _run(keys: Array, vectors: Array, *, algorithm: Algorithm, num_layers: int) -> _Points:
    """Run T steps from x_0 = `vectors[0]`, [d], on the gradients `vectors[1:]`, [T k, d]."""
    rows = vectors[1:].reshape(len(keys) - 1, -1, vectors.shape[1])
    rollout = trajectory.roll(keys, _repeat_per_layer(vectors[0], num_layers), (), rows, algorithm=algorithm)
    params, views = (jnp.stack(jax.tree.leaves(tree)) for tree in (rollout.params, rollout.info.views))
    return _Points(params, views, rollout.info.workers, rollout.info.staleness)


def _repeat_per_layer(vector: Array, num_layers: int) -> PyTree:
    return vector if num_layers == 1 else [vector] * num_layers


@functools.lru_cache(maxsize=64)
def num_slots(algorithm: Algorithm, num_layers: int = 1) -> int:
    """Return k, the number of gradients in a step of an algorithm that is built with `oracle`."""
    return base.num_active(algorithm, _repeat_per_layer(jnp.zeros(1), num_layers), ((), jnp.zeros((1, 1))))


@functools.lru_cache(maxsize=64)
def _compile_if_linear(
    algorithm: Algorithm, keys: jax.ShapeDtypeStruct, num_layers: int
) -> Callable[..., _Points] | str:
    """Compile `_run`; return the reason as text if a step calls the oracle more than once, or is not linear."""
    run = partial(_run, algorithm=algorithm, num_layers=num_layers)
    num_steps = len(keys) - 1
    vectors = _probe_vectors(1 + num_steps * num_slots(algorithm, num_layers))[0]
    options = xla.with_users_flags(xla.known_options(xla.QUICK))
    program = jax.jit(run, compiler_options=options).trace(keys, vectors)

    num_calls = _count_oracle_calls(program.jaxpr.jaxpr)
    if not num_calls:
        raise ValueError(_ANOTHER_ORACLE)
    if num_calls != num_steps:
        return "a step calls the oracle more than once, and a slot then stands for several gradients"
    degrees = traced.degrees(run, (keys, vectors), (0, 1))
    if max(degrees.params, degrees.views) > 1 or degrees.workers:
        return "its program is not a sum of its gradients with fixed weights"
    return program.lower().compile()


def _count_oracle_calls(program: jax_internals.Jaxpr) -> float:
    """Return how many times a program calls `_take_slots`; infinity if it does so in a while loop."""
    total = 0.0
    for equation in program.eqns:
        if equation.params.get("name") == _take_slots.__name__:
            total += 1
        elif inner := sum(map(_count_oracle_calls, jaxprs.jaxprs_in_params(equation.params))):
            total += inner * (np.inf if equation.primitive.name == "while" else equation.params.get("length", 1))
    return total


@functools.lru_cache(maxsize=8)
def _probe_vectors(number: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the unit vectors, and random vectors of norm 0.1 to 1, as rows of two float64[number, number] arrays."""
    generator = np.random.default_rng(0)
    random_vectors = generator.standard_normal((number, number))
    norms = np.linalg.norm(random_vectors, axis=1, keepdims=True)
    return np.eye(number), random_vectors * generator.uniform(0.1, 1, (number, 1)) / norms
