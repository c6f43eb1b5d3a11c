"""Train VGG-16 as in the figures of Cooperative SGD, and compare the curves with the published ones.

Wang, Joshi, Cooperative SGD, JMLR 22(213), 2021, arXiv 1808.07576 (read).
published/cooperative_sgd.csv has values from the vector drawings of
https://jmlr.org/papers/v22/20-147.html, which is licensed under CC BY 4.0. Losses are
means that we took of the drawn points over x ± `half_window`, which is ten epochs. Each
curve is taken to be a single run.

    3b, 4a, 5a, 5b, 6   x: epoch, from 0;  y: training loss of the workers
    4b                  x: epoch;  y: its difference from the loss of the anchor
    5c, 5d              x: minutes;  y: training loss
    5e, 5f              x: minutes of the whole run;  y: test accuracy at its end, %

Given: VGG-16, CIFAR-10, 8 workers, batches of 128, 200 epochs, the step size with its two drops, and each τ, ζ and a.
Inferred: an epoch has 49 steps; in figure 4, τ = 1, the step size is that of a worker, and the difference is the
absolute one between the means of an epoch, on the same samples; figure 6 has the step size 0.4.
Not given, and taken from the first author's code for MATCHA, arXiv 1905.09435 (second hand): no momentum, weight decay
5e-4, random crops and flips, and a loss that is the mean cross-entropy of an epoch's mini-batches.
Not given, and chosen here: batch normalisation, one dense layer, flax's initial values, mini-batches drawn with
replacement, and the graph for each ζ, see `ways_of_mixing.ring_with`.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal

import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from matplotlib.figure import Figure

from elastic_jax import bands, base, figures, metrics
from elastic_jax._core import arguments
from elastic_jax._reports.console import report
from elastic_jax.problems import vgg
from experiments.parts import images, jobs, published, record, runs, tables, workers_and_mean
from experiments.parts.experiment import Result, Results
from experiments.parts.judging import PAPER, Claim, above, claim, listed, near
from experiments.parts.ways_of_mixing import Way

FILE = published.FILE.with_name("cooperative_sgd.csv")
VGG = "vgg"
AS_PUBLISHED: dict[str, Any] = {
    "model": VGG,
    "reduce": 1,
    "channels": vgg.CHANNELS,
    "batch_size": 128,
    "network_step_size": 0.4,
}
"""The fields of `Network` for size paper."""
STRETCHES = (range(90, 100), range(190, 200))
"""The epochs that are judged: the ten before the first drop of the step size, and the last ten."""
TOLERANCE = 0.4
"""Tolerance of ln(loss), which is a factor of 1.5.

The paper's own runs differ by a factor of 1.4: before the first drop, synchronous SGD
has a loss of 0.066 in figure 3b, and of 0.094 in figure 6.
"""
POINTS = 1.0
"""Tolerance of a test accuracy, in percentage points; the six published ones are within 0.7."""
ACCURACIES = {"5a": "5e", "5b": "5f"}
"""{figure: the figure that shows the test accuracies of the same runs}."""

Run = tuple[Way, float]
"""A method, and the step size of a worker before the first drop."""


@dataclass(frozen=True)
class Network(images.Images):
    """The network of an experiment on Cooperative SGD: a base class for its `Config`."""

    model: Literal["cnn", "vgg"] = "cnn"
    """The network: cnn, a small one at a constant step size; or vgg, VGG-16 with `channels` in its stages, trained by
    epochs and compared with the paper's figures."""
    num_network_workers: int = 8
    """Number of workers that train the network."""
    batch_size: int = 4
    """Examples in a mini-batch of one worker."""
    network_step_size: float = 0.1
    """Step size α of the network: the effective one for cnn, a worker's initial one for vgg."""
    num_network_seeds: int = 5
    """Number of runs of each method on the network."""
    num_epochs: int = 200
    """For vgg: passes of all workers together over the training data."""
    drops: tuple[int, ...] = (100, 150)
    """For vgg: epochs after which the step size is divided by 10."""
    momentum: float = 0.0
    """For vgg: momentum of each worker; not given in the paper."""
    weight_decay: float = 5e-4
    """For vgg: weight decay, which the loss does not include; not given in the paper."""
    is_augmented: bool = True
    """For vgg: random crops and flips; not given in the paper."""
    seed: int = 0
    """Seed of starting points and samples."""

    def __post_init__(self) -> None:
        arguments.one_of("model", self.model, ("cnn", VGG))


