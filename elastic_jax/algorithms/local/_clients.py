"""The clients of federated methods: their weights, their optimisers, and their numbers of steps.

If client i takes τ_i steps in a round, a round has H = max_i τ_i steps of the run. A client
with fewer steps waits before its last one, so that all start together and send together. Its
slot in `Info` is empty while it waits.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array, lax

from elastic_jax import base, oracles, stacked
from elastic_jax._core import arguments, arrays, limits, opt_states, products
from elastic_jax._methods import options, timetables
from elastic_jax.base import Info, Keys, Oracle, Params, PyTree
from elastic_jax.oracles import epochs

OPT_STATES = ("kept", "reset")
LocalSteps = tuple[int, ...] | None
"""Each client's τ_i, or None if all take H steps."""

_OF_PROBLEM = "it needs the oracle of a problem with shards, such as one from `supervised.build`"


def check_rounds(
    oracle: Oracle,
    period: int | Sequence[int] | None,
    local_epochs: int | None,
    first_exchange: int | None,
    *,
    default: int,
    num_workers: int,
) -> dict[str, Any]:
    """Check these arguments of a `build`, and return those for `base.bind`."""
    given = arguments.one_or_each("period", default if period is None else period, num_workers=num_workers)
    steps = given
    if local_epochs is not None:
        if period is not None:
            raise ValueError(f"period = {period!r} and local_epochs = {local_epochs!r} are both given; give one")
        local_epochs = arguments.positive_integer("local_epochs", local_epochs)
        steps = _steps_of_epochs(oracle, local_epochs, num_workers)
    if first_exchange is not None and not isinstance(steps, int):
        raise ValueError(f"first_exchange = {first_exchange!r} needs one period for all clients; leave it out")
    return {
        "period": steps if isinstance(steps, int) else max(steps),
        "local_steps": None if isinstance(steps, int) else steps,
        "local_epochs": local_epochs,
        "first_exchange": timetables.check(first_exchange),
        "asked": {} if isinstance(given, int) else {"period": given},
    }


