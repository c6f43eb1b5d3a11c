"""How well does a language model train over slow links?

A decoder-only transformer is trained on an English dictionary. Methods that send little are compared with data-parallel
AdamW. Each method has its own best constant learning rates, found on a separate seed and separate held-out windows.
Measured is the held-out perplexity, of the server's model or else of x, at the budget of DiLoCo's full run:

    tokens      gradients of a worker, on average
    bits        copies of all parameters that a worker has sent
    seconds     for workers that are equal, differ in speed by a factor of 4, or have heavy-tailed compute times

The model is small enough to train here, but the seconds are those of a large one: a gradient takes one second on
average, and a message holds 150 million numbers of 32 bits. A method that ends earlier does not have a value at that
budget; claims compare it with another method at the largest budget that both reach.

DiLoCo also runs with more workers, a longer period and different shards, to compare with the ratios of perplexities
that its authors published, arXiv 2311.08105 (read); each claim shows them. Finally B = √E‖x - v‖² over the whole
training, and the value that each method declares for plain SGD, both in norms of an update, are tested as predictors:
does either show which method has the higher perplexity?
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from elastic_jax import bands, clocks, dry_run, figures
from elastic_jax._reports.console import report
from experiments.parts import curves, jobs, language_training, panels, ratios, record, round_times, sweeps, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import PAPER, Claim, Rule, above, at_most, below, claim, listed
from experiments.parts.labels import Labels
from experiments.parts.language_training import (
    ALIKE,
    ASYNCHRONOUS,
    DATA_PARALLEL,
    DELAYED,
    DIFFERENT,
    DILOCO,
    MEDIUM,
    TINY,
    WAYS,
    Rates,
    Server,
    Setting,
    Trained,
    Trainer,
)
from experiments.parts.settings import SPELLINGS

QUESTION = question_of(__doc__)
ANSWER = "Worse than data-parallel AdamW per token, better per second."

PAPER_CORPUS = {"text": "c4.txt"}
"""The field and the name of the file by which `--set` gives the paper's own corpus."""
LAWS = ("alike", "unequal", "heavy tails")
LABELS = Labels({"alike": "equal workers"})
SPREAD = 4.0
"""Ratio of the fastest to the slowest speed of unequal workers."""
TOKENS = "tokens"
BITS = "bits"
Budget = str | tuple[str, float]
"""`TOKENS`, `BITS`, or for seconds a distribution of compute times and a bandwidth."""
ALLOWED = 1.05
"""Largest ratio of perplexities that a method may cost at equal tokens."""
LITTLE = 1.02
"""The same for different shards."""
MESSAGE_BITS = 32 * 150e6


@dataclass(frozen=True)
class Config(language_training.Sizes):
    """Configuration of the experiment."""

    num_test: int = 256
    """Held-out windows for results; the search for learning rates uses as many others."""
    ways: tuple[str, ...] = tuple(WAYS)
    """The methods that are compared, among them data-parallel AdamW and DiLoCo."""
    laws: tuple[str, ...] = field(default=LAWS, metadata={SPELLINGS: LABELS.ids | {"i.i.d.": "alike"}})
    bandwidths: tuple[float, ...] = (1e9, 1e8)
    """Bits per second."""
    other_workers: tuple[int, ...] = (4, 16)
    """Other numbers of workers for DiLoCo, a smaller and a larger one."""
    other_period: int = 100
    """A longer period, for comparison."""
    inner_rate: float = 0.008
    """Initial inner learning rate of searches."""

    @property
    def budgets(self) -> tuple[Budget, ...]:
        """Return all budgets."""
        return (TOKENS, BITS, *((law, bandwidth) for bandwidth in self.bandwidths for law in self.laws))


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        **TINY,
        num_test=32,
        num_steps=40,
        ways=(DATA_PARALLEL, DILOCO, DELAYED),
        laws=("unequal",),
        bandwidths=(1e9,),
        other_workers=(2, 8),
        other_period=20,
        num_points=6,
    ),
    "small": Config(),
    "paper": Config(**MEDIUM, num_steps=5000, other_period=500, inner_rate=1e-3, num_points=60),
}


Key = tuple[Setting, str]
"""A setting, and how the text is split."""


