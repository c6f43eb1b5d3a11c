"""Push-sum SGD: gossip over one-way links; a weight that travels with the parameters corrects the bias.

    v_t^i     = x_t^i / w_t^i                   the view: the numerator over its weight
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    y_t^i     = x_t^i + u_t^i                   the local step, on the numerator
    x_{t+1}^i = P_{t,ii} y_t^i + Σ_{j != i} P_{t-d,ij} y_{t-d}^j
    w_{t+1}^i = P_{t,ii} w_t^i + Σ_{j != i} P_{t-d,ij} w_{t-d}^j        nothing arrives before step d

P_t is column-stochastic: the shares that a worker keeps and pushes sum to 1. P_t need
not be row-stochastic. A worker that receives from many others has a large x^i, but its
w^i is larger by the same factor. Pushed messages arrive d steps late (`delay`).

View: v_t^i, which differs from x_t until the shares of the other workers have been
mixed in.

Global parameters: x_t = (1/n) (Σ_i x_t^i + messages in flight), a virtual iterate.
Pushing does not change x.

Optimiser: one per worker, whose state stays with the worker. The optimiser receives v^i
and the gradient at v^i, and its update is added to x^i. Weight decay therefore decays
v^i, as if (λ/2) ‖v‖² were in the loss.

Limit: with shares of 1/n for all workers and no delay, this is synchronous SGD.

Source: Assran, Loizou, Ballas, Rabbat, Stochastic Gradient Push for Distributed Deep
Learning, ICML 2019, arXiv 1811.10792 (second hand), Algorithm 1 (SGP), and its form in
which communication overlaps with computation (τ-OSGP) with τ = d.

Departures: with a delay, workers push in every step, whereas the source pushes in every
τ-th step. Each message is exactly d steps late.

Options: with r = `num_pushes`, P_t is the product of the matrices t r, ..., t r + r - 1 of
`shares`, each of which has its own messages.

Bits: a message contains the numerator and its weight. The weight counts as 32 bits.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, shares as share_models, stacked
from elastic_jax._core import arguments, products
from elastic_jax._methods import bounds, communications
from elastic_jax.algorithms.decentralized import _routes
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, Pushed, PyTree, Stacked, StackedSlots, StepSize


class State(NamedTuple):
    """State of push-sum SGD. Bytes: 4 + n * (P + O + 8) + delay * n * (P + 8)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    pushed_params: Pushed[Stacked[Params]]
    """[n, ...], parameter units. The numerators x_t^i."""
    push_weights: Stacked[Array]
    """float[n]. The weights w_t^i > 0. With the weights in flight, they sum to n."""
    messages: StackedSlots[PyTree]
    """[d, n, ...], parameter units. The messages in flight to each worker; () if d = 0.

    Slot s arrives in the steps with t mod d = s.
    """
    message_weights: StackedSlots[PyTree]
    """float[d, n]. The weights of these messages; () if d = 0."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, delay: int, num_workers: int) -> State:
    """Initial state: every worker starts from `params` [...] with weight 1.

    No messages are in flight.
    """
    pushed_params = stacked.broadcast(arguments.float_params("params", params), num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        pushed_params=pushed_params,
        push_weights=jnp.ones(num_workers),
        messages=stacked.broadcast(stacked.zeros(pushed_params, is_wide=False), delay) if delay else (),
        message_weights=jnp.zeros((delay, num_workers)) if delay else (),
        opt_states=stacked.init_optimizers(optimizer, pushed_params, key),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    shares: share_models.Shares,
    delay: int,
    num_workers: int,
) -> tuple[State, Info]:
    """Take a local step on all n workers and push, following the module's equations."""
    key_schedule, key_samples, _ = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x^i / w^i
    views = _divide_by_weights(state.pushed_params, state.push_weights)

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, y^i = x^i + u^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    stepped_params = stacked.add(state.pushed_params, updates)

    # communicate: P_ii and Σ_{j != i} P_ij, of both y and w
    retained, arriving = shares.push(key_schedule, state.num_steps, (stepped_params, state.push_weights))
    in_flight = state.messages, state.message_weights
    if delay:
        slot = state.num_steps % delay
        sent = arriving
        arriving = stacked.take_row(in_flight, slot)
        in_flight = stacked.put_row(in_flight, slot, sent)

    # apply
    pushed_params, push_weights = stacked.add(retained, arriving)
    messages, message_weights = in_flight
    new_state = State(
        num_steps=state.num_steps + 1,
        pushed_params=pushed_params,
        push_weights=push_weights,
        messages=messages,
        message_weights=message_weights,
        opt_states=opt_states,
    )
    num_messages = shares.num_messages(key_schedule, state.num_steps).astype(jnp.float32)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=(8.0 * stacked.num_bytes(stacked.first(views)) + BITS_BESIDE) * num_messages,
    )


