"""Is AdaSync, which waits for more gradients as the loss falls, always as good as the best fixed K?

Training loss against simulated seconds for AdaSync, arXiv 2003.10579 (second hand). Compute times are exponential with
a mean of 1 s, the same plus 1 s, and at size `paper` also Pareto with shape 2 and a minimum of 1 s. 8 workers train
with a fixed K of 1, 2, 4 or 8 gradients per update, or with a K that follows the loss (`schedules.growing`), which is
measured once per window. AdaSync starts from the best K of 1, 2 and 4 on separate seeds.

The model is a convolutional network on CIFAR-10, with plain SGD. 8 workers, mini-batches of 32, the step size of 0.12
and the comparison with K = 2, 4 and 8 are the paper's according to a reader who implemented it. Of the paper itself
only the abstract was read, so all claims are our own expectations.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jax import Array
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from elastic_jax import algorithms, bands, base, clocks, figures
from elastic_jax._reports.console import page
from experiments.parts import images, panels, ratios, record, tables, training_at_times
from experiments.parts.experiment import Result, Results, experiment
from experiments.parts.judging import Claim, above, at_most, below, claim, pick
from experiments.parts.training_at_times import Course

QUESTION = (__doc__ or "").splitlines()[0]
ANSWER = "No: averaged over time it is about as good, but it waits for too many gradients at the end."
CLOCKS: Mapping[str, clocks.Clock] = {
    "exponential": clocks.exponential(),
    "shifted": clocks.shifted_exponential(),
    "Pareto": clocks.pareto(2.0),
}
TITLES = {"exponential": "exp(1)", "shifted": "1 + exp(1)", "Pareto": "Pareto(2)"}
WAITING = {"k_sync": "K-sync", "k_async": "K-async"}
ADASYNC = "AdaSync"
COMPARED = (2, 4, 8)
"""Fixed K that the paper compares with, according to a reader."""
NEAR = 0.05
"""Share by which the final loss of AdaSync may exceed that of the best fixed K and still count as equally good."""


@dataclass(frozen=True)
class Config(images.Images):
    """Configuration of the experiment."""

    reduce: int = 4
    channels: tuple[int, ...] = ()
    """Channels of a convolutional network; () builds a perceptron."""
    num_examples: int | None = 5_000
    num_test: int | None = 2_000
    widths: tuple[int, ...] = (64,)
    num_workers: int = 8
    batch_size: int = 8
    step_size: float = 0.05
    """α."""
    fixed: tuple[int, ...] = (1, 2, 4, 8)
    """The fixed numbers K of awaited gradients."""
    clocks: tuple[str, ...] = tuple(CLOCKS)
    waiting: tuple[str, ...] = tuple(WAITING)
    """The ways of waiting that are compared."""
    window: float = 60.0
    """Simulated seconds between two evaluations of the loss by AdaSync."""
    horizon: float = 30_000.0
    """Simulated seconds."""
    first: float = 20.0
    """Time of the first measurement after the start, simulated seconds."""
    num_times: int = 45
    """Number of measurements, evenly spaced in log time."""
    num_seeds: int = 5
    seed: int = 0
    starts: tuple[int, ...] = (1,)
    """Candidates for the initial K of AdaSync; the best one is measured."""
    num_search_seeds: int = 2
    """Seeds for choosing the initial K, if there are several candidates."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        dataset="digits",
        reduce=1,
        num_examples=400,
        num_test=200,
        widths=(16,),
        fixed=(1, 8),
        clocks=("exponential",),
        horizon=400.0,
        window=20.0,
        num_times=12,
        num_seeds=3,
    ),
    "small": Config(
        reduce=2,
        num_examples=2048,
        channels=(8, 16),
        batch_size=32,
        step_size=0.12,
        clocks=("exponential", "shifted"),
        window=10.0,
        horizon=300.0,
        first=5.0,
        num_times=25,
        starts=(1, 2, 4),
    ),
    "paper": Config(
        reduce=1,
        num_examples=50_000,
        num_test=10_000,
        channels=(16, 32, 64),
        batch_size=32,
        step_size=0.12,
        starts=(1, 2, 4),
        num_seeds=10,
    ),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Train with each clock and way of waiting; `K` is a fixed number, or `ADASYNC`, which begins with K = `start`."""
    problem, rows = build_problem(config), []
    seeds = jax.random.split(jax.random.key(config.seed + 1), config.num_seeds)
    for clock in config.clocks:
        for waiting in config.waiting:
            page().print(f"{WAITING[waiting]}, {TITLES[clock]}")
            start = best_start(config, problem, clock, waiting, run_dir)
            for k in (*config.fixed, 0):
                algorithm = build(config, problem, clock, waiting, k, start=start)
                compute = partial(train, config, problem, algorithm, seeds)
                course = Course(**record.kept(run_dir, f"{waiting}_{clock}_{k}", compute))
                labels = {"waiting": waiting, "clock": clock, "K": k or ADASYNC, "start": k or start}
                rows.append({**labels, **course.as_result(times_of(config))})
    return Results(rows)


def build_problem(config: Config) -> base.Problem:
    """Build a convolutional network or a perceptron on small images."""
    return images.network(
        channels=config.channels,
        widths=None if config.channels else config.widths,
        num_workers=config.num_workers,
        dataset=config.load(),
        batch_size=config.batch_size,
        seed=config.seed,
    )


def times_of(config: Config) -> np.ndarray:
    """Return 0 and the times of measurements: seconds [m]."""
    return np.concatenate([[0.0], np.geomspace(config.first, config.horizon, config.num_times)])


def best_start(config: Config, problem: base.Problem, clock: str, waiting: str, run_dir: Path) -> int:
    """Return the initial K with the lowest mean log loss over all times, on separate seeds."""
    if len(config.starts) == 1:
        return config.starts[0]

    def cost(start: int) -> float:
        seeds = jax.random.split(jax.random.key(config.seed + 2), config.num_search_seeds)
        measured = train(config, problem, build(config, problem, clock, waiting, 0, start=start), seeds)
        return float(np.log(measured["losses"]).mean())

    def search() -> dict[str, np.ndarray]:
        return {"costs": np.array([cost(start) for start in config.starts])}

    searched = record.kept(run_dir, f"{waiting}_{clock}_start", search)
    return config.starts[int(searched["costs"].argmin())]


def build(config: Config, problem: base.Problem, clock: str, waiting: str, k: int, *, start: int = 1) -> base.Algorithm:
    """Build the algorithm that always waits for K gradients, or for K = 0 AdaSync, which begins with `start`."""
    shared: dict[str, Any] = {
        "num_workers": config.num_workers,
        "step_size": config.step_size,
        "clock": CLOCKS[clock],
        "num_awaited": k or start,
    }
    if k:
        return algorithms.variant(f"{waiting}_sgd").build(problem.oracle, **shared)
    return algorithms.variant("adasync_sgd").build(problem.oracle, waiting=waiting, window=config.window, **shared)


def train(config: Config, problem: base.Problem, algorithm: base.Algorithm, seed_keys: Array) -> dict[str, np.ndarray]:
    """Train a seed for each key, all from the same start; return the fields of a `Course`."""
    params, times = problem.init(jax.random.key(config.seed)), times_of(config)
    course = training_at_times.follow(algorithm, problem, params, problem.data, times=times, seed_keys=seed_keys)
    return course._asdict()


def above_best(own: Results, config: Config) -> np.ndarray:
    """Return ln (loss of AdaSync / loss of the fixed K with the lowest mean at that time): [S, m]."""
    fixed = own.where(K=config.fixed)["loss"][:, :, 1:]
    best = fixed.mean(axis=0).argmin(axis=0)
    return np.log(own.only(K=ADASYNC)["loss"][:, 1:] / fixed[:, best, np.arange(len(best))])


def claims(results: Results, config: Config) -> list[Claim]:
    """Judge that AdaSync beats each fixed K on average over time, ends as low as the best one, and increases K.

    The paper's abstract is about the trade-off between error and run time. We judge it by the mean over all times,
    against each K of `COMPARED`. The K that is best at each moment cannot be chosen in advance.
    """
    judged = []
    for (clock, waiting), own in results.by("clock", "waiting").items():
        name, adasync, fixed = f"{WAITING[waiting]}, {TITLES[clock]}", own.only(K=ADASYNC), own.where(K=COMPARED)
        above_each = np.log(adasync["loss"][:, None, 1:] / fixed["loss"][:, :, 1:]).mean(axis=2)
        others = ratios.geometric(above_each, bands.simultaneous(len(fixed)))
        hardest, listed = int(others.middle.argmax()), ", ".join(map(str, fixed["K"]))
        text = f"{name}: loss of AdaSync / that of K = {fixed['K'][hardest]}, mean over times; the best of {listed}"
        judged.append(claim(text, pick(others, hardest), below(1)))
        end = ratios.geometric(above_best(own, config)[:, -1])
        judged.append(claim(f"{name}: loss of AdaSync / best fixed K, at the end", end, at_most(1 + NEAR, "middle")))
        judged.append(claim(f"{name}: final K", adasync["awaited"][:, -1], above(adasync["start"])))
    return judged


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each clock and way of waiting."""
    fewest, lines = min(config.fixed), []
    for (clock, waiting), own in results.by("clock", "waiting").items():
        adasync = own.only(K=ADASYNC)
        saved = 100 * (1 - adasync["gradients"][:, -1] / own.only(K=fewest)["gradients"][:, -1])
        lines.append(
            {
                "": f"{WAITING[waiting]}, {TITLES[clock]}",
                **{label(row): row["loss"][:, -1] for row in own},
                "highest / best fixed K": np.exp(above_best(own, config).mean(axis=0).max()),
                "K at the start": adasync["start"],
                "final K": adasync["awaited"][:, -1],
                f"gradients, K = {fewest} minus AdaSync (%)": saved,
            }
        )
    caption = f"training loss after {config.horizon:g} simulated seconds; final K"
    return [tables.titled(lines, title=f"{config.num_seeds} seeds", caption=caption)]


