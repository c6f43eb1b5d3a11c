"""Implementation of `elastic-jax train`: train any variant on any problem, and report.

`sweep` shares the first half of this module.
"""

from __future__ import annotations

import importlib
import inspect
import math
import os
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import numpy as np
from jax import Array
from jax.sharding import Mesh
from rich.table import Table

from elastic_jax import (
    algorithms,
    bands,
    base,
    clocks,
    dry_run,
    metrics,
    oracles,
    problems,
    processes,
    run,
    stacked,
)
from elastic_jax._core import arguments, by_name, descriptions, layouts, limits, opt_states, registry
from elastic_jax._engine import packing
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._io import assignments, files, units
from elastic_jax._methods import view_gaps
from elastic_jax._metrics import timing, weighting
from elastic_jax._reports.console import Console, counting_seconds, page, print_line
from elastic_jax.base import Algorithm, Params, Problem
from elastic_jax.cli import _cores, _final_pass, _guessing, _intervals
from elastic_jax.cli.flags import PROOFS, plain
from elastic_jax.metrics import Metric
from elastic_jax.problems import supervised
from elastic_jax.run import _launch
from elastic_jax.run._doubts import DISTANCE_BETWEEN, objective_rise, shared_by_seeds
from elastic_jax.run._footprint import bytes_per_device
from elastic_jax.run._loop import while_compiling
from elastic_jax.run._results import SAMPLED, add_final, models_by_seed
from elastic_jax.run._storage import run_folder
from elastic_jax.run._sweeps import Build

if TYPE_CHECKING:
    from elastic_jax.cli.sweep import Sweep
    from elastic_jax.cli.train import Train
    from elastic_jax.data import Dataset


def train(flags: Train) -> tuple[dict[str, Any], int]:
    """Train, and return {config, metrics, final, run_dir, layout, proofs} and a status.

    The status is 1 if a statement is violated.
    """
    prepared = prepare(flags)
    start, proofs = _attach_proofs(flags, prepared)
    if flags.dry_run:
        return dry_run.report(start, name=Path(flags.algorithm).name, accelerator=flags.accelerator)
    result, remarks = _run_training(start, prepared)
    if SAMPLED in result.history:
        mesh = prepared.start.keywords["mesh"]
        result = _final_pass.add_objective(result, prepared.problem, prepared.algorithm, mesh, prepared.run_dir)
    record = _report_result(flags, prepared, result, remarks)
    _warn_if_objective_rose(prepared, result)
    _guessing.warn_if_worse(flags, prepared.problem, prepared.guess, record["final"])

    status = 0
    if proofs is not None:
        record["proofs"], status = proofs.tell(result)
        record["bounds"] = proofs.bounds
    return record, status


# Stage 1: prepare the problem, the algorithm, the initial parameters and the metrics.


class Prepared(NamedTuple):
    """A run of `elastic-jax train` that can start."""

    problem: Problem
    algorithm: Algorithm
    params: Params
    """[...], the initial parameters."""
    run_dir: Path
    start: partial[run.Result]
    """`run.run` with all its arguments."""
    chosen_mesh: Mesh | None
    """The mesh that `_cores` has chosen after the problem was built without one."""
    guess: _guessing.Guess | None = None
    """The constant prediction that the result is compared with."""


