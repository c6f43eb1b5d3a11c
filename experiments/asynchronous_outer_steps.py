"""Why is asynchronous local SGD better even without momentum?

Workers take H = 20 AdamW steps at a time. With synchronous local SGD, a server then moves x by the mean of their
changes. With asynchronous local SGD, it adds the change of each worker as soon as that arrives, with the weight 1/√n of
the published code, although the worker may have started from old parameters. In the published toy problem, that lowers
the loss faster, without any outer momentum.

The two differ in several ways at once, so each is changed alone, at equal numbers of gradients:

- the outer step ε: after n changes, x has moved by ε times their mean. Averaging has ε = 1, the published weight √n;
- how often x moves: a single worker starts every job from the newest x, so that nothing is stale;
- staleness: the same, with n workers of unequal speeds;
- steps: slower workers take fewer of them, so that all jobs take equally long;
- the inner learning rate: constant instead of falling, or larger.

All workers draw from the same data, and each job has a new AdamW state. Intervals are over paired seeds.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from matplotlib.figure import Figure

from elastic_jax import bands, clocks, figures, metrics
from elastic_jax._reports.console import report
from elastic_jax.algorithms import fedbuff_sgd, outer_optimizer_sgd
from elastic_jax.base import Algorithm, Oracle, Problem
from elastic_jax.problems import mlp
from experiments.parts import clusters, jobs, panels, record, runs, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.inner_optimizers import renewed, scheduled
from experiments.parts.judging import Claim, Rule, above, at_most, below, claim, listed

QUESTION = question_of(__doc__)
ANSWER = "Mainly because its outer step is √n times larger; with that step, synchronous local SGD is nearly as good."
CAPTION = (
    "After one job of each worker, the server has moved by ε times their mean change. Right: what the first choice "
    "gains over the second."
)

SECONDS = (0.58, 0.75, 1.51, 3.33)
"""Time of a gradient on each worker, in the published code."""
WEIGHT_DECAY = 0.01

SYNCHRONOUS = "synchronous"
ASYNCHRONOUS = "asynchronous"
NEVER_STALE = "one after the other"


class Setting(NamedTuple):
    """One way to train."""

    method: str
    outer_step: float = 1.0
    """ε."""
    by_speed: bool = False
    """True if slower workers take fewer steps."""
    is_constant: bool = False
    """True if the inner learning rate does not fall."""
    rate_factor: float = 1.0
    """Factor of the inner learning rate."""

    @property
    def piece(self) -> str:
        """Return the name of its files."""
        return "_".join(map(str, self)).replace(" ", "-")


SETTINGS: Mapping[str, Setting] = {
    "synchronous": Setting(SYNCHRONOUS),
    "synchronous, ε = 2": Setting(SYNCHRONOUS, 2.0),
    "synchronous, ε = 4": Setting(SYNCHRONOUS, 4.0),
    "asynchronous, ε = 1": Setting(ASYNCHRONOUS),
    "asynchronous": Setting(ASYNCHRONOUS, 2.0),
    "asynchronous, ε = 4": Setting(ASYNCHRONOUS, 4.0),
    "one after the other": Setting(NEVER_STALE, 2.0),
    "asynchronous, steps by speed": Setting(ASYNCHRONOUS, 2.0, by_speed=True),
    "synchronous, constant rate": Setting(SYNCHRONOUS, is_constant=True),
    "asynchronous, constant rate": Setting(ASYNCHRONOUS, 2.0, is_constant=True),
    "synchronous, 10 × rate": Setting(SYNCHRONOUS, rate_factor=10.0),
    "asynchronous, 10 × rate": Setting(ASYNCHRONOUS, 2.0, rate_factor=10.0),
}
"""The settings "synchronous" and "asynchronous" have the published weights."""


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    num_examples: int = 128_000
    num_test: int = 4096
    dim: int = 512
    width: int = 2048
    batch_size: int = 32
    period: int = 20
    """H, steps of a job."""
    num_rounds: int = 15
    """Jobs per worker, on average."""
    step_size: float = 2e-4
    settings: tuple[str, ...] = tuple(SETTINGS)
    num_seeds: int = 5
    seed: int = 0


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        num_examples=2000,
        num_test=500,
        dim=32,
        width=64,
        period=5,
        num_rounds=4,
        step_size=2e-3,
        settings=("synchronous", "synchronous, ε = 2", "asynchronous", "one after the other"),
        num_seeds=3,
    ),
    "small": Config(),
    "paper": Config(width=65_000, num_rounds=400),
}


def problem(config: Config) -> Problem:
    """Build the classification of clusters; all workers draw from the same examples."""
    dataset = clusters.build(
        num_examples=config.num_examples, num_test=config.num_test, dim=config.dim, seed=config.seed
    )
    built = mlp.build(num_workers=1, dataset=dataset, batch_size=config.batch_size, widths=(config.width,))
    copies = jax.tree.map(lambda leaf: jnp.repeat(leaf, len(SECONDS), axis=0), built.data)
    return built._replace(data=copies, num_workers=len(SECONDS))


def algorithm(config: Config, oracle: Oracle, setting: Setting) -> tuple[Algorithm, int]:
    """Return the algorithm and its number of steps, which all use equally many gradients."""
    n = len(SECONDS)
    period = config.period
    num_gradients = config.num_rounds * n * period
    clock = clocks.per_worker(clocks.constant(), tuple(1 / seconds for seconds in SECONDS))
    own_steps = clocks.steps_by_speed(clock, num_workers=n, most=period) if setting.by_speed else (period,) * n
    per_step = n if setting.method == SYNCHRONOUS else float(np.mean(own_steps))

    def inner(step: Array) -> optax.GradientTransformation:
        """Return AdamW with the rate of this step, which falls to 0 like half a cosine."""
        progress = (step.astype(float) + 0.5) * per_step / num_gradients
        share = 1.0 if setting.is_constant else 0.5 * (1 + jnp.cos(jnp.pi * progress))
        return optax.adamw(config.step_size * setting.rate_factor * share, weight_decay=WEIGHT_DECAY)

    def synchronous(step: Array) -> Algorithm:
        return outer_optimizer_sgd.build(
            oracle,
            num_workers=n,
            period=period,
            optimizer=renewed(inner(step), period),
            outer_optimizer=optax.sgd(setting.outer_step),
        )

    def asynchronous(step: Array) -> Algorithm:
        is_alone = setting.method == NEVER_STALE
        return fedbuff_sgd.build(
            oracle,
            num_workers=1 if is_alone else n,
            local_steps=own_steps if setting.by_speed else period,
            optimizer=inner(step),
            outer_optimizer=optax.sgd(setting.outer_step / n),
            staleness_exponent=0.0,
            clock=None if is_alone else clock,
        )

    build = synchronous if setting.method == SYNCHRONOUS else asynchronous
    return scheduled(build), round(num_gradients / per_step)


def measure(config: Config, run_dir: Path) -> Results:
    """Train all settings; synchronous local SGD also measures how well its workers agree."""
    task = problem(config)

    def measure_setting(name: str) -> Result:
        setting = SETTINGS[name]
        method, num_steps = algorithm(config, task.oracle, setting)
        measured = {"gradients": metrics.total_gradients(num_steps)}
        if setting == Setting(SYNCHRONOUS):
            measured |= {
                "update_cosine": metrics.update_cosine(num_steps),
                "noise_cosine": metrics.noise_cosine(num_steps),
                "critical_batch_size": metrics.critical_batch_size(num_steps, batch_size=config.batch_size),
            }

        def train(number: int) -> record.Arrays:
            """Return the held-out loss and accuracy of x after one run, and the last value of each metric."""
            result = runs.of_one(
                method, task, number, seed=config.seed, num_steps=num_steps, metrics=measured, progress=False
            )
            scores = task.evaluate(result.params)
            last = {name: values[-1] for name, (_, values) in result.history.items()}
            return {"loss": np.asarray(scores["test_loss"]), "accuracy": np.asarray(scores["test_accuracy"]), **last}

        seeds = record.kept_seeds(run_dir, setting.piece, config.num_seeds, train)
        report(f"{name}: loss {seeds['loss'].mean():.4f}")
        return {"name": name, **setting._asdict(), **seeds}

    return Results(jobs.each(measure_setting, config.settings))


class Comparison(NamedTuple):
    """Two settings that differ in one thing."""

    text: str
    first: str
    second: str
    rule: Rule

    def gain(self, results: Results) -> np.ndarray:
        """Return the loss of the first minus that of the second, [S]: > 0 if the second is better."""
        return results.only(name=self.first)["loss"] - results.only(name=self.second)["loss"]


NO_GAIN = at_most(0, "low")
CLAIM_IDS = {
    Comparison(
        "published weights: asynchronous, not synchronous", "synchronous", "asynchronous", above(0)
    ): "published_weights",
    Comparison("synchronous: ε = 2, not 1", "synchronous", "synchronous, ε = 2", above(0)): "larger_outer_step",
    Comparison(
        "ε = 1: asynchronous, not synchronous", "synchronous", "asynchronous, ε = 1", NO_GAIN
    ): "does_not_end_lower",
    Comparison(
        "ε = 2: asynchronous, not synchronous", "synchronous, ε = 2", "asynchronous", NO_GAIN
    ): "does_not_end_lower",
    Comparison(
        "ε = 4: asynchronous, not synchronous", "synchronous, ε = 4", "asynchronous, ε = 4", NO_GAIN
    ): "does_not_end_lower",
    Comparison(
        "ε = 2: one job after the other, not synchronous", "synchronous, ε = 2", "one after the other", above(0)
    ): "newest_start",
    Comparison(
        "ε = 2: asynchronous, not one job after the other", "one after the other", "asynchronous", NO_GAIN
    ): "staleness",
    Comparison(
        "asynchronous: fewer steps on slow workers", "asynchronous", "asynchronous, steps by speed", above(0)
    ): "fewer_steps",
    Comparison(
        "constant inner rate: asynchronous, not synchronous",
        "synchronous, constant rate",
        "asynchronous, constant rate",
        above(0),
    ): "ends_lower",
    Comparison(
        "10 × inner rate: asynchronous, not synchronous", "synchronous, 10 × rate", "asynchronous, 10 × rate", NO_GAIN
    ): "does_not_end_lower",
}
"""{comparison: the id of its claim}."""
COMPARISONS = tuple(CLAIM_IDS)


def compared(results: Results) -> list[Comparison]:
    """Return the comparisons whose settings were trained."""
    names = set(results["name"])
    return [comparison for comparison in COMPARISONS if {comparison.first, comparison.second} <= names]


@listed
def claims(results: Results, _: Config) -> Iterator[Claim]:
    """Judge each comparison, and that updates of different workers are nearly orthogonal."""
    for comparison in compared(results):
        text = f"decrease of the loss, {comparison.text}"
        yield claim(text, comparison.gain(results), comparison.rule, id=CLAIM_IDS[comparison])
    cosine = results.only(name="synchronous")["update_cosine"]
    yield claim("cosine between two workers' changes", cosine, below(0.2), id="orthogonal")


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show all settings, and what synchronous local SGD measured."""
    plain = results.only(name="synchronous")
    lines = [
        {
            "": row["name"],
            "outer step ε": row["outer_step"],
            "gradients": float(row["gradients"].mean()),
            "loss": row["loss"],
            "decrease": None if row is plain else plain["loss"] - row["loss"],
            "accuracy": bands.of_accuracy(row["accuracy"]),
        }
        for row in results
    ]
    caption = (
        "ε: how far n changes move x, in units of their mean; decrease: of the loss, from the first line; "
        "95 % confidence intervals"
    )
    names = ("update_cosine", "noise_cosine", "critical_batch_size")
    agreement = [{"": name.replace("_", " "), "mean over the run": plain[name]} for name in names]
    return [
        tables.over_seeds(lines, config.num_seeds, caption),
        tables.titled(agreement, "Agreement of the workers in synchronous local SGD", "with 95 % confidence intervals"),
    ]


def plot(results: Results, _: Config) -> Figure:
    """Loss against the outer step, and the change of the loss by each difference between the methods."""
    figure, [[left, right]] = figures.panels(1, 2, height=3.2)
    plain = results.where(by_speed=False, is_constant=False, rate_factor=1.0)
    panels.lines(left, plain, "outer_step", "loss", by="method")
    left.set(xlabel="outer step size ε", ylabel="held-out loss", xscale="log")
    figures.plain_ticks(left, list(plain.by("outer_step")))
    left.legend()

    comparisons = compared(results)
    gains = bands.of_mean(np.stack([comparison.gain(results) for comparison in comparisons], axis=1))
    panels.bars(right, gains, [comparison.text for comparison in comparisons])
    right.axvline(0, color=figures.GREY, linewidth=0.8)
    right.set_xlabel("decrease of the held-out loss")
    right.locator_params(axis="x", nbins=4)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
