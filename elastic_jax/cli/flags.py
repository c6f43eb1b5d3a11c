"""Flags shared by several commands: what to train, and on which processes and devices."""

from __future__ import annotations

import contextlib
import os
import re
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import MISSING, asdict, dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import tyro

from elastic_jax import algorithms, problems

if TYPE_CHECKING:
    from jax import Device
    from jax.sharding import Mesh


@dataclass(frozen=True, kw_only=True)
class Distributed:
    """Flags for running one command in several processes: all compute, and only the first prints and writes."""

    num_devices: int | None = None
    """Spread the workers of large runs over this many GPUs or TPUs, or virtual devices of the CPU.
    With several processes, each has this many virtual devices, but uses all GPUs or TPUs that it sees.
    Under SLURM and Open MPI it sees one GPU."""
    distributed: bool = False
    """Compute in several processes together, which find each other under SLURM, Open MPI, Kubernetes and on TPU pods.
    Elsewhere also give --coordinator, --num-processes and --process."""
    coordinator: str | None = None
    """HOST:PORT of process 0, if the processes do not find each other; with --num-processes and --process."""
    num_processes: int | None = None
    """Number of processes."""
    process: int | None = None
    """Number of this process, from 0."""

    def is_multiprocess(self) -> bool:
        """Return whether this command runs in several processes."""
        return self.distributed or (self.coordinator, self.num_processes, self.process) != (None, None, None)

    is_in_company = is_multiprocess
    """Alias for programs of earlier versions."""

    @contextmanager
    def joined(self) -> Iterator[bool]:
        """Connect to the other processes, if there are any; yield whether this process prints and writes."""
        if not self.is_multiprocess():
            yield True
            return
        import jax

        from elastic_jax import devices, processes
        from elastic_jax._core import arguments

        if self.num_devices is not None:
            devices.request_cpu_devices(arguments.integer("--num-devices", self.num_devices, low=1))
        processes.start(self.coordinator, num_processes=self.num_processes, process=self.process)
        if jax.process_index() == 0:
            if warning := _unused_devices_warning(self.num_devices, jax.local_devices()):
                print(warning, file=sys.stderr)
            yield True
            return
        with open(os.devnull, "w") as nowhere, contextlib.redirect_stdout(nowhere):
            yield False

    def mesh(self, num_workers: int | None = None) -> Mesh | None:
        """Return a mesh of all processes' devices, or of --num-devices; None if neither is asked for."""
        from elastic_jax import devices
        from elastic_jax._core import arguments

        if self.is_multiprocess():
            return devices.make_mesh()
        if self.num_devices is None:
            return None
        num_devices = arguments.integer("--num-devices", self.num_devices, low=1, high=num_workers)
        if num_devices != 1:
            devices.request_cpu_devices(num_devices)
        return devices.make_mesh(num_devices)

    @contextmanager
    def shared(self, run_dir: Path) -> Iterator[Path]:
        """Yield the folder for an experiment whose runs are spread over `mesh`.

        All processes read the results that are computed there. Processes other than the first write their figures and
        tables to a temporary folder.
        """
        from elastic_jax import processes

        mesh = self.mesh()
        with processes.spreading(mesh), tempfile.TemporaryDirectory() as own:
            if processes.writes(mesh):
                for name in SHARED if self.is_multiprocess() else ():
                    (run_dir / name).mkdir(parents=True, exist_ok=True)
                processes.exchange(mesh, (0,))
                yield run_dir
                return
            processes.exchange(mesh, (0,))
            for name in SHARED:
                (Path(own) / name).symlink_to((run_dir / name).resolve())
            yield Path(own)


SHARED = ("pieces", "runs")
"""Subfolders that experiments read back."""
NAMES = ("distributed", "coordinator", "num_processes", "process")
"""Flags that say how processes find each other; they may change when a run is resumed."""


def _unused_devices_warning(num_devices: int | None, own: Sequence[Device]) -> str | None:
    """Return a warning if --num-devices differs from the GPUs or TPUs that this process uses; None if it does not."""
    if num_devices in (None, len(own)):
        return None
    kind, numbers = own[0].platform.upper(), ",".join(str(number) for number in range(num_devices))
    hint = f"; with one process for each machine, JAX_LOCAL_DEVICE_IDS={numbers} lets it see {num_devices}"
    warning = f"--num-devices {num_devices} has no effect: each of several processes uses all {kind}s that it sees"
    return f"{warning}, {len(own)}{hint if kind == 'GPU' else ''}"


