"""Small runs that one version stores and every later version must resume; as a script, this file stores them.

    git worktree add ../released COMMIT
    PYTHONPATH=../released python tests/stored_runs.py tests/stored/runs_COMMIT.tar.xz [NAME ...]

Use only features here that every version since the first release has.
"""

import functools
import sys
import tarfile
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

from elastic_jax import algorithms, clocks, compressors, delays, metrics, mixings, oracles, run, topologies

NUM_WORKERS = 4
STORED_STEPS = 12
CENTERS = np.arange(12, dtype=np.float32).reshape(4, 3) / 8
PARAMS = {"w": np.array([1.0, -2.0, 0.5], np.float32), "b/c": np.zeros(2, np.float32)}
METRICS = {"loss": metrics.loss(3), "distance": metrics.consistency_distance_sq(1), "bits": metrics.total_bits(5)}


def loss(params, center, key):
    noise = jax.random.normal(key, center.shape, center.dtype)
    error = params["w"] - center + 0.1 * noise
    return 0.5 * jnp.vdot(error, error) + jnp.sum((params["b/c"] - 1) ** 2)


ORACLE = oracles.from_loss(loss, takes_key=True)
PARTS = {
    "synchronous_sgd": ({"compressor": compressors.top_k(0.4), "error_feedback": True}, {}),
    "local_sgd": ({"optimizer": optax.sgd(0.1, momentum=0.9), "period": 3}, {"seeds": 2}),
    "delayed_sgd": ({"delays": delays.geometric(1.0, max_delay=3)}, {}),
    "k_async_sgd": ({"clock": clocks.gamma(2.0), "num_awaited": 2}, {"seeds": 2, "share_schedule": True}),
    "fedbuff_sgd": ({"outer_optimizer": optax.adam(0.1), "local_steps": 2}, {}),
    "outer_optimizer_sgd": ({"optimizer": optax.adamw(0.01), "period": 2}, {}),
    "gossip_sgd": ({"mixing": mixings.constant(topologies.ring(4))}, {"seeds": 2, "seed_strategy": "loop"}),
    "choco_sgd": ({"compressor": compressors.qsgd(4)}, {}),
    "swarm_sgd": ({"mode": "non_blocking", "distribution": "geometric"}, {}),
    "elastic_averaging_sgd": ({"optimizer": optax.sgd(optax.exponential_decay(0.1, 5, 0.5))}, {}),
}
"""{variant: (arguments of `build`, arguments of `run`)}. Other variants run with their defaults."""
HALF = " in bfloat16"
IN_HALF = (
    *("local_sgd", "synchronous_sgd", "inexact_admm_sgd", "power_sgd", "overlap_local_sgd", "scaffnew_sgd"),
    *("scaffold_sgd", "decentlam_sgd", "exact_diffusion_sgd", "gradient_tracking_sgd", "lead_sgd", "noloco_sgd"),
    *("adasync_sgd", "adsaga_sgd"),
)
"""Variants with duals, memories or sums, which are also stored with bfloat16 parameters."""
KEYED = " with a key in the state"
CASES = {
    name + kind: PARTS.get(name, ({}, {}))
    for kind, names in (("", algorithms.variants()), (HALF, IN_HALF), (KEYED, ("synchronous_sgd", "local_sgd")))
    for name in names
}
"""{name of the run: (arguments of `build`, arguments of `run`)} for every variant."""


def with_a_key(algorithm):
    """Return the algorithm with a key in its state, from which it takes its steps."""

    def step(_, state, data):
        new_state, info = algorithm.step(state[1], state[0], data)
        return (new_state, jax.random.fold_in(state[1], 1)), info

    return algorithm._replace(
        init=lambda key, params: (algorithm.init(key, params), key),
        step=step,
        global_params=lambda state: algorithm.global_params(state[0]),
    )


def build(name, parts):
    order = {"leaf_order": "names"} if name == "pipeline_sgd" else {}  # its `init` cannot read the forward pass
    algorithm = algorithms.variants()[name.split()[0]].build(ORACLE, num_workers=NUM_WORKERS, **order | parts)
    if name.endswith(HALF):
        algorithm = algorithm._replace(pure_half_precision=True)
    return with_a_key(algorithm) if name.endswith(KEYED) else algorithm


@functools.cache
def algorithm_of(name):
    """Return the same algorithm in every call, so that runs of it share one compiled program."""
    return build(name, CASES[name][0])


def start(name, num_steps, run_dir=None, *, algorithm=None, **changed):
    """Start a run, or resume it if its folder has checkpoints; `algorithm` replaces that of the case."""
    algorithm, settings = algorithm or algorithm_of(name), CASES[name][1]
    dtype = jnp.bfloat16 if name.endswith(HALF) else jnp.float32
    params = {path: jnp.asarray(leaf, dtype) for path, leaf in PARAMS.items()}
    settings = {"key": jax.random.key(5), "metrics": METRICS, "run_dir": run_dir, "progress": False} | settings
    return run.run(algorithm, params, jnp.asarray(CENTERS), num_steps=num_steps, **settings | changed)


def archive(path, folders):
    """Pack folders, without metadata about where and by whom they were written."""

    def kept(entry):
        entry.uid = entry.gid = 0
        entry.uname = entry.gname = ""
        return None if entry.name.endswith("commit_success.txt") else entry

    with tarfile.open(path, "w:xz") as packed:
        for folder in folders:
            packed.add(folder, folder.name, filter=kept)


if __name__ == "__main__":
    import stored_runs  # 0.2.0 records the module of a wrapped step, which must be that of the tests

    with tempfile.TemporaryDirectory() as runs:
        for name in sys.argv[2:] or CASES:
            stored_runs.start(name, STORED_STEPS, Path(runs, name))
        archive(sys.argv[1], sorted(Path(runs).iterdir()))
