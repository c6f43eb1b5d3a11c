"""Train any variant on any problem, and report, for `elastic-jax train`."""

from __future__ import annotations

import importlib
import warnings
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh
from rich.table import Table

from elastic_jax import bands, base, oracles, processes, run, stacked
from elastic_jax._core import arguments, layouts
from elastic_jax._io import units
from elastic_jax._methods import timetables
from elastic_jax._migrations.commands import NEWER_METRICS
from elastic_jax._reports.console import Console, counting_seconds, page
from elastic_jax._reports.plain_data import plain
from elastic_jax.base import Algorithm, Params, Problem
from elastic_jax.cli import _tensorboard
from elastic_jax.metrics import Metric
from elastic_jax.problems import supervised
from elastic_jax.run import _cores, _final_pass, _intervals, _launch, _usual
from elastic_jax.run._doubts import DISTANCE_BETWEEN, objective_rise, shared_by_seeds
from elastic_jax.run._footprint import bytes_per_device
from elastic_jax.run._loop import while_compiling
from elastic_jax.run._results import SAMPLED
from elastic_jax.run._storage import run_folder
from elastic_jax.run._updates import with_num_updates

# Stage 1: prepare the algorithm, the initial parameters and the metrics.


class Prepared(NamedTuple):
    """A run that can start."""

    problem: Problem
    algorithm: Algorithm
    params: Params
    """[...], the initial parameters."""
    run_dir: Path
    start: partial[run.Result]
    """`run.run` with all its arguments."""
    chosen_mesh: Mesh | None
    """The mesh that `_cores` has chosen after the problem was built without one."""


