"""Which asynchronous method reaches a target loss fastest if workers are equal, unequal or occasionally very slow?

Softmax regression on MNIST with n workers whose shards are alike. One event simulation drives all methods:

    async            each gradient is applied as it arrives
    delay-adaptive   with step size α n/max(n, τ), where τ is the gradient's delay      arXiv 2206.07638 (second hand)
    Ringmaster       also discards gradients that are n or more updates late            arXiv 2501.16168 (second hand)
    Ringmaster, stops    also restarts workers whose gradients would be discarded
    Rennala          mean of the first B gradients at x; others are discarded           arXiv 2305.12387 (second hand)
    K-batch-async    mean of the next K gradients                                       arXiv 1803.01113 (read)
    FedBuff          mean of the next K pushes of two steps each; old ones count less   arXiv 2106.06639 (recalled)

Compute times follow three distributions, each with a mean rate of 1 gradient per second: exponential with mean 1;
exponential with each worker slower than the one before, the last 30 times as slow as the first; and Pareto with shape
1.2, whose variance is infinite.

Each method uses the smallest step size, from a grid of powers of 2, that reaches the target loss within 5 % of its best
time on separate seeds. B = K = n/4.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import jax
import numpy as np
from matplotlib.figure import Figure

from elastic_jax import algorithms, bands, base, clocks, data, figures, schedules
from elastic_jax._reports.console import report
from elastic_jax.problems import logistic
from experiments.parts import averaging_time, jobs, record, runs, sweeps, tables, training_at_times
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.images import some
from experiments.parts.judging import Claim, at_most, below, claim, listed
from experiments.parts.labels import Labels
from experiments.parts.settings import SPELLINGS

QUESTION = question_of(__doc__)
ANSWER = "Ringmaster with stops. If some workers are always slow, it is not significantly faster than asynchronous SGD."
SLOWEST = 30.0
"""Speed of the first worker / speed of the last one."""
TAIL = 1.2
"""Shape of the Pareto times."""
PLAIN = "async"


def _unequal_speeds_clock(num_workers: int) -> clocks.Clock:
    speeds = np.geomspace(1.0, 1 / SLOWEST, num_workers)
    return clocks.per_worker(clocks.exponential(), tuple(map(float, speeds / speeds.mean())))


CLOCKS: Mapping[str, Callable[[int], clocks.Clock]] = {
    "alike": lambda _: clocks.exponential(),
    "unequal workers": _unequal_speeds_clock,
    "heavy tails": lambda _: clocks.pareto(TAIL, (TAIL - 1) / TAIL),  # mean 1
}
LABELS = Labels({"alike": "i.i.d."})


def _quarter(num_workers: int) -> int:
    return max(1, num_workers // 4)


METHODS: Mapping[str, tuple[str, Callable[[int, clocks.Clock], Mapping[str, Any]]]] = {
    PLAIN: ("k_async_sgd", lambda _, clock: {"clock": clock}),
    "delay-adaptive": (
        "delay_adaptive_sgd",
        lambda n, clock: {"threshold": n, "schedule": schedules.pure(n, clock=clock)},
    ),
    "Ringmaster": ("ringmaster_sgd", lambda n, clock: {"threshold": n, "clock": clock}),
    "Ringmaster, stops": ("ringmaster_sgd", lambda n, clock: {"threshold": n, "stops": True, "clock": clock}),
    "Rennala": ("rennala_sgd", lambda n, clock: {"batch_size": _quarter(n), "clock": clock}),
    "K-batch-async": ("k_batch_async_sgd", lambda n, clock: {"num_awaited": _quarter(n), "clock": clock}),
    "FedBuff": ("fedbuff_sgd", lambda n, clock: {"num_awaited": _quarter(n), "local_steps": 2, "clock": clock}),
}
"""{label: (name of the variant, function of n and a clock that returns its arguments)}."""

NEAR = 0.05
"""Share by which the mean time of a method or step size may be longer and still count as equally fast."""
COMPARED = ("delay-adaptive", "Ringmaster", "Ringmaster, stops")
"""Methods that should take no longer than plain asynchronous SGD, because they also make an update from each gradient.
Methods that wait for several gradients make fewer updates, at step sizes that are limited by curvature."""


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    dataset: str = "mnist"
    """Name of a data set in `data`; "digits" does not need a download."""
    num_examples: int = 6_000
    num_test: int = 2_000
    num_workers: int = 16
    batch_size: int = 4
    reg: float = 0.01
    """The coefficient of ‖x‖²/2."""
    methods: tuple[str, ...] = tuple(METHODS)
    clocks: tuple[str, ...] = field(default=tuple(CLOCKS), metadata={SPELLINGS: LABELS.ids})
    goal: float = 0.6
    """Target loss; it must be above the minimum, which is 0.514 at size small."""
    step_sizes: tuple[float, ...] = (2**-7, 2**-6, 2**-5, 2**-4, 2**-3, 2**-2, 2**-1)
    """α."""
    horizon: float = 150.0
    """Simulated seconds."""
    num_times: int = 60
    """Number of measurements, evenly spaced in time."""
    num_tuning_seeds: int = 4
    num_seeds: int = 16
    seed: int = 0


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        dataset="digits",
        num_examples=400,
        num_test=200,
        num_workers=4,
        methods=(PLAIN, "Rennala"),
        clocks=("alike",),
        goal=1.0,
        step_sizes=(2**-5, 2**-3),
        horizon=60.0,
        num_times=15,
        num_tuning_seeds=1,
        num_seeds=3,
    ),
    "small": Config(),
    "paper": Config(num_examples=60_000, num_test=10_000, num_workers=64, batch_size=1, num_times=200, num_seeds=20),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Run each method under each clock at its best step size."""
    problem = build_problem(config)

    def measure_method(clock: str, method: str) -> Result:
        report(f"{LABELS[clock]}: {method}")
        arrays = record.kept(run_dir, f"{clock}, {method}", partial(race, config, problem, clock, method))
        course = training_at_times.Course(*(arrays[name] for name in training_at_times.Course._fields))
        return {
            "clock": clock,
            "method": method,
            "step_size": float(arrays["step_size"]),
            **course.as_result(times_of(config)),
        }

    return Results(jobs.each(measure_method, config.clocks, config.methods))


