"""Check that optimiser states change as the variant's arguments say.

A route cannot detect a fault in these states, because it takes the updates as given.
`invariants.optimizer_states` says which arguments and fields the check reads.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax

from elastic_jax import base, mixings, stacked
from elastic_jax._core import arrays, opt_states
from elastic_jax._core.tracing import replaced_oracle
from elastic_jax._engine import jaxprs
from elastic_jax.base import PyTree
from elastic_jax.routes._averaging import shares_among
from elastic_jax.routes._following import move_of
from elastic_jax.routes._timetable import ends_round, is_exchange
from proofs_check.live import rounding
from proofs_check.live.rounding import Step, StepComparison


def has_declared_states(step: Step) -> StepComparison:
    """Check the optimiser state of each active worker, or the one that all share.

    The state must take one step of the optimiser. A worker's state must then be kept,
    averaged, reset or copied as the variant declares.
    """
    info = step.info
    before, _, stepped = _step_optimizers(step)
    if _is_shared(step):
        actual = step.new_state.opt_states
        expected = stepped
    else:
        actual = stacked.take_rows(step.new_state.opt_states, _active_rows(step))
        expected = stacked.where_rows(info.workers >= 0, _states_at_end(step, stepped), actual)
    return rounding.same(
        actual,
        expected,
        before,
        stepped,
        num_terms=len(info.workers),
        params=step.params,
        step=step,
        workers=info.workers,
    )


def carries_states(step: Step, *, algorithm: base.Algorithm, field: str, argument: str) -> StepComparison:
    """Check that a step gives its optimiser the state in `field`, and stores the one that it gets back.

    The step is traced with a mock optimiser, so this holds for all steps, whatever the
    optimiser gets as its gradient. Nothing is compared if the step does not bind `argument`.
    """
    algorithm = step.algorithm or algorithm  # in a sweep, that of the point
    if argument not in getattr(algorithm.step, "keywords", {}):
        return rounding.holds(jnp.array(True))._replace(is_measured=jnp.array(False))
    state = step.state.whole_state
    init = base.hyper_parameters(algorithm)[argument].init

    def trace(mark: jax.Array, old: PyTree, key: jax.Array, state: PyTree, data: PyTree) -> PyTree:
        def update(grads: PyTree, opt_state: PyTree, *_: Any, **__: Any) -> tuple[PyTree, PyTree]:
            numbers = [leaf for leaf in jax.tree.leaves(opt_state) if not arrays.has_key_dtype(leaf)]
            read = sum(jnp.sum(leaf.astype(jnp.float32)) for leaf in numbers)
            marked = jax.tree.map(lambda leaf: lax.select(mark, leaf, leaf), opt_state)
            return jax.tree.map(lambda leaf: jnp.full_like(leaf, read), grads), marked

        mock = {argument: optax.GradientTransformationExtraArgs(init, update)}
        with replaced_oracle(lambda _keys, views, _data, workers: (jnp.ones(workers.shape, jnp.float32), views)):
            new_state = algorithm.step(key, state._replace(**{field: old}), data, **mock)[0]
        return getattr(new_state, field), new_state._replace(**{field: ()})

    old = getattr(state, field)
    program = jax.make_jaxpr(trace)(jnp.array(True), old, step.key, state, step.data)
    num_own = len(jax.tree.leaves(old))
    are_own = [index < num_own for index in range(len(program.out_avals))]
    is_stored = jaxprs.needed_arguments(program, are_own)[0]
    is_read = any(jaxprs.needed_arguments(program, [not is_own for is_own in are_own])[1 : 1 + num_own])
    return rounding.holds(jnp.array(is_stored and is_read))


def has_optimizer_updates(step: Step) -> StepComparison:
    """Check that each update is its worker's optimiser's, or that a shared one moves x."""
    _, updates, _ = _step_optimizers(step)
    if _is_shared(step):
        errors = stacked.subtract(move_of(step.info), updates)
        return rounding.with_note(rounding.close(step, errors, num_terms=step.num_terms), "shift")
    return rounding.close(step, rounding.only_used(step.info.workers, stacked.subtract(step.info.updates, updates)))


def _is_shared(step: Step) -> bool:
    """Return whether the field holds a single optimiser state, without a worker axis."""
    single = jax.eval_shape(step.optimizer.init, step.params)
    shapes = [[leaf.shape for leaf in jax.tree.leaves(states)] for states in (single, step.state.opt_states)]
    return shapes[0] == shapes[1]


def _active_rows(step: Step) -> jax.Array | None:
    """Return the rows of the active workers' states, int32[k], or None for all rows."""
    if len(step.info.workers) == stacked.num_rows(step.state.opt_states):
        return None
    participants: jax.Array = step.state.participants
    return participants if jax.tree.leaves(participants) else jnp.maximum(step.info.workers, 0)


