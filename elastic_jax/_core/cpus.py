"""Count this process's cores, without importing JAX."""

import math
import os

from elastic_jax._core import cgroups

LARGE_STEP_FLOPS = 5e9
"""Operations of a step, about a tenth of a second, from which each core gets a device.
Smaller steps gain little, and programs for several devices are compiled at each start."""


def num_cores() -> int:
    """Return how many cores this process may use, within its job's quota of processor time."""
    visible = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return math.ceil(min(visible, cgroups.processors()))


def num_useful_devices(num_workers: int) -> int:
    """Return the largest number of cores that share the workers evenly."""
    return max(number for number in range(1, num_cores() + 1) if num_workers % number == 0)
