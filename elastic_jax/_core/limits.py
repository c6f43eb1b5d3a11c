"""Limit the values of integer arguments, and the memory that a job may ask for.

An argument has the same limit wherever its name is used, unless its check sets another
limit. Sizes that are within their limits can still have a product that does not fit
into memory. Code that allocates such a product calls `check_memory` first.
"""

import math
import os
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from elastic_jax._core import cgroups

LARGEST = 2**31 - 1
"""The limit of all integers that `LIMITS` does not list.

Steps are counted in int32, and no run reaches this step.
"""
MOST_IN_STEP = 2**24
"""Largest number of workers, and of gradients that one step computes."""
MOST_UNROLLED = 10_000
"""Largest number of layers, iterations or matrices that are compiled one by one."""
MOST_IN_CHAIN = 2**18
"""Largest vocabulary of a Markov chain, which permutes all words once for each word."""
MOST_POINTS = 100_000
"""Largest number of points of a sweep. All their algorithms are built up front."""
MOST_PLANNED_WORKERS = 10**6
"""Largest number of workers in a plan."""
MOST_PLANNED_STEPS = 10**7
"""Largest number of steps of a period, a cycle of several periods, or a warm-up in a plan."""
ALWAYS_FITS = 2**26
"""Bytes below which the system is not asked for its memory."""
LIMITS: Mapping[tuple[str, ...], float] = {
    ("delay", "max_delay", "leaf_delays"): LARGEST - 1,  # the state has one more slot
    ("num_workers", "num_awaited", "num_auxiliary"): MOST_IN_STEP,
    ("widths", "hidden_width"): 2**24,
    ("width", "channels", "widen_factor", "num_heads"): 2**20,  # a layer has its square
    ("depth", "num_layers"): MOST_UNROLLED,
    ("num_devices", "devices_per_worker"): 4096,  # each virtual device has its own threads
    # more than there is means all of it
    ("chunk", "chunk_size", "block_size", "k", "rank", "num_calibration", "max_lost"): math.inf,
    ("seed", "checkpoint_every", "test_every"): math.inf,
}
"""{names of arguments: their largest value}."""
_MOST = {name: most for names, most in LIMITS.items() for name in names}


def upper_limit(name: str) -> float:
    """Return the limit of an argument.

    "--num-workers" is looked up as "num_workers", and "widths[0]" as "widths".
    """
    return _MOST.get(name.removeprefix("--").replace("-", "_").partition("[")[0], LARGEST)


class Memory(NamedTuple):
    """The most that can be allocated."""

    num_bytes: float
    source: str
    """The origin of this limit, in words."""

    def __str__(self) -> str:
        return f"{as_text(self.num_bytes)} ({self.source})"


def free_address_space() -> Memory:
    """Return the address space that this process has left.

    An array takes address space before it is written to, but not memory.
    """
    if sys.platform != "win32":
        import resource  # not on Windows

        if (allowed := resource.getrlimit(resource.RLIMIT_AS)[0]) != resource.RLIM_INFINITY:
            used = 1024 * _read_number("/proc/self/status", r"VmSize:\s*(\d+)", default=0)
            return Memory(max(0, allowed - used), f"what is left of the {as_text(allowed)} of ulimit -v")
    return Memory(math.inf, "unknown")


def has_room_for_devices(num_bytes: float) -> bool:
    """Return whether further CPU devices, whose steps take this much, are worth their memory."""
    return num_bytes < min(host_memory().num_bytes, cgroups.memory()) / 2  # a job that swaps gains nothing


def host_memory() -> Memory:
    """Return the most memory that this process could get if it ran alone."""
    limits = [free_address_space()]
    if sys.platform != "win32":
        installed = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        # on macOS this file is missing, and the system adds swap space as needed
        swap = 1024 * _read_number("/proc/meminfo", r"SwapTotal:\s*(\d+)", default=4 * installed / 1024)
        limits.append(Memory(installed + swap, "memory and swap space of this machine"))
        limits.append(Memory(cgroups.memory_with_swap(swap), "memory of this job or container"))
    return min(limits)


def device_memory() -> Memory:
    """Return the memory of this process's first device; for a CPU, the host's memory."""
    import jax  # commands read the limits before they import it

    device = jax.local_devices()[0]
    if device.platform == "cpu":
        return host_memory()
    return Memory((device.memory_stats() or {}).get("bytes_limit") or math.inf, f"memory of one {device.device_kind}")


def check_memory(num_bytes: float, what: str, sizes: Mapping[str, Any], of: Callable[[], Memory] | None = None) -> None:
    """Raise a `ValueError` if an allocation would not fit into memory.

    The error names the sizes, the memory that they need and the limit.

    Args:
        num_bytes: a lower bound on the memory needed, so that nothing that fits is
            refused.
        what: the things that take the memory.
        sizes: {argument: value} for the arguments that increase the memory needed.
        of: `device_memory` for JAX arrays. The default is `host_memory`, for NumPy
            arrays.
    """
    if num_bytes >= ALWAYS_FITS and num_bytes > (memory := (of or host_memory)()).num_bytes:
        listed_sizes = ", ".join(f"{name} = {value}" for name, value in sizes.items())
        raise ValueError(
            f"{listed_sizes}: not enough memory for {what}, at least {as_text(num_bytes)}; the limit is {memory}"
        )


def check_matrices(number: int, num_rows: int, sizes: Mapping[str, Any]) -> None:
    """Raise a `ValueError` unless `number` float64[num_rows, num_rows] fit in memory."""
    check_memory(8 * number * num_rows**2, f"matrices of {num_rows} x {num_rows} numbers", sizes)


def check_record(num_steps: int, bytes_per_step: int, **sizes: int) -> None:
    """Raise a `ValueError` if a recording of a part does not fit into memory.

    The recording holds the part's draws in `num_steps` steps, and the step numbers.
    """
    check_memory(num_steps * (4 + bytes_per_step), "the record", {"num_steps": num_steps, **sizes}, device_memory)


def as_text(num_bytes: float) -> str:
    """Return a size such as "6.14 GB"."""
    return f"{num_bytes / 1e9:,.0f} GB" if 1e11 <= num_bytes < 1e18 else f"{num_bytes / 1e9:.3g} GB"


def _read_number(file: str, pattern: str, default: float = math.inf) -> float:
    try:
        match = re.search(pattern, Path(file).read_text(encoding="ascii"))
    except OSError:
        return default
    return int(match[1]) if match else default
