"""Does an anchor make gossip on a ring more accurate, and is it worth its traffic?

Cooperative SGD, arXiv 1808.07576 (read), proposes to tie the n workers of a gossip matrix W to an anchor z:

    x^i <- (1 - a) Σ_j W_ij x^j + a z,    z <- (1 - n a) z + a Σ_i x^i,    a = (1 + ζ)/(n + 1 + ζ)

This lowers ζ = ‖W - J‖₂ to n ζ/(n + 1 + ζ), see CO:S3. On a ring it also doubles the messages of an exchange, from 2 n
to 4 n. So it is compared with the ring at the same period, and at half the period, which has the same traffic.

Workers with non-IID data train a convolutional network (`swarm_training`). Each method has its own step size, chosen
on a validation split. Seeds are paired: the same start and the same mini-batches.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from elastic_jax import bands, figures, mixings, topologies
from experiments.parts import baselines, panels, swarm_training
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import PAPER, Claim, between, claim

QUESTION = question_of(__doc__)
ANSWER = "It gains 0.2 points at the same period, but is 0.5 points behind a plain ring with the same traffic."
CAPTION = (
    "The anchor is one more node, which all workers mix with. It doubles the messages, so a plain ring with the same "
    "traffic mixes twice as often."
)
ANCHORED = "ring with an anchor"
SAME_PERIOD = "ring, same period"
SAME_TRAFFIC = "ring, same traffic"


@dataclass(frozen=True)
class Config(swarm_training.Comparison):
    """Configuration of the experiment."""

    num_workers: int = 16
    period: int = 8
    """Local steps between two exchanges; even."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(swarm_training.TINY, num_workers=4, num_validation=200, num_search_seeds=1, num_seeds=2),
    "small": Config(num_seeds=12),
    "paper": Config(swarm_training.RESIDUAL, epochs=200.0),
}


def with_anchor(graph: topologies.Topology) -> topologies.Topology:
    """Return the graph with the anchor as its last row."""
    n = topologies.num_workers(graph)
    zeta = topologies.zeta(graph)
    a = (1 + zeta) / (n + 1 + zeta)
    matrix = np.full((n + 1, n + 1), a)
    matrix[:n, :n] = (1 - a) * graph.mixing_matrix
    matrix[n, n] = 1 - n * a
    return topologies.from_matrix(matrix)


def measure(config: Config, run_dir: Path) -> Results:
    """Train with and without the anchor."""
    n = config.num_workers
    period = config.period
    if period % 2:
        raise ValueError(f"period = {period} is odd; it must be even, since the ring also runs with half of it")
    ring = topologies.ring(n)
    methods = {ANCHORED: (with_anchor(ring), period), SAME_PERIOD: (ring, period), SAME_TRAFFIC: (ring, period // 2)}

    def measure_method(method: str) -> Result:
        graph, method_period = methods[method]
        trained = config.measure(
            run_dir,
            method,
            "cooperative_sgd",
            is_baseline=method == SAME_TRAFFIC,
            mixing=mixings.constant(graph),
            num_auxiliary=topologies.num_workers(graph) - n,
            period=method_period,
        )
        return {
            "method": method,
            "period": method_period,
            "ζ": topologies.zeta(graph),
            "messages per step": topologies.degrees(graph).sum() / method_period,
            "step_size": trained["step_size"],
            "accuracy": trained["accuracy"],
        }

    return Results(baselines.each(measure_method, methods, first=SAME_TRAFFIC))


def gains(results: Results) -> np.ndarray:
    """Return the accuracy with the anchor minus that at the same period and at the same traffic: points [S, 2]."""
    return results["accuracy"][:, :1] - results["accuracy"][:, 1:]


def claims(results: Results, config: Config | None) -> list[Claim]:
    """Judge that the anchor gains accuracy at the same period, as in the paper, and at the same traffic."""
    period, traffic = (bands.of_mean(gain, bands.simultaneous(2)) for gain in gains(results).T)
    text = "accuracy with the anchor minus that without"
    is_better = between(0, None).simultaneous
    published = config.network.published_accuracy if config else None
    return [
        claim(f"same period: {text}", period, is_better, source=PAPER, id="same_period"),
        claim(f"same traffic: {text}", traffic, is_better, id="same_traffic"),
        baselines.claim_learnt(SAME_TRAFFIC, results["accuracy"][:, -1], published),
    ]


def plot(results: Results, _: Config) -> Figure:
    """Draw what the anchor gains over the plain ring, at the same period and at the same traffic."""
    figure, [[axis]] = figures.panels(1, 1, height=1.9)
    text = "test accuracy gained by the anchor (points)"
    panels.differences(axis, gains(results), results["method"][1:], text, color=figures.COLORS[0])
    figures.legend(figure, axis, columns=1)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot)