def measure(config: Config, run_dir: Path) -> Results:
    """Search for the learning rates of each method, then train all settings."""
    trainer = Trainer(config, partial(server, config), seed=config.seed)
    rates = cache(partial(best_rates, config, trainer, run_dir=run_dir))

    def train_setting(key: Key) -> tuple[Key, Trained]:
        run_setting, split = key
        seeds = record.kept_seeds(
            run_dir,
            piece(run_setting, split),
            config.num_seeds,
            lambda number: trainer.train(run_setting, rates(run_setting.way), number, split=split)._asdict(),
        )
        report(f"{piece(run_setting, split)}: perplexity {np.exp(seeds['losses'][:, -1].mean()):.4g}")
        return key, Trained(**seeds)

    trained = jobs.each(train_setting, keys(config))
    dry_run.end()  # the clocks of thousands of steps run on the host
    rows = []
    for (run_setting, split), runs in trained:
        declared = trainer.declared(run_setting) if split == ALIKE else None
        inner, outer = rates(run_setting.way)
        labels = {"inner_rate": inner, "outer_rate": outer, "declared": declared}
        rows.append({**result(config, run_setting, split, runs), **labels})
    return Results(rows)


def result(config: Config, own: Setting, split: str, runs: Trained) -> Result:
    """Return the losses of all seeds, with a column for each budget that holds the amount spent so far.

    `spread` is B in parameter units over the whole training, `update` the root mean square norm of an update.
    """
    spent: dict[Budget, np.ndarray] = {TOKENS: np.cumsum(runs.gradients, axis=1), BITS: np.cumsum(runs.copies, axis=1)}
    spent |= timed(config, own, runs)
    steps = runs.steps[0]
    return {
        **labels_of(own, split),
        "spread": np.sqrt(runs.distances_sq.mean(axis=1)),
        "update": np.sqrt(runs.updates_sq.mean(axis=1)),
        **{in_words(budget): np.pad(total, ((0, 0), (1, 0)))[:, steps] for budget, total in spent.items()},
        "loss": runs.losses,
    }


def of(results: Results, config: Config, way: str, budget: Budget = TOKENS) -> Result:
    """Select the runs of a method that count for a budget."""
    return results.only(**labels_of(setting(config, way, budget), ALIKE))


def labels_of(own: Setting, split: str) -> Result:
    """Return the labels of a setting's result."""
    network = in_words(own.server) if own.server[0] else ""
    return {"way": own.way, "workers": own.num_workers, "period": own.period, "network": network, "split": split}


def losses(results: Results, config: Config, way: str, budget: Budget, within: tuple[str, ...] = ()) -> np.ndarray:
    """Return the losses of a method at the largest budget that DiLoCo and all methods `within` reach: [S], nats.

    They are NaN for a seed that ends before.
    """
    row = of(results, config, way, budget)
    name = in_words(budget)
    limits = np.min([of(results, config, method, budget)[name][:, -1] for method in (DILOCO, *within)], axis=0)
    return np.array([language_training.at(*seed) for seed in zip(row[name], row["loss"], limits, strict=True)])


def clock(law: str, num_workers: int) -> clocks.Clock:
    """Build the clock of gradients, whose mean is one second: over time, and over workers as a geometric mean."""
    if law == "heavy tails":
        return clocks.pareto(2.0, 0.5)
    if law == "unequal" and num_workers > 1:
        return clocks.per_worker(
            clocks.constant(), tuple(np.geomspace(SPREAD**0.5, SPREAD**-0.5, num_workers).tolist())
        )
    return clocks.constant()


def server(config: Config, own: Setting) -> Server:
    """Return how workers compute and send; the first distribution and bandwidth if nothing depends on them."""
    law, bandwidth = own.server if own.server[0] else (config.laws[0], config.bandwidths[0])
    return Server(clock(law, own.num_workers), MESSAGE_BITS / bandwidth)


def setting(config: Config, way: str, budget: Budget = TOKENS) -> Setting:
    """Return the setting for a budget; it is the same for all budgets, unless times decide which worker comes next."""
    default = Setting(way, config.num_workers, config.period)
    if WAYS[way].meets != "server":
        return default
    return default._replace(server=budget if isinstance(budget, tuple) else (config.laws[0], config.bandwidths[0]))


def keys(config: Config) -> list[Key]:
    """Return all runs: every method for every budget, and the settings of DiLoCo's tables."""
    budget_keys = [(setting(config, way, budget), ALIKE) for way in config.ways for budget in config.budgets]
    compared = [key for pair, *_ in published(config).values() for key in pair if key[0].way in config.ways]
    return list(dict.fromkeys(budget_keys + compared))