def build_problem(config: Config) -> base.Problem:
    """Build softmax regression."""
    images = some(data.load(config.dataset), config.num_examples, config.num_test)
    return logistic.build(
        num_workers=config.num_workers,
        dataset=images,
        reg=config.reg,
        batch_size=config.batch_size,
        seed=config.seed,
    )


def times_of(config: Config) -> np.ndarray:
    """Return the times of measurements: seconds [m]."""
    return np.linspace(0.0, config.horizon, config.num_times + 1)


def race(config: Config, problem: base.Problem, clock: str, method: str) -> record.Arrays:
    """Return the fields of a `Course` at the best step size, that step size, and the seconds for each step size."""
    variant, arguments = METHODS[method]
    swept = sweeps.sweepable(problem)
    algorithm = algorithms.variant(variant).build(
        swept.oracle,
        num_workers=config.num_workers,
        step_size=1.0,
        **arguments(config.num_workers, CLOCKS[clock](config.num_workers)),
    )
    params = runs.start(problem, config.seed)

    def run(step_size: float, key: int, num_seeds: int) -> training_at_times.Course:
        swept_data = sweeps.with_step_size(problem, step_size)
        seed_keys = jax.random.split(jax.random.key(key), num_seeds)
        return training_at_times.follow(
            algorithm, swept, params, swept_data, times=times_of(config), seed_keys=seed_keys
        )

    seconds = []
    for step_size in config.step_sizes:
        course = run(step_size, config.seed + 1, config.num_tuning_seeds)
        seconds.append(seconds_to_goal(course.losses.mean(axis=0), config))
    best = smallest_near(config.step_sizes, seconds)
    course = run(best, config.seed + 2, config.num_seeds)
    return {**course._asdict(), "step_size": np.asarray(best), "tuning": np.asarray(seconds)}


def smallest_near(step_sizes: Sequence[float], seconds: Sequence[float]) -> float:
    """Return the smallest step size that is about as fast as the fastest; larger ones may diverge on other seeds."""
    limit = (1 + NEAR) * min(seconds)
    return min(size for size, time in zip(step_sizes, seconds, strict=True) if time <= limit)


def seconds_to_goal(losses: np.ndarray, config: Config) -> float:
    """Return when a mean curve [m] reaches the goal; ∞ if it does not."""
    return averaging_time.time_to(np.stack([times_of(config), losses]), config.goal)


def time_of(row: Result, config: Config) -> bands.Band:
    """Return the seconds to the goal, with a band over seeds."""
    return bands.of_time(partial(seconds_to_goal, config=config), row["loss"])


def time_ratio(means: np.ndarray, config: Config) -> float:
    """Return the ratio of the times that two mean curves [2, m] take to the goal."""
    return seconds_to_goal(means[0], config) / seconds_to_goal(means[1], config)


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge for each clock which method is the fastest, and that thresholds and smaller steps cost no time."""
    for clock, rows in results.groups("clock"):
        times = [time_of(row, config) for row in rows]
        fastest = int(np.argmin([float(time.middle) for time in times]))
        text = f"{LABELS[clock]}: seconds of the fastest, {rows['method'][fastest]}"
        yield claim(text, times[fastest], below(config.horizon), id="target_reached")
        compared = rows.where(method=COMPARED)
        for row in compared:
            losses = Results([row, rows.only(method=PLAIN)])["loss"]
            ratio = bands.of_time(partial(time_ratio, config=config), losses, bands.simultaneous(len(compared)))
            text = f"{LABELS[clock]}: seconds of {row['method']} / {PLAIN}"
            yield claim(text, ratio, at_most(1 + NEAR, "middle"), id="time_against_plain")


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each method."""
    lines = []
    for method, rows in results.groups("method"):
        line: dict[str, Any] = {"": method}
        for row in rows:
            clock = LABELS[row["clock"]]
            line |= {clock: time_of(row, config), f"α, {clock}": f"{row['step_size']:g}"}
        accuracies = [f"{100 * row['accuracy'][:, -1].mean():.1f}" for row in rows]
        lines.append({**line, "final test accuracy (%)": ", ".join(accuracies)})
    caption = (
        f"simulated seconds until the training loss is {config.goal:g}; "
        f"intervals over {config.num_seeds} seeds in brackets"
    )
    return [tables.titled(lines, "The best step size of each", caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw losses against time at the best step size of each method: a panel for each clock."""
    figure, axes = figures.panels(1, len(config.clocks), height=3.2, sharey=True)
    for axis, (clock, rows) in zip(axes[0], results.groups("clock"), strict=True):
        for row, style in zip(rows, figures.CURVES, strict=False):
            figures.draw(axis, row["seconds"][0, 1:], bands.of_mean(row["loss"][:, 1:]), label=row["method"], **style)
        axis.axhline(config.goal, color=figures.GREY, linewidth=0.8, label="target loss")
        axis.set(xscale="log", yscale="log", title=f"compute times: {LABELS[clock]}", xlabel="simulated seconds")
    axes[0, 0].set_ylabel("training loss")
    figures.plain_decades(axes[0, 0])
    figures.legend(figure, axes, columns=4)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
