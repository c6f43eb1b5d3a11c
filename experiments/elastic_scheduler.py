"""How much time does the elastic scheduler save?

A residual network is trained by SGD. Each worker continues as soon as the layers it has received carry a share β of the
norms of its own gradient, Σ_received a_l >= β Σ a_l, as in the authors' code. Late layers are left out of one gradient
(norm-bounded) or replaced by the worker's own (variance-bounded). β = 1 waits for everything, which is synchronous SGD,
the control. All runs use the step size that is best for the control, found by doubling and halving on a separate seed;
the results are over five others.

The number of layers that each worker awaits in each step feeds the time model of `layered_time`. A layer's forward pass
takes time in proportion to its share of operations, its backward pass twice that, and its message time in proportion to
its share of parameters. The unit is the compute time of an iteration, and ρ is the time in which the link sends all
layers, in that unit. So the network is real, but link and machine are reduced to a ratio: message latency and
unsynchronised machines are not modelled.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from elastic_jax import bands, barriers, base, dry_run, figures, metrics
from elastic_jax._reports.console import page
from elastic_jax.algorithms import elastic_scheduling_sgd
from elastic_jax.problems import flax_modules, resnet
from experiments.parts import arrangements, curves, layered_time, layers, record, runs, sweeps, tables
from experiments.parts.experiment import Result, Results, experiment
from experiments.parts.images import Images
from experiments.parts.images import reduced as reduced
from experiments.parts.judging import Claim, at_most, below, claim, claim_each
from experiments.parts.layered_time import Layers

QUESTION = (__doc__ or "").splitlines()[0]
ANSWER = "Up to 28 % compared with waiting for everything, and 15 % compared with a good sending order."

KINDS = ("norm-bounded", "variance-bounded")
PLAIN, CROSSED = "plain", "cross-barrier, needed first"
OTHERS: Mapping[str, Callable[[Layers], float]] = {
    PLAIN: layered_time.plain,
    "cross-barrier, in the order computed": partial(layered_time.cross_barrier, needed_first=False),
    CROSSED: layered_time.cross_barrier,
}
"""Schedules that wait for all layers; their training is that of the control."""


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    dataset: str = "cifar10"
    """Name of a data set in `data`; "digits" does not need a download."""
    depth: int = 20
    width: int = 8
    """Channels of the first stage; 16 in the source."""
    reduction: int = 2
    """Images are means over squares of so many pixels a side; 1 leaves them as they are. Four times as quick."""
    num_workers: int = 2
    num_steps: int = 250
    batch_size: int = 16
    shares: tuple[float, ...] = (0.0, 0.25, 0.5, 1.0)
    """The thresholds β of the scheduler."""
    ratios: tuple[float, ...] = (0.5, 1.0, 2.0)
    """ρ: time on the link / compute time, for one iteration."""
    step_size: float = 0.1
    """Initial α of the search."""
    num_seeds: int = 5
    num_points: int = 25
    """Points of a curve."""
    seed: int = 0
    num_examples: int | None = None
    """Number of training examples to use, from the first on; None uses all."""
    num_test: int | None = None
    """Number of test examples to use, from the first on; None uses all."""
    is_bfloat16: bool = False
    """Layers compute in bfloat16 while they train."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        dataset="digits",
        depth=8,
        width=4,
        reduction=1,
        num_steps=24,
        shares=(0.5, 1.0),
        ratios=(1.0,),
        num_points=4,
    ),
    "small": Config(dataset="mnist", depth=8, num_steps=1280, num_examples=2048, num_test=2000, num_points=40),
    "paper": Config(
        width=16,
        reduction=1,
        num_workers=8,
        num_steps=20_000,
        batch_size=32,
        shares=(0.0, 0.1, 0.25, 0.5, 0.75, 0.9, 1.0),
        num_seeds=10,
        num_points=100,
        is_bfloat16=True,
    ),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Train with all schedulers; `time_ρ` is the time of an iteration at ρ, in units of its compute time.

    The last results are `OTHERS`, whose times follow from the layers alone.
    """
    costs, problem = build(config)
    control = runner(config, problem, KINDS[0], 1.0)

    def cost(step_size: float) -> float:
        return float(curves.last_quarter(control(step_size, config.seed + 1, 1).history["losses"][1]).mean())

    step_size = sweeps.best(sweeps.kept_search(run_dir, "search", cost, config.step_size))
    page().print(f"control: α = {step_size:g}, {len(costs.order)} layers")
    trained = []
    for kind, share in settings(config):
        name = f"{kind.partition('-')[0]}_{share:g}"
        own = control if share == 1 else runner(config, problem, kind, share)
        trained.append(record.kept(run_dir, name, partial(train, config, problem, own, step_size)))
        page().print(f"{kind}, β = {share:g} is done")
    dry_run.end()
    sizes = zip(range(len(costs.order)), costs.elements.tolist(), costs.operations.tolist(), strict=True)
    tables.save_csv(run_dir / "layers.csv", ("layer", "elements", "operations"), sizes)
    rows = [result(config, costs, *setting, kept) for setting, kept in zip(settings(config), trained, strict=True)]
    return Results([*rows, *others(config, costs)])


def result(config: Config, costs: layers.Costs, kind: str, share: float, kept: Mapping[str, np.ndarray]) -> Result:
    """Return losses, accuracies and times of one scheduler; `loss` is that of the last quarter."""
    return {
        "kind": kind,
        "share": share,
        "loss": curves.last_quarter(kept["losses"]),
        "test_loss": kept["test_losses"],
        "test_accuracy": kept["accuracies"],
        "awaited": kept["awaited"].mean(axis=(1, 2)) / len(costs.order),
        "B": np.sqrt(kept["constant_sq"]),
        **{f"time_{rho:g}": iteration_times(kept["awaited"], seconds(costs, rho)) for rho in config.ratios},
        "losses": kept["losses"],
    }


def others(config: Config, costs: layers.Costs) -> list[Result]:
    """Return the times of `OTHERS`."""
    return [
        {"kind": kind, "share": 1.0, **{f"time_{rho:g}": time(seconds(costs, rho)) for rho in config.ratios}}
        for kind, time in OTHERS.items()
    ]


def settings(config: Config) -> list[tuple[str, float]]:
    """Return (kind, β); at β = 1 nothing is late and both kinds are the same, so only one is run."""
    return [(kind, share) for kind in KINDS for share in config.shares if share < 1 or kind == KINDS[0]]


def build(config: Config) -> tuple[layers.Costs, base.Problem]:
    """Return the costs of the layers, and the problem with its layers in the order of the forward pass."""
    dataset = Images(config.dataset, config.reduction, (), config.num_examples, config.num_test).load()
    problem = resnet.build(
        num_workers=config.num_workers,
        dataset=dataset,
        batch_size=config.batch_size,
        depth=config.depth,
        width=config.width,
        is_bfloat16=config.is_bfloat16,
        strategy="map",  # compiles the network once, not once for each worker
    )
    module = resnet.ResNet(config.depth, dataset.num_classes, "group", config.width)
    image = jax.ShapeDtypeStruct((1, *dataset.train_inputs.shape[1:]), jnp.float32)
    params = jax.eval_shape(problem.init, jax.random.key(0))
    costs = layers.measure(lambda params, image: flax_modules.apply(module, {"params": params}, image), params, image)
    return costs, arrangements.in_order(problem, costs.order)


def seconds(costs: layers.Costs, ratio: float) -> Layers:
    """Return the input of the time model: forward, backward and link, in units of an iteration's compute time."""
    computing, sending = costs.operations / costs.operations.sum(), costs.elements / costs.elements.sum()
    return Layers(forward=computing / 3, backward=computing * 2 / 3, link=ratio * sending)


