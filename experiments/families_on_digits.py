"""What does each family of distributed SGD cost, and how far do its views stray from the global parameters?

A small convolutional network is trained on scikit-learn's 8x8 digits with n workers and one method of each family (with
`is_complete`: every registered variant). All runs start from the same initial parameters and use the same number of
gradients and several seeds. If a method can compress its messages, it is also shown with compression and error
feedback.

The step size is given per gradient: a method that applies k gradients in a step uses α k / n, so that all curves have
the same horizontal axis. M², the second moment of the gradients, is measured in the run (the largest mean over seeds,
over all steps and workers) and inserted into the bound that each variant declares. The measured constant is B = max_t
max_i (mean over seeds of ‖x_t - v_t^i‖²)^½ / α.
"""

import csv
import importlib
import inspect
import json
import math
import time
import zlib
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import jax
import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from elastic_jax import algorithms, base, compressors, figures, metrics, problems, run
from elastic_jax._io import files
from elastic_jax._reports.console import page
from elastic_jax.problems import supervised
from experiments.parts import drawing, jobs, record, runs, tables
from experiments.parts.answer import Answer
from experiments.parts.experiment import question_of
from experiments.parts.judging import Claim, at_least
from experiments.parts.labels import Labels

QUESTION = question_of(__doc__)
CAPTION = "A CNN on digits. The bands are the range over seeds."
ANSWER = "All are equally accurate; local SGD sends a quarter of the bits, compression with error feedback a fifteenth."

STEP_LENGTHS: Mapping[str, float] = {"demo_sgd": 1e-3}
"""{row: α} of methods that move every parameter by α, whatever the gradient; with SGD's α they learn nothing."""
MEMORY = "memory"
"""The end of the id of a row with compression."""
LABELS = Labels({MEMORY: "error feedback"})


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    num_workers: int = 8
    num_gradients: int = 4800
    """Gradients of one run, over all workers."""
    step_size: float = field(default=0.2, metadata={record.FORMER_SMOKE: 0.2})
    """α of a step with gradients of all workers."""
    batch_size: int = 16
    num_seeds: int = 3
    kept_fraction: float = 0.05
    """Share of entries that top-k keeps in the rows with compression."""
    num_evaluations: int = 40
    """Points of a curve."""
    accuracy_goal: float = 0.9
    """Test accuracy that each method must reach, in [0, 1]."""
    seed: int = 0
    is_complete: bool = False
    """Run every registered variant instead of one for each family."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(num_gradients=640, step_size=0.05, num_seeds=2, num_evaluations=5, accuracy_goal=0.3),
    "small": Config(),
    "paper": Config(num_workers=32, num_gradients=96_000, num_seeds=10, num_evaluations=100),
}


class Row(NamedTuple):
    """One line of the table: a setting and its measurements. Arrays have the seeds first."""

    label: str
    """The row's id in the names of pieces and in the CSV files."""
    num_active: int
    step_size: float
    steps: np.ndarray
    losses: np.ndarray
    bits: np.ndarray
    num_bits: float
    distance_steps: np.ndarray
    distances: np.ndarray
    bounds: np.ndarray | None
    accuracies: np.ndarray
    staleness: float
    second_moment: float

    @property
    def title(self) -> str:
        """Return the row's name in the table, the claims and the figure."""
        method, separator, addition = self.label.partition(" with ")
        return method + separator + LABELS[addition]

    @property
    def constant(self) -> float:
        """Return the measured B, gradient units."""
        return float(self.distances.max()) / self.step_size

    @property
    def bound(self) -> float | None:
        """Return the declared B, gradient units; None if none is declared."""
        return None if self.bounds is None else float(self.bounds.max()) / self.step_size


