"""Count this process's cores and set up its memory pages, without importing JAX."""

import math
import os
import sys

from elastic_jax._core import cgroups

LARGE_STEP_FLOPS = 5e9
"""Operations of a step, about a tenth of a second, from which each core gets a device.
Smaller steps gain little, and programs for several devices are compiled at each start."""


def num_cores() -> int:
    """Return how many cores this process may use, within its job's quota of processor time."""
    visible = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return math.ceil(min(visible, cgroups.processors()))


def num_useful_devices(num_workers: int) -> int:
    """Return the largest number of cores that share the workers evenly."""
    return max(number for number in range(1, num_cores() + 1) if num_workers % number == 0)


def restart_with_huge_pages() -> None:
    """Replace this process by the same command, with large arrays in pages of 2 MiB.

    XLA allocates the temporary arrays of each call anew, and Linux maps them in pages of
    4 KiB, one fault at a time. The C library reads the setting for huge pages only when
    a process starts.

    Nothing happens if the user has made that setting, or if the command is only a part
    of another program, which would start again.
    """
    tunables = os.environ.get("GLIBC_TUNABLES", "")
    is_whole_program = sys.orig_argv[-len(sys.argv) :][:1] in (sys.argv[:1], ["elastic_jax.cli"])
    if sys.platform == "linux" and is_whole_program and "hugetlb" not in tunables:
        os.environ["GLIBC_TUNABLES"] = f"{tunables}:glibc.malloc.hugetlb=1".lstrip(":")
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