def iteration_times(awaited: np.ndarray, model: Layers) -> np.ndarray:
    """Return the mean time of an iteration over workers and steps: int[S, T, n] -> [S]."""
    return np.array(
        [np.mean([layered_time.elastic(model, worker).mean() for worker in seed.T], dtype=float) for seed in awaited]
    )


def runner(config: Config, problem: base.Problem, kind: str, share: float) -> runs.Runs:
    """Return the runs of one kind of scheduler at one β."""
    algorithm = elastic_scheduling_sgd.build(
        sweeps.sweepable(problem).oracle,
        num_workers=problem.num_workers,
        step_size=1.0,  # α is among the data
        barrier=barriers.own_norm_sum(share),
        substitute=kind == KINDS[1],
    )
    measured = {
        "losses": metrics.loss(1),
        # the number of layers without which each worker continued after this step
        "num_late": metrics.metric(lambda moment: moment.new_state.num_late, 1),
        "distances_sq": metrics.consistency_distance_sq(1),
    }

    return runs.at_step_sizes(algorithm, problem, config, num_steps=config.num_steps, metrics=measured)


def train(config: Config, problem: base.Problem, own: runs.Runs, step_size: float) -> dict[str, np.ndarray]:
    """Train all seeds of one setting; `awaited` is the number of layers that each worker waited for, int[S, T, n]."""
    result = own(step_size, config.seed + 2, config.num_seeds)
    tests = [
        problem.evaluate(jax.tree.map(lambda leaf, s=seed: leaf[s], result.params)) for seed in range(config.num_seeds)
    ]
    history = {name: values for name, (_, values) in result.history.items()}
    return {
        "losses": curves.in_stretches(history["losses"], config.num_points),
        "test_losses": np.array([float(test["test_loss"]) for test in tests]),
        "accuracies": np.array([float(test["test_accuracy"]) for test in tests]),
        "awaited": len(jax.tree.leaves(result.params)) - history["num_late"],
        "constant_sq": history["distances_sq"].astype(np.float64).mean(axis=(1, 2)) / step_size**2,
    }


