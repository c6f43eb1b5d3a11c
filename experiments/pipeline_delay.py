"""How much delay do Muon, AdamW and SGD tolerate in a pipeline, and does weight prediction help?

A decoder-only transformer is trained on an English dictionary. Gradients are computed at parameters that are τ steps
old: in all layers, or by stage, with a stage for each half of a layer. Then the first stage, which has the embedding
too, is 5 steps late, and the last one is not late. Measured is the held-out loss of x after the last step, with

    the learning rate from τ = 0    the best one without delay
    its own learning rate           the best of that one and some smaller ones, chosen on other held-out windows

each without and with weight prediction, which extrapolates the parameters by τ times their last step. Learning rates
rise for a tenth of the steps and then fall linearly to 0. Muon updates the matrices of hidden layers, and AdamW the
other parameters. SGD has momentum. A run that diverges counts as a model that has learnt nothing.

The published points are training losses of a mixture of experts with width 512 after 3,000 steps, with one delay in all
layers or after 6,000 steps with six stages (github.com/marin-community/marin, issue 6431). Those in the panel of AdamW
are of AdamH, another variant of Adam.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from optax.contrib import MuonDimensionNumbers

from elastic_jax import bands, base, data, dry_run, figures, metrics, run
from elastic_jax._reports.console import report
from elastic_jax.algorithms import pipeline_sgd
from elastic_jax.run._tunable import Tunable
from experiments.parts import jobs, language_training, ratios, record, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import PAPER, Claim, Estimates, above, claim, listed

QUESTION = question_of(__doc__)
ANSWER = (
    "Muon tolerates a few steps, AdamW hardly any, SGD none; prediction recovers 70 % of what Muon loses at 2 steps, "
    "and 25 % at 8."
)
CAPTION = (
    "At “stages”, each layer has the delay of its pipeline stage. “Predicted” extrapolates the weights over the delay."
)

MUON = "Muon"
ADAMW = "AdamW"
SGD = "SGD"
STAGES = "stages"
Delay = int | str
"""τ of all layers, or `STAGES`."""
PREDICTIONS = (0.0, 1.0)
FROM_FRESH = "from τ = 0"
OWN = "its own"
"""Learning rates."""


class Optimizer(NamedTuple):
    """An optimiser, and the learning rates to try."""

    make: Callable[[optax.Schedule, float], optax.GradientTransformation]
    """`make(learning_rate, weight_decay)`."""
    start: float
    """Learning rate in the middle of the first search without delay."""
    factor: float
    """Ratio of successive learning rates that are tried with a delay."""


def muon(rate: optax.Schedule, weight_decay: float) -> optax.GradientTransformation:
    """Build Muon for the matrices of hidden layers; queries, keys and values are separate matrices."""
    return optax.contrib.muon(
        rate, weight_decay=weight_decay, adam_weight_decay=weight_decay, muon_weight_dimension_numbers=matrices
    )


def matrices(params: base.Params) -> base.PyTree:
    """Return the axes of each hidden matrix; None for embeddings and norms."""
    shapes = {"in": MuonDimensionNumbers(0, (2, 3)), "out": MuonDimensionNumbers((0, 1), 2)}

    def matrix_axes(path: Any, leaf: Array) -> MuonDimensionNumbers | None:
        names = jax.tree_util.keystr(path, simple=True, separator="/").split("/")
        if names[-1] != "kernel":
            return None
        return MuonDimensionNumbers() if leaf.ndim == 2 else shapes[names[-2]]

    return jax.tree_util.tree_map_with_path(matrix_axes, params)


OPTIMIZERS: Mapping[str, Optimizer] = {
    MUON: Optimizer(muon, 0.04, 3.0),
    ADAMW: Optimizer(lambda rate, weight_decay: optax.adamw(rate, weight_decay=weight_decay), 0.03, 3.0),
    SGD: Optimizer(lambda rate, _: optax.sgd(rate, momentum=0.9), 1.0, 16.0),
}
METRICS = {"losses": metrics.loss(1)}
WARM_UP = 0.1
"""Part of the steps in which learning rates rise."""
PUBLISHED: Mapping[tuple[str, Delay], tuple[float, float, float]] = {
    (MUON, 2): (3.634, 3.774, 3.699),
    (MUON, 8): (3.634, 4.484, 4.105),
    (MUON, 16): (3.634, 5.134, 4.843),
    (MUON, STAGES): (3.471, 3.557, 3.538),
    (ADAMW, 8): (3.704, 5.917, 5.602),
}
"""Published losses without delay, with delay, and with prediction."""


@dataclass(frozen=True)
class Config(language_training.Sizes):
    """Configuration of the experiment."""

    num_layers: int = 3
    """Each is two stages."""
    width: int = 32
    num_workers: int = 1
    batch_size: int = 8
    num_steps: int = 250
    num_test: int = 256
    """Held-out windows for results; learning rates are chosen on as many others."""
    num_seeds: int = 4
    delays: tuple[Delay, ...] = (2, 8, 16, STAGES)
    optimizers: tuple[str, ...] = (MUON, ADAMW, SGD)
    num_rates: int = 3
    """Learning rates that are tried at once."""
    in_turn: bool = False
    """Has no effect: runs are always trained one after the other."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        **language_training.TINY | {"num_workers": 1},
        num_layers=1,
        num_steps=40,
        num_test=32,
        delays=(4, STAGES),
        optimizers=(MUON, ADAMW),
    ),
    "small": Config(),
    "paper": Config(
        **language_training.LARGE,
        width=512,
        num_steps=3000,
        in_turn=True,
    ),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Search for the best learning rate of each optimiser without delay, then train with all delays."""
    dataset = replace(config, num_test=2 * config.num_test).load()
    problem = config.problem(dataset, num_workers=1, batch_size=config.batch_size)
    held_out = [language_training.as_shards(dataset, half) for half in (0, 1)]
    frequencies = loss_of_frequencies(dataset)
    programs = cache(lambda name, delay: Tunable(partial(build, config, problem, name, delay)))

    def train_seeds(name: str, delay: Delay, rate: float, prediction: float) -> record.Arrays:
        point = {"rate": rate, "prediction": prediction}
        compute = partial(train_seed, config, problem, held_out, programs(name, delay), point)
        return record.kept_seeds(run_dir, f"{name}_{delay}_at_{rate:g}_{prediction:g}", config.num_seeds, compute)

    def measure_delay(name: str, delay: Delay) -> list[Result]:
        report(f"{name}, {in_words(delay)}")
        train = partial(trained, partial(train_seeds, name))
        fresh = partial(record.kept, run_dir, f"{name}_0", partial(searched, config, train, OPTIMIZERS[name].start))
        if delay == 0:
            return [result(name, 0, 0.0, FROM_FRESH, fresh(), chosen(fresh()))]
        divisors = OPTIMIZERS[name].factor ** np.arange(config.num_rates)
        runs = record.kept(
            run_dir, f"{name}_{delay}", lambda: train(fresh()["rates"][chosen(fresh())] / divisors, delay)
        )
        rows = []
        for index, prediction in enumerate(PREDICTIONS):
            selected = at_prediction(runs, index)
            rows.append(result(name, delay, prediction, FROM_FRESH, selected, 0))
            rows.append(result(name, delay, prediction, OWN, selected, chosen(selected)))
        return rows

    rows = jobs.concatenate(measure_delay, config.optimizers, (0, *config.delays))
    return Results([{**row, "frequencies": frequencies} for row in rows])


def loss_of_frequencies(dataset: data.Dataset) -> float:
    """Return the held-out loss of a model that knows how frequent each token is, and nothing else."""
    train, test = (
        np.bincount(np.ravel(tokens), minlength=dataset.num_classes)
        for tokens in (dataset.train_targets, dataset.test_targets)
    )
    return float(-test @ np.log((train + 1) / (train + 1).sum()) / test.sum())


def result(name: str, delay: Delay, prediction: float, kind: str, runs: record.Arrays, place: int) -> Result:
    """Return the losses of all seeds with one of the learning rates."""
    return {
        "optimiser": name,
        "delay": str(delay),
        "prediction": prediction,
        "rate": kind,
        "learning_rate": float(runs["rates"][place]),
        "loss": runs["losses"][place, :, 1],
        "training_loss": runs["training_losses"][place],
    }


def at_prediction(runs: record.Arrays, index: int) -> record.Arrays:
    """Select one strength of prediction from the arrays of `trained`."""
    return {key: value if key == "rates" else value[:, index] for key, value in runs.items()}


def chosen(runs: record.Arrays) -> int:
    """Return the place of the learning rate with the lowest mean loss on the held-out windows for this choice."""
    return int(np.argmin(runs["losses"][:, :, 0].mean(axis=1)))


def searched(config: Config, train: Callable[..., record.Arrays], start: float) -> record.Arrays:
    """Train without delay at several learning rates, until the best one is neither the smallest nor the largest."""
    for _ in range(10):
        runs = at_prediction(train(start * 2.0 ** np.arange(-1, config.num_rates - 1), 0, (0.0,)), 0)
        start = runs["rates"][chosen(runs)]
        if 0 < chosen(runs) < config.num_rates - 1 or dry_run.recorder() is not None:
            break
    return runs


def trained(
    train_seeds: Callable[..., record.Arrays],
    rates: np.ndarray,
    delay: Delay,
    predictions: tuple[float, ...] = PREDICTIONS,
) -> record.Arrays:
    """Train all seeds with r learning rates and q strengths of prediction.

    Returns:
        `rates` [r]; `losses` [r, q, S, 2] of x at the end, on both halves of the held-out windows; `training_losses`
        [r, q, S] at the views, the mean over the last tenth of the steps.
    """
    rows = [record.stack([train_seeds(delay, rate, prediction) for prediction in predictions]) for rate in rates]
    return {"rates": np.asarray(rates, np.float64), **record.stack(rows)}


def train_seed(
    config: Config,
    problem: base.Problem,
    held_out: list[base.Shards],
    program: Tunable,
    point: dict[str, float],
    number: int,
) -> record.Arrays:
    """Return the losses of one run on both halves of the held-out windows, float[2], and its last training losses."""
    key = run.seed_key(jax.random.key(config.seed), number)
    trained_run = program.run(
        point,
        problem.init(key),
        problem.data,
        num_steps=config.num_steps,
        key=key,
        init_key=key,
        metrics=METRICS,
        **jobs.run_options(),
    )
    losses = [float(language_training.mean_loss(problem.objective, half, trained_run.params)) for half in held_out]
    last_losses = trained_run.history["losses"][1][-max(config.num_steps // 10, 1) :]
    worst = np.log(config.num_subwords)  # of a model that has learnt nothing
    return {"losses": np.fmin(losses, worst), "training_losses": np.fmin(last_losses.mean(), worst)}


def build(
    config: Config, problem: base.Problem, name: str, delay: Delay, *, rate: Any, prediction: Any
) -> base.Algorithm:
    """Build the pipeline with an optimiser, its highest learning rate, and a strength of prediction."""
    rising = WARM_UP * config.num_steps
    num_steps = config.num_steps

    def schedule(count: Array) -> Array:
        left = (num_steps - count) / (num_steps - rising)
        return rate * jnp.minimum((count + 1) / rising, left).astype(jnp.float32)

    stages = {"num_stages": 2 * config.num_layers, "leaf_stages": partial(stage, num_layers=config.num_layers)}
    return pipeline_sgd.build(
        problem.oracle,
        num_workers=1,
        optimizer=OPTIMIZERS[name].make(schedule, config.weight_decay),
        prediction=prediction,
        **(stages if delay == STAGES else {"leaf_delays": delay}),
    )


def stage(path: str, *, num_layers: int) -> int:
    """Return the stage of a leaf of the language model: two for each layer, and the embedding in the first."""
    layer = re.search(r"_(\d+)/", path)
    if layer is None:
        return 0 if path.startswith("embedding") else 2 * num_layers - 1
    return 2 * int(layer[1]) + path.startswith("dense")


def of(results: Results, name: str, delay: Delay, prediction: float = 0.0, rate: str = FROM_FRESH) -> np.ndarray:
    """Return what the loss is above that without delay: [S]."""
    fresh = results.only(optimiser=name, delay="0")["loss"]
    return results.only(optimiser=name, delay=str(delay), prediction=prediction, rate=rate)["loss"] - fresh


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge whether prediction helps, and which optimiser loses least, with the learning rates from τ = 0."""
    for name in config.optimizers:
        for delay in config.delays:
            lost, predicted = (of(results, name, delay, prediction) for prediction in PREDICTIONS)
            fresh, late, better = PUBLISHED.get((name, delay), (None, 0.0, 0.0))
            published = None if fresh is None else (late - better) / (late - fresh)
            text = f"{name}, {in_words(delay)}: part of what delay costs that prediction recovers"
            yield _claim_positive(text, ratios.signed(lost - predicted, lost), published, id="prediction")

    first, *others = config.optimizers
    for other in others:
        for delay in config.delays:
            published = None
            if (other, delay) in PUBLISHED and (first, delay) in PUBLISHED:
                fresh, late, _ = np.subtract(PUBLISHED[other, delay], PUBLISHED[first, delay])
                published = late - fresh
            text = f"{in_words(delay)}: what {other} loses minus what {first} loses"
            excess = of(results, other, delay) - of(results, first, delay)
            yield _claim_positive(text, excess, published, id=f"cost_to_{other.lower()}")


