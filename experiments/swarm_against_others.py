"""Does a swarm reach the accuracy of other methods, and after how many epochs?

A convolutional network is trained on images by up to six methods: SwarmSGD, whose workers take three steps and then all
average in pairs; large-batch SGD; local SGD, which averages all workers after as many steps; D-PSGD on a ring; AD-PSGD,
whose workers finish in random order and then average with one of all others; and stochastic gradient push to peers at
distances that are powers of two. All see equally many examples, with the same batch size per worker and step sizes that
rise and fall (`swarm_training`). The swarm also runs for multiples of the epochs, with the schedule stretched. The
table has its gap to large batches after each. That is no claim, since more epochs can always be tried.

The measure is the held-out accuracy of x, the mean of all workers, and of one worker's parameters, at the last step,
when step sizes have fallen to 0, and half-way. Each method has the step size with the highest accuracy on a
validation split, on other seeds. Seeds are paired: all methods have the same start, and all but AD-PSGD the same
mini-batches. A swarm does not wait for slow workers or for a shared network; the
seconds that this saves are not counted here.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from matplotlib.figure import Figure

from elastic_jax import bands, base, figures, mixings, topologies
from elastic_jax._reports.console import report
from experiments.parts import baselines, jobs, panels, record, swarm_training, sweeps, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import OURS, PAPER, Claim, between, claim, listed
from experiments.parts.swarm_training import ACCURACIES, RESIDUAL, TINY, WHOLE, Network, Program

QUESTION = question_of(__doc__)
ANSWER = (
    "With 8 workers it is within a point at equal epochs. With 32 it is 2 points behind large batches, and its gap to "
    "AD-PSGD and SGP is undecided."
)
CAPTION = "D-PSGD is gossip on a ring, AD-PSGD asynchronous gossip, and SGP stochastic gradient push."

LARGE_BATCH = "large batch"
SWARM = "swarm"
ALLOWED = 1.0
"""Points of accuracy by which two equally good methods may differ."""
ALIKE = 1.15
"""Largest ratio of training losses at which two step sizes count as equally good."""


WAYS: Mapping[str, tuple[str, Callable[[int], Mapping[str, Any]]]] = {
    LARGE_BATCH: ("synchronous_sgd", lambda _: {}),
    "local SGD": ("local_sgd", lambda steps: {"period": steps}),
    "D-PSGD": ("gossip_sgd", lambda _: {"mixing": mixings.around_ring, "combine_first": True}),
    "AD-PSGD": ("asynchronous_gossip_sgd", lambda _: {}),
    "SGP": ("push_sum_sgd", lambda _: {}),
    SWARM: ("swarm_sgd", lambda steps: {"local_steps": steps, "parallel": True}),
    "swarm, ring": ("swarm_sgd", lambda steps: {"local_steps": steps, "parallel": True, "topology": topologies.ring}),
}
"""{method: (variant, its arguments for a number of local steps)}; all others are compared with the first."""


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    network: Network = field(default_factory=Network)
    ways: tuple[str, ...] = tuple(WAYS)
    """The methods that are compared; the claims need large batch and swarm."""
    num_workers: tuple[int, ...] = (8, 16, 32)
    """n."""
    local_steps: int = 3
    epochs: float = 3.0
    multipliers: tuple[float, ...] = (1.0, 1.5, 2.0)
    """Multiples of the epochs of the swarm; ascending from 1."""
    num_points: int = 25
    """Points of a curve; each is a mean over equally many steps."""
    num_seeds: int = 5
    seed: int = 0
    is_searched: bool = False
    """If true, each method has its own step size, found by doubling and halving from that of the rule. The swarm keeps
    it when it runs for more epochs."""
    num_search_seeds: int = 3
    num_validation: int = record.added_field(0)
    """Training images that are held out to judge step sizes. With 0, the test accuracy chooses among those with nearly
    the lowest training loss, which flatters it."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        network=TINY,
        ways=(LARGE_BATCH, "AD-PSGD", SWARM),
        num_workers=(4, 8),
        multipliers=(1.0, 2.0),
        num_points=5,
        num_seeds=3,
    ),
    "small": Config(
        network=WHOLE,
        num_workers=(8, 32),
        is_searched=True,
        ways=(LARGE_BATCH, "D-PSGD", "AD-PSGD", "SGP", SWARM),
        epochs=3.0,
        multipliers=(1.0, 1.4, 2.0, 3.0),
        num_validation=5000,
        num_search_seeds=2,
        num_seeds=8,
    ),
    "paper": Config(
        network=RESIDUAL,
        epochs=200.0,
        multipliers=(1.0, 1.25, 1.4, 2.0),
        num_points=100,
        num_validation=5000,
        is_searched=True,
    ),
}


