"""Which averaging period has the lowest loss after a given time, and where do the curves cross?

Workers that average only every τ steps take more steps in the same time, but have a higher floor. Local SGD and gossip
on a ring run with τ = 1, 2, 5, 10, 20, 50. Their losses are plotted against the simulated seconds of `averaging_time`:
a step computes for one second, an all-reduce takes ρ seconds, half of it latency, and the time of an exchange on the
ring follows from that. Nothing overlaps. Losses are measured at the workers' parameters and at their mean x, on the
same samples, as means over blocks of steps that every τ divides.

On a quadratic with equal workers, both losses are known exactly at every step (`mixing_floors`), and so are the times
at which curves cross. At x no falling curves cross: x takes the same path for any τ, and on the common floor only
chance decides. A convolutional network is also trained on CIFAR-10. At size paper it is VGG-16, as in figures 5 and 6
of Cooperative SGD, arXiv 1808.07576 (read), and is judged by their values (`cooperative_figures`).
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from elastic_jax import bands, base, figures
from elastic_jax._reports.console import report
from experiments.parts import (
    averaging_time,
    cooperative_figures,
    images,
    jobs,
    mixing_floors,
    panels,
    record,
    runs,
    tables,
    training_in_time,
    workers_and_mean,
)
from experiments.parts.cooperative_figures import AS_PUBLISHED, VGG, Network
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import PAPER, Claim, above, claim, listed, near
from experiments.parts.ways_of_mixing import Way

QUESTION = question_of(__doc__)
ANSWER = "For the workers' loss on a quadratic, long periods lead at first and short ones at the end, as we predict."
CAPTION = "Loss of workers that average every τ steps. An all-reduce takes as long as ρ steps."

PROBLEMS = ("quadratic", "network")
FAMILIES = ("local", "gossip")
PLACES = {"workers": "of workers", "mean": "at the mean"}
"""Parameters at which losses are measured, in words."""
TOLERANCE = 0.05
"""Tolerance of a loss, beyond its band: single precision."""
CLOSE = 0.1
"""Tolerance of a crossing, which is larger because curves cross at a small angle."""
COMPUTING = 1.84 / 200
"""Minutes for which an epoch of the paper's figure 5 computes, with ρ = 8; see `run_time_by_period`."""


@dataclass(frozen=True)
class Config(Network):
    """Configuration of the experiment."""

    periods: tuple[int, ...] = (1, 2, 5, 10, 20, 50)
    """Periods τ, in ascending order."""
    families: tuple[str, ...] = FAMILIES
    """local, gossip (on a ring) or both."""
    ratios: tuple[float, ...] = (0.1, 1.0, 10.0)
    """ρ: time of an all-reduce / compute time of a step."""
    latency_share: float = 0.5
    """Share of an all-reduce that is latency."""
    block: int = 100
    """Steps per point, a multiple of all periods."""
    num_workers: int = 32
    """Workers on the quadratic; with more of them, more of the floor comes from their differences."""
    dim: int = 10
    """Dimension of the quadratic."""
    noise: float = 1.0
    """σ of the gradients of the quadratic."""
    low_curvature: float = 0.05
    """Lowest curvature of the quadratic; the highest is 1."""
    step_size: float = 0.05
    """α on the quadratic."""
    num_steps: int = 6000
    """Steps on the quadratic."""
    num_seeds: int = 16
    """Runs of each method on the quadratic."""
    num_network_steps: int = 800
    """For cnn: steps of a run."""
    every: int = 3
    """For cnn: steps between two losses; not a divisor of the block, so that all phases are sampled."""
    second_step_size: float = 0.04
    """For vgg: the other step size of local SGD in figure 5."""
    zeta: float = 0.75
    """For vgg: ζ of gossip in figure 6."""
    zeta_periods: tuple[int, ...] = (1, 10)
    """For vgg: periods of both families in figure 6."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        periods=(1, 10),
        families=("local",),
        ratios=(1.0, 10.0),
        block=20,
        num_workers=16,
        dim=4,
        low_curvature=0.1,
        step_size=0.1,
        num_steps=2000,
        num_seeds=10,
        **images.TINY,
        num_network_workers=4,
        num_network_steps=100,
    ),
    "small": Config(),
    "paper": Config(periods=(1, 4, 24), ratios=(8.0,), block=120, every=7, num_seeds=64, **AS_PUBLISHED),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Run all periods; each run gives a result for every ρ, with the corresponding seconds."""

    def measure_family(problem: str, family: str) -> list[Result]:
        report(f"{problem}, {family}")
        return jobs.concatenate(lambda way: run_one(config, problem, way, run_dir), ways(config, family))

    def measure_problem(problem: str) -> list[Result]:
        if problem == "network" and config.model == VGG:
            return on_vgg(config, run_dir)
        return jobs.concatenate(partial(measure_family, problem), config.families)

    return Results(jobs.concatenate(measure_problem, PROBLEMS))


