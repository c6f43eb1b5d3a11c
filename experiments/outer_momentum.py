"""Does DiLoCo-style outer momentum close the gap to data-parallel training at H = 50?

Data-parallel training takes one AdamW step on the mean gradient of all workers. Workers that take their own AdamW steps
and average only every H steps send 1/H as much, but end at a higher loss: the gap. An outer optimiser treats the change
over a round as a gradient. How much of the gap does it close, with equally many steps and examples?

Plain averaging, DiLoCo's Nesterov momentum, SlowMo and Adam are compared on a convolutional network for CIFAR-10, with
i.i.d. or different shards. In further runs the inner states are kept, averaged or reset, and messages are sent in
fragments, late, and in four bits. The measure is the held-out loss after the last step: of the server's model if there
is an outer optimiser, else of x. Intervals are over paired seeds: a seed is one split and one order of examples for all
methods.

All learning rates are tuned at H = 50, by doubling and halving until both sides are worse, on separate seeds and other
held-out images: first the inner rate with the published outer rate, then the outer rate, if there is one. Every method,
including synchronous training, has its own inner rate. The other periods and the variants use the rates of H = 50.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from elastic_jax import bands, figures
from elastic_jax._reports.console import report
from elastic_jax.bands import Band
from experiments.parts import images, jobs, outer_training, panels, ratios, record, sweeps, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import OURS, PAPER, Claim, above, at_least, at_most, claim, claim_each, listed
from experiments.parts.outer_training import (
    AVERAGING,
    FOUR_BITS,
    FRAGMENTS,
    NESTEROV,
    OUTER,
    PUBLISHED,
    STATES,
    STREAMING,
    SYNCHRONOUS,
    Rates,
    Setting,
    Trainer,
)
from experiments.parts.splits import IID

QUESTION = question_of(__doc__)
ANSWER = "Not on these images. With i.i.d. shards SlowMo may; if they differ, averaging the AdamW states halves it."
CAPTION = "Workers average every H steps. On the right, 0 is plain averaging and 1 is synchronous training."

ALLOWED = 0.01
"""Share of the loss that fragments, late messages or four bits may cost."""
EXACT = 1e-6
"""Tolerance of counted bits, which are in single precision."""


@dataclass(frozen=True)
class Config(outer_training.Sizes):
    """Configuration of the experiment."""

    alphas: tuple[float, ...] = (IID, 0.1)
    """Concentrations of the Dirichlet splits; ∞ makes the shards i.i.d."""
    period: int = 50
    """H at which methods are compared."""
    periods: tuple[int, ...] = (1, 5, 10, 20, 50, 100)
    """Divisors of the number of steps; `period` is one of them."""
    outer: tuple[str, ...] = tuple(OUTER)
    """The outer optimisers that are compared, among them Nesterov."""
    variants: tuple[str, ...] = (*STATES, *STREAMING)
    step_size: float = 0.004
    """Initial inner learning rate of searches."""
    num_points: int = 10
    """Points of a curve; each is a mean over equally many steps."""
    num_seeds: int = 5
    num_tuning_seeds: int = 1
    """Number of further seeds, on which learning rates are tuned."""
    seed: int = 0


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        **images.TINY,
        num_examples=1000,
        num_test=150,
        alphas=(IID,),
        num_workers=4,
        batch_size=4,
        num_steps=100,
        periods=(10, 50),
        outer=(NESTEROV,),
        variants=(FRAGMENTS, FOUR_BITS),
        step_size=0.008,
    ),
    "small": Config(num_steps=1500, periods=(10, 50, 150)),
    "paper": Config(
        **images.LARGE,
        num_examples=50_000,
        num_test=5000,
        batch_size=32,
        num_steps=20_000,
        periods=(1, 5, 10, 20, 50, 100, 200, 500),
        num_points=50,
        num_seeds=10,
        num_tuning_seeds=3,
    ),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Search for the learning rates of each method, then train all settings on all splits."""
    trainer = Trainer(config, config.alphas, num_seeds=config.num_seeds + config.num_tuning_seeds, seed=config.seed)

    def measure_setting(alpha: float, setting: Setting) -> Result:
        def search(name: str, cost: Callable[[float], float], start: float) -> float:
            return sweeps.best(sweeps.kept_search(run_dir, f"{alpha:g}_rate_{name}", cost, start))

        rates = partial(best_rates, config, setting.method, partial(cost, config, trainer, alpha), search)
        name = f"{alpha:g}_{setting.name}"
        seeds = record.read_undivided(run_dir, name) or record.kept_seeds(
            run_dir, name, config.num_seeds, lambda number: train(config, trainer, alpha, setting, rates(), number)
        )
        report(f"{split(alpha)}, {setting.title}, H = {setting.period}: loss {seeds['last'].mean():.4f}")
        return result(config, alpha, setting, rates(), seeds)

    return Results(jobs.each(measure_setting, config.alphas, settings(config)))


