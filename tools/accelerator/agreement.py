"""Training on the accelerator, compared with the same training on the CPU of the same machine.

The relative distance of a run x from a reference y is ‖x_T - y_T‖ / ‖y_T - y_0‖: their difference relative to how far
the reference has moved. Runs are short, since training amplifies every difference.

Variants train on quadratics in float32, without matrix products; their limit is `VARIANT_LIMIT`. The reference of a
model is the CPU's run in float32, and the limits are

    float32, products in full precision     `MODEL_LIMIT`
    float32 as JAX rounds products          `BFLOAT16_FACTOR` times the distance of the CPU's own run in bfloat16, since
                                            GPUs round factors to TF32, which is finer, and TPUs to bfloat16
    bfloat16                                the same
"""

from collections.abc import Iterator

import numpy as np

from tools.accelerator import sides
from tools.accelerator.cases import BFLOAT16, DEFAULT, EXACT, VARIANTS, Trajectory, model_case
from tools.accelerator.findings import Finding, attempt

ON_CPU = {"JAX_PLATFORMS": "cpu"}
VARIANT_LIMIT = 1e-5
"""Two ways of compiling the same program for a CPU give distances up to 3e-7."""
MODEL_LIMIT = 1e-4
"""The same two ways give up to 2e-6, and layers in bfloat16 at least 4e-3."""
BFLOAT16_FACTOR = 2.0


def variants(size: str) -> Iterator[Finding]:
    """Compare each variant, and then the schedules of all of them."""
    from elastic_jax.benchmarks import relaxed  # here, since it takes seconds and models do not need it

    num_different = 0
    with sides.computing(size, VARIANTS, {}) as on_device, sides.computing(size, VARIANTS, ON_CPU) as on_cpu:
        for case in VARIANTS:

            def compare(case: str) -> Finding:
                nonlocal num_different
                run = on_device(case)
                reference = on_cpu(case)
                num_different += schedule_differences(run, reference)
                return compare_trajectories(f"{relaxed.CASES[case][0]} ({case})", run, reference, VARIANT_LIMIT)

            yield attempt(case, compare)
    yield Finding("active workers and staleness, all variants", num_different, "entries differ", 0)


def model(size: str, name: str) -> Iterator[Finding]:
    """Compare a model in each precision.

    Args:
        size: "small" or "full".
        name: as `cases.model_case` takes it.
    """
    precisions = (EXACT, BFLOAT16) if size == "small" else (EXACT, BFLOAT16, DEFAULT)  # a CPU rounds no factors
    cases = {precision: model_case(name, precision) for precision in precisions}
    references = [cases[EXACT], cases[BFLOAT16]]
    with (
        sides.computing(size, list(cases.values()), {}) as on_device,
        sides.computing(size, references, ON_CPU) as on_cpu,
    ):
        for precision, case in cases.items():

            def compare(case: str, precision: str) -> Finding:
                reference = on_cpu(cases[EXACT])
                limit = MODEL_LIMIT
                if precision != EXACT:
                    limit = BFLOAT16_FACTOR * distance(on_cpu(cases[BFLOAT16]), reference)
                return compare_trajectories(case, on_device(case), reference, limit)

            yield attempt(case, compare, precision)


def compare_trajectories(case: str, run: Trajectory, reference: Trajectory, limit: float) -> Finding:
    """Return the distance after the last step, with that after the first in the note."""
    first = distance(run, reference, 1)
    last = distance(run, reference)
    note = f"{first:.1e} after step 1; {len(reference.params) - 1} steps"
    return Finding(case, last, "relative", limit, note, details={"after_first_step": first})


def distance(run: Trajectory, reference: Trajectory, step: int = -1) -> float:
    """‖x_t - y_t‖ / ‖y_t - y_0‖ after a step t, by default the last one."""
    difference = np.linalg.norm(run.params[step] - reference.params[step])
    return float(difference / np.linalg.norm(reference.params[step] - reference.params[0]))


def schedule_differences(run: Trajectory, reference: Trajectory) -> int:
    """Count the entries of `workers` and `staleness` that are not the same."""
    return int(np.sum(run.workers != reference.workers) + np.sum(run.staleness != reference.staleness))
