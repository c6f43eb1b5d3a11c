"""Starting points with different rows, and keys for runs from them."""

import numpy as np
from jax import Array

from elastic_jax._core.platforms import float64_on_cpu
from proofs_check import trajectory

NUM_COORDINATES = 3


def far_apart(num_rows: int) -> np.ndarray:
    """Return independent standard normal rows plus a common offset of 2: float64[r, 3]."""
    return 2.0 + np.random.default_rng(0).standard_normal((num_rows, NUM_COORDINATES))


def keys(*, num_runs: int, num_steps: int) -> Array:
    """Return the pair of keys for each step, key[S, T, 2], with a separate schedule for each run."""
    with float64_on_cpu():
        both = trajectory.run_key(1, is_exact=False)
        schedules, samples = (trajectory.split_key(key, number=num_runs) for key in both)
        return trajectory.step_keys(schedules, samples, num_steps=num_steps)[:, :-1]
