"""Dry runs: estimate the time and memory that code needs on an accelerator.

A dry run executes only cheap programs. It lowers all other programs for the
accelerator, and records their cost.

    with dry_run.recording(costs.ACCELERATORS["h100"]) as programs:
        train()
    hours = sum(each.seconds(costs.ACCELERATORS["h100"]) for each in programs) / 3600

Programs that are not executed return arrays of ones, so the surrounding code must
accept any result. Results above 1 GiB, such as the parameters from `problem.init`, are
not allocated.

`run.run` takes no steps, and needs only the shapes of the parameters,
`jax.eval_shape(problem.init, key)`. With a mesh, which may consist of virtual devices,
the loop of the run is compiled to find the memory and traffic of one device, see
`run.footprint`. If XLA's GPU compiler is installed, it compiles the loops of all runs
for a GPU.

A program's `memory` is per device. A run with a mesh has the details in `on_mesh`. Add
`start_bytes` if you keep the initial parameters on the devices, as `sweep` and
`--prove` do. Only runs are compiled. The memory of any other program on a mesh is its
traced estimate, divided by the number of devices per worker.

The hours add up matrix products at 70 % of the peak rate, memory traffic at the published
bandwidth, and 1.2 µs per operation; these figures are fitted to an H200. They assume work
that the devices share evenly, and no time for compiling or for traffic between devices.
Without a GPU, attention is counted without cuDNN's kernel. Work in float64 is counted
at the accelerator's rates, too. If a simulated time ends a run, its largest possible
number of steps is counted. Missing data sets are replaced by random data of their size.
A dry run of `sweep` covers the given grid, without `--widen`.

A run fits into a GPU if it needs at most the 75 % of the memory that JAX takes by
default, or the share in `XLA_CLIENT_MEM_FRACTION`. The output says where the memory of
runs comes from:

- the GPU's compiler, if it is installed. It cannot know cuDNN's workspace, NCCL's
  buffers, or the kernels that tuning would choose. A GPU that is given by its figures
  is compiled as an A100;
- otherwise the CPU's compiler, for a run with a mesh. It cannot know an accelerator's
  temporary arrays and collectives;
- otherwise the traced program, which cannot know what a compiler fuses or copies.
"""

from __future__ import annotations

import contextlib
import math
import os
import tempfile
import threading
import time
import warnings
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple, cast
from unittest import mock

import jax
import numpy as np
from jax.sharding import NamedSharding
from rich.table import Table
from rich.text import Text

from elastic_jax import _engine, costs
from elastic_jax._core import arguments, arrays, layouts, limits, platforms, pytrees
from elastic_jax._engine import jax_internals
from elastic_jax._engine.jax_internals import ClosedJaxpr
from elastic_jax._io import texts, units
from elastic_jax._reports import provenance
from elastic_jax._reports.console import Console, page
from elastic_jax.costs import Accelerator, Cost
from elastic_jax.data import stand_ins

CHEAP = 1e8
"""Number of floating-point operations, or of bytes, up to which a program is executed."""
MOST_ALLOCATED = 2**30
"""Size in bytes above which a program's results are not allocated, see `ones`."""
TOLD_EVERY = 15.0
"""Seconds between two lines of progress in a log."""
COMPILED = (
    "Memory and traffic on a mesh are read from a program that was compiled for virtual CPU devices, not for a GPU or "
    "TPU, whose compilers choose other temporary arrays and collectives."
)
TRACED = "No compiler was asked: memory is estimated from the traced programs, which is rough."
FOR_GPU = (
    "Memory and traffic of runs are read from XLA's GPU compiler, for an {}. It does not tune kernels here, so the "
    "workspace of cuDNN's convolutions is missing, and so are the buffers of NCCL."
)
EXTRA = 'To ask the GPU\'s compiler, install the extra "gpu-compiler"; it does not need a GPU.'


