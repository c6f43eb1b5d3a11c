"""Runs in several processes, on one machine or many.

This module connects the processes, and lets them agree on the next chunk of steps.

    processes.start()            # under SLURM, Open MPI or Kubernetes, or on a TPU pod
    mesh = devices.make_mesh()   # of the devices of all processes
    result = run.run(
        algorithm, params, data, num_steps=1000, key=key, mesh=mesh,
        run_dir="/shared/runs/first",
    )

Every process runs the same program with the same values. JAX's own runtime connects the
processes. A process that has no devices in the mesh of a run does not take part in that
run.

- Each process gets the same `result.params` and `result.history`. `result.state` stays
  on the devices; read it with `devices.gather`. So does `result.params` if it exceeds 1
  MiB and several devices share a worker.
- If `data` is an iterator, each process passes only the rows of its own workers, which
  `devices.own_workers` lists. Processes that share a worker each pass all of its rows;
  the run compares them in the first batch.
- `params` may be on the host, or already split over the mesh with `devices.place`.
- Without `mesh`, each process trains separately on its first device. Give each its own
  `run_dir`.
- Outside of a run, SIGTERM ends the process or calls your handler. If your own loop
  needs JAX's preemption service, connect with `jax.distributed.initialize`.
- On NFS, a process waits up to 65 s for a file of process 0 to appear.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh

from elastic_jax._core import arguments, layouts
from elastic_jax._engine.jax_internals import process_allgather

HEARTBEAT_SECONDS = 30
"""Seconds without a heartbeat until a process is presumed dead and the others end."""
LOOPBACK = ("127.", "localhost:", "[::1]:")
"""Prefixes of addresses that only this machine can reach."""


class PeerLostError(RuntimeError):
    """Communication has failed, for example because another process has ended."""


def start(coordinator: str | None = None, *, num_processes: int | None = None, process: int | None = None) -> None:
    """Connect this process to the others, before anything asks JAX for a device.

    Under SLURM, Open MPI and Kubernetes, and on TPU pods, JAX finds the arguments by
    itself.

    Under SLURM and Open MPI, each process then sees one GPU, whose number is the
    process's number on its machine. Elsewhere, each process sees all GPUs. To override
    this, set the environment variable JAX_LOCAL_DEVICE_IDS, for example to 0,1,2,3.

    SIGTERM keeps its handler, and does not reach JAX's preemption service.

    Args:
        coordinator: the address "HOST:PORT" at which the other processes reach process
            0. The port must be free on that machine.
        num_processes: the number of processes, >= 1.
        process: the number of this process, in [0, num_processes - 1].

    Raises:
        TypeError, ValueError: an argument is invalid, or there is no way to find the
            other processes. The message names an invalid argument, its value and its
            range.
        RuntimeError: JAX has already started, or the other processes cannot be reached
            within 5 minutes.
    """
    if num_processes is not None:
        num_processes = arguments.positive_integer("num_processes", num_processes)
    if process is not None:
        process = arguments.integer(
            "process", process, low=0, high=None if num_processes is None else num_processes - 1
        )
    if coordinator is not None and not _is_address(coordinator):
        raise ValueError(
            f"coordinator = {coordinator!r} is not an address; it must be 'HOST:PORT', e.g. '10.0.0.1:1234'"
        )

    is_local = coordinator is not None and coordinator.startswith(LOOPBACK)
    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    if jax.distributed.is_initialized():
        raise RuntimeError("this process is already connected; call processes.start only once")
    try:
        jax.distributed.initialize(
            coordinator,
            num_processes,
            process,
            heartbeat_timeout_seconds=HEARTBEAT_SECONDS,
            coordinator_bind_address=coordinator if is_local else None,
        )
    except ValueError as error:
        raise ValueError(
            "cannot find the other processes: this one was not started by SLURM's srun, Open MPI, Kubernetes or on a "
            "TPU pod. In a script for sbatch, put srun before the command; elsewhere "
            "give the address of process 0, the number of processes and the number of this one"
        ) from error
    except RuntimeError as error:
        if "must be called before" not in str(error):
            raise
        raise RuntimeError("JAX has already started; call processes.start before anything is computed") from error

    # JAX's preemption service has taken SIGTERM without Python's knowledge, and would only note it. The service must
    # stay on, since orbax 0.11.32 cannot save without it.
    with suppress(ValueError, TypeError):  # not the main thread, or the handler was not set by Python
        signal.signal(signal.SIGTERM, signal.getsignal(signal.SIGTERM))


def num_in(mesh: Mesh | None) -> int:
    """Return the number of processes that have devices in a mesh; 1 without a mesh."""
    return 1 if mesh is None else len({device.process_index for device in mesh.devices.flat})


_spread_worker_counts: ContextVar[set[int]] = ContextVar("_spread_worker_counts")


@contextmanager
def spreading(mesh: Mesh | None) -> Iterator[set[int]]:
    """Make `mesh` the default for calls of `run.run` without a mesh in this context.

    A run uses the default only if its workers can be split evenly over it. Oracles
    without a mesh then use it too, since XLA might otherwise compute all gradients on
    every device.

    Runs with a small state stay on one device and are computed by every process, since
    communication would take longer than their steps.

    Yields:
        The set of the worker counts of the runs that have used the mesh so far.
    """
    mesh_token = layouts.default_mesh.set(mesh)
    counts_token = _spread_worker_counts.set(set())
    try:
        yield _spread_worker_counts.get()
    finally:
        layouts.default_mesh.reset(mesh_token)
        _spread_worker_counts.reset(counts_token)


def get_default_mesh(num_workers: int | None = None) -> Mesh | None:
    """Return the mesh of `spreading`.

    The result is None if there is no such mesh, or if the workers cannot be split
    evenly over it.
    """
    mesh = layouts.default_mesh.get()
    if mesh is None or (num_workers or 0) % layouts.num_groups(mesh):
        return None
    if num_workers is not None:
        _spread_worker_counts.get().add(num_workers)
    return mesh


def writes(mesh: Mesh | None) -> bool:
    """Return whether this process writes a run's files and shows its progress.

    That is process 0, or the only process of the mesh.
    """
    return num_in(mesh) == 1 or jax.process_index() == 0


def check_all_in(mesh: Mesh) -> None:
    """Raise a `ValueError` if a mesh has devices of several processes, but not of all."""
    if 1 < num_in(mesh) < jax.process_count():
        raise ValueError(
            f"mesh has devices of {num_in(mesh)} of the {jax.process_count()} processes; it must have "
            "devices of all of them, or of only one"
        )


def exchange(mesh: Mesh | None, numbers: Sequence[int]) -> np.ndarray:
    """Return the numbers of every process of the mesh, int32[processes, numbers].

    All these processes must call this function.
    """
    local_row = np.asarray(numbers, np.int32)
    if num_in(mesh) == 1:
        return local_row[None]
    return np.asarray(process_allgather(local_row)).reshape(-1, len(local_row))


def leave(status: int = 1) -> None:
    """End this process at once; a normal exit would make JAX wait for the other processes."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(status)


_gave_up = threading.Event()


def abort_at_exit() -> None:
    """Make this process exit without waiting for the others.

    Call this function when the run cannot continue in all processes.
    """
    if _gave_up.is_set():
        return
    _gave_up.set()
    original_hook = sys.excepthook

    def report_and_leave(*error: Any) -> None:
        original_hook(*error)
        leave()

    sys.excepthook = report_and_leave  # runs before Python waits for threads, some of which wait for other processes
    atexit.register(leave)


def has_given_up() -> bool:
    """Return whether `abort_at_exit` was called."""
    return _gave_up.is_set()


def _is_address(text: object) -> bool:
    if not isinstance(text, str):
        return False
    host, _, port = text.rpartition(":")
    return bool(host) and port.isdecimal() and 0 < int(port) < 2**16
