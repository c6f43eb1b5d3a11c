"""Bounds on E‖x - v‖² for views v that miss some updates of x.

Each update is -α g with E‖g‖² ≤ M². So m missing updates have length at most α m M,
which gives B = m M.
"""

from __future__ import annotations

from elastic_jax.base import Constants, StepSize


def of_missing_updates(missing: float | None, step_size: StepSize | None, constants: Constants) -> float | None:
    """Return (α m M)², in parameter units squared; None if a factor is unknown.

    Args:
        missing: the largest number m >= 0 of updates that a view misses, or None if
            there is no limit.
        step_size: the step size α. A schedule or None counts as unknown.
        constants: the problem's constants, which include M².
    """
    return of_staleness(None if missing is None else missing**2, step_size, constants)


def of_staleness(second_moment: float | None, step_size: StepSize | None, constants: Constants) -> float | None:
    """Return α² E[τ²] M², in parameter units squared; None if a factor is unknown.

    Args:
        second_moment: E[τ²] >= 0, where τ is the number of updates that a view misses.
            None if there is no limit.
        step_size: the step size α, as in `of_missing_updates`.
        constants: the problem's constants, as in `of_missing_updates`.
    """
    if second_moment == 0:
        return 0.0
    if second_moment is None or not isinstance(step_size, float) or constants.grad_second_moment is None:
        return None
    return step_size**2 * second_moment * constants.grad_second_moment
