"""How does B scale with delays, faults, compression, the number of workers and the step size?

Each relaxation in the theory's table runs at growing strength (the sweeps of `scaling_laws`), with many seeds, on three
problems whose constants are certified and whose workers draw from the same distribution: linear functions with equal
gradients, which attain the bounds in M that can be attained; pure gaussian noise; and logistic regression with a
non-convex term. The measured constant is

    B² = max_i mean_t E‖x_t - v_t^i‖² / α²,    t in the second half of the run,    E the mean over seeds

and is compared with the value that the variant declares for the problem's constants. Its exponent is the slope of log B
against the logarithm of the declared law, so 1 is the law itself. The last panel has the slope of E‖x - v‖² against α,
in runs of the same length α T.

A bound in expectation is violated only if a mean over seeds exceeds it by more than the seeds explain. Of hundreds of
means, some exceed a bound that is attained, and the largest ones are picked. So all bands that judge bounds hold
together with 95 % (Bonferroni over sweeps, values, problems and workers).
"""

import math
from collections import ChainMap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import numpy as np
from jax import Array
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from elastic_jax import bands, base, figures, metrics, stacked
from elastic_jax._reports.console import report
from elastic_jax.bands import Band
from experiments.parts import identical_workers, jobs, panels, record, runs, scaling_laws, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import OURS, PAPER, Claim, at_most, claim, listed, near_by_share
from experiments.parts.labels import Labels
from experiments.parts.scaling_laws import Sweep
from experiments.parts.settings import CHOICES

QUESTION = question_of(__doc__)
ANSWER = "About linearly in τ, n and f if all gradients are equal, and with the square root if they are noise."
CAPTION = (
    "B is the distance ‖x − v‖ divided by the step size, and M bounds the norm of a gradient. Solid lines are "
    "measured, on three problems."
)

PROBLEMS = ("equal gradients", "noise", "logistic")
AXES = {"τ": "delay τ (steps)", "1 − γ": "share that the compressor keeps, 1 − γ"}
SWEEPS = {sweep.name: sweep for sweep in scaling_laws.sweeps()}
STEP_SIZE_SWEEPS = ("messages", "shared_memory", "memory")
"""Sweeps that also run with several step sizes. The figure shows only these; the table shows all sweeps."""
LABELS = Labels({"shared_memory": "shared memory", "memory": "error feedback"})
STEP_SIZE = "α"
"""The parameter of those runs."""
ROUNDING = 1e-4
"""Tolerance for float32, because equal gradients attain a bound in every seed, so that the band is a point."""


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    num_workers: int = 8
    dim: int = 50
    batch_size: int = 8
    """Examples of a gradient of the logistic problem."""
    num_examples: int = 256
    step_size: float = 0.01
    num_steps: int = 200
    num_seeds: int = 32
    num_values: int = 4
    """Number of values in each sweep, from the first on."""
    sweeps: tuple[str, ...] = field(default=(), metadata={CHOICES: lambda: SWEEPS})
    """The sweeps to run; none means all."""
    step_sizes: tuple[float, ...] = (0.1, 0.05, 0.025, 0.0125)
    """Step sizes of the last panel, run for α T = num_steps · step_size."""
    seed: int = 0


