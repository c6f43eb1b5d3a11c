"""Causal attention, by cuDNN's fused kernel where the device has it.

That kernel never writes the scores [heads, t, t]. It has only a first derivative, so it
serves the workers' gradients, and not the objective, whose curvature may be measured.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax._engine import choices, xla

in_gradient: Any = jax.make_user_context(False)
"""Within `in_gradient(True)`, the gradient of a worker on one device is being traced."""
MAX_HEAD_SIZE = 128
FIRST_JAX = (0, 11, 2)
"""Earlier versions cannot map the kernel's gradient over workers."""


def causal(queries: Array, keys: Array, values: Array) -> Array:
    """Return the attention of each token to itself and earlier ones; all are [b, t, heads, d]."""
    is_fused = choices.current().attention == "cudnn" and in_gradient.value and _has_kernel(queries)
    return jax.nn.dot_product_attention(
        queries, keys, values, is_causal=True, implementation="cudnn" if is_fused else None
    )


def _has_kernel(queries: Array) -> bool:
    """Return whether this machine can run the kernel; a dry run on a CPU cannot lower it."""
    _, length, _, size = queries.shape
    capability = getattr(jax.local_devices()[0], "compute_capability", "")
    return (
        queries.dtype in (jnp.bfloat16, jnp.float16)
        and size % 8 == length % 2 == 0
        and size <= MAX_HEAD_SIZE
        and jax.version.__version_info__ >= FIRST_JAX
        and capability.partition(".")[0] in ("8", "9", "10", "12")
        and not xla.is_deterministic()  # with both, GPT-2 crashed on an H200 (JAX 0.11.2)
    )