def prepare(flags: Train, problem: Problem | None = None, tuned_in: Path | None = None) -> Prepared:
    """Check the flags, and build the objects that they name.

    A sweep passes its `problem`, and the folder in which it did its tuning.
    """
    num_workers = arguments.positive_integer("--num-workers", flags.num_workers)
    num_steps = arguments.integer("--num-steps", flags.num_steps, low=1, high=run.INIT - 1)
    run_dir = arguments.folder("--run-dir", flags.run_dir or Path("runs") / name_of(flags))
    stored = None if flags.dry_run else run_folder.read_run_record(run_dir)
    requested = _cores.request_devices(flags, stored) if problem is None else {}
    bound, times = parse_arguments(flags)
    mesh = flags.mesh(num_workers)

    dataset = None
    is_part_of_sweep = problem is not None
    if problem is None:
        with counting_seconds("preparing the problem"):
            problem, dataset = _problem_and_dataset(flags, num_workers, mesh, [flags.algorithm], folders=[run_dir])

    tuning_runs = [tuned_in / "0"] if tuned_in else []
    bound |= sizes_as_weights(flags, problem, run_dir, *tuning_runs)
    fixed = {"num_workers": num_workers} | ({} if flags.step_size is None else {"step_size": flags.step_size})
    build = partial(build_variant, flags.algorithm, fixed, problem.oracle)
    algorithm = build(**bound)
    every = arguments.positive_integer("--measure-every", flags.measure_every)
    if not flags.dry_run:
        _launch.check_state_fits(algorithm, problem.init, mesh)

    params, key = init_params_and_key(flags, problem)
    if not flags.dry_run and any(isinstance(value, by_name.OfUpdates) for value in bound.values()):
        algorithm = with_num_updates(build, params, problem, num_steps)(**bound)
    chosen_mesh = _cores.choose_mesh(algorithm, params, problem, stored) if requested else None

    objective_every = _intervals.choose_for_objective(flags, algorithm, params, problem, run_dir)
    run_metrics = measures(problem, every, times, objective_every) | requested_metrics(flags.measure, problem, every)
    run_metrics |= off_period_distance_metric(algorithm, params, every)
    sample_every = None
    if not is_part_of_sweep and not (flags.prove and "curvature" in flags.measure):  # the theorem needs f(x_0)
        sample_every = _intervals.choose_for_sample(flags, algorithm, params, problem, run_dir, objective_every)
    if sample_every is None:
        run_metrics |= weighted_metric([algorithm], params, problem, objective_every)
    else:
        del run_metrics["objective"]
        intensity = _intervals.flops_per_parameter(problem, params)
        problem = _final_pass.with_fast_passes(problem, mesh or chosen_mesh, intensity)
        run_metrics[SAMPLED] = _final_pass.sampled_objective(problem, sample_every)
    start = partial(
        run.run,
        algorithm,
        problem.init if flags.own_starts else params,
        problem.data,
        num_steps=num_steps,
        key=key,
        seeds=None if flags.num_seeds == 1 else arguments.positive_integer("--num-seeds", flags.num_seeds),
        seed_strategy=flags.seed_strategy,
        metrics=run_folder.drop_newer_metrics(run_metrics, run_dir, *NEWER),
        mesh=mesh or chosen_mesh,
        run_dir=run_dir,
        checkpoint_every=flags.checkpoint_every,
        config=flags.config() | requested,
        config_defaults=flags.defaults(),
    )
    return Prepared(
        problem, algorithm, params, run_dir, start, chosen_mesh, _guessing.best_guess(flags.problem, dataset)
    )


def parse_arguments(flags: Train | Sweep) -> tuple[dict[str, Any], dict[str, Any]]:
    """Parse `--set`, `--clock` and `--link`.

    A variant gets the clock and the link if its steps depend on them. Otherwise they
    only affect the simulated seconds.

    Returns:
        The arguments for the variant's `build`, and the arguments for
        `metrics.total_seconds`.

    Raises:
        ValueError: the clock or the link is given twice.
    """
    build = algorithms.variant(flags.algorithm).build
    bound = by_name.assignments(flags.set, flag="--set", of=[build])
    times = {}
    for name, text in (("clock", flags.clock), ("link", flags.link)):
        if text is None:
            continue
        if name in bound:
            raise ValueError(f"--{name} and --set {name}=... are both given; give one of them")
        value = by_name.assignments([f"{name}={text}"], flag=f"--{name}")[name]
        if name == "clock" and isinstance(value, str):
            if not os.path.isfile(files.expand_path(value)):  # unlike Path.is_file, it takes any name
                raise ValueError(f"--clock {text!r} is neither a file nor a clock, such as 'exponential(0.1)'")
            value = clocks.from_csv(value, num_workers=flags.num_workers)
        if name in inspect.signature(build).parameters:
            bound[name] = value
        else:
            times[name] = value
    return bound, times


