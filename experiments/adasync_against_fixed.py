"""Is AdaSync, which waits for more gradients as the loss falls, always as good as the best fixed K?

Loss and test error over simulated time for AdaSync, arXiv 2003.10579 (second hand). Compute times are exponential with
a mean of 1 s; size `paper` adds the same plus 1 s, and Pareto times with shape 2. 8 workers train with a fixed number K
of gradients per update, or with a K that follows the loss (`schedules.growing`), which is measured once per window.
AdaSync starts from the K of `starts` that is best on a validation split and separate seeds. All runs have the same
start; their mini-batches and compute times differ, since each method draws them in another order.

The model is a convolutional network on CIFAR-10, with plain SGD. 8 workers, mini-batches of 32, the step size of 0.12
and the comparison with K = 2, 4 and 8 are the paper's according to a reader who implemented it. Its abstract, which was
read, claims a better trade-off between error and run time; we measure that by the means over time.

The length of size `small` comes from a pilot with another seed and fixed K alone. It is the first multiple of 1,000 s
in whose last quarter K = 4 or 8 has a lower mean training loss than K = 1 and 2, with both ways of waiting.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import jax
import numpy as np
from jax import Array
from matplotlib.figure import Figure

from elastic_jax import algorithms, bands, base, clocks, figures
from elastic_jax._reports.console import report
from experiments.parts import baselines, images, jobs, panels, record, runs, sweeps, tables, training_at_times
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import PAPER, POINT, Claim, above, between, claim, listed

QUESTION = question_of(__doc__)
ANSWER = (
    "Undecided: on CIFAR-10, five seeds cannot tell it from the best fixed K. Its mean accuracy over time is 0.0 to "
    "0.3 points higher, give or take a point. Synchronous SGD is about 4 points behind."
)
CAPTION = (
    "An update waits for K gradients; K-sync then stops the other workers, and K-async lets them continue. exp(1): "
    "compute times are exponential, with a mean of 1 s. The curves omit seeds that end at guessing, and the "
    "differences omit a K that has such a seed."
)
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
SMALL_K = (1, 2)
"""A run has reached the error floor of these K if a larger one has overtaken them."""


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
    num_validation: int = record.added_field(0)
    """Training images that are held out to choose the initial K; with 0 the training loss chooses it."""
    num_measured: int | None = None
    """Training images on which the loss of the curves is measured; None uses all."""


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
        reduce=1,
        num_examples=50_000,
        num_test=10_000,
        channels=(8, 16, 32),
        batch_size=32,
        step_size=0.12,
        clocks=("exponential",),
        horizon=6000.0,
        first=100.0,
        num_times=20,
        seed=200,
        starts=(1, 2, 4),
        num_validation=5000,
        num_measured=5000,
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
        num_validation=5000,
    ),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Train with each clock and way of waiting; `K` is a fixed number, or `ADASYNC`, which begins with K = `start`."""
    problem = build_problem(config)
    keys = jax.random.split(jax.random.key(config.seed + 1), config.num_seeds)

    def measure_setting(clock: str, waiting: str, k: int) -> Result:
        report(f"{WAITING[waiting]}, {TITLES[clock]}, K = {k or ADASYNC}")
        start = cache(lambda: k or best_start(config, problem, clock, waiting, run_dir))
        train = cache(lambda: trainer(config, problem, clock, waiting, k, start()))
        name = f"{waiting}_{clock}_{k}"
        seeds = record.read_undivided(run_dir, name) or record.kept_seeds(
            run_dir, name, config.num_seeds, lambda number: train()(keys[number])
        )
        labels = {"waiting": waiting, "clock": clock, "K": k or ADASYNC, "start": start()}
        return {**labels, **training_at_times.Course(**seeds).as_result(times_of(config))}

    settings = itertools.product(config.clocks, config.waiting, (*config.fixed, 0))
    baseline = config.clocks[0], config.waiting[0], max(config.fixed)
    return Results(baselines.each(lambda setting: measure_setting(*setting), settings, first=baseline))


def build_problem(config: Config, num_validation: int = 0) -> base.Problem:
    """Build a convolutional network or a perceptron on small images."""
    dataset = config.load(num_validation)
    network = partial(
        images.network,
        channels=config.channels,
        widths=None if config.channels else config.widths,
        num_workers=config.num_workers,
        batch_size=config.batch_size,
        seed=config.seed,
    )
    if config.num_measured is None:
        return network(dataset=dataset)
    part = network(dataset=images.some(dataset, config.num_measured, None))
    return network(dataset=dataset)._replace(objective=lambda params, _: part.objective(params, part.data))


