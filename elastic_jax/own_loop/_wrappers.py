"""Find out whether a wrapper of optax calls `update` under a condition.

optax does not tell a transformation what surrounds it, so this module reads the call
stack. If it misses a wrapper, JAX refuses updates in half precision, and a warning about
several devices is not given. No result changes.
"""

import inspect
from typing import NamedTuple

DIVERGING_DEVICES = (
    "a wrapper around tx, such as `optax.apply_if_finite`, skips steps by each device's own gradient. With axis_name, "
    "the other devices would then wait for that one until XLA aborts the process. Move it into `optimizer=`"
)


class Wrappers(NamedTuple):
    """The effects of the wrappers around a call of `update`."""

    need_dtypes_of_grads: bool
    """Their other branch returns zeros like the gradients, and the updates must match."""
    skip_by_gradient: bool


def around_caller() -> Wrappers:
    """Return what the wrappers on the call stack do."""
    has_condition = skip_by_gradient = False
    frame = inspect.currentframe()
    while frame is not None:
        if str(frame.f_globals.get("__name__")).startswith("optax."):
            name = frame.f_code.co_qualname
            has_condition |= name.startswith(("apply_if_finite.", "conditionally_"))
            skip_by_gradient |= name.startswith("apply_if_finite.")
            skip_by_gradient |= name == "MultiSteps.update" and bool(frame.f_locals.get("skip_state"))
        frame = frame.f_back
    return Wrappers(has_condition, skip_by_gradient)
