"""Do five families of distributed SGD train ResNet-20 as well as DDP, and stay within their bounds?

n workers train a residual network on CIFAR-10 with the usual recipe: batch normalisation, crops and flips, momentum,
weight decay, and a step size that falls to 0 as a cosine. All runs have the same start and equally many gradients, and
`check_run` checks each of their steps. A method that applies single gradients takes n times the steps, with α/n.

The swarm has all four relaxations of SwarmSGD at once: random partners, local steps, no blocking, and messages on a
lattice of 8 bits. Two workers step at a time, each with the undivided α and a cosine over its own steps.

Delays act like more momentum. So the methods with delays take the step size and momentum of the best of a few short
pilots, which are judged on a validation split. The control is DDP with the server's values, which tells the cost of
the delays from the cost of that choice. Top 30 % takes the server's values, too. All others have those of the recipe.

Accuracies are those of x, which includes what error feedback holds back. There is one seed, so differences within a
point mean nothing. Distances are root mean squares of ‖x - v‖, and their bound is that by missed updates, EC:P11.
"""

import itertools
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax
from matplotlib.figure import Figure

import proofs_check
from elastic_jax import algorithms, base, compressors, figures, metrics, reads
from elastic_jax._reports.console import report
from experiments.parts import arrangements, baselines, images, jobs, panels, recipe, record, runs, sweeps, tables
from experiments.parts.experiment import Result, Results, experiment, question_of, whole_table
from experiments.parts.judging import POINT, Claim, listed
from experiments.parts.labels import Labels
from experiments.parts.recipe import CIFAR
from experiments.parts.settings import SPELLINGS

QUESTION = question_of(__doc__)
ANSWER = (
    "In one seed, local SGD, gossip and 8-bit messages end within a point of DDP, and a swarm 1.6 points behind. The "
    "asynchronous runs end 2 to 5 points behind, but DDP with their step size and momentum loses 2 as well. All views "
    "stay within their bounds."
)
CAPTION = (
    "ResNet-20, for 15 epochs at size small, with one seed. The lines are the two baselines. "
    "Top 10 % and 30 %: a shared memory with sparse writes. The control has the step size and momentum of the "
    "asynchronous runs. x is the global model, and v a worker's view of it. The bound adds up the updates that a view "
    "misses. It is not α²B², and no convergence theorem here covers momentum."
)

