"""Does error feedback help asynchronous sparsified SGD?

n processes write the top k of their updates to a shared memory. In each coordinate a read may miss up to τ of the last
writes. What a write leaves out is written later, with error feedback, or else lost. Both send the same number of bits.
The control is synchronous SGD with n workers, which applies equally many gradients of the same size, α/n each.

Softmax regression on the digits, which is strongly convex, gives a map over k and τ of the final f - f*. A
convolutional network gives test accuracies at a few points. Both are measured at the shared parameters, without what
processes hold back. Seeds are paired: the same start, mini-batches and reads.

Each setting has its own step size, since lost entries make steps shorter. It is found by doubling and halving on
separate seeds: by f for the regression, on a validation split for the network. It falls to a tenth at each of `drops`.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from elastic_jax import bands, base, compressors, data, figures, metrics, reads, run
from elastic_jax._io import files
from elastic_jax._reports.console import report
from elastic_jax.algorithms import shared_memory_sgd, synchronous_sgd
from elastic_jax.problems import logistic
from experiments.parts import (
    arrangements,
    baselines,
    curves,
    images,
    jobs,
    panels,
    ratios,
    recipe,
    record,
    runs,
    swarm_training,
    sweeps,
    tables,
)
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import PAPER, POINT, Claim, between, claim, claim_each, listed, pick

QUESTION = question_of(__doc__)
ANSWER = "Yes: a CNN gains 10 points of accuracy at top 1 %, and 3 at top 10 %, but only half a point at top 30 %."
CAPTION = (
    "That data set is the CNN's; the regression is on the digits. Only the top k entries of an update are written, and "
    "a read may miss the last τ writes."
)
CNN = "CNN"
CONVEX = "softmax regression"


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
    num_validation: int = record.added_field(0)
    """Training images that are held out to judge step sizes; with 0 the training loss judges them."""
    num_convex_seeds: int = record.added_field(0)
    """Seeds of the regression; 0 leaves it out."""
    convex_fractions: tuple[float, ...] = (0.3, 0.1, 0.03, 0.01)
    """k/d < 1 for the regression."""
    convex_delays: tuple[int, ...] = (1, 4, 16, 64)
    """τ for the regression."""
    norm: str = "group"
    momentum: float = 0.0
    """Momentum of a process's SGD on the network; the regression has none."""
    published_accuracy: float | None = None

    @property
    def sparse(self) -> tuple[float, ...]:
        """Return the fractions below 1."""
        return tuple(fraction for fraction in self.fractions if fraction < 1)


