"""Flags shared by several commands: what to train, and on which processes and devices."""

from __future__ import annotations

import contextlib
import math
import os
import re
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import MISSING, asdict, dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, NoReturn

import tyro

from elastic_jax import algorithms, problems

if TYPE_CHECKING:
    from jax import Device
    from jax.sharding import Mesh

    from elastic_jax.cli._inputs import Source


Assignments = Annotated[tuple[str, ...], tyro.conf.arg(metavar="NAME=VALUE ...")]

AcceleratorName = Annotated[str, tyro.conf.arg(metavar="NAME|MEMORY,RATE")]
"""A text for `costs.accelerator`, which `--help` must not import."""
SeedStrategy = Annotated[
    Literal["auto", "vmap", "loop"],
    tyro.conf.arg(
        help="Compute seeds, and the points of a sweep, in one batch (vmap) or in turn (loop), which needs less "
        "memory. auto takes the batch if it is faster and fits."
    ),
]


@dataclass(frozen=True, kw_only=True)
class DryRun:
    """Flags for planning a run instead of training."""

    dry_run: bool = False
    """Estimate a device's memory, its traffic and the hours, instead of training.

    No run folder is written. The devices are virtual, so any machine can plan for many
    devices. Exits with 1 if the run does not fit.
    """
    accelerator: AcceleratorName = "h100"
    """The accelerator for --dry-run.

    Name one of a100, h100, h200, tpu-v5e, tpu-v6e, or describe any other by its memory
    and its FLOP/s in float32, e.g. 24GB,80TFLOPS. You can add its bandwidth and kind:
    24GB,80TFLOPS,1000GB/s,tpu.
    """


@dataclass(frozen=True, kw_only=True)
class Engine:
    """The flag that selects the plain loop instead of the engine."""

    no_engine: bool = False
    """Turn off everything that only makes a run faster, to check a result.

    ELASTIC_JAX_ENGINE=0 does the same. A run folder resumes with either setting.
    """

    def switched(self) -> AbstractContextManager[None]:
        """Return the context in which the command computes."""
        if not self.no_engine:
            return contextlib.nullcontext()
        from elastic_jax import _engine

        return _engine.switched(False)


@dataclass(frozen=True, kw_only=True)
class Devices:
    """Flags for the devices that a command computes on, or plans for."""

    num_devices: int | None = None
    """Spread the workers over this many GPUs or TPUs, or virtual devices of the CPU."""
    devices_per_worker: int = 1
    """Split the parameters, optimiser state and batch of each worker over this many devices.
    Example: --num-workers 2 --num-devices 8 --devices-per-worker 4."""

    def mesh(self, num_workers: int | None = None) -> Mesh | None:
        """Return the mesh that the flags ask for, or None.

        Raise a `ValueError` if the workers do not fit the mesh.
        """
        import jax

        from elastic_jax import devices
        from elastic_jax._core import arguments

        if self._is_dry_run():  # the GPUs of this machine, if it has any, are not those that it plans for
            jax.config.update("jax_platforms", "cpu")
        per_worker = arguments.positive_integer("--devices-per-worker", self.devices_per_worker)
        num_devices, description = self._count_devices()
        if num_devices is None:
            if per_worker == 1:
                return None
            example = per_worker * (num_workers or 1)
            raise ValueError(f"--devices-per-worker = {per_worker} needs --num-devices, e.g. --num-devices {example}")
        check_layout(description, num_devices, per_worker, num_workers)
        if num_devices != 1 and not self.is_multiprocess():
            devices.request_cpu_devices(num_devices)
        return devices.make_mesh(num_devices, devices_per_worker=per_worker)

    def is_multiprocess(self) -> bool:
        """Return whether this command runs in several processes."""
        return False

    def _is_dry_run(self) -> bool:
        return getattr(self, "dry_run", False)

    def _count_devices(self) -> tuple[int | None, str]:
        """Return the number of devices, and the words for it in an error."""
        from elastic_jax._core import arguments

        number = None if self.num_devices is None else arguments.positive_integer("--num-devices", self.num_devices)
        return number, f"--num-devices = {number}"