def times_of(config: Config) -> np.ndarray:
    """Return 0 and the times of measurements: seconds [m]."""
    return np.concatenate([[0.0], np.geomspace(config.first, config.horizon, config.num_times)])


def best_start(config: Config, problem: base.Problem, clock: str, waiting: str, run_dir: Path) -> int:
    """Return the initial K with the best validation accuracy, or else training loss, on separate seeds."""
    if len(config.starts) == 1:
        return config.starts[0]
    if config.num_validation:
        problem = build_problem(config, config.num_validation)

    def cost(start: int) -> float:
        seeds = jax.random.split(jax.random.key(config.seed + 2), config.num_search_seeds)
        measured = record.stack(list(map(trainer(config, problem, clock, waiting, 0, start), seeds)))
        if config.num_validation:
            return -float(over_time(measured["accuracies"], config).mean())
        return float(np.log(measured["losses"]).mean())

    name = f"{waiting}_{clock}_start"
    trial = partial(sweeps.kept_trial, run_dir, name, cost)
    searched = record.kept(run_dir, name, lambda: {"costs": jobs.each(trial, config.starts)}, is_lasting=True)
    return config.starts[int(searched["costs"].argmin())]


def trainer(
    config: Config, problem: base.Problem, clock: str, waiting: str, k: int, start: int
) -> Callable[[Array], record.Arrays]:
    """Return `train(key)`, which gives the fields of a `Course` for one seed; all have the same starting point.

    The algorithm always waits for K gradients, or for K = 0 it is AdaSync, which begins with `start`.
    """
    variant = algorithms.variant(f"{waiting}_sgd" if k else "adasync_sgd")
    adaptation = {} if k else {"waiting": waiting, "window": config.window}
    algorithm = variant.build(
        problem.oracle,
        num_workers=config.num_workers,
        step_size=config.step_size,
        clock=CLOCKS[clock],
        num_awaited=k or start,
        **adaptation,
    )
    most_steps = math.ceil(config.horizon * config.num_workers / start)  # a gradient takes a second or more on average
    train = training_at_times.trainer(algorithm, problem, times_of(config), most_steps)
    return lambda key: train(runs.start(problem, config.seed), key)._asdict()


def mean_over_time(curves: np.ndarray, config: Config) -> np.ndarray:
    """Return the mean from the first measurement to the end, in which each second counts equally: [..., m] -> [...]."""
    middles = (curves[..., 1:-1] + curves[..., 2:]) / 2
    return np.asarray(np.average(middles, axis=-1, weights=np.diff(times_of(config)[1:])))


def over_time(accuracies: np.ndarray, config: Config) -> np.ndarray:
    """Return the mean accuracy over time, in per cent: [..., m] -> [...]."""
    return 100 * mean_over_time(accuracies, config)


