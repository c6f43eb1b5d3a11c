"""Does a swarm lose accuracy if it exchanges quantised parameters?

A convolutional network is trained on CIFAR-10 by SwarmSGD. Workers send their parameters exactly, or rounded to a
lattice with 8 or 4 bits for each parameter. The lattice's error depends on the distance between the two workers that
meet. They do not know it, so they keep a running estimate. With 4 bits the message is also rotated first. For
comparison, QSGD uses the same number of bits. Its error depends on the norm of the message: it is made for gradients,
and parameters have a much larger norm than differences of parameters, so it is expected to fail. All runs take equally
many steps, and seeds are paired.

The measures are the held-out accuracy and loss of x, the mean of all workers, and of one worker's parameters, at the
last step, when step sizes have fallen to 0, and half-way. Messages that were decoded wrongly are sent again, and
their bits count. Seconds are simulated: a step takes `compute`, and a meeting takes `latency` plus the bits that a
worker sends over `bandwidth`, in both directions at once. All workers are equally fast and do not wait.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
from matplotlib.figure import Figure

from elastic_jax import bands, base, compressors, figures, links
from elastic_jax._reports.console import report
from experiments.parts import averaging_time, baselines, jobs, panels, record, swarm_training, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import OURS, PAPER, Claim, at_least, below, claim, listed
from experiments.parts.swarm_training import ACCURACIES, PLACES, RESIDUAL, TINY, Network, Program

QUESTION = question_of(__doc__)
ANSWER = "Less than a point with a lattice of 8 or 4 bits; 10 points with QSGD of 8 bits."

EXACT = "exact"
ALLOWED = 1.0
"""Points of accuracy that a quantiser may cost."""
TEST_LOSSES = ("test_loss_half_way", "test_loss_half_way_of_node", "test_loss", "test_loss_of_node")
BESIDE = 0.02
"""Share of additional bits that a message may have: a distance, and padding."""
WHOLE = 32
"""Bits of an unquantised number."""


class Kind(NamedTuple):
    """One way of sending parameters."""

    quantizer: compressors.Compressor | None
    num_bits: int
    """Bits of each number."""
    is_near: bool = True
    """True if the error depends on the distance between the two workers, False if it depends on the message's norm."""


KINDS: Mapping[str, Kind] = {
    EXACT: Kind(None, WHOLE),
    "8 bits": Kind(compressors.lattice(256), 8),
    "4 bits": Kind(compressors.lattice(16), 4),
    "4 bits, rotated": Kind(compressors.lattice(16, is_rotated=True, margin=1.0), 4),
    "QSGD, 8 bits": Kind(compressors.qsgd(127), 8, is_near=False),
    "QSGD, 4 bits": Kind(compressors.qsgd(7), 4, is_near=False),
}
"""Kinds of messages; all others are compared with the first."""


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    network: Network = field(default_factory=Network)
    kinds: tuple[str, ...] = tuple(KINDS)
    """The kinds of messages that are compared, exact first."""
    num_workers: int = 8
    """Number of workers; even, so that all of them meet."""
    local_steps: int = 3
    epochs: float = 3.0
    compute: float = 5e-3
    """Seconds of one step of a worker."""
    latency: float = 1e-3
    """Seconds until the first bit of a message arrives."""
    bandwidth: float = 1e8
    """Bits per second in each direction."""
    num_points: int = 50
    """Points of a curve; each is a mean over equally many steps."""
    num_seeds: int = 5
    seed: int = 0
    resend: bool = field(default=True, metadata={record.FORMERLY: False})
    """Messages that were decoded wrongly are sent again in full."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        network=TINY,
        num_workers=4,
        bandwidth=1e7,
        num_points=10,
        num_seeds=3,
    ),
    "small": Config(),
    "paper": Config(
        network=RESIDUAL,
        epochs=200.0,
        compute=2e-2,
        bandwidth=1e9,
        num_points=100,
    ),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Train with all kinds of messages."""
    problem = swarm_training.build_problem(config.network, num_workers=config.num_workers, seed=config.seed)

    def measure_kind(kind: str) -> Result:
        compute = partial(train, config, problem, build(config, problem, kind))
        name = record.piece_name(kind)
        row = result(config, kind, record.kept_seeds(run_dir, name, config.num_seeds, compute))
        mean, node = (row[column].mean() for column in ("accuracy", "accuracy_of_node"))
        report(f"{kind}: {mean:.2f} %, one node {node:.2f} %")
        if kind == EXACT:
            baselines.warn_if_behind(kind, row["accuracy"], config.network.published_accuracy)
        return row

    return Results(jobs.each(measure_kind, config.kinds))


