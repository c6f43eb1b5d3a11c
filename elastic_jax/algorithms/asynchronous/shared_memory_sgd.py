"""Shared-memory SGD: processes read and write shared memory without locks, so reads can miss parts of recent writes.

    i_t       uniform                           the process that takes step t
    v_t       = m_t - Σ_{s=t-τ}^{t-1} D_{t,s} w_s   the view: the coordinates D_{t,s} of write s are not yet visible
    g_t       = g_{i_t}(v_t, ξ_t)               `grads`
    u_t       = -α g_t                          `updates`
    w_t       = C(e_t^{i_t} + u_t)              the write
    e_{t+1}^{i_t} = e_t^{i_t} + u_t - w_t       `memories` with error feedback; otherwise lost
    m_{t+1}   = m_t + w_t                       the shared memory, with one gradient and without 1/n

View: the shared memory without the parts of the last τ writes that the read model
hides. D_{t,s} is a diagonal matrix with entries 0 and 1.

Global parameters: with error feedback x_t = m_t + Σ_i e_t^i, the virtual iterate of the
analysis. The error memories are summed, because each memory will be written completely.
Then x_{t+1} = x_t + u_t. Without error feedback, x_t = m_t, which is stored.

Optimiser: each process applies its own optimiser to its own gradients, because
processes write and store updates.

Limit: with one process and reads that miss nothing this is SGD.

Source: Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled),
the single-step model and Table 1, row of shared memory; Niu, Recht, Ré, Wright,
Hogwild!, NeurIPS 2011, arXiv 1106.5730 (recalled), for writes without locks.

Departures: steps are numbered by their first write. The process of each step and its
view are drawn at random, not simulated in time. Memories include the step size and have
the sign of an update. Both sums therefore enter x - v with a plus sign, where the paper
has a minus sign.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, compressors, invariants, reads as read_models, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, frozen
from elastic_jax.algorithms.asynchronous import _routes
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unseen, Unsent

_WORKER = 1 << 30
"""The number that is folded into the schedule's key to draw i_t.

Read models fold in the index of a leaf, which is smaller.
"""


class State(NamedTuple):
    """State of shared-memory SGD.

    Bytes: 4 + (max_delay + 1) * P + n * O + n * P * error_feedback.
    """

    num_steps: Array
    """int32[]. Steps taken, one per write."""
    params: Params
    """[...], parameter units. m_t: the shared memory."""
    writes: Unseen[PyTree]
    """[max_delay, ...], parameter units. The latest writes.

    w_s is at slot s mod max_delay. The field is () if max_delay is 0.
    """
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each process's optimiser."""
    memories: Unsent[Stacked[PyTree]]
    """[n, ...], parameter units. e_t^i: what the compressor has dropped so far.

    The field is () without error feedback.
    """


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    reads: read_models.ReadModel,
    max_delay: int,
    error_feedback: bool,
    num_workers: int,
) -> State:
    """Return the initial state, in which the shared memory holds `params` [...].

    Nothing has been written or held back yet.
    """
    params = arguments.float_params("params", params)
    read_models.check_fits(reads, params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        writes=stacked.broadcast(stacked.zeros(params, is_wide=False), max_delay) if max_delay else (),
        opt_states=stacked.init_optimizers(optimizer, params, key, num_workers=num_workers),
        memories=stacked.broadcast(stacked.zeros(params), num_workers) if error_feedback else (),
    )


@frozen.kept_in("params", "writes", "memories")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    reads: read_models.ReadModel,
    max_delay: int,
    compressor: compressors.Compressor,
    error_feedback: bool,
    num_workers: int,
) -> tuple[State, Info]:
    """Make one write, following the module's equations in order."""
    key_schedule, key_samples, key_messages = base.split_key(key)
    workers = jax.random.randint(jax.random.fold_in(key_schedule, _WORKER), (1,), 0, num_workers, jnp.int32)

    # read: v = m - Σ_s D_s w_s
    writes = read_models.newest_first(state.writes, state.num_steps, max_delay=max_delay)
    unseen = reads.draw(key_schedule, state.num_steps, writes)
    views = stacked.broadcast(read_models.view(state.params, writes, unseen, max_delay=max_delay), 1)

    # compute: g = g_i(v, ξ), u = -α g
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    own_states = stacked.take_rows(state.opt_states, workers)
    updates, own_states = stacked.update_optimizers(optimizer, grads, own_states, views, losses)

    # communicate: w = C(e^i + u)
    unsent = stacked.add(stacked.take_rows(state.memories, workers), updates) if error_feedback else updates
    messages = compressors.compress_rows(compressor, stacked.worker_keys(key_messages, workers), unsent)
    write = stacked.first(messages)

    # apply: m = m + w, e^i = e^i + u - w
    unwritten = stacked.subtract(unsent, messages)
    new_state = State(
        num_steps=state.num_steps + 1,
        params=stacked.add(state.params, write),
        writes=stacked.put_row(state.writes, state.num_steps % max_delay, write) if max_delay else (),
        opt_states=stacked.put_rows(state.opt_states, workers, own_states),
        memories=stacked.put_rows(state.memories, workers, unwritten) if error_feedback else (),
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates if error_feedback else messages,
        weights=jnp.ones(1),
        staleness=read_models.staleness(unseen, state.num_steps, max_delay=max_delay)[None],
        bits_sent=compressor.bits(state.params),
    )


