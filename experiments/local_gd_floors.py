"""At which loss does local gradient descent stall if the workers' data differ?

Figures 1 and 2 of Khaled, Mishchenko, Richtárik, First Analysis of Local GD on Heterogeneous Data,
arXiv 1909.04715 (read). Logistic regression with an l2 term λ/2 ‖x‖² on a5a and mushrooms, split in the order of the
file. Workers take H full-gradient steps of size 1/L from 0, and average. Nothing is random.

Inferred by fitting, since the paper does not give them: 20 workers, L = mean ‖a‖²/4, and λ = L/N for N examples.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import jax
import numpy as np
from matplotlib.figure import Figure

from elastic_jax import figures
from elastic_jax._core import arguments, platforms
from elastic_jax._reports.console import page
from elastic_jax.algorithms import local_sgd
from elastic_jax.base import PyTree, Shards
from elastic_jax.problems import finite_sum, logistic
from experiments.parts import jobs, published, record, regressions, sparse_gradients, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import PAPER, Claim, above, claim, listed

QUESTION = question_of(__doc__)
ANSWER = "At a level that grows with the period. With three fitted settings, all 16 published values are within 2 %."
CAPTION = "Workers average after H local steps. f − f* is the loss above its minimum."
SOURCE = "local_gradient_descent"
ROUNDS = (1000, 5000, 10_000)
"""Where H = 1, which does not stall, is compared."""


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    datasets: tuple[str, ...] = ("a5a", "mushrooms")
    """Names of data sets, or your own files."""
    num_workers: int = 20
    """Each has a consecutive part of the file."""
    periods: tuple[int, ...] = (1, 2, 4, 8, 16, 32)
    """H: steps between two averagings."""
    num_steps: int = 44_000
    """Steps of every run; all H > 1 have stalled by then."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(datasets=("digits",), periods=(1, 4, 8), num_steps=320),
    "small": Config(),
    "paper": Config(num_steps=800_000),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Measure f - f* over the rounds, for each data set and H."""
    periods = [arguments.positive_integer("periods", period) for period in config.periods]
    every = math.lcm(32, *periods)  # f is measured right after averagings
    steps = np.arange(every, arguments.integer("num_steps", config.num_steps, low=every) + 1, every)
    loaded = [regressions.examples(name) for name in config.datasets]  # report a missing one at once

    def measure_dataset(number: int) -> list[Result]:
        name = config.datasets[number]
        page().print(f"{name}: {steps[-1]:,} steps")
        with platforms.float64_on_cpu():
            gaps = record.kept(run_dir, f"{number}", partial(descend, config, loaded[number], steps))["gaps"]
        return [
            {"dataset": name, "H": period, "rounds": steps[None] / period, "gap": gap[None]}
            for period, gap in zip(periods, gaps, strict=True)
        ]

    return Results(jobs.concatenate(measure_dataset, range(len(loaded))))


def descend(config: Config, examples: tuple[np.ndarray, np.ndarray], steps: np.ndarray) -> record.Arrays:
    """Return {gaps [periods, m]} after `steps` [m]; all periods are one program, which reads the examples once."""
    smoothness = float(finite_sum.row_norms_sq(examples[0]).mean()) / 4
    n = config.num_workers
    key = jax.random.key(0)
    reg = smoothness / len(examples[0])
    problem = logistic.build(num_workers=n, dataset=examples, reg=reg, split="in_order", batch_size=None)
    sparse = sparse_gradients.of(problem, reg=reg)
    build = partial(local_sgd.build, sparse.oracle, num_workers=n, step_size=1 / smoothness, first_exchange=1)

    def init_run(period: jax.Array) -> PyTree:  # a traced first averaging is set in the state
        return period, build(period=lambda _: period).init(key, problem.init(key))._replace(next_averaging=period)

    def advance(run: PyTree, data: tuple[sparse_gradients.Blocks, Shards]) -> tuple[PyTree, jax.Array]:
        period, state = run
        blocks, shards = data
        algorithm = build(period=lambda _: period)
        state = jax.lax.fori_loop(0, int(steps[0]), lambda _, old: algorithm.step(key, old, blocks)[0], state)
        return (period, state), problem.objective(algorithm.global_params(state), shards)

    runs = jax.vmap(init_run)(jax.numpy.array(config.periods, np.int32))
    _, values = regressions.repeat(advance, runs, (sparse.data, problem.data), length=len(steps))
    return {"gaps": regressions.positive(values - problem.constants.optimal_value)}


def compared(results: Results) -> list[tuple[str, float, float]]:
    """Return (where, published, ours): the floors, and for H = 1 the values at `ROUNDS`."""
    lines = []
    for row in results:
        name = f"{row['dataset']}, H = {row['H']}"
        rounds = row["rounds"][0]
        theirs = regressions.points(SOURCE, row["dataset"], f"H={row['H']}")
        if row["H"] == 1:
            theirs = published.at(theirs, [number for number in ROUNDS if number <= rounds[-1]])
            points = zip(theirs.x, theirs.y, regressions.ours(rounds, row["gap"], theirs)[0], strict=True)
            lines += [(f"{name}, round {x:.0f}", y, ours) for x, y, ours in points]
        elif len(theirs.y):
            lines.append((f"{name}, floor", theirs.y[-1], row["gap"][0, -1]))
    return lines


@listed
def claims(results: Results, _: Config) -> Iterator[Claim]:
    """Judge that floors grow with H, and that each value is within 2 % of the published one."""
    for where, theirs, ours in compared(results):
        yield claim(f"{where}: ours / published", ours / theirs, regressions.within(0.02), source=PAPER, id="published")
    for name, rows in results.groups("dataset"):
        floors = np.array([row["gap"][0, -1] for row in sorted(rows.without(H=1), key=lambda row: row["H"])])
        if len(floors) > 1:
            text = f"{name}: floor / that of the next smaller H, least"
            yield claim(text, min(floors[1:] / floors[:-1]), above(1), source=PAPER, id="floor_grows")


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show the published values next to ours; without any, the last value of each run."""
    lines = [
        {"": where, "published": f"{theirs:.3e}", "ours": f"{ours:.3e}", "ours / published": f"{ours / theirs:.3f}"}
        for where, theirs, ours in compared(results)
    ] or [{"": f"{row['dataset']}, H = {row['H']}, at the end", "ours": f"{row['gap'][0, -1]:.3e}"} for row in results]
    return [tables.titled(lines, "f − f*", f"{config.num_workers} workers")]


def plot(results: Results, _: Config) -> Figure:
    """Draw f − f* against the rounds for each period, with the published points: a panel per data set."""
    figure, axes = figures.panels(1, len(results.by("dataset")), height=3.6, sharey=True)
    for axis, (name, rows) in zip(axes[0], results.groups("dataset"), strict=True):
        for number, row in enumerate(rows):
            axis.plot(row["rounds"][0], row["gap"][0], color=regressions.color(number), label=f"H = {row['H']}")
        regressions.draw(axis, [regressions.points(SOURCE, name, f"H={period}") for period in rows["H"]])
        axis.set(xscale="log", yscale="log", xlabel="rounds", title=Path(name).name)
    axes[0, 0].set(ylabel="f − f*", ylim=(max(1e-8, results["gap"].min() / 2), None))
    figures.legend(figure, axes, columns=7)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table, num_points=200)
