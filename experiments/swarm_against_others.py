"""Does a swarm reach the accuracy of other methods, and after how many epochs?

A convolutional network is trained on images by six methods: SwarmSGD, whose workers take three steps and then all
average in pairs; large-batch SGD; local SGD, which averages all workers after as many steps; D-PSGD on a ring; AD-PSGD,
whose workers finish in random order and then average with one of all others; and stochastic gradient push to peers at
distances that are powers of two. All see equally many examples, with the same batch size per worker and step sizes that
rise and fall (`swarm_training`). The swarm also runs for a multiple of the epochs, with the schedule stretched.

The measure is the held-out accuracy of x, the mean of all workers, and of one worker's parameters, at the last step,
when step sizes have fallen to 0, and half-way. Each method has its own step size: among those with nearly the lowest
training loss on a few other seeds, the one with the highest accuracy of x. Seeds are paired: a seed is one starting
point for all methods. A swarm does not wait for slow workers or for a shared network; the seconds that this saves are
not counted here.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from matplotlib.figure import Figure

from elastic_jax import bands, base, figures, mixings, topologies
from elastic_jax._reports.console import page
from experiments.parts import record, swarm_training, sweeps, tables
from experiments.parts.experiment import Result, Results, experiment
from experiments.parts.judging import PAPER, Claim, at_least, at_most, below, claim
from experiments.parts.swarm_training import ACCURACIES, RESIDUAL, TINY, Network, Program

QUESTION = (__doc__ or "").splitlines()[0]
ANSWER = "With 8 workers after as many epochs; with 32 nearly, after 1.4 times as many."

LARGE_BATCH, SWARM = "large batch", "swarm"
ALLOWED = 1.0
"""Points of accuracy by which two equally good methods may differ."""
ALIKE = 1.15
"""Largest ratio of training losses at which two step sizes count as equally good."""
LEARNT = 30.0
"""Accuracy in per cent that shows that a network has learnt; guessing one of ten classes reaches a third of it."""


class Way(NamedTuple):
    """One way of training."""

    variant: str
    """A variant of `algorithms`."""
    others: Callable[[int], Mapping[str, Any]]
    """Function of the number of local steps that returns the variant's additional arguments."""


