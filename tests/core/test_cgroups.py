"""The limits of a job, in the layouts that Slurm, Docker and systemd leave."""

import math
import os

import pytest
from wording import says

from elastic_jax._core import cgroups, cpus, limits

GB = 10**9
UNLIMITED = 9223372036854771712
"""What version 1 writes for no limit on memory."""
LAYOUTS = {
    "version 2, a step of a job": (
        "0::/slurm/job_7/step_0",
        {
            "slurm/memory.max": 8 * GB,
            "slurm/job_7/memory.max": 2 * GB,
            "slurm/job_7/memory.swap.max": GB,
            "slurm/job_7/cpu.max": "250000 100000",
            "slurm/job_7/step_0/memory.max": "max",
            "slurm/job_7/step_0/cpu.max": "max 100000",
            "slurm/job_8/memory.max": 1,
        },
    ),
    "version 2, a container": ("0::/", {"memory.max": 2 * GB, "memory.swap.max": GB, "cpu.max": "125000 50000"}),
    "version 1, a step of a job": (
        "5:memory:/slurm/job_7/step_0\n3:cpu,cpuacct:/slurm/job_7\n1:name=systemd:/other\n0::/other",
        {
            "memory/memory.limit_in_bytes": UNLIMITED,
            "memory/slurm/job_7/memory.limit_in_bytes": 2 * GB,
            "memory/slurm/job_7/memory.memsw.limit_in_bytes": 3 * GB,
            "memory/slurm/job_7/step_0/memory.limit_in_bytes": UNLIMITED,
            "memory/other/memory.limit_in_bytes": 1,
            "cpu,cpuacct/cpu.cfs_quota_us": -1,
            "cpu,cpuacct/cpu.cfs_period_us": 100000,
            "cpu,cpuacct/slurm/job_7/cpu.cfs_quota_us": 250000,
            "cpu,cpuacct/slurm/job_7/cpu.cfs_period_us": 100000,
        },
    ),
    "version 1, a container that sees only its own group": (
        "5:memory:/docker/a1\n3:cpuacct,cpu:/docker/a1",
        {
            "memory/memory.limit_in_bytes": 2 * GB,
            "memory/memory.memsw.limit_in_bytes": 3 * GB,
            "cpu/cpu.cfs_quota_us": 250000,
            "cpu/cpu.cfs_period_us": 100000,
        },
    ),
}


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(cgroups, "MOUNT", tmp_path)
    monkeypatch.setattr(cgroups, "MEMBERSHIPS", tmp_path / "memberships")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)), raising=False)
    return tmp_path


@pytest.mark.parametrize("name", LAYOUTS)
def test_the_smallest_limit_on_the_way_up_counts(name, root):
    memberships, files = LAYOUTS[name]
    for path, content in (files | {"memberships": memberships}).items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(f"{content}\n")

    assert cgroups.memory() == 2 * GB
    assert [cgroups.memory_with_swap(swap) for swap in (0, 50 * GB)] == [2 * GB, 3 * GB]
    assert says(limits.host_memory().source, "job or container")
    assert cpus.num_cores() == 3
    assert cpus.num_useful_devices(8) == 2


@pytest.mark.usefixtures("root")
def test_without_cgroups_there_is_no_limit():
    assert cgroups.memory() == cgroups.memory_with_swap(GB) == cgroups.processors() == math.inf
    assert cpus.num_cores() == 64
