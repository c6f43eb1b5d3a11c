"""`elastic-jax compare` and `elastic-jax plot`: show stored runs as tables and curves."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import tyro

from elastic_jax.cli._help import OptionalFile

if TYPE_CHECKING:
    from elastic_jax.comparisons import Row
    from elastic_jax.run import StoredRun


@dataclass(frozen=True, kw_only=True)
class Look:
    """Flags for the look of curves."""

    log: str | None = None
    """Logarithmic axes: none, x, y or xy.

    By default, x is logarithmic if the costs of the runs differ by more than a factor
    of 10, and y if a metric falls by more than a factor of 20.
    """
    style: str = "page"
    """Size of the figure: column, page or talk.

    column is 3.5 inches wide, page is 7 inches, and talk is a 16:9 slide with large
    type.
    """
    font: str = "sans"
    """Font: sans, times, or latex for Computer Modern. LaTeX need not be installed."""

    @contextmanager
    def drawing(self) -> Iterator[None]:
        """Apply the style and the font to the figures of this context."""
        from elastic_jax import figures
        from elastic_jax._reports.console import counting_seconds

        with figures.paper(self.style, font=self.font), counting_seconds("drawing"):
            yield


@dataclass(frozen=True)
class Compare(Look):
    """Compare the settings, results and curves of stored runs.

    The curves are written as PNG and PDF.

    Example: elastic-jax compare runs/synchronous runs/local --x bits --reach 0.8
    --table results.tex
    """

    runs: Annotated[tuple[Path, ...], tyro.conf.Positional, tyro.conf.arg(metavar="RUN RUN ...")]
    """Run folders from `train` or run.run.

    A folder of such folders stands for all runs in it.
    """
    metric: str | None = None
    """Metrics to compare, e.g. loss or loss,consistency_distance_sq.

    Default: the objective, or else the loss. By default, test_accuracy,
    weighted_objective, suboptimality (f − f*) and grad_norm_sq (‖∇f‖²) are shown too,
    where they are known.
    """
    figure: Path = Path("comparison")
    """Path of the curves: FIGURE.png and FIGURE.pdf; missing folders are created."""
    json: OptionalFile = None
    """Write the results to this file as JSON.

    The keys are {metric, runs: [{name, settings, step_size, num_steps, totals, value,
    low, high, values, after, reach, num_seeds, remarks, test_accuracy, seeds_share}],
    figures, tables}.
    """
    _: KW_ONLY
    x: str | None = None
    """Compare by steps, gradients, bits, seconds, examples or epochs.

    Default: by the first four, if they were measured.
    """
    pool_seeds: bool = False
    """Pool folders that differ only in their seed into a mean with its interval.

    A job array leaves such folders. --label then names the pools.
    """
    label: Annotated[tuple[str, ...], tyro.conf.arg(metavar="NAME ...")] = ()
    """Names for the legend and the tables, in the order of the runs.

    The runs inside a folder are in alphabetical order.
    """
    after: Annotated[tuple[str, ...], tyro.conf.UseAppendAction, tyro.conf.arg(metavar="WHAT=AMOUNT")] = ()
    """Also compare the metric at an equal cost, e.g. bits=1e9 or epochs=5.

    The cost can be any value of --x. This flag can be repeated.
    """
    reach: Annotated[tuple[str, ...], tyro.conf.UseAppendAction, tyro.conf.arg(metavar="VALUE")] = ()
    """Also compare the bits and seconds until the metric reached this value, e.g. 0.5.

    For another metric, write METRIC=VALUE. This flag can be repeated.
    """
    table: Annotated[tuple[Path, ...], tyro.conf.UseAppendAction, tyro.conf.arg(metavar="FILE")] = ()
    """Write the table as LaTeX (.tex), Markdown (.md) or CSV (.csv).

    This flag can be repeated. With --label, the table leaves out the settings. LaTeX
    tables leave out columns that are the same in all rows.
    """
    columns: Annotated[tuple[str, ...], tyro.conf.arg(metavar="NAME ...")] = ()
    """Write only these columns to the files of --table.

    Name them by their headings in the CSV file, e.g. name total_bits objective.
    """

    def execute(self, tuned_by: str = "") -> tuple[dict[str, Any], int]:
        """Print and write the table, and draw the curves; return the record and status 0."""
        from elastic_jax import comparisons, figures, tables
        from elastic_jax._reports.console import counting_seconds, page, print_line
        from elastic_jax.cli import _to_loss
        from elastic_jax.comparisons import _runs
        from elastic_jax.run._results import SAMPLED

        if not self.runs:
            raise ValueError("no run to compare; give run folders, e.g. runs/local_sgd-cnn-digits-0")
        for file in self.table:
            tables.check_path("--table", file)
        after = [_parse_named_number("--after", text, "WHAT=AMOUNT, e.g. bits=1e9") for text in self.after]
        with counting_seconds("reading measurements"):
            runs = comparisons.read(self.runs)
            runs = self._apply_labels(comparisons.pool_seeds(runs) if self.pool_seeds else runs)
            metrics = _split_metrics(self.metric, runs) or [comparisons.shared_metric(runs)]
            is_weighted = self.metric is None and all(run.name_of("weighted_objective") for run in runs.values())
            if is_weighted:
                metrics.append("weighted_objective")
            is_sampled = self.metric is None and _runs.has_samples(runs)
            if is_sampled and SAMPLED not in metrics:
                metrics.append(SAMPLED)
            goals = [_parse_named_number("--reach", text, "a number, or METRIC=VALUE") for text in self.reach]
            reach = [(name or metrics[-1 if is_sampled else 0], value) for name, value in goals]
            rows = comparisons.compare(runs, metrics, after=after, reach=reach)
            convergence_metrics = _runs.convergence_metrics(runs) if self.metric is None else []

        extra_columns = [
            tables.Column(name, [_runs.final_band(run, name) for run in runs.values()], undefined="diverged")
            for name in convergence_metrics
        ]
        if tuned_by:
            extra_columns.append(tables.Column("tuned by", [tuned_by] * len(rows), is_note=True))
        page().print(tables.as_rich(comparisons.table(rows, x=self.x) + extra_columns))
        columns = comparisons.table(rows, x=self.x, has_settings=not self.label, only=self.columns)
        if not self.columns:
            columns += extra_columns
        for line in _to_loss.warnings((row.name, remark) for row in rows for remark in row.remarks):
            print_line(line)

        with self.drawing():
            labeled_runs = runs if self.label else {_legend_label(row): runs[row.name] for row in rows}
            shows_gap = _runs.GAP in convergence_metrics and not is_weighted
            drawn_metrics = convergence_metrics if shows_gap else metrics + convergence_metrics
            if is_sampled:
                drawn_metrics = [SAMPLED, *(name for name in convergence_metrics if name != _runs.GAP)]
            files = figures.save_twice(
                comparisons.draw(labeled_runs, drawn_metrics, x=self.x, log=self.log), self.figure
            )
        latex_columns = columns if self.columns else comparisons.without_equal(columns)
        written = [
            tables.save(latex_columns if file.suffix.lower() == ".tex" else columns, file) for file in self.table
        ]
        for kind, paths in {"curves": files, "tables": written}.items():
            if paths:
                print_line(f"{kind}: {', '.join(map(str, paths))}")
        return {
            "metric": metrics[0],
            "runs": [_row_record(row) for row in rows],
            "figures": list(map(str, files)),
            "tables": list(map(str, written)),
        }, 0

    def _apply_labels(self, runs: dict[str, StoredRun]) -> dict[str, StoredRun]:
        """Return the runs under the names of --label."""
        if not self.label:
            return runs
        if len(set(self.label)) != len(runs) or len(self.label) != len(runs):
            raise ValueError(
                f"--label {' '.join(map(repr, self.label))}; it must be {len(runs)} different names, for "
                f"{', '.join(runs)}"
            )
        if len(self.runs) != len(runs):  # pools, or the runs in a folder, whose order the user has not given
            from elastic_jax._reports.console import print_line

            pairs = ", ".join(f"{name} is {label!r}" for name, label in zip(runs, self.label, strict=True))
            print_line(f"labels: {pairs}")
        return dict(zip(self.label, runs.values(), strict=True))


def _legend_label(row: Row) -> str:
    """Return a run's name for the legend, with its differing settings if they fit."""
    settings = " ".join(f"{name}={text}" for name, text in row.settings.items() if text and f"{text}-" not in row.name)
    return f"{row.name}: {settings}" if 0 < len(settings) <= 80 else row.name


