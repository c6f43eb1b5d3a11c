"""Planted bugs in gradient tables: each function returns the given algorithm with one mistake.

All of them assume plain SGD at the server, and parameters that are one array.
"""

from typing import Any

import jax.numpy as jnp

from proofs_check.planted import Taken, bug


@bug
def not_replaced(step: Taken) -> Any:
    """Do not write the new gradient into the table."""
    return step.ending_with(tables=step.state.tables)


@bug
def wrong_machine(step: Taken) -> Any:
    """Compute the message from the table entry of a neighbouring machine instead of the machine's own entry.

    The new gradient is still written to the correct entry.
    """
    return step.misreading("tables", jnp.roll(step.state.tables, 1, axis=0))


@bug
def mean_grows_by(step: Taken, *, factor: float) -> Any:
    """Add `factor` times the correct increment h/(n q) to the table mean ū, where h is the message."""
    old = step.state.mean_grad
    new = step.new_state.mean_grad
    return step.ending_with(mean_grad=old + factor * (new - old))


@bug
def mean_first(step: Taken) -> Any:
    """Update ū before x moves, so that the step contains h/(n q) once more."""
    return step.misreading("mean_grad", step.new_state.mean_grad)


@bug
def averaged_message(step: Taken, *, number: int) -> Any:
    """Move x by -α (h/`number` + ū). With `number` = n q this is SAG, whose gradient estimate is biased."""
    state = step.state
    new_state = step.new_state
    info = step.info
    # the correct step moved x by -α (h + ū), with h the message
    message = (new_state.mean_grad - state.mean_grad) * (state.tables.shape[0] * state.tables.shape[1])
    scale = info.updates[0] / info.grads[0]  # -α
    params = new_state.params - scale * message * (1 - 1 / number)
    return new_state._replace(params=params, snapshots=new_state.snapshots.at[info.workers[0]].set(params))
