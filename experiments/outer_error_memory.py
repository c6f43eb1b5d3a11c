"""What does error feedback on outer gradients save, and when does it hurt?

Workers train a decoder-only transformer by DiLoCo: after H steps of AdamW, they send how far their parameters have
moved. Here they send the largest 1/64 of these numbers, in two bits each, and each number is averaged over the workers
that sent it, as in SparseLoCo, arXiv 2508.15706 (second hand). The rest is lost, or, with error feedback,
multiplied by β and added to the next message. Training without error feedback is compared with β = 0.95, β = 1 and
uncompressed messages, each with plain outer steps and with Nesterov momentum 0.9. The outer learning rate of each
method is tuned by doubling and halving, on a separate seed and other held-out windows.

The text is LibreOffice's help in English and German. Workers have windows from the whole text, or different languages.
Size paper trains on an English dictionary, and on different parts of it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from elastic_jax import bands, compressors, figures
from elastic_jax._reports.console import report
from elastic_jax.bands import Band
from experiments.parts import jobs, language_training, panels, ratios, record, sweeps, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import Claim, above, below, claim
from experiments.parts.labels import Labels
from experiments.parts.language_training import ALIKE, DIFFERENT, LANGUAGES, MEDIUM, TINY, Rates, Setting, Trainer, Way

QUESTION = question_of(__doc__)
ANSWER = (
    "At equal bits, it lowers the perplexity by 10 to 17 % if it replaces outer momentum. With momentum, and in the "
    "first rounds, it can hurt."
)
CAPTION = (
    "Messages have the largest entries, in two bits each; error feedback keeps the share β of the rest. Outer steps "
    "are plain, or have Nesterov momentum."
)

FULL = "32 bits"
NONE = "no memory"
DECAYING = "β = 0.95"
KEPT = "β = 1"
MEMORIES: Mapping[str, bool | float] = {NONE: False, DECAYING: 0.95, KEPT: True}
"""{name: `error_feedback`} of the compressed methods."""
LABELS = Labels({NONE: "no error feedback"})
PLAIN = "plain"
NESTEROV = "Nesterov"
SPLITS = {ALIKE: "i.i.d. data", DIFFERENT: "different languages"}
MOMENTA: Mapping[str, float | None] = {PLAIN: None, NESTEROV: 0.9}
"""{outer optimiser: its momentum}."""
EFFECTS = tuple((outer, memory) for outer in MOMENTA for memory in (DECAYING, KEPT))
"""(Outer optimiser, memory) of the runs with a memory."""
STARTS: Mapping[str, Mapping[str, float]] = {
    PLAIN: {FULL: 1.0, NONE: 4.0, DECAYING: 1.0, KEPT: 1.0},
    NESTEROV: {FULL: 0.175, NONE: 0.35, DECAYING: 0.05, KEPT: 0.025},
}
"""{outer optimiser: {memory: learning rate at which the search starts}}."""


@dataclass(frozen=True)
class Config(language_training.Sizes):
    """Configuration of the experiment."""

    text: str = LANGUAGES
    num_subwords: int = 250
    num_train: int = 20_000
    width: int = 32
    num_workers: int = 4
    num_steps: int = 1000
    period: int = 5
    """H. There are 200 rounds, and sending every number once takes 64."""
    num_points: int = 16
    inner_rate: float = 0.004
    fraction: float = 1 / 64
    """Part of the numbers that is sent, in two bits each."""
    mean_over: str = field(default="senders", metadata={record.FORMERLY: "workers"})
    """Over whom an entry is averaged: its "senders", as in the code of SparseLoCo's authors, or all "workers"."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(**{**TINY, "period": 2}, num_test=32, num_steps=20, num_points=4, fraction=0.25),
    "small": Config(),
    "paper": Config(**MEDIUM, text="gcide", num_workers=8, num_steps=8700, period=30, inner_rate=1e-3),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Search for the outer learning rates, then train all methods on both splits."""
    trainer = Trainer(config, seed=config.seed, ways=ways(config))

    def measure_method(split: str, name: str) -> Result:
        outer, memory = name.split(", ")
        setting = Setting(name, config.num_workers, config.period)

        def cost(rate: float) -> float:
            """Return the last loss of another seed, on other held-out windows."""
            trained = trainer.train(setting, Rates(config.inner_rate, rate), config.num_seeds, split=split, half=1)
            return float(trained.losses[-1])

        def best_rate() -> float:
            return sweeps.best(sweeps.kept_search(run_dir, f"rate_{split}_{piece(name)}", cost, STARTS[outer][memory]))

        def train(number: int) -> record.Arrays:
            """Train one seed; `bits` are those that a worker has sent for each parameter when `loss` is measured."""
            trained = trainer.train(setting, Rates(config.inner_rate, best_rate()), number, split=split)
            bits = 32 * np.append(0.0, np.cumsum(trained.copies))[trained.steps]
            return {"steps": trained.steps, "bits": bits, "loss": trained.losses}

        seeds = record.kept_seeds(run_dir, f"{split}_{piece(name)}", config.num_seeds, train)
        perplexity = np.exp(seeds["loss"][:, -1].mean())
        report(f"{split}, {outer}, {LABELS[memory]}, rate {best_rate():g}: perplexity {perplexity:.4g}")
        return {"split": split, "outer": outer, "memory": memory, "rate": best_rate(), **seeds}

    return Results(jobs.each(measure_method, (ALIKE, DIFFERENT), trainer.ways))


def ways(config: Config) -> dict[str, Way]:
    """Return every outer optimiser with uncompressed messages, and with each memory."""
    compressor = compressors.top_k(config.fraction, scope="chunk", values=compressors.four_means())
    parts: dict[str, dict[str, Any]] = {FULL: {}} | {
        name: {"compressor": compressor, "error_feedback": feedback, "mean_over": config.mean_over}
        for name, feedback in MEMORIES.items()
    }
    return {
        f"{outer}, {name}": Way(partial(language_training.diloco, momentum=momentum, **part))
        for outer, momentum in MOMENTA.items()
        for name, part in parts.items()
    }


def piece(name: str) -> str:
    """Return a name for files."""
    return record.piece_name(name.replace("β =", "decay"))


def effect(results: Results, split: str, outer: str, memory: str, *, level: float = bands.LEVEL) -> Band:
    """Return the last perplexity relative to that without a memory and with the same outer optimiser, seeds paired."""
    rows = results.where(split=split, outer=outer)
    loss, reference_loss = (rows.only(memory=name)["loss"][:, -1] for name in (memory, NONE))
    return ratios.geometric(loss - reference_loss, level)


def saved(row: Result, full: Result) -> Band | str:
    """Return how many times as many bits the uncompressed run `full` needs for the last loss of `row`.

    If a seed of `full` does not reach that loss, return `tables.ENDED`.
    """
    factors = []
    for bits, loss, full_bits, full_loss in zip(row["bits"], row["loss"], full["bits"], full["loss"], strict=True):
        is_sent = full_bits > 0
        lowest = np.minimum.accumulate(full_loss[is_sent])
        factors.append(np.interp(-loss[-1], -lowest, np.log(full_bits[is_sent])) - np.log(bits[-1]))
    return tables.unless_ended(ratios.geometric(np.array(factors)), row["loss"][:, -1] < full["loss"].min(axis=1))


def titles(config: Config) -> dict[str, str]:
    """Return the title of each split."""
    return SPLITS if config.text == LANGUAGES else {**SPLITS, DIFFERENT: "non-IID data"}


def claims(results: Results, config: Config) -> list[Claim]:
    """Judge that a memory helps with plain outer steps, and hurts with outer momentum."""
    level = bands.simultaneous(len(SPLITS) * len(EFFECTS))
    return [
        claim(
            f"{title}, {outer} outer steps: perplexity with {memory} / without error feedback",
            effect(results, split, outer, memory, level=level),
            (below(1) if outer == PLAIN else above(1)).simultaneous,
            id="helps" if outer == PLAIN else "harms",
        )
        for split, title in titles(config).items()
        for outer, memory in EFFECTS
    ]


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a table for each split."""
    split_tables = []
    for split, rows in results.groups("split"):
        lines = [
            {
                "outer steps": row["outer"],
                "error feedback": LABELS[row["memory"]],
                "rate": row["rate"],
                "bits a parameter": row["bits"][:, -1].mean(),
                "perplexity": np.exp(row["loss"][:, -1].mean()),
                "saves": None if row["memory"] == FULL else saved(row, rows.only(outer=PLAIN, memory=FULL)),
                "ratio": None if row["memory"] == NONE else effect(results, split, row["outer"], row["memory"]),
            }
            for row in rows
        ]
        caption = (
            f"{config.num_seeds} seeds, 95 % confidence intervals; saves: how many times as many bits plain outer "
            "steps need for this perplexity in 32 bits; ratio: to the perplexity without error feedback"
        )
        split_tables.append(tables.titled(lines, titles(config)[split], caption))
    return split_tables