def quit_with(status: int) -> NoReturn:
    """End this process; at once if the processes of its run have been aborted."""
    started = sys.modules.get("elastic_jax.processes")  # not imported if there is only one process
    if started is not None and started.has_given_up():
        started.leave(status)
    sys.exit(status)


PROOFS = "proofs"
"""Name of the metric that --prove adds."""
MAY_CHANGE = ("json", "num_steps", "run_dir", "checkpoint_every", "root", "widen", "final_seeds", *NAMES)


def of_band(band: Sequence[Any]) -> dict[str, Any]:
    """Return an estimate and the ends of its band for JSON: {value, low, high}."""
    return {name: plain(end) for name, end in zip(("value", "low", "high"), band, strict=True)}


def plain(values: Any) -> Any:
    """Convert to numbers and lists for JSON; non-finite numbers become None."""
    import numpy as np

    array = np.asarray(values)
    if array.ndim:
        return [plain(item) for item in array]
    number = array.item()
    return None if isinstance(number, float) and not np.isfinite(number) else number


@dataclass(frozen=True)
class Flags:
    """The flags that `train` and `sweep` share."""

    algorithm: str
    """A variant, or a method by its usual name, such as DDP or DiLoCo; `elastic-jax list` shows them.
    Or one of your own: ./my_sgd.py or my_package.my_sgd."""
    problem: Annotated[str, tyro.conf.arg(help=f"The problem: {', '.join(problems.names())}.")]
    data: str | None = None
    """The data set, for problems that take one; `elastic-jax data list` shows them.
    Or a file of your own: numpy.savez with the arrays x_train, y_train, x_test and y_test, or LIBSVM text."""
    root: Path | None = None
    """Folder of the data sets; default $ELASTIC_JAX_DATA, or ~/.cache/elastic_jax."""
    num_workers: int = 8
    """Number of workers."""
    num_steps: int = 1000
    """Number of steps; each is one update of the global parameters."""
    step_size: float | None = None
    """Step size α > 0; default 0.1, or that of a method with a usual name."""
    set: Annotated[tuple[str, ...], tyro.conf.arg(metavar="NAME=VALUE ...")] = ()
    """Further arguments of the variant.
    Example: --set period=8 'delays=uniform(4)' 'compressor=top_k(0.01)' error_feedback=True 'optimizer=adam(0.001)'."""
    clock: str | None = field(default=None, kw_only=True)
    """Seconds that a worker needs for a gradient: a CSV file with the columns worker and seconds, or a clock.
    Example: --clock steps.csv, --clock 'exponential(0.1)'. The result then has simulated seconds."""
    link: str | None = field(default=None, kw_only=True)
    """Network between the workers, by latency in seconds and bits per second.
    Example: --link 'link(0.001, 1e9)'."""
    problem_set: Annotated[tuple[str, ...], tyro.conf.arg(metavar="NAME=VALUE ...")] = ()
    """Further arguments of the problem, e.g. --problem-set batch_size=16 split=dirichlet alpha=0.1."""
    seed: int = 0
    """Seed of everything random: initial parameters, schedule, samples."""
    num_seeds: int = 1
    """Independent runs from the same initial parameters."""
    measure_every: int = 10
    """Measure every so many steps; the objective on all training data ten times less often."""
    checkpoint_every: int | None = None
    """Save a checkpoint every so many steps; default: only at the end or when interrupted."""

    def __post_init__(self) -> None:
        # a run is recorded, and its folder is named, in the same way for "DiLoCo" and "diloco"
        object.__setattr__(
            self, "algorithm", re.sub(r"[^,]+", lambda name: algorithms.spelled(name[0]), self.algorithm)
        )

    def config(self) -> dict[str, Any]:
        """Return the flags that define the run: all but those that may change when it is resumed."""
        flags = {name: value for name, value in asdict(self).items() if name not in MAY_CHANGE}
        return {name: list(value) if isinstance(value, tuple) else value for name, value in flags.items()}

    @classmethod
    def defaults(cls) -> dict[str, Any]:
        """Return the values of flags that the record of an earlier version does not have.

        If the default of a flag changes, its old default belongs here.
        """
        return {field.name: field.default for field in fields(cls) if field.default is not MISSING}
