"""Do smaller steps for staler gradients keep asynchronous SGD stable?

Figure 9 of Dutta, Joshi, Ghosh, Dube, Nagpurkar, AISTATS 2018, arXiv 1803.01113 (read), on the original CIFAR-10: grey
images, 0.2989 R + 0.5870 G + 0.114 B in [0, 1], softmax regression with an intercept, W and b from N(0, 0.01²), a
penalty of 0.05 ‖W‖², P = 40 workers with mini-batches of m = 250, asynchronous SGD, 2000 updates. A gradient computed
at v is applied to x with the step size

    fixed       α
    variable    min(C/‖x - v‖², α),  C = 0.005 α
    fresh       α, and v = x: the first of 40 gradients at x, the others are stopped (K-sync with K = 1)

The paper uses α = 0.01 and calls the fixed step size unstable. Its curve is rough, but does not diverge. Roughness is
measured as the mean rise of f in 50 updates in the second half, where falls count as 0. X ~ exp(20) is read as a rate
of 20. Otherwise only the time scale would change; an update takes 1/800 second for all three step sizes.

Other values of α, from half to sixteen times the paper's, show where a run diverges: where the mean of f over the
second half, on all training data, is above f(x_0).
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path as Folder

import numpy as np
from matplotlib.figure import Figure

from elastic_jax import bands, base, data, figures
from elastic_jax._reports.console import report
from experiments.parts import jobs, panels, published, ratios, record, sweeps, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import PAPER, Claim, above, below, claim, listed
from experiments.parts.training_in_time import Path, Softmax

QUESTION = question_of(__doc__)
ANSWER = "Yes: the loss falls smoothly where it jumps up and down with a fixed step size."
CAPTION = (
    "The step size is fixed, or variable: smaller for staler gradients. “Fresh” has no staleness. f is the training "
    "loss. The paper is Slow and Stale Gradients."
)
GREY = (0.2989, 0.5870, 0.114)
"""Weights of red, green and blue."""
FIXED = "fixed"
VARIABLE = "variable"
FRESH = "fresh"
WAYS = (FIXED, VARIABLE, FRESH)


@dataclass(frozen=True)
class Config(Softmax):
    """Configuration of the experiment."""

    dataset: str = "cifar10"
    """Name of a data set in `data`; "digits" does not need a download, and is grey."""
    num_workers: int = 40
    batch_size: int = 250
    """m."""
    reg: float = 0.1
    rate: float = 20.0
    """Gradients per second of a worker."""
    limit_ratio: float = 0.005
    """C/α, parameter units squared."""
    step_size: float = 0.01
    """α of the paper."""
    multiples: tuple[float, ...] = field(
        default=(0.5, 1.0, 2.0, 4.0, 8.0, 16.0), metadata={record.FORMER_SMOKE: (1.0, 4.0)}
    )
    """Multiples of this α in the sweep; they must include 1."""
    num_steps: int = 2000
    every: int = 50
    """Updates between two measurements."""
    fine: int = 10
    """Updates between two measurements with the paper's α; it divides `every`."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        dataset="digits",
        num_workers=20,
        batch_size=20,
        step_size=0.5,
        multiples=(0.5, 1.0),  # larger steps amplify rounding
        num_steps=400,
        every=20,
        fine=20,
    ),
    "small": Config(),
    "paper": Config(
        multiples=(0.5, 0.71, 1.0, 1.41, 2.0, 2.83, 4.0, 5.66, 8.0, 16.0, 32.0),
        num_steps=10_000,
        num_seeds=20,
    ),
}


def measure(config: Config, run_dir: Folder) -> Results:
    """Train with each of `WAYS` at all step sizes.

    `later` is the mean of f in the second half over f(x_0), and above 1 the run diverges. `rises` is the mean rise of f
    in `every` updates there, and `mean_share` the mean step size over α.
    """
    problem = cache(partial(build_problem, config))  # not needed if all pieces are kept
    # one compiled program for all step sizes: the oracle gives α g, and min(C/‖x - v‖², α)/α is one of C/α
    algorithm = cache(lambda way: build(config, problem().oracle, way, 1.0))

    def train(way: str, multiple: float) -> record.Arrays:
        shards, _ = problem().data
        swept_data = sweeps.with_step_size(problem()._replace(data=shards), multiple * config.step_size)
        steps = np.arange(0, config.num_steps + 1, config.fine if multiple == 1 else config.every)
        return config.train(algorithm(way), problem()._replace(data=swept_data), steps)

    def measure_setting(way: str, multiple: float) -> Result:
        report(f"{way}, step size × {multiple:g}")
        arrays = record.kept(run_dir, f"{way}_{multiple:g}", partial(train, way, multiple))
        return result(config, way, multiple, Path(**arrays))

    return Results(jobs.each(measure_setting, WAYS, sorted(config.multiples)))


def result(config: Config, way: str, multiple: float, path: Path) -> Result:
    """Return the measurements of one method at one step size."""
    is_late = path.steps > path.steps[-1] / 2
    late_losses = path.losses[:, is_late & (path.steps % config.every == 0)]
    return {
        "way": way,
        "multiple": multiple,
        "step_size": multiple * config.step_size,
        "later": path.losses[:, is_late].mean(axis=1) / path.losses[:, 0],
        "rises": np.maximum(np.diff(late_losses, axis=1), 0.0).mean(axis=1),
        "mean_share": path.shares[:, 1:] @ (np.diff(path.steps) / path.steps[-1]),
        **path.as_result(),
    }