def plot(results: Results, config: Config) -> Figure:
    """Draw the perplexity against the bits sent, and the effect of a memory with and without outer momentum."""
    figure, axes = figures.panels(1, 3, height=2.8, width_ratios=(1, 1, 0.9))
    *curves, effects = axes[0]
    for panel, (axis, (split, rows)) in enumerate(zip(curves, results.groups("split"), strict=True)):
        for index, row in enumerate(rows.where(outer=PLAIN)):
            is_sent = row["bits"][0] > 0
            figures.draw(
                axis,
                row["bits"][0, is_sent],
                ratios.geometric(row["loss"][:, is_sent]),
                label=LABELS[row["memory"]],
                **panels.LOOKS[index],
            )
        panels.logarithmic(axis, xlabel="bits sent for each parameter", title=titles(config)[split])

        estimates = [effect(results, split, outer, memory) for outer, memory in EFFECTS]
        names = [f"{memory}, {outer}" for outer, memory in EFFECTS]
        panels.bars(
            effects,
            Band(*np.transpose(estimates)),
            names,
            color=figures.COLORS[4 + panel],
            shift=0.3 * panel - 0.15,
            label=titles(config)[split],
        )
    effects.axvline(1, color=figures.GREY, linewidth=0.8)
    effects.set(xlabel="perplexity with / without\nerror feedback")
    curves[0].set_ylabel("perplexity on held-out text")
    figures.legend(figure, axes, columns=6)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
