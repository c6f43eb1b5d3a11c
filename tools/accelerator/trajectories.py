"""Compute short runs and record every step, to compare devices or processes."""

from collections.abc import Mapping
from typing import Any
from unittest import mock

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.flatten_util import ravel_pytree

from elastic_jax import algorithms, base, data, problems
from elastic_jax._engine import xla
from elastic_jax.algorithms import local_sgd
from elastic_jax.benchmarks import relaxed, timing
from elastic_jax.problems import language_model, quadratic
from tools.accelerator.cases import BFLOAT16, EXACT, Trajectory

MODELS: Mapping[str, Mapping[str, Mapping[str, Any]]] = {
    "cnn": {"small": {}, "full": {"channels": (16, 32, 64)}},
    "language_model": {"small": {}, "full": language_model.SIZES["small"]},
    "lenet": {"small": {}, "full": {}},
    "resnet": {"small": {"depth": 8}, "full": {"depth": 20}},
}
"""{problem: {size: arguments of its `build`}}."""
MODEL_WORKERS = {"small": 2, "full": 4}
PIXEL_SIDE = {"small": 1, "full": 4}
"""Each pixel of the 8x8 digits becomes a square with this side."""
STRATEGY = {"small": "map", "full": "auto"}
"""Strategy of the oracle for each size; in a loop, the model is compiled only once for all of them."""
VARIANT_STEPS = 50
MODEL_STEPS = 4
MODEL_BATCH = 8
SMOOTHED = "resnet"
"""The model that gets SiLU for ReLU. With its many kinks, rounding its start moves it by up to 5e-3 on one CPU."""


def follow(case: str, size: str) -> Trajectory:
    """Compute a case on the default device.

    Args:
        case: one of `cases.VARIANTS`, or as `cases.model_case` names it.
        size: of models, "small" or "full"; small ones are compiled quickly and run slowly.
    """
    if case in relaxed.CASES:
        variant, parts = relaxed.CASES[case]
        problem = quadratic.build(num_workers=relaxed.NUM_WORKERS, dim=1000)
        build = algorithms.variant(variant).build
        algorithm = build(problem.oracle, num_workers=relaxed.NUM_WORKERS, step_size=0.05, **parts)
        return _record_steps(algorithm, problem, VARIANT_STEPS, size)
    model, _, precision = case.partition(", ")
    problem = _build_model(model, size, is_bfloat16=precision == BFLOAT16)
    algorithm = local_sgd.build(problem.oracle, num_workers=problem.num_workers, step_size=0.05)
    with (
        jax.default_matmul_precision("highest" if precision == EXACT else "default"),
        mock.patch.object(nn, "relu", nn.silu if model == SMOOTHED else nn.relu),
    ):
        return _record_steps(algorithm, problem, MODEL_STEPS, size)


def _build_model(name: str, size: str, *, is_bfloat16: bool) -> base.Problem:
    options = dict(MODELS[name][size])
    if name != "language_model":
        digits = data.load("digits")
        square = np.ones((1, PIXEL_SIDE[size], PIXEL_SIDE[size], 1), np.uint8)
        options["dataset"] = digits._replace(
            train_inputs=np.kron(digits.train_inputs, square), test_inputs=np.kron(digits.test_inputs, square)
        )
    build = problems.problem(name).build
    options |= {"batch_size": MODEL_BATCH, "strategy": STRATEGY[size], "is_bfloat16": is_bfloat16}
    return build(num_workers=MODEL_WORKERS[size], **options)


def _record_steps(algorithm: base.Algorithm, problem: base.Problem, num_steps: int, size: str) -> Trajectory:
    params = problem.init(jax.random.key(0))
    start, _ = timing.begin(algorithm, params, problem.data, None)

    @(xla.jit_fast_compile if size == "small" else jax.jit)
    def steps(state: Any, data: Any, key: Array) -> Any:
        def step(state: Any, t: Array) -> Any:
            state, info = algorithm.step(base.step_key(key, t), state, data)
            return state, (flatten(algorithm.global_params(state)), info.workers, info.staleness)

        return lax.scan(step, state, jnp.arange(num_steps, dtype=jnp.int32))[1]

    later, workers, staleness = map(np.asarray, steps(*start))
    return Trajectory(np.concatenate([flatten(params)[None], later]), workers, staleness)


def flatten(params: base.Params) -> Array:
    """Return all parameters as one vector."""
    return ravel_pytree(params)[0]