def of_kind(results: Results, kind: str) -> Results:
    """Select one kind of scheduler with the control, by β."""
    rows = [row for row in results.where(kind=KINDS) if row["kind"] == kind or row["share"] == 1]
    return Results(sorted(rows, key=itemgetter("share")))


def claims(results: Results, config: Config) -> list[Claim]:
    """Judge that a smaller β takes less time, with the loss of the control: our reading of the paper's abstract."""
    level = bands.simultaneous(len(results.where(kind=KINDS)) - 1)
    judged = []
    for kind in KINDS:
        own = of_kind(results, kind)
        rises = np.diff([own[f"time_{rho:g}"].mean(axis=0) for rho in config.ratios], axis=1)
        least = float(rises.min())
        title = f"{kind}: time of an iteration, smallest rise from one β to the next"
        judged.append(Claim(title, ">= 0", least, least, float(rises.max()), least >= -1e-9))
        change = bands.of_mean(own["loss"][:, :-1] - own["loss"][:, -1:], level)
        text = f"{kind}, β = {{:g}}: training loss minus that of the control"
        judged += claim_each(text, change, at_most(0, "low"), own["share"][:-1])
    for rho in config.ratios:
        time, best = f"time_{rho:g}", min(of_kind(results, KINDS[0]), key=lambda row: abs(row["share"] - 0.5))
        others = min(results.only(kind=kind)[time] for kind in (PLAIN, CROSSED))
        text = f"ρ = {rho:g}: time of an iteration at β = {best['share']:g} / the better of plain and cross-barrier"
        judged.append(claim(text, best[time] / others, below(1)))
    return judged


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each scheduler."""
    control = results.only(kind=KINDS[0], share=1.0)
    lines = []
    for row in [*results.where(kind=tuple(OTHERS)), *results.where(kind=KINDS)]:
        if row is not control:
            trained = control if row["kind"] in OTHERS else row
            line = {"": row["kind"], "β": row["share"], "layers awaited (%)": 100 * trained["awaited"].mean()}
            line |= {f"time, ρ = {rho:g}": np.mean(row[f"time_{rho:g}"]) for rho in config.ratios}
            line |= {
                "training loss": trained["loss"],
                "test accuracy (%)": bands.of_accuracy(100 * trained["test_accuracy"]),
            }
            lines.append({**line, "B": np.sqrt((trained["B"] ** 2).mean())})
    caption = "time of an iteration in units of its compute time; ρ: time on the link in the same unit; 95 % bands"
    return [tables.titled(lines, title=f"{config.num_seeds} seeds", caption=caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw time, loss and accuracy against β, and loss against time."""
    figure, axes = figures.panels(2, 2, height=5.6)
    draw_times(axes[0, 0], results, config)
    draw_race(axes[0, 1], results, config)
    for kind, color, marker in zip(KINDS, figures.COLORS, figures.MARKERS, strict=False):
        own = of_kind(results, kind)
        figures.draw(axes[1, 0], own["share"], bands.of_mean(own["loss"]), color=color, marker=marker, label=kind)
        figures.draw(
            axes[1, 1], own["share"], bands.of_accuracy(100 * own["test_accuracy"]), color=color, marker=marker
        )
    axes[1, 0].set(title="training loss, last quarter", xlabel="β")
    axes[1, 1].set(title="test accuracy (%)", xlabel="β")
    figures.legend(figure, axes, columns=4)
    return figure