class Setting(NamedTuple):
    """One method, one number of workers, one number of epochs."""

    way: str
    num_workers: int
    multiplier: float = 1.0

    @property
    def name(self) -> str:
        """Name in files."""
        return record.piece_name(f"{self.way} {self.num_workers} {self.multiplier:g}")


def measure(config: Config, run_dir: Path) -> Results:
    """Train with all methods and numbers of workers, each with its best step size."""
    problems = cache(lambda n: swarm_training.build_problem(config.network, num_workers=n, seed=config.seed))
    candidates = cache(lambda way, n: step_sizes(config, problems(n), Setting(way, n), run_dir))

    def best_run(setting: Setting) -> tuple[int, Result]:
        """Return the index of the best step size among the candidates, and its result."""
        way, n, multiplier = setting
        sizes = partial(candidates, way, n)
        indices = [0]
        if config.is_searched and not config.num_validation:  # otherwise there is only one
            indices = list(range(len(sizes()))) if multiplier == 1 else [best_run(Setting(way, n))[0]]
        measured = [(index, run_all(config, problems(n), setting, sizes, index, run_dir)) for index in indices]
        return max(measured, key=lambda pair: pair[1]["accuracy"].mean())

    def measure_setting(setting: Setting) -> Result:
        _, row = best_run(setting)
        mean, node = (row[column].mean() for column in ("accuracy", "accuracy_of_node"))
        title = f"{setting.way}, n = {setting.num_workers}, epochs × {setting.multiplier:g}"
        report(f"{title}: {mean:.2f} %, one node {node:.2f} %")
        if setting.way == LARGE_BATCH:
            baselines.warn_if_behind(title, row["accuracy"], config.network.published_accuracy)
        return row

    return Results(jobs.each(measure_setting, [setting for n in config.num_workers for setting in settings(config, n)]))


def settings(config: Config, num_workers: int) -> list[Setting]:
    """Return all methods at equal epochs, then the swarm with more."""
    equal_epochs = [Setting(way, num_workers) for way in config.ways]
    multipliers = config.multipliers if SWARM in config.ways else ()
    return equal_epochs + [Setting(SWARM, num_workers, multiplier) for multiplier in multipliers if multiplier != 1]


def build(config: Config, problem: base.Problem, setting: Setting, highest: float | None = None) -> Program:
    """Build the algorithm of a setting, and the number of steps for its epochs."""
    variant, arguments = WAYS[setting.way]
    return swarm_training.build(
        config.network,
        problem,
        variant,
        arguments(config.local_steps),
        epochs=config.epochs * setting.multiplier,
        local_steps=config.local_steps,
        highest=highest,
    )


def step_sizes(config: Config, problem: base.Problem, setting: Setting, run_dir: Path) -> list[float]:
    """Return the step sizes to measure, best first; only a search without a validation split gives several."""
    if not config.is_searched:
        return [swarm_training.highest_step_size(config.network, setting.num_workers)]
    if num_held_out := config.num_validation:
        problem = swarm_training.build_problem(
            config.network, num_held_out, num_workers=setting.num_workers, seed=config.seed
        )
    losses = swarm_training.search(config, problem, partial(build, config, setting=setting), run_dir, setting.name)
    if num_held_out:
        return [sweeps.best(losses)]
    return [size for size in sorted(losses, key=losses.__getitem__) if losses[size] <= ALIKE * min(losses.values())]