def main(config: Config, *, size: str, run_dir: Path) -> Answer:
    """Train, show the table, and write config, metrics, figure and answer to `run_dir`."""
    start = time.perf_counter()
    console = page()
    files.check_local("run_dir", run_dir)
    if jobs.options.get().only:
        run_dir.mkdir(parents=True, exist_ok=True)
        jobs.warn_of_weak_locks(run_dir)
    previous_answer_time = jobs.answer_time(run_dir)
    config_json = json.dumps({"size": size, **asdict(config)}, indent=2) + "\n"
    problem = problems.problem("cnn").build(num_workers=config.num_workers, batch_size=config.batch_size)

    def train_and_report(setting: tuple[str, ModuleType, dict[str, Any]]) -> Row:
        def compute() -> dict[str, Any]:
            row = train(config, problem, *setting, progress=size == "paper")
            return {name: value for name, value in row._asdict().items() if value is not None}

        # this folder may be used again with any other configuration
        arrays = record.kept(run_dir, f"{setting[0]}-{zlib.crc32(config_json.encode()):08x}", compute)
        fields: dict[str, Any] = {name: value if value.ndim else value.item() for name, value in arrays.items()}
        row = Row(**{"bounds": None, **fields})
        console.print(f"{row.label}: {cells(row)[1]}")
        return row

    # Long runs keep all cores busy. Threads could neither skip pieces, nor keep the order in which processes meet.
    if size == "paper" or "*" not in jobs.options.get().only or jax.process_count() > 1:
        rows = jobs.each(train_and_report, settings(config))
    else:
        with ThreadPoolExecutor(1) as thread:  # while the runs are compiled, which mostly takes one core
            thread.submit(supervised.compile_evaluation, problem, runs.start(problem, config.seed))
            thread.submit(importlib.import_module, "matplotlib.pyplot")
            rows = run.side_by_side(train_and_report, settings(config))

    title = f"{config.num_workers} workers, {config.num_seeds} seeds, {config.num_gradients} gradients each"
    caption = "B: E‖x − v‖² ≤ α²B², measured (largest over steps and workers) and declared; staleness in steps"
    lines = [cells(row) for row in rows]
    console.print(tables.as_table(HEADINGS, lines, title, caption))
    table = tables.as_markdown(HEADINGS, lines)

    with jobs.result_folder(run_dir, previous_answer_time) as folder:
        (folder / "config.json").write_text(config_json, encoding="utf-8")
        (folder / "table.md").write_text(table, encoding="utf-8")
        save_metrics(rows, folder / "metrics.csv")
        plot(rows, config, folder / "figure.png", size)
        answer = Answer.of_run(QUESTION, size, config, claims(rows, config), time.perf_counter() - start, table)
        answer.save(folder)
    answer.tell(console, run_dir, data="curves")
    return answer


def settings(config: Config) -> list[tuple[str, ModuleType, dict[str, Any]]]:
    """Return (label, variant, its arguments) for every row."""
    chosen: list[tuple[str, ModuleType, dict[str, Any]]] = []
    for members in algorithms.families().values():
        for name, module in list(members.items())[: None if config.is_complete else 1]:
            chosen.append((name, module, {}))
            if {"compressor", "error_feedback"} <= set(inspect.signature(module.build).parameters):
                compressed = {"compressor": compressors.top_k(config.kept_fraction), "error_feedback": True}
                chosen.append((f"{name}, top {config.kept_fraction:.0%} with {MEMORY}", module, compressed))
    return chosen