class OnMesh(NamedTuple):
    """The bytes that one device of a mesh holds and receives in a run.

    The figures are read from the loop, as compiled for that mesh.
    """

    num_devices: int
    devices_per_worker: int
    state_bytes: float
    """The device's share of the states of all seeds and points."""
    loop_bytes: float
    """The rest of the loop's memory: data, gradients, activations and measurements."""
    start_bytes: float
    """The device's share of the initial parameters, unless donated; not in `memory`."""
    between_workers_bytes: float
    """Bytes received from the devices of other workers in the busiest step.

    In that step, averages and all measurements are due.
    """
    between_workers_always_bytes: float
    """The part of `between_workers_bytes` that is received in every step."""
    within_worker_bytes: float
    """Bytes received from the other devices of the same worker in the busiest step."""
    within_worker_always_bytes: float
    """The part of `within_worker_bytes` that is received in every step."""


class Planned(NamedTuple):
    """A program that was recorded instead of executed."""

    name: str
    num_steps: int
    """Number of calls, or of steps of `run.run`."""
    cost: Cost
    """Total cost of all calls or steps, on all devices."""
    memory: float
    """Bytes on one device: the arguments, and the peak memory in addition to them."""
    on_mesh: OnMesh | None = None
    """The figures of one device if this is a run with a mesh, and None otherwise."""

    def seconds(self, accelerator: Accelerator) -> float:
        """Return the expected duration on an accelerator.

        The devices are assumed to share the work evenly, and their traffic to take no
        time.
        """
        return self.cost.seconds(accelerator, self.on_mesh.num_devices if self.on_mesh else 1)


@dataclass(eq=False)
class Recorder:
    """The programs recorded in a dry run, each lowered for an accelerator."""

    accelerator: Accelerator
    programs: list[Planned] = field(default_factory=list)
    is_computing: bool = False
    """True if all programs are executed at the moment, see `computing`."""
    known: dict[Hashable, Any] = field(default_factory=dict)
    """Cached costs of the steps of `run.run`.

    Runs that differ only in their seed are thus analysed once.
    """
    devices_per_worker: int = field(default=1, kw_only=True)
    """Number of devices per worker in the last mesh.

    Results that were not allocated are assumed to be split over this many devices.
    """
    chip: str | None = field(default=None, kw_only=True)
    """The GPU for which the loops of runs are compiled; None without its compiler."""
    _lowered: set[Hashable] = field(default_factory=set)

    def lower(self, kind: Hashable, make: Callable[[], ClosedJaxpr]) -> None:
        """Lower the program that `make` returns, once for each `kind`.

        Programs of the same kind may differ in a step size, for example.

        Raises:
            Exception: any error of JAX if the program cannot be lowered for the
                accelerator.
        """
        if kind in self._lowered:
            return
        program = make()

        def function(consts: Sequence[Any], *args: Any) -> Any:  # constants as arguments are not copied into the text
            return jax_internals.eval_jaxpr(program.jaxpr, consts, *args)

        shapes = pytrees.shapes(program.in_avals)
        jax.jit(function).trace(program.consts, *shapes).lower(lowering_platforms=(self.accelerator.platform,))
        self._lowered.add(kind)

    def answer(
        self, name: str, program: ClosedJaxpr, args: Sequence[Any], run: Callable[[], Sequence[Any]]
    ) -> Sequence[Any] | None:
        """Execute a cheap program; record any other program and return ones.

        The result None tells the caller to execute the program, now and in future.
        """
        if self.is_computing:
            return run()
        cost = costs.of(program, args)
        has_keys = any(map(arrays.has_key_dtype, program.out_avals))
        if has_keys or max(cost.flops + cost.flops_bfloat16, cost.num_bytes) <= CHEAP:
            return None if costs.of(program).is_complete else run()  # its loops may be longer in the next call

        self.lower((name, cost, *program.in_avals), lambda: program)
        argument_bytes = sum(array.nbytes for array in (*program.consts, *args) if hasattr(array, "nbytes"))
        meshes = [arg.sharding.mesh for arg in args if isinstance(getattr(arg, "sharding", None), NamedSharding)]
        if meshes:
            self.devices_per_worker = layouts.devices_per_worker(meshes[0])
        num_shares = self.devices_per_worker if meshes or any(map(is_unallocated, args)) else 1
        self.programs.append(Planned(name, 1, cost, (argument_bytes + cost.memory) / num_shares))

        if sum(aval.size * aval.dtype.itemsize for aval in program.out_avals) > MOST_ALLOCATED:
            return list(ones(program.out_avals))
        # Transfers need no program of their own. Nothing else waits for them, so pending ones would fill the memory.
        return [jax.device_put(np.ones(aval.shape, aval.dtype)).block_until_ready() for aval in program.out_avals]


