"""Which method pays off if workers have non-IID data, at equal bits and in equal time?

Eight workers train multinomial logistic regression on digits, on Dirichlet splits of the examples. Each method that
corrects for non-IID data is compared with a method without the correction:

    SCAFFOLD, Scaffnew                      local SGD
    exact diffusion, gradient tracking      gossip SGD, and DecentLaM with momentum
    LEAD                                    CHOCO
    EF21                                    classical error feedback

Graphs are rings. CHOCO and LEAD send powers of two in 4 bits; error feedback and EF21 send a tenth of the entries. The
gap f(x) - f* on all training data, for SCAFFOLD of the server's model, is measured over the last tenth of a budget:

    bits        copies of the parameters that a worker sends, on average
    fast, slow  seconds, if a gradient takes 1 s and sending a copy takes 0.1 or 10 s, without overlap

Each method has its own best step size for each budget, from a grid and on separate splits. Intervals are over splits,
which all methods share.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np
from matplotlib.figure import Figure

from elastic_jax import algorithms, bands, base, compressors, figures
from elastic_jax._reports.console import report
from experiments.parts import arrangements, curves, jobs, panels, ratios, record, splits, sweeps, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import Claim, above, claim, listed

QUESTION = question_of(__doc__)
ANSWER = "SCAFFOLD, Scaffnew, LEAD and classical error feedback if the data differ; none of them on i.i.d. data."
CAPTION = (
    "Each point is the final loss above its minimum. The smaller the Dirichlet parameter, the more the workers' data "
    "differ."
)

FEW_BITS: dict[str, Any] = {"compressor": compressors.powers_of_two(4)}
FEW_ENTRIES: dict[str, Any] = {"compressor": compressors.top_k(0.1)}
WAYS: Mapping[str, tuple[str, dict[str, Any]]] = {
    "local SGD": ("local_sgd", {"period": 8}),
    "SCAFFOLD": ("scaffold_sgd", {"period": 8}),
    "Scaffnew": ("scaffnew_sgd", {"mean_period": 8.0}),
    "gossip SGD": ("gossip_sgd", {}),
    "exact diffusion": ("exact_diffusion_sgd", {}),
    "gradient tracking": ("gradient_tracking_sgd", {}),
    "DecentLaM": ("decentlam_sgd", {}),
    "CHOCO": ("choco_sgd", FEW_BITS),
    "LEAD": ("lead_sgd", FEW_BITS),
    "error feedback": ("synchronous_sgd", {"error_feedback": True, **FEW_ENTRIES}),
    "EF21": ("ef21_sgd", FEW_ENTRIES),
    "EF21, momentum": ("ef21_sgd", {"momentum": 0.9, **FEW_ENTRIES}),
}
"""{method: (variant of `algorithms`, its arguments)}."""
PAIRS = (
    ("SCAFFOLD", "local SGD"),
    ("Scaffnew", "local SGD"),
    ("exact diffusion", "gossip SGD"),
    ("gradient tracking", "gossip SGD"),
    ("LEAD", "CHOCO"),
    ("EF21", "error feedback"),
    ("EF21, momentum", "error feedback"),
)
"""(method with a correction, the same method without it)."""
BITS = "bits"
FAST = "fast"
SLOW = "slow"
BUDGETS = {BITS: "equal bits", FAST: "equal time, fast network", SLOW: "equal time, slow network"}
COPY_SECONDS = {FAST: 0.1, SLOW: 10.0}


@dataclass(frozen=True)
class Config(sweeps.PowersOfTwo):
    """Configuration of the experiment."""

    dataset: str = "digits"
    """A name of `data`."""
    alphas: tuple[float, ...] = (0.1, 1.0, 100.0)
    """Concentrations of the Dirichlet splits."""
    batch_sizes: tuple[int, ...] = (32,)
    ways: tuple[str, ...] = tuple(WAYS)
    num_workers: int = 8
    reg: float = 0.01
    exponents: tuple[int, ...] = (0, 1, 2, 3, 4, 5)
    """Step sizes 2^-k."""
    copies: float = 200.0
    """Budget of a worker, in copies of all parameters."""
    fast_seconds: float = 400.0
    """Budget of simulated seconds on the fast network."""
    slow_seconds: float = 4000.0
    """Budget of simulated seconds on the slow network."""
    num_steps: int = 2000
    """Steps of a run. A method does not have a result for a budget that it has not spent by then."""
    every: int = 10
    """Steps between two measurements."""
    num_splits: int = 5
    num_tuning_splits: int = 2
    seed: int = 0

    @property
    def budgets(self) -> dict[str, float]:
        """{budget: copies or seconds}."""
        return {BITS: self.copies, FAST: self.fast_seconds, SLOW: self.slow_seconds}


SIZES: Mapping[str, Config] = {
    "smoke": Config(alphas=(0.1,), ways=("gossip SGD", "exact diffusion"), exponents=(1, 3), num_steps=400),
    "small": Config(),
    "paper": Config(
        dataset="mnist", num_steps=20_000, copies=2000.0, fast_seconds=4e3, slow_seconds=4e4, num_splits=10
    ),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Run all methods on all splits: the gap at the best step size within each budget."""
    problem_and_splits = cache(partial(splits.regression, config, config.alphas))

    def measure_method(batch_size: int, way: str) -> list[Result]:
        problem, splits_by_alpha = problem_and_splits(batch_size)
        program = tracer(config, problem, way)

        def compute(alpha: float) -> record.Arrays:
            shards = splits_by_alpha[alpha]
            minima = record.kept(
                run_dir, f"lowest_{batch_size}_{alpha:g}", partial(splits.lowest, config, problem, shards)
            )
            return trace(config, program, shards, minima["values"])

        def measure_split(alpha: float) -> list[Result]:
            name = record.piece_name(f"{way} {batch_size} {alpha:g}")
            traces = record.kept(run_dir, name, partial(compute, alpha))
            labels = {"method": way, "examples": batch_size, "alpha": alpha}
            return [{**labels, "budget": budget, **reported(config, traces, budget)} for budget in BUDGETS]

        report(f"{way} with {batch_size} examples")
        return jobs.concatenate(measure_split, splits_by_alpha)

    return Results(jobs.concatenate(measure_method, config.batch_sizes, config.ways))