def _split_metrics(metric: str | None, runs: Mapping[str, StoredRun]) -> list[str] | None:
    """Split a flag's value at commas, unless a run has a metric of that whole name."""
    if metric is None or any(run.name_of(metric) for run in runs.values()):
        return metric and [metric]  # type: ignore[return-value]
    return [name.strip() for name in metric.split(",") if name.strip()]


def _parse_named_number(flag: str, text: str, valid: str) -> tuple[str, float]:
    """Parse NAME=NUMBER."""
    name, _, number = text.rpartition("=")
    try:
        return name, float(number)
    except ValueError:
        raise ValueError(f"{flag} {text!r} cannot be read; it must be {valid}") from None


def _row_record(row: Row) -> dict[str, Any]:
    """Return a row for JSON."""
    from elastic_jax.cli.flags import of_band

    accuracy = row.values.get("test_accuracy", row.test_accuracy)
    return {
        "name": row.name,
        "settings": row.settings,
        "step_size": row.step_size,
        "num_steps": row.num_steps,
        "totals": row.totals,
        **of_band(row.value),
        "values": {name: of_band(band) for name, band in row.values.items()},
        "after": [
            {"metric": metric, "what": cost, "amount": amount, **({"value": None} if band is None else of_band(band))}
            | _roughness(row.rough_after.get((metric, cost, amount)))
            for (metric, cost, amount), band in row.after.items()
        ],
        "reach": [
            {"metric": metric, "goal": goal, **_roughness(row.rough.get((metric, goal)))}
            | {cost: band and of_band(band) for cost, band in spent.items()}
            for (metric, goal), spent in row.reach.items()
        ],
        "num_seeds": row.num_seeds,
        "remarks": list(row.remarks),
        "test_accuracy": accuracy and of_band(accuracy),
        "seeds_share": row.seeds_share,
    }


