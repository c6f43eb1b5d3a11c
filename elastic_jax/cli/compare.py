"""`elastic-jax compare` and `elastic-jax plot`: show stored runs as tables and curves."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import tyro

from elastic_jax.cli._help import OptionalFile

if TYPE_CHECKING:
    from elastic_jax.cli._comparing import Drawing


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

    def look(self) -> Drawing:
        """Return how figures are to be drawn."""
        from elastic_jax.cli._comparing import Drawing

        return Drawing(self.log, self.style, self.font)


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
    """Compare by steps, gradients, bits, seconds, examples, epochs or rounds.

    Default: by the first four, if they were measured.
    """
    mean_of_last: int = 1
    """Show the mean of so many last measurements of --metric, instead of the last one."""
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

    For another metric, write METRIC=VALUE. Unless it is a loss, error, distance or
    accuracy, write 'METRIC>=VALUE' or 'METRIC<=VALUE'. This flag can be repeated.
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

    def execute(self) -> tuple[dict[str, Any], int]:
        """Print and write the table, and draw the curves; return the record and status 0."""
        from elastic_jax import tables
        from elastic_jax.cli import _comparing

        if not self.runs:
            raise ValueError("no run to compare; give run folders, e.g. runs/local_sgd-cnn-digits-0")
        for file in self.table:
            tables.check_path("--table", file)
        return _comparing.compare(
            self.runs,
            metric=self.metric,
            figure=self.figure,
            look=self.look(),
            x=self.x,
            is_pooled=self.pool_seeds,
            mean_of_last=self.mean_of_last,
            labels=self.label,
            after=[_parse_named_number("--after", text, "WHAT=AMOUNT, e.g. bits=1e9") for text in self.after],
            goals=[_parse_named_number("--reach", text, "a number, or METRIC=VALUE") for text in self.reach],
            table_files=self.table,
            only=self.columns,
        ), 0


def _parse_named_number(flag: str, text: str, valid: str) -> tuple[str, float]:
    """Parse NAME=NUMBER."""
    name, _, number = text.rpartition("=")
    try:
        return name, float(number)
    except ValueError:
        raise ValueError(f"{flag} {text!r} cannot be read; it must be {valid}") from None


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
    """The horizontal axis: steps, gradients, bits, seconds, examples, epochs or rounds."""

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
        from elastic_jax.cli._comparing import split_metrics
        from elastic_jax.run import _results

        with counting_seconds("reading measurements"):
            run = comparisons._runs.with_gap(_results.read(self.run))
        with self.look().styled():
            figure = comparisons.draw_run(run, split_metrics(self.metric, {"": run}), x=self.x, log=self.log)
            return figures.save_twice(figure, self.figure or self.run / "curves")

    def _plot_experiment(self) -> list[Path]:
        from elastic_jax._core import registry

        if self.metric or self.log or self.x != "steps":
            raise ValueError(f"{self.run} holds an experiment, whose axes are fixed; leave out --metric, --x and --log")
        with registry.bundled_package("experiments"):
            from experiments.parts import drawing

            with drawing.styled(self.style, self.font):
                return drawing.redraw(self.run, self.figure or self.run / "figure")
