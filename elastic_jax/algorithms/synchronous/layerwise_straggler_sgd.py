"""Layer-wise straggler SGD (SALF): a deadline stops back-propagation; a layer is averaged over workers that reached it.

    v_t^i     = x_t                             the view
    k_t^i     in {0, ..., L}                    number of layers, from the last, that worker i has reached
    U_l       = {i : l > L - k_t^i}             workers that have reached layer l = 1, ..., L
    g_t^{i,l} = g_i(v_t^i, ξ_t^i)^l, i in U_l   `grads`; those of earlier layers are not computed
    w_t^{i,l} = x_t^l - α g_t^{i,l}             its layer l after one local step
    x_{t+1}^l = x_t^l + 1/(1 - p_l) · (1/|U_l|) Σ_{i in U_l} (w_t^{i,l} - x_t^l)
                                                p_l = P(U_l is empty); x_t^l if U_l is empty
    uncorrected, workers that did not reach a layer contribute the old one:
    x_{t+1}^l = (1/n) Σ_i (w_t^{i,l} if i in U_l, else x_t^l) = x_t^l + (1/n) Σ_{i in U_l} (w_t^{i,l} - x_t^l)

With weights 1/n, `updates` are therefore u_t^{i,l} = -α g_t^{i,l} n/(|U_l| (1 - p_l)).
Without the correction they are -α g_t^{i,l}. Workers that are not in U_l have the
update 0.

View: x_t. Layers are the leaves of the parameters, in the order of the forward pass.

Global parameters: x_t, stored at the server.

Optimiser: one per worker, acting on the worker's own gradients. The gradient is 0 in
the layers that the worker has not reached.

Limit: without a deadline, the method is synchronous SGD.

If all workers are equally fast, each worker is equally likely to be in a non-empty U_l.
In expectation over the depths, the corrected x_{t+1}^l is then the mean of the
w_t^{i,l} over all n workers. If some workers are faster, x is biased towards the faster
workers, most strongly in the first layers.

Without the correction, the expected step is smaller. It is P(i in U_l) times the step
from x_t^l to that mean. The correction has a cost, though. The closer p_l is to 1, the
larger are the steps of the few workers that reach layer l.

Source: Lang, Cohen, Shlezinger, Stragglers-Aware Low-Latency Synchronous Federated
Learning via Layer-Wise Model Updates, 2024, arXiv 2403.18375 (recalled), in its form
for one local step; uncorrected, the rule of the authors' released code.

Departures: every leaf is a layer, so a bias is a separate layer. A round ends as soon
as all workers have finished. Any deadline with a known P(i in U_l) can be used, not
only uniform depths.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from elastic_jax import base, deadlines as deadline_models, invariants, routes, stacked
from elastic_jax._core import arguments, precision
from elastic_jax._methods import layers, worker_optimizers
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize


class State(NamedTuple):
    """State of layer-wise straggler SGD. Bytes: 4 + P + n * O."""

    num_steps: Array
    """int32[]. Number of steps taken."""
    params: Params
    """[...], parameter units. x_t, stored at the server."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    deadline: deadline_models.Deadline,
    is_corrected: bool,
    num_workers: int,
) -> State:
    """Return the initial state: the server stores `params` [...].

    With the correction, each layer must have a chance of being reached by some worker.
    """
    params = arguments.float_params("params", params)
    if is_corrected:
        deadline_models.prob_any_reaches(deadline, num_workers, len(jax.tree.leaves(params)))
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        opt_states=stacked.init_optimizers(optimizer, params, key, num_workers=num_workers),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    deadline: deadline_models.Deadline,
    is_corrected: bool,
    num_workers: int,
    leaf_order: str = "forward",
) -> tuple[State, Info]:
    """Run one round of all n workers, following the module's equations in order."""
    key_schedule, key_samples, _ = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    order = layers.order(oracle, state.params, data, leaf_order)
    num_layers = len(order)

    # read: v^i = x
    views = stacked.broadcast(state.params, num_workers)

    # compute: k^i, U_l, g^{i,l} = g_i(v^i, ξ^i)^l and w^{i,l} - x^l = -α g^{i,l} for i in U_l
    depths, seconds = deadline.draw(key_schedule, state.num_steps, num_workers, num_layers)
    is_reached = deadline_models.reached(depths, num_layers)
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    reached_grads = stacked.scale_layers(layers.by_leaf(jnp.where(is_reached, 1.0, 0.0), order), grads)
    moves, opt_states = stacked.update_optimizers(optimizer, reached_grads, state.opt_states, views, losses)

    # communicate: the layers that were reached; u^{i,l} = n/(|U_l| (1 - p_l)) (w^{i,l} - x^l)
    factors = deadline_models.factors(deadline, is_reached, is_corrected=is_corrected)
    updates = stacked.scale_layers(layers.by_leaf(factors, order), moves)

    # apply: x = x + (1/n) Σ u^i
    weights = jnp.full(num_workers, 1.0 / num_workers)
    new_state = State(
        num_steps=state.num_steps + 1,
        params=stacked.add(state.params, layers.sum_if_sent(is_reached, weights, updates)),
        opt_states=opt_states,
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        bits_sent=_bits_by_depth(layers.arranged(precision.as_sent(state.params), order))[depths],
        elapsed=seconds,
    )