def _roughness(between: tuple[int, int] | None) -> dict[str, Any]:
    return {"is_rough": between is not None, "between": between and list(between)}


# `elastic-jax plot`.


@dataclass(frozen=True)
class Plot(Look):
    """Draw everything that a run has measured so far, as PNG and PDF.

    This also works while the run is in progress.

    Example: elastic-jax plot runs/local_sgd-cnn-digits-0
    """

    run: tyro.conf.Positional[Path]
    """A run folder of `train` or of run.run; or the finished folder of an experiment."""
    figure: Path | None = None
    """Path of the curves: FIGURE.png and FIGURE.pdf.

    Default: RUN/curves, or RUN/figure for an experiment.
    """
    json: OptionalFile = None
    """Write {figures} to this file."""
    _: KW_ONLY
    metric: str | None = None
    """Only these metrics, e.g. loss or loss,staleness."""
    x: str = "steps"
    """The horizontal axis: steps, gradients, bits, seconds, examples or epochs."""

    def execute(self) -> tuple[dict[str, Any], int]:
        """Draw the curves; return {figures} and status 0."""
        from elastic_jax._reports.console import print_line

        is_experiment = any((self.run / name).exists() for name in ("answer.json", "pieces"))
        files = self._plot_experiment() if is_experiment else self._plot_run()
        print_line(f"curves: {', '.join(map(str, files))}")
        return {"figures": list(map(str, files))}, 0

    def _plot_run(self) -> list[Path]:
        from elastic_jax import comparisons, figures
        from elastic_jax._reports.console import counting_seconds
        from elastic_jax.run import _results

        with counting_seconds("reading measurements"):
            run = comparisons._runs.with_gap(_results.read(self.run))
        with self.drawing():
            figure = comparisons.draw_run(run, _split_metrics(self.metric, {"": run}), x=self.x, log=self.log)
            return figures.save_twice(figure, self.figure or self.run / "curves")

    def _plot_experiment(self) -> list[Path]:
        from elastic_jax._core import registry

        if self.metric or self.log or self.x != "steps":
            raise ValueError(f"{self.run} holds an experiment, whose axes are fixed; leave out --metric, --x and --log")
        with registry.bundled_package("experiments"):
            from experiments.parts import drawing

            with drawing.styled(self.style, self.font):
                return drawing.redraw(self.run, self.figure or self.run / "figure")
