"""Find where a measured curve reaches a value, and how precisely that is known.

Between two measurements, the logarithm of a positive metric that falls is interpolated,
and otherwise the metric itself. Measurements that are not finite are left out.

A number is rough if the two measurements are more than 20 % of the steps so far apart,
and more than one step. A value at a given cost is not rough if they differ by less than
1 %. A noisy metric can also reach a value and leave it again between two measurements;
nothing shows that.
"""

import numpy as np

ROUGH = 0.2
"""Gap between two measurements above which an interpolated number is rough.

The gap is measured as a fraction of the steps so far.
"""


def first_crossing(goal: float, positions: np.ndarray, values: np.ndarray, *, rises: bool = False) -> float:
    """Return where a curve first reaches `goal`: [m], [m] -> []; inf if it never does.

    Non-finite values are left out. If the curve is positive and falls, its logarithm is
    interpolated between two measurements, since losses fall by a factor rather than by
    a difference.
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
    """Return the two steps between which a curve first reaches `goal`, if far apart.

    `steps` and `values` are [m]. The result is None if the two steps are close.

    A curve that is beyond the goal at its first measurement has reached the goal
    between step 0 and that measurement.

    A measurement that equals the goal is the exact crossing if the curve passes through
    it. If that measurement is the curve's best, the curve may have been at this level
    long before.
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
    """Return whether interpolating between two steps is rough, see `ROUGH`."""
    return after - before > max(1, ROUGH * after)


def drop_non_finite(positions: np.ndarray, values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Leave out the measurements that are not finite: [m], [m] -> [k], [k]."""
    is_finite = np.isfinite(values)
    return positions[is_finite], values[is_finite]


def divergence_step(steps: np.ndarray, values: np.ndarray) -> float | None:
    """Return the step from which on no measurement is finite: [m], [m] -> [].

    The result is None if the last measurement is finite.
    """
    index = 1 + np.flatnonzero(np.isfinite(values)).max(initial=-1)
    return steps[index].item() if index < len(steps) else None


def interpolation_warning(what: str, between: tuple[float, float], remedy: str) -> str:
    """Return the warning for a rough number, worded to follow a name.

    `what` is a phrase such as "reached loss 0.5".
    """
    return (
        f"{what} between its measurements at steps {between[0]:.0f} and {between[1]:.0f}, so ≈ marks an interpolated "
        f"number; {remedy}"
    )