def check_layout(given: str, num_devices: int, per_worker: int, num_workers: int | None) -> None:
    """Check that the devices form groups with equally many workers.

    If they do not, raise a `ValueError` that suggests values that fit.

    Args:
        given: the words that name the number of devices in the error.
        num_devices: the number of devices, over all processes.
        per_worker: the number of devices in a group.
        num_workers: the number of workers, or None if it is not known yet.
    """
    fitting = num_devices // math.gcd(num_devices, num_workers or num_devices)
    if num_devices % per_worker:
        sizes = [str(size) for size in range(fitting, num_devices + 1, fitting) if num_devices % size == 0]
        raise ValueError(f"--devices-per-worker = {per_worker} does not divide {given}; it can be {', '.join(sizes)}")
    num_groups = num_devices // per_worker
    if num_workers is not None and num_workers % num_groups:
        groups = f" in groups of --devices-per-worker = {per_worker}" if per_worker > 1 else ""
        raise ValueError(
            f"--num-workers = {num_workers} cannot be split evenly over {given}{groups}; give --devices-per-worker "
            f"{fitting}, or a multiple of {num_groups} workers, or fewer devices"
        )


@dataclass(frozen=True, kw_only=True)
class Distributed(Devices):
    """Flags for running one command in several processes.

    All processes compute, and only the first prints and writes.
    """

    num_devices: int | None = None
    """Spread the workers of large runs over this many GPUs, TPUs or virtual CPU devices.

    With several processes, each process has this many virtual devices, but uses all
    GPUs or TPUs that it sees. Under SLURM and Open MPI, a process sees one GPU.
    """
    distributed: bool = False
    """Compute in several processes together.

    The processes find each other under SLURM, Open MPI and Kubernetes, and on TPU pods.
    Elsewhere, also give --coordinator, --num-processes and --process.
    """
    coordinator: str | None = None
    """HOST:PORT of process 0, if the processes do not find each other.

    Give it together with --num-processes and --process.
    """
    num_processes: int | None = None
    """Number of processes."""
    process: int | None = None
    """Index of this process, counted from 0."""

    def is_multiprocess(self) -> bool:
        """Return whether this command runs in several processes.

        A dry run always uses one process, even if it plans for several.
        """
        asked = self.distributed or (self.coordinator, self.num_processes, self.process) != (None, None, None)
        return asked and not self._is_dry_run()

    @contextmanager
    def joined(self) -> Iterator[bool]:
        """Connect to any other processes; yield whether this one prints and writes."""
        if not self.is_multiprocess():
            yield True
            return
        import jax

        from elastic_jax import devices, processes
        from elastic_jax._core import arguments

        if self.num_devices is not None:
            devices.request_cpu_devices(arguments.positive_integer("--num-devices", self.num_devices))
        processes.start(self.coordinator, num_processes=self.num_processes, process=self.process)
        if jax.process_index() == 0:
            if warning := _unused_devices_warning(self.num_devices, jax.local_devices()):
                print(warning, file=sys.stderr)
            yield True
            return
        with open(os.devnull, "w", encoding="utf-8") as nowhere, contextlib.redirect_stdout(nowhere):
            yield False

    def _count_devices(self) -> tuple[int | None, str]:
        import jax

        from elastic_jax._core import arguments

        if self.is_multiprocess():
            return jax.device_count(), f"the {jax.device_count()} devices of {jax.process_count()} processes"
        per_process, description = super()._count_devices()
        if self.num_processes is not None:  # in a dry run
            number = (per_process or 1) * arguments.positive_integer("--num-processes", self.num_processes)
            return number, f"the {number} devices of --num-processes = {self.num_processes}"
        return per_process, description

    @contextmanager
    def shared(self, run_dir: Path) -> Iterator[Path]:
        """Yield the folder for an experiment whose runs are spread over the mesh.

        All processes read the results that are computed in that folder. Processes other
        than the first write their figures and tables to a temporary folder.
        """
        from elastic_jax import processes
        from elastic_jax._io import files

        mesh = self.mesh()
        with processes.spreading(mesh), tempfile.TemporaryDirectory() as scratch:
            if processes.writes(mesh):
                for name in SHARED if self.is_multiprocess() else ():
                    (run_dir / name).mkdir(parents=True, exist_ok=True)
                processes.exchange(mesh, (0,))
                yield run_dir
                return
            if files.is_visible(config := run_dir / "config.json"):  # an older folder continues with its settings
                Path(scratch, config.name).write_bytes(config.read_bytes())
            processes.exchange(mesh, (0,))
            for name in SHARED:
                files.is_visible(run_dir / name, wait=True)
                Path(scratch, name).symlink_to((run_dir / name).resolve())
            yield Path(scratch)


