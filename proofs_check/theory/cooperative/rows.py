"""Starting points in which the workers' parameters differ, and PRNG keys for runs from these points."""

import numpy as np
from jax import Array

from proofs_check import trajectory

NUM_COORDINATES = 3


def far_apart(num_rows: int) -> np.ndarray:
    """Return independent standard normal rows plus a common offset of 2: float64[r, 3]."""
    return 2.0 + np.random.default_rng(0).standard_normal((num_rows, NUM_COORDINATES))


def keys(*, num_runs: int, num_steps: int) -> Array:
    """Return the pair of keys for each step, key[S, T, 2], with a separate schedule for each run."""
    key = trajectory.run_key(1, is_exact=False)
    return trajectory.keys_of_runs(key, num_runs, num_steps, has_own_schedules=True)[:, :-1]