def published(config: Config) -> dict[str, tuple[list[Key], float, Rule]]:
    """Return {comparison: (two settings, the published ratio of their perplexities, the rule for our ratio)}."""
    diloco = setting(config, DILOCO)
    parallel = setting(config, DATA_PARALLEL)
    low, high = config.other_workers
    few = diloco._replace(num_workers=low)
    many = diloco._replace(num_workers=high)
    longer = diloco._replace(period=config.other_period)
    alone = parallel._replace(num_workers=1)
    n = config.num_workers
    return {
        "DiLoCo / data-parallel AdamW, equal steps": ([(diloco, ALIKE), (parallel, ALIKE)], 15.02 / 15.30, below(1)),
        f"DiLoCo, {n} workers / a single worker": ([(diloco, ALIKE), (alone, ALIKE)], 15.08 / 16.23, below(1)),
        f"DiLoCo, {high} / {low} workers": ([(many, ALIKE), (few, ALIKE)], 15.02 / 15.23, below(1)),
        f"DiLoCo, H = {longer.period} / {config.period}": ([(longer, ALIKE), (diloco, ALIKE)], 1.029, above(1)),
        "DiLoCo, different shards / i.i.d.": ([(diloco, DIFFERENT), (diloco, ALIKE)], 15.02 / 15.08, at_most(LITTLE)),
    }


def piece(own: Setting, split: str) -> str:
    """Return the name of a setting's files."""
    law, bandwidth = own.server
    network = f"{law} {bandwidth:g}" if law else ""
    return record.piece_name(f"{own.way} {own.num_workers} {own.period} {network} {split}")


def best_rates(config: Config, trainer: Trainer, way: str, run_dir: Path) -> Rates:
    """Search for the inner rate at the published outer rate, then for the outer rate, if there is one."""
    run_setting = setting(config, way)
    rates = Rates(config.inner_rate, WAYS[way].outer_rate)

    def cost(name: str, rate: float) -> float:
        trained = trainer.train(run_setting, rates._replace(**{name: rate}), config.num_seeds, half=1)
        return float(trained.losses[-1])

    for name, start in rates._asdict().items():
        if start is not None:
            costs = sweeps.kept_search(run_dir, record.piece_name(f"rate {name} {way}"), partial(cost, name), start)
            rates = rates._replace(**{name: sweeps.best(costs)})
    report(f"{way}: rates {rates.inner:.3g}, {rates.outer or 1:.3g}")
    return rates


def timed(config: Config, own: Setting, runs: Trained) -> dict[Budget, np.ndarray]:
    """Return when each step is done, [S, T]: as the runs report it, or for each distribution and bandwidth."""
    if own.server[0]:
        return {own.server: np.cumsum(runs.seconds, axis=1)}
    way = WAYS[own.way]
    seconds: dict[Budget, np.ndarray] = {}
    for law in config.laws:
        for bandwidth in config.bandwidths:
            rows = []
            for seed, copies in enumerate(runs.copies, start=config.seed):
                computing = round_times.gradients(
                    clock(law, own.num_workers), num_steps=len(copies), num_workers=own.num_workers, seed=seed
                )
                sending = copies * MESSAGE_BITS / bandwidth
                if way.meets == "pairs":
                    rows.append(round_times.in_pairs(computing, sending, seed=seed))
                else:
                    rows.append(round_times.together(computing, sending, overlap=way.overlap))
            seconds[law, bandwidth] = np.stack(rows)
    return seconds


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge DiLoCo's tables, what each budget buys, whether delayed momentum helps, and whether B predicts losses."""
    compared = published(config)
    ids = "against_parallel", "against_one_worker", "more_workers", "longer_period", "non_iid"
    for (title, (pair, theirs, rule)), claim_id in zip(compared.items(), ids, strict=True):
        first, second = (results.only(**labels_of(*key))["loss"][:, -1] for key in pair)
        text = f"{title}: perplexity (published: {theirs:.3f})"
        band = ratios.geometric(first - second, bands.simultaneous(len(compared)))
        yield claim(text, band, rule.simultaneous, source=PAPER, id=claim_id)
    for way in config.ways:
        if way != DATA_PARALLEL:
            yield from budget_claims(results, config, way)
    if {ASYNCHRONOUS, DELAYED} <= set(config.ways):
        for budget in config.budgets[2:]:
            text = f"{DELAYED} / {ASYNCHRONOUS}: perplexity in equal time, {label_of(budget)}"
            yield claim(
                text, perplexity(results, config, (DELAYED, ASYNCHRONOUS), budget), below(1), id="delayed_nesterov"
            )
    if len(config.ways) > 3:
        yield from spread_claims(results, config)


def perplexity(results: Results, config: Config, ways: tuple[str, str], budget: Budget) -> bands.Band:
    """Estimate the ratio of the perplexities of two methods, at a budget that both reach."""
    first, second = (losses(results, config, way, budget, ways) for way in ways)
    return ratios.geometric(first - second, bands.simultaneous(len(config.budgets)))