def global_params(state: State) -> Params:
    """Return x_t = (1/n) (Σ_i x_t^i + Σ of the messages in flight)."""
    mean = stacked.worker_mean(state.pushed_params)
    if not jax.tree.leaves(state.messages):
        return mean
    shape = state.message_weights.shape
    return stacked.add(mean, stacked.weighted_sum(jnp.full(shape, 1.0 / shape[1]), state.messages, num_axes=2))


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    shares: share_models.Shares,
    delay: int,
    num_workers: int,
) -> float | None:
    """Return the bound in E‖x_t - v_t^i‖² <= (α c M)².

    The constant c comes from `shares.spread`. It measures the time that it takes to mix
    in the other workers' gradients.

    The result is None if the optimiser is not SGD with a constant step size, or if M is
    unknown.

    The result is also None if the shares are random. A worker that has not received
    anything for a long time then has a weight close to 0, and its view moves by its
    gradient divided by this weight.
    """
    del params
    missing = share_models.spread(shares, delay=delay) if num_workers > 1 else 0.0
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    shares: share_models.Shares | Callable[[int], share_models.Shares] = share_models.one_peer_exponential,
    delay: int = 0,
    num_pushes: int = 1,
) -> Algorithm:
    """Build push-sum SGD with n workers.

    Args:
        oracle: the oracle for stacked stochastic gradients; see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units;
            default 0.1. It is a float, or an optax schedule over the steps of the run.
        optimizer: an optax optimiser to use instead of plain SGD, with one copy per
            worker. It receives v^i as its parameters.
        shares: the matrices P_t on n workers, as shares from `shares` or a function
            that builds them from n. By default, worker i pushes half to one of the
            workers i + 1, i + 2, i + 4, ... in turn.
        delay: the number of steps d >= 0 that a message takes, in addition to the step
            in which it is sent.
        num_pushes: the number of pushes r in [1, 64] in each step. With a delay it must be 1.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles, shares
        >>> from elastic_jax.algorithms import push_sum_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = push_sum_sgd.build(oracle, num_workers=2, step_size=0.5,
        ...     shares=shares.from_matrix([[0.75, 0.5], [0.25, 0.5]]))
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> step = jax.jit(algorithm.step)
        >>> for t in range(2):
        ...     state, info = step(jax.random.key(t), state, jnp.array([[8.0], [16.0]]))
        ...     print(state.pushed_params[:, 0], state.push_weights, algorithm.global_params(state))
        [7. 5.] [1.25 0.75] [6.]
        [10.983334  6.883333] [1.3125 0.6875] [8.933333]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    shares = share_models.check(shares, num_workers=num_workers)
    delay = arguments.integer("delay", delay, low=0)
    num_pushes = arguments.integer("num_pushes", num_pushes, low=1, high=64)
    asked = {"shares": shares, "num_pushes": num_pushes}
    if num_pushes > 1:
        if delay:
            raise ValueError(f"num_pushes = {num_pushes} needs delay = 0, not {delay}: a push passes on the one before")
        shares = share_models._repeated(shares, num_pushes)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        shares=shares,
        delay=delay,
        step_size=size,
        communication=communications.of_shares(shares, delay=delay),
        asked=asked,
    )


SGD_LIMIT: Mapping[str, Any] = {"shares": share_models.all_to_all, "delay": 0}

ROUTE = _routes.push_sum.on("pushed_params", "push_weights", "messages", "message_weights")
INVARIANTS = (invariants.optimizer_states("opt_states"),)

BITS_BESIDE = 32
"""Bits that each message needs for its weight, in addition to the parameters."""


def _divide_by_weights(rows: PyTree, weights: Array) -> PyTree:
    """Return x^i / w^i for every worker: [n, ...] and float[n] -> [n, ...]."""

    def divide_leaf(leaf: Array) -> Array:
        numbers = products.wide(leaf)
        return (numbers / weights.astype(numbers.dtype).reshape(-1, *[1] * (leaf.ndim - 1))).astype(leaf.dtype)

    return jax.tree.map(divide_leaf, rows)