def within(gaps: np.ndarray, spent: np.ndarray, limit: float) -> np.ndarray:
    """Average gaps over the last tenth of a budget: [S, A, m], [S, m] -> [S, A].

    The mean is ∞ if a run has diverged, and NaN if it ended before it had spent the budget.
    """
    is_last = (spent > 0.9 * limit) & (spent <= limit)
    # If no measurement falls into the last tenth, use the last one within the budget.
    last_spent = np.where(spent <= limit, spent, 0).max(1)[:, None]
    is_last |= ~is_last.any(axis=1, keepdims=True) & (spent == last_spent)
    means = np.where(is_last[:, None], gaps, 0).sum(axis=-1) / is_last.sum(axis=-1)[:, None]
    return np.where(curves.ends_before(spent, limit), np.nan, np.where(np.isfinite(means), means, np.inf))


def reported(config: Config, kept: record.Arrays, budget: str) -> Result:
    """Return the gaps on the reported splits, at the step size that is best on the other splits.

    Both are NaN if the run on any split ended before it had spent the budget.
    """
    gaps = within(kept["gaps"], kept[budget], config.budgets[budget])
    if np.isnan(gaps).any():
        return {"step_size": np.nan, "gap": np.full(config.num_splits, np.nan)}
    best = int(np.log(np.maximum(gaps[config.num_splits :], 1e-12)).mean(axis=0).argmin())
    return {"step_size": float(config.step_sizes[best]), "gap": gaps[: config.num_splits, best]}


