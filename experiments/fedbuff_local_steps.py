"""What do more local steps gain and cost in FedBuff?

The figure logistic_regression of Ortega and Jafarkhani, github.com/TomasOrtega/FLSim (read), who are not FedBuff's
authors. Logistic regression on mushrooms with a column of ones, and the l2 term ‖x‖²/(2N) for N examples. 100 workers
have consecutive parts of the file. A job is H full-gradient steps of size 2, and takes |N(0, 1)| seconds for every H.
The server adds 0.1 times the mean of 10 updates, without weights for staleness.

Nothing is inferred: all settings are those of their code. One departure: the worker that fills the buffer reads the
parameters after the update, and theirs before it.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import jax
import numpy as np
import optax
from matplotlib.figure import Figure

from elastic_jax import bands, figures, metrics
from elastic_jax._core import arguments, platforms
from elastic_jax._reports.console import report
from elastic_jax.algorithms import fedbuff_sgd
from elastic_jax.base import Problem
from elastic_jax.problems import logistic
from experiments.parts import jobs, published, record, regressions, runs, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import PAPER, Claim, above, claim, listed

QUESTION = question_of(__doc__)
ANSWER = "They start faster and stall higher, as published: all 12 values are within 5 %."
CAPTION = "A worker takes H local steps for each update. f − f* is the loss above its minimum."
COMPARED = (1000, 5000, 10_000, 60_000)
"""Updates at which f − f* is compared, if the run is long enough."""
points = partial(regressions.points, "fedbuff")


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    dataset: str = "mushrooms"
    """The name of a data set, or your own file."""
    num_workers: int = 100
    """Each has a consecutive part of the file."""
    num_awaited: int = 10
    """Size of the server's buffer."""
    local_steps: tuple[int, ...] = (2, 4, 8, 16)
    """H: steps of a job."""
    step_size: float = 2.0
    """Step size of the workers."""
    server_step_size: float = 0.1
    """The factor of the buffer's mean."""
    num_updates: int = 10_500
    """Updates of the server; the published runs have 65,000."""
    num_seeds: int = 3
    """Runs, which differ in the times of their jobs."""
    seed: int = 0
    """Seed of the times."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(dataset="digits", step_size=0.2, local_steps=(1, 2), num_updates=200),
    "small": Config(),
    "paper": Config(num_updates=65_000, num_seeds=16),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Measure f - f* over the updates, for each H."""
    features, labels = regressions.examples(config.dataset)
    examples = np.column_stack([features, np.ones(len(labels))]), labels  # not `intercept`: the l2 term includes it
    with platforms.float64_on_cpu():
        build = partial(logistic.build, dataset=examples, reg=1 / len(labels), split="in_order", batch_size=None)
        problem = build(num_workers=config.num_workers)
        whole = build(num_workers=1)

        def measure_local_steps(steps: int) -> Result:
            report(f"H = {steps}")
            return {"H": steps, **record.kept(run_dir, f"{steps}", partial(train, problem, whole, config, steps))}

        return Results(jobs.each(measure_local_steps, config.local_steps))


def train(problem: Problem, whole: Problem, config: Config, steps: int) -> record.Arrays:
    """Return {updates [1, m], gap [S, m]}; as in the source, f is that of `whole`, the mean over all examples."""
    algorithm = fedbuff_sgd.build(
        problem.oracle,
        num_workers=config.num_workers,
        step_size=config.step_size,
        outer_optimizer=optax.sgd(arguments.positive_real("server_step_size", config.server_step_size)),
        num_awaited=config.num_awaited,
        local_steps=steps,
        staleness_exponent=0.0,
        clock=regressions.job_clock(steps),
    )
    measured = {"params": metrics.metric(lambda moment: moment.params, 25)}
    result = runs.of_seeds(algorithm, problem, config, num_steps=config.num_updates + 1, metrics=measured)
    updates, params = result.history["params"]
    values = jax.lax.map(lambda rows: jax.vmap(whole.objective, (0, None))(rows, whole.data), params)
    return {"updates": updates[None], "gap": regressions.positive(np.asarray(values) - whole.constants.optimal_value)}


def compared(results: Results, config: Config) -> list[tuple[int, int, float, np.ndarray]]:
    """Return (update, H, published, ours [S]): geometric means over ± 5 % of the updates."""
    lines = []
    for row in results:
        theirs = published.at(points(config.dataset, f"H={row['H']}", until=config.num_updates), COMPARED)
        readings = regressions.ours(row["updates"][0], row["gap"], theirs).T
        lines += [(int(x), row["H"], y, ours) for x, y, ours in zip(theirs.x, theirs.y, readings, strict=True)]
    return sorted(lines, key=lambda line: line[:2])


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge each value against the published one, and that the largest H is ahead at first and behind at the end."""
    for update, steps, theirs, ours in compared(results, config):
        yield claim(
            f"update {update}, H = {steps}: ours / published",
            ours / theirs,
            regressions.within(0.05),
            source=PAPER,
            id="published",
        )
    few, many = (results.only(H=choose(config.local_steps)) for choose in (min, max))
    for claim_id, when, index, first, second in (
        ("faster_start", "early", few["gap"].shape[1] // 20, few, many),
        ("higher_floor", "at the end", -1, many, few),
    ):
        text = f"f − f* {when}, H = {first['H']} / H = {second['H']}"
        ratio = first["gap"] / second["gap"]
        yield claim(text, bands.of_positive(np.mean, ratio[:, index]), above(1), source=PAPER, id=claim_id)


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show the published values next to ours; without any, the last value of each H."""
    lines = [
        {
            "update": update,
            "H": steps,
            "published": f"{theirs:.3e}",
            "ours": f"{ours.mean():.3e}",
            "ratio": ours / theirs,
        }
        for update, steps, theirs, ours in compared(results, config)
    ] or [{"update": config.num_updates, "H": row["H"], "ours": row["gap"][:, -1]} for row in results]
    return [tables.titled(lines, "f − f*", f"means over {config.num_seeds} seeds with 95 % confidence intervals")]


def plot(results: Results, config: Config) -> Figure:
    """Draw f − f* against the updates of the server for each number of local steps, with the published points."""
    figure, [[axis]] = figures.panels(1, 1, height=3.6)
    for number, row in enumerate(results):
        band = bands.of_mean(row["gap"])
        color = regressions.color(number)
        figures.draw(axis, row["updates"][0], band, color=color, label=f"H = {row['H']}")
    regressions.draw(axis, [points(config.dataset, f"H={h}", until=config.num_updates) for h in results["H"]])
    axis.set(yscale="log", xlabel="updates of the server", ylabel="f − f*")
    figures.legend(figure, axis, columns=5)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table, num_points=110)