def _step_optimizers(step: Step) -> tuple[PyTree, PyTree, PyTree]:
    """Return the states before the optimiser's step, its updates, and the new states."""
    info = step.info
    if _is_shared(step):
        before = step.state.opt_states
        grads, losses = rounding.only_used(info.workers, (info.grads, info.losses))
        update, state, *_ = stacked.update_one_optimizer(
            step.optimizer, grads, info.weights, before, step.params, losses
        )
        return before, update, state

    before = _states_at_start(step, stacked.take_rows(step.state.opt_states, _active_rows(step)))
    grads = info.grads
    if step.declared.get("proximal") is not None:
        server = stacked.broadcast(step.state.server_params, len(info.workers))
        grads = stacked.add(grads, stacked.scale(step.proximal, stacked.subtract(info.views, server)))
    return before, *stacked.update_optimizers(step.optimizer, grads, before, info.views, info.losses)


def _reset_states(step: Step, states: PyTree, rows: PyTree, num_steps: jax.Array) -> PyTree:
    """Return fresh states for the parameters `rows`, with schedules at `num_steps`."""
    states = opt_states.reset_optimizers(step.optimizer, states, rows, base.split_key(step.key).samples)
    return stacked.at_step(states, num_steps, step.optimizer, step.params)


def _states_at_start(step: Step, states: PyTree) -> PyTree:
    """Return the states with which the workers begin the step.

    They differ from `states` for workers that join a round or return from an absence.
    """
    t = step.num_steps
    if rule := step.declared.get("opt_states_at_joining"):
        is_reset = is_exchange(t - 1, step.period, step.declared.get("first_exchange")) & (rule == "reset")
        continued_states = stacked.at_step(states, t, step.optimizer, step.params)
        return stacked.where(is_reset, _reset_states(step, states, step.info.views, t), continued_states)
    if not step.state.membership:
        return states

    was_present = step.state.membership.is_present
    returning = _reset_states(step, states, step.info.views, t) if step.opt_states_at_return == "reset" else states
    if step.opt_states_at_return == "copied":
        stays = was_present & (step.info.workers >= 0)
        copies = stacked.broadcast(stacked.take_row(states, jnp.argmax(stays)), len(stays))
        returning = stacked.where(jnp.any(stays), opt_states.replace_states(states, copies), states)
        returning = opt_states.reseed_states(returning, base.split_key(step.key).samples)
    return stacked.where_rows(was_present, states, stacked.at_step(returning, t, step.optimizer, step.params))


def _states_at_end(step: Step, states: PyTree) -> PyTree:
    """Return the states after the averaging, if one is due."""
    rule = step.declared.get("opt_states_at_averaging", "kept")
    if rule == "kept":
        return states

    n = len(step.info.workers)
    is_due, _ = ends_round(step.num_steps, step.period, step.declared.get("first_exchange"), step.state)
    is_due = is_counted = jnp.broadcast_to(is_due, n)
    if step.state.membership:
        is_counted = step.state.membership.is_counted & (step.info.workers >= 0)
        is_due &= jnp.sum(is_counted) >= step.min_members
    elif step.declared.get("num_sampled"):
        is_due &= mixings.draw_sample(step.schedule_key, num_workers=n, num_sampled=step.num_sampled)
        is_counted = is_due

    if rule == "reset":
        fresh_states = _reset_states(step, states, step.new_state.local_params, step.num_steps + 1)
        return stacked.where_rows(is_due, fresh_states, states)
    shares = shares_among(is_counted, jnp.asarray(step.declared.get("worker_weights", (1.0,) * n)))

    def average(leaf: jax.Array) -> PyTree:
        if not arrays.has_float_dtype(leaf):
            return leaf
        return stacked.broadcast(stacked.weighted_sum(shares, stacked.only_rows(is_counted, leaf)), n)

    moments, put_back = opt_states.split_hyperparams(states, step.optimizer, step.params)
    return stacked.where_rows(is_due, put_back(jax.tree.map(average, moments)), states)
