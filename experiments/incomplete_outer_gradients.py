"""What does DiLoCo lose if outer gradients are pruned or do not arrive, or if it starts without pretraining?

A decoder-only transformer is trained on an English dictionary by the protocol of arXiv 2311.08105 (read), scaled down.
One worker pretrains it by AdamW. DiLoCo then continues for many rounds, with a different part of the text for each
worker. The learning rate warms up in both stages, and decays over all steps. Each run changes one thing:

    pruned       the share of each worker's outer gradient that is not sent: its smallest numbers
    lost         the probability that a worker's outer gradient does not arrive at all
    pretrained   the share of all steps that is spent on pretraining
    compared     what follows pretraining: one worker, data-parallel AdamW, plain averaging, or DiLoCo on i.i.d. shards

Measured is the held-out perplexity of the server's model after equally many steps. The published values (tables 2, 3
and 6, figures 3 and 8, one run each) are those of much larger models, whose outer gradients were pruned by sign.

As in the paper, a worker whose outer gradient is lost continues from its own parameters. The paper does not say how
the mean changes, so that of its algorithm 1 stays: differences from the server's model, divided by the number of all
workers. A lost one counts as 0.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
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

from elastic_jax import bands, base, compressors, figures, run, stacked
from elastic_jax._reports.console import report
from elastic_jax.algorithms import outer_optimizer_sgd, synchronous_sgd
from elastic_jax.bands import Band
from experiments.parts import jobs, language_training, panels, ratios, record, runs, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import OURS, PAPER, Claim, Rule, at_most, between, claim, listed, pick
from experiments.parts.settings import CHOICES

QUESTION = question_of(__doc__)
ANSWER = (
    "About 1 % of perplexity if half of their numbers are pruned, 17 % if half are lost, and nothing measurable "
    "without pretraining. Unchanged, it is about as good as data-parallel training."
)

PAPER_CORPUS = {"text": "c4.txt"}
"""The field and the name of the file by which `--set` gives the paper's own corpus."""
PRUNED = "pruned"
LOST = "lost"
PRETRAINED = "pretrained"
ALONE = "one worker"
PARALLEL = "data-parallel"
AVERAGING = "plain averaging"
IID = "i.i.d. shards"
CLAIM_IDS = {
    PRUNED: "pruned",
    LOST: "lost",
    PRETRAINED: "pretraining",
    ALONE: "alone",
    PARALLEL: "parallel",
    AVERAGING: "averaging",
    IID: "iid",
}
COMPARED = (ALONE, PARALLEL, AVERAGING, IID)
ALLOWED = 1.05
"""Largest ratio of perplexities that counts as a small loss."""
LITTLE = 1.02
"""The same for different shards against i.i.d. ones."""
PUBLISHED: Mapping[tuple[str, float], float] = {
    (ALONE, 0.0): 16.23 / 15.02,
    (PARALLEL, 0.0): 15.30 / 15.02,
    (IID, 0.0): 15.08 / 15.02,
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
    compared: tuple[str, ...] = field(default=(), metadata={CHOICES: lambda: COMPARED})
    """Other ways to continue after pretraining."""
    warm_up: int = 0
    """Steps of each stage in which the learning rate rises to a cosine over the whole run; with 0 it is constant."""
    pretrains_alone: bool = False
    """If true, as in the paper, pretraining has the mini-batch of one worker; otherwise those of all."""
    lost_keeps_params: bool = False
    """If true, as in the paper, a worker whose outer gradient is lost does not receive the server's parameters."""


PROTOCOL = Config(compared=COMPARED, warm_up=40, pretrains_alone=True, lost_keeps_params=True)
"""The paper's protocol, which all sizes follow."""
SMALL = replace(PROTOCOL, num_steps=3520, inner_rate=0.008, pruned=(0.5,), lost=(0.5,), pretrained=(0.0,), num_seeds=3)
"""A 25th of the paper's steps: 960 of pretraining, then 128 rounds."""
SIZES: Mapping[str, Config] = {
    "smoke": replace(SMALL, **language_training.TINY, num_test=64, num_steps=60, inner_rate=0.004, warm_up=4),
    "small": replace(SMALL, compared=(ALONE, PARALLEL, AVERAGING)),
    "paper": replace(PROTOCOL, **language_training.MEDIUM, num_steps=8800, period=50, warm_up=100, inner_rate=1e-3),
}


class Setting(NamedTuple):
    """A change and its value."""

    changed: str = ""
    """`PRUNED`, `LOST`, `PRETRAINED` or one of `COMPARED`; empty: nothing."""
    value: float = 0.0

    @property
    def title(self) -> str:
        """For tables and claims."""
        if self.changed in COMPARED:
            return self.changed
        return f"{100 * self.value:g} % {self.changed}" if self.changed else "unchanged"


Stage = tuple[base.Problem, base.Algorithm]
"""Pretraining, or the training that follows it."""


def measure(config: Config, run_dir: Path) -> Results:
    """Train all settings; `loss` is that of the model on held-out windows, nats a token."""
    single = build_problem(config, ALONE if config.pretrains_alone else PARALLEL)
    workers = build_problem(config)
    pretraining = single, synchronous_sgd.build(single.oracle, num_workers=1, optimizer=adam(config))

    def measure_setting(setting: Setting) -> Result:
        problem = build_problem(config, setting.changed) if setting.changed in COMPARED else workers
        stages = pretraining, (problem, build(config, problem, setting))
        name = f"{setting.changed or 'usual'}_{setting.value:g}".replace(" ", "_")
        seeds = record.kept_seeds(run_dir, name, config.num_seeds, partial(train, config, stages, setting, run_dir))
        report(f"{setting.title}: perplexity {np.exp(seeds['loss'].mean()):.4g}")
        return {**setting._asdict(), **seeds}

    return Results(jobs.each(measure_setting, settings(config)))


def settings(config: Config) -> list[Setting]:
    """Return the unchanged setting, then the comparisons, then all changes."""
    changed = {PRUNED: config.pruned, LOST: config.lost, PRETRAINED: config.pretrained}
    varied = [Setting(change, value) for change, values in changed.items() for value in values]
    return [Setting(), *map(Setting, config.compared), *varied]


def build_problem(config: Config, way: str = "") -> base.Problem:
    """Build the problem of DiLoCo or of one of `COMPARED`; data-parallel training is one worker with all examples."""
    model = partial(config.problem, config.load(), batch_size=config.batch_size, seed=config.seed)
    if way == ALONE:
        return model(num_workers=1)
    if way == PARALLEL:
        return model(num_workers=1, batch_size=config.num_workers * config.batch_size)
    return model(
        num_workers=config.num_workers, split=language_training.ALIKE if way == IID else language_training.DIFFERENT
    )


def pretraining_steps(config: Config, setting: Setting) -> int:
    """Return the steps of a setting that are pretraining, rounded to whole rounds."""
    share = setting.value if setting.changed == PRETRAINED else config.usual
    return round(share * config.num_steps / config.period) * config.period


def adam(config: Config, num_done: int = 0) -> optax.GradientTransformation:
    """Return the AdamW optimiser of a stage that starts after `num_done` steps."""
    decay = optax.cosine_decay_schedule(config.inner_rate, config.num_steps)

    def schedule(count: Any) -> Array:
        return jnp.minimum(1, (count + 1) / config.warm_up) * decay(num_done + count)

    return optax.adamw(schedule if config.warm_up else config.inner_rate, weight_decay=config.weight_decay)


def build(config: Config, problem: base.Problem, setting: Setting) -> base.Algorithm:
    """Build the algorithm that follows pretraining."""
    optimizer = adam(config, pretraining_steps(config, setting))
    if setting.changed in (ALONE, PARALLEL):
        return synchronous_sgd.build(problem.oracle, num_workers=1, optimizer=optimizer)
    nesterov = optax.sgd(config.outer_rate, momentum=0.9, nesterov=True)
    channels = {PRUNED: compressors.top_k(1 - setting.value), LOST: losing(setting.value)}
    diloco = outer_optimizer_sgd.build(
        problem.oracle,
        num_workers=config.num_workers,
        optimizer=optimizer,
        outer_optimizer=optax.sgd(1.0) if setting.changed == AVERAGING else nesterov,
        period=config.period,
        compressor=channels.get(setting.changed),
    )
    if setting.changed == LOST and config.lost_keeps_params:
        return keep_params_if_lost(diloco, channels[LOST])
    return diloco


def keep_params_if_lost(diloco: base.Algorithm, channel: compressors.Compressor) -> base.Algorithm:
    """Let a worker continue from its own parameters if `channel`, the compressor of `diloco`, loses its message."""

    def step(key: Array, state: outer_optimizer_sgd.State, data: base.PyTree) -> tuple[Any, base.Info]:
        state, info = diloco.step(key, state, data)
        # With the keys of the outer gradients, the channel loses the messages of the same workers.
        keys = stacked.worker_keys(base.split_key(key).messages, info.workers)
        has_arrived = compressors.compress_rows(channel, keys, jnp.ones(len(keys))) > 0
        unsynced_params = stacked.add(info.views, info.updates)  # within a round, these are `local_params` already
        local_params = stacked.where_rows(has_arrived, state.local_params, unsynced_params)
        shift = stacked.worker_mean(stacked.subtract(local_params, unsynced_params))
        return state._replace(local_params=local_params), info._replace(shift=shift)

    return diloco._replace(step=step)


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


def start(config: Config, stage: Stage, run_dir: Path, num_steps: int, number: int) -> base.Params:
    """Return the parameters of a seed after so many steps of pretraining."""
    params = stage[0].init(runs.key_of(config.seed, number))
    if not num_steps:
        return params

    def pretrain() -> dict[str, Any]:
        trained = follow(config, stage, params, num_steps, number)
        return {"vector": ravel_pytree(trained.params)[0]}

    pretrained = record.kept(run_dir, f"start_{num_steps}_{number}", pretrain, is_lasting=True)
    return ravel_pytree(params)[1](jnp.asarray(pretrained["vector"]))


def train(config: Config, stages: tuple[Stage, Stage], setting: Setting, run_dir: Path, number: int) -> dict[str, Any]:
    """Train one seed: pretraining, then the second stage for the remaining steps."""
    pretraining, second = stages
    num_done = pretraining_steps(config, setting)
    params = start(config, pretraining, run_dir, num_done, number)
    if setting.changed in (ALONE, PARALLEL):  # the same seed would draw the examples of pretraining again
        config = replace(config, seed=config.seed + 1)
    trained = follow(config, second, params, config.num_steps - num_done, number)
    return {"loss": second[0].evaluate(trained.model_params)["test_loss"]}


def follow(config: Config, stage: Stage, params: base.Params, num_steps: int, number: int) -> run.Result:
    """Run `num_steps` of a stage with the random numbers and examples of a seed."""
    problem, algorithm = stage
    key = runs.key_of(config.seed + 1, number)
    return runs.train(algorithm, params, problem.data, num_steps=num_steps, key=key)


def perplexities(results: Results, level: float = bands.LEVEL) -> Band:
    """Return the ratios of perplexities to that of the first, unchanged setting: [m], seeds paired."""
    losses = results["loss"]
    return ratios.geometric(losses - losses[:, :1], level)


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge the ratio of each setting to the unchanged one; the texts of the claims contain the published ratios."""
    changed = changes(results)[1:]
    band = perplexities(results, bands.simultaneous(len(changed)))
    for index, setting in enumerate(changed, start=1):
        published = f" (published: {PUBLISHED[setting]:.3f})" if setting in PUBLISHED else ""
        text = f"{setting.title} / unchanged: perplexity{published}"
        rule, source = expectation(config, setting)
        yield claim(text, pick(band, index), rule.simultaneous, source=source, id=CLAIM_IDS[setting.changed])


def expectation(config: Config, setting: Setting) -> tuple[Rule, str]:
    """Return the rule for a setting's ratio, and whose it is.

    The paper says which methods DiLoCo beats, and how much it loses without pretraining or half of its messages. It
    calls both kinds of shards comparable without a limit, and prunes in another way, so those limits are ours.
    """
    follows_paper = config.warm_up and config.pretrains_alone and config.lost_keeps_params
    if setting.changed == IID:
        return between(1 / LITTLE, None), OURS
    if setting.changed in COMPARED:
        return between(1, None), PAPER if follows_paper else OURS
    if follows_paper and setting in PUBLISHED and setting.changed != PRUNED:
        return between(None, PUBLISHED[setting]), PAPER
    return at_most(ALLOWED), OURS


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
    caption = "held-out text; ratios to the unchanged run, with 95 % confidence intervals"
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw the perplexity of each setting relative to the unchanged run; crosses are published values."""
    changed = changes(results)[1:]
    band = Band(*(end[1:] for end in perplexities(results)))
    figure, [[axis]] = figures.panels(1, 1, height=3.0)
    panels.bars(axis, band, [setting.title for setting in changed], color=figures.COLORS[0], label="ours")
    published = [PUBLISHED.get(setting, np.nan) for setting in changed]
    axis.plot(published, range(len(changed)), "x", color="black", label="published")
    axis.axvline(1, color=figures.GREY, linewidth=0.8)
    axis.set_xlabel(f"perplexity / that of unchanged DiLoCo with {config.num_workers} workers")
    figures.legend(figure, axis, columns=2)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