def problem_of(
    flags: Train | Sweep, num_workers: int, mesh: Mesh | None, variants: Sequence[str] = (), **options: Any
) -> Problem:
    """Return the problem of `_problem_and_dataset`, which takes the `options`."""
    return _problem_and_dataset(flags, num_workers, mesh, variants, **options)[0]


def _problem_and_dataset(
    flags: Train | Sweep,
    num_workers: int,
    mesh: Mesh | None,
    variants: Sequence[str] = (),
    *,
    is_tuning: bool = False,
    folders: Sequence[Path] = (),
) -> tuple[Problem, Dataset | None]:
    """Build the problem on its data set, with the arguments of `--problem-set`.

    Some of these arguments may go to the problem's `load`. Unequal shards are stored
    without padding if both the problem and the `variants` that read it belong to the
    library. With `is_tuning`, the problem's test examples are a validation split.
    Stored runs in `folders` keep their model. The data set is returned only if
    `data.load` has read it for a problem of the library.
    """
    module = problems.problem(flags.problem)
    parameters = inspect.signature(module.build).parameters
    takes_kwargs = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    fixed: dict[str, Any] = {"num_workers": num_workers}
    if mesh is not None and "mesh" in parameters:
        fixed["mesh"] = mesh

    custom_load, load_keywords = _find_custom_loader(module, is_needed=flags.data is not None)
    bound = by_name.assignments(
        flags.problem_set, flag="--problem-set", of=[module.build, module.load] if load_keywords else [module.build]
    )
    load_arguments = {name: bound.pop(name) for name in load_keywords if name in bound}
    table_options = {name: getattr(flags, name) for name in ("target", "prepare", "drop")}
    for name, value in table_options.items():
        if value and (custom_load or flags.data is None):
            raise ValueError(f"--{name} does not apply: the problem does not read a table from --data")
    if flags.data is not None or load_arguments:
        if "dataset" not in parameters and not takes_kwargs:
            hint = "" if flags.problem in problems.names() else "; its `build` would need an argument `dataset`"
            raise ValueError(
                f"--data {flags.data!r} does not apply: the problem {flags.problem!r} takes no data set{hint}"
            )
        from elastic_jax import data  # slow to import, and not all problems need it

        if custom_load and flags.regression:
            raise ValueError(f"--regression does not apply: the data of the problem {flags.problem!r} have no labels")
        load: Callable[..., Any] = custom_load or partial(
            data.load, regression=flags.regression or None, **table_options
        )
        fixed["dataset"] = load(flags.data, flags.root, **load_arguments)
        if not custom_load and fixed["dataset"].target_name:
            print_line(f"Predicting the column {fixed['dataset'].target_name!r} of {flags.data}")
        if is_tuning:
            fixed["dataset"] = data.for_validation(fixed["dataset"])
        if not custom_load and fixed["dataset"].workers is not None and (takes_kwargs or "split" in parameters):
            bound.setdefault("split", "by_worker")
        bound |= _guessing.default_intercept(flags, bound, folders)

    if flags.problem in problems.names():
        are_ours = {descriptions.is_ours(algorithms.variant(name).build) for name in variants}
        with packing.allow_packing(are_ours == {True}):
            problem = by_name.call(module.build, bound, what=flags.problem, **fixed)
        return problem, None if custom_load else fixed.get("dataset")
    if takes_kwargs:
        fixed |= {name: bound.pop(name) for name in list(bound) if name not in parameters}
    return _build_user_problem(flags.problem, module, bound, fixed), None


