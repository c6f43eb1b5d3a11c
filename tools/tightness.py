"""Print how tight the bounds of routes are, as docs/measurements/tightness.csv: `python -m tools.tightness`."""

import inspect
from typing import Any

import jax
import numpy as np
import optax

from elastic_jax import algorithms
from elastic_jax._core import by_name
from elastic_jax.data import digits
from elastic_jax.problems import mlp
from proofs_check import live

SETTINGS = (
    "local_sgd period=8",
    "outer_optimizer_sgd period=8",
    "delayed_sgd",
    "asynchronous_sgd",
    "parameter_server_sgd",
    "gossip_sgd",
    "gossip_sgd mixing=one_peer_exponential",
    "swarm_sgd",
    "synchronous_sgd compressor=top_k(0.1) error_feedback=True",
    "synchronous_sgd compressor=scaled_sign() error_feedback=True",
    "synchronous_sgd compressor=qsgd(16) error_feedback=True",
    "lossy_sgd",
    "crash_sgd",
)
OPTIMIZERS: tuple[dict[str, Any], ...] = (
    {"step_size": 0.05},
    {"optimizer": optax.sgd(0.01, momentum=0.9)},
    {"optimizer": optax.adamw(0.001)},
    {"step_size": optax.cosine_decay_schedule(0.05, 400)},
)


def median_ratio(name: str, *assignments: str, **optimizer: Any) -> float:
    """Return the median over steps of bound / distance, in root mean square over workers, where neither is 0."""
    problem = mlp.build(num_workers=8, dataset=digits.load(), widths=(32,))
    build = algorithms.variant(name).build
    if "own_optimizers" in inspect.signature(build).parameters:
        optimizer["own_optimizers"] = True
    algorithm = build(
        problem.oracle, num_workers=8, **optimizer, **by_name.assignments(assignments, flag="--set", of=[build])
    )
    key = jax.random.key(0)
    summary = live.check_run(
        algorithm, problem.init(key), problem.data, num_steps=400, key=key, every=1, progress=False
    )
    assert live.exit_status(summary.verdicts) == 0, summary
    sums = summary.result.history[live.NAME][1]["sums"]
    is_positive = (sums["bound_sq"] > 0) & (sums["distance_sq"] > 0)
    return float(np.median(np.sqrt(sums["bound_sq"][is_positive] / sums["distance_sq"][is_positive])))


if __name__ == "__main__":
    print("variant,SGD,momentum,AdamW,SGD with a cosine schedule")
    for setting in SETTINGS:
        ratios = [f"{median_ratio(*setting.split(), **optimizer):.2f}" for optimizer in OPTIMIZERS]
        print(setting, *ratios, sep=",", flush=True)