SHARED = ("pieces", "runs")
"""Subfolders that experiments read back."""
NAMES = ("distributed", "coordinator", "num_processes", "process")
"""Flags that say how processes find each other; they may change when a run is resumed."""


def _unused_devices_warning(num_devices: int | None, local_devices: Sequence[Device]) -> str | None:
    """Return a warning if --num-devices differs from the GPUs or TPUs in use, or None."""
    if num_devices in (None, len(local_devices)):
        return None
    kind = local_devices[0].platform.upper()
    numbers = ",".join(str(number) for number in range(num_devices))
    hint = f"; with one process for each machine, JAX_LOCAL_DEVICE_IDS={numbers} lets it see {num_devices}"
    warning = f"--num-devices {num_devices} has no effect: each of several processes uses all {kind}s that it sees"
    return f"{warning}, {len(local_devices)}{hint if kind == 'GPU' else ''}"


def quit_with(status: int) -> NoReturn:
    """End this process; at once if the processes of its run have been aborted."""
    processes = sys.modules.get("elastic_jax.processes")  # not imported if there is only one process
    if processes is not None and processes.has_given_up():
        processes.leave(status)
    sys.exit(status)


MAY_CHANGE = (
    *("json", "num_steps", "run_dir", "checkpoint_every", "root", "widen", "final_seeds", "dry_run", "accelerator"),
    *("no_engine", "details", "all_entries", "log", "style", "font", "x", "seed_strategy", "on_change"),
    *("num_rounds", "tensorboard", "mean_of_last", "cell"),
    *NAMES,
)


_PROBLEM = (
    f"What to minimise: {', '.join(problems.names())}. Or one of your own: ./my_problem.py or my_package.my_problem; "
    "`elastic-jax new my_problem --problem` writes one."
)


class DefaultInterval(int):
    """A `--measure-every` that the user has not chosen.

    With such an interval, a costly objective may be measured less often.
    """


DEFAULT_INTERVAL = DefaultInterval(10)


