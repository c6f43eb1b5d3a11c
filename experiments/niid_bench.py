"""How accurate are FedAvg, FedProx, SCAFFOLD and FedNova on the splits of NIID-Bench?

Ten clients train LeNet for 50 rounds of 10 local epochs, by SGD with momentum. Each starts a round with a new
optimiser, and counts by its number of examples. A cell is the test accuracy of the global model after the last round.
If FedProx is given several values of μ, that accuracy chooses among them.

The set-up follows the code of the authors, Xtra-Computing/NIID-Bench, and of Aashish Kolluri's replication in Flower.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, lru_cache
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from elastic_jax import bands, base, data, figures, metrics
from experiments.parts import drawing, jobs, record, settings, table_cells, table_rows, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import Claim, listed
from experiments.parts.table_rows import Row

QUESTION = question_of(__doc__)
ANSWER = "On Fashion-MNIST with Dirichlet 0.5, all four reach 88.4 to 88.6 %, within half a point of Flower's runs."
CAPTION = (
    "Hollow markers are Flower's accuracies, if there are any. The first tenth of the rounds may lie below the axis."
)

VARIANTS = {
    "FedAvg": "federated_averaging_sgd",
    "FedProx": "federated_averaging_sgd",
    "SCAFFOLD": "scaffold_sgd",
    "FedNova": "normalized_averaging_sgd",
}
SPLITS = ("iid", "dirichlet", "1_class", "2_classes", "3_classes")
SELECTING = ("methods", "datasets", "splits", "proximals", "step_sizes")
GUESSING = 12.0
"""Published accuracies up to this, in per cent, are those of a run that failed."""


@dataclass(frozen=True)
class Config(table_rows.Network):
    """Configuration of the experiment. The defaults are the published set-up."""

    methods: tuple[str, ...] = tuple(VARIANTS)
    datasets: tuple[str, ...] = ("mnist", "fashion_mnist", "cifar10")
    """Names of data sets, or files. Only cifar10 is augmented."""
    splits: tuple[str, ...] = field(default=SPLITS, metadata={settings.CHOICES: lambda: SPLITS})
    """The splits of each data set. dirichlet is the balanced one of `data.partition`."""
    concentration: float = 0.5
    """The α of the Dirichlet split."""
    weight_decay: float = 1e-5
    step_size: float = 0.01
    step_sizes: tuple[float, ...] = (0.001, 0.01, 0.1)
    """The step sizes that are tried for a row of --algorithm."""
    proximals: tuple[float, ...] = (0.001, 0.01, 0.1, 1.0)
    """The values of FedProx's μ that are tried."""
    epochs: int = 10
    """A client's passes over its shard in a round."""
    num_rounds: int = 50
    """Rounds of a run."""


