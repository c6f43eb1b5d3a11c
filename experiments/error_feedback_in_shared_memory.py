"""Does error feedback help asynchronous sparsified SGD?

A convolutional network is trained to the end by n processes, which write the top k of their updates to a shared memory.
In each coordinate a read may miss up to τ of the last writes. What a write leaves out is either kept and written later
(with memory) or lost (without). Both send the same number of bits. The control is synchronous SGD with n workers, which
applies equally many gradients of the same size, α/n each, and sends the same.

Each setting has its own best step size. Lost entries make steps shorter, so a common step size would compare step sizes
instead of memory. The step size is found by doubling and halving, by the mean loss in the last quarter of the run on
separate seeds; the results are over five others. α falls to a tenth after half and after three quarters of the run. The
advantage of memory is the ratio of the losses without and with it, seed by seed, because both use the same batches and
the same reads. Test loss and accuracy are those of the shared parameters at the end, without what processes hold back.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
import optax
from matplotlib.figure import Figure

from elastic_jax import bands, base, compressors, figures, metrics, reads
from elastic_jax._reports.console import page
from elastic_jax.algorithms import shared_memory_sgd, synchronous_sgd
from elastic_jax.bands import Band
from elastic_jax.base import Algorithm
from experiments.parts import arrangements, curves, images, ratios, record, runs, swarm_training, sweeps, tables
from experiments.parts.experiment import Results, experiment
from experiments.parts.judging import PAPER, Claim, above, at_most, below, claim, pick

QUESTION = (__doc__ or "").splitlines()[0]
ANSWER = "Yes, if much is left out, and until the end of training: at top 1 % and 5 %, but not at 30 %."


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    dataset: str = "cifar10"
    """Name of a data set in `data`; "digits" does not need a download."""
    channels: tuple[int, ...] = (8, 16, 16)
    num_workers: int = 4
    num_gradients: int = 400
    """Gradients of one run, which are as many single steps."""
    batch_size: int = 8
    fractions: tuple[float, ...] = (1.0, 0.3, 0.05, 0.01)
    """k/d of top-k; 1 sends everything."""
    delays: tuple[int, ...] = (1, 4, 16)
    """τ."""
    step_size: float = 0.05
    """Initial α of the first search, for a single step; later searches start from the best α of a similar setting."""
    num_search_seeds: int = 2
    num_seeds: int = 5
    seed: int = 0
    reduction: int = 1
    """Side of the squares of pixels that are averaged into one pixel."""
    num_examples: int | None = None
    """Number of training examples to use, from the first on; None uses all."""
    num_test: int | None = None
    """Number of test examples to use, from the first on; None uses all."""
    drops: tuple[float, ...] = ()
    """Shares of a run after which α falls to a tenth."""
    num_points: int = 10
    """Points of a curve. Training losses are means over its steps; the test set is evaluated at its last step."""
    depth: int | None = None
    """Layers of a residual network instead of the convolutional one: 20, 32, ..."""
    weight_decay: float = 0.0
    is_augmented: bool = False
    is_bfloat16: bool = False
    """Layers compute in bfloat16 while they train."""

    @property
    def sparse(self) -> tuple[float, ...]:
        """Return the fractions below 1."""
        return tuple(fraction for fraction in self.fractions if fraction < 1)


SIZES: Mapping[str, Config] = {
    "smoke": Config(dataset="digits", channels=(4, 4), num_gradients=240, batch_size=8, fractions=(0.02,), delays=(8,)),
    "small": Config(
        dataset="mnist",
        reduction=2,
        num_examples=2048,
        num_test=2000,
        channels=(8, 16),
        num_gradients=2560,
        batch_size=16,
        fractions=(1.0, 0.3, 0.1, 0.05, 0.01),
        num_search_seeds=1,
        drops=(0.5, 0.75),
        num_points=20,
    ),
    "paper": Config(
        num_workers=16,
        num_gradients=312_500,
        batch_size=32,
        fractions=(1.0, 0.3, 0.1, 0.05, 0.01),
        delays=(1, 4, 16, 64),
        num_seeds=10,
        drops=(0.5, 0.75),
        num_points=100,
        depth=20,
        weight_decay=1e-4,
        is_augmented=True,
        is_bfloat16=True,
    ),
}


class Setting(NamedTuple):
    """Setting of one run."""

    fraction: float
    delay: int | None
    """τ; None is the synchronous control."""
    has_memory: bool

    @property
    def name(self) -> str:
        """Return the name of its piece in the run folder."""
        late = "synchronous" if self.delay is None else f"late_{self.delay}"
        return f"{late}_top_{self.fraction:g}" + ("_memory" if self.has_memory else "")


def measure(config: Config, run_dir: Path) -> Results:
    """Train all settings, each at its best step size.

    `loss` is the training loss of the last quarter; `B` the root of the mean of ‖x_t - v_t‖² / α² until α falls, where
    x_t includes what is held back and α is that of a single step.
    """
    problem, rows, tried = build_problem(config), [], []
    best: dict[Setting, float] = {}
    for setting in settings(config):
        near = [size for other, size in best.items() if is_neighbour(other, setting)]
        compute = partial(train, config, problem, setting, near[-1] if near else config.step_size)
        kept = record.kept(run_dir, setting.name, compute)
        best[setting] = float(kept["step_sizes"][kept["costs"].argmin()])
        delay = "synchronous" if setting.delay is None else setting.delay
        labels = {"fraction": setting.fraction, "delay": delay, "memory": setting.has_memory}
        searched = zip(kept["step_sizes"], kept["costs"], strict=True)
        tried += [{**labels, "step_size": size, "loss": loss} for size, loss in searched]
        measured = {
            "loss": kept["losses"],
            "test_loss": kept["test_losses"],
            "test_accuracy": kept["accuracies"],
            "B": np.sqrt(kept["constant_sq"]),
            "losses": kept["loss_curves"],
            "accuracies": kept["accuracy_curves"],
        }
        rows.append({**labels, "step_size": best[setting], "bits": int(kept["num_bits"]), **measured})
        page().print(f"{setting.name}: loss {kept['losses'].mean():.3f} at α = {best[setting]:g}")
    Results(tried).save(run_dir / "searches.csv")
    return Results(rows)


def build_problem(config: Config) -> base.Problem:
    """Build the network, whose parameters are one vector, on shards that are alike."""
    loaded = images.Images(config.dataset, config.reduction, (), config.num_examples, config.num_test)
    network = images.network(
        depth=config.depth,
        channels=config.channels,
        num_workers=config.num_workers,
        dataset=loaded.load(),
        batch_size=config.batch_size,
        weight_decay=config.weight_decay,
        is_augmented=config.is_augmented,
        is_bfloat16=config.is_bfloat16,
    )
    return arrangements.as_vector(network)


def settings(config: Config) -> list[Setting]:
    """Return all settings; sending everything does not need memory."""
    late = (None, *config.delays)
    return [
        Setting(fraction, delay, has_memory)
        for fraction in config.fractions
        for delay in late
        for has_memory in ((False, True) if fraction < 1 else (False,))
    ]


def is_neighbour(setting: Setting, other: Setting) -> bool:
    """Return whether only τ differs; the search then starts at the other setting's best step size."""
    return setting._replace(delay=None) == other._replace(delay=None)