def on_vgg(config: Config, run_dir: Path) -> list[Result]:
    """Train the runs of figures 5 and 6; 5c and 5d show those of 5a and 5b in simulated minutes, at the largest ρ."""
    runs_by_figure = {
        figure: [(way, step_size) for way in ways(config, "local")]
        for figure, step_size in (("5a", config.second_step_size), ("5b", config.network_step_size))
    }
    figure_6_ways = (
        Way(family, period, zeta=zeta)
        for family, zeta in (("local", None), ("gossip", config.zeta))
        for period in config.zeta_periods
    )
    rows = cooperative_figures.train(
        config, runs_by_figure | {"6": [(way, config.network_step_size) for way in figure_6_ways]}, run_dir
    )
    timed: list[Result] = [
        {**row, "figure": figure, "minutes": (row["epoch"] + 1) * epoch_minutes(config, row["period"])}
        for by_epochs, figure in (("5a", "5c"), ("5b", "5d"))
        for row in rows
        if row["figure"] == by_epochs
    ]
    return sorted(rows + timed, key=lambda row: row["figure"])


def epoch_minutes(config: Config, period: int) -> float:
    """Return the duration of an epoch of local SGD on the paper's machines."""
    return COMPUTING * (1 + max(config.ratios) / period)


def ways(config: Config, family: str) -> list[Way]:
    """Return the methods of a family, one for each period."""
    return [Way(family, period, "ring" if family == "gossip" else "") for period in config.periods]


def run_one(config: Config, name: str, way: Way, run_dir: Path) -> list[Result]:
    """Measure the losses of one method, and compute the expected ones on the quadratic."""
    if name == "network":
        problem = config.problem(num_workers=config.num_network_workers, batch_size=config.batch_size)
    else:
        problem = mixing_floors.quadratic(config)  # its minimum is 0, at 0
    measured = record.kept(run_dir, f"{name}_{way.name}", partial(losses, config, name, problem, way, run_dir))
    if name == "network":
        return in_time(config, name, way, measured["losses"])
    cycle = mixing_floors.constant(way.matrix(config.num_workers))
    dynamics = mixing_floors.of_quadratic(problem, cycle, period=way.period, step_size=config.step_size)
    moments = mixing_floors.path(dynamics, np.asarray(runs.start(problem, config.seed)), config.num_steps)
    expected = np.stack([moments.workers, moments.mean]) @ (dynamics.curvatures[0] / 2)
    return in_time(config, name, way, measured["losses"], averaging_time.over_blocks(expected, config.block))


def in_time(
    config: Config, problem: str, way: Way, losses: np.ndarray, expected: np.ndarray | None = None
) -> list[Result]:
    """Return a result for each ρ: losses [S, 2, m] of workers and at x, on the quadratic above the minimum."""
    numbers = np.arange(losses.shape[2] * config.block)
    labels = {"problem": problem, "family": way.family, "period": way.period}
    measured = {"workers": losses[:, 0], "mean": losses[:, 1]}
    if expected is not None:
        measured |= {"expected_workers": expected[:1], "expected_mean": expected[1:]}
    rows: list[Result] = []
    for rho in config.ratios:
        times = averaging_time.seconds(numbers, way.period, communication(config, problem, way.family, rho))
        steps, seconds = averaging_time.over_blocks(np.stack([numbers, times]), config.block)
        rows.append({**labels, "ρ": rho, "step": steps[None], "seconds": seconds[None], **measured})
    return rows


