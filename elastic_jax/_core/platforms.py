"""Determine the kind of device that a program is traced for.

All code that differs between CPUs and accelerators asks this module.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

tracing_for: Any = jax.make_user_context(None)
"""Within `tracing_for("gpu")`, programs take the GPU branches, wherever they run.

JAX caches such programs separately.
"""


def current() -> str:
    """Return "cpu", "gpu" or "tpu".

    `tracing_for` takes precedence, then `jax.default_device`, then JAX's default.
    """
    device = jax.default_device.value
    return str(tracing_for.value or getattr(device, "platform", device) or jax.default_backend())


def is_cpu() -> bool:
    """Return whether the program that is being traced is for a CPU."""
    return current() == "cpu"


def is_gpu() -> bool:
    """Return whether the program that is being traced is for a GPU.

    This excludes TPUs: forms chosen with the GPU compiler are not known to suit them.
    """
    return current() == "gpu"


def is_default_cpu() -> bool:
    """Return whether programs are for a CPU, both in this thread and in new threads.

    New threads do not inherit `tracing_for` or `jax.default_device`.
    """
    return is_cpu() and jax.default_backend() == "cpu"


def tracing_for_mesh(mesh: Any) -> AbstractContextManager[None]:
    """Return a context in which programs are traced for the devices of a mesh.

    A platform that `tracing_for` has already chosen takes precedence.
    """
    if not isinstance(mesh, Mesh) or tracing_for.value or mesh.devices.flat[0].platform == current():
        return nullcontext()
    return tracing_for(mesh.devices.flat[0].platform)


@contextmanager
def float64_on_cpu() -> Iterator[None]:
    """Compute in float64 within this context, on the CPU, since TPUs lack float64."""
    try:
        cpu = None if jax.default_backend() == "cpu" else jax.local_devices(backend="cpu")[0]
    except RuntimeError:  # JAX_PLATFORMS leaves the CPU out
        cpu = None
    with jax.enable_x64(True), jax.default_device(cpu) if cpu else nullcontext():
        yield


def in_float64(leaf: Any) -> jax.Array:
    """Copy a leaf to the default device, in float64 if it has floats.

    Use this function within `float64_on_cpu`.
    """
    return jnp.asarray(np.asarray(leaf), jnp.float64 if jnp.issubdtype(leaf.dtype, jnp.floating) else leaf.dtype)
