"""Does SwarmSGD converge with asynchrony, local steps, quantisation and local data all at once?

One random pair of workers meets at a time, without blocking, after local steps on their own data, and sends parameters
with 8 bits. The control has the same local steps and data, but blocks and sends exact messages. Both run on the
complete graph and on a ring, with the same starts, meetings and samples.

On a quadratic, the error floor is the mean of f(x) - f* over the second half of a run. If it falls like α, as that of
SGD does, a smaller step size reaches a smaller error; a bias would show as an exponent near 0. A convolutional network
is then trained (`swarm_training`), also by large-batch SGD, each method with its own step size.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from elastic_jax import bands, compressors, figures, metrics, topologies
from elastic_jax.algorithms import swarm_sgd
from elastic_jax.problems import quadratic
from experiments.parts import baselines, jobs, panels, record, runs, swarm_training, sweeps
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import PAPER, POINT, Claim, between, claim, listed

QUESTION = question_of(__doc__)
ANSWER = (
    "Its error floor falls with the step size: like α^0.83 on the complete graph, and like α^0.74 on a ring, where we"
    " expected at least α^0.8. A CNN ends 2 points behind large batches."
)
CAPTION = (
    "Workers meet on a complete graph or a ring. The control has the same local steps and data, but blocks and sends "
    "exact messages."
)
ALL = "all four"
CONTROL = "blocking, exact"
LARGE_BATCH = "large batch"
METHODS: Mapping[str, Mapping[str, Any]] = {
    CONTROL: {},
    ALL: {"mode": "non_blocking", "quantizer": compressors.lattice(256)},
}
GRAPHS = {"complete": topologies.complete, "ring": topologies.ring}
LEAST_EXPONENT = 0.8
NUM_REPEATS = 8
"""Runs on the quadratic for each seed of the network; a seed's floor is their mean."""


@dataclass(frozen=True)
class Config(swarm_training.Comparison):
    """Configuration of the experiment."""

    graphs: tuple[str, ...] = tuple(GRAPHS)
    local_steps: int = 3
    step_sizes: tuple[float, ...] = (0.005, 0.01, 0.02, 0.04)
    """Step sizes on the quadratic."""
    num_steps: int = 60_000
    """Steps on the quadratic."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        swarm_training.TINY, 4, num_validation=200, num_search_seeds=1, num_seeds=2, graphs=("ring",), num_steps=2000
    ),
    "small": Config(),
    "paper": Config(swarm_training.RESIDUAL, num_workers=16, epochs=200.0, num_steps=400_000),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Find the error floors and train the network; the first result is large-batch SGD."""

    def measure_baseline() -> list[Result]:
        trained = config.measure(run_dir, LARGE_BATCH, "synchronous_sgd", is_baseline=True)
        return [{"method": LARGE_BATCH, "graph": "", **trained}]

    def measure_swarm(graph: str, method: str) -> Result:
        arguments = {"topology": GRAPHS[graph], "local_steps": config.local_steps, **METHODS[method]}
        error_floors, trained = jobs.join(
            lambda: [record.kept(run_dir, f"floors_{graph}_{method[:3]}", partial(floors, config, arguments))],
            lambda: [config.measure(run_dir, f"{graph} {method}", "swarm_sgd", **arguments)],
        )
        return {"method": method, "graph": graph, **trained, "alpha": np.array([config.step_sizes]), **error_floors}

    return Results(jobs.join(measure_baseline, lambda: jobs.each(measure_swarm, config.graphs, METHODS)))


def floors(config: Config, arguments: Mapping[str, Any]) -> record.Arrays:
    """Return the floor at each step size, [S, m], on a quadratic whose workers differ in minima and curvatures."""
    problem = quadratic.build(num_workers=config.num_workers, dim=16, low_curvature=0.5, curvature_spread=0.5)
    scaled = sweeps.sweepable(problem)
    swarm = swarm_sgd.build(scaled.oracle, num_workers=config.num_workers, step_size=1.0, **arguments)
    measured = {"f": metrics.objective(scaled, 20)}
    run_seeds = runs.at_step_sizes(swarm, problem, config, num_steps=config.num_steps, metrics=measured, **runs.CHEAP)
    num_seeds = NUM_REPEATS * config.num_seeds
    values = np.stack([run_seeds(size, config.seed + 2, num_seeds).history["f"][1] for size in config.step_sizes], 1)
    second_half = values[..., values.shape[2] // 2 :].mean(axis=2, dtype=np.float64)
    return {
        "floor": second_half.reshape(config.num_seeds, NUM_REPEATS, -1).mean(axis=1) - problem.constants.optimal_value
    }


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that the floor falls with α, and that the network is as accurate as with the two other methods."""
    level = bands.simultaneous(len(config.graphs))
    for row in results.where(method=ALL):
        name = f"{row['graph']} graph, {ALL}"
        exponent = bands.of_slope(row["alpha"][0], row["floor"], level)
        yield claim(
            f"{name}: exponent of α in the floor", exponent, between(LEAST_EXPONENT, None), source=PAPER, id="exponent"
        )
        for claim_id, other in (
            ("against_exact", results.only(method=CONTROL, graph=row["graph"])),
            ("against_large_batch", results.only(method=LARGE_BATCH)),
        ):
            gain = bands.of_mean(row["accuracy"] - other["accuracy"], level)
            yield claim(f"{name}: accuracy minus that of {other['method']}", gain, between(-POINT, None), id=claim_id)
    accuracies = results.only(method=LARGE_BATCH)["accuracy"]
    yield baselines.claim_learnt(LARGE_BATCH, accuracies, config.network.published_accuracy)


def plot(results: Results, config: Config) -> Figure:
    """Draw the error floor against the step size, and the accuracy relative to large-batch SGD."""
    figure, [[left, right]] = figures.panels(1, 2, height=2.6)
    swarms = results.where(method=tuple(METHODS))
    names = [f"{row['graph']}: {row['method']}" for row in swarms]
    for row, name, style, marker in zip(swarms, names, figures.CURVES, figures.MARKERS, strict=False):
        figures.draw(left, row["alpha"][0], bands.of_mean(row["floor"]), label=name, marker=marker, **style)
    panels.logarithmic(left, config.step_sizes, xlabel="step size α", ylabel="error floor f − f*", title="quadratic")
    gains = swarms["accuracy"] - results.only(method=LARGE_BATCH)["accuracy"][:, None]
    text = "test accuracy minus that of large batch (points)"
    panels.differences(right, gains, names, text, color=figures.COLORS[: len(names)])
    right.set_title("CNN")
    figures.legend(figure, [left, right], columns=5)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot)
