"""The origin of a result: machine, commit and versions."""

import os
import platform
import subprocess
from importlib import metadata
from pathlib import Path

import jax

from elastic_jax import __version__

PACKAGES = ("elastic-jax", "jax", "jaxlib", "flax", "optax", "numpy")
COMMIT_VARIABLE = "ELASTIC_JAX_COMMIT"


def machine() -> str:
    """Return the devices and the processor as text."""
    devices = jax.devices()
    processor = _read_cpuinfo("model name") or platform.processor() or platform.machine()
    return f"{len(devices)} x {devices[0].device_kind} ({devices[0].platform}), {processor}, {platform.system()}"


def cores() -> str:
    """Return the number and family of the cores, as in "2 cores of family 25".

    The name of a processor may not include these.
    """
    family = _read_cpuinfo("cpu family")
    return f"{os.cpu_count()} cores" + (f" of family {family}" if family else "")


def commit() -> str:
    """Return the commit of the source tree; a '+' marks uncommitted changes.

    A copy without its history has the commit that `COMMIT_VARIABLE` names, or 'unknown'.
    """
    folder = Path(__file__).resolve().parent
    try:
        command = ["git", "describe", "--always", "--exclude=*", "--dirty=+"]  # no tags
        return subprocess.check_output(command, cwd=folder, stderr=subprocess.DEVNULL).decode(errors="replace").strip()
    except (OSError, subprocess.CalledProcessError):
        return os.environ.get(COMMIT_VARIABLE, "unknown")


def versions() -> dict[str, str]:
    """Return the versions of Python and of the packages that affect results."""
    installed = {"python": platform.python_version()}
    for name in PACKAGES:
        try:
            installed[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            installed[name] = "not installed"
    return installed | {"elastic-jax": __version__}  # the metadata of an editable installation can be older


def _read_cpuinfo(field: str) -> str | None:
    """Return a field of the first processor in /proc/cpuinfo; None if there is none."""
    path = Path("/proc/cpuinfo")
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return next((line.partition(":")[2].strip() for line in lines if line.partition(":")[0].strip() == field), None)
