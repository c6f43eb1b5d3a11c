"""The largest stable step size is that of the theory where there is one, and undefined for random schedules."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import numpy as np
import optax
import pytest

from elastic_jax import clocks, compressors, delays, stability
from elastic_jax.algorithms import (
    clipped_local_sgd,
    decentlam_sgd,
    delayed_sgd,
    ia2_sgd,
    local_sgd,
    malenia_sgd,
    parameter_server_sgd,
    pipeline_sgd,
    ringleader_sgd,
    synchronous_sgd,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("build", "expected"),
    [
        (synchronous_sgd.build, 2),
        (partial(local_sgd.build, period=8), 2),
        (partial(delayed_sgd.build, delays=delays.constant(1)), 1),
        (partial(delayed_sgd.build, delays=delays.constant(8)), 2 * math.sin(math.pi / 34)),
        # each of 8 workers that take turns computes at the parameters of 7 steps ago
        (partial(parameter_server_sgd.build, clock=clocks.constant(1.0)), 2 * math.sin(math.pi / 30)),
        (partial(decentlam_sgd.build, momentum=0.5), 3),  # that of heavy ball, 2 (1 + β)
    ],
)
def test_the_limit_is_that_of_the_theory(build: Any, expected: float) -> None:
    """The search gives four digits."""
    assert stability.largest_step_size(build) == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize(("momentum", "prediction"), [(0.0, 1.0), (0.95, 0.0), (0.95, 1.0)])
def test_weight_prediction_needs_momentum(momentum: float, prediction: float) -> None:
    """The limit is where a root of the recurrence reaches the unit circle. At τ = 2 it is 0.37, 0.51 and 1.78."""
    delay = 2

    def build(oracle: Any, *, num_workers: int, step_size: float) -> Any:
        optimizer = optax.sgd((1 - momentum) * step_size, momentum=momentum)
        given = {"optimizer": optimizer, "leaf_delays": delay, "prediction": prediction}
        return pipeline_sgd.build(oracle, num_workers=num_workers, **given)

    def largest_root(step_size: float) -> float:
        """x_{t+1} - x_t = -α m_t, m_t = β m_{t-1} + (1 - β) ((1 + p τ) x_{t-τ} - p τ x_{t-τ-1})."""
        moving = np.polymul([1, -1 - momentum, momentum], [1] + [0] * delay)
        ahead = prediction * delay
        return np.abs(np.roots(np.polyadd(moving, step_size * (1 - momentum) * np.array([1 + ahead, -ahead])))).max()

    limit = stability.largest_step_size(build, num_workers=1)
    assert largest_root(0.999 * limit) < 1 < largest_root(1.001 * limit)


def test_workers_can_have_different_curvatures() -> None:
    """Synchronous SGD only sees their mean. IA²SGD uses the last gradient of a slow worker again and again."""
    curvatures, clock = (0.1, 0.1, 1.0), clocks.recorded([[1.0], [1.3], [100.0]])

    def limit(build: Any, **given: Any) -> float:
        return stability.largest_step_size(partial(build, **given), num_workers=3, curvatures=curvatures)

    assert limit(synchronous_sgd.build) == pytest.approx(5, rel=1e-4)
    assert limit(malenia_sgd.build, clock=clock) == pytest.approx(5, rel=1e-2)
    assert limit(ringleader_sgd.build, clock=clock) == pytest.approx(1 / 0.7, rel=1e-2)
    assert limit(ia2_sgd.build, clock=clock) < 0.02
    with pytest.raises(ValueError, match=r"^curvatures = \(1\.0,\);.* 2 "):
        stability.largest_step_size(synchronous_sgd.build, num_workers=2, curvatures=(1.0,))


@pytest.mark.parametrize(
    ("build", "reason"),
    [
        (partial(delayed_sgd.build, delays=delays.uniform(4)), "the schedule is random"),
        (partial(synchronous_sgd.build, compressor=compressors.qsgd(2)), "messages are compressed"),
        (clipped_local_sgd.build, "updates are clipped"),
    ],
)
def test_a_limit_that_is_not_defined_has_a_reason(build: Any, reason: str) -> None:
    """With another schedule there would be another limit, and a single number cannot be compressed."""
    with pytest.raises(ValueError, match=f"defined: {reason}"):
        stability.largest_step_size(build)