def losses(config: Config, name: str, problem: base.Problem, way: Way, run_dir: Path) -> record.Arrays:
    """Train all seeds; return {losses: float[S, 2, m], of workers and at x; num_steps: int[]}."""
    is_network = name == "network"
    num_steps = config.num_network_steps if is_network else config.num_steps
    every = config.every if is_network else 1
    step_size = config.network_step_size if is_network else config.step_size
    result = runs.of_seeds(
        way.build(problem.oracle, num_workers=problem.num_workers, effective=step_size),
        problem,
        config,
        num_steps=num_steps,
        seeds=config.num_network_seeds if is_network else config.num_seeds,
        metrics={"losses": workers_and_mean.losses(problem, every)},
        run_dir=run_dir / "runs" / record.current_name(run_dir, f"{name}_{way.name}") if is_network else None,
    )
    steps, values = result.history["losses"]
    return {
        "losses": np.moveaxis(by_block(steps, values, config.block, num_steps), 1, 2),
        "num_steps": np.asarray(num_steps),
    }


def by_block(steps: np.ndarray, values: np.ndarray, block: int, num_steps: int) -> np.ndarray:
    """Average the measurements in each block of steps: [k], [S, k, ...] -> [S, m, ...]."""
    block_indices = np.asarray(steps) // block
    return np.stack(
        [values[:, block_indices == index].mean(axis=1, dtype=np.float64) for index in range(num_steps // block)],
        axis=1,
    )


def communication(config: Config, problem: str, family: str, rho: float) -> float:
    """Return the time of one averaging, in compute times of a step."""
    num_workers = config.num_network_workers if problem == "network" else config.num_workers
    link = averaging_time.link(rho, config.latency_share, num_workers=num_workers)
    if family == "gossip":
        return averaging_time.exchange(link)
    return averaging_time.all_reduce(link, num_workers=num_workers)


def crossings(results: Results, config: Config) -> Results:
    """Compare neighbouring periods, and the longest with the shortest.

    `seconds` is the time after which the shorter period stays ahead, ∞ if there is none. Its bands hold
    for all pairs of one column together. `expected` is the same, exactly, on the quadratic; NaN on the network.
    """
    level = bands.simultaneous(len(config.periods))
    rows = []
    for (problem, family, rho), periods in results.where(problem=PROBLEMS).groups("problem", "family", "ρ"):
        pairs = list(pairwise(periods))
        if len(periods) > 2:
            pairs.append((periods.rows[0], periods.rows[-1]))
        for place in PLACES:
            for shorter, longer in pairs:
                pair = Results([longer, shorter])
                statistic = partial(training_in_time.overtaking, times=pair["seconds"][0])
                expected = np.nan
                if problem == "quadratic":
                    expected = statistic(pair[f"expected_{place}"][0])
                rows.append(
                    {
                        "": f"{family}, τ = {longer['period']} and {shorter['period']}",
                        "problem": problem,
                        "loss": PLACES[place],
                        "family": family,
                        "ρ": rho,
                        "seconds": bands.of_time(statistic, pair[place], level),
                        "expected": expected,
                    }
                )
    return Results(rows)


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that losses and crossings are as expected, and that on the network long periods lead only early."""
    crossed = crossings(results, config)
    for family in config.families:
        exact = results.where(problem="quadratic", family=family, ρ=config.ratios[0])
        for place, name in PLACES.items():
            ratio = exact[place] / exact[f"expected_{place}"]
            text = f"{family}, quadratic: loss {name} / expected, farthest from 1"
            yield claim(text, ratio.reshape(len(ratio), -1), near(1, TOLERANCE), id="exact_curve")
        for rho, pairs in crossed.where(problem="quadratic", family=family).groups("ρ"):
            known = [row for row in pairs if 0 < row["expected"] < np.inf]
            if known:
                ends = np.transpose([np.divide(row["seconds"], row["expected"]) for row in known])
                names = [row[""].partition(", ")[2] for row in known]
                text = f"{family}, quadratic, ρ = {rho:g}: crossing / expected, farthest from 1, of {{}}"
                yield claim(
                    text, bands.Band(*ends), near(1, CLOSE)._replace(strain=_abs_log_ratio), names, id="crossing"
                )
        if config.model != VGG:
            yield from network_claims(results.where(problem="network", family=family, ρ=max(config.ratios)))
    yield from cooperative_figures.claims(results.where(problem=VGG))


def _abs_log_ratio(ratios: np.ndarray) -> np.ndarray:
    return np.abs(np.log(np.maximum(ratios, 1e-9)))


def network_claims(own: Results) -> list[Claim]:
    """Judge that longer periods lead early and lose after equally many steps, at the largest ρ."""
    first = own.rows[0]
    last = own.rows[-1]
    name = f"{first['family']}, network"
    band = bands.of_time(partial(gain, times=own["seconds"][0]), own["mean"])
    text = f"{name}, ρ = {first['ρ']:g}: time of τ = {first['period']} to its loss at x half-way / fastest other period"
    losses = own["workers"][:, :, -max(1, own["workers"].shape[2] // 4) :].mean(axis=2)
    ends = f"τ = {last['period']} minus τ = {first['period']}"
    late = f"{name}: loss of workers in the last quarter of all steps, {ends}"
    return [
        claim(text, band, above(1), id="time_to_loss"),
        claim(late, losses[:, -1] - losses[:, 0], above(0), source=PAPER, id="loss_at_equal_steps"),
    ]


def gain(means: np.ndarray, *, times: np.ndarray) -> float:
    """Return the time of the first curve, [p, m], to its half-way loss, divided by the shortest time of the others."""
    first, *others = np.stack([times, means], axis=1)
    goal = first[1, first.shape[1] // 2]
    shortest_time = min(averaging_time.time_to(other, goal) for other in others)
    return averaging_time.time_to(first, goal) / shortest_time


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show when curves cross: a line for each pair of periods."""
    lines = [
        {"": pair, "problem": problem, "loss": loss, **{f"ρ = {row['ρ']:g}": in_words(row) for row in rows}}
        for (pair, problem, loss), rows in crossings(results, config).groups("", "problem", "loss")
    ]
    caption = "when the shorter period stays ahead, in compute times of a step; simultaneous intervals; (expected)"
    compared = cooperative_figures.table(results.where(problem=VGG), config)
    return [tables.titled(lines, "crossings", caption), *compared]


def in_words(row: Result) -> str:
    """Format the time after which the shorter period stays ahead, with the expected time in parentheses."""
    time = float(row["seconds"].middle)
    expected = row["expected"]
    measured = {np.inf: "never", 0: "always"}.get(time, bands.as_text(row["seconds"]))
    if np.isnan(expected):
        return measured
    return f"{measured} ({'never' if expected == np.inf else f'{expected:.3g}'})"


def plot(results: Results, config: Config) -> Figure:
    """Draw the workers' losses against time at the largest ρ: a row for each problem, a column for each family."""
    if config.model == VGG:
        return cooperative_figures.plot(results.where(problem=VGG))
    rho = max(config.ratios)
    figure, axes = figures.panels(len(PROBLEMS), len(config.families), height=5.2, sharey="row")
    groups = results.where(ρ=rho).groups("problem", "family")
    for axis, ((problem, family), rows) in zip(axes.flat, groups, strict=True):
        for row, style in zip(rows, itertools.cycle(figures.CURVES)):
            figures.draw(axis, row["seconds"][0], bands.of_mean(row["workers"]), label=f"τ = {row['period']}", **style)
        panels.logarithmic(axis, title=f"{problem}, {family}, ρ = {rho:g}")
    panels.label(axes, x="time, in compute times of a step", y=("loss minus minimum", "training loss"))
    figures.legend(figure, axes, columns=6)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table, num_points=30)