def train(config: Network, shown: Mapping[str, Sequence[Run]], run_dir: Path) -> list[Result]:
    """Train each run of {figure: its runs}, and return one result per curve, with the per-epoch `loss` [S, E]."""
    n = config.num_network_workers
    dataset = config.load()
    problem = vgg.build(
        num_workers=n,
        dataset=dataset,
        batch_size=config.batch_size,
        channels=config.channels,
        norm="batch",
        is_augmented=config.is_augmented,
    )
    epoch_length = math.ceil(len(dataset.train_targets) / (n * config.batch_size))

    def measure_curve(figure: str, curve: Run) -> Result:
        way, step_size = curve
        report(f"VGG-16, figure {figure}: {way.title}, step size {step_size:g}")
        compute = trainer(config, problem, way, step_size, epoch_length)
        seeds = record.kept_seeds(run_dir, f"vgg_{way.name}_{step_size:g}", config.num_network_seeds, compute)
        return {
            "problem": VGG,
            "figure": figure,
            "curve": curve_name(way, n),
            "family": way.family,
            "period": way.period,
            "step size": step_size,
            "epoch": np.arange(config.num_epochs)[None],
            "accuracy": seeds["accuracy"],
            "loss": np.abs(seeds["workers"] - seeds["anchor"]) if figure == "4b" else seeds["workers"],
        }

    return jobs.concatenate(lambda figure: jobs.each(partial(measure_curve, figure), shown[figure]), shown)


def curve_name(way: Way, num_workers: int) -> str:
    """Return the name of a method in the paper's legends."""
    if way.family == "elastic":
        pull = f"a = {way.elasticity(num_workers):.4g}"
        return f"{pull}, τ = {way.period}" if way.period > 1 else pull
    if way.zeta:
        return f"τ = {way.period}, ζ = {way.zeta:g}"
    return f"τ = {way.period}, {way.topology}" if way.topology else f"τ = {way.period}"


def trainer(
    config: Network, problem: base.Problem, way: Way, step_size: float, epoch_length: int
) -> Callable[[int], record.Arrays]:
    """Return `train(seed)`, which trains one seed and returns a dict of measurements.

    "workers", and "anchor" if the method has one, are the losses in each epoch,
    float[E]. "accuracy" is the test accuracy at x in %, float[].
    """
    num_steps = epoch_length * arguments.positive_integer("num_epochs", config.num_epochs)
    losses = {"workers": metrics.loss(1)}
    if way.family == "elastic":
        losses["anchor"] = metrics.metric(partial(_at_anchor, problem=problem), 1)
    sgd = optimizer(config, step_size, epoch_length)
    algorithm = way.build_with(problem.oracle, problem.num_workers, optimizer=sgd)

    def train_seed(number: int) -> record.Arrays:
        result = runs.of_one(
            algorithm, problem, number, seed=config.seed, num_steps=num_steps, metrics=losses, on_divergence="continue"
        )
        means = {name: result.history[name][1].reshape(-1, epoch_length).mean(1, np.float64) for name in losses}
        return means | {"accuracy": 100.0 * np.asarray(problem.evaluate(result.params)["test_accuracy"])}

    return train_seed


def optimizer(config: Network, step_size: float, epoch_length: int) -> optax.GradientTransformation:
    """Return a worker's SGD optimiser, for epochs of `epoch_length` steps."""
    schedule = optax.piecewise_constant_schedule(step_size, {epoch * epoch_length: 0.1 for epoch in config.drops})
    return optax.chain(optax.add_decayed_weights(config.weight_decay), optax.sgd(schedule, config.momentum or None))


def _at_anchor(moment: metrics.Moment, *, problem: base.Problem) -> Array:
    """Return the mean loss of the anchor on the workers' samples of this step."""
    return jnp.mean(workers_and_mean.losses_at(moment.state.anchor_params, moment, problem))


def their_curve(figure: str, name: str) -> published.Curve | None:
    """Return the published points of a curve; None if the paper does not have it."""
    try:
        return published.curve(figure, name, FILE)
    except KeyError:
        return None


