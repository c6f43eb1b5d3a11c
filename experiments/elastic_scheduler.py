"""How much time does the elastic scheduler save?

A residual network is trained by SGD. Each worker continues as soon as the layers it has received carry a share β of the
norms of its own gradient, Σ_received a_l >= β Σ a_l, as in the authors' code. Late layers are left out of one gradient
(norm-bounded) or replaced by the worker's own (variance-bounded). β = 1 waits for everything, which is synchronous SGD,
the control. All runs use the step size that is best for the control, found by doubling and halving on a validation
split and separate seeds. Seeds are paired: the same start and the same mini-batches.

The number of layers that each worker awaits in each step feeds the time model of `layered_time`. A layer's forward pass
takes time in proportion to its share of operations, its backward pass twice that, and its message time in proportion to
its share of parameters. The unit is the compute time of an iteration, and ρ is the time in which the link sends all
layers, in that unit. So the network is real, but link and machine are reduced to a ratio: message latency and
unsynchronised machines are not modelled.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from matplotlib.figure import Figure

from elastic_jax import bands, barriers, base, dry_run, figures, metrics
from elastic_jax._reports.console import report
from elastic_jax.algorithms import elastic_scheduling_sgd
from elastic_jax.problems import flax_modules, resnet
from experiments.parts import (
    arrangements,
    baselines,
    curves,
    layered_time,
    layers,
    panels,
    recipe,
    record,
    runs,
    sweeps,
    tables,
)
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.images import Images
from experiments.parts.judging import OURS, PAPER, POINT, Claim, between, claim_each, listed
from experiments.parts.layered_time import Layers

QUESTION = question_of(__doc__)
ANSWER = (
    "Up to 31 % of the simulated time of synchronous SGD, at the same accuracy within a point; 19 % compared with a "
    "good sending order."
)
CAPTION = (
    "A worker continues once the layers that have arrived carry the share β of its gradient's norms. Late layers are "
    "left out (norm-bounded) or replaced by its own (variance-bounded). Cross-barrier waits for every layer, but only "
    "when the forward pass needs it, and sends first what is needed first."
)

KINDS = ("norm-bounded", "variance-bounded")
PLAIN = "plain"
CROSSED = "cross-barrier, needed first"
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
    step_size: float = field(default=0.1, metadata={record.FORMER_SMOKE: 0.1})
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
    is_decayed: bool = record.added_field(False)
    """The step size falls to 0 as a cosine."""
    num_search_seeds: int = record.added_field(1)
    num_validation: int = record.added_field(0)
    """Training images that are held out to judge step sizes; with 0 the training loss judges them."""
    is_tuned: bool = record.added_field(True)
    """The step size is searched; otherwise it is `step_size`."""
    norm: str = "group"
    is_augmented: bool = False
    momentum: float = 0.0
    weight_decay: float = 0.0
    published_accuracy: float | None = None


TUNED = Config(is_decayed=True, num_search_seeds=2, num_validation=5000)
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
        step_size=0.02,
        is_tuned=False,  # a search ends near the edge of stability, where rounding decides the result
    ),
    "small": replace(
        TUNED, dataset="fashion_mnist", depth=8, num_steps=1875, shares=(0.25, 0.5, 1.0), step_size=0.2, num_seeds=8
    ),
    "paper": replace(
        TUNED,
        **recipe.CIFAR,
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
    tuning = build(config, config.num_validation)[1] if config.num_validation else problem
    run_trial = runner(config, tuning, KINDS[0], 1.0) if config.num_validation else control

    def cost(step_size: float) -> float:
        trial = run_trial(step_size, config.seed + 1, config.num_search_seeds)
        if config.num_validation:
            return 1 - float(runs.evaluated(tuning, trial.params)["test_accuracy"].mean())
        return float(curves.last_quarter(trial.history["losses"][1]).mean())

    @cache
    def step_size() -> float:
        best = config.step_size
        if config.is_tuned:
            best = sweeps.best(sweeps.kept_search(run_dir, "search", cost, best))
        report(f"control: α = {best:g}, {len(costs.order)} layers")
        return best

    def measure_setting(setting: tuple[str, float]) -> record.Arrays:
        kind, share = setting
        report(f"{kind}, β = {share:g}")
        run_seeds = control if share == 1 else runner(config, problem, kind, share)
        piece = record.kept(
            run_dir, f"{kind.partition('-')[0]}_{share:g}", lambda: train(config, problem, run_seeds, step_size())
        )
        if share == 1:
            baselines.warn_if_behind("the control", 100 * piece["accuracies"], config.published_accuracy)
        return piece

    trained = baselines.each(measure_setting, settings(config), first=(KINDS[0], 1.0))
    dry_run.end()
    sizes = zip(range(len(costs.order)), costs.elements.tolist(), costs.operations.tolist(), strict=True)
    tables.save_csv(run_dir / "layers.csv", ("layer", "elements", "operations"), sizes)
    rows = [result(config, costs, *setting, arrays) for setting, arrays in zip(settings(config), trained, strict=True)]
    return Results([*rows, *others(config, costs)])


def result(config: Config, costs: layers.Costs, kind: str, share: float, kept: record.Arrays) -> Result:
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


def build(config: Config, num_validation: int = 0) -> tuple[layers.Costs, base.Problem]:
    """Return the costs of the layers, and the problem with its layers in the order of the forward pass."""
    dataset = Images(config.dataset, config.reduction, (), config.num_examples, config.num_test).load(num_validation)
    problem = resnet.build(
        num_workers=config.num_workers,
        dataset=dataset,
        width=config.width,
        **recipe.problem_arguments(config),
        strategy="map",  # compiles the network once, not once for each worker
    )
    module = resnet.ResNet(config.depth, dataset.num_classes, config.norm, config.width)
    image = jax.ShapeDtypeStruct((1, *dataset.train_inputs.shape[1:]), jnp.float32)
    params = arrangements.param_shapes(problem)
    forward = partial(flax_modules.apply, module, mutable=["batch_stats"])
    costs = layers.measure(lambda params, image: forward({"params": params}, image), params, image)
    return costs, arrangements.in_order(problem, costs.order)


def seconds(costs: layers.Costs, ratio: float) -> Layers:
    """Return the input of the time model: forward, backward and link, in units of an iteration's compute time."""
    computing = costs.operations / costs.operations.sum()
    sending = costs.elements / costs.elements.sum()
    return Layers(forward=computing / 3, backward=computing * 2 / 3, link=ratio * sending)