def _claim_positive(text: str, judged: Estimates, published: float | None, *, id: str) -> Claim:
    """Judge whether a number is positive; the claim is a published one if its value is."""
    if published is None:
        return claim(text, judged, above(0), id=id)
    return claim(f"{text} (published: {published:.2f})", judged, above(0), source=PAPER, id=id)


def in_words(delay: Delay) -> str:
    """Return the name of a delay."""
    return delay if isinstance(delay, str) else f"τ = {delay}"


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show the losses of each optimiser and delay."""
    columns = {  # heading: (learning rate, prediction)
        "loss": (FROM_FRESH, 0.0),
        "predicted": (FROM_FRESH, 1.0),
        "loss, own rate": (OWN, 0.0),
        "predicted, own rate": (OWN, 1.0),
    }
    lines = []
    for name in config.optimizers:
        fresh = results.only(optimiser=name, delay="0")
        lines.append(
            {
                "": f"{name}, no delay",
                **dict.fromkeys(columns),
                "loss": fresh["loss"],
                "own rate": fresh["learning_rate"],
            }
        )
        for delay in config.delays:
            select = partial(results.only, optimiser=name, delay=str(delay))
            losses = {title: select(rate=rate, prediction=ahead)["loss"] for title, (rate, ahead) in columns.items()}
            own_rate = select(rate=OWN, prediction=0.0)["learning_rate"]
            lines.append({"": f"{name}, {in_words(delay)}", **losses, "own rate": own_rate})
    caption = "held-out loss after the last step, nats per token; own rate: the best learning rate without prediction"
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw what each optimiser loses by delay, with the published points."""
    figure, axes = figures.panels(1, len(config.optimizers), height=2.9, sharey=True)
    for axis, name in zip(axes.flat, config.optimizers, strict=True):
        draw(axis, results, config, name)
    axes[0, 0].set_ylabel("cost of the delay (nats per token)")
    figures.legend(figure, axes, columns=5)
    return figure