def result(config: Config, alpha: float, setting: Setting, rates: Rates, kept: record.Arrays) -> Result:
    """Return the held-out loss at x after the last step, and the workers' training losses during the run.

    `copies` counts how often a worker sends all parameters, `peak` how much of that falls on its busiest step.
    """
    return {
        "alpha": alpha,
        **setting._asdict(),
        "inner_rate": rates.inner,
        "outer_rate": rates.outer,
        "copies": float(np.max(kept["copies"])),
        "peak": float(np.max(kept["peak"])),
        "loss": kept["last"],
        "steps": (np.arange(config.num_points) + 0.5)[None] * (config.num_steps / config.num_points),
        "training_loss": kept["losses"],
    }


def split(alpha: float) -> str:
    """Return the name of a split."""
    return "shards i.i.d." if alpha == IID else f"Dirichlet {alpha:g}"


def settings(config: Config) -> list[Setting]:
    """Return all reported settings."""
    outer = [name for name in config.outer if name != NESTEROV]
    return [
        Setting(SYNCHRONOUS),
        *(Setting(method, period) for method in (AVERAGING, NESTEROV) for period in config.periods),
        *(Setting(method, config.period) for method in (PUBLISHED, *outer)),
        *(Setting(AVERAGING if name in STATES else NESTEROV, config.period, name) for name in config.variants),
    ]


Search = Callable[[str, Callable[[float], float], float], float]
"""`search(name, cost, start)` returns the best learning rate."""


def best_rates(config: Config, method: str, cost: Callable[[Setting, Rates], float], search: Search) -> Rates:
    """Return the learning rates of a method, tuned as the module's docstring describes."""
    tuned = NESTEROV if method == PUBLISHED else method
    setting = Setting(tuned, 1 if method == SYNCHRONOUS else config.period)
    start = OUTER[tuned].rate if tuned in OUTER else 1.0
    inner = search(f"{tuned}_inner", lambda rate: cost(setting, Rates(rate, start)), config.step_size)
    if method not in OUTER:
        return Rates(inner, start)
    return Rates(inner, search(f"{tuned}_outer", lambda rate: cost(setting, Rates(inner, rate)), start))


def cost(config: Config, trainer: Trainer, alpha: float, setting: Setting, rates: Rates) -> float:
    """Return the mean loss on the tuning images, over the tuning seeds."""
    numbers = range(config.num_seeds, config.num_seeds + config.num_tuning_seeds)
    return float(np.mean([trainer.train(alpha, setting, rates, number).search_loss for number in numbers]))


def train(
    config: Config, trainer: Trainer, alpha: float, setting: Setting, rates: Rates, number: int
) -> dict[str, Any]:
    """Train one seed of a setting."""
    loss, _, losses, copies = trainer.train(alpha, setting, rates, number)
    return {
        "last": loss,
        "losses": losses.reshape(config.num_points, -1).mean(axis=1),
        "copies": copies.sum(),
        "peak": copies.max(),
    }


def loss_of(own: Results, method: str, period: int = 1) -> np.ndarray:
    """Return the final loss of a plain method, on one split: [S]."""
    return own.only(method=method, period=period, variant="")["loss"]


def gap(own: Results, config: Config) -> np.ndarray:
    """Return the loss of plain averaging minus that of synchronous training, on one split: [S]."""
    return loss_of(own, AVERAGING, config.period) - loss_of(own, SYNCHRONOUS)