def steps_of_rounds(algorithm: Algorithm, num_rounds: int) -> tuple[int, int]:
    """Return the number of steps in `--num-rounds`, and in one round; print them."""
    if (lengths := timetables.round_lengths(base.hyper_parameters(algorithm))) is None:
        raise ValueError(f"--num-rounds does not apply: rounds of {algorithm.name} vary in length; give --num-steps")
    first, period = lengths
    num_rounds = arguments.integer("--num-rounds", num_rounds, low=1, high=(run.INIT - 1 - first) // period + 1)
    print(f"A round has {units.as_count(period, 'step')}")
    return first + (num_rounds - 1) * period, period


def prepare(
    build: Callable[..., Algorithm],
    bound: Mapping[str, Any],
    times: Mapping[str, Any],
    problem: Problem,
    *,
    num_steps: int,
    run_dir: Path,
    seed: int,
    own_starts: bool,
    interval: _intervals.Interval,
    measure: Sequence[str],
    last_epochs: int | None,
    mesh: Mesh | None,
    may_choose_mesh: bool,
    needs_whole_objective: bool,
    is_dry: bool,
    **options: Any,
) -> Prepared:
    """Build the algorithm and its metrics.

    `bound` are the arguments of `build`, `times` those of `metrics.total_seconds`, and
    `options` further ones of `run.run`.
    """
    build = partial(build, problem.oracle, num_workers=problem.num_workers)
    if not is_dry:
        _launch.check_state_fits(build(**bound), problem.init, mesh)
    params, key = _usual.params_and_key(problem, seed, is_dry=is_dry)
    algorithm = with_num_updates(build, params, problem, None if is_dry else num_steps)(**bound)
    chosen_mesh = None
    if may_choose_mesh:
        chosen_mesh = _cores.choose_mesh(algorithm, params, problem, run_folder.read_run_record(run_dir))

    planned = interval, num_steps, algorithm, params, problem, run_dir
    rarely = _intervals.choose_for_objective(*planned)
    sample_every = None if needs_whole_objective else _final_pass.choose_interval(*planned, rarely)
    window = _usual.last_epochs(last_epochs, measure, algorithm, params, problem, num_steps)
    measured = _usual.metrics_of_run(
        algorithm, params, problem, interval, None if sample_every else rarely, times, measure, run_dir, window
    )
    if sample_every:
        intensity = _final_pass.flops_per_parameter(problem, params)
        problem = _final_pass.with_fast_passes(problem, mesh or chosen_mesh, intensity)
        measured[SAMPLED] = _final_pass.sampled_objective(problem, sample_every)
    start = partial(
        run.run,
        algorithm,
        problem.init if own_starts else params,
        problem.data,
        num_steps=num_steps,
        key=key,
        metrics=run_folder.drop_newer_metrics(measured, run_dir, *NEWER_METRICS),
        mesh=mesh or chosen_mesh,
        run_dir=run_dir,
        **options,
    )
    return Prepared(problem, algorithm, params, run_dir, start, chosen_mesh)


# Stage 2: attach the checks of `--prove`. Violations are reported at once, and all verdicts at the end.

PROOFS = "proofs"
RATE_TERMS = "rate_terms"
OF_PROOFS = (PROOFS, RATE_TERMS, "rate_sums")
"""Metrics of `--prove`, which are not shown with the others."""


def start_of(prepared: Prepared, proofs: Proofs | None, *, to_tensorboard: bool = False) -> Callable[[], run.Result]:
    """Return the call that trains, watched by the checks if there are any."""
    start = prepared.start
    if to_tensorboard and processes.writes(start.keywords["mesh"]):
        start = partial(_with_tensorboard, prepared, metrics=start.keywords["metrics"])
    if proofs is None:  # parameters that were created on the mesh are large, and nothing else refers to them
        return partial(start, donate_params=hasattr(prepared.problem.init, "mesh"))
    return partial(proofs.watched, partial(start, metrics=start.keywords["metrics"] | proofs.metrics))


def _with_tensorboard(prepared: Prepared, watch: Callable[..., None] = lambda *_: None, **options: Any) -> run.Result:
    given = prepared.start.keywords
    has_seeds = given["seeds"] is not None
    with _tensorboard.watching(prepared.run_dir, given["metrics"], given["num_steps"], has_seeds=has_seeds) as write:

        def watch_and_write(*news: Any) -> None:
            write(*news)
            watch(*news)

        return prepared.start(watch=watch_and_write, **options)


class Proofs:
    """The theory checks of one run."""

    def __init__(
        self,
        prepared: Prepared,
        every: int,
        more: Sequence[str] = (),
        has_details: bool = False,
        all_entries: bool = False,
    ) -> None:
        """Choose the checks that apply.

        The checks are made in every step, and read every `every` steps. The convergence
        theorem is evaluated if the problem knows L and σ², or if the metrics in `more`
        measure them.
        """
        from proofs_check import live  # slow to import, and only needed with --prove

        problem, algorithm, params, run_dir, *_ = prepared
        self._live = live
        self._run_dir = run_dir
        self._has_details = has_details
        self._checks = live.checks(algorithm, params, problem, all_entries=all_entries)
        self._summary = partial(live.summary.of_run, algorithm, params, problem=problem, all_entries=all_entries)
        self.metrics: dict[str, Metric] = {PROOFS: live.metric(self._checks, every)}
        self.metrics |= live.answer.extra_metrics(algorithm, self._checks, problem, every, more, run_dir)
        self.bounds: list[dict[str, Any]] = []
        self._rate = partial(live.rate, algorithm) if {"curvature", "grad_variance"} <= set(more) else None
        if self._rate is not None:
            self.metrics[RATE_TERMS] = live.rate_terms(every)

    def watched(self, train: Callable[..., run.Result]) -> run.Result:
        """Train, and report violations on stderr as they occur.

        If the run diverges, print the verdicts before raising the error.
        """
        stderr = Console(stderr=True, soft_wrap=True, highlight=False)
        report_violations = self._live.Watch(self._checks, stderr.print)

        def watch(*news: Any) -> None:
            # Python is idle between chunks, so it can import what the figure will need.
            for name in ("matplotlib.pyplot", "matplotlib.backends.backend_pdf"):
                thread.submit(importlib.import_module, name)
            report_violations(*news)

        try:
            with ThreadPoolExecutor(1) as thread:
                return train(watch=watch)
        except run.Diverged as diverged:
            self.tell(diverged.result)
            raise

    def tell(self, result: run.Result) -> tuple[list[dict[str, Any]], int]:
        """Print the verdicts, and write them to the run folder.

        Return the verdicts as plain data, and the exit status.
        """
        verdicts = self._live.verdicts(self._checks, result.history[PROOFS][1])
        if self._has_details:
            page().print(self._live.table(verdicts))
        summary = self._summary(result, verdicts)
        if summary.rate:
            self.bounds = [summary.rate.as_bound()._asdict()]
        elif self._rate is not None:
            bound = self._rate(result.history)
            self.bounds = [bound._asdict()]
            if "curvature_distance" not in result.history:  # the answer of an earlier version's run has no rate
                page().print(bound.as_text(), highlight=False)
        print(f"\n{summary}")
        summary.save(self._run_dir)
        return self._live.as_json(verdicts), self._live.exit_status(verdicts)


# Stage 3: train.


def train(start: Callable[[], run.Result], prepared: Prepared) -> tuple[run.Result, list[str]]:
    """Call `start`; return the result with its whole objective, and remarks on how the devices were used."""
    problem, algorithm, params, *_ = prepared
    mesh = prepared.start.keywords["mesh"]
    announce_devices(mesh)
    remarks = []
    if not prepared.chosen_mesh:
        remarks = [_describe_layout(mesh, algorithm, params), _describe_strategy(problem, algorithm, params)]
    compile_evaluation = None if mesh else partial(supervised.compile_evaluation, problem, params)
    if SAMPLED in prepared.start.keywords["metrics"] and mesh is prepared.chosen_mesh:
        compile_evaluation = partial(_final_pass.compile_passes, problem, params, mesh)
    token = while_compiling.set(compile_evaluation)
    try:
        # the oracle has to find a mesh that was chosen after it was built
        with processes.spreading(mesh) if prepared.chosen_mesh else nullcontext():
            result = start()
    finally:
        while_compiling.reset(token)
    if SAMPLED in result.history:
        result = _final_pass.add_objective(result, problem, algorithm, mesh, prepared.run_dir)
    return result, remarks


def announce_devices(mesh: Mesh | None) -> None:
    """Print the devices before training, since JAX may have fallen back to the CPU."""
    print(f"Training on {1 if mesh is None else mesh.size} x {jax.devices()[0].device_kind}", flush=True)


def _describe_layout(mesh: Mesh | None, algorithm: Algorithm, params: Params) -> str:
    """Describe the groups of devices, and the bytes that a device holds.

    The result is "" if each worker is on one device.
    """
    if mesh is None or (size := layouts.devices_per_worker(mesh)) == 1:
        return ""
    state = jax.eval_shape(algorithm.init, jax.random.key(0), params)
    num_groups = layouts.num_groups(mesh)
    workers = units.as_count(algorithm.num_workers // num_groups, "worker")
    text = (
        f"{mesh.size} devices in {units.as_count(num_groups, 'group')} of {size}, with {workers} in a group: a device "
        f"holds {units.as_bytes(bytes_per_device([state], mesh))} "
        f"of the {units.as_bytes(stacked.num_bytes(state))} of a state"
    )
    if bytes_per_device([params], mesh) == stacked.num_bytes(params):
        needed = f"{layouts.SMALLEST_SPLIT:,} entries and an axis that {size} divides"
        text += f"; no parameter is split, since none has {needed}"
    return text


def _describe_strategy(problem: Problem, algorithm: Algorithm, params: Params) -> str:
    """Describe how the workers' gradients are computed; "" if the oracle has only one way."""
    k = base.num_active(algorithm, params, problem.data)
    views = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct((k, *leaf.shape), leaf.dtype), params)
    chosen = oracles.chosen_strategy(problem.oracle, views, problem.data)
    if chosen is None or k == 1:
        return ""
    groups = f" in {chosen.num_groups} groups" if chosen.num_groups > 1 else ""
    return f"{k} gradients a step: strategy={chosen.strategy}{groups}; --problem-set strategy=... changes it"


# Stage 4: evaluate and report the result.

_SINGLE_STEP_METRICS = ("loss", "consistency_distance_sq", "consensus_distance_sq", "staleness", "grad_second_moment")
_LABELS = {
    "loss": "loss of the batches",
    "consistency_distance_sq": "squared distance ‖x − v‖²",
    "consensus_distance_sq": "squared distance between views",
    "total_gradients": "gradients computed",
    "total_bits": "bits sent",
    "total_seconds": "simulated seconds",
    "grad_norm_sq": "squared gradient norm",
}
WITH_BANDS = ("grad_variance", "heterogeneity")
"""Metrics whose three entries are an estimate and the ends of its band.

In other metrics, the entries belong to the workers.
"""


def report(
    prepared: Prepared, result: run.Result, remarks: Sequence[str], data_name: str | None, measure: Sequence[str]
) -> dict[str, Any]:
    """Evaluate the model and print the last values; return {metrics, final, run_dir, layout}."""
    problem, _, _, run_dir, start, *_ = prepared
    mesh = start.keywords["mesh"]
    num_seeds = start.keywords["seeds"] or 1
    last_values = _last_values(result, num_seeds)
    scores = _usual.evaluate(problem, result, run_dir if processes.writes(mesh) else None)
    final = {name: plain(values) for name, values in (last_values | scores).items()}

    console = Console(soft_wrap=True)
    if data_name is not None and not scores:
        console.print(f"{data_name} has no held-out examples to evaluate the result on")
    heading = f"mean over {num_seeds} seeds [95 % interval]" if num_seeds > 1 else "value"
    table = Table(
        "after the last step", heading, caption=describe_seeds(num_seeds, own_starts=start.args[1] is problem.init)
    )
    table.add_row("steps", str(result.num_steps))
    for name, value in final.items():
        per_seed = np.array(value, float, ndmin=1)
        band = bands.of_metric(name, per_seed)
        if name in WITH_BANDS and num_seeds == 1:
            band = bands.Band(*result.history[name][1][-1])
        is_missing = np.isnan(band.middle) or (name == "total_seconds" and band.middle == 0)  # without a clock
        is_exact = name not in WITH_BANDS and np.ptp(per_seed) == 0
        label = _LABELS.get(name, name.replace("_", " "))
        if name in _SINGLE_STEP_METRICS:
            label += " in that step"
        if not is_missing:
            table.add_row(label, f"{band.middle:.6g}" if is_exact else bands.as_text(band))
        elif name in (*measure, *scores, "objective"):
            remarks = [*remarks, f"{name} has no finite value in this run"]
    console.print(table)

    if SAMPLED in result.history:
        remarks = [*remarks, f"The objective is costly, so its curve is {SAMPLED}; --measure-every gives a whole one"]
    for remark in filter(None, remarks):
        console.print(remark, highlight=False)
    device = f"{1 if mesh is None else mesh.size} x {jax.local_devices()[0].device_kind}"
    console.print(
        f"{result.seconds:.1f} s of training and {result.compile_seconds:.1f} s of compilation on {device}; the "
        f"results are in {run_dir}"
    )

    with counting_seconds("collecting measurements"):
        history = {
            name: {"steps": plain(steps), "values": plain(values)}
            for name, (steps, values) in result.history.items()
            if name not in OF_PROOFS
        }
    _warn_if_objective_rose(prepared, result)
    return {
        "metrics": history,
        "final": {"num_steps": result.num_steps, **final},
        "run_dir": str(run_dir),
        "layout": layout_record(mesh),
    }


def _warn_if_objective_rose(prepared: Prepared, result: run.Result) -> None:
    if (rise := objective_rise(result.history, result.final)) is None:
        return
    smoothness = prepared.problem.constants.smoothness
    limit = f" (gradient descent on this problem is safe below 2/L = {2 / smoothness:.3g})" if smoothness else ""
    warnings.warn(
        f"the {rise.name} rose from {rise.start:.4g} to {rise.end:.4g}, far above its start. Try a smaller step "
        f"size{limit}; if the features are in raw units, standardise them, as --prepare does for a table",
        UserWarning,
        stacklevel=1,
    )


def _last_values(result: run.Result, num_seeds: int) -> dict[str, np.ndarray]:
    """Return the last value of each metric, averaged over workers: [] or [S]."""
    axis = 0 if num_seeds == 1 else 1
    last = {
        name: np.take(values, -1, axis=axis) for name, (_, values) in result.history.items() if name not in OF_PROOFS
    }
    last.pop(DISTANCE_BETWEEN, None)  # in the last step it repeats the distance
    last.pop("curvature_distance", None)  # the answer has its mean
    last.pop(SAMPLED, None)  # the whole objective is known
    last |= result.final
    last |= {name: last[name][..., 0] for name in WITH_BANDS if name in last}
    return {name: value if value.ndim <= axis else value.mean(axis=-1) for name, value in last.items()}


def describe_seeds(num_seeds: int, *, own_starts: bool) -> str:
    """Return the caption of a table with intervals."""
    return f"{num_seeds} seeds share {shared_by_seeds({'own_starts': own_starts})}" if num_seeds > 1 else ""


def layout_record(mesh: Mesh | None) -> dict[str, int]:
    """Return {num_devices, devices_per_worker, num_processes} for the record of a command."""
    return {
        "num_devices": 1 if mesh is None else mesh.size,
        "devices_per_worker": layouts.devices_per_worker(mesh),
        "num_processes": processes.num_in(mesh),
    }
