"""Run any algorithm many times under one schedule with different samples, and store the runs as float64 arrays.

`every_path` runs a variant on a problem with two samples, over *all* sequences of the
coin tosses that choose the sample. Expectations are then exact. `sampled` runs a
variant with many seeds on any `base.Problem`. In both, the key of a step is the pair
[schedule, samples] that `base.split_key` takes. All runs share the schedule, which is
independent of the samples (oblivious).
"""

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from numpy.typing import ArrayLike

from elastic_jax import base, stacked
from elastic_jax._core import arrays, pytrees
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import QUICK, jit_fast_compile
from elastic_jax.base import Algorithm, Constants, Info, Problem, PyTree
from elastic_jax.laws.quick_keys import quick_key
from proofs_check import two_samples

FEW_STEPS = 45_000
"""Programs are compiled without optimisation if all runs together have at most this many steps."""

BLOCK = 1024
"""Number of points of a sampled run that are evaluated at once."""

KEPT_PROGRAMS = 24
"""Number of runs between two calls of `jax.clear_caches`. Most runs compile their own program, of about 20 MB."""
_run_counter = itertools.count(1)

UNUSED: dict[str, Any] = dict.fromkeys(("losses", "bits_sent", "elapsed", "num_failures"), ())
"""Fields of `Info` that no statement reads. They are dropped, so that they are not computed."""


class UnknownError(LookupError):
    """Raised when a side of a claim reads a value that the run does not have."""


class Trajectory(NamedTuple):
    """S runs of T steps with k active workers. Parameters are flattened to [d]."""

    params: np.ndarray
    """float64[S, T + 1, d], parameter units. x_t."""
    views: np.ndarray
    """float64[S, T, k, d], parameter units. v_t^i."""
    grads: np.ndarray
    """float64[S, T, k, d], gradient units. G_t^i."""
    updates: np.ndarray
    """float64[S, T, k, d], parameter units. The update computed from each gradient."""
    weights: np.ndarray
    """float64[S, T, k]. Weight with which each update enters x."""
    workers: np.ndarray
    """int64[S, T, k]. The active workers."""
    staleness: np.ndarray
    """int64[S, T, k], steps. The age that the variant declares for each view."""
    memories: np.ndarray | None
    """float64[S, T, n, d], parameter units. e_t^i before step t; None if the state does not have `memories`."""
    local_params: np.ndarray | None
    """float64[S, T, n, d], parameter units. x_t^i before step t; None if the state does not have `local_params`."""
    other_params: np.ndarray | None
    """float64[S, T, v, d], parameter units. The anchor or the auxiliary rows before step t; None if there are none."""
    shifts: np.ndarray
    """float64[S, T, d], parameter units. The change of x in step t that is not due to updates."""
    values: np.ndarray
    """float64[S, T + 1]. f(x_t)."""
    slopes: np.ndarray
    """float64[S, T + 1, d]. ∇f(x_t)."""
    view_values: np.ndarray
    """float64[S, T, k]. f(v_t^i)."""
    view_slopes: np.ndarray
    """float64[S, T, k, d]. ∇f(v_t^i)."""
    is_exact: bool
    """True if the S runs are all possible runs and equally likely. The coins of the first step vary slowest."""
    num_layers: int = 1
    """Number of equal-sized leaves that the parameters of an exact run are split into."""
    has_own_schedules: bool = False
    """True if each run has its own schedule, so that means are over schedules too."""

    @property
    def is_each_once(self) -> bool:
        """Whether no worker computes two gradients in a step."""
        return has_each_once(self.workers)

    @property
    def num_runs(self) -> int:
        """S."""
        return self.params.shape[0]

    @property
    def num_steps(self) -> int:
        """T."""
        return self.views.shape[1]

    @property
    def num_active(self) -> int:
        """k: the number of gradients per step."""
        return self.views.shape[2]

    @property
    def distances_sq(self) -> np.ndarray:
        """float64[S, T, k]. ‖x_t - v_t^i‖²."""
        return norms_sq(self.params[:, :-1, None] - self.views)

    @property
    def noises(self) -> np.ndarray:
        """float64[S, T, k, d]. G_t^i - ∇f(v_t^i)."""
        return self.grads - self.view_slopes

    def generated(self, step_size: float) -> np.ndarray:
        """float64[S, T + 1, d]. x_0 - α Σ_{s<t} Σ_i w_s^i G_s^i: x_t as the theory defines it."""
        moves = -step_size * np.einsum("stk,stkd->std", self.weights, self.grads)
        start = self.params[:, :1]
        return np.concatenate([start, start + np.cumsum(moves, axis=1)], axis=1)

    @property
    def scale(self) -> float:
        """The largest entry of any parameter or view; rounding errors are relative to it."""
        return max(max_norm(self.params), max_norm(self.views))