def grey(images: data.Dataset) -> data.Dataset:
    """Convert images to one channel, float32[m, height, width] in [0, 1]; grey images are only scaled."""

    def to_grey(inputs: np.ndarray) -> np.ndarray:
        weights = np.array(GREY if inputs.shape[-1] == len(GREY) else (1.0,), np.float32)
        scale = 1 / 255 if inputs.dtype == np.uint8 else 1
        return (inputs.astype(np.float32) @ weights) * np.float32(scale)

    return images._replace(train_inputs=to_grey(images.train_inputs), test_inputs=to_grey(images.test_inputs))


def build_problem(config: Config) -> base.Problem:
    """Build softmax regression on grey images, with the step size among its data."""
    return sweeps.sweepable(config.problem(grey(data.load(config.dataset))))


def build(config: Config, oracle: base.Oracle, way: str, step_size: float) -> base.Algorithm:
    """Build one of `WAYS`."""
    variant = "k_sync_sgd" if way == FRESH else "k_async_sgd"
    compensation = {"staleness_compensation": config.limit_ratio * step_size} if way == VARIABLE else {}
    return config.server(variant, oracle, seconds=1 / config.rate, num_awaited=1, step_size=step_size, **compensation)


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that fixed steps are rougher and worse, that the paper's runs could be ours, and where methods diverge."""
    fixed, variable = (results.only(way=way, multiple=1.0) for way in (FIXED, VARIABLE))
    where = f"α = {config.step_size:g}"
    text = f"{where}: how much f rises in {config.every} updates, fixed minus variable"
    yield claim(text, fixed["rises"] - variable["rises"], above(0), source=PAPER, id="jumps")
    text = f"{where}: mean f of the second half, fixed / variable"
    yield claim(text, ratios.of_means(fixed["later"], variable["later"]), above(1), source=PAPER, id="lower_loss")
    if config.dataset == "cifar10":
        for row in (fixed, variable):
            text = f"{row['way']}: ln f by updates, ours minus published"
            theirs = published.curve(9, row["way"])
            yield published.claim_curves(text, row["updates"], np.log(row["loss"]), theirs)
    yield from sweep_claims(results.where(way=FIXED), results.where(way=VARIABLE))


def first_diverging(own: Results) -> int | None:
    """Return the index of the first step size from which all larger ones diverge; None if the largest does not."""
    stable = np.flatnonzero(own["later"].mean(axis=0) <= 1)
    index = int(stable[-1]) + 1 if len(stable) else 0
    return index if index < len(own) else None


def sweep_claims(fixed: Results, variable: Results) -> list[Claim]:
    """Judge that variable steps converge at the first α at which fixed ones diverge, and are better from there on."""
    fixed_limit = first_diverging(fixed)
    variable_limit = first_diverging(variable)
    if fixed_limit is None:
        return [Claim.exact("some fixed α diverges", "one of those swept", np.nan, holds=False, id="diverges")]
    sizes = fixed["step_size"][fixed_limit:]
    rough = fixed["later"][:, fixed_limit:]
    smooth = variable["later"][:, fixed_limit:]
    limit_ratio = float(variable["step_size"][variable_limit] / sizes[0]) if variable_limit is not None else np.inf
    text = f"α = {sizes[0]:g}, the smallest fixed one that diverges: variable, mean f of the second half / f(x_0)"
    lead = ratios.of_means(rough, smooth, bands.simultaneous(len(sizes)))
    return [
        claim(text, ratios.of_means(smooth[:, 0]), below(1), id="still_trains"),
        claim(
            "from there on: mean f of the second half, fixed / variable, smallest (α = {:g})",
            lead,
            above(1),
            sizes,
            id="lower_loss",
        ),
        Claim.compare("smallest α that diverges, variable / fixed", limit_ratio, ">", 1, id="stable_range"),
    ]


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each step size."""
    lines = [
        {
            "α": f"{step_size:.3g}",
            **{f"f, {row['way']}": ratios.of_means(row["later"]) for row in rows},
            **{f"rises, {row['way']}": row["rises"] for row in rows},
            "step / α, variable": rows.only(way=VARIABLE)["mean_share"],
        }
        for step_size, rows in results.groups("step_size")
    ]
    caption = (
        "mean f of the second half over f(x_0); rises of f in between; mean step over α; 95 % confidence intervals"
    )
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw figure 9 with the published points and one seed of each method, and f against α."""
    figure, [[left, right]] = figures.panels(1, 2, height=3.0)
    for (way, rows), look in zip(results.groups("way"), panels.LOOKS, strict=False):
        row = rows.only(multiple=1.0)
        left.plot(row["updates"][0], np.log(row["loss"][0]), color=look["color"], linewidth=0.6, label=way)
        if config.dataset == "cifar10" and way != FRESH:
            published.draw(left, published.curve(9, way), color=look["color"])
        figures.draw(right, rows["step_size"], ratios.of_means(rows["later"]), **look)
    left.set(xlabel="updates", ylabel="ln f, one seed", title=f"figure 9, α = {config.step_size:g}")
    right.axhline(1.0, color=figures.GREY, linestyle=":", linewidth=0.8)
    panels.logarithmic(right, rows["step_size"], xlabel="step size α", ylabel="f / f(x_0), second half")
    figures.legend(figure, left, columns=4)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
