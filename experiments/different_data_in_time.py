"""Which asynchronous method for non-IID data, when the slow worker has most of the curvature?

Plain asynchronous SGD forgets a slow worker: it converges to the minimiser of Σ f_i/t_i, where t_i is the time that
worker i takes for a gradient. Other methods give all f_i the same weight:

    Ringleader ASGD    n steps in a round, along a mean with gradients of all workers   arXiv 2509.22860 (second hand)
    Malenia SGD        one step when every worker has a gradient at x                   arXiv 2305.12387 (second hand)
    IA²SGD             a step with each gradient, along the mean of all last ones       arXiv 2405.16966 (recalled)
    synchronous SGD    one gradient of every worker in each step

First, quadratics h_i x²/2 on three workers, of which the slow one has 10 times the curvature of the others: up to which
step size is each method stable? Then multinomial logistic regression on digits, with a Dirichlet split over eight
workers, of which one is slow. Its images have the same contrast as the others, or 3 times the contrast, and then more
than half of the curvature. The gap f(x) - f* is measured in the last tenth of a run, in which the slow worker computes
60 gradients. Each method has its own best step size from a grid, found on separate splits. Intervals are over splits,
which all methods share; gaps are geometric means over them.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array
from matplotlib.figure import Figure

from elastic_jax import algorithms, bands, base, clocks, dry_run, figures, stability
from elastic_jax._reports.console import report
from experiments.parts import jobs, panels, ratios, record, splits, sweeps, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import Claim, above, at_most, claim_each, listed

QUESTION = question_of(__doc__)
ANSWER = (
    "IA²SGD, if you tune its step size to the slow worker; otherwise Malenia SGD or Ringleader ASGD, whose step sizes "
    "do not depend on its speed."
)
CAPTION = (
    "One worker is slower than the others. Its images are multiplied by the contrast, which raises the curvature of "
    "its loss. "
    "The quadratics have three workers."
)

RINGLEADER = "Ringleader"
MALENIA = "Malenia"
IA2 = "IA²SGD"
SYNCHRONOUS = "synchronous"
PLAIN = "asynchronous"
METHODS: Mapping[str, str] = {
    RINGLEADER: "ringleader_sgd",
    MALENIA: "malenia_sgd",
    IA2: "ia2_sgd",
    SYNCHRONOUS: "k_sync_sgd",
    PLAIN: "parameter_server_sgd",
}
"""{label: name of the variant}."""
ON_QUADRATICS = (RINGLEADER, MALENIA, IA2)
STEADY = (RINGLEADER, MALENIA)
"""Methods whose best step size should not depend on the slow worker."""
SIMILAR = at_most(2, "low")
"""The rule for the ratio of two gaps that should not differ much."""
STABLE = "largest stable step size"
GAP = "gap"
CURVE = "gap over time"
"""Values of the entry `what` of results."""


@dataclass(frozen=True)
class Config(sweeps.PowersOfTwo):
    """Configuration of the experiment."""

    curvatures: tuple[float, ...] = (0.1, 0.1, 1.0)
    """h_i of the quadratics; the last worker is the slow one."""
    slowdowns: tuple[float, ...] = (4.0, 10.0, 30.0, 100.0)
    """Seconds of a gradient of the slow worker. The others take 1 to 1.3 seconds."""
    dataset: str = "digits"
    """A name of `data`."""
    trained: tuple[float, ...] = (4.0, 30.0)
    """Those of the slowdowns with which digits are learnt."""
    contrasts: tuple[float, ...] = (1.0, 3.0)
    """Contrast of the slow worker's images, relative to the others."""
    alpha: float = 0.1
    """Concentration of the Dirichlet split."""
    num_workers: int = 8
    batch_size: int = 16
    reg: float = 0.01
    exponents: tuple[int, ...] = (-3, -2, -1, 0, 1, 2, 3, 4, 5, 6, 7, 8)
    """Step sizes 2^-k."""
    num_slow_grads: int = 60
    """Gradients of the slow worker in the time of a run."""
    num_points: int = 20
    """Number of measurements in a run."""
    num_splits: int = 12
    num_tuning_splits: int = 5
    seed: int = 0


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        slowdowns=(4.0,),
        trained=(4.0,),
        contrasts=(3.0,),
        exponents=(0, 2, 4),
        num_slow_grads=10,
        num_points=10,
        num_splits=3,
        num_tuning_splits=1,
    ),
    "small": Config(),
    "paper": Config(dataset="mnist", num_workers=32, num_slow_grads=100),
}


