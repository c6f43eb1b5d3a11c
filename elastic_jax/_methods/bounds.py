"""Bounds on E‖x - v‖² for views v in which some updates of x are missing.

Each update is -α g with E‖g‖² ≤ M², so m missing updates are at most α m M long: B = m M.
"""

from __future__ import annotations

from elastic_jax.base import Constants, StepSize


def of_missing_updates(missing: float | None, step_size: StepSize | None, constants: Constants) -> float | None:
    """Return (α m M)², parameter units squared; None if one of these is unknown.

    Args:
        missing: m >= 0, the largest number of updates missing in a view; None if unlimited.
        step_size: α; a schedule or None counts as unknown.
        constants: of the problem, with M².
    """
    return of_staleness(None if missing is None else missing**2, step_size, constants)


def of_staleness(second_moment: float | None, step_size: StepSize | None, constants: Constants) -> float | None:
    """Return α² E[τ²] M², parameter units squared; None if one of these is unknown.

    Args:
        second_moment: E[τ²] >= 0, τ being the number of updates missing in a view; None if unlimited.
        step_size: as in `of_missing_updates`.
        constants: as in `of_missing_updates`.
    """
    if second_moment == 0:
        return 0.0
    if second_moment is None or not isinstance(step_size, float) or constants.grad_second_moment is None:
        return None
    return step_size**2 * second_moment * constants.grad_second_moment
