"""DoubleSqueeze: error feedback at the workers, and again at the server. An example of a route with two accounts.

m^i_t   = C(e^i_t + u^i_t)                 what worker i sends; e^i_{t+1} is the rest
a_t     = C(s_t + (1/n) Σ_i m^i_t)         what the server answers; s_{t+1} is the rest
y_{t+1} = y_t + a_t                        the view of all workers
x_t     = y_t + s_t + (1/n) Σ_i e^i_t      the global parameters

Source: Tang, Yu, Lian, Zhang, Liu, DoubleSqueeze, ICML 2019, arXiv 1905.05957 (recalled).
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from elastic_jax import base, compressors, invariants, routes, stacked
from elastic_jax.base import Params, Stacked, Unsent


def share(part, whole):
    """Return ‖part‖ / ‖whole‖ for each row, or 0 if the row of `whole` is 0."""
    return jnp.nan_to_num(routes.lengths(part) / routes.lengths(whole))


@routes.route(
    "params", "memories", "server_memory", shapes=lambda num_workers: [num_workers, 1], views=invariants.unsent()
)
def squeezed_twice(step, *, compressor, num_workers):
    """A view misses the mean of the workers' memories, and the memory of the server."""
    keys = stacked.worker_keys(step.keys.messages, jnp.arange(num_workers + 1))
    unsent = stacked.add(step.state.memories, step.updates)
    sent = compressors.compress_rows(compressor, keys[:-1], unsent)
    memories = stacked.subtract(unsent, sent)

    # the server is a single row
    arrived = stacked.broadcast(stacked.worker_mean(sent), 1)
    unanswered = stacked.add(stacked.broadcast(step.state.server_memory, 1), arrived)
    answer = compressors.compress_rows(compressor, keys[-1:], unanswered)
    server_memory = stacked.subtract(unanswered, answer)

    # ‖e'‖ = ρ ‖e + u‖ <= ρ ‖e‖ + ρ ‖u‖, with the ρ of this step
    up = share(memories, unsent)
    down = share(server_memory, unanswered)
    of_workers = routes.Accounts(up, up * routes.lengths(step.updates), read=jnp.mean, is_measured=True)
    of_server = routes.Accounts(down, down * routes.lengths(arrived), read=jnp.sum, is_measured=True)
    new_fields = {
        "params": stacked.add(step.state.params, stacked.first(answer)),
        "memories": memories,
        "server_memory": stacked.first(server_memory),
    }
    return routes.Flow([of_workers, of_server], params=new_fields)


class State(NamedTuple):
    """The state between steps. Bytes: 2 * P + n * (P + O)."""

    params: Params
    memories: Unsent[Stacked[Params]]
    server_memory: Unsent[Params]
    opt_states: Stacked[base.PyTree]


def init(key, params, *, num_workers, optimizer):
    """Return the state before the first step, with empty memories."""
    rows = stacked.broadcast(params, num_workers)
    opt_states = stacked.init_optimizers(optimizer, rows, key)
    return State(jax.tree.map(jnp.array, params), stacked.zeros(rows), stacked.zeros(params), opt_states)


def step(key, state, data, *, oracle, num_workers, optimizer, compressor):
    """Take one step, as in the equations above."""
    keys = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    views = stacked.broadcast(state.params, num_workers)
    losses, grads = oracle(stacked.worker_keys(keys.samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)

    message_keys = stacked.worker_keys(keys.messages, jnp.arange(num_workers + 1))
    unsent = stacked.add(state.memories, updates)
    sent = compressors.compress_rows(compressor, message_keys[:-1], unsent)
    answer = stacked.add(state.server_memory, stacked.worker_mean(sent))
    answered = compressors.compress(compressor, message_keys[-1], answer)

    params = stacked.add(state.params, answered)
    new_state = State(params, stacked.subtract(unsent, sent), stacked.subtract(answer, answered), opt_states)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1 / num_workers),
        bits_sent=float(compressor.bits(state.params)),
    )


def global_params(state):
    """Return x_t."""
    return stacked.add(state.params, stacked.add(state.server_memory, stacked.worker_mean(state.memories)))


def consistency_bound(constants, params, *, step_size):
    """Return None: the route gives a bound during the run."""
    del constants, params, step_size


def build(oracle, *, num_workers, step_size=None, optimizer=None, compressor=None):
    """Build the algorithm; the default compressor keeps a quarter of the entries."""
    step_size, optimizer = base.make_optimizer(step_size, optimizer)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        step_size=step_size,
        optimizer=optimizer,
        compressor=compressors.check(compressor or compressors.top_k(0.25)),
    )


SGD_LIMIT = {"compressor": compressors.identity()}

ROUTE = squeezed_twice
INVARIANTS = (invariants.small_memories("memories", "compressor"),)