_ONE_COLUMN = Config(datasets=("fashion_mnist",), splits=("dirichlet",), proximals=(0.01,))
SIZES: Mapping[str, Config] = {
    "smoke": replace(_ONE_COLUMN, datasets=("digits",), num_workers=4, batch_size=16, epochs=2, num_rounds=6),
    "small": _ONE_COLUMN,
    "paper": Config(),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Train each cell. Splits give the clients other numbers of steps, so each has its own program."""
    rows = [Row(title, VARIANTS[title], momentum=config.momentum) for title in config.methods]
    rows += table_rows.added(config.momentum)
    load = cache(config.load)
    problem = lru_cache(len(config.seeds))(lambda name, split, seed: build_problem(config, load(name), split, seed))

    def of_cell(name: str, split: str, row: Row) -> Result:
        points = _points(config, row)

        def of_seed(seed: int) -> record.Arrays:
            piece = f"{row.name}_{Path(name).stem}_{split}_{seed}"
            return record.kept(run_dir, piece, lambda: train(config, row, problem(name, split, seed), points, seed))

        measured = record.stack(jobs.each(of_seed, config.seeds))
        best = int(np.argmax(measured["accuracy"][:, :, -1].mean(axis=0)))
        curves = measured["accuracy"][:, best]
        return {
            "method": row.title,
            "column": _heading(config, name, split),
            "step_size": config.step_size,
            **points[best],
            "is_tuned": bool(row.checksum),
            **_published(config, row.title, name, split),
            "round": np.arange(curves.shape[1])[None],
            "curve": curves,
            "accuracy": curves[:, -1],
        }

    return Results(jobs.each(of_cell, config.datasets, config.splits, rows))


def _points(config: Config, row: Row) -> list[table_rows.Point]:
    """Return the settings among which a cell takes the best."""
    if row.checksum:
        return [{"step_size": size} for size in config.step_sizes]
    return [{"proximal": mu} for mu in config.proximals] if row.title == "FedProx" else [{}]


def build_problem(config: Config, dataset: data.Dataset, split: str, seed: int) -> base.Problem:
    """Return the network on one split."""
    options: dict[str, Any] = {"is_standardized": False} if config.network == "lenet" else {}
    options |= (
        {"split": "dirichlet_balanced", "alpha": config.concentration} if split == "dirichlet" else {"split": split}
    )
    return config.problem(dataset, is_augmented=dataset.name == "cifar10", seed=seed, **options)


def train(config: Config, row: Row, problem: base.Problem, points: list[table_rows.Point], seed: int) -> record.Arrays:
    """Return {accuracy: float[len(points), rounds + 1]}. A method without local epochs gets as many gradients."""
    num_gradients = config.epochs * int(np.sum(-(-np.asarray(problem.data.sizes) // config.batch_size)))
    wanted: dict[str, Any] = {
        "worker_weights": np.asarray(problem.data.sizes).tolist(),
        "opt_states_at_joining": "reset",
    }
    if row.takes("local_epochs"):
        wanted["local_epochs"] = config.epochs
    else:
        wanted["period"] = max(1, num_gradients // config.num_workers)

    def build(step_size: float = config.step_size, **point: Any) -> base.Algorithm:
        return row.build(problem.oracle, config, step_size, **wanted, **point)

    if row.takes("local_epochs"):
        period = base.hyper_parameters(build())["period"]
    else:
        period = table_rows.steps_for(num_gradients, build(), problem)
    batches = table_rows.Batches(build, problem, metrics.test_accuracy(problem, period), config.num_rounds * period)
    measured = batches.train(points, problem.data, seed)
    return {"accuracy": measured["accuracy"][:, measured["steps"] % period == 0]}


def _heading(config: Config, name: str, split: str) -> str:
    words = f"Dirichlet {config.concentration:g}" if split == "dirichlet" else split.replace("_", " ")
    return f"{drawing.DATA_NAMES.get(name, Path(name).stem)}, {words}"


def _published(config: Config, method: str, name: str, split: str) -> dict[str, Any]:
    """Return Flower's accuracy and the authors', where they exist for this set-up."""
    cell = {
        "method": method,
        "data": name,
        "split": "dirichlet 0.5" if split == "dirichlet" else split.replace("_", " "),
    }
    lines = table_cells.read("niid_bench") if table_cells.is_as_published(config, SELECTING) else []
    found = {line["source"]: float(line["accuracy"]) for line in lines if cell.items() <= line.items()}
    is_fragile = split == "1_class" or min(found.values(), default=100) <= GUESSING
    return {"published": found.get("Flower"), "also_published": found.get("authors"), "is_fragile": is_fragile}


@listed
def claims(results: Results, _: Config) -> Iterator[Claim]:
    """Judge each cell against the published ones."""
    yield from table_cells.agreements(results)
    gains = [np.mean(cell["accuracy"] - cell["curve"][:, 0]) for cell in results]
    yield Claim.compare("points gained since the start, in the best cell", 100 * max(gains), ">", 20, id="learnt")


def table(results: Results, _: Config) -> list[tables.Titled]:
    """Show our accuracies next to the published ones."""
    caption = "test accuracy after the last round, per cent; published: Flower's, and after a slash the authors'"
    return table_cells.titled(results, caption)


def plot(results: Results, config: Config) -> Figure:
    """Draw the test accuracy after each round, with a panel for each data set and split."""
    figure, axes = figures.panels(len(config.datasets), len(config.splits), height=1 + 1.8 * len(config.datasets))
    for axis, (heading, cells) in zip(axes.flat, results.groups("column"), strict=True):
        for index, cell in enumerate(cells):
            marker = figures.MARKERS[index % len(figures.MARKERS)]
            look = figures.CURVES[index % len(figures.CURVES)]
            band = bands.of_accuracy(100 * cell["curve"][:, 1:])
            figures.draw(axis, cell["round"][0, 1:], band, label=figures.plain_text(cell["method"]), **look)
            if cell["published"] is not None:
                place = config.num_rounds * (1.04 + 0.02 * index)  # side by side, since some are equal
                axis.plot(place, cell["published"], marker, color=look["color"], markerfacecolor="none")
        axis.set_ylim(_shown_range(cells, max(1, config.num_rounds // 10)))
        axis.set(xlabel="round", title=figures.plain_text(heading.replace(", ", "\n" if axes.size > 2 else ", ")))
    for axis in axes[:, 0]:
        axis.set_ylabel("test accuracy (%)")
    figures.legend(figure, axes, columns=5)
    return figure


def _shown_range(cells: Results, first_round: int) -> tuple[float, float]:
    """Return limits in per cent that leave out the steep start, next to which all methods would look the same."""
    curves = np.nan_to_num([100 * cell["curve"] for cell in cells])
    published = [cell["published"] for cell in cells if cell["published"] is not None]
    return min([curves[..., first_round:].min(), *published]) - 0.5, max([curves.max(), *published]) + 0.5


main = experiment(QUESTION, measure, claims, plot, table, write_more=table_cells.save_latex)