WAYS: Mapping[str, Way] = {
    LARGE_BATCH: Way("synchronous_sgd", lambda _: {}),
    "local SGD": Way("local_sgd", lambda steps: {"period": steps}),
    "D-PSGD": Way("gossip_sgd", lambda _: {"mixing": mixings.around_ring, "combine_first": True}),
    "AD-PSGD": Way("asynchronous_gossip_sgd", lambda _: {}),
    "SGP": Way("push_sum_sgd", lambda _: {}),
    SWARM: Way("swarm_sgd", lambda steps: {"local_steps": steps, "parallel": True}),
    "swarm, ring": Way(
        "swarm_sgd", lambda steps: {"local_steps": steps, "parallel": True, "topology": topologies.ring}
    ),
}
"""Methods; all others are compared with the first."""


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    network: Network = field(default_factory=Network)
    ways: tuple[str, ...] = tuple(WAYS)
    """The methods that are compared, among them large batch and swarm."""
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
    """Seeds on which step sizes are tried. Among those with nearly the lowest training loss, the one with the highest
    accuracy is used."""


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
        network=Network(
            dataset="fashion_mnist", channels=(8, 16), num_examples=2048, num_test=5000, batch_size=8, step_size=0.05
        ),
        num_workers=(8, 32),
        epochs=20.0,
        multipliers=(1.0, 1.4),
        is_searched=True,
    ),
    "paper": Config(
        network=replace(RESIDUAL, weight_decay=1e-4, is_augmented=True),
        epochs=200.0,
        multipliers=(1.0, 1.25, 1.4, 2.0),
        num_points=100,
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
        return "_".join([*self.way.replace(",", "").split(), str(self.num_workers), f"{self.multiplier:g}"])


def measure(config: Config, run_dir: Path) -> Results:
    """Train with all methods and numbers of workers, each with its best step size."""
    rows = []
    for num_workers in config.num_workers:
        problem = swarm_training.build_problem(config.network, num_workers=num_workers, seed=config.seed)
        alike = {way: step_sizes(config, problem, Setting(way, num_workers), run_dir) for way in config.ways}
        best: dict[str, float] = {}
        for setting in settings(config, num_workers):
            own = alike[setting.way]
            tried = [best[setting.way]] if setting.way in best else own
            measured = [run_all(config, problem, setting, each, run_dir, is_first=each == own[0]) for each in tried]
            rows.append(max(measured, key=reached))
            best[setting.way] = rows[-1]["step_size"]
            mean, node = (rows[-1][place].mean() for place in ("accuracy", "accuracy_of_node"))
            title = f"{setting.way}, n = {num_workers}, epochs × {setting.multiplier:g}"
            page().print(f"{title}: {mean:.2f} %, one node {node:.2f} %")
    return Results(rows)


def settings(config: Config, num_workers: int) -> list[Setting]:
    """Return all methods at equal epochs, then the swarm with more."""
    equal = [Setting(way, num_workers) for way in config.ways]
    return equal + [Setting(SWARM, num_workers, multiplier) for multiplier in config.multipliers if multiplier != 1]


def build(config: Config, problem: base.Problem, setting: Setting, highest: float | None = None) -> Program:
    """Build the algorithm of a setting, and the number of steps for its epochs."""
    way = WAYS[setting.way]
    return swarm_training.build(
        config.network,
        problem,
        way.variant,
        way.others(config.local_steps),
        epochs=config.epochs * setting.multiplier,
        local_steps=config.local_steps,
        highest=highest,
    )


def step_sizes(config: Config, problem: base.Problem, setting: Setting, run_dir: Path) -> list[float]:
    """Return the step sizes to measure, best first: those with nearly the lowest training loss on a few other seeds.

    The largest of them may fail for some seeds, which a few seeds do not show. Without a search, only the step size of
    the rule is returned.
    """
    start = swarm_training.highest_step_size(config.network, setting.num_workers)
    if not config.is_searched:
        return [start]

    scaled = sweeps.sweepable(problem)
    program = build(config, scaled, setting, 1.0)
    others = range(config.num_seeds, config.num_seeds + config.num_search_seeds)

    def cost(step_size: float) -> float:
        given = scaled._replace(data=sweeps.with_step_size(problem, step_size))
        return float(np.mean([train(config, given, program, number)["losses"][-1] for number in others]))

    losses = sweeps.kept_search(run_dir, f"{setting.name}_search", cost, start)
    return [size for size in sorted(losses, key=losses.__getitem__) if losses[size] <= ALIKE * min(losses.values())]


def run_all(
    config: Config, problem: base.Problem, setting: Setting, step_size: float, run_dir: Path, *, is_first: bool = True
) -> Result:
    """Train all seeds of a setting. Names of files contain the step size, except for the first one."""
    compute = partial(train, config, problem, build(config, problem, setting, step_size))
    name = setting.name if is_first else f"{setting.name}_{step_size:g}"
    return result(config, setting, step_size, record.kept_seeds(run_dir, name, config.num_seeds, compute))


def result(config: Config, setting: Setting, step_size: float, kept: Mapping[str, np.ndarray]) -> Result:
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


def reached(row: Result) -> float:
    """Return the final accuracy of x, averaged over seeds."""
    return float(row["accuracy"].mean())


def train(config: Config, problem: base.Problem, program: Program, number: int) -> dict[str, np.ndarray]:
    """Train one seed."""
    run = swarm_training.train(problem, program, seed=config.seed, number=number)
    return {
        "losses": swarm_training.over_blocks(run["losses"], config.num_points),
        "accuracies": 100 * run["accuracies"],
        "copies": run["bits"][-1] / swarm_training.bits_of_copy(problem) / program.num_rounds,
    }


def claims(results: Results, config: Config) -> list[Claim]:
    """Judge that all learn, that the swarm is as good at equal or at more epochs, and that one node matches x."""
    level, most = bands.simultaneous(len(config.num_workers)), max(config.multipliers)
    judged = []
    for n, own in results.by("n").items():
        large, swarm = (own.only(way=way, multiplier=1.0) for way in (LARGE_BATCH, SWARM))
        text = f"n = {n}, {LARGE_BATCH}: accuracy of x (%)"
        judged.append(claim(text, bands.of_accuracy(large["accuracy"], level), at_least(LEARNT)))
        band = bands.of_mean(swarm["accuracy"] - large["accuracy"], level)
        is_alike = band.low >= -ALLOWED and band.high <= ALLOWED
        text = f"n = {n}, equal epochs: accuracy of x, swarm minus large batch"
        judged.append(Claim.of_band(text, f"within ± {ALLOWED:g}, with the band", band, holds=is_alike))
        others = Results([row for row in own.where(multiplier=1.0) if row["way"] not in (LARGE_BATCH, SWARM)])
        gains = bands.of_mean(
            swarm["accuracy"][:, None] - others["accuracy"], bands.simultaneous(len(config.num_workers) * len(others))
        )
        text = f"n = {n}, equal epochs: accuracy of x, swarm minus others, smallest for {{}}"
        judged.append(claim(text, gains, at_least(-ALLOWED, "middle"), others["way"]))
        more = own.where(way=SWARM)["accuracy"] - large["accuracy"][:, None]
        text = f"n = {n}, epochs of the swarm × {most:g}: accuracy of x, swarm minus large batch"
        # requiring the full accuracy would fail in half of all runs if both were equally good
        judged.append(claim(text, bands.of_mean(more[:, -1], level), at_least(-ALLOWED, "middle"), source=PAPER))
        text = f"n = {n}: multiple of the epochs at which x of the swarm has the accuracy of large batch"
        multiple = bands.of_time(partial(reaching, multipliers=config.multipliers), more, level)
        judged.append(claim(text, multiple, at_most(most)))
        band = bands.of_mean(swarm["accuracy_of_node"] - swarm["accuracy"], level)
        text = f"n = {n}, swarm, at the end: accuracy of one node minus that of x"
        judged.append(claim(text, band, at_least(-ALLOWED).simultaneous))
        band = bands.of_mean(swarm["half_way_of_node"] - swarm["half_way"], level)
        text = f"n = {n}, swarm, half-way: accuracy of one node minus that of x"
        judged.append(claim(text, band, below(0, "middle")))
    return judged


def reaching(gains: np.ndarray, *, multipliers: tuple[float, ...]) -> float:
    """Return the multiplier at which the gains [m], interpolated linearly, first reach 0; ∞ if they do not."""
    reached = np.flatnonzero(gains >= 0)
    if not len(reached):
        return np.inf
    index = int(reached[0])
    if index == 0:
        return multipliers[0]
    share = -gains[index - 1] / (gains[index] - gains[index - 1])
    return float(multipliers[index - 1] + share * (multipliers[index] - multipliers[index - 1]))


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
        }
        for row in results
    ]
    caption = "held-out images, in per cent; copies: of all parameters, sent by a worker per step; 95 % bands"
    caption += "; one node at the end: before the last step and its communication"
    return [tables.titled(lines, title=f"{config.num_seeds} seeds", caption=caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw the accuracy of x and that of one node minus x against n, and the accuracy of the swarm against its epochs.

    Dashed lines show one node minus x half-way through the run.
    """
    figure, (axes,) = figures.panels(1, 3, height=2.5)
    for (way, own), color, marker in zip(
        results.where(multiplier=1.0).by("way").items(), figures.COLORS, figures.MARKERS, strict=False
    ):
        look = {"color": color, "marker": marker}
        figures.draw(axes[0], own["n"], bands.of_accuracy(own["accuracy"]), label=way, **look)
        for time, style in (("half_way", "--"), ("accuracy", "-")):
            gap = bands.of_mean(own[f"{time}_of_node"] - own[time])
            figures.draw(axes[2], own["n"], gap, linestyle=style, **look)
    for axis, title in ((axes[0], "accuracy of x (%), equal epochs"), (axes[2], "one node minus x (points)")):
        axis.set_xscale("log")
        figures.plain_ticks(axis, config.num_workers)
        axis.set(xlabel="workers n", title=title)
    axes[2].plot([], [], color=figures.GREY, linestyle="--", label="one node, half-way")
    shades = ("#9ECAE1", "#4292C6", "#08306B", "#777777")
    for (n, own), color, marker in zip(results.by("n").items(), shades, ("o", "s", "^", "D"), strict=False):
        swarm, large = own.where(way=SWARM), own.only(way=LARGE_BATCH)
        band = bands.of_accuracy(swarm["accuracy"])
        figures.draw(axes[1], swarm["multiplier"], band, color=color, marker=marker, label=f"swarm, n = {n}")
        axes[1].axhline(large["accuracy"].mean(), color=color, linestyle=":")
    axes[1].plot([], [], color=figures.GREY, linestyle=":", label="large batch, same n")
    axes[1].set(xlabel="epochs of the swarm / of large batch", title="accuracy of x (%)")
    figures.legend(figure, axes, columns=5)
    return figure


main = experiment(QUESTION, measure, table=table, claims=claims, plot=plot)
