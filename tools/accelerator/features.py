"""What users try first: the checks of `--prove`, resuming, and `as_optax` under `pmap`.

The checks follow a small MLP in the device's default precision, as they do for users,
since its rounding could raise a false alarm.
"""

import tempfile
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from typing import Any
from unittest import mock

import jax
import numpy as np
import optax

from elastic_jax import algorithms, as_optax, compressors, devices, run
from elastic_jax.problems import mlp
from proofs_check import live
from tools.accelerator import agreement, meshes
from tools.accelerator.findings import Finding, attempt

PROVED: dict[str, Any] = {
    # first, since a compiler may round its step and its check to different levels
    "quantised swarm": partial(algorithms.swarm_sgd.build, quantizer=compressors.lattice(256)),
    "asynchronous": algorithms.parameter_server_sgd.build,
    "local": algorithms.local_sgd.build,
    "gossip": algorithms.gossip_sgd.build,
    "top-k": partial(algorithms.synchronous_sgd.build, compressor=compressors.top_k(0.01), error_feedback=True),
    "quantised": partial(algorithms.synchronous_sgd.build, compressor=compressors.qsgd(16)),
}
"""{family: its `build`}."""
NUM_WORKERS = 4
NUM_STEPS = 60


def check_features() -> Iterator[Finding]:
    """Try each feature; the checks take longest, and come last."""
    devices.request_cpu_devices(NUM_WORKERS)  # an accelerator keeps its own devices
    yield attempt("as_optax under pmap", step_under_pmap)
    yield attempt("a checkpoint and its resume", resume)
    for family, build in PROVED.items():
        yield attempt(f"--prove, {family}", prove, build)


def prove(case: str, build: Any) -> Finding:
    """Return the exit status that `--prove` would have, with the violated checks."""
    verdicts = _train(live.check_run, build, NUM_STEPS).verdicts
    violated = ", ".join(check.id for check in verdicts if check.verdict == "violated")
    return Finding(case, live.exit_status(verdicts), "as exit status", 0, violated)


def resume(case: str) -> Finding:
    """Return the relative distance of a resumed run from one that was not stopped."""
    train = partial(_train, run.run, PROVED["local"])
    # nobody else knows this folder, and the machine need not have filelock
    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch("elastic_jax.run._storage.run_folder.held", nullcontext),
        jax.default_matmul_precision("highest"),
    ):
        saved = train(5, run_dir=folder)  # within a round, so that the workers differ
        resumed = train(10, run_dir=folder)
        distance = meshes.distance(resumed.params, train(10).params, saved.params)
    return Finding(case, distance, "relative", agreement.MODEL_LIMIT)


def step_under_pmap(case: str) -> Finding:
    """Return the relative error of a round of local SGD with a worker on each device.

    Worker i has the loss (x - i)² / 2. Two steps of size 1/2 take it from 0 to 3i/4,
    and then all workers take the mean.
    """
    centres = np.arange(jax.local_device_count()) + 1.0
    tx = as_optax(algorithms.local_sgd.build, num_workers=len(centres), step_size=0.5, period=2, axis_name="workers")

    def one_round(centre: jax.Array) -> jax.Array:
        params = 0 * centre
        state = tx.init(params)
        for _ in range(2):
            updates, state = tx.update(params - centre, state, params)
            params = optax.apply_updates(params, updates)
        return params

    distance = meshes.distance(jax.pmap(one_round, "workers")(centres), 0.75 * centres.mean(), 0 * centres)
    return Finding(case, distance, "relative", agreement.VARIANT_LIMIT, f"devices: {len(centres)}")


def _train(runner: Any, build: Any, num_steps: int, **options: Any) -> Any:
    problem = mlp.build(num_workers=NUM_WORKERS)
    algorithm = build(problem.oracle, num_workers=NUM_WORKERS)
    key = jax.random.key(0)
    return runner(algorithm, problem.init(key), problem.data, num_steps=num_steps, key=key, **options)
