"""The initial values that PyTorch gives its layers, for networks whose published results come from it."""

import math
from typing import Any

import jax
from jax import Array


def as_in_pytorch(fan_in: int) -> dict[str, Any]:
    """Return the keywords of a flax layer whose weights and biases are uniform in ± 1/√fan_in."""

    def draw(key: Array, shape: tuple[int, ...], dtype: Any) -> Array:
        return jax.random.uniform(key, shape, dtype, -1.0, 1.0) / math.sqrt(fan_in)

    return {"kernel_init": draw, "bias_init": draw}