def _find_custom_loader(module: ModuleType, *, is_needed: bool) -> tuple[Callable[..., Any] | None, list[str]]:
    """Return a problem's own `load(name, root, ...)` and its keyword-only arguments.

    The function is used for --data. In a user's file, `load` may be something else,
    such as NumPy's. If such a function was written by the user and data are needed, a
    warning says that it is not used.
    """
    load = getattr(module, "load", None)
    if not callable(load) or load is getattr(sys.modules.get("elastic_jax.data"), "load", None):
        return None, []
    try:
        parameters = list(inspect.signature(load).parameters.values())
    except ValueError:  # written in C
        parameters = []

    keywords = [
        parameter.name
        for parameter in parameters
        if parameter.kind is parameter.KEYWORD_ONLY and parameter.name != "root"
    ]
    has_root = len(parameters) > 1 and parameters[1].name == "root"
    if has_root and parameters[1].kind is parameters[1].KEYWORD_ONLY:
        return lambda name, root, **more: load(name, root=root, **more), keywords
    is_users = getattr(load, "__name__", "") != "load" or not registry.is_installed(inspect.getmodule(load))
    is_wrapper = is_users and parameters and parameters[0].kind is parameters[0].VAR_POSITIONAL
    if is_wrapper or has_root:
        return load, keywords
    if is_users and is_needed:
        warnings.warn(
            f"`load` of {module.__name__} is not used for --data, since its arguments are not (name, root)",
            UserWarning,
            stacklevel=1,
        )
    return None, []


def _build_user_problem(what: str, module: ModuleType, bound: Mapping[str, Any], fixed: Mapping[str, Any]) -> Problem:
    """Call the `build` of a user's problem, and check the result.

    The returned problem remembers the call, for the run folder.
    """
    parameters = inspect.signature(module.build).parameters
    if "oracle" in list(parameters)[:1]:
        raise ValueError(f"--problem {what} is a variant, since its `build` takes an oracle; give it to --algorithm")
    named = {
        name: parameter
        for name, parameter in parameters.items()
        if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    }
    values = {name: parameter.default for name, parameter in named.items()} | {**fixed, **bound}
    for name, value in values.items():
        if value is inspect.Parameter.empty and name == "mesh":
            fixed = {**fixed, "mesh": None}
        elif value is inspect.Parameter.empty and "num_workers" in parameters:
            flag = "--data" if name == "dataset" else f"--problem-set {name}=..."
            raise ValueError(f"`build` of {what} does not have a default for {name!r}; give {flag}")

    problem = by_name.call(module.build, bound, what=what, **fixed)
    arguments.instance(f"the result of `build` of {what}", problem, Problem, "e.g. that of `supervised.build`")
    if problem.num_workers != fixed["num_workers"]:
        raise ValueError(
            f"`build` of {what} makes a problem for {problem.num_workers} workers, but --num-workers = "
            f"{fixed['num_workers']}; it must pass on its argument `num_workers`"
        )

    oracle = problem.oracle if isinstance(problem.oracle, partial) else partial(problem.oracle)
    recorded = {name: value for name, value in values.items() if name not in ("dataset", "mesh")}
    name = f"{module.__name__}.build"
    return problem._replace(oracle=descriptions.remember(oracle, name, recorded | {"oracle": problem.oracle}))


def name_of(flags: Train | Sweep) -> str:
    """Return ALGORITHM-PROBLEM-DATA-SEED, the default name of a run folder."""
    data = [Path(flags.data).name] if flags.data else []
    modules = [Path(name).name.removesuffix(".py") for name in (flags.algorithm, flags.problem)]
    return "-".join([*modules, *data, str(flags.seed)])


_FEDERATED = "elastic_jax.presets._federated"