def result(config: Config, kind: str, kept: record.Arrays) -> Result:
    """Return accuracies (%), losses of x and of one node, simulated seconds, and what was sent."""
    return {
        "kind": kind,
        **swarm_training.ends(kept["accuracies"]),
        **swarm_training.ends(kept["test_losses"], TEST_LOSSES),
        "failures": kept["num_failures"],
        "messages": kept["num_messages"],
        "bits_of_number": kept["num_bits"],
        "bits_of_worker": kept["sent"],
        "seconds_in_all": kept["seconds"],
        "epochs": (np.arange(config.num_points) + 0.5)[None] / config.num_points * config.epochs,
        "seconds": kept["times"],
        "loss": kept["losses"],
    }


def build(config: Config, problem: base.Problem, kind: str) -> Program:
    """Build the swarm with one kind of messages."""
    arguments = {
        "local_steps": config.local_steps,
        "parallel": True,
        "quantizer": KINDS[kind].quantizer,
        "resend": config.resend,
    }
    return swarm_training.build(
        config.network, problem, "swarm_sgd", arguments, epochs=config.epochs, local_steps=config.local_steps
    )


def train(config: Config, problem: base.Problem, program: Program, number: int) -> record.Arrays:
    """Train one seed."""
    run = swarm_training.train(problem, program, seed=config.seed, number=number)
    times = clocked(config, run["bits"])
    num_meetings = int(meetings(run["bits"])[-1])
    num_params = swarm_training.bits_of_copy(problem) / WHOLE
    return {
        "losses": swarm_training.over_blocks(run["losses"], config.num_points),
        "times": swarm_training.over_blocks(times, config.num_points),
        "seconds": times[-1],
        "accuracies": 100 * run["accuracies"],
        "test_losses": run["test_losses"],
        "num_failures": run["num_failures"],
        "num_messages": np.asarray(num_meetings * problem.num_workers),
        "num_bits": run["bits"][-1] / num_meetings / num_params,
        "sent": run["bits"][-1],
    }


def meetings(bits: np.ndarray) -> np.ndarray:
    """Return how often a worker has met another, if it has sent `bits` [T] so far: [T]."""
    return np.cumsum(np.diff(bits, prepend=0.0) > 0)