def tracer(config: Config, problem: base.Problem, way: str) -> sweeps.Tracer:
    """Return a program for one method on one split.

    It returns f(x_t), copies sent and seconds on both networks, [A, m] each, for all step sizes.
    """
    variant, arguments = WAYS[way]
    build = partial(algorithms.variant(variant).build, **arguments)
    bits_per_copy = 32.0 * arrangements.param_shapes(problem).size
    costs: list[sweeps.Cost] = [
        lambda copies, info: copies + jnp.mean(info.bits_sent / bits_per_copy),
        lambda seconds, info: seconds + 1 + COPY_SECONDS[FAST] * jnp.max(info.bits_sent / bits_per_copy),
        lambda seconds, info: seconds + 1 + COPY_SECONDS[SLOW] * jnp.max(info.bits_sent / bits_per_copy),
    ]
    grid = range(0, config.num_steps - config.every + 1, config.every)
    return sweeps.tracer(build, problem, costs, lambda *args: (problem.objective(*args),), grid, config.seed)


def trace(config: Config, traced: sweeps.Tracer, own: splits.Splits, least: np.ndarray) -> record.Arrays:
    """Return {gaps: f(x_t) - f* [S, A, m]; each budget: copies sent per worker on average, or seconds [S, m]}.

    `least` is f* of each split.
    """
    step_sizes = jnp.asarray(config.step_sizes, jnp.float32)
    traces = [np.asarray(traced(shards, step_sizes, number)) for number, shards in enumerate(own)]
    values, copies, fast, slow = np.stack(traces, axis=1)
    return {"gaps": values - least[:, None, None], BITS: copies[:, 0], FAST: fast[:, 0], SLOW: slow[:, 0]}


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge whether each correction pays off on the most heterogeneous split."""
    pairs = [pair for pair in PAIRS if set(pair) <= set(config.ways)]
    batch_size = config.batch_sizes[-1]
    alpha = config.alphas[0]
    for budget, title in BUDGETS.items():
        rows = results.where(examples=batch_size, alpha=alpha, budget=budget)
        claim_id = "equal_bits" if budget == BITS else "equal_time"
        for corrected, plain in pairs:
            gaps = rows.only(method=plain)["gap"], rows.only(method=corrected)["gap"]
            ratio = ratios.of_means(*gaps, bands.simultaneous(len(pairs)))
            text = f"{title}, Dirichlet {alpha:g}, {batch_size} examples: gap of {plain} / {corrected}"
            yield claim(text, ratio, above(1).simultaneous, id=claim_id).unless_ended(np.isnan(gaps))


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each method and size of mini-batch."""
    lines = []
    for (batch_size, method), rows in results.groups("examples", "method"):
        line = {"": method, "examples": batch_size}
        for row in rows:
            cell = f"{row['gap'].mean():.3g} ({row['step_size']:g})"
            line[f"{row['alpha']:g}, {row['budget']}"] = tables.unless_ended(cell, np.isnan(row["gap"]))
        lines.append(line)
    caption = "f(x) − f* at the best step size of each method and budget"
    return [tables.titled(lines, f"{config.num_splits} splits", caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw the gap at the end of each budget, by method, with the largest mini-batches: a panel for each split."""
    height = 0.24 * len(config.ways) + 1.1
    figure, axes = figures.panels(1, len(config.alphas), height=height, sharex=True, sharey=True)
    for axis, alpha in zip(axes[0], config.alphas, strict=True):
        for index, (budget, title) in enumerate(BUDGETS.items()):
            rows = results.where(examples=config.batch_sizes[-1], alpha=alpha, budget=budget)
            panels.bars(
                axis,
                ratios.of_means(rows["gap"]),
                rows["method"],
                shift=0.2 * (index - 1),
                label=title,
                **panels.LOOKS[index],
            )
        axis.set(xscale="log", xlabel="f(x) − f*", title=f"Dirichlet {alpha:g}")
    figures.legend(figure, axes, columns=len(BUDGETS))
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