def iteration_times(awaited: np.ndarray, model: Layers) -> np.ndarray:
    """Return the mean time of an iteration over workers and steps: int[S, T, n] -> [S]."""
    return np.array(
        [np.mean([layered_time.elastic(model, worker).mean() for worker in seed.T], dtype=float) for seed in awaited]
    )


def runner(config: Config, problem: base.Problem, kind: str, share: float) -> runs.Runs:
    """Return the runs of one kind of scheduler at one β."""
    schedule = optax.cosine_decay_schedule(1.0, config.num_steps) if config.is_decayed else 1.0  # α is in the data
    sgd: dict[str, Any] = (
        {"optimizer": optax.sgd(schedule, config.momentum)} if config.momentum else {"step_size": schedule}
    )
    algorithm = elastic_scheduling_sgd.build(
        sweeps.sweepable(problem).oracle,
        num_workers=problem.num_workers,
        **sgd,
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


def train(config: Config, problem: base.Problem, own: runs.Runs, step_size: float) -> record.Arrays:
    """Train all seeds of one setting; `awaited` is the number of layers that each worker waited for, int[S, T, n]."""
    result = own(step_size, config.seed + 2, config.num_seeds)
    scores = runs.evaluated(problem, result.params)
    mean_sq = step_size**2 * (3 / 8 if config.is_decayed else 1)  # of α_t over the run
    history = {name: values for name, (_, values) in result.history.items()}
    return {
        "losses": curves.in_stretches(history["losses"], config.num_points),
        "test_losses": scores["test_loss"],
        "accuracies": scores["test_accuracy"],
        "awaited": len(jax.tree.leaves(result.params)) - history["num_late"],
        "constant_sq": history["distances_sq"].astype(np.float64).mean(axis=(1, 2)) / mean_sq,
    }


def elastic(results: Results) -> tuple[Results, list[str], np.ndarray]:
    """Return the schedulers with β < 1, their names, and their test accuracy minus the control's: points [S, m]."""
    schedulers = Results([row for row in results if row["share"] < 1])
    gains = 100 * (schedulers["test_accuracy"] - results.where(kind=KINDS[0], share=1.0)["test_accuracy"])
    return schedulers, [f"{row['kind']}, β = {row['share']:g}" for row in schedulers], gains


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that each scheduler is as accurate as the control, and faster at the ρ that is closest to 1."""
    schedulers, names, gains = elastic(results)
    rho = min(config.ratios, key=lambda ratio: abs(np.log(ratio)))
    time = f"time_{rho:g}"
    text = "{}: test accuracy minus that of the control"
    yield from claim_each(text, gains, between(-POINT, POINT), names, source=PAPER, id="accuracy")
    for kind, source, claim_id in ((PLAIN, PAPER, "time_against_plain"), (CROSSED, OURS, "time_against_order")):
        text = f"{{}}: time of an iteration at ρ = {rho:g} / that of {kind}"
        yield from claim_each(
            text, schedulers[time] / results.only(kind=kind)[time], between(None, 1), names, source=source, id=claim_id
        )
    control = results.only(kind=KINDS[0], share=1.0)
    yield baselines.claim_learnt("control", 100 * control["test_accuracy"], config.published_accuracy)


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each scheduler."""
    control = results.only(kind=KINDS[0], share=1.0)
    lines = []
    for row in [*results.where(kind=tuple(OTHERS)), *results.where(kind=KINDS)]:
        if row is control:
            continue
        trained = control if row["kind"] in OTHERS else row
        lines.append(
            {
                "": row["kind"],
                "β": row["share"],
                "layers awaited (%)": 100 * trained["awaited"].mean(),
                **{f"time, ρ = {rho:g}": np.mean(row[f"time_{rho:g}"]) for rho in config.ratios},
                "training loss": trained["loss"],
                "test accuracy (%)": bands.of_accuracy(100 * trained["test_accuracy"]),
                "B": np.sqrt((trained["B"] ** 2).mean()),
            }
        )
    caption = (
        "time of an iteration in units of its compute time; ρ: time on the link in the same unit; "
        "95 % confidence intervals"
    )
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw the time that each scheduler saves over waiting for all layers, and the accuracy that it costs."""
    figure, [[left, right]] = figures.panels(
        1, 2, height=1.5 + 0.2 * len(settings(config)), sharey=True, width_ratios=(2, 1)
    )
    schedulers, names, gains = elastic(results)
    panels.differences(right, gains, names, "test accuracy minus\nsynchronous SGD's (points)")
    for rho, look in zip(config.ratios, panels.LOOKS, strict=False):
        plain, crossed = (results.only(kind=kind)[f"time_{rho:g}"] for kind in (PLAIN, CROSSED))
        times = np.column_stack([schedulers[f"time_{rho:g}"], np.full(len(gains), crossed)])
        panels.bars(
            left,
            bands.of_mean(100 * (1 - times / plain)),
            [*names, CROSSED],
            label=f"link time / compute time ρ = {rho:g}",
            **look,
        )
    left.set_xlabel("simulated time saved over synchronous SGD (%)")
    figures.legend(figure, [left, right], columns=4)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
