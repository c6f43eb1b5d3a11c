"""The outer steps of local variants, restated as equations for their `INVARIANTS`."""

from __future__ import annotations

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from elastic_jax import compressors, stacked
from elastic_jax._methods import cuts, duals
from elastic_jax.algorithms.local import _clients, _fragments
from elastic_jax.algorithms.local._routes import first_sending
from elastic_jax.base import PyTree
from elastic_jax.routes import Flow, Step, route
from elastic_jax.routes._averaging import add_to_all, shares_among
from elastic_jax.routes._outer import no_slack, optimize, rounding_of_mean, serve_mean, with_slack
from elastic_jax.routes._timetable import ends_round, is_exchange


@route("server_params", "server_opt_state", "last_average")
def server_step(step: Step, *, period: int, first_exchange: int | None, server_optimizer: Any = None) -> Flow:
    """After each round, the server's z becomes the participants' mean.

    With a server optimiser, z instead takes an optimiser step towards that mean.
    """
    is_due = is_exchange(step.num_steps, period, first_exchange)
    if server_optimizer is not None:
        return serve_mean(step, is_due, server_optimizer)
    name = "server_params" if jax.tree.leaves(step.state.server_params) else "last_average"
    mean = stacked.weighted_sum(step.info.weights, stacked.add(step.info.views, step.updates))
    return Flow(params={name: stacked.where(is_due, mean, getattr(step.state, name))})


@route("round_start", "controls", "mean_control", "participants", optional=("opt_states",))
def corrected_round(
    step: Step,
    *,
    step_size: Any,
    optimizer: Any,
    follows_schedule: bool,
    period: int,
    first_exchange: int | None,
    server_step_size: float,
    worker_weights: Any = None,
    local_steps: Any = None,
) -> Flow:
    """Participants take corrected steps, and the server moves towards their mean.

    A local step is y^i = x^i + u^i + α (q^i - q). After each round, z = z + ε (the mean
    of y^i - z).
    """
    state = step.state
    controls = stacked.take_rows(state.controls, state.participants)
    weights = _clients.shares(state.participants, worker_weights)
    if local_steps is not None:
        is_last = is_exchange(step.num_steps, period, first_exchange)
        weights *= is_last | (step.num_steps % period + 1 < jnp.asarray(local_steps)[state.participants])
    correction = stacked.subtract(
        stacked.weighted_sum(weights, controls), stacked.scale(weights.sum(), state.mean_control)
    )
    alpha = duals.step_size_of(step_size, optimizer, state.opt_states, step.info.views, follows_schedule)
    shift = duals.times(duals.step_size_now(alpha, step.num_steps), correction)
    unshifted = stacked.add(step.params, stacked.weighted_sum(weights, step.updates))
    change = stacked.subtract(stacked.add(unshifted, shift), state.round_start)
    z = stacked.add(state.round_start, stacked.scale(server_step_size, change))

    is_due = is_exchange(step.num_steps, period, first_exchange)
    z, shift = stacked.where(
        is_due, (z, stacked.like(stacked.subtract(z, unshifted), shift)), (state.round_start, shift)
    )
    slack = stacked.scale(server_step_size, rounding_of_mean(step.info.weights, step.info.views))
    return Flow(
        params={"round_start": z},
        info={"shift": shift, "weights": weights},
        slack={"round_start": slack, "shift": slack},
    )


