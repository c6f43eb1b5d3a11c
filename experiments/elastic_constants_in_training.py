"""How elastic is each relaxation during training?

A convolutional network is trained to the end with every relaxation in Table 1 of arXiv 2001.05918 (recalled), and with
two that lose gradients permanently. All runs start from the same parameters and use equally many gradients and several
seeds. At every step

    B_t² = mean_i E‖x_t - v_t^i‖² / α²,    E the mean over seeds

is compared with the bound that the variant declares. The M² in this bound is measured on *other* seeds: for one seed's
bound, it is the largest mean of ‖g‖² over the other seeds, over all steps and workers. σ² is measured in the same way,
from gradients that the workers of a synchronous run compute at the same x. Bounds in σ require a step size that is
small compared with 1/L, which is unknown for a network; they are drawn as if this condition held. For compression
without memory, the loss of gradients is measured against the sequence that applies all gradients in full.

Gradients grow while a network begins to learn, and B grows with them. Later they shrink, and what was held back of
larger ones shrinks more slowly. So B counts as growing only if both B and B_t / M_t grow, where M_t² is the mean of
‖g‖² in the same steps.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import jax.numpy as jnp
import numpy as np
from jax import Array
from matplotlib.figure import Figure

from elastic_jax import bands, base, compressors, figures, metrics, stacked
from elastic_jax._reports.console import report
from elastic_jax.algorithms import synchronous_sgd
from experiments.parts import arrangements, curves, jobs, panels, record, relaxations, runs, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.images import Images
from experiments.parts.judging import OURS, PAPER, Claim, above, at_most, claim, listed
from experiments.parts.relaxations import LABELS, Relaxation
from experiments.parts.settings import CHOICES

QUESTION = question_of(__doc__)
ANSWER = "Each relaxation that has a bound stays within it to the end of training, and its distance does not grow."
CAPTION = (
    "B_t is the distance ‖x − v‖ at step t, divided by the step size. τ: longest delay; f: workers that crash; q: "
    "probability of a drop; substituted gradients: a worker's own update replaces a late one."
)

GROWTH = 1.1
"""Growth factor of B / M above which B counts as growing."""
SYNCHRONOUS = "synchronous"


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    dataset: str = "cifar10"
    """Name of a data set in `data`; "digits" does not need a download."""
    channels: tuple[int, ...] = (8, 16, 16)
    num_workers: int = 8
    num_steps: int = 150
    """Steps of all workers, n gradients each."""
    step_size: float = 0.1
    """α of such a step."""
    batch_size: int = 8
    num_seeds: int = 5
    num_points: int = 30
    """Points of a curve; each covers separate steps."""
    rows: tuple[str, ...] = field(
        default=(), metadata={CHOICES: lambda: [relaxation.name for relaxation in relaxations.relaxations()]}
    )
    """The relaxations to measure; none means all."""
    seed: int = 0
    reduction: int = 1
    """Side of the squares of pixels that are averaged into one pixel."""
    num_examples: int | None = None
    """Number of training examples to use, from the first on; None uses all."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        dataset="digits",
        channels=(4, 4),
        num_workers=4,
        num_steps=40,
        num_points=8,
        rows=("drops", "lost"),
    ),
    "small": Config(
        dataset="mnist", reduction=2, num_examples=2048, channels=(8, 16), num_steps=640, step_size=0.2, num_points=32
    ),
    "paper": Config(channels=(16, 32, 64), num_steps=20_000, batch_size=32, num_seeds=10, num_points=100),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Train under all relaxations; the first result is synchronous SGD, whose gradients give σ²."""
    images = Images(config.dataset, config.reduction, config.channels, config.num_examples)
    problem = images.problem(num_workers=config.num_workers, batch_size=config.batch_size)
    reference = partial(record.kept, run_dir, SYNCHRONOUS, partial(train, config, problem, None, run_dir))

    def measure_relaxation(relaxation: Relaxation | None) -> Result:
        if relaxation is None:
            report(f"{SYNCHRONOUS}, for σ² and the loss")
            return {"relaxation": SYNCHRONOUS, "loss": curves.in_stretches(reference()["losses"], config.num_points)}
        report(LABELS[relaxation.title])
        arrays = record.kept(run_dir, relaxation.name, partial(train, config, problem, relaxation, run_dir))
        return result(config, problem, relaxation, arrays, largest_mean(reference()["variances"]))

    chosen = [
        relaxation for relaxation in relaxations.relaxations() if not config.rows or relaxation.name in config.rows
    ]
    return Results(jobs.each(measure_relaxation, [None, *chosen]))


def train(config: Config, problem: base.Problem, relaxation: Relaxation | None, run_dir: Path) -> record.Arrays:
    """Train all seeds of one relaxation, or of synchronous SGD.

    Returns:
        {distances_sq, second_moments: [S, T, k], losses: [S, T]}, for synchronous SGD also variances: [S, T].
    """
    build: Callable[..., base.Algorithm] = relaxation.build if relaxation else synchronous_sgd.build
    algorithm = build(problem.oracle, num_workers=config.num_workers, step_size=config.step_size)
    num_active = 1 if relaxation and relaxation.is_single_step else config.num_workers
    measured = {
        "distances_sq": metrics.consistency_distance_sq(1),
        "second_moments": metrics.grad_second_moment(1),
        "losses": metrics.loss(1),
    }
    if relaxation is None:
        measured["variances"] = metrics.metric(variance, 1)
    num_steps = config.num_steps * config.num_workers // num_active
    folder = run_dir / "runs" / record.current_name(run_dir, "synchronous" if relaxation is None else relaxation.name)
    result = runs.of_seeds(algorithm, problem, config, num_steps=num_steps, metrics=measured, run_dir=folder)
    return {name: result.history[name][1] for name in measured}


def variance(moment: metrics.Moment) -> Array:
    """Σ_i ‖g^i - ḡ‖² / (n - 1), float[]: σ² of workers that are all at x."""
    grads = moment.info.grads
    mean = stacked.worker_mean(grads)
    return jnp.sum(stacked.distances_sq(grads, mean)) / (stacked.num_rows(grads) - 1)


def result(
    config: Config, problem: base.Problem, relaxation: Relaxation, kept: record.Arrays, variance: float
) -> Result:
    """Return B², M² and losses of one relaxation in points of a curve, in gradient units, with its bounds on B.

    `ratio_sq` is B² divided by the declared bound, with M² from the other seeds; `variance` is σ².
    """
    algorithm = relaxation.build(problem.oracle, num_workers=config.num_workers, step_size=config.step_size)
    params = arrangements.param_shapes(problem)
    step_size = relaxation.step_size(config.step_size, config.num_workers)

    def declared_bound(second_moment: float) -> float:
        bound = algorithm.consistency_bound(base.Constants(grad_second_moment=second_moment), params)
        return math.nan if bound is None else bound / step_size**2

    moments = kept["second_moments"].astype(np.float64)
    leave_one_out_bounds = np.array(
        [declared_bound(largest_mean(np.delete(moments, seed, 0))) for seed in range(len(moments))]
    )
    bound = declared_bound(largest_mean(moments))
    by_variance = relaxation.bound_by_variance(variance, algorithm)
    squares = curves.in_stretches(kept["distances_sq"].mean(axis=2) / step_size**2, config.num_points)
    return {
        "relaxation": relaxation.title,
        "grows": relaxation.grows,
        "declared": None if math.isnan(bound) else math.sqrt(bound),
        "declared_by_variance": None if by_variance is None else math.sqrt(by_variance) / step_size,
        "paper": paper_constant(relaxation, params, largest_mean(moments)),
        "step": (np.arange(config.num_points) + 0.5)[None] * (config.num_steps // config.num_points),
        "B_sq": squares,
        "ratio_sq": squares / leave_one_out_bounds[:, None],
        "M_sq": curves.in_stretches(moments.mean(axis=2), config.num_points),
        "loss": curves.in_stretches(kept["losses"], config.num_points),
    }


def largest_mean(values: np.ndarray) -> float:
    """Return the largest mean over seeds, over all steps (and workers): [S, T, ...] -> float."""
    return float(np.mean(values, axis=0, dtype=np.float64).max())


def paper_constant(relaxation: Relaxation, params: base.Params, second_moment: float) -> float | None:
    """Return B of the paper's table if the variant declares a smaller one: √d τ M, √((2 - γ) γ / (1 - γ)³) M."""
    arguments = relaxation.arguments
    if "reads" in arguments:
        return math.sqrt(stacked.num_elements(params) * second_moment) * arguments["reads"].max_delay
    if arguments.get("error_feedback"):
        lost = compressors.residual_fraction(arguments["compressor"], params)
        if lost is not None:
            return math.sqrt((2 - lost) * lost / (1 - lost) ** 3 * second_moment)
    return None


