"""RelaySGD: workers relay sums along a tree, so that each gets the exact mean of all models, with delays.

    v_t^i       = x_t^i                                     read
    y_t^i       = x_t^i - α g_i(v_t^i, ξ_t^i)               compute
    m_t^{i→j}   = y_t^i + Σ_{k ≠ j} m_{t-1}^{k→i}           communicate, with each neighbour j
    x_{t+1}^i   = (y_t^i + Σ_k m_t^{k→i})/n                 apply

Both sums are over the neighbours k of i. So x_{t+1}^i is the mean of all y^j, each as it was
(distance from j to i) - 1 steps ago. Before the first step, all y^j count as x_0.

In the tree, the parent of worker i > 0 is i // 2. Odd entries travel along a second tree, with the workers
in reverse order, so that no worker is near the root of both.

Source: Vogels et al., RelaySum for Decentralized Deep Learning on Heterogeneous Data, NeurIPS 2021,
arXiv 2110.04175 (second hand): RelaySum/Model on double binary trees, as the authors' code has it.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from elastic_jax import base, invariants, stacked
from elastic_jax.base import Params, PyTree, Stacked, Unmixed


class State(NamedTuple):
    """The state between steps. Bytes: 4 + n * (3 * P + O)."""

    num_steps: Array
    local_params: Unmixed[Stacked[Params]]
    """[n, ...]: x^i."""
    up: Stacked[Params]
    """[n, ...]: the last message from each node to its parent."""
    down: Stacked[Params]
    """[n, ...]: the last message to each node from its parent."""
    opt_states: Stacked[PyTree]


def of_parent(rows: PyTree) -> PyTree:
    """Return the row of each node's parent: [n, ...] -> [n, ...]."""
    nodes = np.arange(stacked.num_rows(rows))
    return rows_or_zeros(rows, nodes // 2, exists=nodes > 0)


def of_sibling(rows: PyTree) -> PyTree:
    """Return the row of each node's sibling."""
    nodes = np.arange(stacked.num_rows(rows))
    return rows_or_zeros(rows, nodes ^ 1, exists=nodes > 1)


def of_children(rows: PyTree) -> PyTree:
    """Return the sum of the rows of each node's children."""
    nodes = np.arange(stacked.num_rows(rows))
    return stacked.add(rows_or_zeros(rows, 2 * nodes, exists=nodes > 0), rows_or_zeros(rows, 2 * nodes + 1))


def rows_or_zeros(rows: PyTree, nodes: np.ndarray, exists: Any = True) -> PyTree:
    """Return the rows of these nodes, and 0 for one that does not exist."""
    exists = exists & (nodes < len(nodes))
    return stacked.only_rows(jnp.asarray(exists), stacked.take_rows(rows, jnp.asarray(nodes * exists, jnp.int32)))


def swap_trees(rows: PyTree) -> PyTree:
    """Turn the rows of workers into the rows of nodes, or back: reverse their order in the odd entries."""

    def of_leaf(leaf: Array) -> Array:
        is_odd = jnp.arange(leaf[0].size).reshape(1, *leaf.shape[1:]) % 2 == 1
        return jnp.where(is_odd, leaf[::-1], leaf)

    return jax.tree.map(of_leaf, rows)


def relay(y: PyTree, up: PyTree, down: PyTree) -> tuple[PyTree, PyTree]:
    """Return the new messages m^{i→j} = y^i + Σ_{k ≠ j} m^{k→i}, upwards and downwards."""
    return stacked.add(y, of_children(up)), stacked.add(of_parent(stacked.add(y, down)), of_sibling(up))


def init(key: Array, params: Params, *, num_workers: int, optimizer: optax.GradientTransformation) -> State:
    """Return the state in which x_0 has been relayed across the whole tree."""
    rows = stacked.broadcast(params, num_workers)
    up = down = stacked.zeros(rows)
    for _ in range(2 * num_workers.bit_length()):
        up, down = relay(stacked.wide(rows), up, down)
    return State(jnp.int32(0), rows, up, down, stacked.init_optimizers(optimizer, rows, key))


def step(
    key: Array,
    state: State,
    data: Any,
    *,
    oracle: base.Oracle,
    num_workers: int,
    optimizer: optax.GradientTransformation,
) -> tuple[State, base.Info]:
    """Take one step, line by line as in the equations above."""
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x^i
    views = state.local_params

    # compute: y^i = x^i - α g^i
    losses, grads = oracle(stacked.worker_keys(base.split_key(key).samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    y = stacked.add(stacked.wide(views), updates)

    # communicate: m^{i→j} = y^i + Σ_{k ≠ j} m^{k→i}
    up, down = relay(swap_trees(y), state.up, state.down)

    # apply: x^i = (y^i + Σ_k m^{k→i})/n
    x = stacked.scale(1 / num_workers, stacked.add(y, swap_trees(stacked.add(down, of_children(up)))))

    ones = jnp.ones(num_workers, jnp.float32)
    neighbours = of_parent(ones) + of_children(ones)
    x_like_views = jax.tree.map(lambda new, old: new.astype(old.dtype), x, views)
    return State(state.num_steps + 1, x_like_views, up, down, opt_states), base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1 / num_workers),
        shift=stacked.worker_mean(stacked.subtract(x, y)),  # late models pull the mean back
        bits_sent=message_bits(stacked.first(views)) * (neighbours + neighbours[::-1]),
    )


def message_bits(params: Params) -> int:
    """Return the size of a message on one tree, which carries half of the entries."""
    return 4 * stacked.num_bytes(params)


def global_params(state: State) -> Params:
    """Return x_t = (1/n) Σ_i x_t^i."""
    return stacked.worker_mean(state.local_params)


def consistency_bound(constants: base.Constants, params: Params) -> None:
    """Return None, since this file claims no bound."""
    del constants, params


def build(
    oracle: base.Oracle,
    *,
    num_workers: int,
    step_size: base.StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
) -> base.Algorithm:
    """Build RelaySGD. The delays slow x down, so it needs about three times the step size of synchronous SGD."""
    _, optimizer = base.make_optimizer(step_size, optimizer)
    functions = init, step, global_params, consistency_bound
    return base.bind(functions, oracle=oracle, num_workers=num_workers, optimizer=optimizer, message_bits=message_bits)


SGD_LIMIT = None
INVARIANTS = (invariants.own_params(), invariants.optimizer_states("opt_states"))