_recorder: Recorder | None = None


def recorder() -> Recorder | None:
    """Return the recorder of the current dry run; None outside of one."""
    return _recorder


@contextmanager
def recording(accelerator: Accelerator) -> Iterator[list[Planned]]:
    """Start a dry run; yield the list of recorded programs, in order.

    Raises:
        NotImplementedError: see `jax_internals.intercept_calls`.
    """
    global _recorder
    new_recorder = Recorder(accelerator, chip=_choose_chip(accelerator))
    backend = "gpu" if accelerator.platform == "cuda" else accelerator.platform
    with (
        jax_internals.intercept_calls(new_recorder.answer),
        stand_ins.allowed(),
        platforms.tracing_for(backend),
        mock.patch.object(jax, "default_backend", return_value=backend),  # for the user's code
        # the run is meant for another machine, so this one's memory does not limit it
        mock.patch.object(limits, "device_memory", return_value=limits.Memory(math.inf, "a dry run")),
    ):
        _recorder = new_recorder
        try:
            yield new_recorder.programs
        except EndedError:
            pass
        finally:
            _recorder = None
            costs.clear()


def _choose_chip(accelerator: Accelerator) -> str | None:
    """Return the GPU to compile for; an A100 if only the GPU's figures are known."""
    chip = next((name for name in _engine.gpu_compiler.CHIPS if name in accelerator.name), "A100")
    return chip if accelerator.platform == "cuda" and _engine.gpu_compiler.devices(chip) else None


@contextmanager
def computing() -> Iterator[None]:
    """Execute all programs within this context, for results that later code depends on."""
    with mock.patch.object(_recorder, "is_computing", True) if _recorder else contextlib.nullcontext():
        yield


def ones(shapes: Any) -> Any:
    """Return arrays of ones with these shapes, each using the memory of one number.

    Shapes of keys are returned unchanged.
    """
    return jax.tree.map(
        lambda shape: (
            np.broadcast_to(np.ones((), shape.dtype), shape.shape) if isinstance(shape.dtype, np.dtype) else shape
        ),
        shapes,
    )


def is_unallocated(array: Any) -> bool:
    """Return whether an array came from `ones`, so that a copy would allocate it."""
    return getattr(array, "size", 0) > 1 and not any(getattr(array, "strides", (1,)))


def for_shapes(params: Any) -> Any:
    """Replace the `jax.ShapeDtypeStruct`s of a tree by `ones` during a dry run.

    Outside of a dry run, the tree is returned unchanged.
    """
    if _recorder is None:
        return params
    return jax.tree.map(lambda leaf: ones(leaf) if isinstance(leaf, jax.ShapeDtypeStruct) else leaf, params)


class EndedError(BaseException):
    """Raised to end a dry run where the following code would need real results."""


def end() -> None:
    """End a dry run before results are examined; do nothing outside of a dry run."""
    if _recorder is not None:
        raise EndedError


class Need(NamedTuple):
    """The total cost of all programs with the same name."""

    name: str
    num_programs: int
    num_steps: int
    flops: float
    memory_bytes: float
    """Peak memory of a device in the largest program.

    On a mesh, it includes the initial parameters unless they are donated.
    """
    hours: float
    is_complete: bool
    """False if a loop was counted only once.

    That happens if its number of iterations depends on computed values.
    """
    on_mesh: OnMesh | None = None
    """Figures of the largest run with a mesh; None if there is none."""


def plan(
    experiment: Callable[..., object], config: Any, *, size: str, name: str, accelerator: str
) -> tuple[dict[str, Any], int]:
    """Print what an experiment needs, and return the record and an exit status.

    The status is 1 if the experiment exceeds the accelerator's memory.
    """
    with tempfile.TemporaryDirectory() as folder:
        work = partial(experiment, config, size=size, run_dir=Path(folder))
        return report(work, name=f"{name}, size {size}", accelerator=accelerator)