def clock(num_workers: int, slowdown: float) -> clocks.Clock:
    """Return fixed times of 1 to 1.3 seconds, and `slowdown` seconds for the last worker."""
    fast_seconds = np.linspace(1.0, 1.3, num_workers - 1).round(3)
    return clocks.recorded([[float(seconds)] for seconds in (*fast_seconds, slowdown)])


def measure(config: Config, run_dir: Path) -> Results:
    """Find the largest stable step sizes, and train on digits."""

    def measure_stability(method: str, slowdown: float) -> Result:
        name = f"stable_{METHODS[method]}_{slowdown:g}"
        limit = record.kept(run_dir, name, partial(largest_step_size, config, method, slowdown))
        return {"what": STABLE, "method": method, "slowdown": slowdown, "step_size": float(limit["step_size"])}

    problem, splits_by_alpha = splits.regression(config, [config.alpha], config.batch_size)
    all_splits = splits_by_alpha[config.alpha]
    reported_splits = range(config.num_splits)
    tuning_splits = range(config.num_splits, len(all_splits))
    program = cache(partial(tracer, config, problem))

    def minima(contrast: float) -> np.ndarray:
        scaled = (with_contrast(shards, contrast) for shards in all_splits)
        return record.kept(run_dir, f"lowest_{contrast:g}", partial(splits.lowest, config, problem, scaled))["values"]

    def measure_method(method: str, slowdown: float, contrast: float) -> list[Result]:
        def best_step_size(slowdown: float) -> float:
            tune = partial(train, program(method, slowdown), all_splits, contrast, tuning_splits, config.step_sizes)
            tuning = record.kept(run_dir, f"{METHODS[method]}_{slowdown:g}_{contrast:g}_tuning", tune)
            gaps = last_gaps(config, tuning, minima(contrast)[tuning_splits], slowdown)
            return float(config.step_sizes[gaps.mean(axis=0).argmin()])

        def compute() -> record.Arrays:
            step_sizes = np.array([best_step_size(slowdown), best_step_size(config.trained[0])])
            return train(program(method, slowdown), all_splits, contrast, reported_splits, step_sizes)

        traces = record.kept(run_dir, f"{METHODS[method]}_{slowdown:g}_{contrast:g}", compute)
        report(f"{method}, {slowdown:g} times slower, contrast {contrast:g}: done")
        labels = {"method": method, "slowdown": slowdown, "contrast": contrast, "step_size": best_step_size(slowdown)}
        return judged(config, traces, minima(contrast)[reported_splits], labels)

    return Results(
        jobs.join(
            lambda: jobs.each(measure_stability, ON_QUADRATICS, config.slowdowns),
            lambda: jobs.concatenate(measure_method, METHODS, config.trained, config.contrasts),
        )
    )


def largest_step_size(config: Config, method: str, slowdown: float) -> record.Arrays:
    """Return {step_size: the limit of stability} on quadratics; a dry run skips the search."""
    if dry_run.recorder():
        return {"step_size": np.ones(())}
    n = len(config.curvatures)
    build = partial(algorithms.variant(METHODS[method]).build, clock=clock(n, slowdown))
    limit = stability.largest_step_size(build, num_workers=n, curvatures=config.curvatures)
    return {"step_size": np.asarray(limit)}


def with_contrast(shards: base.Shards, contrast: float) -> base.Shards:
    """Multiply the images of the last worker by `contrast`; a dry run skips the copy, a gigabyte for each run."""
    if dry_run.recorder():
        return shards
    images, labels = shards.examples
    return base.Shards((images.at[-1].multiply(contrast), labels), shards.sizes)