def gains(own: Results, fixed: tuple[int, ...], config: Config) -> np.ndarray:
    """Return the mean accuracy over time of AdaSync minus that of each fixed K: points [S, k]."""
    return over_time(own.where(K=ADASYNC)["accuracy"] - own.where(K=fixed)["accuracy"], config)


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that AdaSync beats each K of `COMPARED`, is within a point of every fixed K, and increases K.

    A further claim says that the runs are long enough: a larger K ends with a lower loss than each of `SMALL_K`.
    """
    for (clock, waiting), rows in results.groups("clock", "waiting"):
        name = f"{WAITING[waiting]}, {TITLES[clock]}"
        adasync = rows.only(K=ADASYNC)
        text = f"{name}: accuracy of AdaSync minus that of K = {{}}, mean over times"
        compared = rows.where(K=COMPARED)["K"]
        among = f"{text}; the best of {', '.join(map(str, compared))}"
        yield claim(
            among,
            gains(rows, COMPARED, config),
            between(0, None),
            compared,
            source=PAPER,
            id="accuracy_against_compared",
        )
        yield claim(
            f"{text}; of all K, the one that tells most against the claim",
            gains(rows, config.fixed, config),
            between(-POINT, None),
            config.fixed,
            id="accuracy_against_all",
        )
        yield claim(f"{name}: final K", adasync["awaited"][:, -1], above(adasync["start"]), id="k_grows")
        excess = mean_over_time(adasync["loss"][:, None] - rows.where(K=COMPARED)["loss"], config)
        yield claim(
            among.replace("accuracy", "training loss"),
            excess,
            between(None, 0),
            compared,
            source=PAPER,
            id="loss_against_compared",
        )
        small, large = rows.where(K=SMALL_K), rows.without(K=(*SMALL_K, ADASYNC))
        if small and large:
            best = min(large, key=lambda row: row["loss"][:, -1].mean())
            text = f"{name}: final training loss of K = {{}} minus that of {label(best)}"
            excess = small["loss"][..., -1] - best["loss"][:, -1:]
            yield _claim_floor(text, excess, small["K"])
    baseline = results.where(K=max(config.fixed)).rows[0]
    yield baselines.claim_learnt(label(baseline), 100 * baseline["accuracy"][:, -1], None)


def _claim_floor(text: str, excess: np.ndarray, small: np.ndarray) -> Claim:
    """Judge that `excess` float[S, m] is positive. A K that has diverged is not judged, but the others can fail."""
    has_diverged = np.isnan(excess).any(axis=0)
    of_others = claim(text, np.where(has_diverged, 1.0, excess), above(0), small, id="floor_reached")
    if not of_others.holds:
        return of_others
    return claim(text, excess, above(0), small, id="floor_reached").unless_ended(has_diverged)


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each run."""
    lines = [
        {
            "": f"{WAITING[row['waiting']]}, {TITLES[row['clock']]}, {label(row)}",
            "first K": row["start"],
            "last K": row["awaited"][:, -1].mean(),
            "gradients": row["gradients"][:, -1].mean(),
            "final training loss": row["loss"][:, -1],
            "mean loss over time": mean_over_time(row["loss"], config),
            "final accuracy": 100 * row["accuracy"][:, -1],
            "mean accuracy over time": over_time(row["accuracy"], config),
        }
        for row in results
    ]
    caption = f"test accuracy in per cent, from {config.first:g} to {config.horizon:g} simulated seconds"
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def label(row: Result) -> str:
    """Return the name of a way of waiting in tables and legends."""
    return ADASYNC if row["K"] == ADASYNC else f"K = {row['K']}"


def has_learnt(row: Result) -> np.ndarray:
    """Return which seeds end well above guessing, bool[S]; all of them if fewer than two do."""
    is_above = np.asarray(100 * row["accuracy"][:, -1] >= baselines.LEARNT)
    return is_above if is_above.sum() >= 2 else np.ones_like(is_above)


def plot(results: Results, config: Config) -> Figure:
    """Draw training loss, test error and K over time, and what AdaSync gains: a row for each clock and server."""
    groups = results.by("clock", "waiting")
    figure, axes = figures.panels(len(groups), 4, height=1.9 * len(groups) + 0.6)
    for (left, middle, awaited, right), ((clock, waiting), rows) in zip(axes, groups.items(), strict=True):
        looks = [*figures.CURVES[: len(config.fixed)], {"color": "black"}]  # the last is AdaSync
        notes = []
        for row, look in zip(rows, looks, strict=True):
            seconds = row["seconds"][0, 1:]
            shown = has_learnt(row)  # the band of a run that has diverged would hide all curves
            figures.draw(left, seconds, bands.of_mean(row["loss"][shown, 1:]), label=label(row), **look)
            figures.draw(middle, seconds, bands.of_accuracy(100 * (1 - row["accuracy"][shown, 1:])), **look)
            if not shown.all():
                notes.append(f"{label(row)}: {shown.sum()} of {len(shown)} seeds")
        left.set(title=f"{WAITING[waiting]}, {TITLES[clock]}", ylabel="training loss")
        middle.set(ylabel="test error (%)")
        adasync = rows.only(K=ADASYNC)
        figures.draw(awaited, adasync["seconds"][0, 1:], bands.of_mean(adasync["awaited"][:, 1:]), color="black")
        awaited.set(xlabel="simulated seconds", ylabel="K of AdaSync")
        for axis in (left, middle):
            axis.set(xlabel="simulated seconds", xscale="log")
            figures.plain_decades(axis, which="x")
            axis.text(0.97, 0.97, "\n".join(notes), transform=axis.transAxes, ha="right", va="top", size="small")

        # a seed that has diverged would set the scale
        pairs = [
            (row, look["color"]) for row, look in zip(rows.rows[:-1], looks, strict=False) if has_learnt(row).all()
        ]
        if pairs:
            stable, colors = zip(*pairs, strict=True)
            differences = gains(rows, tuple(row["K"] for row in stable), config)
            text = "mean accuracy, AdaSync\nminus fixed K (points)"
            panels.differences(right, differences, map(label, stable), text, color=colors)

    figures.legend(figure, axes, columns=len(config.fixed) + 2)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