def closed(own: Results, row: Result, config: Config) -> Band:
    """Return the closed share of the gap: 0 for plain averaging, 1 for synchronous training, NaN without a gap."""
    if not bands.of_mean(gap(own, config)).low > 0:
        return Band(*np.full(3, np.nan))
    return ratios.signed(loss_of(own, AVERAGING, config.period) - row["loss"], gap(own, config))


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that there is a gap, that it grows with H, that momentum closes it, and that sending less costs little."""
    for alpha, rows in results.groups("alpha"):
        where = split(alpha)
        text = f"{where}: loss of averaging with H = {config.period} minus that of synchronous training, the gap"
        yield claim(text, gap(rows, config), above(0), id="gap")
        longest = max(config.periods)
        shortest = min(config.periods)
        growth = loss_of(rows, AVERAGING, longest) - loss_of(rows, AVERAGING, shortest)
        text = f"{where}: loss of averaging with H = {longest} minus that with H = {shortest}"
        yield claim(text, growth, above(0), id="longer_period")
        averaging = loss_of(rows, AVERAGING, config.period)
        for method in config.outer:
            gain = averaging - loss_of(rows, method, config.period)
            text = f"{where}, {method}: loss of averaging minus its own"
            source = PAPER if method == NESTEROV else OURS
            band = bands.of_mean(gain, bands.simultaneous(len(config.outer)))
            yield claim(text, band, above(0).simultaneous, source=source, id="against_averaging")
        remaining_gap = loss_of(rows, SYNCHRONOUS) - loss_of(rows, NESTEROV, config.period)
        text = f"{where}, {NESTEROV}: loss of synchronous training minus its own, the whole gap"
        yield claim(text, remaining_gap, at_least(0, "high"), id="closes_gap")
        yield from streaming_claims(rows.where(method=NESTEROV, period=config.period), where, averaging.mean(), config)


@listed
def streaming_claims(own: Results, where: str, averaging: float, config: Config) -> Iterator[Claim]:
    """Judge that fragments make messages smaller, that four bits send an eighth, and that neither costs much."""
    whole = own.only(variant="")
    streamed = own.where(variant=STREAMING)
    change = streamed["loss"] - whole["loss"][:, None]
    text = f"{where}, {{}}: loss minus that without fragments"
    yield from claim_each(text, change, at_most(ALLOWED * averaging, "middle"), streamed["variant"], id="fragments")
    fragmented, four_bits = (own.only(variant=variant) for variant in (FRAGMENTS, FOUR_BITS))
    total = fragmented["copies"] / whole["copies"]
    peak = fragmented["peak"] / whole["peak"]
    text = f"{where}, {FRAGMENTS}: largest message / that without fragments, at equal total bits"
    holds = abs(total - 1) < EXACT and 1 / config.num_fragments <= peak < 1
    yield Claim.exact(text, f"from 1/{config.num_fragments} to 1", peak, holds=holds, id="largest_message")
    share = four_bits["copies"] / whole["copies"]
    text = f"{where}, {FOUR_BITS}: total bits / those without fragments"
    yield Claim.exact(text, "from 1/8 to 1/7", share, holds=1 / 8 <= share <= 1 / 7, id="total_bits")


def at_period(own: Results, config: Config) -> list[Result]:
    """Select synchronous training, and all methods with H = `period`."""
    return [row for row in own if row["period"] == config.period or row["method"] == SYNCHRONOUS]


def title(row: Result) -> str:
    """Return the name of a method."""
    return Setting(row["method"], variant=row["variant"]).title


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show synchronous training, and all methods with H = `period`."""
    lines = []
    for alpha, rows in results.groups("alpha"):
        has_gap = bands.of_mean(gap(rows, config)).low > 0
        for row in at_period(rows, config):
            share: Band | str | None = closed(rows, row, config)
            if title(row) in (SYNCHRONOUS, AVERAGING):
                share = None
            elif not has_gap:
                share = "no gap"
            lines.append(
                {
                    "": title(row),
                    "shards": split(alpha),
                    "inner rate": row["inner_rate"],
                    "outer rate": row["outer_rate"] if row["method"] in (*OUTER, PUBLISHED) else None,
                    "copies": row["copies"],
                    "at once": row["peak"],
                    "loss": row["loss"],
                    "gap closed": share,
                }
            )
    caption = (
        "held-out loss after the last step; copies: of all parameters, sent by a worker; 95 % confidence intervals"
    )
    return [tables.titled(lines, f"H = {config.period}", caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw the loss against H and the share of the gap that is closed: a row for each split."""
    figure, axes = figures.panels(len(config.alphas), 2, height=2.6 * len(config.alphas) + 0.5)
    for row, (alpha, split_results) in zip(axes, results.groups("alpha"), strict=True):
        draw_periods(row[0], split_results, config)
        row[0].set_title(f"{split(alpha)}: loss after {config.num_steps} steps")
        draw_closed(row[1], split_results, config)
    panels.label(axes, x=("period H (steps)", "share of the gap closed"), y="held-out loss")
    figures.legend(figure, axes, columns=5)
    return figure


def draw_periods(axis: Axes, own: Results, config: Config) -> None:
    """Draw the final loss against H."""
    panels.lines(axis, own.where(method=(AVERAGING, NESTEROV), variant=""), "period", "loss", by="method")
    band = bands.of_mean(loss_of(own, SYNCHRONOUS))
    axis.axhline(float(band.middle), color="black", linestyle="--", linewidth=0.8, label=SYNCHRONOUS)
    axis.axhspan(float(band.low), float(band.high), color="black", alpha=0.08, linewidth=0)
    axis.set_xscale("log")
    figures.plain_ticks(axis, config.periods)


def draw_closed(axis: Axes, own: Results, config: Config) -> None:
    """Draw the share of the gap that each method closes with H = `period`."""
    rows = [row for row in at_period(own, config) if title(row) not in (SYNCHRONOUS, AVERAGING)]
    shares = Band(*np.transpose([closed(own, row, config) for row in rows]))
    colors = [figures.COLORS[int(row["method"] != AVERAGING)] for row in rows]
    panels.bars(axis, shares, map(title, rows), color=colors)
    axis.tick_params(axis="y", labelsize=7)
    for end, style in ((0.0, "-"), (1.0, "--")):
        axis.axvline(end, color="black", linestyle=style, linewidth=0.8)
    low, high = axis.get_xlim()
    axis.set_xlim(max(low, -2.0), min(high, 2.0))  # limits that keep an outlier from hiding the rest
    axis.set_title(f"{'gap closed' if np.isfinite(shares.middle[0]) else 'no gap is seen'}, H = {config.period}")


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