def norms_sq(vectors: np.ndarray) -> np.ndarray:
    """‖·‖² over the last axis."""
    return np.einsum("...d,...d->...", vectors, vectors)


def norms(vectors: ArrayLike) -> np.ndarray:
    """Return the Euclidean norms along the last axis."""
    return np.linalg.norm(vectors, axis=-1)


def norm(vector: ArrayLike) -> float:
    """Return the Euclidean norm of all entries."""
    return float(np.linalg.norm(vector))


def sum_of_squares(vectors: Any) -> Any:
    """Return the sums of squares along the last axis, in NumPy or in JAX."""
    return (vectors**2).sum(axis=-1)


def max_norm(values: ArrayLike) -> float:
    """Return the largest magnitude of any entry."""
    return float(np.abs(values).max())


def has_each_once(workers: np.ndarray) -> bool:
    """Return True if no worker is in two slots of a step; `workers` is [..., k], with -1 in unused slots."""
    ordered = np.sort(workers)
    return not np.any((np.diff(ordered) == 0) & (ordered[..., 1:] >= 0))


def every_path(
    algorithm: Algorithm, objectives: Mapping[str, two_samples.Objective], *, max_tosses: int, num_layers: int = 1
) -> dict[str, Trajectory]:
    """Run an algorithm over all sequences of coin tosses, and return {objective: trajectory}.

    Args:
        algorithm: any algorithm built with `two_samples.oracle`.
        objectives: {name: objective}. All objectives run together in one program.
        max_tosses: maximum number of coin tosses in a run. Each step takes one toss per
            active worker, and a run has as many steps as fit. There are 2^tosses runs.
        num_layers: number of equally large leaves that the parameters are split into; the trajectory stores them flat.
    """
    _clear_caches_periodically()
    with float64_on_cpu():
        batch = list(objectives.values())
        coefficients = pytrees.stack_on_host(objective.coefficients for objective in batch)
        starts = two_samples.layers(np.stack([objective.start for objective in batch]), num_layers)
        coefficients, starts = jax.tree.map(jnp.asarray, (coefficients, starts))

        # one coin per worker, although fewer may be active: which ones is only known during the run
        coins_per_step = 1 if num_active(algorithm, num_layers) == 1 else algorithm.num_workers
        num_steps = max_tosses // coins_per_step
        coins = all_coins(num_steps, coins_per_step, algorithm.num_workers)

        key_schedule, key_samples = run_key(is_exact=True)
        keys = step_keys(key_schedule, key_samples[None], num_steps=num_steps)[0]
        seen = jax.device_get(_roll_paths(keys, starts, coefficients, coins, algorithm=algorithm))

        parts = _flatten_on_host(seen.params, 3), _flatten_on_host(seen.info.views, 4)
        points = np.concatenate([part.reshape(len(batch), -1, part.shape[-1]) for part in parts], axis=1)
        values, slopes = jax.device_get(_evaluate_paths(points, coefficients))
    return {
        name: laid_out(pytrees.take(seen, index), values[index], slopes[index], is_exact=True, num_layers=num_layers)
        for index, name in enumerate(objectives)
    }


def sampled(
    algorithm: Algorithm,
    problem: Problem,
    *,
    num_steps: int,
    num_seeds: int,
    seed: int = 0,
    has_own_schedules: bool = False,
) -> Trajectory:
    """Run an algorithm once for each of `num_seeds` sample seeds.

    Args:
        algorithm: built with `problem.oracle`.
        problem: any problem; its parameters may be a tree.
        num_steps: T >= 1.
        num_seeds: S. Use at least 200, so that means are approximately Gaussian.
        seed: determines the schedule and the samples.
        has_own_schedules: give each run its own schedule, so that means are over schedules too.
    """
    _clear_caches_periodically()
    with float64_on_cpu():
        key_params = _root_keys(seed, is_exact=False)[2]
        params = _to_float64(problem.init(key_params))
        data = _to_float64(problem.data)

        keys = keys_of_runs(run_key(seed, is_exact=False), num_seeds, num_steps, has_own_schedules=has_own_schedules)
        roll_seeds = _roll_few_steps if num_steps * num_seeds <= FEW_STEPS else _roll_many_steps
        seen = roll_seeds(keys, params, data, algorithm=algorithm)

        parts = [
            _merge_leading_axes(jax.device_get(tree), lead) for tree, lead in ((seen.params, 2), (seen.info.views, 3))
        ]
        points = pytrees.concatenate_on_host(parts)
        values, slopes = evaluated(points, data, objective=problem.objective)
        run = laid_out(jax.device_get(seen), values, slopes, is_exact=False)
        return run._replace(has_own_schedules=has_own_schedules)