def train(
    config: Config,
    problem: base.Problem,
    label: str,
    module: ModuleType,
    bound: dict[str, Any],
    *,
    progress: bool = True,
) -> Row:
    """Train all seeds of one setting."""
    params = runs.start(problem, config.seed)
    build = partial(module.build, problem.oracle, num_workers=config.num_workers, **bound)
    step_size = STEP_LENGTHS.get(label, config.step_size)
    algorithm = build(step_size=step_size)
    num_active = base.num_active(algorithm, params, problem.data)
    if num_active != config.num_workers:
        step_size = step_size * num_active / config.num_workers
        algorithm = build(step_size=step_size)
    num_steps = config.num_gradients // num_active
    every = max(1, num_steps // config.num_evaluations)
    result = runs.train(
        algorithm,
        params,
        problem.data,
        num_steps=num_steps,
        key=jax.random.key(config.seed + 1),
        seeds=config.num_seeds,
        metrics={
            "objective": metrics.objective(problem, every),
            "bits": metrics.bits_sent(1),
            "distance_sq": metrics.consistency_distance_sq(1),
            "second_moment": metrics.grad_second_moment(1),
            "staleness": metrics.staleness(1),
        },
        progress=progress,
    )

    history = result.history
    steps, losses = history["objective"]
    distance_steps, distances_sq = history["distance_sq"]
    second_moment = float(np.mean(history["second_moment"][1], axis=0).max())
    declared = algorithm.consistency_bound(base.Constants(grad_second_moment=second_moment), params)
    bits = history["bits"][1].sum(-1, dtype=np.float64)
    bits_before = np.cumsum(bits, axis=1) - bits  # communication up to x_t, at which the loss of step t is measured
    params = jax.device_get(result.model_params)  # slicing JAX arrays would compile a program for each leaf
    return Row(
        label=label,
        num_active=num_active,
        step_size=step_size,
        steps=steps,
        losses=losses,
        bits=bits_before[:, steps],
        num_bits=float(bits.sum(axis=1).mean()),
        distance_steps=distance_steps,
        distances=np.sqrt(np.mean(distances_sq, axis=0).max(-1)),
        bounds=None if declared is None else np.full(len(distance_steps), math.sqrt(declared)),
        accuracies=runs.evaluated(problem, params)["test_accuracy"],
        staleness=float(np.mean(history["staleness"][1])),
        second_moment=second_moment,
    )


def claims(rows: list[Row], config: Config) -> list[Claim]:
    """Judge that every row reaches the accuracy and stays within its declared bound at every step."""
    judged = []
    for row in rows:
        accuracy = row.accuracies.mean()
        goal = config.accuracy_goal
        ends = (accuracy, row.accuracies.min(), row.accuracies.max())
        judged.append(
            Claim.of_band(
                f"{row.title}: test accuracy",
                f">= {goal}",
                ends,
                holds=accuracy >= goal,
                limits=at_least(goal, "high").limits,
                id="accuracy",
            )
        )
        if row.bounds is not None:
            ratio = np.divide(row.distances, row.bounds, out=np.zeros_like(row.distances), where=row.bounds > 0)
            is_below = np.all(row.distances <= row.bounds + 1e-6 * row.distances.max(initial=0.0))
            text = f"{row.title}: measured distance / declared bound, at every step"
            judged.append(
                Claim.of_band(text, "<= 1", (ratio.max(), ratio.min(), ratio.max()), holds=is_below, id="within_bound")
            )
    return judged


HEADINGS = ("", "accuracy", "steps", "gradients", "Mbit", "staleness", "B", "B declared")


def cells(row: Row) -> list[str]:
    """Return one line of the table, with the columns `HEADINGS`."""
    num_steps = len(row.distance_steps)
    return [
        row.title,
        f"{row.accuracies.mean():.1%} ± {row.accuracies.std():.1%}",
        str(num_steps),
        str(num_steps * row.num_active),
        f"{row.num_bits / 1e6:.1f}",
        f"{row.staleness:.2f}",
        f"{row.constant:.3g}",
        "–" if row.bound is None else f"{row.bound:.3g}",
    ]


def save_metrics(rows: list[Row], path: Path) -> None:
    """Write every point of every curve, and the distances at every step."""
    points = [
        (row.label, seed, int(step), int(step) * row.num_active, int(bits), float(loss))
        for row in rows
        for seed in range(len(row.losses))
        for step, bits, loss in zip(row.steps, row.bits[seed], row.losses[seed], strict=True)
    ]
    tables.save_csv(path, ("row", "seed", "step", "gradients", "bits", "objective"), points)
    distances = [
        (row.label, int(step), float(distance), None if row.bounds is None else float(row.bounds[index]))
        for row in rows
        for index, (step, distance) in enumerate(zip(row.distance_steps, row.distances, strict=True))
    ]
    headings = ("row", "step", "root_mean_square_distance", "promised")
    tables.save_csv(path.with_name("distances.csv"), headings, distances)


def plot(rows: list[Row], config: Config, path: Path, size: str = "small") -> None:
    """Draw loss against gradients and against bits, and below them each row's B next to its bound."""
    drawing.save(partial(draw, rows), path, question=QUESTION, size=size, config=config)


def draw_folder(config: Config, run_dir: Path) -> Figure:
    """Draw the figure from the files of `save_metrics`."""
    rows = []
    curves, gaps = (_read_columns_by_label(run_dir / name) for name in ("metrics.csv", "distances.csv"))
    for (label, points), (distance_steps, distances, bounds) in zip(curves.items(), gaps.values(), strict=True):
        _, steps, gradients, bits, losses = points.reshape(len(points), config.num_seeds, -1)
        num_active = round(gradients.max() / max(1, steps.max()))
        step_size = STEP_LENGTHS.get(label, config.step_size) * num_active / config.num_workers
        declared = None if np.isnan(bounds).all() else bounds
        rows.append(
            Row(
                label=label,
                num_active=num_active,
                step_size=step_size,
                steps=steps[0],
                losses=losses,
                bits=bits,
                distance_steps=distance_steps,
                distances=distances,
                bounds=declared,
                # the figure does not use these
                num_bits=0,
                accuracies=np.empty(0),
                staleness=0,
                second_moment=0,
            )
        )
    return draw(rows)


def _read_columns_by_label(path: Path) -> record.Arrays:
    _, *lines = csv.reader(path.read_text(encoding="utf-8").splitlines())
    groups = groupby(lines, itemgetter(0))
    return {
        label: np.array([[cell or "nan" for cell in line[1:]] for line in group], float).T for label, group in groups
    }


def draw(rows: list[Row]) -> Figure:
    """Return the figure of `plot`."""
    heights = (2.2, 0.75 + 0.19 * len(rows))  # inches
    figure = figures.panels(1, 1, height=0.5 + sum(heights))[0]
    figure.clear()
    above, below = figure.subfigures(2, 1, squeeze=False, height_ratios=heights).flat
    by_gradients, by_bits = above.subplots(1, 2, sharey=True)
    constants = below.subplots()

    for index, row in enumerate(rows):
        lap, number = divmod(index, len(figures.CURVES))
        style = figures.CURVES[number] | {"marker": figures.MARKERS[(number + lap) % len(figures.MARKERS)]}
        sent = row.bits[0] / 1e6
        for axis, points, is_visible in (
            (by_gradients, row.steps * row.num_active, sent >= 0),
            (by_bits, sent, sent > 0),
        ):
            low, high, mean = (function(row.losses[:, is_visible], axis=0) for function in (np.min, np.max, np.mean))
            axis.plot(points[is_visible], mean, markevery=(0.03 * (index % 6), 0.2), **style)
            axis.fill_between(points[is_visible], low, high, color=style["color"], alpha=0.15, linewidth=0)
        _draw_constant(constants, index, row, style)

    by_gradients.set(
        xlabel="gradients", ylabel="training loss f(x)", yscale="log", title="computation (the curves overlap)"
    )
    by_bits.set(xlabel="Mbit sent by all workers", xscale="log", title="communication")
    constants.set(xscale="log", ylim=(len(rows) - 0.5, -0.5), title="elastic consistency: E‖x − v‖² ≤ α²B²")
    constants.set_xlabel("B, measured (●) and its bound (○), in units of the gradient")
    constants.set_yticks(range(len(rows)), [row.title for row in rows])
    # leave room for the samples of the curves
    constants.tick_params(axis="y", length=0, pad=5 * matplotlib.rcParams["font.size"])
    return figure


def _draw_constant(axis: Axes, index: int, row: Row, style: dict[str, Any]) -> None:
    """Draw B and its bound in one line, after a sample of the row's curves: these lines are the figure's legend."""
    across = axis.get_yaxis_transform()  # x as a fraction of the axis, y in rows
    axis.plot([-0.11, -0.065, -0.02], 3 * [index], transform=across, clip_on=False, markevery=[1], **style)
    if not row.constant > 0:
        text = "0: every view is x" if row.constant == 0 else "diverged"
        axis.text(0.01, index, text, transform=across, va="center")
        return
    if row.bound is not None:
        axis.plot([row.constant, row.bound], [index, index], "o-", color=style["color"], markerfacecolor="white", ms=5)
    axis.plot(row.constant, index, "o", color=style["color"], ms=5)