def label(row: Result) -> str:
    """Return the name of a way of waiting in tables and legends."""
    return ADASYNC if row["K"] == ADASYNC else f"K = {row['K']}"


def plot(results: Results, config: Config) -> Figure:
    """Draw losses against time, with the K that AdaSync reaches: a panel for each clock and way of waiting."""
    num_rows = len(config.waiting)
    figure, axes = figures.panels(num_rows, len(config.clocks), height=2.2 * num_rows + 0.5, sharex=True)
    for axis, ((clock, waiting), own) in zip(axes.T.flat, results.by("clock", "waiting").items(), strict=True):
        draw(axis, own)
        axis.set_title(f"{WAITING[waiting]}, {TITLES[clock]}")
    panels.label(axes, x="simulated seconds", y="training loss")
    figures.legend(figure, axes, columns=len(config.fixed) + 1)
    return figure


def draw(axis: Axes, own: Results) -> None:
    """Draw losses; a labelled point marks where the mean K of AdaSync over seeds reaches a whole number."""
    *fixed, adasync = own
    times = adasync["seconds"][0, 1:]
    for row, color in zip(fixed, figures.COLORS[1:], strict=False):
        figures.draw(axis, times, bands.of_mean(row["loss"][:, 1:]), color=color, label=label(row))
    band = bands.of_mean(adasync["loss"][:, 1:])
    figures.draw(axis, times, band, color="black", linestyle="--", label="AdaSync, with its K")
    reached = np.maximum.accumulate(np.floor(adasync["awaited"][:, 1:].mean(axis=0) + 0.05))
    for point in np.flatnonzero(np.diff(reached, prepend=0) > 0):
        where = (times[point], band.middle[point])
        axis.plot(*where, "o", color="black", markersize=3)
        axis.annotate(f"{reached[point]:.0f}", where, (2, 3), textcoords="offset points")
    panels.logarithmic(axis)


main = experiment(QUESTION, measure, table=table, claims=claims, plot=plot)
