"""`elastic-jax sweep`: find the best settings of variants, and compare them there."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import tyro

from elastic_jax.cli._help import OptionalFile
from elastic_jax.cli.compare import Look
from elastic_jax.cli.flags import Devices, DryRun, Engine, Flags
from elastic_jax.cli.train import Train

if TYPE_CHECKING:
    from elastic_jax.cli._sweeps import Job

_PASSED_ON = (
    "num_steps",
    "widen",
    "seed",
    "final_seeds",
    "own_starts",
    "seed_strategy",
    "measure",
    "measure_last_epochs",
    "checkpoint_every",
    "on_change",
)
"""Flags that are arguments of `run.tune` as they are."""


class DefaultMetric(str):
    """A `--metric` that the user has not chosen.

    With such a metric, each method is judged by the objective that it minimises.
    """


DEFAULT_METRIC = DefaultMetric("objective")


@dataclass(frozen=True)
class Sweep(Look, Engine, DryRun, Devices, Flags):
    """Train at every combination of values, and find the best combination.

    The same command resumes an interrupted sweep.

    Example: elastic-jax sweep --algorithm local_sgd --problem logistic --data digits
    --over step_size=0.01,0.03,0.1 --over period=1,8 --over seed=0:5

    You can give several variants: --algorithm local_sgd,k_async_sgd,./my_sgd.py. Each
    is tuned on the same problem and data, from the same initial parameters and with the
    same number of gradients: NUM_STEPS x NUM_WORKERS. A variant that uses fewer
    gradients in a step takes more steps. Then each variant is trained at its best point
    with seeds that were not used for tuning, and these runs are compared. A warning
    says if they used unequal numbers of gradients, as with absent workers.

    Arguments apply to all variants. To give an argument to a single variant, prefix it
    with the variant's name: --over local_sgd.period=1,8 --set my_sgd.momentum=0.9

    To study the number of workers, or non-IID data: --over num_workers=2,4,8, or
    --problem-set split=dirichlet --over alpha=0.1,1,10. Such a study writes table.tex,
    with the variants in rows and the values in columns.
    """

    algorithm: str
    """The variant, or several variants separated by commas.

    `elastic-jax list` shows them. You can also give your own variant: ./my_sgd.py or
    my_package.my_sgd. To use the same variant twice, add a label: DDP,topk=DDP.
    """
    over: Annotated[tuple[str, ...], tyro.conf.UseAppendAction, tyro.conf.arg(metavar="NAME=VALUE,VALUE,...")] = field(
        default=(), kw_only=True
    )
    """An argument of the variant and its values. Give the flag once for each argument.

    1:5 means 1,2,3,4. seed=0:5 makes 5 runs at each point, like --num-seeds 5. Graphs
    have names: topology=ring,torus,complete. Several variants can be compared without
    this flag.

    You can also sweep num_workers, or an argument of the problem such as alpha or
    batch_size. The result is then drawn against that argument. If the variant has an
    argument of the same name, problem.NAME selects the problem's argument.
    """
    cell: Annotated[tuple[str, ...], tyro.conf.UseAppendAction, tyro.conf.arg(metavar="VARIANT@SETTING:NAME=VALUE")] = (
        field(default=(), kw_only=True)
    )
    """Give one cell of the table its own argument, in place of tuning it. This flag can be repeated.

    Example: --over alpha=1,0.1 --cell gossip_sgd@alpha=0.1:step_size=0.2
    """
    widen: bool = field(default=False, kw_only=True)
    """Extend the grid while the best value of a real-valued argument is at its edge.

    Each extension tries the next value beyond the edge, spaced like the others. The
    grid is extended at most 8 times.
    """
    final_seeds: int | None = field(default=None, kw_only=True)
    """Number of runs of each variant in the comparison of several;
    default: as many as at each point, but at least 5."""
    metric: str = DEFAULT_METRIC
    """Metric by which points are compared.

    objective is measured after the last step, and loss in the last step.
    validation_accuracy is measured on a fifth of the training examples, which is held
    out while tuning. test_accuracy flatters the result.

    Without this flag, a method that weights its workers unequally, such as FedAvg, is
    judged by weighted_objective.

    consistency_constant (B) and distance_in_updates are drawn with their bounds,
    against the first argument of --over. With these two metrics, several variants give
    one table, and are not tuned.
    """
    measure: Annotated[tuple[str, ...], tyro.conf.arg(metavar="METRIC ...")] = field(default=(), kw_only=True)
    """Further columns and curves for the comparison of several variants.

    The names are the same as in `train`, e.g. test_accuracy distance_in_updates.
    """
    mean_of_last: int = field(default=1, kw_only=True)
    """Show the mean of so many last measurements in the tables of several variants."""
    x: str | None = field(default=None, kw_only=True)
    """Compare several variants by steps, gradients, bits, seconds, examples, epochs or rounds.

    Default: by the first four.
    """
    run_dir: Path | None = None
    """Folder for the runs, sweep.csv and the figures.

    Default: runs/sweep-ALGORITHM-PROBLEM-DATA-SEED. ALGORITHM is left out for several
    variants. -METRIC is appended for a distance or an accuracy. -over-NAME is appended
    for a sweep over the workers or an argument of the problem.
    """
    json: OptionalFile = None
    """Write the results to this file as JSON.

    The keys are {config, metric, points: [{algorithm, point, value, low, high}], best,
    tuned, comparison, run_dir, figures}. With --dry-run: {accelerator, programs,
    memory_bytes, fits, hours, ...}.
    """
    regression: bool = False
    """Treat whole-number targets in your own file as quantities, not as classes."""

    def config(self) -> dict[str, Any]:
        """Return the flags that define the runs of the grid."""
        return {
            name: value for name, value in super().config().items() if name not in ("measure", "measure_last_epochs")
        }

    def execute(self) -> tuple[dict[str, Any], int]:
        """Train; return all points, the best point, and any comparison of variants."""
        from elastic_jax._io import assignments
        from elastic_jax.cli import _grids, _sweeps
        from elastic_jax.run import _studies

        assigned = [assignments.split(text)[0] for text in self.problem_set]
        assigned += ["num_workers"] * (self.num_workers != Sweep.num_workers)
        studied, over = _grids.split_off_study(self.over, self.algorithm, self.problem, assigned)
        self._check()
        run_dir = self._folder(studied)
        settings = [dict(zip(studied, texts, strict=True)) for texts in itertools.product(*studied.values())]
        _grids.check_cells(self.cell, settings)
        if studied:
            _grids.check_num_points(self._job(settings[0], over).methods.values(), len(settings))
        jobs = {_studies.folder_of(run_dir, setting): self._job(setting, over) for setting in settings}
        if self.dry_run:
            return _sweeps.plan(jobs, self.accelerator)

        config = self.config() | {"num_steps": self.num_steps}
        if studied:
            record, status = _sweeps.study(jobs, studied, run_dir, self.look(), self.x, mean_of_last=self.mean_of_last)
        else:
            _, record, status = _sweeps.sweep(
                jobs[run_dir], run_dir, self.look(), self.x, mean_of_last=self.mean_of_last
            )
        return {"config": config, **record}, status

    def _check(self) -> None:
        """Refuse flags now that would otherwise fail after the training."""
        from elastic_jax import comparisons, figures
        from elastic_jax._core import arguments
        from elastic_jax.run import _distances, _tuning

        self.check_ranges(self.measure)
        if self.final_seeds is not None:
            arguments.positive_integer("--final-seeds", self.final_seeds)
        arguments.one_of("--metric", self.metric, _tuning.METRICS)
        if self.metric == "validation_accuracy" and self.data is None:
            raise ValueError("--metric validation_accuracy needs --data, from which it holds examples out")
        arguments.positive_integer("--mean-of-last", self.mean_of_last)
        if "," not in self.algorithm and (self.measure or self.x or self.log or self.mean_of_last > 1):
            raise ValueError("--measure, --mean-of-last, --x and --log are for the comparison of several variants")
        with figures.paper(self.style, font=self.font):
            arguments.one_of("--x", self.x or "steps", comparisons._runs.AXES)
            arguments.one_of("--log", self.log or "none", comparisons.LOG)
        if self.metric in _distances.LABELS and (self.widen or self.measure or self.x or self.log):
            raise ValueError(f"--metric {self.metric} is not tuned; it takes no --widen, --measure, --x or --log")

    def _folder(self, studied: Collection[str]) -> Path:
        """Return `--run-dir`, or its default for a sweep over these arguments of the problem."""
        from elastic_jax._core import arguments
        from elastic_jax.run import _distances, _tuning

        words = ["sweep", self.default_name("" if "," in self.algorithm else self.algorithm).removeprefix("-")]
        if self.metric in (*_distances.LABELS, *_tuning.ACCURACIES):  # a sweep by the objective can have the same flags
            words.append(self.metric)
        words += ["over", *studied] if studied else []
        return arguments.folder("--run-dir", self.run_dir or Path("runs") / "-".join(words))

    def _job(self, setting: Mapping[str, str], over: tuple[str, ...]) -> Job:
        """Return the sweep of one problem; `setting` is {} unless `--over` changes the problem."""
        from elastic_jax._core import arguments, registry
        from elastic_jax.cli import _grids, _sweeps
        from elastic_jax.run import _distances
        from elastic_jax.run._sweeps import can_widen, labelled_values

        values = {name.removeprefix(_grids.PREFIX): text for name, text in setting.items()}
        text = values.pop("num_workers", str(self.num_workers))
        num_workers = arguments.worker_count(int(text) if text.isdecimal() else text)
        is_alone = "," not in self.algorithm
        if setting and is_alone:  # so that its grid has a point even if nothing is tuned
            over = (*over, f"num_workers={num_workers}")
        own = replace(self, num_workers=num_workers, problem_set=(*self.problem_set, *map("=".join, values.items())))
        mesh = self.mesh(num_workers)

        variants = _grids.by_variant(
            self.algorithm, self.step_size, (*self.set, *_grids.of_cells(self.cell, setting)), over
        )
        if is_alone:
            variants = {registry.short_name(variant.algorithm): variant for variant in variants.values()}
        shared = {field.name: getattr(own, field.name) for field in (*fields(Flags), *fields(Devices))}
        of_train = Train(**shared, regression=self.regression).config()
        config_of = partial(_grids.config_of, of_grid=own.config(), of_train=of_train)
        methods = {}
        for name, variant in variants.items():
            method = _grids.method_of(variant, self.clock, self.link, num_workers, self.num_seeds)
            methods[name] = method._replace(config=partial(config_of, variant=variant))
        if self.widen and not any(can_widen(method.over) for method in methods.values()):
            raise ValueError("--widen needs an argument with two or more real values, e.g. --over step_size=0.01,0.1")
        if is_alone and self.metric not in _distances.LABELS:
            labelled_values(method.over)  # refuses an empty grid

        options = {name: getattr(self, name) for name in _PASSED_ON}
        options["metric"] = None if isinstance(self.metric, DefaultMetric) else self.metric
        options |= {"measure_every": self.chosen_interval, "config_defaults": Train.defaults() | self.defaults()}
        return _sweeps.Job(own.source(regression=self.regression), num_workers, mesh, variants, methods, options)
