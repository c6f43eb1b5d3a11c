"""Description of the machine: its devices and the installed versions."""

from collections.abc import Iterator
from importlib import metadata
from importlib.util import find_spec

import jax

from elastic_jax._core import limits
from elastic_jax._reports import provenance
from tools.accelerator.findings import Finding

GPU_FACTOR = 1.2
"""JAX lets one process have 75 % of a GPU's memory. All jobs together may have 90 %."""


def about() -> Iterator[Finding]:
    """Yield one finding without a value, whose details say where all other findings come from."""
    machine = provenance.machine()
    details = {
        "platform": jax.default_backend(),
        "device": jax.devices()[0].device_kind,
        "gigabytes": min(limits.device_memory().num_bytes, 1e12)
        / 1e9
        * (1 if jax.default_backend() != "gpu" else GPU_FACTOR),
        "machine": machine,
        "commit": provenance.commit(),
        "versions": provenance.versions()
        | {"torch": metadata.version("torch") if find_spec("torch") else "not installed"},
    }
    yield Finding("device", note=machine, details=details)
