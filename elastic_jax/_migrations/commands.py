"""Features that stored runs of `train` and `sweep` began without, and continue without."""

from collections.abc import Mapping
from typing import Any

NEWER_METRICS = ("total_gradients", "consistency_distance_sq_between", "weighted_objective")
"""Default metrics that earlier versions did not have."""
METRICS_SEE_VARIANT = "metrics_see_variant"
"""Key in the record of a sweep's program that says that its metrics see the variant.

The metrics then know the variant's arguments and its communication. A stored program
without this key continues without that knowledge, because the shapes of its checkpoints
depend on it. Its number of steps did not count a step's calls of the oracle either.
"""


def sees_variant(run: Mapping[str, Any] | None) -> bool:
    """Return whether a sweep's program has `METRICS_SEE_VARIANT`; None is a new one."""
    return run is None or METRICS_SEE_VARIANT in (run.get("config") or {})


def has_equal_weights(run: Mapping[str, Any] | None) -> bool:
    """Return whether a run of a federated method weights its clients equally."""
    return run is not None and len(set(run.get("arguments", {}).get("worker_weights", ()))) == 1