def global_params(state: State) -> Params:
    """Return x_t, the server's parameters."""
    return state.params


def consistency_bound(constants: Constants, params: Params, *, step_size: StepSize | None) -> float:
    """Return 0 for every step size, because all gradients are computed at x_t."""
    del constants, params, step_size
    return 0.0


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    deadline: deadline_models.Deadline | None = None,
    is_corrected: bool = True,
    leaf_order: str = "forward",
    own_optimizers: bool = False,
) -> Algorithm:
    """Build layer-wise straggler SGD with n workers.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        deadline: a model from `deadlines` that says when back-propagation stops. By
            default, depths are uniform on 1, ..., L.
        is_corrected: True takes 1/(1 - p_l) times the mean over the workers that
            reached layer l, as in the paper. False takes the mean over all workers, as
            in the paper's code. Workers that did not reach the layer then contribute
            its old value.
        leaf_order: the order of the layers. "names" is the order of `jax.tree.leaves`,
            which sorts dicts by key. "forward" is the order in which the loss of
            `oracles.from_loss` uses the layers. With other oracles, "forward" falls
            back to "names", and a warning shows the order if there are several modules.
            Lists of arrays keep their order either way.
        own_optimizers: pass True to confirm that you want one optimiser per worker.
            Otherwise an optimiser that is not linear in the gradients, such as Adam,
            is refused, because the method then differs from `data_parallel_sgd`.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range. With `is_corrected`, `init` raises an error if
            there is a layer that no worker can reach.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import clocks, deadlines, oracles
        >>> from elastic_jax.algorithms import layerwise_straggler_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: batch * (x["first"] + x["last"]))
        >>> deadline = deadlines.after(1.0, clocks.recorded([[0.9], [1.5]]))
        >>> algorithm = layerwise_straggler_sgd.build(
        ...     oracle, num_workers=2, step_size=0.5, deadline=deadline, is_corrected=False
        ... )
        >>> state = algorithm.init(jax.random.key(0), {"first": 0.0, "last": 0.0})
        >>> state, info = algorithm.step(jax.random.key(1), state, jnp.array([2.0, 4.0]))
        >>> print(info.updates["first"], info.updates["last"], info.bits_sent, info.elapsed)
        [-1.  0.] [-1. -2.] [64. 32.] 1.0
        >>> print(state.params["first"], state.params["last"])
        -0.5 -1.5
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    arguments.flag("is_corrected", is_corrected)
    deadline = deadline_models.check(deadline, num_workers=num_workers, is_corrected=is_corrected)
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        step_size=size,
        optimizer=optimizer,
        deadline=deadline,
        is_corrected=is_corrected,
        leaf_order=arguments.one_of("leaf_order", leaf_order, layers.ORDERS),
    )
    return worker_optimizers.checked(algorithm, optimizer, own_optimizers)


SGD_LIMIT: Mapping[str, Any] = {"deadline": deadline_models.none()}

ROUTE = routes.fresh
INVARIANTS = (invariants.carried_states("opt_states"),)

BY_LAYERS = "is_corrected"
"""Declares that the updates are -α g times a factor for each layer.

The value names the argument of `build` that makes the updates -α g on average.
"""

CORRECTED: Mapping[str, Any] = {"leaf_order": "names"}
"""Runs that were stored without `leaf_order` ordered the layers by their names."""


def _bits_by_depth(params: Params) -> Array:
    """Return float32[L + 1]: the bits of the last 0, 1, ..., L layers."""
    sizes = [8 * leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(params)]
    return jnp.asarray(np.cumsum([0, *reversed(sizes)]), jnp.float32)