def _clear_caches_periodically() -> None:
    if next(_run_counter) % KEPT_PROGRAMS == 0:
        jax.clear_caches()


def run_key(seed: int = 0, *, is_exact: bool) -> Array:
    """Return the keys of the schedule and of the samples, key[2], to reproduce the schedule of a run.

    Args:
        seed: as given to `sampled`; `every_path` always uses 0.
        is_exact: True for runs of `every_path`, False for runs of `sampled`, which all share this schedule.
    """
    return _root_keys(seed, is_exact=is_exact)[:2]


@functools.cache
def _root_keys(seed: int, *, is_exact: bool) -> Array:
    return split_key(quick_key(seed), number=2 if is_exact else 3)


@partial(jit_fast_compile, static_argnames="number")
def split_key(key: Array, *, number: int) -> Array:
    """Split a key into key[number]. One compiled program is faster than compiling each key operation separately."""
    return jax.random.split(key, number)


def for_each_key(
    function: Callable[..., Any], number: int, *shared: Any, rows: Sequence[Any] = (), seed: int = 0
) -> Any:
    """Return `function(key, *row, *shared)` for `number` random keys, computed in float64 and stacked on the host.

    Each array of `rows` has a row for each key.
    """
    axes = [0] * (1 + len(rows)) + [None] * len(shared)
    with float64_on_cpu():
        keys = split_key(quick_key(seed), number=number)
        return jax.device_get(jit_fast_compile(jax.vmap(function, axes))(keys, *rows, *shared))


class Seen(NamedTuple):
    """The values that are recorded in each step of a run."""

    params: PyTree
    info: Info
    """The step's `Info`, without the fields in `UNUSED`."""
    memories: PyTree
    local_params: PyTree
    other_params: PyTree


def roll(keys: Array, params: PyTree, data: PyTree, coins: Array | None, *, algorithm: Algorithm) -> Seen:
    """Run T steps from `params`, and return the recorded values.

    `keys` is key[T + 1, 2]; the last pair initialises the state. If `coins`, [T, n], is
    not None, step t receives (data, coins[t]) as its data.
    """
    return roll_on(algorithm.init(keys[-1, 0], params), keys, data, coins, algorithm=algorithm)


@functools.cache
def _with_cached_traces(algorithm: Algorithm) -> Algorithm:
    """Return the algorithm with functions that are traced only once for arguments of the same types."""
    init, step, global_params = (
        jax.jit(function, inline=True) for function in (algorithm.init, algorithm.step, algorithm.global_params)
    )
    return algorithm._replace(init=init, step=step, global_params=global_params)


def roll_on(state: Any, keys: Array, data: PyTree, coins: Array | None, *, algorithm: Algorithm) -> Seen:
    """Run T steps from `state`. The other arguments are as in `roll`.

    For a batch of runs, all leaves of the state must have the batch axes. Otherwise JAX traces the loop repeatedly to
    find out which leaves have them.
    """

    def advance(state: Any, inputs: tuple[Array, Array | None]) -> tuple[Any, Seen]:
        key, coin = inputs
        new_state, info = algorithm.step(key, state, data if coin is None else (data, coin))
        measured = info._replace(**UNUSED)
        memories, local_params, others = (
            getattr(state, name, ()) for name in ("memories", "local_params", "auxiliary_params")
        )
        if hasattr(state, "anchor_params"):
            others = stacked.broadcast(state.anchor_params, 1)
        return new_state, Seen(algorithm.global_params(state), measured, memories, local_params, others)

    state, seen = lax.scan(advance, state, (keys[:-1], coins))
    last = algorithm.global_params(state)
    return seen._replace(params=pytrees.append(seen.params, last))


@partial(jit_fast_compile, static_argnames="algorithm")
def _roll_paths(keys: Array, starts: PyTree, data: PyTree, coins: Array, *, algorithm: Algorithm) -> Seen:
    """Run every objective (axis 0) on every path (axis 1)."""
    algorithm = _with_cached_traces(algorithm)
    num_objectives = stacked.num_rows(starts)
    # one batch over all pairs, because JAX processes a program again for every mapped axis
    starts, data = jax.tree.map(lambda leaf: jnp.repeat(leaf, len(coins), axis=0), (starts, data))
    states = jax.vmap(partial(algorithm.init, keys[-1, 0]))(starts)
    over_pairs = jax.vmap(partial(roll_on, algorithm=algorithm), (0, None, 0, 0))
    seen = over_pairs(states, keys, data, jnp.tile(coins, (num_objectives, 1, 1)))
    return jax.tree.map(lambda leaf: leaf.reshape(num_objectives, len(coins), *leaf.shape[1:]), seen)