def report(work: Callable[[], object], *, name: str, accelerator: str) -> tuple[dict[str, Any], int]:
    """Print what `work()` needs in a dry run, and return the record and an exit status.

    The status is 1 if a device has too little memory.

    Args:
        work: a function that runs any code. What it prints is not shown.
        name: the name to show in the title.
        accelerator: the name of an accelerator, or its memory and rate, see
            `costs.accelerator`.
    """
    hardware = costs.accelerator(arguments.instance("accelerator", accelerator, str, 'e.g. "h100"'))
    usable = hardware.usable_memory
    with (
        open(os.devnull, "w", encoding="utf-8") as devnull,
        contextlib.redirect_stdout(devnull),
        warnings.catch_warnings(),
        np.errstate(all="ignore"),
        recording(hardware) as programs,
        stand_ins.allowed() as missing_datasets,
        _show_progress(f"lowering all programs of {name} for {hardware.name}", programs),
    ):
        warnings.filterwarnings("ignore", "Mean of empty slice")  # statistics of the ones that programs return
        active_recorder = cast(Recorder, recorder())
        work()

    program_needs = needs(programs, hardware)
    memory = max((need.memory_bytes for need in program_needs), default=0.0)
    hours = sum(need.hours for need in program_needs)
    is_complete = all(need.is_complete for need in program_needs)
    fits = memory <= usable
    mesh_runs = {need.name: need.on_mesh for need in program_needs if need.on_mesh}
    num_devices = max((on_mesh.num_devices for on_mesh in mesh_runs.values()), default=1)

    compiler: str | None
    if active_recorder.chip:
        compiler = "gpu"
        memory_source = FOR_GPU.format(active_recorder.chip)
    elif mesh_runs:
        compiler = "cpu"
        memory_source = COMPILED
    else:
        compiler = None
        memory_source = TRACED

    title = f"{name}, on {'one' if num_devices == 1 else f'{num_devices} of'} {hardware.name}"
    _show_costs(program_needs, memory, hours, is_complete=is_complete, title=title, is_spread=num_devices > 1)
    for run_name, on_mesh in mesh_runs.items():
        _show_device(run_name, on_mesh)
    page().print(memory_source)
    if hardware.platform == "cuda" and not _choose_chip(hardware):
        page().print(EXTRA)
    if missing_datasets:
        page().print(
            f"Not on this machine: {', '.join(sorted(missing_datasets))}. Random data of that size were used instead."
        )
    _show_fit(memory, hardware)

    record = {
        "accelerator": hardware.name,
        "compiler": compiler,
        "programs": [need._asdict() | {"on_mesh": need.on_mesh and need.on_mesh._asdict()} for need in program_needs],
        "memory_bytes": memory,
        "usable_bytes": usable,
        "fits": fits,
        "hours": hours,
        "is_complete": is_complete,
        "commit": provenance.commit(),
        "versions": provenance.versions(),
    }
    return record, int(not fits)


@contextmanager
def _show_progress(text: str, programs: Sequence[Planned]) -> Iterator[None]:
    """Show what has been recorded so far.

    A terminal gets one line that is updated, and a log gets a new line now and then.
    """
    console = Console(stderr=True)
    start = time.perf_counter()
    is_over = threading.Event()

    def report_periodically(show: Callable[[Text], None], seconds: float) -> None:
        while not is_over.wait(seconds):
            last = f", the last {programs[-1].name}" if programs else ""
            show(Text(texts.visible(f"{text}: {len(programs):,} in {time.perf_counter() - start:.0f} s{last}")))

    with console.status(Text(texts.visible(text))) as status:
        thread_args = (
            (status.update, 0.5) if console.is_terminal else (partial(console.print, soft_wrap=True), TOLD_EVERY)
        )
        thread = threading.Thread(target=report_periodically, args=thread_args)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()


def _show_fit(memory: float, hardware: Accelerator) -> None:
    capacity = f"{hardware.memory / 1e9:.0f} GB"
    usable = hardware.usable_memory
    needed = units.as_bytes(memory)
    usable_note = ""
    if usable < hardware.memory:
        usable_note = f" JAX takes {usable / hardware.memory:.0%} of them, {units.as_bytes(usable)}."
    reduce_hint = "A run needs less with more --devices-per-worker, smaller batches, or --seed-strategy loop."

    if memory <= usable:
        page().print(f"It fits: a device needs {needed} of its {capacity}.{usable_note}")
    elif memory <= hardware.memory:
        # JAX refuses to have both names
        variable = next(filter(os.environ.get, costs._MEMORY_FRACTION_VARIABLES), costs._MEMORY_FRACTION_VARIABLES[0])
        fraction_hint = f"Set {variable}={math.ceil(100 * memory / hardware.memory) / 100:g} or more."
        page().print(
            f"It does not fit: a device needs {needed} of its {capacity}.{usable_note} {fraction_hint} {reduce_hint}",
            style="red",
        )
    else:
        page().print(f"It needs more than the {capacity} of {hardware.name}: {needed}. {reduce_hint}", style="red")