DDP = "DDP"
CONTROL = "DDP control"
SERVER = "asynchronous server"
SWARM = "swarm"
TOP_10 = "top 10 % without"
TOP_30 = "top 30 % without"
SHARED_MEMORY = {"compressor": compressors.top_k(0.1), "reads": reads.ages(4)}
WITH_DELAYS: Mapping[str, tuple[str, dict[str, Any]]] = {
    SERVER: ("parameter_server_sgd", {}),
    "top 10 % with feedback": ("shared_memory_sgd", SHARED_MEMORY | {"error_feedback": True}),
    TOP_10: ("shared_memory_sgd", SHARED_MEMORY),
    TOP_30: ("shared_memory_sgd", SHARED_MEMORY | {"compressor": compressors.top_k(0.3)}),
}
METHODS: Mapping[str, tuple[str, dict[str, Any]]] = {
    DDP: ("ddp", {}),
    "local SGD": ("local_sgd", {"period": 8}),
    "gossip on a ring": ("gossip_sgd", {}),
    "8-bit messages": ("synchronous_sgd", {"compressor": compressors.qsgd(127, scope="chunk"), "error_feedback": True}),
    SWARM: ("swarm_sgd", {"local_steps": 3, "mode": "non_blocking", "quantizer": compressors.lattice(256)}),
    **WITH_DELAYS,
    CONTROL: ("ddp", {}),
}
"""{name: (variant, its arguments)}."""
LABELS = Labels({TOP_10: "top 10 % without feedback", TOP_30: "top 30 % without feedback"})


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    dataset: str = "cifar10"
    """Name of a data set in `data`; "digits" does not need a download."""
    methods: tuple[str, ...] = field(default=tuple(METHODS), metadata={SPELLINGS: LABELS.ids})
    num_workers: int = 4
    batch_size: int = 32
    epochs: float = 15.0
    step_size: float = 0.1
    """α, the highest step size, for the mean of n gradients."""
    depth: int = CIFAR["depth"]
    width: int = 16
    norm: str = CIFAR["norm"]
    is_augmented: bool = CIFAR["is_augmented"]
    momentum: float = CIFAR["momentum"]
    weight_decay: float = CIFAR["weight_decay"]
    is_bfloat16: bool = False
    published_accuracy: float | None = None
    pilots: tuple[tuple[float, float], ...] = ((0.1, 0.9), (0.025, 0.9), (0.5, 0.5), (0.125, 0.5))
    """The pairs of α and momentum that methods with delays try."""
    pilot_epochs: float = 1.0
    """Epochs of a pilot, with a schedule of that length."""
    num_validation: int = 5000
    num_points: int = 15
    """Points of a curve."""
    seed: int = 0


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        "digits",
        methods=(DDP, SERVER),
        batch_size=16,
        epochs=1.0,
        step_size=0.02,
        depth=8,
        width=4,
        is_augmented=False,
        pilots=((0.02, 0.5),),
        num_validation=200,
        num_points=4,
    ),
    "small": Config(),
    "paper": Config(**CIFAR, epochs=200.0, pilot_epochs=10.0, num_points=100),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Train with each method, DDP first."""

    def measure_method(method: str) -> Result:
        name = "_".join(method.replace("%", "").split())
        piece = record.kept(run_dir, name, lambda: train(tune(config, method, run_dir, name), method))
        report(f"{LABELS[method]}: {piece['accuracy']:.2f} %")
        if method == DDP:
            baselines.warn_if_behind(DDP, piece["accuracy"], config.published_accuracy)
        return {"method": method} | {key: value[None] if value.ndim else value.item() for key, value in piece.items()}

    return Results(baselines.each(measure_method, config.methods, first=DDP))


def build(config: Config, method: str, num_validation: int = 0) -> tuple[base.Problem, base.Algorithm, int]:
    """Return the problem, the algorithm and its number of steps."""
    n = config.num_workers
    dataset = images.Images(config.dataset, reduce=1).load(num_validation)
    network = images.network(num_workers=n, dataset=dataset, width=config.width, **recipe.problem_arguments(config))
    problem = arrangements.as_vector(network)  # top-k is over the whole model
    num_rounds = round(config.epochs * len(dataset.train_inputs) / (n * config.batch_size))
    grads_per_step = 1 if method in WITH_DELAYS else 2 if method == SWARM else n
    num_steps = n * num_rounds // grads_per_step
    step_size = config.step_size / n if method in WITH_DELAYS else config.step_size

    variant, arguments = METHODS[method]
    # a server's optimiser counts every gradient, and a worker's only its own
    num_updates = num_steps if method == SERVER else num_rounds
    optimizer = optax.sgd(optax.cosine_decay_schedule(step_size, num_updates), config.momentum)
    algorithm = algorithms.variant(variant).build(problem.oracle, num_workers=n, optimizer=optimizer, **arguments)
    return problem, algorithm, num_steps


def tune(config: Config, method: str, run_dir: Path, name: str) -> Config:
    """Return the configuration with the step size and momentum of a method."""
    if method in (CONTROL, TOP_30):
        return tune(config, SERVER, run_dir, "asynchronous_server")
    if method not in WITH_DELAYS:
        return config
    candidates = [replace(config, step_size=step_size, momentum=momentum) for step_size, momentum in config.pilots]

    def validation_error(index: int) -> float:
        pilot = replace(candidates[index], epochs=config.pilot_epochs)
        problem, algorithm, num_steps = build(pilot, method, config.num_validation)
        result = runs.of_one(algorithm, problem, 1, seed=config.seed, num_steps=num_steps, on_divergence="continue")
        return 1 - float(problem.evaluate(result.params)["test_accuracy"])

    errors = jobs.each(partial(sweeps.kept_trial, run_dir, f"{name}_pilot", validation_error), range(len(candidates)))
    return candidates[np.argmin(errors)]


def train(config: Config, method: str) -> dict[str, Any]:
    """Train with every step checked; return final values and curves. Accuracies are in per cent."""
    problem, algorithm, num_steps = build(config, method)
    every = math.ceil(num_steps / config.num_points)
    summary = proofs_check.check_run(
        algorithm,
        runs.start(problem, config.seed),
        problem.data,
        every=every,
        num_steps=num_steps,
        key=jax.random.key(config.seed + 1),
        metrics={"accuracy": metrics.test_accuracy(problem, every), "bits": metrics.total_bits(every)},
        **jobs.run_options(),
    )
    assert summary.answer is not None
    history = summary.result.history
    return {
        "step_size": config.step_size,
        "momentum": config.momentum,
        "accuracy": 100 * summary.result.final["accuracy"],
        "distance in updates": summary.distance_in_updates,
        "bound in updates": summary.bound_in_updates,
        "violated checks": summary.answer.counts["violated"],
        "undecided checks": summary.answer.counts["undecided"],
        "epochs": config.epochs * summary.steps / num_steps,
        "accuracies": 100 * history["accuracy"][1],
        "gigabytes": history["bits"][1] / 8e9,
        "distances": np.sqrt(summary.answer.per_step("distance_sq")),
        "bounds": np.sqrt(summary.answer.per_step("bound_sq")),
    }


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that DDP has learnt, that no check is violated, and that no method is more than a point behind DDP.

    The methods with delays are also held against the control.
    """
    accuracy = {row["method"]: row["accuracy"] for row in results}

    def claim_level(method: str, baseline: str) -> Claim:
        gain = accuracy[method] - accuracy[baseline]
        text = f"{LABELS[method]}: accuracy minus that of {baseline}"
        claim_id = "against_control" if baseline == CONTROL else "against_ddp"
        return Claim.exact(text, f">= {-POINT:g}, in one seed", gain, holds=gain >= -POINT, id=claim_id)

    least = baselines.least_accuracy(config.published_accuracy)
    yield Claim.compare(f"{DDP}: accuracy of x (%)", accuracy[DDP], ">=", least, id="learnt")
    for row in results:
        count = row["violated checks"]
        yield Claim.exact(f"{LABELS[row['method']]}: violated checks", "0", count, holds=not count, id="checks")
        if row["method"] != DDP:
            yield claim_level(row["method"], DDP)
    for method in WITH_DELAYS:
        if {method, CONTROL} <= accuracy.keys():
            yield claim_level(method, CONTROL)


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each method."""
    return whole_table(Results([{**row, "method": LABELS[row["method"]]} for row in results]), config)


def plot(results: Results, _: Config) -> Figure:
    """Draw the final accuracy against the traffic, and each run's distance against its bound by missed updates."""
    figure, [[left, middle, right]] = figures.panels(1, 3, height=3.0, sharey=True, width_ratios=(3, 2, 2))
    names = [LABELS[row["method"]] for row in results]
    looks = dict(zip(results.by("step_size", "momentum"), itertools.cycle(panels.LOOKS)))
    for place, row in enumerate(results):
        step_size, momentum = setting = row["step_size"], row["momentum"]
        left.plot(
            row["accuracy"], place, linestyle="", label=f"α = {step_size:g}, momentum {momentum:g}", **looks[setting]
        )
        middle.plot(row["gigabytes"][0, -1], place, linestyle="", **looks[setting])
        if row["method"] in (DDP, CONTROL):
            pattern = "-" if row["method"] == DDP else "--"
            left.axvline(row["accuracy"], color="0.3", linestyle=pattern, linewidth=0.7, label=row["method"])
        if not row["bound in updates"]:
            right.annotate("0", (0, place), (3, 0), textcoords="offset points", va="center", size="small")
    right.barh(range(len(names)), results["bound in updates"], color="0.85", label="bound by missed updates")
    right.barh(range(len(names)), results["distance in updates"], 0.4, color="0.2", label="measured")
    left.set_yticks(range(len(names)), names)
    left.set(xlabel="final test accuracy (%)", ylim=(len(names) - 0.5, -0.5))
    middle.set(xlabel="gigabytes sent", xscale="log")
    figures.plain_decades(middle, which="x")
    right.set_xlabel("‖x − v‖, in updates")
    figures.legend(figure, [left, right], columns=4)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
