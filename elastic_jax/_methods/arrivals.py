"""Helpers for servers at which each step is the arrival of one gradient.

The helpers decide which worker arrives, how x steps, and which workers read x again.
They read the fields `num_steps`, `params`, `opt_state` and `jobs` of a state. If views
are stale, they also read `snapshots` and `read_steps`.
"""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, links, schedules, stacked
from elastic_jax.base import Info, Params, PyTree
from elastic_jax.clocks import Clock


class Step(NamedTuple):
    """A step of x, split into the newly arrived gradient's contribution and the rest."""

    params: Params
    """[...], parameter units. The new x."""
    opt_state: PyTree
    """The new state of the optimiser."""
    update: PyTree
    """[...], parameter units. The new gradient's own update, -α g for plain SGD."""
    weight: Array
    """float[]. The weight of `update` in the step."""
    shift: PyTree = None
    """[...], parameter units. The move of x beyond `weight` times `update`.

    The field is None if there is no such move.
    """


class Arrival(NamedTuple):
    """The worker that finishes next."""

    worker: Array
    """int32[]. The worker i = argmin r, which has the least time remaining."""
    elapsed: Array
    """float32[]. Simulated seconds until the worker finishes."""
    staleness: Array | None
    """int32[1], steps. The age of the worker's view; None if the view is x_t."""

    @property
    def workers(self) -> Array:
        """int32[1]. The worker, with a leading axis."""
        return self.worker[None]

    def restart(self, key: Array, jobs: schedules.Jobs, clock: Clock, seconds: Any, is_begun: Any = None) -> Any:
        """Return the jobs after this worker has begun a new job.

        If `is_begun` bool[n] is given, all workers that it marks begin a job instead.
        Messages take `seconds`.
        """
        jobs = schedules.wait(jobs, self.elapsed)
        if is_begun is None:
            return schedules.begin_one(key, jobs, clock, self.worker, message_seconds=seconds)
        return schedules.begin(key, jobs, clock, is_begun, message_seconds=seconds)

    def read_again(self, key: Array, state: Any, clock: Clock, link: links.Link, is_begun: Any = None) -> Any:
        """End the step: the worker reads x_{t+1} from `state` and begins a gradient.

        If `is_begun` bool[n] is given, all workers that it marks do so instead.
        """
        num_steps = state.num_steps + 1
        if is_begun is None:
            snapshots, read_steps = stacked.put_row(
                (state.snapshots, state.read_steps), self.worker, (state.params, num_steps)
            )
        else:
            snapshots = stacked.fill_rows(state.snapshots, is_begun, state.params)
            read_steps = jnp.where(is_begun, num_steps, state.read_steps)
        jobs = self.restart(key, state.jobs, clock, links.round_trip_seconds(link, state.params), is_begun)
        return state._replace(num_steps=num_steps, snapshots=snapshots, read_steps=read_steps, jobs=jobs)

    def info(self, views: PyTree, losses: Array, grads: PyTree, taken: Step) -> Info:
        """Return the `Info` of the step, in which one full-size message is sent."""
        return base.info(
            workers=self.workers,
            views=views,
            losses=losses,
            grads=grads,
            updates=stacked.broadcast(taken.update, 1),
            weights=taken.weight[None],
            staleness=self.staleness,
            bits_sent=8 * stacked.num_bytes(taken.params),
            elapsed=self.elapsed,
            shift=taken.shift,
        )


def earliest(state: Any, *, is_late: bool = True) -> Arrival:
    """Return the next arrival; without `is_late`, all workers compute at x_t."""
    worker, elapsed = schedules.next_done(state.jobs)
    staleness = state.num_steps - stacked.take_rows(state.read_steps, worker[None]) if is_late else None
    return Arrival(worker, elapsed, staleness)


def take_step(
    optimizer: optax.GradientTransformation,
    state: Any,
    is_taken: Array,
    mean_grad: PyTree,
    *,
    grad: PyTree,
    weight: Array | float,
    loss: Array,
) -> Step:
    """Let the server's optimiser take a step along `mean_grad`, if `is_taken`.

    Args:
        optimizer: the server's optimiser.
        state: the state before the step.
        is_taken: bool[]. If False, x and the optimiser's state do not change.
        mean_grad: [...], gradient units. The gradient of the step.
        grad: [...], gradient units. The gradient that has just arrived.
        weight: float[]. The weight of `grad` in `mean_grad`.
        loss: float[]. The loss that is passed to the optimiser.
    """
    apply_optimizer = partial(
        stacked.update_optimizer, optimizer, opt_state=state.opt_state, params=state.params, loss=loss
    )
    update, opt_state = apply_optimizer(stacked.like(mean_grad, grad))
    single_update, _ = apply_optimizer(grad)
    weight = jnp.where(is_taken, weight, 0.0)
    shift = stacked.subtract(update, stacked.scale(weight, single_update))

    stepped = stacked.add(state.params, update), opt_state, shift
    unchanged = state.params, state.opt_state, stacked.zeros(shift, is_wide=False)
    params, opt_state, shift = stacked.where(is_taken, stepped, unchanged)
    return Step(params, opt_state, single_update, weight, shift)
