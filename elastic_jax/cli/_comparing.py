"""Print and write the comparison of stored runs, for `compare` and `sweep`."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from elastic_jax import comparisons, figures, tables
from elastic_jax._reports.console import counting_seconds, page, print_line
from elastic_jax._reports.plain_data import of_band
from elastic_jax.cli import _to_loss
from elastic_jax.comparisons import Row, _runs
from elastic_jax.run import StoredRun
from elastic_jax.run._results import SAMPLED


class Drawing(NamedTuple):
    """The look of figures."""

    log: str | None
    style: str
    font: str

    @contextmanager
    def styled(self) -> Iterator[None]:
        """Apply the style and the font to the figures of this context."""
        with figures.paper(self.style, font=self.font), counting_seconds("drawing"):
            yield


def compare(
    folders: Sequence[Path],
    *,
    metric: str | None,
    figure: Path,
    look: Drawing,
    x: str | None,
    labels: Sequence[str],
    table_files: Sequence[Path],
    is_pooled: bool = False,
    after: Sequence[tuple[str, float]] = (),
    goals: Sequence[tuple[str, float]] = (),
    only: Sequence[str] = (),
    tuned_by: str = "",
    mean_of_last: int = 1,
) -> dict[str, Any]:
    """Print and write the table, and draw the curves; return {metric, runs, figures, tables}.

    A goal whose metric is "" is one of the first metric, and one that ends in "<" or ">" names its direction.
    `only` names the columns of the files.
    """
    with counting_seconds("reading measurements"):
        runs = comparisons.read(folders)
        runs = _apply_labels(comparisons.pool_seeds(runs) if is_pooled else runs, labels, len(folders))
        metrics = split_metrics(metric, runs) or [comparisons.shared_metric(runs)]
        is_weighted = metric is None and all(run.name_of("weighted_objective") for run in runs.values())
        if is_weighted:
            metrics.append("weighted_objective")
        is_sampled = metric is None and _runs.has_samples(runs)
        if is_sampled and SAMPLED not in metrics:
            metrics.append(SAMPLED)
        reach: list[tuple[str, float] | tuple[str, str, float]] = []
        for text, value in goals:
            name = text.rstrip("<>") or metrics[-1 if is_sampled else 0]
            reach.append((name, f"{text[-1]}=", value) if text.endswith(("<", ">")) else (name, value))
        rows = comparisons.compare(runs, metrics, after=after, reach=reach, mean_of_last=mean_of_last)
        convergence_metrics = _runs.convergence_metrics(runs) if metric is None else []

    extra_columns = [
        tables.Column(name, [_runs.final_band(run, name) for run in runs.values()], undefined="diverged")
        for name in convergence_metrics
    ]
    if mean_of_last > 1:
        note = f"{mean_of_last} measurements of {', '.join(metrics)}"
        extra_columns.append(tables.Column("mean of the last", [note] * len(rows), is_note=True))
    if tuned_by:
        extra_columns.append(tables.Column("tuned by", [tuned_by] * len(rows), is_note=True))
    page().print(tables.as_rich(comparisons.table(rows, x=x) + extra_columns))
    columns = comparisons.table(rows, x=x, has_settings=not labels, only=only)
    if not only:
        columns += extra_columns
    for line in _to_loss.warnings((row.name, remark) for row in rows for remark in row.remarks):
        print_line(line)

    with look.styled():
        labeled_runs = runs if labels else {_legend_label(row): runs[row.name] for row in rows}
        shows_gap = _runs.GAP in convergence_metrics and not is_weighted
        drawn_metrics = convergence_metrics if shows_gap else metrics + convergence_metrics
        if is_sampled:
            drawn_metrics = [SAMPLED, *(name for name in convergence_metrics if name != _runs.GAP)]
        files = figures.save_twice(comparisons.draw(labeled_runs, drawn_metrics, x=x, log=look.log), figure)
    latex_columns = columns if only else comparisons.without_equal(columns)
    written = [tables.save(latex_columns if file.suffix.lower() == ".tex" else columns, file) for file in table_files]
    for kind, paths in {"curves": files, "tables": written}.items():
        if paths:
            print_line(f"{kind}: {', '.join(map(str, paths))}")
    return {
        "metric": metrics[0],
        "runs": [_row_record(row) for row in rows],
        "figures": list(map(str, files)),
        "tables": list(map(str, written)),
    }


def _apply_labels(runs: dict[str, StoredRun], labels: Sequence[str], num_folders: int) -> dict[str, StoredRun]:
    """Return the runs under the names of --label."""
    if not labels:
        return runs
    if len(set(labels)) != len(runs) or len(labels) != len(runs):
        raise ValueError(
            f"--label {' '.join(map(repr, labels))}; it must be {len(runs)} different names, for {', '.join(runs)}"
        )
    if num_folders != len(runs):  # pools, or the runs in a folder, whose order the user has not given
        pairs = ", ".join(f"{name} is {label!r}" for name, label in zip(runs, labels, strict=True))
        print_line(f"labels: {pairs}")
    return dict(zip(labels, runs.values(), strict=True))


def _legend_label(row: Row) -> str:
    """Return a run's name for the legend, with its differing settings if they fit."""
    settings = " ".join(f"{name}={text}" for name, text in row.settings.items() if text and f"{text}-" not in row.name)
    return f"{row.name}: {settings}" if 0 < len(settings) <= 80 else row.name


def split_metrics(metric: str | None, runs: Mapping[str, StoredRun]) -> list[str] | None:
    """Split a flag's value at commas, unless a run has a metric of that whole name."""
    if metric is None or any(run.name_of(metric) for run in runs.values()):
        return metric and [metric]  # type: ignore[return-value]
    return [name.strip() for name in metric.split(",") if name.strip()]


def _row_record(row: Row) -> dict[str, Any]:
    """Return a row for JSON."""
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
