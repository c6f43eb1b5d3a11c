"""What does DiLoCo lose if outer gradients are pruned or do not arrive, or if it starts without pretraining?

A decoder-only transformer is trained on an English dictionary by DiLoCo. Workers have different parts of the text, and
start after pretraining by AdamW with equally many examples per step. Each run changes one thing:

    pruned       the share of each worker's outer gradient that is not sent: its smallest numbers
    lost         the probability that a worker's outer gradient does not arrive at all
    pretrained   the share of all steps that is spent on pretraining

Measured is the held-out perplexity of x after equally many steps. The published values (arXiv 2311.08105 (read), table
6, figures 3 and 8, one run each) are those of much larger models, whose outer gradients were pruned by sign. Here a
lost outer gradient counts as 0 in the mean, and its worker still receives the new parameters.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jax.flatten_util import ravel_pytree
from matplotlib.figure import Figure

from elastic_jax import bands, base, compressors, figures, run
from elastic_jax._reports.console import report
from elastic_jax.algorithms import outer_optimizer_sgd, synchronous_sgd
from elastic_jax.bands import Band
from experiments.parts import jobs, language_training, ratios, record, runs, tables
from experiments.parts.experiment import Result, Results, experiment
from experiments.parts.judging import PAPER, Claim, at_most, claim_each
from experiments.parts.language_training import DIFFERENT, LARGE, TINY

QUESTION = (__doc__ or "").splitlines()[0]
ANSWER = "Almost nothing if half of them are pruned, 12 % of perplexity if half are lost, 13 % without pretraining."

PRUNED, LOST, PRETRAINED = "pruned", "lost", "pretrained"
ALLOWED = 1.05
"""Largest ratio of perplexities that counts as a small loss."""
PUBLISHED: Mapping[tuple[str, float], float] = {
    (PRUNED, 0.25): 15.01 / 15.02,
    (PRUNED, 0.5): 15.08 / 15.02,
    (PRUNED, 0.75): 15.27 / 15.02,
    (LOST, 0.5): 1.021,
    (PRETRAINED, 0.0): 15.12 / 15.02,
}
"""{(changed parameter, value): published ratio of the perplexity to that of the unchanged run}."""


@dataclass(frozen=True)
class Config(language_training.Sizes):
    """Configuration of the experiment."""

    num_steps: int = 600
    """Steps of a run, including those of pretraining."""
    inner_rate: float = 0.004
    outer_rate: float = 0.7
    pruned: tuple[float, ...] = (0.25, 0.5, 0.75)
    """Shares of the entries of an outer gradient that are pruned."""
    lost: tuple[float, ...] = (0.1, 0.3, 0.5)
    """Shares of the outer gradients that are lost."""
    pretrained: tuple[float, ...] = (0.0, 0.15, 0.55)
    """Shares of the steps that are pretraining."""
    usual: float = 0.27
    """Share of pretraining in all other settings."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        **TINY,
        num_test=64,
        num_steps=60,
        pruned=(0.5,),
        lost=(0.5,),
        pretrained=(0.0,),
    ),
    "small": Config(),
    "paper": Config(
        **LARGE,
        width=896,
        num_layers=3,
        num_steps=8800,
        period=100,
        inner_rate=4e-4,
    ),
}


class Setting(NamedTuple):
    """A change and its value."""

    changed: str = ""
    """`PRUNED`, `LOST` or `PRETRAINED`; empty: nothing."""
    value: float = 0.0

    @property
    def title(self) -> str:
        """For tables and claims."""
        return f"{100 * self.value:g} % {self.changed}" if self.changed else "unchanged"


Stage = tuple[base.Problem, base.Algorithm]
"""Pretraining by AdamW, for a single worker that has the examples of all in each step; or DiLoCo."""


def measure(config: Config, run_dir: Path) -> Results:
    """Train all settings; `loss` is that of x on held-out windows, nats a token."""
    single, workers = build_problems(config)
    pretraining = single, synchronous_sgd.build(single.oracle, num_workers=1, optimizer=adam(config))

    def one(setting: Setting) -> Result:
        stages = pretraining, (workers, build(config, workers, setting))
        name = f"{setting.changed or 'usual'}_{setting.value:g}"
        kept = record.kept_seeds(run_dir, name, config.num_seeds, partial(train, config, stages, setting, run_dir))
        report(f"{setting.title}: perplexity {np.exp(kept['loss'].mean()):.4g}")
        return {**setting._asdict(), **kept}

    return Results(jobs.each(one, settings(config)))


def settings(config: Config) -> list[Setting]:
    """Return the unchanged setting, then all changes."""
    changed = {PRUNED: config.pruned, LOST: config.lost, PRETRAINED: config.pretrained}
    return [Setting(), *(Setting(what, value) for what, values in changed.items() for value in values)]


def build_problems(config: Config) -> tuple[base.Problem, base.Problem]:
    """Build two problems: pretraining on the examples of all workers, and workers with different parts of the text."""
    model = partial(config.problem, config.load(), seed=config.seed)
    return (
        model(num_workers=1, batch_size=config.num_workers * config.batch_size),
        model(num_workers=config.num_workers, batch_size=config.batch_size, split=DIFFERENT),
    )


def adam(config: Config) -> optax.GradientTransformation:
    """Return the AdamW optimiser of pretraining and of each worker."""
    return optax.adamw(config.inner_rate, weight_decay=config.weight_decay)