def compared(results: Results) -> Results:
    """Return our values [S] and the published value for each curve and range of epochs that both cover."""
    rows = []
    for row in results:
        labels = {name: row[name] for name in ("figure", "curve", "family")}
        theirs = their_curve(row["figure"], row["curve"])
        if theirs is None or "minutes" in row:
            continue
        quantity = "difference to the anchor" if row["figure"] == "4b" else "loss"
        for epochs in STRETCHES:
            if epochs.stop > row["loss"].shape[1]:
                continue
            description = f"{quantity}, epochs {epochs[0]} to {epochs[-1]}"
            ours = row["loss"][:, epochs].mean(axis=1)
            points = published.at(theirs, [float(np.mean(epochs))]).y
            rows += [{**labels, "value": description, "ours": ours, "published": float(y)} for y in points]

        their_accuracy = their_curve(ACCURACIES.get(row["figure"], ""), row["curve"])
        if their_accuracy is not None and row["loss"].shape[1] == STRETCHES[-1].stop:
            labels["figure"] = ACCURACIES[row["figure"]]
            rows.append(
                {**labels, "value": "test accuracy", "ours": row["accuracy"], "published": float(their_accuracy.y[0])}
            )
    return Results(rows)


@listed
def claims(results: Results) -> Iterator[Claim]:
    """Judge whether each figure's values match the published ones, and its outermost curves have the same order."""
    for (figure, value), rows in compared(results).groups("figure", "value"):
        name = f"figure {figure}, {value}"
        if figure in ACCURACIES.values():
            text = f"{name}: ours minus published, farthest for {{}}"
            rule = near(0, POINTS)
            yield claim(text, rows["ours"] - rows["published"], rule, rows["curve"], source=PAPER, id="published")
            continue

        # Gossip is judged separately, because a mismatch may come from our choice of graph.
        for family, family_rows in rows.groups("family"):
            text = f"{name}{', our graphs' if family == 'gossip' else ''}: ln(ours / published), farthest for {{}}"
            log_ratios = np.log(family_rows["ours"] / family_rows["published"])
            yield claim(text, log_ratios, near(0, TOLERANCE), family_rows["curve"], source=PAPER, id="published")
        if len(rows) > 1:
            low, *_, high = sorted(rows, key=lambda row: row["published"])
            text = f"{name}: ln of that of {high['curve']} over that of {low['curve']}"
            yield claim(text, np.log(high["ours"] / low["ours"]), above(0), source=PAPER, id="published_order")


def table(results: Results, config: Network) -> list[tables.Titled]:
    """Return a table of our values next to the published ones; [] if there are none."""
    lines = [
        {name: row[name] for name in ("figure", "curve", "value")}
        | {"ours": bands.of_metric(row["value"], row["ours"]), "published": row["published"]}
        for row in compared(results)
    ]
    caption = "compared with the figures of Cooperative SGD; 95 % confidence intervals"
    return [tables.titled(lines, f"VGG-16, {config.num_network_seeds} seeds", caption)] if lines else []


def plot(results: Results) -> Figure:
    """Draw a panel for each figure of the paper: our curves, and the published points."""
    groups = results.by("figure")
    figure, axes = figures.flat_panels(len(groups), height=2.3)
    for axis, (name, curves) in zip(axes, groups.items(), strict=True):
        unit = "minutes" if "minutes" in curves.rows[0] else "epoch"
        for index, row in enumerate(curves):
            style = figures.CURVES[index]  # dashes show a curve that lies on another
            figures.draw(axis, row[unit][0], bands.of_mean(row["loss"]), label=row["curve"], **style)
            if (theirs := their_curve(name, row["curve"])) is not None:
                axis.plot(theirs.x, theirs.y, "o", markersize=4, markerfacecolor="none", color=style["color"])
        axis.set(yscale="log", xlabel="minutes (ours are simulated)" if unit == "minutes" else unit)
        axis.set_ylabel("|loss of workers - loss of anchor|" if name == "4b" else "training loss")
        axis.set_title(f"figure {name}: step size {curves['step size'][0]:g}")
        axis.legend()
        figures.plain_decades(axis)
    figure.supxlabel(
        "lines: ours, with 95 % confidence intervals; circles: published, means of ten epochs", fontsize="medium"
    )
    return figure