def run_all(
    config: Config, problem: base.Problem, setting: Setting, sizes: Callable[[], list[float]], place: int, run_dir: Path
) -> Result:
    """Train all seeds with the step size `sizes()[place]`, which is in the names of files unless it is the first."""
    program = cache(lambda: build(config, problem, setting, sizes()[place]))
    name = f"{setting.name}_{sizes()[place]:g}" if place else setting.name
    seeds = record.kept_seeds(run_dir, name, config.num_seeds, lambda number: train(config, problem, program(), number))
    return result(config, setting, sizes()[place], seeds)


def result(config: Config, setting: Setting, step_size: float, kept: record.Arrays) -> Result:
    """Return accuracies (%), training losses, and copies of all parameters that a worker sends in a step."""
    epochs = config.epochs * setting.multiplier
    return {
        "way": setting.way,
        "n": setting.num_workers,
        "multiplier": setting.multiplier,
        "step_size": step_size,
        "copies": kept["copies"],
        **swarm_training.ends(kept["accuracies"]),
        "epochs": (np.arange(config.num_points) + 0.5)[None] / config.num_points * epochs,
        "loss": kept["losses"],
    }


def train(config: Config, problem: base.Problem, program: Program, number: int) -> record.Arrays:
    """Train one seed."""
    run = swarm_training.train(problem, program, seed=config.seed, number=number)
    return {
        "losses": swarm_training.over_blocks(run["losses"], config.num_points),
        "accuracies": 100 * run["accuracies"],
        "copies": run["bits"][-1] / swarm_training.bits_of_copy(problem) / program.num_rounds,
    }


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that all learn, that the swarm is as good at equal epochs, and that one node matches x."""
    level = bands.simultaneous(len(config.num_workers))
    no_worse = between(-ALLOWED, None).simultaneous
    for n, rows in results.groups("n"):
        large, swarm = (rows.only(way=way, multiplier=1.0) for way in (LARGE_BATCH, SWARM))
        published = config.network.published_accuracy
        yield baselines.claim_learnt(f"n = {n}, {LARGE_BATCH}", large["accuracy"], published, level)
        others = [row for row in rows if not row["way"].startswith(SWARM)]
        joint_level = bands.simultaneous(len(config.num_workers) * len(others))
        for row in others:
            text = f"n = {n}, equal epochs: accuracy of x, swarm minus {row['way']}"
            band = bands.of_mean(swarm["accuracy"] - row["accuracy"], joint_level)
            yield claim(text, band, no_worse, source=OURS if row is large else PAPER, id="equal_epochs")
        band = bands.of_mean(swarm["accuracy_of_node"] - swarm["accuracy"], level)
        yield claim(
            f"n = {n}, swarm, at the end: accuracy of one node minus that of x", band, no_worse, id="one_worker"
        )


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each method and number of workers."""
    lines = [
        {
            "": row["way"],
            "n": row["n"],
            "epochs": config.epochs * row["multiplier"],
            "step size": row["step_size"],
            "copies": row["copies"].mean(),
            "training loss": row["loss"][:, -1],
            **{title: bands.of_accuracy(row[name]) for name, title in ACCURACIES.items()},
            "x minus large batch": row["accuracy"] - results.only(n=row["n"], way=LARGE_BATCH)["accuracy"],
        }
        for row in results
    ]
    caption = (
        "held-out images, in per cent; copies: of all parameters, sent by a worker per step; 95 % confidence intervals"
    )
    caption += "; one node at the end: before the last step and its communication"
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw the accuracy of the swarm minus that of each other method: a panel for each number of workers."""
    figure, axes = figures.panels(
        1,
        len(config.num_workers),
        height=max(2.3, 0.12 * len(config.ways) * len(config.multipliers)),
        sharex=True,
        sharey=True,
    )
    for axis, (n, rows) in zip(axes.flat, results.groups("n"), strict=True):
        others = rows.without(way=SWARM)
        swarms = rows.where(way=SWARM)
        for index, row in enumerate(swarms):
            panels.differences(
                axis,
                row["accuracy"][:, None] - others["accuracy"],
                others["way"],
                "SwarmSGD's lead in\ntest accuracy (points)",
                shift=0.2 * (index - (len(swarms) - 1) / 2),
                label=f"SwarmSGD with {row['multiplier']:g} × the epochs",
                **panels.LOOKS[index],
            )
        axis.set_title(f"{n} workers")
    figures.legend(figure, axes, columns=5)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
