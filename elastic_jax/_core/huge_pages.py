"""Restart a command so that its large arrays get pages of 2 MiB, without importing JAX.

XLA allocates new temporary arrays in each call, and Linux maps them in pages of
4 KiB, one fault at a time. The C library reads the setting for huge pages only when a
process starts.

`mallopt` could keep freed memory without a restart. But steps of ResNet-20, a language
model and a wide MLP then take 1.25, 1.05 and 1.21 times as long as with huge pages, and
the process needs a quarter more memory.
"""

import importlib.util
import os
import re
import sys
from pathlib import Path

MARK = "ELASTIC_JAX_RESTARTED"
"""Variable that tells a restarted process so. glibc may remove its own from the environment."""
_DEBUGGERS = ("bdb", "debugpy", "pydevd", "cProfile")
"""Modules of debuggers and profilers, which need not have set a trace function."""


def restart() -> None:
    """Replace this process by the same command with huge pages, at most once.

    Nothing happens if the user has made that setting or turned the engine off, if JAX
    may use an accelerator, or if a debugger or another program runs the command.
    """
    if os.environ.pop(MARK, None) or sys.platform != "linux":
        return
    tunables = os.environ.get("GLIBC_TUNABLES", "")
    is_engine_off = os.environ.get("ELASTIC_JAX_ENGINE", "").strip().lower() in ("0", "off", "false", "no")
    if "hugetlb" in tunables or is_engine_off or not _is_whole_program() or _is_debugged() or not _is_for_cpu():
        return
    settings = {"GLIBC_TUNABLES": f"{tunables}:glibc.malloc.hugetlb=1".lstrip(":"), MARK: "1"}
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], os.environ | settings)


def _is_whole_program() -> bool:
    """Return whether Python was started with this program, and with no other before it."""
    start = len(sys.orig_argv) - len(sys.argv)
    if start < 1 or sys.orig_argv[start] not in (sys.argv[0], "elastic_jax.cli"):
        return False
    options = " ".join(sys.orig_argv[1:start]).removesuffix("-m")
    return re.fullmatch(r"(-[bBEIOPqsSuv]+ ?|-[WX] ?\S+ ?)*", options) is not None


def _is_debugged() -> bool:
    if sys.gettrace() or sys.getprofile() or sys.modules.keys() & _DEBUGGERS:
        return True
    try:
        return re.search(rb"TracerPid:\s*[1-9]", Path("/proc/self/status").read_bytes()) is not None
    except OSError:
        return False


def _is_for_cpu() -> bool:
    """Return whether JAX will compute on the CPU, by a setting or for want of a plugin."""
    if platforms := os.environ.get("JAX_PLATFORMS") or os.environ.get("JAX_PLATFORM_NAME"):
        return platforms.partition(",")[0].strip() == "cpu"
    from importlib import metadata  # slow to import

    has_package = any(map(importlib.util.find_spec, ("jax_plugins", "libtpu")))
    has_path = os.environ.keys() & {"PJRT_NAMES_AND_LIBRARY_PATHS", "TPU_LIBRARY_PATH"}
    return not (has_package or has_path or metadata.entry_points(group="jax_plugins"))
