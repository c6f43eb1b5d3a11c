"""Read the limits that Linux sets for this process's job, in both versions of cgroups.

Slurm, Docker, Kubernetes and systemd put a job into a control group. The limits of the
group's ancestors hold too, so the smallest one on the way up counts.
"""

import math
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

MOUNT = Path("/sys/fs/cgroup")
MEMBERSHIPS = Path("/proc/self/cgroup")


def memory() -> float:
    """Return the bytes of memory that the job may use; inf without a limit."""
    return _smallest("memory", "memory.max", "memory.limit_in_bytes")


def memory_with_swap(swap: float) -> float:
    """Return the job's bytes of memory and swap space, on a machine with `swap` bytes of it."""
    own_swap = min(swap, _smallest("memory", "memory.swap.max"))
    return min(memory() + own_swap, _smallest("memory", "memory.memsw.limit_in_bytes"))


def processors() -> float:
    """Return how many processors' worth of time the job may use; inf without a limit."""
    shares = [math.inf]
    for folder in _folders("cpu"):
        quota_and_period = _read(folder / "cpu.max") or [
            *_read(folder / "cpu.cfs_quota_us"),
            *_read(folder / "cpu.cfs_period_us"),
        ]
        if len(quota_and_period) == 2 and min(quota_and_period) > 0:
            shares.append(quota_and_period[0] / quota_and_period[1])
    return min(shares)


def _smallest(controller: str, *names: str) -> float:
    values = (value for folder in _folders(controller) for name in names for value in _read(folder / name))
    return min(values, default=math.inf)


def _folders(controller: str) -> Iterator[Path]:
    """Yield the folders in which a controller's limits for this process can be.

    A container may see only its own group, at the mount, though it is given the whole path.
    """
    yield MOUNT
    for line in _read_text(MEMBERSHIPS).splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if controllers and controller not in controllers.split(","):
            continue
        group = PurePosixPath(path.lstrip("/"))
        for mount in {controllers, controller} if controllers else ("",):  # version 2 names no controllers
            yield from (MOUNT / mount / each for each in (group, *group.parents))


def _read(file: Path) -> list[float]:
    """Return the numbers in a file, in which "max" and -1 mean unlimited."""
    return [int(word) if word.isdecimal() else math.inf for word in _read_text(file).split()]


def _read_text(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return ""
