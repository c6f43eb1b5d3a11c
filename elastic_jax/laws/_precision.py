"""The law that rounding errors do not accumulate in half precision."""

from __future__ import annotations

import jax
import jax.numpy as jnp
from jax import lax

from elastic_jax import base
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.laws import quick_keys
from elastic_jax.laws.cases import Case

START = 1.5
"""The initial value of all parameters.

It lies in the middle of a range in which bfloat16 numbers are equally spaced.
"""
MANY_STEPS = 400
MEAN_TOLERANCE = 0.02
"""The tolerance for a mean over 500 parameters.

It is three times the error from rounding to bfloat16 in each step.
"""


def law_half_precision(case: Case) -> None:
    """If gradients are 0 on average, parameters in bfloat16 stay as close to the start as those in float32."""
    narrow = _final_mean(case, jnp.bfloat16)
    wide = _final_mean(case, jnp.float32)
    assert abs(narrow - wide) <= MEAN_TOLERANCE, (
        f"half precision: parameters of {START} are {narrow:.3g} on average after {MANY_STEPS} steps in bfloat16, and "
        f"{wide:.3g} in float32"
    )


def _final_mean(case: Case, dtype: jnp.dtype) -> float:
    # 1/3 is not exact in half precision, unlike 1/4
    algorithm = case.build(_noise_oracle, step_size=0.01, num_workers=3)

    def run_and_average(params: jax.Array) -> jax.Array:
        state = algorithm.init(quick_keys.quick_key(1), params)
        key = quick_keys.quick_key(2)
        state = lax.fori_loop(
            0, MANY_STEPS, lambda t, state: algorithm.step(base.step_key(key, t), state, ())[0], state
        )
        return jnp.mean(algorithm.global_params(state).astype(jnp.float32))

    return float(jit_fast_compile(run_and_average)(jnp.full(500, START, dtype)))


def _noise_oracle(
    keys: jax.Array, views: jax.Array, data: tuple[()], workers: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Return gradients with mean 0, as a stacked oracle."""
    del data
    draws = jax.vmap(lambda key: jax.random.normal(key, views.shape[1:], jnp.float32))(keys)
    return jnp.zeros(workers.shape, jnp.float32), draws.astype(views.dtype)