def _roll_seeds(keys: Array, params: PyTree, data: PyTree, *, algorithm: Algorithm) -> Seen:
    """Run every seed of the samples (axis 0)."""
    states = jax.vmap(lambda keys: algorithm.init(keys[-1, 0], params))(keys)
    return jax.vmap(partial(roll_on, algorithm=algorithm), (0, 0, None, None))(states, keys, data, None)


_roll_few_steps = jit_fast_compile(_roll_seeds, static_argnames="algorithm")
# optimised: for this many steps, faster execution outweighs the longer compilation
_roll_many_steps = jit_fast_compile(
    _roll_seeds, options={**QUICK, "xla_backend_optimization_level": 1}, static_argnames="algorithm"
)


@partial(jax.jit, static_argnames="num_steps")
def step_keys(key_schedule: Array, keys_samples: Array, *, num_steps: int) -> Array:
    """Return the key pair of each step, key[S, T + 1, 2]. This is a separate program, so it compiles only once."""
    pairs = jnp.stack([jnp.broadcast_to(key_schedule, keys_samples.shape), keys_samples], axis=1)
    over_steps = jax.vmap(base.step_key, (None, 0))
    return jax.vmap(over_steps, (0, None))(pairs, jnp.arange(num_steps + 1, dtype=jnp.int32))


def keys_of_runs(key: Array, num_runs: int, num_steps: int, *, has_own_schedules: bool) -> Array:
    """Return the `step_keys` for `num_runs` runs with different samples. `key` is the result of `run_key`."""
    with float64_on_cpu():
        schedules, samples = (split_key(part, number=num_runs) for part in key)
        return step_keys(schedules if has_own_schedules else key[0], samples, num_steps=num_steps)


def all_coins(num_steps: int, coins_per_step: int, num_workers: int) -> Array:
    """Return all coin sequences, float64[2^(T c), T, n] in {-1, +1}; if c = 1, all workers share one coin."""
    num_tosses = num_steps * coins_per_step
    paths = np.arange(2**num_tosses)
    bits = (paths[:, None] >> np.arange(num_tosses)[::-1]) & 1
    coins = (2.0 * bits - 1.0).reshape(len(paths), num_steps, coins_per_step)
    return jnp.asarray(np.broadcast_to(coins, (len(paths), num_steps, num_workers)))


def _to_float64(tree: PyTree) -> PyTree:
    """Convert floating-point leaves to float64."""
    return jax.tree.map(lambda leaf: jnp.asarray(leaf, jnp.float64) if arrays.has_float_dtype(leaf) else leaf, tree)


@functools.cache
def num_active(algorithm: Algorithm, num_layers: int = 1) -> int:
    """Return k, the number of gradients per step, from shapes alone. The result is cached because tracing is slow.

    Args:
        algorithm: any algorithm built with `two_samples.oracle`.
        num_layers: number of leaves that the parameters are split into.
    """
    with float64_on_cpu():
        objective = two_samples.objectives()["quadratic"]
        coefficients = jax.tree.map(np.float64, objective.coefficients)
        params = two_samples.layers(objective.start, num_layers)
        # use the argument types of `every_path`, so that it does not trace the step again
        algorithm = _with_cached_traces(algorithm)
        coins = np.ones(algorithm.num_workers)

        def one_step(key: Array) -> Array:
            return algorithm.step(key, algorithm.init(key[0], params), (coefficients, coins))[1].workers

        return int(jax.eval_shape(one_step, run_key(is_exact=True)).shape[0])


# optimised, because it runs at tens of thousands of points and a few programs serve all algorithms
@partial(jit_fast_compile, options={"xla_backend_optimization_level": 3})
def _evaluate_paths(points: Array, coefficients: two_samples.Coefficients) -> tuple[Array, Array]:
    """Return f and ∇f of each objective at its points: [O, N, d] -> [O, N], [O, N, d]."""
    value_and_grad = jax.value_and_grad(two_samples.objective)
    return jax.vmap(jax.vmap(value_and_grad, (0, None)))(points, coefficients)