def budget_claims(results: Results, config: Config, way: str) -> list[Claim]:
    """Judge that a method that sends less loses little at equal tokens, and wins at equal bits and in equal time."""
    band = {budget: perplexity(results, config, (way, DATA_PARALLEL), budget) for budget in config.budgets}
    time_budgets = [budget for budget in config.budgets if isinstance(budget, tuple)]
    worst = max(time_budgets, key=lambda budget: float(band[budget].high))
    num_wins = sum(float(band[budget].high) < 1 for budget in time_budgets)
    prefix = f"{way} / {DATA_PARALLEL}: perplexity"
    text = f"{prefix} in equal time, worst ({label_of(worst)}); below 1 in {num_wins} of {len(time_budgets)}"
    return [
        claim(f"{prefix} at equal tokens", band[TOKENS], at_most(ALLOWED), id="equal_tokens"),
        claim(f"{prefix} at equal bits", band[BITS], below(1), id="equal_bits"),
        claim(text, band[worst], below(1), id="equal_time"),
    ]


@listed
def spread_claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge the rank correlation over methods of the loss at equal tokens with each constant."""
    from scipy import stats  # slow to import

    rows = Results([of(results, config, way) for way in config.ways])
    at_tokens = np.stack([losses(results, config, way, TOKENS, config.ways) for way in config.ways], axis=1)
    declared = np.array([np.inf if bound is None else bound for bound in rows["declared"]])
    for title, values in {
        "B": rows["spread"],
        "B in norms of an update": rows["spread"] / rows["update"],
        "what is declared": np.broadcast_to(declared, at_tokens.shape),
    }.items():
        correlations = [float(stats.spearmanr(*seed).statistic) for seed in zip(values, at_tokens, strict=True)]
        text = f"rank correlation of the loss at equal tokens with {title}, over {len(config.ways)} ways"
        yield claim(text, np.array(correlations), above(0.5), id="ranking")


def in_words(budget: Budget) -> str:
    """Return the id of a budget, which names its column in points.csv."""
    if not isinstance(budget, tuple):
        return budget
    law, bandwidth = budget
    return f"{law}, {bandwidth / 1e9:g} Gbit/s" if bandwidth >= 1e9 else f"{law}, {bandwidth / 1e6:g} Mbit/s"


def label_of(budget: Budget) -> str:
    """Return the name of a budget in tables, claims and figures."""
    if not isinstance(budget, tuple):
        return budget
    law, bandwidth = budget
    return in_words((LABELS[law], bandwidth))


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each method."""
    lines = []
    for way in config.ways:
        row = of(results, config, way)
        reached = {"at its end": np.exp(row["loss"][:, -1].mean())}
        for budget in config.budgets:
            spent, limits = (of(results, config, method, budget)[in_words(budget)] for method in (way, DILOCO))
            value = np.exp(losses(results, config, way, budget).mean())
            reached[label_of(budget)] = tables.unless_ended(value, curves.ends_before(spent, limits[:, -1:]))
        measured = np.round((row["spread"] / row["update"]).mean(), 3)  # the mean of equal rows is rounded
        lines.append(
            {
                "": way,
                **reached,
                "B": measured,
                "declared": row["declared"],
                "inner rate": row["inner_rate"],
                "outer rate": row["outer_rate"],
            }
        )
    caption = "held-out perplexity at the budget that DiLoCo needs for its full run; B in norms of an update"
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw perplexity against tokens, bits, and seconds on the first and the last network."""
    labels: dict[Budget, str] = {TOKENS: "gradients per worker", BITS: "data sent per worker (model sizes)"}
    labels |= dict.fromkeys((config.budgets[2], config.budgets[-1]), "simulated seconds")
    figure, axes = figures.panels(2, 2, height=4.8)
    for axis, (budget, label) in zip(axes.flat, labels.items(), strict=False):
        draw(axis, results, config, budget)
        axis.set(xlabel=label, ylabel="perplexity")
    for axis in axes.flat:
        axis.set_visible(axis.has_data())
    figures.legend(figure, axes, columns=4)
    return figure


def draw(axis: Axes, results: Results, config: Config, budget: Budget) -> None:
    """Draw means over seeds, up to the budget that DiLoCo needs."""
    name = in_words(budget)
    limit = float(of(results, config, DILOCO, budget)[name][:, -1].mean())
    for way, style in zip(config.ways, figures.CURVES, strict=False):
        row = of(results, config, way, budget)
        spent = row[name].mean(axis=0)
        is_visible = (spent > 0) & (spent <= 1.5 * limit)
        is_visible[:-1] &= spent[1:] > spent[:-1]  # of several losses at the same cost, the last
        figures.draw(axis, spent[is_visible], ratios.geometric(row["loss"][:, is_visible]), label=way, **style)
    axis.axvline(limit, color=figures.GREY, linewidth=0.7, label="budget: what DiLoCo spends")
    panels.logarithmic(axis, title={TOKENS: "computation", BITS: "communication"}.get(name, label_of(budget)))


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
