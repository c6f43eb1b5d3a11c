"""Do simulated seconds predict the measured run times of local SGD?

Cooperative SGD, arXiv 1808.07576 (read), trains VGG-16 on 8 machines for 200 epochs, about 9800 steps. Its figures 5e
and 5f end at the minutes of six runs: τ = 1, 4 and 24, each with two step sizes. Two of them, τ = 1 and 24 at the step
size 0.04, determine the compute time of a step and the bandwidth. `local_sgd` then runs with this clock and link, and
`metrics.total_seconds` predicts the other four. Only τ = 4 tests how the time depends on τ; the others repeat a period.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from matplotlib.figure import Figure

from elastic_jax import clocks, figures, links, metrics, oracles, run
from elastic_jax._core import arguments
from elastic_jax.algorithms import local_sgd
from experiments.parts import cooperative_figures, jobs, panels, published, record, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import PAPER, Claim

QUESTION = question_of(__doc__)
ANSWER = "In one figure of Cooperative SGD, yes: fitted to two periods, they give the third within 0.1 minutes."

FIGURES = {0.04: "5e", 0.4: "5f"}
"""{step size: its figure}."""
PERIODS = (1, 4, 24)
FITTED = ((0.04, 1), (0.04, 24))
"""Step size and period of the runs that determine clock and link."""
NUM_WORKERS = 8
NUM_STEPS = 9800
BITS = 32 * 14_724_042
"""Size of the parameters of `problems.vgg` for CIFAR-10."""
TOLERANCE = 0.1
"""Minutes; the paper's two runs with τ = 24 differ by 0.08."""


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    periods: tuple[int, ...] = (1, 2, 4, 8, 24)
    """Periods that are simulated; the paper has 1, 4 and 24."""
    num_workers: int = NUM_WORKERS
    """Simulated workers, with the clock and link that fit the paper's 8."""
    num_steps: int = NUM_STEPS
    """Simulated steps."""


SIZES: Mapping[str, Config] = {"smoke": Config(periods=PERIODS), "small": Config(), "paper": Config()}


def their_minutes(step_size: float, period: int) -> float:
    """Return the duration of a published run."""
    return float(published.curve(FIGURES[step_size], f"τ = {period}", cooperative_figures.FILE).x[0])


def fit() -> tuple[float, float]:
    """Return the seconds of a step's computing and the bits per second with which the `FITTED` runs take their time."""
    counts = [(NUM_STEPS, NUM_STEPS // period) for _, period in FITTED]
    computing, all_reduce = np.linalg.solve(counts, [60 * their_minutes(*setting) for setting in FITTED])
    return float(computing), float(2 * (NUM_WORKERS - 1) / NUM_WORKERS * BITS / all_reduce)


def simulate(config: Config, period: int) -> record.Arrays:
    """Return {minutes: float[]}. One parameter of 32 bits stands for all, on a link that is slower by their number."""
    n = arguments.positive_integer("num_workers", config.num_workers)
    computing, bandwidth = fit()
    algorithm = local_sgd.build(oracles.from_loss(lambda x, _: jnp.sum(x**2)), num_workers=n, period=period)
    total_seconds = metrics.total_seconds(
        config.num_steps, clock=clocks.constant(computing), link=links.link(bandwidth=bandwidth * 32 / BITS)
    )
    result = run.run(
        algorithm,
        jnp.zeros(1, jnp.float32),
        jnp.zeros((n, 1)),
        metrics={"seconds": total_seconds},
        num_steps=config.num_steps,
        key=jax.random.key(0),
    )
    return {"minutes": np.asarray(result.history["seconds"][1][-1] / 60)}


def measure(config: Config, run_dir: Path) -> Results:
    """Simulate each period; a period of the paper has a result for each of its runs."""

    def measure_period(period: int) -> list[Result]:
        ours = float(record.kept(run_dir, f"period_{period}", partial(simulate, config, period))["minutes"])
        row = {"τ": period, "simulated": ours}
        if period not in PERIODS:
            return [row]
        rows: list[Result] = []
        for step_size in FIGURES:
            use = "fitted" if (step_size, period) in FITTED else "predicted"
            rows.append({**row, "published": their_minutes(step_size, period), "step size": step_size, "run": use})
        return rows

    return Results(jobs.concatenate(measure_period, config.periods))


def claims(results: Results, _: Config) -> list[Claim]:
    """Judge the runs that were not fitted."""
    return [
        Claim.exact(
            f"τ = {row['τ']}, step size {row['step size']:g}: simulated minutes",
            f"{row['published']:g}, within {TOLERANCE:g}",
            row["simulated"],
            holds=abs(row["simulated"] - row["published"]) <= TOLERANCE,
            source=PAPER,
            id="published",
        )
        for row in results
        if row.get("run") == "predicted"
    ]


def table(results: Results, _: Config) -> list[tables.Titled]:
    """Show all minutes, and the fitted constants."""
    computing, bandwidth = fit()
    caption = f"a step computes for {1e3 * computing:.1f} ms, and links carry {bandwidth / 1e9:.1f} Gbit/s"
    return [tables.titled(results.rows, "Minutes for a run", caption)]


def plot(results: Results, _: Config) -> Figure:
    """Draw simulated and published minutes against the period."""
    figure, [[axis]] = figures.panels(1, 1, height=2.8)
    axis.plot(results["τ"], results["simulated"], ".-", color=figures.GREY, label="simulated")
    for step_size, marker, color in zip(FIGURES, "o+", figures.COLORS, strict=False):
        minutes = [their_minutes(step_size, period) for period in PERIODS]
        axis.plot(
            PERIODS,
            minutes,
            marker,
            label=f"published, step size {step_size:g}",
            color=color,
            markersize=8,
            markerfacecolor="none",
        )
    panels.logarithmic(
        axis, sorted({*results["τ"], *PERIODS}), xlabel="steps between averagings, τ", ylabel="minutes for the run"
    )
    axis.set_title("VGG-16 on 8 machines\nfitted to the first and the last circle")
    figures.legend(figure, axis, columns=3)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