def evaluated(points: PyTree, data: PyTree, *, objective: Any) -> tuple[np.ndarray, np.ndarray]:
    """Return f, [N], and ∇f, [N, d], at points [N, ...]; computed in blocks, because the data may be large."""
    num_points = stacked.num_rows(points)
    # pad the last block, so that all blocks have one shape and compile once for all runs of a problem
    padded = jax.tree.map(lambda leaf: np.pad(leaf, [(0, -num_points % BLOCK), *[(0, 0)] * (leaf.ndim - 1)]), points)
    blocks = [
        jax.device_get(_evaluate_block(pytrees.take(padded, slice(start, start + BLOCK)), data, objective))
        for start in range(0, num_points, BLOCK)
    ]
    values, slopes = pytrees.concatenate_on_host(blocks)
    return values[:num_points], slopes[:num_points]


# optimised even if other programs are not, because it runs at tens of thousands of points
@partial(jit_fast_compile, options={"xla_backend_optimization_level": 3}, static_argnums=2)
def _evaluate_block(points: PyTree, data: PyTree, objective: Any) -> tuple[Array, Array]:
    values, slopes = jax.vmap(jax.value_and_grad(objective), (0, None))(points, data)
    return values, flat(slopes, 1)


def _merge_leading_axes(tree: PyTree, lead: int) -> PyTree:
    """Merge the first `lead` axes of each leaf."""
    return jax.tree.map(lambda leaf: leaf.reshape(-1, *leaf.shape[lead:]), tree)


def _flatten_on_host(tree: PyTree, lead: int) -> np.ndarray:
    """Flatten and concatenate the leaves of a tree in NumPy: [lead axes, ...] -> float64[lead axes, d]."""
    leaves = [np.asarray(leaf, np.float64) for leaf in jax.tree.leaves(tree)]
    return np.concatenate([leaf.reshape(*leaf.shape[:lead], -1) for leaf in leaves], axis=-1)


def laid_out(seen: Seen, values: np.ndarray, slopes: np.ndarray, *, is_exact: bool, num_layers: int = 1) -> Trajectory:
    """Build a `Trajectory`. `values` [N] and `slopes` [N, d] hold f and ∇f at all x_t, and then at all views."""
    params = _flatten_on_host(seen.params, 2)
    views = _flatten_on_host(seen.info.views, 3)
    grads = _flatten_on_host(seen.info.grads, 3)
    if grads.shape != views.shape:
        raise ValueError(
            f"the oracle returned grads of shape {grads.shape} at views of shape {views.shape}; one for each"
        )
    split = params.shape[0] * params.shape[1]
    return Trajectory(
        params=params,
        views=views,
        grads=grads,
        updates=_flatten_on_host(seen.info.updates, 3),
        weights=np.asarray(seen.info.weights, np.float64),
        workers=np.asarray(seen.info.workers, np.int64),
        staleness=np.asarray(seen.info.staleness, np.int64),
        memories=_flatten_on_host(seen.memories, 3) if jax.tree.leaves(seen.memories) else None,
        local_params=_flatten_on_host(seen.local_params, 3) if jax.tree.leaves(seen.local_params) else None,
        other_params=_flatten_on_host(seen.other_params, 3) if jax.tree.leaves(seen.other_params) else None,
        shifts=_flatten_on_host(seen.info.shift, 2),
        values=values[:split].reshape(params.shape[:-1]),
        slopes=slopes[:split].reshape(params.shape),
        view_values=values[split:].reshape(views.shape[:-1]),
        view_slopes=slopes[split:].reshape(views.shape),
        is_exact=is_exact,
        num_layers=num_layers,
    )


def exact_second_moment(trajectory: Trajectory) -> float:
    """Return M² = max_{t,i} E‖G_t^i‖² over all paths, in squared gradient units: exact, not an estimate."""
    if not trajectory.is_exact:
        raise ValueError("trajectory is a sample of paths; its second moment is an estimate from what is tested")
    squares = np.where(trajectory.workers >= 0, norms_sq(trajectory.grads), 0.0)
    return float(squares.mean(axis=0).max())


def with_exact_moment(constants: Constants, trajectory: Trajectory) -> Constants:
    """Return `constants` with the second moment of the run itself if no global bound is known."""
    if constants.grad_second_moment is not None or not trajectory.is_exact:
        return constants
    return constants._replace(grad_second_moment=exact_second_moment(trajectory))


def flat(tree: PyTree, lead: int) -> Array:
    """Join the leaves of a tree: [lead axes, ...] -> [lead axes, d]."""
    leaves = jax.tree.leaves(tree)
    return jnp.concatenate([leaf.reshape(*leaf.shape[:lead], -1) for leaf in leaves], axis=-1)