SIZES: Mapping[str, Config] = {
    "smoke": Config(dataset="digits", channels=(4, 4), num_gradients=240, fractions=(0.02,), delays=(8,)),
    "small": Config(
        reduction=2,
        channels=(8, 16),
        num_gradients=3200,
        batch_size=32,
        fractions=(0.3, 0.1, 0.01),
        delays=(16,),
        drops=(0.5, 0.75),
        num_points=2,
        num_seeds=30,
        seed=100,
        num_validation=5000,
        num_convex_seeds=32,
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
        num_validation=5000,
        num_convex_seeds=32,
        **recipe.CIFAR,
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

    @property
    def labels(self) -> dict[str, Any]:
        """Return its labels among the results."""
        delay = "synchronous" if self.delay is None else self.delay
        return {"fraction": self.fraction, "delay": delay, "memory": self.has_memory}


def measure(config: Config, run_dir: Path) -> Results:
    """Train all settings, each at its best step size.

    `loss` is the training loss of the last quarter; `B` the root of the mean of ‖x_t - v_t‖² / α² until α falls, where
    x_t includes what is held back and α is that of a single step.
    """
    problem = build_problem(config)
    searches = cache(partial(search, config, run_dir))

    def measure_network(setting: Setting) -> Result:
        piece = record.kept(run_dir, setting.name, lambda: train(config, problem, setting, searches(setting)))
        best = sweeps.best(searches(setting))
        report(f"{setting.name}: loss {piece['losses'].mean():.3f} at α = {best:g}")
        if setting == settings(config)[0]:
            baselines.warn_if_behind(setting.name, 100 * piece["accuracies"], config.published_accuracy)
        return {
            **setting.labels,
            "problem": CNN,
            "step_size": best,
            "bits": int(piece["num_bits"]),
            "loss": piece["losses"],
            "test_loss": piece["test_losses"],
            "test_accuracy": piece["accuracies"],
            "B": np.sqrt(piece["constant_sq"]),
            "losses": piece["loss_curves"],
            "accuracies": piece["accuracy_curves"],
        }

    def measure_regression(setting: Setting) -> Result:
        piece = record.kept(run_dir, f"convex_{setting.name}", partial(regression, config, setting))
        return {**setting.labels, "problem": CONVEX, **piece, "step_size": float(piece["step_size"])}

    convex = settings(replace(config, fractions=config.convex_fractions, delays=config.convex_delays))
    rows = jobs.join(
        lambda: jobs.each(measure_network, settings(config)),
        lambda: jobs.each(measure_regression, convex if config.num_convex_seeds else ()),
    )
    tried = [
        {**setting.labels, "problem": CNN, "step_size": size, "loss": loss}
        for setting in settings(config)
        for size, loss in searches(setting).items()
    ]
    files.write_shared(run_dir / "searches.csv", Results(tried).save)
    return Results(rows)


def regression(config: Config, setting: Setting) -> record.Arrays:
    """Return the best step size of the convex problem, and for each seed B and the final f - f*, as `loss`."""
    digits = data.load("digits")
    n = config.num_workers
    batch_size = min(config.batch_size, len(digits.train_inputs) // n)
    problem = logistic.build(num_workers=n, dataset=digits, batch_size=batch_size)
    run_seeds = runner(replace(config, momentum=0.0), problem, setting)

    def gaps(result: run.Result) -> np.ndarray:
        values = jax.vmap(problem.objective, (0, None))(result.state.params, problem.data)
        return np.asarray(values, np.float64) - np.asarray(problem.constants.optimal_value)

    best = sweeps.best(sweeps.search(lambda size: gaps(run_seeds(size, config.seed + 1, 4)).mean(), 0.1))
    result = run_seeds(best, config.seed + 2, config.num_convex_seeds)
    return {"step_size": np.asarray(best), "loss": gaps(result), "B": np.sqrt(distance_sq(config, result)) / best}


def build_problem(config: Config, num_validation: int = 0) -> base.Problem:
    """Build the network, whose parameters are one vector, on i.i.d. shards."""
    loaded = images.Images(config.dataset, config.reduction, (), config.num_examples, config.num_test)
    network = images.network(
        **recipe.problem_arguments(config),
        channels=config.channels,
        num_workers=config.num_workers,
        dataset=loaded.load(num_validation),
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


def build(setting: Setting, problem: base.Problem, config: Config) -> base.Algorithm:
    """Build the algorithm with an initial step size of 1, because α is among the data."""
    num_rounds = config.num_gradients // config.num_workers
    falling = optax.piecewise_constant_schedule(1.0, {round(share * num_rounds): 0.1 for share in config.drops})
    arguments: dict[str, Any] = {
        "num_workers": problem.num_workers,
        "optimizer": optax.sgd(falling, config.momentum or None),
        "error_feedback": setting.has_memory,
    }
    if setting.fraction < 1:
        arguments["compressor"] = compressors.top_k(setting.fraction)
    if setting.delay is None:
        return synchronous_sgd.build(problem.oracle, **arguments)
    return shared_memory_sgd.build(problem.oracle, **arguments, reads=reads.ages(setting.delay))


def runner(config: Config, problem: base.Problem, setting: Setting) -> runs.Runs:
    """Return the runs of a setting, by the step size of a single gradient."""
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

    run_seeds = runs.at_step_sizes(algorithm, problem, config, num_steps=num_steps, metrics=measured)
    return lambda step_size, key, num_seeds: run_seeds(step_size * num_active, key, num_seeds)


def distance_sq(config: Config, result: run.Result) -> np.ndarray:
    """Return the mean of ‖x_t - v_t‖² until α falls: [S]."""
    values = result.history["distances_sq"][1]
    return np.asarray(values[:, : round(min(config.drops, default=1.0) * values.shape[1])].mean((1, 2), np.float64))


def search(config: Config, run_dir: Path, setting: Setting) -> dict[float, float]:
    """Return {step size: cost}; the search starts at the best step size of the setting with the delay before."""
    if finished := record.read_undivided(run_dir, setting.name):
        return dict(zip(finished["step_sizes"], finished["costs"], strict=True))
    every = settings(config)
    near = [other for other in every[: every.index(setting)] if other._replace(delay=setting.delay) == setting]
    start = sweeps.best(search(config, run_dir, near[-1])) if near else config.step_size
    tuning = cache(partial(build_problem, config, config.num_validation))
    searched = cache(lambda: runner(config, tuning(), setting))

    def cost(step_size: float) -> float:
        ends = searched()(step_size, config.seed + 1, config.num_search_seeds)
        if config.num_validation:
            return 1 - float(runs.evaluated(tuning(), ends.state.params)["test_accuracy"].mean())
        return float(curves.last_quarter(ends.history["losses"][1]).mean())

    return sweeps.kept_search(run_dir, f"{setting.name}_search", cost, start)


def train(config: Config, problem: base.Problem, setting: Setting, tried: Mapping[float, float]) -> record.Arrays:
    """Train all seeds with the best step size of a search."""
    best = sweeps.best(tried)
    result = runner(config, problem, setting)(best, config.seed + 2, config.num_seeds)
    losses = result.history["losses"][1]
    # from the second on: the first is the starting point, and the end is in the state
    seen = np.concatenate([result.history["memory"][1][:, 1 : config.num_points], result.state.params[:, None]], axis=1)
    scores = record.stack([runs.evaluated(problem, vectors) for vectors in seen])
    accuracies = scores["test_accuracy"]
    return {
        "step_sizes": np.array(list(tried)),
        "costs": np.array(list(tried.values())),
        "losses": curves.last_quarter(losses),
        "test_losses": scores["test_loss"][:, -1],
        "accuracies": accuracies[:, -1],
        "constant_sq": distance_sq(config, result) / best**2,
        "num_bits": np.asarray(result.history["bits"][1][0, -1], np.float64),
        "loss_curves": np.stack([swarm_training.over_blocks(seed, config.num_points) for seed in losses]),
        "accuracy_curves": accuracies,
    }


def advantage(results: Results, name: str = "loss") -> np.ndarray:
    """Return the gain from error feedback in each pair of settings: [S, m]; for losses the log of their ratio.

    Final losses differ by factors, so the one seed with the highest loss would dominate a mean of differences.
    """
    without, with_memory = (results.where(memory=has_memory)[name] for has_memory in (False, True))
    return np.log(without / with_memory) if name == "loss" else with_memory - without


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that error feedback gains at most a point somewhere with asynchrony, and where it does help."""
    sparse_rows = results.where(problem=CNN, fraction=config.sparse)
    late = sparse_rows.where(delay=config.delays)
    gains = bands.of_mean(100 * advantage(late, "test_accuracy"), bands.simultaneous(len(late) // 2))
    least = int(gains.high.argmin())
    text = f"CNN: smallest advantage of error feedback in points of accuracy, at {names(late)[least]}"
    yield claim(text, pick(gains, least), between(None, POINT).simultaneous, source=PAPER, id="smallest_gain")
    sparse_rows = sparse_rows.where(fraction=min(config.sparse))
    text = "CNN, {}: advantage of error feedback in points of accuracy"
    yield from claim_each(
        text,
        100 * advantage(sparse_rows, "test_accuracy"),
        between(POINT, None),
        names(sparse_rows),
        id="gain_at_high_compression",
    )
    if convex := results.where(problem=CONVEX):
        factors = ratios.geometric(advantage(convex), bands.simultaneous(len(convex) // 2))
        text = "regression: f − f* without / with error feedback, least at {}"
        yield claim(text, factors, between(1, None), names(convex), id="regression")
    control = results.rows[0]
    name = f"CNN, {names(results)[0]}, without error feedback"
    yield baselines.claim_learnt(name, 100 * control["test_accuracy"], config.published_accuracy)


def names(results: Results) -> list[str]:
    """Return the name of each pair of settings."""
    labels = []
    for fraction, delay in results.by("fraction", "delay"):
        sent = "everything" if fraction == 1 else f"top {100 * fraction:g} %"
        labels.append(f"{sent}, {delay}" if isinstance(delay, str) else f"{sent}, τ = {delay}")
    return labels


def table(results: Results, _: Config) -> list[tables.Titled]:
    """Show a table for each problem, with a line for each pair of settings."""
    problem_tables = []
    for problem, rows in results.groups("problem"):
        lines = []
        for name, pair in zip(names(rows), rows.by("fraction", "delay").values(), strict=True):
            line: dict[str, Any] = {"": name}
            for row in pair:
                which = "with" if row["memory"] else "without"
                line |= {f"α {which}": row["step_size"], f"B {which}": np.sqrt((row["B"] ** 2).mean())}
                line[which] = 100 * row["test_accuracy"] if problem == CNN else ratios.geometric(np.log(row["loss"]))
            lines.append(line)
        caption = f"{'test accuracy (%)' if problem == CNN else 'final f − f*'} without and with error feedback"
        problem_tables.append(tables.titled(lines, f"{problem}, {len(rows['B'])} seeds", caption))
    return problem_tables


def plot(results: Results, config: Config) -> Figure:
    """Draw a map over k and τ of the gain on the regression, and beside it the gain of the network."""
    convex = results.where(problem=CONVEX)
    network = results.where(problem=CNN, fraction=config.sparse)
    figure, (axes,) = figures.panels(1, 1 + bool(convex), height=max(2.8, 0.8 + 0.17 * len(names(network))))
    if convex:
        draw_map(axes[0], convex.where(memory=True), np.exp(advantage(convex).mean(axis=0)))
    text = "test accuracy gained by\nerror feedback (points)"
    panels.differences(
        axes[-1], 100 * advantage(network, "test_accuracy"), names(network), text, color=figures.COLORS[0]
    )
    axes[-1].set_title("CNN")
    figures.legend(figure, axes[-1], columns=1)
    return figure


def draw_map(axis: Axes, own: Results, values: np.ndarray) -> None:
    """Draw a cell with its value for each k and τ."""
    rows = own.by("fraction")
    columns = own.by("delay")
    cells = values.reshape(len(rows), len(columns))
    image = axis.imshow(cells, cmap="Blues", norm="log", aspect="auto")
    axis.figure.colorbar(image, ax=axis, label="factor by which error feedback\nlowers f − f*")
    for (row, column), value in np.ndenumerate(cells):
        text, color = (
            f"{value:.3g}" if value < 100 else f"{value:.0f}",
            "white" if np.greater(image.norm(value), 0.6) else "black",
        )
        axis.text(column, row, text, ha="center", va="center", color=color, size="small")
    axis.set_xticks(range(len(columns)), [str(delay)[:4] for delay in columns])
    axis.set_yticks(range(len(rows)), [f"{100 * fraction:g}" for fraction in rows])
    axis.set(title="regression on digits", xlabel="delay τ (writes)", ylabel="top k (%)")
    axis.grid(visible=False)


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
