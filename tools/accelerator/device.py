"""Description of the machine: its devices and the installed versions."""

from collections.abc import Iterator

import jax

from elastic_jax._reports import provenance
from tools.accelerator.findings import Finding


def about() -> Iterator[Finding]:
    """Yield one finding without a value; the report starts with its details."""
    machine = provenance.machine()
    details = {
        "platform": jax.default_backend(),
        "machine": machine,
        "commit": provenance.commit(),
        "versions": provenance.versions(),
    }
    yield Finding("device", note=machine, details=details)
