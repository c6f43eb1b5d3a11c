"""The features that users try first: the checks of `--prove`, and `as_optax` under `pmap`.

The checks follow small networks in the device's default precision, as they do for users,
since its rounding could raise a false alarm.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

import jax
import numpy as np
import optax

from elastic_jax import algorithms, as_optax, compressors, devices
from elastic_jax.problems import cnn, mlp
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
    "Muon": partial(algorithms.local_sgd.build, optimizer=optax.contrib.muon(0.01)),
    "CNN": algorithms.gossip_sgd.build,
    "bfloat16": partial(algorithms.local_sgd.build, optimizer=optax.adamw(1e-3)),
}
"""{case: the `build` of its method}."""
PROBLEMS: dict[str, Any] = {"CNN": partial(cnn.build, norm="batch"), "bfloat16": partial(cnn.build, is_bfloat16=True)}
"""{case: the `build` of its problem}, if that is not the MLP."""
NUM_WORKERS = 4
NUM_STEPS = 60


def proofs(*families: str) -> Iterator[Finding]:
    """Run the checks of `--prove` on some of `PROVED`."""
    for family in families:
        yield attempt(family, prove, PROVED[family], PROBLEMS.get(family, mlp.build))


def prove(case: str, build: Any, build_problem: Any = mlp.build) -> Finding:
    """Return the exit status that `--prove` would have, with the violated checks."""
    problem = build_problem(num_workers=NUM_WORKERS)
    algorithm = build(problem.oracle, num_workers=NUM_WORKERS)
    key = jax.random.key(0)
    verdicts = live.check_run(algorithm, problem.init(key), problem.data, num_steps=NUM_STEPS, key=key).verdicts
    violated = ", ".join(check.id for check in verdicts if check.verdict == "violated")
    return Finding(case, live.exit_status(verdicts), "as exit status", 0, violated)


def own_loop() -> Iterator[Finding]:
    """Try `as_optax` with a worker on each device."""
    devices.request_cpu_devices(NUM_WORKERS)  # an accelerator keeps its own devices
    yield attempt("as_optax under pmap", step_under_pmap)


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
