"""SPARTA: after every local step, workers average a few random entries of their parameters.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    y_t^i     = x_t^i + u_t^i                   the local step
    x_{t+1}^i = (1/n) Σ_j y_t^j                 in the entries that are drawn at random, the same for all workers
              = y_t^i                           elsewhere

View: the local parameters. The workers' values of an entry drift apart until that entry
is drawn.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate. Averaging does not change
x.

Optimiser: one per worker. The optimiser's state stays with the worker.

Limit: if all entries are drawn, the method is synchronous SGD.

Source: EXO Labs, SPARTA: Distributed Training with Sparse Parameter Averaging, 2024,
blog.exolabs.net/day-12 (recalled), and its code, github.com/exo-explore/gym (read).

Departures: exactly ⌈p d⌉ of the d entries of a leaf are drawn, so that all messages
have the same size. The source draws each entry with probability p.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, compressors, invariants, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, frozen
from elastic_jax.algorithms.local import _routes
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unmixed


class State(NamedTuple):
    """State of SPARTA. Bytes: 4 + n * (P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


class _Drawn(NamedTuple):
    """The entries that are averaged in a step."""

    fraction: float
    """The fraction p of the entries that is drawn."""

    def covers(self, num_workers: int, staleness: int) -> bool:
        """Return whether the bound holds for every draw, not only on average."""
        del staleness
        return num_workers == 1 or self.fraction == 1


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Return the initial state: every worker starts from `params` [...]."""
    local_params = stacked.broadcast(arguments.float_params("params", params), num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        local_params=local_params,
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("local_params")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    fraction: float,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one local step on all n workers, and average the entries that are drawn.

    The equations are in the module's docstring.
    """
    key_schedule, key_samples, _ = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, y^i = x^i + u^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    moved = stacked.add(state.local_params, updates)

    # communicate: x^i = (1/n) Σ_j y^j where an entry is drawn, y^i elsewhere
    means = stacked.worker_mean(moved)
    selection = compressors.random_k(fraction)
    is_drawn = compressors.compress(selection, key_schedule, jax.tree.map(jnp.ones_like, means))
    local_params = jax.tree.map(
        lambda rows, mean, is_mean: jnp.where(is_mean[None] != 0, mean[None], rows), moved, means, is_drawn
    )

    # apply
    new_state = State(num_steps=state.num_steps + 1, local_params=local_params, opt_states=opt_states)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=float(selection.bits(means)),
    )


@frozen.read_from("local_params")
def global_params(state: State) -> Params:
    """Return the mean over workers, x_t = (1/n) Σ_i x_t^i."""
    return stacked.worker_mean(state.local_params)


def consistency_bound(
    constants: Constants, params: Params, *, step_size: StepSize | None, drawn: _Drawn, num_workers: int
) -> float | None:
    """Return the bound E‖x_t - v_t^i‖² <= (2 (1 - 1/n) α M q/(1 - q))².

    Here q² = 1 - p is the probability that an entry is not drawn, and p is the smallest
    fraction that is drawn from any leaf.

    After s steps, an entry of an update still differs between workers with probability
    at most q^(2 s). So the norm of this difference shrinks by the factor q^s in L².

    Minkowski's inequality adds up these norms over the past steps. See `local_sgd` for
    the factor 2 (1 - 1/n).

    The result is None if the optimiser is not SGD with a constant step size, or if M is
    unknown.
    """
    kept_apart = (compressors.residual_fraction(compressors.random_k(drawn.fraction), params) or 0.0) ** 0.5
    missing = 2 * (1 - 1 / num_workers) * kept_apart / (1 - kept_apart)
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    fraction: float = 0.05,
) -> Algorithm:
    """Build SPARTA with n workers.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        fraction: the fraction p in (0, 1] of the parameters that is averaged in each
            step. The source uses 0.005 for language models.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import sparta_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = sparta_sgd.build(oracle, num_workers=2, step_size=0.5, fraction=0.5)
        >>> state, data = algorithm.init(jax.random.key(0), jnp.zeros(2)), jnp.array([[0.0, 0.0], [8.0, 8.0]])
        >>> state, info = algorithm.step(jax.random.key(1), state, data)
        >>> print(state.local_params.tolist(), algorithm.global_params(state))
        [[0.0, 2.0], [4.0, 2.0]] [2. 2.]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    fraction = arguments.fraction("fraction", fraction)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        fraction=fraction,
        drawn=_Drawn(fraction),
        step_size=size,
        message_bits=compressors.random_k(fraction).bits,
    )


SGD_LIMIT: Mapping[str, Any] = {"fraction": 1.0}

ROUTE = _routes.random_entries
INVARIANTS = (invariants.optimizer_states("opt_states"),)