def build(setting: Setting, problem: base.Problem, config: Config = Config()) -> Algorithm:
    """Build the algorithm with an initial step size of 1, because α is among the data."""
    num_rounds = config.num_gradients // config.num_workers
    falling = optax.piecewise_constant_schedule(1.0, {round(share * num_rounds): 0.1 for share in config.drops})
    given: dict[str, Any] = {
        "num_workers": problem.num_workers,
        "optimizer": optax.sgd(falling),
        "error_feedback": setting.has_memory,
    }
    if setting.fraction < 1:
        given["compressor"] = compressors.top_k(setting.fraction)
    if setting.delay is None:
        return synchronous_sgd.build(problem.oracle, **given)
    return shared_memory_sgd.build(problem.oracle, **given, reads=reads.ages(setting.delay))


def train(config: Config, problem: base.Problem, setting: Setting, start_size: float) -> dict[str, np.ndarray]:
    """Search for the best step size, then train all seeds with it."""
    algorithm = build(setting, sweeps.sweepable(problem), config)
    num_active = 1 if setting.delay is not None else config.num_workers
    num_steps = config.num_gradients // num_active
    measured = {
        "losses": metrics.loss(1),
        "distances_sq": metrics.consistency_distance_sq(1),
        "bits": metrics.total_bits(num_steps),
        # without what processes hold back
        "memory": metrics.metric(lambda moment: moment.state.params, num_steps // config.num_points),
    }

    own = runs.at_step_sizes(algorithm, problem, config, num_steps=num_steps, metrics=measured)

    def cost(step_size: float) -> float:
        losses = own(step_size * num_active, config.seed + 1, config.num_search_seeds).history["losses"][1]
        return float(curves.last_quarter(losses).mean())

    tried = sweeps.search(cost, start_size)
    best = sweeps.best(tried)
    result = own(best * num_active, config.seed + 2, config.num_seeds)
    losses = result.history["losses"][1]
    # from the second on: the first is the starting point, and the end is in the state
    seen = np.concatenate([result.history["memory"][1][:, 1 : config.num_points], result.state.params[:, None]], axis=1)
    tests = [[problem.evaluate(jnp.asarray(vector)) for vector in vectors] for vectors in seen]
    accuracies = np.array([[float(test["test_accuracy"]) for test in seed] for seed in tests])
    is_high = slice(round(min(config.drops, default=1.0) * num_steps))
    distances_sq = result.history["distances_sq"][1][:, is_high].astype(np.float64)
    return {
        "step_sizes": np.array(list(tried)),
        "costs": np.array(list(tried.values())),
        "losses": curves.last_quarter(losses),
        "test_losses": np.array([float(seed[-1]["test_loss"]) for seed in tests]),
        "accuracies": accuracies[:, -1],
        "constant_sq": distances_sq.mean(axis=(1, 2)) / best**2,
        "num_bits": np.asarray(result.history["bits"][1][0, -1], np.float64),
        "loss_curves": np.stack([swarm_training.over_blocks(seed, config.num_points) for seed in losses]),
        "accuracy_curves": accuracies,
    }


def advantage(results: Results, name: str = "loss") -> np.ndarray:
    """Return the gain from memory in each pair of settings, seed by seed: [S, m]; for losses the log of their ratio.

    Final losses differ by factors, so the one seed with the highest loss would dominate a mean of differences.
    """
    without, with_memory = (results.where(memory=kept)[name] for kept in (False, True))
    return np.asarray(np.log(without / with_memory) if name == "loss" else with_memory - without)


def claims(results: Results, config: Config) -> list[Claim]:
    """Judge that memory helps the control most, and that with asynchrony it may not help, or helps less."""
    smallest, latest = min(config.sparse), max(config.delays)
    control, late = (results.where(fraction=config.sparse, delay=delay) for delay in ("synchronous", config.delays))
    text = f"synchronous, {_top(smallest)}: advantage of memory, ln of the ratio of losses"
    judged = [claim(text, advantage(control.where(fraction=smallest)), above(0))]
    gains = bands.of_mean(advantage(late), bands.simultaneous(len(config.sparse) * len(config.delays)))
    least = int(gains.middle.argmin())
    row = late.where(memory=True).rows[least]
    text = f"asynchronous: smallest advantage of memory, at {_top(row['fraction'])} and τ = {row['delay']}"
    rule = at_most(0, "low").simultaneous  # it does not necessarily help
    judged.append(claim(text, pick(gains, least), rule, source=PAPER))
    change = bands.of_mean(advantage(late.where(delay=latest)) - advantage(control))
    for fraction, *ends in zip(config.sparse, *change, strict=True):
        text = f"{_top(fraction)}: advantage at τ = {latest} minus that of the synchronous control"
        judged.append(claim(text, Band(*ends), below(0, "middle")))
    return judged


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each pair of settings."""
    lines = []
    for (fraction, delay), own in results.by("fraction", "delay").items():
        line: dict[str, Any] = {"": f"{_top(fraction)}, " + (delay if delay == "synchronous" else f"τ = {delay}")}
        line["Mbit"] = own["bits"][0] / 1e6
        for row in own:
            which = "with" if row["memory"] else "without"
            line |= {f"α {which}": row["step_size"], f"loss {which}": row["loss"]}
            if row["memory"]:
                line["loss without / with"] = pick(ratios.geometric(advantage(own)), 0)
                line["accuracy with − without (%)"] = 100 * advantage(own, "test_accuracy")[:, 0]
            line[f"B {which}"] = np.sqrt((row["B"] ** 2).mean())
        lines.append(line)
    caption = "loss: training loss in the last quarter, with and without memory; 95 % bands"
    return [tables.titled(lines, title=f"{config.num_seeds} seeds", caption=caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw the advantage of memory against k, in loss and in accuracy, and both loss curves at the smallest k."""
    figure, axes = figures.panels(2, 2, height=5.6)
    percent = 100 * np.array(config.sparse)
    for number, (delay, own) in enumerate(results.where(fraction=config.sparse).by("delay").items(), start=2):
        look = {"color": figures.COLORS[number], "marker": figures.MARKERS[number]}
        label = delay if delay == "synchronous" else f"τ = {delay}"
        figures.draw(axes[0, 0], percent, ratios.geometric(advantage(own)), **look, label=label)
        figures.draw(axes[0, 1], percent, bands.of_mean(100 * advantage(own, "test_accuracy")), **look)
    smallest, latest = min(config.sparse), max(config.delays)
    shares = np.arange(1, config.num_points + 1) / config.num_points
    for row in results.where(fraction=(smallest, 1.0), delay=latest):
        look = {"color": figures.GREY, "marker": "x", "label": "everything sent"}
        if row["fraction"] < 1:
            number = int(not row["memory"])
            look = {"color": figures.COLORS[number], "marker": figures.MARKERS[number]}
            look["label"] = "with memory" if row["memory"] else "without memory"
        figures.draw(axes[1, 0], shares, ratios.geometric(np.log(row["losses"])), **look)
        figures.draw(axes[1, 1], shares, bands.of_accuracy(row["accuracies"]), **look)
    for axis, title, none in (
        (axes[0, 0], "training loss without / with memory", 1.0),
        (axes[0, 1], "test accuracy with − without memory (%)", 0.0),
    ):
        axis.axhline(none, color="black", linewidth=0.6)
        axis.set(title=title, xlabel="top k (%)", xscale="log", yscale="log" if none else "linear")
        figures.plain_ticks(axis, percent)
    for axis, name, scale in ((axes[1, 0], "training loss", "log"), (axes[1, 1], "test accuracy", "linear")):
        axis.set(title=f"{_top(smallest)}, τ = {latest}", xlabel="share of the run", ylabel=name, yscale=scale)
    for axis in axes[:, 0]:
        figures.plain_decades(axis)
    figures.legend(figure, axes, columns=4)
    return figure


def _top(fraction: float) -> str:
    return "everything" if fraction == 1 else f"top {100 * fraction:g} %"


main = experiment(QUESTION, measure, table=table, claims=claims, plot=plot)