def draw(axis: Axes, results: Results, config: Config, name: str) -> None:
    """Draw one optimiser; the delays of stages have a place of their own to the right of the others."""
    uniform_delays = [delay for delay in config.delays if isinstance(delay, int)]
    positions: dict[Delay, float] = {delay: float(delay) for delay in (0, *uniform_delays)}
    positions[STAGES] = 1.3 * max(uniform_delays, default=1)
    for rate, linestyle in ((FROM_FRESH, "-"), (OWN, ":")):
        for prediction, color, label in zip(PREDICTIONS, figures.COLORS, ("late", "late, predicted"), strict=False):
            costs = [of(results, name, delay, prediction, rate) for delay in uniform_delays]
            lost = np.column_stack([np.zeros(config.num_seeds), *costs])
            if rate == OWN:
                label += ", own learning rate"
            figures.draw(
                axis, np.array([0, *uniform_delays]), bands.of_mean(lost), color=color, label=label, linestyle=linestyle
            )
            if STAGES in config.delays:
                marker = "o" if rate == FROM_FRESH else "."
                axis.plot(positions[STAGES], of(results, name, STAGES, prediction, rate).mean(), marker, color=color)

    without_delay = results.only(optimiser=name, delay="0")
    frequencies = without_delay["frequencies"] - without_delay["loss"].mean()
    axis.axhline(frequencies, color="black", linestyle="--", linewidth=0.7, label="only token frequencies learnt")
    for (optimizer, delay), (fresh, *losses) in PUBLISHED.items():
        if optimizer == name and delay in config.delays:
            for loss, color in zip(losses, figures.COLORS, strict=False):
                label = "published" if color == figures.COLORS[0] else ""
                axis.plot(positions[delay], loss - fresh, "D", color=color, markerfacecolor="none", label=label)
    axis.set(
        title=name, xlabel="steps of delay", xticks=list(positions.values()), xticklabels=list(map(str, positions))
    )


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