@route("round_start", "participants", "local_params", "opt_states", "num_steps")
def normalized_round(step: Step, *, optimizer: Any, period: int, first_exchange: int | None, local_steps: Any) -> Flow:
    """After each round, z moves by the mean of the changes y^i - z, each scaled by the mean of the a_j over its a_i."""
    z, q = step.state.round_start, step.info.weights
    stepped = stacked.add(step.info.views, step.updates)

    def serve() -> tuple[PyTree, PyTree, PyTree]:
        lengths = jax.tree.map(lambda _: jnp.ones_like(q), z)
        if local_steps is not None:
            lengths = _clients.path_lengths(optimizer, step.state, period, local_steps)
        factors = jax.tree.map(lambda a: jnp.where(a == 0, 0, jnp.average(a, weights=q) / a), lengths)
        scaled = jax.tree.map(stacked.scale_rows, factors, add_to_all(stepped, stacked.scale(-1.0, z)))
        new_z = stacked.add(z, stacked.weighted_sum(q, scaled))
        slack = stacked.scale(2.0, rounding_of_mean(q, jax.tree.map(stacked.scale_rows, factors, stepped)))
        return stacked.like((new_z, stacked.subtract(new_z, stacked.weighted_sum(q, stepped)), slack), (z,) * 3)

    zeros = stacked.zeros(z, is_wide=False)
    new_z, shift, slack = stacked.if_due(
        is_exchange(step.num_steps, period, first_exchange), serve, lambda: (z, zeros, zeros)
    )
    return Flow(params={"round_start": new_z}, info={"shift": shift}, slack={"round_start": slack, "shift": slack})


@route("outer_params", "outer_opt_states", "outer_memories", "next_averaging", "membership")
def outer_step(
    step: Step,
    *,
    outer_optimizer: optax.GradientTransformation,
    period: Any,
    first_exchange: int | None,
    fragments: cuts.Choice,
    num_fragments: int,
    overlap: int,
    merge: float,
    compressor: compressors.Compressor,
    error_feedback: bool | float,
    mean_over: str,
    min_members: int,
) -> Flow:
    """Sending a fragment updates z, and x moves towards z when the fragment arrives.

    The update is z = z + outer(the mean of C(z - y^i + β e^i)).
    """
    state = step.state
    stepped = stacked.add(step.info.views, step.updates)
    n = len(step.info.workers)
    is_counted = (step.info.workers >= 0) & (state.membership.is_counted if state.membership else True)
    shares = shares_among(is_counted, jnp.ones(n))
    keys = stacked.worker_keys(step.keys.messages, jnp.arange(n, dtype=jnp.int32))

    def send(pieces: cuts.Pieces, z: PyTree, opt_state: PyTree, y: PyTree, e: PyTree) -> tuple[PyTree, ...]:
        d = stacked.subtract(stacked.broadcast(z, n), y)
        d = stacked.add(stacked.scale(float(error_feedback), e), d) if e else d
        messages = compressors.compress_rows(compressor, keys, d)
        counted = stacked.only_rows(is_counted, messages)
        delta = stacked.weighted_sum(shares, counted)
        if mean_over == "senders" and compressor.is_sparse:
            senders = stacked.weighted_sum(shares, [(rows != 0).astype(rows.dtype) for rows in counted])
            delta = [jnp.where(share > 0, mean / share, 0) for mean, share in zip(delta, senders, strict=True)]

        def outer(delta: PyTree) -> tuple[PyTree, PyTree]:
            update, new_state = _fragments.update(outer_optimizer, opt_state, z, delta, pieces=pieces, like=step.params)
            return stacked.add(z, update), new_state

        error = stacked.like(rounding_of_mean(shares, y), delta)
        new_e = stacked.where_rows(is_counted, stacked.subtract(d, messages), e) if e else e
        return *with_slack(outer, delta, error), new_e

    def wait(z: PyTree, opt_state: PyTree, y: PyTree, e: PyTree) -> tuple[PyTree, ...]:
        del y
        return *no_slack((z, opt_state)), e

    z, memories = state.outer_params, state.outer_memories
    slack = arrived = stacked.zeros(z, is_wide=False)
    opt_states, state_slacks = [], []
    for index, pieces in enumerate(cuts.pieces(z, fragments, num_fragments)):
        first = first_sending(index, period, num_fragments, first_exchange)
        is_sent, _ = ends_round(step.num_steps, period, first, state)
        has_arrived, _ = ends_round(step.num_steps, period, first and first + overlap, state)
        rows = (_fragments.take(tree, pieces, axis=1) for tree in (stepped, memories))
        operands = _fragments.take(z, pieces), state.outer_opt_states[index], *rows
        is_sent &= jnp.sum(is_counted) >= min_members
        (new_z, opt_state), (z_slack, state_slack), e = stacked.if_due(is_sent, partial(send, pieces), wait, *operands)

        z = _fragments.put(z, pieces, new_z)
        slack = _fragments.put(slack, pieces, z_slack)
        memories = _fragments.put(memories, pieces, e, axis=1)
        arrived = _fragments.put(arrived, pieces, [jnp.full_like(piece, has_arrived) for piece in new_z])
        opt_states.append(opt_state)
        state_slacks.append(state_slack)

    shift = jax.tree.map(
        jnp.multiply, arrived, stacked.scale(1 - merge, stacked.subtract(z, stacked.worker_mean(stepped)))
    )
    return Flow(
        params={"outer_params": z, "outer_memories": memories},
        schedule={"outer_opt_states": tuple(opt_states)},
        info={} if state.membership else {"shift": shift},  # x also shifts when workers leave or return
        slack={"outer_params": slack, "outer_opt_states": tuple(state_slacks), "shift": slack},
    )


