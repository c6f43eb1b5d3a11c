"""Where a measured curve reaches a value, and how well its measurements determine that place."""

import numpy as np

ROUGH = 0.2
"""Distance of two measurements, as a fraction of the steps so far, above which a number between them is rough."""


def first_crossing(goal: float, positions: np.ndarray, values: np.ndarray, *, rises: bool = False) -> float:
    """Return where a curve first reaches `goal`: [m], [m] -> []; inf if it never does.

    Values that are not finite are left out. Between two measurements, the logarithm of a positive curve that falls is
    interpolated, since losses fall by a factor rather than by a difference.
    """
    positions, values = drop_non_finite(positions, values)
    if rises:
        goal = -goal
        values = -values
    elif goal > 0 and np.all(values > 0):
        goal = np.log(goal)
        values = np.log(values)
    below = np.flatnonzero(values <= goal)
    if not below.size:
        return np.inf
    bracket = slice(max(0, below[0] - 1), below[0] + 1)  # the curve falls here, and `interp` needs ascending positions
    return float(np.interp(goal, values[bracket][::-1], positions[bracket][::-1]))


def rough_bracket(
    goal: float, steps: np.ndarray, values: np.ndarray, *, rises: bool = False
) -> tuple[float, float] | None:
    """Return the steps between which a curve first reaches `goal`, if they are far apart: [m], [m] -> [2] or None.

    A curve that is beyond the goal at its first measurement has reached it between step 0 and that one. A measurement
    that equals the goal is the crossing if the curve passes through it. If it is the best one, the curve may have been
    at this level long before.
    """
    steps, excess = drop_non_finite(steps, goal - values if rises else values - goal)
    reached = np.flatnonzero(excess <= 0)
    if not reached.size:
        return None
    index = reached[0]
    if excess[index] == 0 and (index == 0 or np.any(excess[index + 1 : index + 2] < 0)):
        return None
    before = steps[index - 1].item() if index else 0
    after = steps[index].item()
    return (before, after) if are_far_apart(before, after) else None


def are_far_apart(before: float, after: float) -> bool:
    """Return whether so many steps lie between two measurements that an interpolation is rough: see `ROUGH`."""
    return after - before > max(1, ROUGH * after)


def drop_non_finite(positions: np.ndarray, values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Leave out the measurements that are not finite: [m], [m] -> [k], [k]."""
    is_finite = np.isfinite(values)
    return positions[is_finite], values[is_finite]


def divergence_step(steps: np.ndarray, values: np.ndarray) -> float | None:
    """Return the step from which on no measurement is finite: [m], [m] -> []; None if the last one is."""
    index = 1 + np.flatnonzero(np.isfinite(values)).max(initial=-1)
    return steps[index].item() if index < len(steps) else None


def interpolation_warning(what: str, between: tuple[float, float], remedy: str) -> str:
    """Return the warning for a rough number, to follow a name; `what` is e.g. "reached loss 0.5"."""
    return (
        f"{what} between its measurements at steps {between[0]:.0f} and {between[1]:.0f}, so ≈ marks an interpolated "
        f"number; {remedy}"
    )