def sizes_as_weights(flags: Train | Sweep, problem: Problem, *folders: Path) -> dict[str, Any]:
    """Return the shard sizes as `worker_weights`, for a federated preset.

    The result is {} if the shards are equal, or if a flag or a stored run has other
    weights.
    """
    assigned_names = [assignments.split(text)[0] for text in (*flags.set, *getattr(flags, "over", ()))]
    is_federated = getattr(algorithms.variant(flags.algorithm).build, "__module__", "") == _FEDERATED
    sizes = np.asarray(getattr(problem.data, "sizes", ())).tolist() if is_federated else []
    if "worker_weights" in assigned_names or len(set(sizes)) < 2:
        return {}

    for folder in folders:
        stored = run_folder.read_config(folder / run_folder.CONFIG)
        if stored is not None and len(set(stored["run"].get("arguments", {}).get("worker_weights", ()))) == 1:
            warnings.warn(
                f"{folder} was begun with equal worker_weights, and keeps them; to weight clients by their examples, "
                "give another --run-dir",
                stacklevel=1,
            )
            return {}
    print(
        f"worker_weights: clients count by their {min(sizes)} to {max(sizes)} examples, as in weighted_objective, but "
        "equally in the objective; --set worker_weights=None gives equal weights"
    )
    return {"worker_weights": sizes}


def build_variant(variant: str, fixed: Mapping[str, Any], oracle: Any, /, **bound: Any) -> Algorithm:
    """Call a variant's `build` with arguments from flags, and a huge `num_updates`."""
    return by_name.call(partial(algorithms.variant(variant).build, oracle), bound, what=variant, **fixed)


def init_params_and_key(flags: Train | Sweep, problem: Problem) -> tuple[Params, Array]:
    """Return the initial parameters [...] and the key of the run.

    A dry run does not allocate the parameters.
    """
    seed = arguments.integer("--seed", flags.seed, low=-(2**63), high=2**63 - 1)
    key_params, key_run = jit_fast_compile(_split)(jax.random.key(seed))
    if flags.dry_run:
        return dry_run.ones(jax.eval_shape(partial(problem.init), key_params)), key_run
    with counting_seconds("compiling the initial parameters"):
        return jax.block_until_ready(problem.init(key_params)), key_run


def _split(key: Array) -> tuple[Array, ...]:
    return tuple(jax.random.split(key))