@dataclass(frozen=True)
class Flags:
    """The flags that `train` and `sweep` share."""

    algorithm: str
    """A variant, or a method by its usual name, such as DDP or DiLoCo.

    `elastic-jax list` shows them. You can also give your own variant: ./my_sgd.py or
    my_package.my_sgd.
    """
    problem: Annotated[str, tyro.conf.arg(help=_PROBLEM)]
    data: str | None = None
    """The data set, for problems that take one.

    `elastic-jax data list` shows the data sets. You can also give your own file: a CSV
    table, a numpy.savez file with x_train, y_train, x_test and y_test, or LIBSVM text.
    """
    target: str | None = field(default=None, kw_only=True)
    """The column of a CSV table to predict; default: target, label, class or y."""
    prepare: bool = field(default=False, kw_only=True)
    """Preprocess a CSV table, and print what was done with each column.

    This fills gaps, encodes categories, standardises numbers, and leaves out
    identifiers. The preprocessing is fitted on the training part.
    """
    drop: Annotated[tuple[str, ...], tyro.conf.arg(metavar="COLUMN ...")] = field(default=(), kw_only=True)
    """Leave these columns of a CSV table out, e.g. --drop Name 'Ticket number'."""
    root: Path | None = None
    """Folder of the data sets; default $ELASTIC_JAX_DATA, or ~/.cache/elastic_jax."""
    num_workers: int = 8
    """Number of workers."""
    num_steps: int = 1000
    """Number of steps; each is one update of the global parameters."""
    step_size: float | None = None
    """Step size α > 0; default 0.1, or a preset's own default."""
    set: Assignments = ()
    """Further arguments of the variant.

    Example: --set period=8 'delays=uniform(4)' 'compressor=top_k(0.01)'
    error_feedback=True 'optimizer=adam(0.001)'. In a schedule, num_updates is the
    length of the run: 'optimizer=adam(linear_schedule(0.01,0,num_updates))', and epoch
    that of an epoch: 'optimizer=sgd(linear_schedule(0,0.1,5*epoch))'.
    """
    clock: str | None = field(default=None, kw_only=True)
    """Seconds that a worker needs for a gradient.

    Give a CSV file with the columns worker and seconds, or a clock: --clock steps.csv,
    or --clock 'exponential(0.1)'. The result then includes simulated seconds.
    """
    link: str | None = field(default=None, kw_only=True)
    """Network between the workers, by latency in seconds and bits per second.
    Example: --link 'link(0.001, 1e9)'."""
    problem_set: Assignments = ()
    """Further arguments of the problem.

    Example: --problem-set batch_size=16 split=dirichlet alpha=0.1. For full gradients
    on consecutive parts of the file, give batch_size=None split=in_order.
    """
    seed: int = 0
    """Seed of the initial parameters, the schedule and the samples.

    To change the seed of the data split, give --problem-set seed=...
    """
    num_seeds: int = 1
    """Number of runs, each with its own batches and schedule.

    The runs share the data split and, by default, the initial parameters.
    """
    own_starts: bool = field(default=False, kw_only=True)
    """Give each run of --num-seeds its own initial parameters."""
    seed_strategy: SeedStrategy = field(default="auto", kw_only=True)
    measure_every: int = DEFAULT_INTERVAL
    """Steps between two measurements.

    The objective needs all training data, so it is part of only every tenth
    measurement. Without this flag, a costly objective is measured less often, so that
    it takes at most a tenth of a long run's operations. A short run of train
    measures it only at the end, and a sample of it before.
    """
    measure_last_epochs: int | None = field(default=None, kw_only=True)
    """Measure the accuracies and other costly metrics of --measure only after each of so many last epochs."""
    checkpoint_every: int | None = None
    """Save a checkpoint every so many steps; default: only at the end or when interrupted."""
    on_change: Literal["raise", "continue"] = field(default="raise", kw_only=True)
    """Refuse to resume, or continue, if your loss or variant has changed since the run began."""

    def __post_init__(self) -> None:
        # a run is recorded, and its folder is named, in the same way for "DiLoCo" and "diloco"
        object.__setattr__(
            self, "algorithm", re.sub(r"[^,]+", lambda name: algorithms.spelled(name[0]), self.algorithm)
        )

    def source(self, *, regression: bool) -> Source:
        """Return where the problem comes from."""
        from elastic_jax.cli._inputs import Source

        return Source(
            self.problem, self.problem_set, self.data, self.root, regression, self.target, self.prepare, self.drop
        )

    def default_name(self, algorithm: str) -> str:
        """Return ALGORITHM-PROBLEM-DATA-SEED, the default name of a run folder."""
        data = [Path(self.data).name] if self.data else []
        modules = [Path(name).name.removesuffix(".py") for name in (algorithm, self.problem)]
        return "-".join([*modules, *data, str(self.seed)])

    def check_ranges(self, measure: Sequence[str]) -> None:
        """Raise a `ValueError` that names the flag if a number or a name of `--measure` is invalid."""
        from elastic_jax import run
        from elastic_jax._core import arguments
        from elastic_jax.run import _usual

        arguments.positive_integer("--num-workers", self.num_workers)
        arguments.integer("--num-steps", self.num_steps, low=1, high=run.INIT - 1)
        arguments.positive_integer("--measure-every", self.measure_every)
        arguments.positive_integer("--num-seeds", self.num_seeds)
        arguments.integer("--seed", self.seed, low=-(2**63), high=2**63 - 1)
        for name in measure:
            arguments.one_of("--measure", name, _usual.OF_GRADIENTS + _usual.OF_OBJECTIVE)
        _usual.check_last_epochs(self.measure_last_epochs, measure)

    @property
    def chosen_interval(self) -> int | None:
        """`--measure-every`, if the user has given it."""
        return None if isinstance(self.measure_every, DefaultInterval) else self.measure_every

    def config(self) -> dict[str, Any]:
        """Return the flags that define the run, and so cannot change when it resumes."""
        flags = {name: value for name, value in asdict(self).items() if name not in MAY_CHANGE}
        flags["measure_every"] = int(self.measure_every)
        return {name: list(value) if isinstance(value, tuple) else value for name, value in flags.items()}

    @classmethod
    def defaults(cls) -> dict[str, Any]:
        """Return the values to assume for flags that an older record does not have.

        If the default of a flag changes, its old default belongs here.
        """
        return {field.name: field.default for field in fields(cls) if field.default is not MISSING}
