"""Check a run that was recorded with any framework against the theory, from arrays of x_t, views, updates and memories.

run = recorded.load("run.npz")
steps = recorded.Steps(run)
recorded.outcomes(steps)        # all statements that these arrays can test, in the format of `elastic-jax prove`
recorded.measure(steps)         # B, the distance of views from x_t divided by α, and its growth
noise = recorded.measure_noise(steps)   # σ² and ζ², estimated from `grads`, or why that is impossible
recorded.bounds(steps, noise)           # what the convergence theorems say about the run
"""

from proofs_check.recorded.bounds import (
    Bound as Bound,
    bounds as bounds,
)
from proofs_check.recorded.checks import outcomes as outcomes
from proofs_check.recorded.constant import measure as measure
from proofs_check.recorded.files import (
    RecordedArrays as RecordedArrays,
    load as load,
    of_arrays as of_arrays,
)
from proofs_check.recorded.noise import (
    Noise as Noise,
    measure_noise as measure_noise,
)
from proofs_check.recorded.steps import Steps as Steps
