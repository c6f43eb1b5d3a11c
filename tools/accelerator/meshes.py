"""Workers on several devices each: the memory of a device, and the distance from the same run on one device.

The mesh has the largest power of two of the devices, in two groups if there are at least four. A CPU is split into
virtual devices, which tests only this program.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import jax
import numpy as np
import optax
from jax.sharding import Mesh

from elastic_jax import algorithms, base, devices, run
from elastic_jax.problems import language_model
from tools.accelerator import agreement, memory, trajectories
from tools.accelerator.findings import Finding, attempt

NUM_VIRTUAL = 4
NUM_WORKERS = 2
NUM_STEPS = 4
BATCH_SIZE = 16
COMPARED: Mapping[str, Mapping[str, Any]] = {
    "outer_optimizer_sgd": {"period": 2},
    "parameter_server_sgd": {},  # one active worker, whose gradient all devices compute together
}
"""{variant: arguments of its `build`}."""
MODELS = {"small": {"width": 64}, "full": language_model.SIZES["small"]}
LARGE_MODELS = {"small": MODELS["small"], "full": language_model.SIZES["large"]}
"""Models whose memory is measured; it must be much more than what the compiler takes to try its kernels."""
PEAK_LIMIT = 1.5
"""Beside the loop, a device holds its part of the starting point and of the result."""


def two_axes(size: str) -> Iterator[Finding]:
    """Measure the memory first, since the peak of a process cannot be reset; then compare the variants."""
    if size == "small":
        devices.request_cpu_devices(NUM_VIRTUAL)
    num_devices = 2 ** (jax.device_count().bit_length() - 1)
    if num_devices == 1:
        yield Finding("a worker on several devices", note="not measured: there is only one device")
        return
    per_worker = max(2, num_devices // NUM_WORKERS)
    mesh = devices.make_mesh(num_devices, devices_per_worker=per_worker)
    where = f"{num_devices} devices, {per_worker} a worker"

    yield attempt(f"memory of a device, {where}", measure_device_memory, mesh, size)
    for variant in COMPARED:
        yield attempt(f"{variant}, {where}", compare_with_one_device, variant, mesh, size)


def measure_device_memory(case: str, mesh: Mesh, size: str) -> Finding:
    """Compare the peak of the fullest device with `run.footprint`; if devices do not count it, compare the state."""
    model = {**LARGE_MODELS[size], "is_scanned": True}
    problem, algorithm = _build_training("outer_optimizer_sgd", model, mesh, period=2, optimizer=optax.adamw(1e-4))
    params = problem.init(jax.random.key(0))
    expected = run.footprint(algorithm, params, problem.data, mesh=mesh)
    state = _train(algorithm, problem, params, mesh).state
    peak = peak_bytes(mesh)
    if peak is None:
        measured = sum(max(part.data.nbytes for part in leaf.addressable_shards) for leaf in jax.tree.leaves(state))
        planned = expected.state
        limit = memory.LIMIT
        remark = "; these devices do not count their memory, so only the state is compared"
    else:
        measured = peak
        planned = expected.memory
        limit = PEAK_LIMIT
        remark = ""
    note = f"{measured / 1e6:.2f} MB; the footprint is {planned / 1e6:.2f} MB{remark}"
    details = {"measured_bytes": measured, "footprint": expected._asdict()}
    return Finding(case, measured / planned, "of the footprint", limit, note, details=details)


def peak_bytes(mesh: Mesh) -> int | None:
    """Return the most bytes that a device has had in use; None if they are not counted, as on a CPU."""
    return max((device.memory_stats() or {}).get("peak_bytes_in_use", 0) for device in mesh.local_devices) or None


def compare_with_one_device(case: str, variant: str, mesh: Mesh, size: str) -> Finding:
    """Return the relative distance of a run on the mesh from that on one device, with products in full precision."""
    final_params = []
    with jax.default_matmul_precision("highest"):
        for run_mesh in (mesh, None):
            problem, algorithm = _build_training(variant, MODELS[size], run_mesh, step_size=0.05, **COMPARED[variant])
            start = problem.init(jax.random.key(0))
            final_params.append(_train(algorithm, problem, start, run_mesh).params)
    on_mesh, on_one = final_params
    note = f"from one device, after {NUM_STEPS} steps"
    return Finding(case, distance(on_mesh, on_one, start), "relative", agreement.MODEL_LIMIT, note)


def _build_training(
    variant: str, model: Mapping[str, Any], mesh: Mesh | None, **options: Any
) -> tuple[base.Problem, base.Algorithm]:
    problem = language_model.build(num_workers=NUM_WORKERS, batch_size=BATCH_SIZE, mesh=mesh, **model)
    return problem, algorithms.variant(variant).build(problem.oracle, num_workers=NUM_WORKERS, **options)


def _train(algorithm: base.Algorithm, problem: base.Problem, params: base.Params, mesh: Mesh | None) -> run.Result:
    return run.run(
        algorithm,
        params,
        problem.data,
        key=jax.random.key(1),
        mesh=mesh,
        num_steps=NUM_STEPS,
        check="every_step",
        progress=False,
    )


def distance(params: base.Params, reference: base.Params, start: base.Params) -> float:
    """Return ‖params - reference‖ / ‖reference - start‖, wherever the arrays are."""
    params, reference, start = map(trajectories.flatten, devices.gather((params, reference, start)))
    return float(np.linalg.norm(params - reference) / np.linalg.norm(reference - start))
