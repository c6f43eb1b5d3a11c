"""The kind of device that a program is for. All code that differs between CPUs and accelerators asks here."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

tracing_for: Any = jax.make_user_context(None)
"""Within `tracing_for("gpu")`, programs take the branches of a GPU, wherever they run. JAX caches them separately."""


def current() -> str:
    """Return "cpu", "gpu" or "tpu": as `tracing_for` says, or else `jax.default_device`, or else JAX's default."""
    device = jax.default_device.value
    return str(tracing_for.value or getattr(device, "platform", device) or jax.default_backend())


def is_cpu() -> bool:
    """Return whether the program that is being traced is for a CPU."""
    return current() == "cpu"


def is_gpu() -> bool:
    """Return whether it is for a GPU. Forms that were chosen with its compiler are not known to suit a TPU."""
    return current() == "gpu"


def is_default_cpu() -> bool:
    """Return whether programs are for a CPU here and in new threads, which do not inherit these contexts."""
    return is_cpu() and jax.default_backend() == "cpu"


def tracing_for_mesh(mesh: Any) -> AbstractContextManager[None]:
    """Return a context in which programs are for the devices of a mesh, unless `tracing_for` has chosen others."""
    if not isinstance(mesh, Mesh) or tracing_for.value or mesh.devices.flat[0].platform == current():
        return nullcontext()
    return tracing_for(mesh.devices.flat[0].platform)


@contextmanager
def float64_on_cpu() -> Iterator[None]:
    """Compute in float64 within this context, and on the CPU, since a TPU does not have that type."""
    try:
        cpu = None if jax.default_backend() == "cpu" else jax.local_devices(backend="cpu")[0]
    except RuntimeError:  # JAX_PLATFORMS leaves the CPU out
        cpu = None
    with jax.enable_x64(True), jax.default_device(cpu) if cpu else nullcontext():
        yield


def in_float64(leaf: Any) -> jax.Array:
    """Return a copy on the default device, in float64 if it has floats; for use within `float64_on_cpu`."""
    return jnp.asarray(np.asarray(leaf), jnp.float64 if jnp.issubdtype(leaf.dtype, jnp.floating) else leaf.dtype)