SIZES: Mapping[str, Config] = {
    "smoke": Config(num_steps=40, num_seeds=5, num_values=2, step_sizes=(0.1, 0.05), sweeps=("messages", "drops")),
    "small": Config(),
    "paper": Config(num_steps=2000, num_seeds=512, num_values=6, step_sizes=(0.2, 0.1, 0.05, 0.025, 0.0125, 0.00625)),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Run all sweeps on all problems; then some on the logistic one with several step sizes, `STEP_SIZE`."""

    def measure_sweep(sweep: Sweep) -> list[Result]:
        report(f"{sweep.title}, {sweep.symbol}: B = {sweep.law}")
        return jobs.concatenate(lambda value: at(config, sweep, value, run_dir), sweep.values[: config.num_values])

    return Results(
        jobs.join(
            lambda: jobs.concatenate(measure_sweep, chosen(config)),
            lambda: jobs.concatenate(lambda sweep: at_step_sizes(config, sweep, run_dir), chosen(config)),
        )
    )


def build_problem(config: Config, name: str, num_workers: int) -> base.Problem:
    """Build one of `PROBLEMS`."""
    if name == "logistic":
        return identical_workers.logistic(
            num_workers=num_workers, dim=config.dim, batch_size=config.batch_size, num_examples=config.num_examples
        )
    return identical_workers.linear(num_workers=num_workers, dim=config.dim, noise=float(name == "noise"))


def at(config: Config, sweep: Sweep, value: float, run_dir: Path) -> list[Result]:
    """Measure B² / M² of the worker with the largest mean distance, on each problem; constants are over M, too."""
    num_workers = sweep.num_workers(value, config.num_workers)
    problems = {name: build_problem(config, name, num_workers) for name in PROBLEMS}

    def measure_group(group: dict[str, base.Problem]) -> record.Arrays:
        piece = f"{sweep.name}_{value:g}_{'_'.join(group)}".replace(" ", "_")
        compute = partial(distances, config, sweep, group, value, config.step_size, config.num_steps)
        return record.kept(run_dir, piece, compute)

    # Problems share a run, unless the schedule depends on their norms.
    groups = [{name: problems[name]} for name in PROBLEMS] if sweep.looks else [problems]
    distances_sq = ChainMap(*jobs.each(measure_group, groups))

    rows: list[Result] = []
    for name, problem in problems.items():
        unit = config.step_size**2 * (problem.constants.grad_second_moment or 1.0)
        rows.append(
            {
                "relaxation": sweep.name,
                "problem": name,
                "parameter": sweep.symbol,
                "value": value,
                "workers": num_workers,
                "declared": math.sqrt(distances_sq[f"{name} declared"] / unit),
                "paper": math.nan if sweep.paper is None else sweep.paper(value, config.dim),
                "B_over_M_sq": distances_sq[name] / unit,
            }
        )
    return rows


def distances(
    config: Config, sweep: Sweep, built: dict[str, base.Problem], value: float, step_size: float, num_steps: int
) -> record.Arrays:
    """Return one point: {problem: mean_t ‖x - v‖² float[S], "problem declared": its bound}, parameter units squared."""
    problem = identical_workers.side_by_side(built)
    algorithm = sweep.build(problem.oracle, value, problem.num_workers, step_size)
    params = runs.start(problem, config.seed)
    measured = {"distances_sq": metrics.metric(distances_of_each, 1)}
    result = runs.of_seeds(algorithm, problem, config, num_steps=num_steps, metrics=measured, **runs.CHEAP)
    point = {}
    for name, values in result.history["distances_sq"][1].items():
        means = values.astype(np.float64)[:, num_steps // 2 :].mean(axis=1)
        declared = algorithm.consistency_bound(built[name].constants, params[name])
        point[name] = means[:, means.mean(axis=0).argmax()]
        point[f"{name} declared"] = np.asarray(math.nan if declared is None else declared)
    return point


def distances_of_each(moment: metrics.Moment) -> dict[str, Array]:
    """Return ‖x_t - v_t^i‖² for every problem: {name: float[k]}."""
    return {name: stacked.distances_sq(views, moment.params[name]) for name, views in moment.info.views.items()}


def at_step_sizes(config: Config, sweep: Sweep, run_dir: Path) -> list[Result]:
    """Measure ‖x - v‖² on the logistic problem, at the second value of a sweep."""
    if sweep.name not in STEP_SIZE_SWEEPS:
        return []
    problems = {"logistic": build_problem(config, "logistic", config.num_workers)}

    def measure_step_size(step_size: float) -> Result:
        num_steps = round(config.num_steps * config.step_sizes[0] / step_size)
        compute = partial(distances, config, sweep, problems, sweep.values[1], step_size, num_steps)
        distances_sq = record.kept(run_dir, f"{sweep.name}_alpha_{step_size:g}", compute)
        return {
            "relaxation": sweep.name,
            "problem": "logistic",
            "parameter": STEP_SIZE,
            "value": step_size,
            "distance_sq": distances_sq["logistic"],
        }

    return jobs.each(measure_step_size, config.step_sizes)


def chosen(config: Config) -> list[Sweep]:
    """Return the sweeps to run."""
    return [sweep for sweep in scaling_laws.sweeps() if not config.sweeps or sweep.name in config.sweeps]


@listed
def claims(results: Results, _: Config) -> Iterator[Claim]:
    """Judge that bounds are kept, that B grows as fast as theory says, and that E‖x - v‖² is quadratic in α."""
    level = bands.simultaneous(sum(row["workers"] for row in results if row.get("declared", 0) > 0))
    for (relaxation, problem), rows in results.without(parameter=STEP_SIZE).groups("relaxation", "problem"):
        name = f"{SWEEPS[relaxation].title}, {problem}"
        if bounded := with_bound(rows):
            text = f"{name}: largest B measured / declared"
            source = OURS if relaxation in scaling_laws.OURS else PAPER
            yield claim(text, ratio(bounded, level), at_most(1 + ROUNDING, "low"), source=source, id="within_bound")
        expected = {"equal gradients": 1.0, "noise": 0.5}.get(problem)
        band = exponent(rows)
        if SWEEPS[relaxation].is_linear and expected is not None and band is not None:
            text = f"{name}: exponent of B in {SWEEPS[relaxation].law}"
            claim_id = "exponent_with_noise" if problem == "noise" else "exponent_with_equal_gradients"
            yield claim(text, band, near_by_share(expected, 0.05), id=claim_id)
    for relaxation, rows in results.where(parameter=STEP_SIZE).groups("relaxation"):
        text = f"{LABELS[relaxation]}, logistic: exponent of E‖x − v‖² in α"
        yield claim(
            text,
            bands.of_slope(rows["value"], rows["distance_sq"]),
            near_by_share(2.0, 0.05),
            id="exponent_in_step_size",
        )


def with_bound(results: Results) -> Results:
    """Select the results whose declared B is positive."""
    return Results([row for row in results if row["declared"] > 0])


def ratio(own: Results, level: float = bands.LEVEL) -> Band:
    """Return measured / declared B, [m]."""
    return Band(*np.divide(bands.of_root_mean(own["B_over_M_sq"], level), own["declared"]))


def exponent(own: Results) -> Band | None:
    """Return the slope of log B against the logarithm of the law; None if either is constant."""
    squares = own["B_over_M_sq"]
    declared = own["declared"]
    if squares.mean(axis=0).min() <= 0 or np.ptp(declared) <= 1e-9 or len(own) < 2:
        return None
    return bands.of_slope(declared**2, squares)


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each sweep."""
    lines = []
    for sweep in chosen(config):
        by_problem = results.where(relaxation=sweep.name, parameter=sweep.symbol).groups("problem")
        line = {"": sweep.title, "B declared": sweep.law, "in": sweep.symbol}
        exponents = {f"exponent, {name}": exponent(rows) for name, rows in by_problem}
        largest = {
            f"B/declared, {name}": ratio(bounded).middle.max() if (bounded := with_bound(rows)) else None
            for name, rows in by_problem
        }
        lines.append(line | exponents | largest)
    caption = (
        "exponent of B in its law (1: the law), on each problem; the largest B measured / declared; "
        "95 % confidence intervals"
    )
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def plot(results: Results, _: Config) -> Figure:
    """Draw measured and declared B / M for late messages, shared memory and error feedback, and E‖x - v‖² against α."""
    figure, axes = figures.panels(2, 2, height=5.4)
    *sweep_axes, step_size_axis = axes.flat
    shown = results.where(relaxation=STEP_SIZE_SWEEPS).without(parameter=STEP_SIZE)
    for axis, (name, rows) in zip(sweep_axes, shown.groups("relaxation"), strict=False):
        draw_sweep(axis, SWEEPS[name], rows)
    figures.legend(figure, axes, columns=5)

    swept = results.where(parameter=STEP_SIZE)
    for index, (name, rows) in enumerate(swept.groups("relaxation"), start=len(PROBLEMS)):
        band = bands.of_mean(rows["distance_sq"])
        figures.draw(step_size_axis, rows["value"], band, label=SWEEPS[name].title, **panels.LOOKS[index])
    panels.logarithmic(
        step_size_axis, swept["value"], xlabel="step size α", ylabel="E‖x − v‖²", title="logistic regression"
    )
    step_size_axis.legend(loc="upper left")
    for axis in sweep_axes:
        axis.set_visible(axis.has_data())
    return figure


def draw_sweep(axis: Axes, sweep: Sweep, results: Results) -> None:
    """Draw B measured and declared on each problem."""
    first = results.where(problem=PROBLEMS[0])
    for index, (problem, rows) in enumerate(results.groups("problem")):
        if not with_bound(rows):
            continue
        style = panels.LOOKS[index] | {"label": problem}
        figures.draw(axis, rows["value"], bands.of_root_mean(rows["B_over_M_sq"]), **style)
        is_same = np.allclose(rows["declared"], first["declared"])
        if index == 0 or not is_same:
            color, label = ("black", "declared bound") if is_same else (style["color"], None)
            axis.plot(rows["value"], rows["declared"], color=color, linestyle="--", label=label)
    if sweep.paper is not None:
        axis.plot(first["value"], first["paper"], color=figures.GREY, linestyle=":", label="paper as recalled")
    panels.logarithmic(axis, first["value"], xlabel=AXES[sweep.symbol], ylabel="B / M", title=sweep.title)


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