def _steps_of_epochs(oracle: Oracle, local_epochs: int, num_workers: int) -> tuple[int, ...]:
    sizes, batch_size = oracles._shard_sizes_of(oracle), oracles.batch_size(oracle)
    if len(sizes) != num_workers or batch_size is None:
        raise ValueError(
            f"local_epochs = {local_epochs} passes over the shards of {num_workers} clients, so {_OF_PROBLEM}, with a "
            "batch_size. With another oracle, give each client's number of steps as `period`"
        )
    batches = [epochs.num_batches(size, batch_size) for size in sizes]
    arguments.integer("local_epochs", local_epochs, low=1, high=limits.LARGEST // max(batches))
    return tuple(local_epochs * number for number in batches)


def check_weights(oracle: Oracle, worker_weights: Sequence[float] | str | None, num_workers: int) -> tuple[float, ...]:
    """Return the p_i, which sum to 1."""
    if isinstance(worker_weights, str):
        arguments.one_of("worker_weights", worker_weights, ["sizes"], kind="'sizes', or a number for each worker")
        if not (worker_weights := oracles._shard_sizes_of(oracle)):
            raise ValueError(f"worker_weights = 'sizes' counts the clients' examples, so {_OF_PROBLEM}")
    return arguments.weights("worker_weights", worker_weights, number=num_workers)


def shares(participants: Array, worker_weights: tuple[float, ...] | None) -> Array:
    """Return the participants' weights, float[c], which sum to 1. None stands for equal weights."""
    if worker_weights is None:
        return jnp.full(len(participants), 1.0 / len(participants))
    weights = arrays.of_numbers(worker_weights)[participants]
    return weights / jnp.sum(weights)


def mean(participants: Array, worker_weights: tuple[float, ...] | None, rows: PyTree) -> Params:
    """Return the participants' weighted mean: [c, ...] -> [...]."""
    if worker_weights is None:
        return stacked.worker_mean(rows)
    return stacked.weighted_sum(shares(participants, worker_weights), rows)


def objective_weights(*, worker_weights: Sequence[float], num_sampled: int) -> Any:
    """Return each worker's expected weight q_i, up to a common factor.

    `metrics.weighted_objective` uses these weights. They are the p_i if all workers
    take part, and they are equal if only one worker takes part. In between, they are
    estimated from at least 100 samples that contain each worker. The samples are the
    same in every call.
    """
    n = len(worker_weights)
    if num_sampled == n or len(set(worker_weights)) == 1:
        return worker_weights
    from scipy import ndimage  # slow to import

    # In a random order, the window around a worker is a random sample that contains it.
    orders = np.random.default_rng(0).random((max(100, 10**5 // n), n)).argsort()
    weights = np.take(worker_weights, orders)
    fractions = weights / ndimage.uniform_filter1d(weights, num_sampled, mode="wrap")
    return np.bincount(orders.ravel(), fractions.ravel())


def most_missing(period: int, first_exchange: int | None, num_sampled: int, worker_weights: tuple[float, ...]) -> float:
    """Return 2 (1 - q) (H - 1), for the smallest possible share q and the longest round H."""
    ascending = sorted(worker_weights)
    smallest_share = ascending[0] / (ascending[0] + sum(ascending[len(ascending) - num_sampled + 1 :]))
    return 2 * (1 - smallest_share) * (timetables.longest(period, first_exchange) - 1)


def first_shuffles(local_epochs: int | None, num_sampled: int) -> PyTree:
    """Return the initial value of the field `shuffles`. The first step of each round draws new ones."""
    return () if local_epochs is None else jnp.zeros(num_sampled, jnp.uint32)


def fresh_if(
    is_new: Array, optimizer: optax.GradientTransformation, states: PyTree, rows: PyTree, keys: Keys
) -> PyTree:
    """Return new optimiser states [c, ...] for the parameters `rows` if a round begins."""
    return stacked.where(is_new, opt_states.reset_optimizers(optimizer, states, rows, keys.samples), states)


class Turn(NamedTuple):
    """Which participants take a step now, and on which batches."""

    is_active: Array | None = None
    """bool[c], or None if all always are."""
    numbers: Array | None = None
    """int32[c]. The steps that each has taken in this round."""
    shuffles: PyTree = ()
    """The new value of the state's field."""

    def data(self, data: PyTree) -> PyTree:
        """Return the data for the oracle."""
        if self.is_active is None or self.numbers is None or not jax.tree.leaves(self.shuffles):
            return data
        return epochs.InEpochs(data, epochs.Places(self.shuffles, self.numbers, self.is_active))

    def only(self, rows: PyTree) -> PyTree:
        """Return `rows` [c, ...], with 0 for the participants that wait."""
        return rows if self.is_active is None else stacked.only_rows(self.is_active, rows)

    def update(
        self, optimizer: optax.GradientTransformation, grads: PyTree, states: PyTree, views: PyTree, losses: Array
    ) -> tuple[PyTree, PyTree]:
        """Return `stacked.update_optimizers`; who waits has the update 0, and keeps its state."""
        updates, new_states = stacked.update_optimizers(optimizer, grads, states, views, losses)
        if self.is_active is None:
            return updates, new_states
        return self.only(updates), stacked.where_rows(self.is_active, new_states, states)

    def info(self, global_params: Callable[[], Params], **fields: Any) -> Info:
        """Return `base.info`, with empty slots for the participants that wait."""
        info = base.info(**fields)
        return info if self.is_active is None else options.without_idle(info, self.is_active, global_params())


def turn(keys: Keys, state: Any, period: int, local_steps: LocalSteps) -> Turn:
    """Return the turn of the step that begins with `state`."""
    if local_steps is None:
        return Turn()
    position = state.num_steps % period
    steps = arrays.of_numbers(local_steps, jnp.int32)[state.participants]
    shuffles = state.shuffles
    if jax.tree.leaves(shuffles):
        own_keys = stacked.worker_keys(keys.messages, state.participants)
        shuffles = jnp.where(
            position == 0, jax.vmap(lambda key: jax.random.bits(key, (), jnp.uint32))(own_keys), shuffles
        )
    return Turn(_is_active(position, steps, period), jnp.minimum(position, steps - 1), shuffles)


def _is_active(position: Array, steps: Array, period: int) -> Array:
    return (position < steps - 1) | (position == period - 1)


def _round_ending_now(state: Any, period: int, local_steps: tuple[int, ...]) -> tuple[Array, Array]:
    """Return the steps t of the round that ends with this step, int32[H], and who was active, bool[H, c]."""
    positions = jnp.arange(period, dtype=jnp.int32)
    steps = arrays.of_numbers(local_steps, jnp.int32)[state.participants]
    return state.num_steps - positions[::-1], _is_active(positions[:, None], steps[None], period)


def step_size_sums(step_size: Any, state: Any, period: int, local_steps: tuple[int, ...]) -> PyTree:
    """Return each participant's sum of α_t over its steps of this round: float[c], or a tree of them.

    `step_size` is a result of `duals.step_size_of`.
    """
    steps, is_active = _round_ending_now(state, period, local_steps)
    sizes = (
        jax.vmap(step_size)(steps) if callable(step_size) else jnp.full(period, 1.0 if step_size is None else step_size)
    )
    return jax.tree.map(lambda size: jnp.sum(jnp.where(is_active.T, size[None], 0), axis=1), sizes)


def path_lengths(
    optimizer: optax.GradientTransformation, state: Any, period: int, local_steps: tuple[int, ...]
) -> PyTree:
    """Return how far a new optimiser moves an entry of each leaf in a participant's round, if all gradients are 1.

    The result is a tree like the parameters, with leaves float[c].
    """
    steps, is_active = _round_ending_now(state, period, local_steps)
    zeros = jax.tree.map(
        lambda rows: jnp.zeros((1,) * (rows.ndim - 1), products.wide_dtype(rows.dtype)), state.local_params
    )
    ones = jax.tree.map(jnp.ones_like, zeros)
    fresh = opt_states.replace_states(stacked.first(state.opt_states), optimizer.init(zeros))

    def advance(carry: tuple[PyTree, PyTree], moment: tuple[Array, Array]) -> tuple[tuple[PyTree, PyTree], None]:
        (moved, opt_state), (t, takes_step) = carry, moment
        opt_state = stacked.at_step(opt_state, t, optimizer, zeros)
        update, opt_state = stacked.update_optimizer(optimizer, ones, opt_state, zeros, jnp.zeros(()))
        return stacked.where(
            takes_step, (stacked.subtract(moved, update), products.like(opt_state, fresh)), carry
        ), None

    def walk(takes_steps: Array) -> PyTree:
        return jax.tree.map(jnp.sum, lax.scan(advance, (zeros, fresh), (steps, takes_steps))[0][0])

    return jax.vmap(walk, 1)(is_active)