def needs(programs: Iterable[Planned], accelerator: costs.Accelerator) -> list[Need]:
    """Sum up the programs by name, longest first."""
    program_needs = []
    for name, group in groupby(sorted(programs, key=attrgetter("name")), attrgetter("name")):
        calls = list(group)
        mesh_runs = [planned for planned in calls if planned.on_mesh]
        need = Need(
            name=name,
            num_programs=len(calls),
            num_steps=sum(planned.num_steps for planned in calls),
            flops=sum(planned.cost.flops + planned.cost.flops_bfloat16 for planned in calls),
            memory_bytes=max(
                planned.memory + (planned.on_mesh.start_bytes if planned.on_mesh else 0) for planned in calls
            ),
            hours=sum(planned.seconds(accelerator) for planned in calls) / 3600,
            is_complete=all(planned.cost.is_complete for planned in calls),
            on_mesh=max(mesh_runs, key=attrgetter("memory")).on_mesh if mesh_runs else None,
        )
        program_needs.append(need)
    return sorted(program_needs, key=attrgetter("hours"), reverse=True)


def _show_costs(
    program_needs: list[Need], memory: float, hours: float, *, is_complete: bool, title: str, is_spread: bool
) -> None:
    caption = (
        f"Expected at {costs.UTILISATION:.0%} of the published rate of products, the published bandwidth, and at least "
        f"{1e6 * costs.LAUNCH_OVERHEAD:g} µs for each operation; nothing was run."
    )
    if is_spread:
        caption += " Memory is that of one device. Hours assume evenly shared work, and no time for traffic."
    if not is_complete:
        caption += " ≥: a loop whose length depends on computed values counts once."

    table = Table(title=Text(texts.visible(title), style="table.title"), caption=caption)
    for heading in ("program", "runs", "steps", "FLOPs", "memory (GB)", "hours"):
        table.add_column(heading, justify="left" if heading == "program" else "right", overflow="fold")
    runs = sum(need.num_programs for need in program_needs)
    steps = sum(need.num_steps for need in program_needs)
    total = Need("all", runs, steps, sum(need.flops for need in program_needs), memory, hours, is_complete)
    for need in (*program_needs, total):
        if need is total:
            table.add_section()
        prefix = "" if need.is_complete else "≥ "
        table.add_row(
            need.name,
            f"{need.num_programs:,}",
            f"{need.num_steps:,}",
            f"{prefix}{need.flops:.1e}",
            f"{need.memory_bytes / 1e9:.2f}",
            f"{prefix}{_format_hours(need.hours)}",
        )

    page().print(table)


def _show_device(name: str, on_mesh: OnMesh) -> None:
    table = Table(f"{name}: one of {on_mesh.num_devices} devices, {on_mesh.devices_per_worker} a worker")
    table.add_column("bytes", justify="right")
    busiest = "  in a step with averages and all measurements"
    rows = (
        ("holds its share of the state", on_mesh.state_bytes),
        ("  and of the initial parameters", on_mesh.start_bytes),
        ("  and data, gradients, activations and measurements", on_mesh.loop_bytes),
        ("receives from other workers, in every step", on_mesh.between_workers_always_bytes),
        (busiest, on_mesh.between_workers_bytes),
        ("receives within its worker, in every step", on_mesh.within_worker_always_bytes),
        (busiest, on_mesh.within_worker_bytes),
    )
    for label, num_bytes in rows:
        table.add_row(label, units.as_bytes(num_bytes))
    page().print(table)


def _format_hours(hours: float) -> str:
    """Return hours with two significant digits, since they rest on an assumed utilisation."""
    return f"{hours:.2f}" if hours < 1 else f"{float(f'{hours:.2g}'):,g}"