def quarters(row: Result) -> np.ndarray:
    """Return B² and M² (axis 1) in the second and the last quarter (axis 2): [S, 2, 2]."""
    squares = np.stack([row["B_sq"], row["M_sq"]], axis=2)
    quarter = squares.shape[1] // 4
    return np.stack([squares[:, quarter : 2 * quarter].mean(axis=1), curves.last_quarter(squares)], axis=2)


def growth(means: np.ndarray) -> float:
    """Return the growth factor of B from means [2, 2] of `quarters`."""
    return float(np.sqrt(means[0, 1] / means[0, 0]))


def own_growth(means: np.ndarray) -> float:
    """Return the growth factor of B / M."""
    return growth(means) / growth(means[1:])


def least_growth(means: np.ndarray) -> float:
    """Return the smaller factor: growing gradients explain a growing B, and if they shrink, B contains old ones."""
    return min(growth(means), own_growth(means))


@listed
def claims(results: Results, _: Config) -> Iterator[Claim]:
    """Judge that bounded relaxations keep their bounds and grow at most with M, and that the others grow."""
    relaxed = results.rows[1:]
    level = bands.simultaneous(sum(row["B_sq"].shape[1] for row in relaxed if row["declared"] is not None))
    for row in relaxed:
        name = LABELS[row["relaxation"]]
        band = bands.of_positive(least_growth, quarters(row))
        rule, claim_id = (above(GROWTH), "grows") if row["grows"] else (at_most(GROWTH, "low"), "does_not_grow")
        yield claim(f"{name}: growth of B or of B / M, the smaller", band, rule, id=claim_id)
        if row["declared"] is not None and not row["grows"]:
            ratio = bands.of_root_mean(row["ratio_sq"], level)
            source = OURS if name.startswith("drops sent again") else PAPER  # EC:E5' was derived here
            yield claim(f"{name}: largest B_t / declared", ratio, at_most(1, "low"), source=source, id="within_bound")


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each relaxation."""
    synchronous, *relaxed = results
    lines = [
        {
            "": LABELS[row["relaxation"]],
            "B": bands.of_root_mean(row["B_sq"].mean(axis=1)),
            "declared, M": row["declared"],
            "declared, σ": row["declared_by_variance"],
            "largest B_t / declared": row["declared"] and np.sqrt(row["ratio_sq"].mean(axis=0).max()),
            "growth of B": bands.of_positive(growth, quarters(row)),
            "of B / M": bands.of_positive(own_growth, quarters(row)),
            "loss, last quarter": curves.last_quarter(row["loss"]),
        }
        for row in relaxed
    ]
    control = {
        "": SYNCHRONOUS,
        "B": 0,
        "declared, M": 0,
        "loss, last quarter": curves.last_quarter(synchronous["loss"]),
    }
    lines.insert(0, dict.fromkeys(lines[0]) | control)
    caption = "growth of B and of B / M: from the second to the last quarter of the run; 95 % confidence intervals"
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def plot(results: Results, _: Config) -> Figure:
    """Draw for each relaxation how close B comes to its bound, how it grows, and the final loss."""
    synchronous = results.rows[0]
    relaxed = results.without(relaxation=SYNCHRONOUS)
    names = [LABELS[row["relaxation"]] for row in relaxed]
    closest = np.sqrt(relaxed["ratio_sq"].mean(axis=0).max(axis=1))
    growths = bands.Band(*np.transpose([bands.of_positive(growth, quarters(row)) for row in relaxed]))
    losses = bands.of_mean(np.stack([curves.last_quarter(row["loss"]) for row in relaxed], axis=1))
    columns = {  # label: (estimates, the dashed line, its meaning)
        "largest B_t / declared bound": (bands.Band(closest, closest, closest), 1.0, "the bound"),
        "B, last / second quarter": (growths, 1.0, "no growth"),
        "final training loss": (losses, curves.last_quarter(synchronous["loss"]).mean(), "synchronous SGD"),
    }
    figure, axes = figures.panels(1, 3, height=1.2 + 0.19 * len(names), sharey=True)
    for axis, (label, (estimates, reference, meaning)) in zip(axes.flat, columns.items(), strict=True):
        panels.bars(axis, estimates, names, color=figures.COLORS[0])
        axis.axvline(reference, color="black", linestyle="--", linewidth=0.8)
        axis.set(xlabel=label, title=f"dashed: {meaning}")
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
