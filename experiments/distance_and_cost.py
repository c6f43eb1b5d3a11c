"""Does the distance predict what a relaxation costs?

Eight relaxations, each at two strengths, train three models with three optimisers, on an IID split and on one sorted
by label. Step sizes are constant and not tuned. In all of them, x is the start plus every update that was generated,
whether or not it has arrived. So the compressors have error feedback, and dropped messages are sent again.

Each run has a synchronous twin with the same start, samples and optimisers, one for each worker, whose views are x. The
excess is f(x) minus the twin's, on the training data, averaged over the last quarter of the run. The predictors are

    α²B² = mean_i ‖x - v_i‖²                           averaged over the run, as in the theorem
    C    = ½ mean_i ⟨v_i - x, g_i(v_i) - g_i(x)⟩       averaged over the last quarter, as `train --prove` prints it

All three are then averaged over seeds. A setting is left out if one of its runs has a loss that is not finite.

The rule, fixed before the run: C may be offered as an estimate of the excess for an optimiser if, over all its
settings, their rank correlation is at least 0.7, and C is within a factor of 4 of the excess in at least 80 % of the
harmful settings. A setting is harmful if its excess is above 5 % of the twin's loss.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import optax
from matplotlib.figure import Figure
from scipy import stats

from elastic_jax import algorithms, compressors, delays, drops, figures, metrics, reads
from elastic_jax._reports.console import report
from elastic_jax.base import Problem
from experiments.parts import arrangements, images, jobs, panels, record, runs, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import Claim, listed

QUESTION = question_of(__doc__)
ANSWER = (
    "Roughly. With SGD and momentum, both α²B² and C rank the costs; with AdamW, neither does well. Only with plain "
    "SGD is C within a factor of 4 of at least 80 % of the large costs."
)
LOWEST_DRAWN = 1e-4
CAPTION = (
    "A point is the mean of a setting, with one of three models and two splits. Those that end less than 10⁻⁴ behind "
    "their synchronous twin, or ahead of it, are drawn at 10⁻⁴. In the grey area, C is within a factor of 4."
)

LEAST_CORRELATION = 0.7
FACTOR = 4.0
LEAST_SHARE = 0.8
HARM = 0.05

SHARED_MEMORY = "shared memory"
QUANTIZERS = {2: compressors.four_means(), 1: compressors.scaled_sign()}
"""{bits of an entry: compressor}."""
PER_WORKER = {"own_optimizers": True}
WITH_FEEDBACK = PER_WORKER | {"error_feedback": True}
FAMILIES: Mapping[str, tuple[str, tuple[float, ...], Callable[[Any], dict[str, Any]]]] = {
    "delays": ("delayed_sgd", (5, 20), lambda delay: {"delays": delays.constant(delay), **PER_WORKER}),
    SHARED_MEMORY: ("shared_memory_sgd", (12, 48), lambda delay: {"reads": reads.ages(delay)}),
    "local steps": ("local_sgd", (10, 40), lambda period: {"period": period}),
    "gossip": ("gossip_sgd", (2, 12), lambda period: {"period": period}),
    "swarm": ("swarm_sgd", (3, 15), lambda steps: {"local_steps": steps, "parallel": True}),
    "drops": ("lossy_sgd", (0.5, 0.9), lambda rate: {"drops": drops.random(rate), **PER_WORKER}),
    "quantisation": ("synchronous_sgd", (2, 1), lambda bits: {"compressor": QUANTIZERS[bits], **WITH_FEEDBACK}),
    "top-k": ("synchronous_sgd", (0.03, 0.005), lambda kept: {"compressor": compressors.top_k(kept), **WITH_FEEDBACK}),
}
"""{family: (variant, strengths, its arguments at a strength)}."""
OPTIMIZERS: Mapping[str, tuple[Callable[[float], optax.GradientTransformation], float]] = {
    "SGD": (optax.sgd, 0.05),
    "momentum": (partial(optax.sgd, momentum=0.9), 0.005),
    "AdamW": (partial(optax.adamw, weight_decay=0.01), 0.002),
}
"""{name: (optimiser of a step size, the step size for the mean of all workers' updates)}."""
SPLITS = ("iid", "by_label")
PREDICTORS = ("α²B²", "C")


@dataclass(frozen=True)
class Config(images.Images):
    """Configuration of the experiment."""

    dataset: str = "fashion_mnist"
    """Name of a data set in `data`; "digits" does not need a download."""
    channels: tuple[int, ...] = (4, 8)
    num_examples: int | None = 4000
    """Number of training examples to use, from the first on; None uses all."""
    models: tuple[str, ...] = ("logistic", "MLP", "CNN")
    """The models that are trained."""
    widths: tuple[int, ...] = (32,)
    optimizers: tuple[str, ...] = tuple(OPTIMIZERS)
    families: tuple[str, ...] = tuple(FAMILIES)
    num_workers: int = 8
    batch_size: int = 8
    num_steps: int = 600
    """Steps in which all workers compute; a shared memory takes n times as many, with α/n."""
    objective_every: int = 31
    """Such steps between two measurements of f(x); a prime that divides no period."""
    num_seeds: int = 3
    seed: int = 0


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        **images.TINY,
        models=("logistic",),
        optimizers=("SGD",),
        families=("local steps", "top-k"),
        num_steps=60,
        objective_every=7,
        num_seeds=2,
    ),
    "small": Config(),
    "paper": Config(**images.LARGE, num_examples=None, widths=(256, 256), num_steps=10_000, num_seeds=8),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Train in every setting, and subtract the loss of its twin."""
    dataset = config.load()
    shapes: dict[str, Any] = {"logistic": {"widths": ()}, "MLP": {"widths": config.widths}}
    build = partial(
        images.network,
        dataset=dataset,
        channels=config.channels,
        num_workers=config.num_workers,
        batch_size=config.batch_size,
    )
    problems = {  # a vector compiles faster, and top-k is then over the whole model
        model: [arrangements.as_vector(build(split=split, **shapes.get(model, {}))) for split in SPLITS]
        for model in config.models
    }

    def measure_setting(model: str, optimizer: str, setting: tuple[str, float]) -> list[Result]:
        def trained(family: str, strength: float) -> record.Arrays:
            name = f"{model}_{optimizer}_{family}_{strength:g}".replace(" ", "_")
            return record.kept(run_dir, name, partial(train, config, problems[model], optimizer, family, strength))

        family, strength = setting
        report(f"{model}, {optimizer}, {family} at {strength:g}")
        twins = (trained(SHARED_MEMORY, 0) if family == SHARED_MEMORY else trained("local steps", 1))["loss"]
        measured = trained(family, strength)
        labels = {"model": model, "optimiser": optimizer, "family": family, "strength": strength}
        return [
            {**labels, "split": split, "twin": twins[index], "excess": measured["loss"][index] - twins[index]}
            | {name: measured[name][index] for name in PREDICTORS}
            for index, split in enumerate(SPLITS)
        ]

    settings = [(family, strength) for family in config.families for strength in FAMILIES[family][1]]
    return Results(jobs.concatenate(measure_setting, config.models, config.optimizers, settings))


def train(config: Config, problems: list[Problem], optimizer: str, family: str, strength: float) -> record.Arrays:
    """Return the loss and both predictors, each float[splits, S]. The splits share one compiled program."""
    variant, _, arguments = FAMILIES[family]
    make_optimizer, step_size = OPTIMIZERS[optimizer]
    steps_per_round = config.num_workers if family == SHARED_MEMORY else 1
    num_steps = steps_per_round * config.num_steps
    algorithm = algorithms.variant(variant).build(
        problems[0].oracle,
        num_workers=config.num_workers,
        optimizer=make_optimizer(step_size / steps_per_round),
        **arguments(strength),
    )
    every = metrics.coprime_interval(algorithm)
    measured = {
        "loss": metrics.objective(problems[0], steps_per_round * config.objective_every),
        "distance": metrics.consistency_distance_sq(every),
        "curvature": metrics.curvature_distance(every),
    }

    options = {"params": problems[0].init, "num_steps": num_steps, "on_divergence": "continue", "progress": False}

    def train_on(problem: Problem) -> record.Arrays:
        history = runs.of_seeds(algorithm, problem, config, metrics=measured, **options).history
        late = {name: values[:, 4 * steps >= 3 * num_steps].mean(axis=1) for name, (steps, values) in history.items()}
        return {"loss": late["loss"], "α²B²": history["distance"][1].mean(axis=(1, 2)), "C": late["curvature"]}

    return record.stack([train_on(problem) for problem in problems])


def finite(results: Results) -> Results:
    """Leave out the settings in which a run has diverged."""
    return Results([row for row in results if np.isfinite([row[name] for name in ("excess", *PREDICTORS)]).all()])


def correlation(results: Results, predictor: str) -> float:
    """Return Spearman's rank correlation of a predictor with the excess."""
    return float(stats.spearmanr(results[predictor].mean(axis=0), results["excess"].mean(axis=0)).statistic)


def harmful(results: Results) -> Results:
    """Select the settings whose excess is above `HARM` times the twin's loss."""
    return Results([row for row in results if row["excess"].mean() > HARM * row["twin"].mean()])


def share_within_factor(results: Results) -> float:
    """Return the share of the harmful settings in which C is within `FACTOR` of the excess; NaN without any."""
    are_within = [1 / FACTOR <= row["C"].mean() / row["excess"].mean() <= FACTOR for row in harmful(results)]
    return float(np.mean(are_within)) if are_within else np.nan


def factor_between_families(results: Results, predictor: str) -> float:
    """Fit one power law to the harmful settings; return the largest ratio of two families' mean deviations from it."""
    used = Results([row for row in harmful(results) if row[predictor].mean() > 0])
    if len(used) < 3:
        return np.nan
    positions, values = (np.log(used[name].mean(axis=0)) for name in (predictor, "excess"))
    residuals = values - np.polyval(np.polyfit(positions, values, 1), positions)
    return float(np.exp(np.ptp([residuals[used["family"] == family].mean() for family in used.by("family")])))


@listed
def claims(results: Results, _: Config) -> Iterator[Claim]:
    """Judge for each optimiser whether α²B² and C rank the settings, and whether C estimates the excess."""
    for optimizer, rows in finite(results).groups("optimiser"):
        for name, claim_id in zip(PREDICTORS, ("distance_ranks", "curvature_ranks"), strict=True):
            text = f"{optimizer}: rank correlation of {name} with the excess"
            yield Claim.compare(text, correlation(rows, name), ">=", LEAST_CORRELATION, id=claim_id)
        text = f"{optimizer}: share of harmful settings in which C is within a factor of {FACTOR:g}"
        yield Claim.compare(text, share_within_factor(rows), ">=", LEAST_SHARE, id="curvature_estimates")


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each optimiser, over all models and for each of them."""
    lines = []
    for optimizer, of_optimizer in results.groups("optimiser"):
        for model, tried in {"all": of_optimizer, **of_optimizer.by("model")}.items():
            rows = finite(tried)
            line = {
                "": f"{optimizer}, {model}",
                "finite": f"{len(rows)} of {len(tried)}",
                "ahead": sum(row["excess"].mean() < 0 for row in rows),
                "harmful": len(harmful(rows)),
            }
            line |= {f"ρ, {name}": f"{correlation(rows, name):.2f}" for name in PREDICTORS}
            line |= {f"families, {name}": f"{factor_between_families(rows, name):.1f}" for name in PREDICTORS}
            lines.append(line | {f"C within {FACTOR:g}": f"{share_within_factor(rows):.2f}"})
    caption = (
        "numbers of settings; ρ is the rank correlation with the excess; families, the largest factor between two "
        "families around one power law through the harmful settings; last, the share of these that C estimates"
    )
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def plot(results: Results, _: Config) -> Figure:
    """Draw the excess against each predictor, with a column for each optimiser."""
    by_optimizer = finite(results).by("optimiser")
    figure, axes = figures.panels(2, len(by_optimizer), height=5.0, sharey=True, sharex="row")
    families = list(results.by("family"))
    looks = [*panels.LOOKS, {"color": figures.GREY, "marker": "*"}]
    labels = "squared distance α²B²", "weighted by curvature, C"
    for column, (optimizer, rows) in zip(axes.T, by_optimizer.items(), strict=True):
        for axis, name, label in zip(column, PREDICTORS, labels, strict=True):
            for family, some in rows.groups("family"):
                excess = np.maximum(some["excess"].mean(axis=0), LOWEST_DRAWN)
                look = looks[families.index(family) % len(looks)]
                axis.scatter(some[name].mean(axis=0), excess, 12, label=family, linewidths=0, **look)
            axis.set(xlabel=label, xscale="log", yscale="log")
        column[0].set_title(optimizer)
    estimates = np.geomspace(*axes[1, 0].get_xlim())
    for axis in axes[1]:
        axis.set(xlim=axis.get_xlim(), ylim=axis.get_ylim())
        axis.fill_between(estimates, estimates / FACTOR, estimates * FACTOR, color="0.9", zorder=0)
    for axis in axes[:, 0]:
        axis.set_ylabel("loss minus the twin's")
    figures.legend(figure, axes, columns=4)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
