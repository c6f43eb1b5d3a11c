"""Train a language model with DiLoCo on any mesh, or only print what a device needs."""

import argparse

import jax
import numpy as np
import optax

from elastic_jax import compressors, costs, data, devices, dry_run, metrics, run
from elastic_jax.algorithms import outer_optimizer_sgd
from elastic_jax.problems import language_model

parser = argparse.ArgumentParser()
parser.add_argument("--size", choices=language_model.SIZES, default="small")
parser.add_argument("--length", type=int, default=1024)
parser.add_argument("--workers", type=int, default=2)
parser.add_argument("--devices", type=int, default=1)
parser.add_argument("--steps", type=int, default=0)
parser.add_argument("--sparse", action="store_true")
flags = parser.parse_args()

devices.request_cpu_devices(flags.devices)  # virtual devices, for a machine without accelerators
mesh = devices.make_mesh(flags.devices, devices_per_worker=max(1, flags.devices // flags.workers))
tokens = np.arange(2**20) % 32_000  # replace by your own
problem = language_model.build(
    num_workers=flags.workers,
    dataset=data.from_tokens(tokens, num_tokens=32_000, length=flags.length),
    batch_size=8,
    is_scanned=True,
    is_rematerialized=True,
    mesh=mesh,
    **language_model.SIZES[flags.size],
)
sparse = {"compressor": compressors.chunk_top_k(64, values=compressors.four_means()), "error_feedback": 0.95}
algorithm = outer_optimizer_sgd.build(
    problem.oracle, num_workers=flags.workers, optimizer=optax.adamw(1e-4), **(sparse if flags.sparse else {})
)

key, options = jax.random.key(0), {"mesh": mesh, "metrics": {"loss": metrics.loss(1)}}
with dry_run.recording(costs.ACCELERATORS["h100"]):  # without this, for the available devices
    print(run.footprint(algorithm, jax.eval_shape(problem.init, key), problem.data, **options))
if flags.steps:
    params = problem.init(key)
    result = run.run(algorithm, params, problem.data, num_steps=flags.steps, key=key, donate_params=True, **options)
    print("loss", result.history["loss"][1][-1])