def with_num_updates(build: Build, params: Params, problem: Problem, num_steps: int) -> Build:
    """Return a `build` that gives `num_updates` its value in each argument."""
    counts: dict[str, int] = {}  # a sweep builds again while it is traced, when nothing can be counted

    def resolve(name: str, bound: Mapping[str, Any]) -> Any:
        others = {other: bound[other] for other in sorted(bound) if other != name}
        key = repr((name, others))
        if key not in counts:
            optimizer_name = "optimizer" if name == "step_size" else name
            counts[key] = run.num_updates(
                partial(build, **others), params, problem.data, num_steps=num_steps, name=optimizer_name
            )
        accumulated = 1 if name == "step_size" else opt_states.num_accumulated(bound[name].at(), params)
        return bound[name].at(max(1, counts[key] // accumulated))

    return lambda **bound: build(
        **bound | {name: resolve(name, bound) for name in bound if isinstance(bound[name], by_name.OfUpdates)}
    )


NEWER = ("total_gradients", DISTANCE_BETWEEN, weighting.METRIC)
"""Default metrics that earlier versions did not have."""


def measures(
    problem: Problem, every: int, times: Mapping[str, Any] | None = None, rarely: int | None = None
) -> dict[str, Metric]:
    """Return the default metrics of a run.

    The objective is measured every `rarely` steps, by default every 10 × `every` steps.
    """
    return {
        "loss": metrics.loss(every),
        "consistency_distance_sq": metrics.consistency_distance_sq(every),
        "staleness": metrics.staleness(every),
        "total_gradients": metrics.total_gradients(every),
        "total_bits": metrics.total_bits(every),
        "total_seconds": metrics.total_seconds(every, **(times or {})),
        "objective": metrics.objective(problem, rarely or _objective_interval(every)),
    }


def weighted_metric(methods: Sequence[Algorithm], params: Params, problem: Problem, every: int) -> dict[str, Metric]:
    """Return the weighted objective's metric, if a method weights workers unequally."""
    weights = next(filter(weighting.differ, map(weighting.weights_of, methods)), None)
    if weights is None:
        return {}
    try:
        jax.eval_shape(partial(weighting.objective, problem), params, problem.data, weights)
    except Exception as error:  # a user's objective may need the data of all workers
        warnings.warn(f"{weighting.METRIC} is not measured: the objective fails on one worker ({error})", stacklevel=1)
        return {}
    return {weighting.METRIC: metrics.weighted_objective(problem, every)}


def _objective_interval(every: int) -> int:
    return min(10 * every, limits.LARGEST)


OF_GRADIENTS = (
    "grad_variance",
    "heterogeneity",
    "consistency_constant",
    "consensus_distance_sq",
    "grad_second_moment",
    "critical_batch_size",
    "update_cosine",
    "noise_cosine",
    "update_rank",
    "matrix_rank",
    "momentum_alignment",
    "distance_in_updates",
)
OF_OBJECTIVE = ("grad_norm_sq", "curvature", "test_accuracy")
"""The names for `--measure` that need a pass over the data.

These metrics are part of every tenth measurement.
"""


def requested_metrics(names: Sequence[str], problem: Problem, every: int) -> dict[str, Metric]:
    """Return the metrics that `--measure` names.

    If the oracle does not use batches, the critical batch size counts gradients.
    """
    for name in names:
        arguments.one_of("--measure", name, OF_GRADIENTS + OF_OBJECTIVE)
    options = {"critical_batch_size": {"batch_size": oracles.batch_size(problem.oracle) or 1}}
    return {
        name: getattr(metrics, name)(every, **options.get(name, {}))
        if name in OF_GRADIENTS
        else getattr(metrics, name)(problem, _objective_interval(every))
        for name in names
    }


def off_period_distance_metric(algorithm: Algorithm, params: Params, every: int) -> dict[str, Metric]:
    """Return a second metric of the distance, with another interval.

    The regular measurements of a run might all come directly after an averaging.
    """
    takes_turns = algorithm.communication.is_parallel_time or timing.find_clock_argument(algorithm) == "clock"
    # such workers do not all average at once, and their x is a costly mean over the idle ones too
    if every == 1 or (takes_turns and view_gaps.UNMIXED in view_gaps.with_params(algorithm, params)):
        return {}
    return {DISTANCE_BETWEEN: metrics.consistency_distance_sq(_coprime_interval(every))}


def _coprime_interval(every: int) -> int:
    """Return an interval coprime to `every`, so that no averaging period divides both."""
    interval = round(1.618 * every)  # the golden ratio spreads even the first few measurements over a round
    while math.gcd(interval, every) > 1:
        interval += 1
    return min(interval, limits.LARGEST)


# Stage 2: attach the checks of `--prove`. Violations are reported at once, and all verdicts at the end.

FILE = "proofs.json"
"""File in the run folder that has the verdicts."""
RATE_TERMS = "rate_terms"
OF_PROOFS = (PROOFS, RATE_TERMS, "rate_sums")
"""Metrics of `--prove`, which are not shown with the others."""


def _attach_proofs(flags: Train, prepared: Prepared) -> tuple[Callable[[], run.Result], Proofs | None]:
    """Return the call that trains, and the checks that watch it; None without `--prove`."""
    problem, algorithm, params, run_dir, start, *_ = prepared
    if not flags.prove:
        if flags.details:
            warnings.warn("--details has no effect without --prove", stacklevel=1)
        if flags.all_entries:
            warnings.warn("--all-entries has no effect without --prove", stacklevel=1)
        # parameters that were created on the mesh are large, and nothing else refers to them
        return partial(start, donate_params=hasattr(problem.init, "mesh")), None
    proofs = Proofs(
        algorithm, params, problem, flags.measure_every, run_dir, flags.measure, flags.details, flags.all_entries
    )
    start = partial(start, metrics=start.keywords["metrics"] | proofs.metrics)
    return partial(proofs.watched, start), proofs


class Proofs:
    """The theory checks of one run."""

    def __init__(
        self,
        algorithm: Algorithm,
        params: Params,
        problem: Problem,
        every: int,
        run_dir: Path,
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


def _run_training(start: Callable[[], run.Result], prepared: Prepared) -> tuple[run.Result, list[str]]:
    """Call `start`; return the result, and remarks on how the devices were used."""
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
            return start(), remarks
    finally:
        while_compiling.reset(token)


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


def _report_result(flags: Train, prepared: Prepared, result: run.Result, remarks: Sequence[str]) -> dict[str, Any]:
    """Evaluate the model and print the last values; return the machine-readable result."""
    problem, _, _, run_dir, start, *_ = prepared
    mesh = start.keywords["mesh"]
    last_values = _last_values(flags, result)
    scores = evaluate(problem, result, run_dir if processes.writes(mesh) else None)
    final = {name: plain(values) for name, values in (last_values | scores).items()}

    console = Console(soft_wrap=True)
    if flags.data is not None and not scores:
        console.print(f"{flags.data} has no held-out examples to evaluate the result on")
    num_seeds = flags.num_seeds
    heading = f"mean over {num_seeds} seeds [95 % interval]" if num_seeds > 1 else "value"
    table = Table("after the last step", heading, caption=describe_seeds(flags, num_seeds))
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
        elif name in (*flags.measure, *scores, "objective"):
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
    return {
        "config": flags.config() | {"num_steps": flags.num_steps},
        "metrics": history,
        "final": {"num_steps": result.num_steps, **final},
        "run_dir": str(run_dir),
        "layout": layout_record(mesh),
    }


def _warn_if_objective_rose(prepared: Prepared, result: run.Result) -> None:
    if (rise := objective_rise(result)) is None:
        return
    smoothness = prepared.problem.constants.smoothness
    limit = f" (gradient descent on this problem is safe below 2/L = {2 / smoothness:.3g})" if smoothness else ""
    warnings.warn(
        f"the {rise.name} rose from {rise.start:.4g} to {rise.end:.4g}, far above its start. Try a smaller step "
        f"size{limit}; if the features are in raw units, standardise them, as --prepare does for a table",
        UserWarning,
        stacklevel=1,
    )


def _last_values(flags: Train, result: run.Result) -> dict[str, np.ndarray]:
    """Return the last value of each metric, averaged over workers: [] or [S]."""
    axis = 0 if flags.num_seeds == 1 else 1
    last = {
        name: np.take(values, -1, axis=axis) for name, (_, values) in result.history.items() if name not in OF_PROOFS
    }
    last.pop(DISTANCE_BETWEEN, None)  # in the last step it repeats the distance
    last.pop("curvature_distance", None)  # the answer has its mean
    last.pop(SAMPLED, None)  # the whole objective is known
    last |= result.final
    last |= {name: last[name][..., 0] for name in WITH_BANDS if name in last}
    return {name: value if value.ndim <= axis else value.mean(axis=-1) for name, value in last.items()}


def evaluate(problem: Problem, result: run.Result, run_dir: Path | None) -> dict[str, np.ndarray]:
    """Evaluate the trained model on held-out examples, and store that in `run_dir`.

    Return the values as {name: [S]}.
    """
    with counting_seconds("evaluating the result"):
        scores = [problem.evaluate(seed_params) for seed_params in models_by_seed(result)]
    values = {name: np.asarray([score[name] for score in scores]) for name in scores[0]}
    if run_dir is not None:
        add_final(run_dir, values)
    return values


def describe_seeds(flags: Train | Sweep, num_seeds: int) -> str:
    """Return the caption of a table with intervals."""
    return f"{num_seeds} seeds share {shared_by_seeds({'own_starts': flags.own_starts})}" if num_seeds > 1 else ""


def layout_record(mesh: Mesh | None) -> dict[str, int]:
    """Return {num_devices, devices_per_worker, num_processes} for the record of a command."""
    return {
        "num_devices": 1 if mesh is None else mesh.size,
        "devices_per_worker": layouts.devices_per_worker(mesh),
        "num_processes": processes.num_in(mesh),
    }
