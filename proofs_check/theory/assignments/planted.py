"""Planted bugs in servers that assign jobs: each function returns the given algorithm with one mistake."""

from functools import partial
from typing import Any, NamedTuple

import jax.numpy as jnp
from jax import Array

from elastic_jax import schedules, stacked
from elastic_jax.base import Algorithm
from elastic_jax.schedules import Round, Schedule
from proofs_check import cases
from proofs_check.planted import (
    Taken,
    bug,
    uphill as uphill,
)

PAUSE = 64.0
"""Length of the pause in `not_restarted`, in seconds."""


@bug
def not_divided(step: Taken) -> Any:
    """Apply the sum of the b gradients instead of their mean, while `Info` still reports weights of 1/b."""
    weights = step.info.weights.shape[0] * step.info.weights
    return step.ending_with(params=stacked.add(step.state.params, stacked.weighted_sum(weights, step.info.updates)))


def one_job_more(algorithm: Algorithm) -> Algorithm:
    """Keep n + 1 jobs in flight instead of n."""
    return as_rule(algorithm, rule="random", num_jobs=algorithm.num_workers + 1)


def as_rule(algorithm: Algorithm, *, rule: str, **given: int) -> Algorithm:
    """Assign jobs by `rule` instead of the declared rule. `given` overrides arguments of the schedule."""
    schedule = cases.declared(algorithm)["schedule"]
    arguments = {name: schedule.init.keywords[name] for name in ("num_jobs", "clock")}
    make_schedule = getattr(schedules, rule)
    return _replace_schedule(
        algorithm, make_schedule(algorithm.num_workers, num_awaited=schedule.num_awaited, **{**arguments, **given})
    )


def wrong_data(algorithm: Algorithm) -> Algorithm:
    """Compute each new job on the data of the worker that has just finished, instead of the assigned worker's data."""
    schedule: Schedule = cases.declared(algorithm)["schedule"]

    def init(key: Array, seconds: float) -> _StateWithSources:
        state = schedule.init(key, seconds)
        return _StateWithSources(state, state.workers)

    def next_round(key: Array, state: _StateWithSources, t: Array, seconds: float) -> tuple[_StateWithSources, Round]:
        new_state, this_round = schedule.next_round(key, state.right, t, seconds)
        sources = state.sources.at[this_round.slots].set(state.workers[this_round.slots])
        return _StateWithSources(new_state, sources), this_round._replace(workers=state.sources[this_round.slots])

    return _replace_schedule(algorithm, schedule._replace(init=init, next_round=next_round))


def not_restarted(algorithm: Algorithm) -> Algorithm:
    """Delay a worker's queued jobs by `PAUSE` whenever it finishes a job and is not assigned a new one at once."""
    schedule: Schedule = cases.declared(algorithm)["schedule"]

    def next_round(key: Array, state: Any, t: Array, seconds: float) -> tuple[Any, Round]:
        new_state, this_round = schedule.next_round(key, state, t, seconds)
        is_new = jnp.zeros(state.workers.shape, bool).at[this_round.slots].set(True)
        is_idle = jnp.zeros(state.numbers.shape, bool).at[this_round.workers].set(True)
        is_idle = is_idle.at[jnp.where(is_new, new_state.workers, state.numbers.shape[0])].set(False, mode="drop")
        pauses = jnp.where(~is_new & is_idle[new_state.workers], PAUSE, 0.0).astype(jnp.float32)
        return new_state._replace(remaining_times=new_state.remaining_times + pauses), this_round

    return _replace_schedule(algorithm, schedule._replace(next_round=next_round))


def _replace_schedule(algorithm: Algorithm, schedule: Schedule) -> Algorithm:
    return algorithm._replace(
        init=partial(algorithm.init, schedule=schedule), step=partial(algorithm.step, schedule=schedule)
    )


class _StateWithSources(NamedTuple):
    """The state of a schedule, and the worker whose data each job uses."""

    right: schedules.Assigned
    sources: Array
    """int32[c]. The worker whose data the job in each slot uses."""

    def __getattr__(self, name: str) -> Any:
        """Return a field of the schedule's state."""
        return getattr(self.right, name)