def build(config: Config, problem: base.Problem, setting: Setting) -> base.Algorithm:
    """Build DiLoCo with pruned or lost outer gradients."""
    ways = {PRUNED: compressors.top_k(1 - setting.value), LOST: losing(setting.value)}
    return outer_optimizer_sgd.build(
        problem.oracle,
        num_workers=config.num_workers,
        optimizer=adam(config),
        outer_optimizer=optax.sgd(config.outer_rate, momentum=0.9, nesterov=True),
        period=config.period,
        compressor=ways.get(setting.changed),
    )


def losing(probability: float) -> compressors.Compressor:
    """Return C(w) = 0 with this probability, else w: a message that may get lost and then counts as 0."""

    def encode(key: Array, message: base.PyTree) -> base.PyTree:
        arrives = jax.random.bernoulli(key, 1 - probability)
        return jax.tree.map(lambda leaf: jnp.where(arrives, leaf, 0), message)

    return compressors.identity()._replace(
        encode=encode,
        contraction_factor=lambda _: 1 - probability,
        variance_factor=lambda _: None,  # lost messages are not compensated, and the mean of C(w) is not w
        is_pathwise=False,
    )


def start(config: Config, stage: Stage, run_dir: Path, share: float, number: int) -> tuple[int, base.Params]:
    """Pretrain a seed for whole rounds; return the number of steps and the parameters."""
    num_steps = round(share * config.num_steps / config.period) * config.period
    params = stage[0].init(run.seed_key(jax.random.key(config.seed), number))
    if not num_steps:
        return 0, params

    def pretrain() -> dict[str, Any]:
        trained = follow(config, stage, params, num_steps, number)
        return {"vector": ravel_pytree(trained.params)[0]}

    pretrained = record.kept(run_dir, f"start_{num_steps}_{number}", pretrain, is_lasting=True)
    return num_steps, ravel_pytree(params)[1](jnp.asarray(pretrained["vector"]))


def train(config: Config, stages: tuple[Stage, Stage], setting: Setting, run_dir: Path, number: int) -> dict[str, Any]:
    """Train one seed: pretraining, then DiLoCo for the remaining steps."""
    share = setting.value if setting.changed == PRETRAINED else config.usual
    pretraining, diloco = stages
    num_done, params = start(config, pretraining, run_dir, share, number)
    trained = follow(config, diloco, params, config.num_steps - num_done, number)
    return {"loss": diloco[0].evaluate(trained.model_params)["test_loss"]}


def follow(config: Config, stage: Stage, params: base.Params, num_steps: int, number: int) -> run.Result:
    """Run `num_steps` of a stage with the random numbers and examples of a seed."""
    problem, algorithm = stage
    key = run.seed_key(jax.random.key(config.seed + 1), number)
    return runs.train(algorithm, params, problem.data, num_steps=num_steps, key=key)


def perplexities(results: Results, level: float = bands.LEVEL) -> Band:
    """Return the ratios of perplexities to that of the first, unchanged setting: [m], seeds paired."""
    losses = results["loss"]
    return ratios.geometric(losses - losses[:, :1], level)


def claims(results: Results, _: Config) -> list[Claim]:
    """Judge that every change costs little; the texts of the claims contain the published ratios."""
    changed = changes(results)[1:]
    band = Band(*(end[1:] for end in perplexities(results, bands.simultaneous(len(changed)))))
    names = [
        f"{each.title} / unchanged: perplexity" + (f" (published: {PUBLISHED[each]:.3f})" if each in PUBLISHED else "")
        for each in changed
    ]
    return claim_each("{}", band, at_most(ALLOWED), names, source=PAPER)


def changes(results: Results) -> list[Setting]:
    """Return the setting of each result."""
    return [Setting(row["changed"], row["value"]) for row in results]


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each setting."""
    lines = [
        {
            "changed": setting.title,
            "perplexity": np.exp(row["loss"].mean()),
            "ratio": Band(*ends) if setting.changed else None,
            "published": PUBLISHED.get(setting),
        }
        for setting, row, *ends in zip(changes(results), results, *perplexities(results), strict=True)
    ]
    caption = "held-out text; ratios to the unchanged run, with 95 % bands"
    return [tables.titled(lines, title=f"{config.num_seeds} seeds", caption=caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw the perplexity relative to the unchanged run against each changed value; crosses are published values."""
    figure, axes = figures.panels(1, 3, height=2.6, sharey=True)
    labels = {PRUNED: "share pruned", LOST: "drop probability", PRETRAINED: "share of pretraining"}
    for axis, (changed, label) in zip(axes[0], labels.items(), strict=True):
        own = results.where(changed=("", changed))
        unchanged = config.usual if changed == PRETRAINED else 0.0
        places = np.array([unchanged, *own["value"][1:]])
        order = places.argsort()
        band = Band(*(end[order] for end in perplexities(own)))
        figures.draw(axis, places[order], band, color=figures.COLORS[0], marker="o", label="ours")
        theirs = {value: ratio for (what, value), ratio in PUBLISHED.items() if what == changed} | {unchanged: 1.0}
        axis.plot([*theirs], [*theirs.values()], "x", color="black", label="published")
        axis.set(xlabel=label)
    axes[0, 0].set_ylabel("perplexity / that of the unchanged run")
    figures.legend(figure, axes, columns=2)
    return figure


main = experiment(QUESTION, measure, table=table, claims=claims, plot=plot)