@route("outer_params", "outer_opt_state", "group_params", "base_params", "group_opt_states")
def outer_steps(
    step: Step,
    *,
    group_optimizer: optax.GradientTransformation,
    outer_optimizer: optax.GradientTransformation,
    num_groups: int,
    period: int,
    global_period: int,
    first_exchange: int | None,
    first_group_exchange: int | None,
    merge: float,
) -> Flow:
    """Each group's z_q steps towards the mean of the group's workers.

    Less often, the outer parameters w step along the mean of s_q - z_q.
    """
    state = step.state
    stepped = stacked.add(step.info.views, step.updates)
    n = len(step.info.workers)
    is_due = is_exchange(step.num_steps, period, first_group_exchange)
    is_global = is_due & is_exchange(step.num_steps, period * global_period, first_exchange)
    error = rounding_of_mean(jnp.full(n, num_groups / n), stepped)  # at least that of each group

    def in_groups() -> tuple[PyTree, PyTree]:
        in_group = jnp.arange(n)[None] // (n // num_groups) == jnp.arange(num_groups)[:, None]
        deltas = stacked.subtract(
            state.group_params, stacked.pooled_sum(in_group * num_groups / n, stacked.pool(stepped))
        )

        def apply(deltas: PyTree) -> tuple[PyTree, PyTree]:
            moves, states = stacked.update_optimizers(
                group_optimizer, deltas, state.group_opt_states, state.group_params
            )
            return stacked.add(state.group_params, moves), states

        return with_slack(apply, deltas, stacked.like(stacked.broadcast(error, num_groups), deltas))

    unchanged = state.group_params, state.group_opt_states
    (z, group_states), (z_slack, group_slack) = stacked.if_due(is_due, in_groups, partial(no_slack, unchanged))

    def across_groups() -> tuple[PyTree, PyTree]:
        delta = stacked.worker_mean(stacked.subtract(state.base_params, z))
        outer = optimize(outer_optimizer, state.outer_opt_state, state.outer_params)
        return with_slack(outer, delta, stacked.like(stacked.add(error, stacked.worker_mean(z_slack)), delta))

    unchanged = state.outer_params, state.outer_opt_state
    (w, opt_state), (w_slack, state_slack) = stacked.if_due(is_global, across_groups, partial(no_slack, unchanged))

    merged = add_to_all(stacked.scale(merge, z), stacked.scale(1 - merge, w))
    z, bases = stacked.where(is_global, (merged, merged), (z, state.base_params))
    z_slack = add_to_all(z_slack, w_slack)
    shift = stacked.scale(is_due.astype(float), stacked.subtract(stacked.worker_mean(z), stacked.worker_mean(stepped)))
    of_groups = {"group_params": z_slack, "base_params": z_slack, "group_opt_states": group_slack}
    return Flow(
        params={"outer_params": w, "group_params": z, "base_params": bases},
        schedule={"outer_opt_state": opt_state, "group_opt_states": group_states},
        info={"shift": shift},
        slack={"outer_params": w_slack, "outer_opt_state": state_slack, "shift": stacked.worker_mean(z_slack)}
        | of_groups,
    )