def draw_times(axis: Axes, results: Results, config: Config) -> None:
    """Draw the time of an iteration against β, with plain and cross-barrier."""
    own, styles = of_kind(results, KINDS[0]), {PLAIN: "--", CROSSED: ":"}
    for color, rho in zip(figures.COLORS[2:], config.ratios, strict=False):
        band = bands.of_mean(own[f"time_{rho:g}"])
        figures.draw(axis, own["share"], band, color=color, marker="o", label=f"ρ = {rho:g}")
        for kind, style in styles.items():
            axis.axhline(results.only(kind=kind)[f"time_{rho:g}"], color=color, linestyle=style, linewidth=0.8)
    for kind, style in styles.items():
        axis.plot([], [], color="black", linestyle=style, linewidth=0.8, label=kind)
    axis.set(title="time / compute time of a step", xlabel="β", ylim=(0.9, None))


def draw_race(axis: Axes, results: Results, config: Config) -> None:
    """Draw loss against time for the ρ closest to 1, without the steep first tenth."""
    rho = min(config.ratios, key=lambda ratio: abs(np.log(ratio)))
    control, num_points = results.only(kind=KINDS[0], share=1.0), config.num_points
    steps = (np.arange(num_points) + 0.5) * (config.num_steps // num_points)
    later = slice(max(1, num_points // 10), None)
    racing = [(control, results.only(kind=kind), "black", style) for kind, style in ((PLAIN, "--"), (CROSSED, ":"))]
    for share, color in ((0.25, figures.COLORS[0]), (0.5, figures.COLORS[5])):
        racing += [(row, row, color, "-") for row in results.where(kind=KINDS[0], share=share)]
    for row, timed, color, style in racing:
        label = "" if row is control else f"{row['kind']}, β = {row['share']:g}"
        times = steps[later] * np.mean(timed[f"time_{rho:g}"])
        band = bands.of_mean(row["losses"][:, later])
        axis.plot(times, band.middle, style, color=color, label=label or None)
        axis.fill_between(times, band.low, band.high, color=color, alpha=0.08, linewidth=0)
    axis.set(title=f"loss, ρ = {rho:g}, after the first tenth", xlabel="time / compute time of a step")


main = experiment(QUESTION, measure, table=table, claims=claims, plot=plot)