def tracer(config: Config, problem: base.Problem, method: str, slowdown: float) -> sweeps.Tracer:
    """Return a program for one method on one split: f(x), the test error and the seconds, [A, m] for A step sizes."""
    n = config.num_workers
    times = clock(n, slowdown)
    arguments = {"num_awaited": n} if method == SYNCHRONOUS else {}
    build = partial(algorithms.variant(METHODS[method]).build, clock=times, **arguments)
    # a step of the synchronous method takes as long as a gradient of the slow worker, others one arrival
    arrivals = config.num_slow_grads * slowdown * np.sum(1 / times.means(n))
    num_steps = config.num_slow_grads if method == SYNCHRONOUS else int(arrivals)
    num_points = min(config.num_points, num_steps)
    every = -(-num_steps // num_points)

    def values(x: Array, shards: base.Shards) -> tuple[Array, Array]:
        return problem.objective(x, shards), 1 - problem.evaluate(x)["test_accuracy"]

    grid = range(0, num_points * every, every)
    return sweeps.tracer(build, problem, [lambda seconds, info: seconds + info.elapsed], values, grid, config.seed)


def train(
    traced: sweeps.Tracer, own: splits.Splits, contrast: float, numbers: Sequence[int], step_sizes: np.ndarray
) -> record.Arrays:
    """Return {losses and errors: [S, A, m], seconds: [m]} of the splits with these numbers."""
    sizes = jnp.asarray(step_sizes, jnp.float32)
    traces = [np.asarray(traced(with_contrast(own[number], contrast), sizes, number)) for number in numbers]
    losses, errors, seconds = np.stack(traces, axis=1)
    return {"losses": losses, "errors": errors, "seconds": seconds[0, 0]}


def last_gaps(config: Config, kept: record.Arrays, least: np.ndarray, slowdown: float) -> np.ndarray:
    """Return f(x) - f*, averaged over the last tenth of the time: [S, A]; ∞ if a run diverges."""
    gaps = (kept["losses"] - least[:, None, None])[:, :, is_last(config, kept, slowdown)].mean(axis=2)
    return np.where(np.isfinite(gaps), gaps, np.inf)


def is_last(config: Config, kept: record.Arrays, slowdown: float) -> np.ndarray:
    """Return which points are within the last tenth of the time: bool[m]."""
    rounds = kept["seconds"] / slowdown / config.num_slow_grads
    return (rounds > 0.89) & (rounds < 1.02)


def judged(config: Config, kept: record.Arrays, least: np.ndarray, labels: Mapping[str, Any]) -> list[Result]:
    """Return gaps at the best step size, and at the one that is best if the slow worker is the least slow."""
    slowdown = labels["slowdown"]
    gaps = last_gaps(config, kept, least, slowdown)
    end = is_last(config, kept, slowdown)
    error = kept["errors"][:, 0][:, end].mean(axis=1)
    rounds = kept["seconds"][None] / slowdown
    return [
        {"what": GAP, **labels, "gap": gaps[:, 0], "first_gap": gaps[:, 1], "error": error},
        {"what": CURVE, **labels, "rounds": rounds, "gap": kept["losses"][:, 0] - least[:, None]},
    ]


def typical(values: np.ndarray, level: float | None = None) -> bands.Band:
    """Return the geometric mean over splits, [S, ...] -> [...], since gaps of different splits can differ tenfold."""
    level = bands.simultaneous(values[0].size) if level is None else level
    return ratios.geometric(np.log(np.maximum(values, 1e-12)), level)


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge how the best step size depends on the slow worker, and which method ends closest to the optimum."""
    first = config.slowdowns[0]
    last = config.slowdowns[-1]
    for method, rows in results.where(what=STABLE).groups("method"):
        ratio = rows.only(slowdown=last)["step_size"] / rows.only(slowdown=first)["step_size"]
        text = f"quadratics, {method}: largest stable step size, {last:g} / {first:g} times slower"
        expected, holds = ("< 0.1", ratio < 0.1) if method == IA2 else ("1, within 5 %", abs(ratio - 1) <= 0.05)
        if last > first:
            yield Claim.exact(
                text, expected, ratio, holds=holds, id="step_size_shrinks" if method == IA2 else "step_size_stays"
            )

    slowest = results.where(what=GAP, slowdown=config.trained[-1])
    for contrast, rows in slowest.groups("contrast"):
        prefix = f"digits, contrast {contrast:g}, {config.trained[-1]:g} times slower: gap of"
        plain = rows.where(method=PLAIN)
        closest = rows.where(method=IA2)
        steady = rows.where(method=STEADY)
        ratio = typical(plain["gap"] / rows.where(method=RINGLEADER)["gap"])
        yield from claim_each(
            f"{prefix} {{}} / {RINGLEADER}", ratio, above(1), plain["method"], id="ringleader_against_plain"
        )
        ratio = typical(steady["gap"] / closest["gap"])
        rule, claim_id = (above(1), "ia2_leads") if contrast == 1 else (SIMILAR, "small_lead")
        yield from claim_each(f"{prefix} {{}} / {IA2}", ratio, rule, steady["method"], id=claim_id)
        if len(config.trained) > 1:
            for group, rule, claim_id in ((closest, above(1), "needs_tuning"), (steady, SIMILAR, "needs_no_tuning")):
                ratio = typical(group["first_gap"] / group["gap"])
                text = f"{prefix} {{}} with the best α for {config.trained[0]:g} times slower / with its best"
                yield from claim_each(text, ratio, rule, group["method"], id=claim_id)


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show the largest stable step sizes, and the gaps on digits."""
    stable = [
        {"": method, **{f"{row['slowdown']:g} times slower": row["step_size"] for row in rows}}
        for method, rows in results.where(what=STABLE).groups("method")
    ]
    lines = [
        {
            "": row["method"],
            "contrast": contrast,
            "times slower": slowdown,
            "α": row["step_size"],
            "f(x) − f*": typical(row["gap"]),
            f"with the best α for {config.trained[0]:g}": None
            if slowdown == config.trained[0]
            else typical(row["first_gap"]),
            "test error (%)": 100 * row["error"],
        }
        for (contrast, slowdown), rows in results.where(what=GAP).groups("contrast", "slowdown")
        for row in rows
    ]
    caption = f"three workers with curvatures {', '.join(f'{curvature:g}' for curvature in config.curvatures)}"
    digits = f"at the best α, and at the one that is best if the slow worker is {config.trained[0]:g} times slower"
    return [
        tables.titled(stable, "Largest stable step size on quadratics", caption),
        tables.titled(lines, f"{config.dataset}, {config.num_splits} splits", f"{digits}; 95 % confidence intervals"),
    ]


def plot(results: Results, config: Config) -> Figure:
    """Draw the limits of stability, and gaps over time for the slowest worker: a panel for each contrast."""
    figure, [[left, *others]] = figures.panels(1, 1 + len(config.contrasts), height=3.2)
    for index, rows in enumerate(results.where(what=STABLE).by("method").values()):
        left.plot(rows["slowdown"], rows["step_size"], **panels.LOOKS[index])
    panels.logarithmic(
        left, config.slowdowns, xlabel="slowdown (factor)", ylabel="largest stable step size", title="quadratics"
    )

    for axis, contrast in zip(others, config.contrasts, strict=True):
        rows = results.where(what=CURVE, slowdown=config.trained[-1], contrast=contrast)
        for index, row in enumerate(rows):
            figures.draw(
                axis,
                row["rounds"][0],
                typical(row["gap"], bands.LEVEL),
                color=figures.COLORS[index],
                label=row["method"],
            )
        title = f"digits, contrast {contrast:g}, {config.trained[-1]:g} times slower"
        axis.set(yscale="log", xlabel="gradients of the slow worker", ylabel="f(x) − f*", title=title)
        figures.plain_decades(axis)
    figures.legend(figure, others, columns=5)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