def global_params(state: State, *, error_feedback: bool, num_workers: int) -> Params:
    """Return the virtual iterate x_t = m_t + Σ_i e_t^i, as if nothing were compressed."""
    if not error_feedback:
        return state.params
    return stacked.add(state.params, stacked.weighted_sum(jnp.ones(num_workers), state.memories))


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    reads: read_models.ReadModel,
    compressor: compressors.Compressor,
    error_feedback: bool,
    num_workers: int,
) -> float | None:
    """Return the bound E‖x_t - v_t‖² <= α² (n b + τ κ (1 + b))² M².

    Here b = √γ / (1 - √γ) with error feedback, and b = 0 without. γ is the fraction
    that the compressor loses, and κ is its norm factor, E‖C(w)‖² <= κ² ‖w‖².

    An error memory is at most α b M, and a write is at most κ α (1 + b) M.

    For any read model, a view misses at most n memories and τ writes. Minkowski's
    inequality adds them up to the bound.

    Without compression, the bound is α² τ² M², which is tight. Table 1 of
    arXiv 2001.05918 (recalled) has √d τ M instead of τ M.

    Without error feedback, x is the stored memory. The bound α² κ² τ² M² then does not
    include what the compressor loses.

    The result is None if the optimiser is not SGD with a constant step size, if the
    compressor does not declare these factors, or if M is unknown.
    """
    lost = compressors.residual_fraction(compressor, params) if error_feedback else 0.0
    norm = compressors.norm_factor(compressor, params)
    if reads.max_delay == 0 and lost == 0:
        return 0.0
    if lost is None or norm is None:
        return None
    held = lost**0.5 / (1 - lost**0.5)
    missing = num_workers * held + reads.max_delay * norm * (1 + held)
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    reads: read_models.ReadModel | None = None,
    compressor: compressors.Compressor | None = None,
    error_feedback: bool = False,
) -> Algorithm:
    """Shared-memory SGD with n processes; each gradient is a step.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`. It is called with
            k = 1.
        num_workers: the number of processes, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the process's own steps, in parameter / gradient units; default 0.1. A step
            applies one whole gradient, so compare with a synchronous method at α / n,
            or at equal numbers of gradients.
        optimizer: an optax optimiser to use instead of plain SGD. Each process has its
            own copy, which counts its own steps.
        reads: a read model from `reads`. With the default, `reads.ages(4)`, each
            coordinate misses its last 0 to 4 writes.
        compressor: the compressor C, from `compressors`; default none.
        error_feedback: whether processes store what the compressor drops and write it
            later. Otherwise the dropped part is lost.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles, reads
        >>> from elastic_jax.algorithms import shared_memory_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> one_late = reads.trace([[[False, True]]])  # the second coordinate of the last write is not visible
        >>> algorithm = shared_memory_sgd.build(oracle, num_workers=1, step_size=0.5, reads=one_late)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(2))
        >>> step = jax.jit(algorithm.step)
        >>> for t in range(3):
        ...     state, info = step(jax.random.key(t), state, jnp.array([[4.0, 4.0]]))
        ...     print(info.views[0], info.staleness, algorithm.global_params(state))
        [0. 0.] [0] [2. 2.]
        [2. 0.] [1] [3. 4.]
        [3. 2.] [1] [3.5 5. ]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    reads = read_models.check(reads)
    compressor = compressors.check(compressor)
    arguments.flag("error_feedback", error_feedback)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        reads=reads,
        max_delay=reads.max_delay,
        compressor=compressor,
        error_feedback=error_feedback,
        step_size=size,
        communication=base.Communication("none"),
        extra_cost="a read may miss any of the last `max_delay` writes in each coordinate",
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1, "reads": read_models.whole(0)}

ROUTE = _routes.shared_memory.on("writes", "memories", "params")
INVARIANTS = (
    invariants.compressed_updates("compressor", unless="error_feedback"),
    invariants.small_memories("memories", "compressor"),
    invariants.optimizer_states("opt_states"),
)