def clocked(config: Config, bits: np.ndarray) -> np.ndarray:
    """Return when each step is done, if a worker has sent `bits` [T] by then: [T], simulated seconds."""
    computed = config.compute * (np.arange(len(bits)) + 1)
    link = links.link(config.latency, config.bandwidth)
    return np.asarray(computed + link.seconds(bits, meetings(bits)))


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that a lattice costs nothing, decodes correctly and saves seconds, and that QSGD loses."""
    exact, *quantised = results
    lattices = [row for row in quantised if KINDS[row["kind"]].is_near]
    level = bands.simultaneous(len(lattices))
    qsgd_level = bands.simultaneous(len(quantised) - len(lattices))
    yield baselines.claim_learnt(EXACT, exact["accuracy"], config.network.published_accuracy)
    for row in lattices:
        kind = row["kind"]
        failures = row["failures"]
        for name, place in zip(("accuracy", "accuracy_of_node"), PLACES, strict=True):
            band = bands.of_mean(row[name] - exact[name], level)
            text = f"{kind}: accuracy of {place} minus that of {place} with exact messages"
            source = PAPER if kind == "8 bits" else OURS
            yield claim(text, band, at_least(-ALLOWED).simultaneous, source=source, id="lattice_accuracy")
        text = f"{kind}: messages decoded wrongly, of {row['messages'].sum():.0f}"
        ends = failures.sum(), failures.min(), failures.max()
        if failures.any() or not config.resend:  # otherwise the claim could not fail; resent messages show in the bits
            yield Claim.of_band(text, "0", ends, holds=not failures.any(), id="decoding")
        text = f"{kind}: seconds to the loss that exact messages reach half-way / seconds with exact messages"
        yield claim(text, time_band(row, exact, level), below(1).simultaneous, id="time_to_loss")

    for row in quantised:
        nominal_bits = KINDS[row["kind"]].num_bits
        actual_bits = float(row["bits_of_number"].mean())
        text = f"{row['kind']}: bits of a message for each of its numbers"
        expected = f"{nominal_bits}, and at most {100 * BESIDE:g} % more"
        yield Claim.exact(
            text, expected, actual_bits, holds=nominal_bits <= actual_bits <= nominal_bits * (1 + BESIDE), id="bits"
        )
        if not KINDS[row["kind"]].is_near:
            band = bands.of_mean(row["accuracy"] - exact["accuracy"], qsgd_level)
            text = f"{row['kind']}: accuracy of x minus that of x with exact messages"
            yield claim(text, band, below(-ALLOWED).simultaneous, id="qsgd_accuracy")


def time_band(row: Result, exact: Result, level: float) -> bands.Band:
    """Estimate the time of `row` to the half-way loss of `exact`, over that of `exact`.

    There is no band if leaving out a seed keeps the mean from reaching the loss.
    """
    pair = Results([exact, row])

    def time_ratio(means: np.ndarray) -> float:
        first, second = np.stack([pair["seconds"].mean(axis=0), means], axis=1)
        goal = first[1, first.shape[1] // 2]
        return averaging_time.time_to(second, goal) / averaging_time.time_to(first, goal)

    return bands.of_time(time_ratio, pair["loss"], level)


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each kind of messages."""
    lines = [
        {
            "": row["kind"],
            "bits per number": row["bits_of_number"].mean(),
            "Mbit per worker": row["bits_of_worker"].mean() / 1e6,
            "decoded wrongly": f"{row['failures'].sum():.0f} of {row['messages'].sum():.0f}",
            "seconds": row["seconds_in_all"].mean(),
            **{f"{title} (%)": bands.of_accuracy(row[name]) for name, title in ACCURACIES.items()},
            **{
                f"loss of {place}": row[name] if np.isfinite(row[name]).all() else "not finite"
                for name, place in zip(TEST_LOSSES[2:], PLACES, strict=True)
            },
        }
        for row in results
    ]
    caption = "held-out images; messages decoded wrongly, of all seeds; simulated seconds; 95 % confidence intervals"
    caption += "; one node at the end: before the last step and its communication"
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def plot(results: Results, _: Config) -> Figure:
    """Draw loss against epochs and against simulated seconds, and final accuracies."""
    figure, (axes,) = figures.panels(1, 3, height=2.5)
    colors = figures.COLORS[: len(results)]
    for row, style in zip(results, figures.CURVES, strict=False):
        mean, low, high = bands.of_mean(row["loss"])
        band = bands.Band(mean, np.where(low > 0, low, np.nan), high)  # no interval while a run diverges
        for axis, name in ((axes[0], "epochs"), (axes[1], "seconds")):
            figures.draw(axis, row[name].mean(axis=0), band, label=row["kind"], **style)
    for axis, name in zip(axes, ("epochs", "simulated seconds"), strict=False):
        axis.set(xlabel=name, ylabel="training loss of workers", ylim=(0, 1.1 * results.rows[0]["loss"].max()))
    for name, shift, look in (("accuracy", -0.1, {}), ("accuracy_of_node", 0.1, {"markerfacecolor": "white"})):
        panels.bars(axes[2], bands.of_accuracy(results[name]), results["kind"], color=colors, shift=shift, **look)
    axes[2].set(xlabel="test accuracy (%)", title="● mean model, ○ one worker")
    figures.legend(figure, axes, columns=6)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
