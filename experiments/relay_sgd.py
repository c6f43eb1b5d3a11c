"""How accurate is the worst worker of RelaySGD, gossip, D² and push-sum when the workers' data differ?

Sixteen workers train one network on Dirichlet splits. The step size warms up for 2.5 % of the epochs, and falls to a
tenth after 75 % and again after 90 %. Momentum is Nesterov's. A cell is the test accuracy of the worst worker's own
model, averaged over the last five epochs. All-reduce has a random split, so its columns are one experiment.

Size paper is table 2 of Vogels et al., with VGG-11 on CIFAR-10 and their step sizes. It follows their code,
epfml/relaysgd, except that batches are drawn with replacement. For any other network or data set, step sizes are
tuned as the authors did: on one seed and by factors of 2, until the best is not the smallest or the largest.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from matplotlib.figure import Figure

from elastic_jax import bands, base, data, dry_run, figures, metrics, run
from elastic_jax._reports.console import report
from experiments.parts import images, jobs, record, settings, table_cells, table_rows, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import Claim, above, claim, listed
from experiments.parts.table_rows import Row

QUESTION = question_of(__doc__)
ANSWER = "On a small MLP, RelaySGD stays within about a point of all-reduce on every split. Gossip loses up to 12."
CAPTION = "The momentum of gossip is quasi-global. Published values, if there are any, are hollow markers."

RELAY = str(Path(__file__).parent / "variants" / "relay_sgd.py")
PLAIN = {
    "all_reduce": Row("all-reduce", "synchronous_sgd"),
    "relay": Row("RelaySGD on binary trees", RELAY),
    "gossip": Row("gossip on a ring", "gossip_sgd"),
    "d2": Row("D2 on a ring", "d2"),
    "sgp": Row("SGP", "push_sum_sgd", {"num_pushes": 2}),
}
METHODS = tuple(f"{name}{suffix}" for name in PLAIN for suffix in ("", "_momentum"))
SELECTING = ("methods", "alphas", "step_sizes")
GROUP = 10
"""The authors draw a split for at most so many workers at a time."""
NUM_LAST = 5
TUNING_SEED = 1000
MOST_WIDENINGS = 6


@dataclass(frozen=True)
class Config(table_rows.Network):
    """Configuration of the experiment. The defaults are the published set-up."""

    network: str = "vgg"
    """A problem as `train --problem` takes it: a name, or a file such as ./my_problem.py."""
    num_workers: int = 16
    batch_size: int = 32
    weight_decay: float = 1e-4
    seeds: tuple[int, ...] = (0, 1, 2)
    """The seeds of each cell. A seed draws the split, the start and the batches."""
    methods: tuple[str, ...] = field(default=METHODS, metadata={settings.CHOICES: lambda: METHODS})
    alphas: tuple[float, ...] = (1.0, 0.1, 0.01)
    """Concentrations of the Dirichlet splits."""
    dataset: str = "cifar10"
    """The name of a data set, or a file. Only cifar10 is augmented."""
    reduce: int = 1
    """Downsampling factor: squares of this many pixels a side are averaged."""
    channels: tuple[int, ...] = (64, 128, 256, 512, 512)
    """Channels in the stages of vgg. Its dense layers are as wide as the last."""
    step_sizes: tuple[float, ...] = (0.05, 0.1, 0.2)
    """The step sizes with which tuning begins."""
    epochs: int = 200


_MLP: dict[str, Any] = {"network": "mlp", "network_set": "widths=32"}
SIZES: Mapping[str, Config] = {
    "smoke": Config(
        **_MLP, dataset="digits", methods=("relay", "gossip"), alphas=(1.0, 0.1), batch_size=8, seeds=(0, 1), epochs=10
    ),
    "small": Config(**_MLP, dataset="fashion_mnist", reduce=2, num_examples=8192, num_test=2000, epochs=40),
    "paper": Config(),
}


def row_of(config: Config, method: str) -> Row:
    """Return the row of one of `METHODS`."""
    row = PLAIN[method.removesuffix("_momentum")]
    if method in PLAIN:
        return row
    if method == "gossip_momentum":
        arguments = {"momentum": config.momentum, "nesterov": True}
        return Row(f"{row.title}, quasi-global momentum", "quasi_global_momentum_sgd", arguments)
    return row._replace(title=f"{row.title}, momentum", momentum=config.momentum)


def split_order(labels: np.ndarray, num_workers: int, alpha: float | None, seed: int) -> np.ndarray:
    """Return the examples in the order in which they are cut into equal shards; None is a random split.

    Each group of workers gets a random part of the examples. Its balanced Dirichlet split is drawn until no shard
    has less than half the mean size.
    """
    rng = np.random.default_rng(seed)
    order = rng.permutation(len(labels))
    if alpha is None:
        return order

    def of_group(first: int) -> np.ndarray:
        size = min(GROUP, num_workers - first)
        part = order[first * len(order) // num_workers : (first + size) * len(order) // num_workers]
        draw = partial(data.partition, len(part), num_workers=size, split="dirichlet_balanced", labels=labels[part])
        draw(alpha=alpha if alpha < 1e-3 else 1e6)  # raises any error that another draw cannot mend
        for number in rng.integers(2**31, size=1000):
            with contextlib.suppress(ValueError):
                return part[np.concatenate(draw(alpha=alpha, seed=number, min_size=max(1, len(part) // size // 2)))]
        raise ValueError(f"alphas has {alpha:g}, at which no draw gives {size} workers half the mean size; raise it")

    return np.concatenate([of_group(first) for first in range(0, num_workers, GROUP)])


def shards_of(problem: base.Problem, labels: np.ndarray, alphas: Sequence[float | None], seed: int) -> base.PyTree:
    """Return the problem's examples once for each α, as len(alphas) · n shards."""
    orders = [split_order(labels, problem.num_workers, alpha, seed) for alpha in alphas]
    rows = np.reshape(orders, (len(alphas) * problem.num_workers, -1))
    examples = jax.tree.map(lambda leaf: leaf.reshape(-1, *leaf.shape[2:])[rows], problem.data.examples)
    return problem.data._replace(examples=examples, sizes=jnp.tile(problem.data.sizes, len(alphas)))


def schedule(step_size: Any, num_updates: int) -> optax.Schedule:
    """Return the warm-up and the two decays."""

    def at(count: Any) -> Any:
        done = jnp.asarray(count, jnp.float32) / num_updates
        return step_size * jnp.minimum(done / 0.025, 1) * jnp.where(done < 0.75, 1, jnp.where(done < 0.9, 0.1, 0.01))

    return at


def on_column(oracle: base.Oracle, first_shard: Any) -> base.Oracle:
    """Return the oracle for data that hold the shards of several splits, one split after the other."""

    def shifted(keys: Array, views: base.PyTree, shards: base.PyTree, workers: Array, /) -> tuple[Array, base.PyTree]:
        return oracle(keys, views, shards, workers + jnp.asarray(first_shard).astype(jnp.int32))

    return shifted


def batches_of(config: Config, row: Row, problem: base.Problem) -> table_rows.Batches:
    """Return the runs of a row, whose points have a "step_size" and a "first_shard". All get equally many gradients."""
    build_plain = partial(row.build, problem.oracle, config)
    epoch = table_rows.steps_for(np.sum(problem.data.sizes) / config.batch_size, build_plain(0.1), problem)
    num_steps = num_updates = config.epochs * epoch
    if row.checksum and row.takes("optimizer"):  # an asynchronous method's optimisers count fewer
        params = table_rows.start(problem, 0)
        num_updates = run.num_updates(partial(build_plain, 0.1), params, problem.data, num_steps=num_steps)

    is_scheduled = True
    try:
        table_rows.steps_for(1, build_plain(schedule(0.1, num_updates)), problem)
    except TypeError:
        is_scheduled = False
        report(f"{row.title} takes neither an optimiser nor a schedule, so its step size is constant")

    def build(step_size: Any, first_shard: Any) -> base.Algorithm:
        rate = schedule(step_size, num_updates) if is_scheduled else step_size
        return row.build(on_column(problem.oracle, first_shard), config, rate, nesterov=True)

    worst = metrics.worker_accuracy(problem, epoch, summary="worst")
    accuracy = metrics.starting_at(max(0, num_steps - NUM_LAST * epoch + 1), worst)
    return table_rows.Batches(build, problem, accuracy, num_steps)


def tune(
    scores_of: Callable[[int, list[tuple[int, float]]], np.ndarray], grid: Sequence[float], count: int
) -> list[float]:
    """Return the best step size of each of `count` columns; `scores_of(round, [(column, size)])` trains a batch."""
    tried: list[dict[float, float]] = [{} for _ in range(count)]
    wanted = [(column, size) for column in range(count) for size in grid]
    for number in range(1 + MOST_WIDENINGS):
        for (column, size), score in zip(wanted, scores_of(number, wanted), strict=True):
            tried[column][size] = np.nan_to_num(score)
        best = [max(sorted(scores), key=scores.__getitem__) for scores in tried]
        wanted = [(column, size / 2) for column, size in enumerate(best) if size == min(tried[column])]
        wanted += [(column, size * 2) for column, size in enumerate(best) if size == max(tried[column])]
        if not wanted or dry_run.recorder():
            break
    return best


def measure(config: Config, run_dir: Path) -> Results:
    """Train each row. A piece is one seed, whose columns run as one batch."""
    n = config.num_workers
    is_published = table_cells.is_as_published(config, SELECTING)
    published = {(line["method"], float(line["alpha"])): line for line in table_cells.read("relay_sgd") if is_published}
    loaded = cache(partial(_load, config))

    def of_row(row: Row) -> list[Result]:
        alphas = (None,) if row.variant == "synchronous_sgd" and not row.checksum else config.alphas
        lines = [published.get((row.title, alpha or 1.0)) for alpha in alphas]
        batches = cache(lambda: batches_of(config, row, loaded()[0]))

        def train(seed: int, lanes: Sequence[tuple[int, float]]) -> record.Arrays:
            shards = shards_of(*loaded(), alphas, seed)
            points = [{"step_size": size, "first_shard": float(column * n)} for column, size in lanes]
            curves = batches().train(points, shards, seed)["accuracy"]
            return {"accuracy": curves[:, -NUM_LAST:].mean(axis=1), "step_size": np.array([size for _, size in lanes])}

        def scores_of(number: int, lanes: Sequence[tuple[int, float]]) -> np.ndarray:
            return record.kept(run_dir, f"{row.name}_tuning_{number}", partial(train, TUNING_SEED, lanes))["accuracy"]

        def of_seed(seed: int) -> record.Arrays:
            sizes = [float(line["step_size"]) for line in lines if line]
            return train(seed, [*enumerate(sizes if all(lines) else tune(scores_of, config.step_sizes, len(alphas)))])

        measured = record.stack(
            jobs.each(
                lambda seed: record.kept(run_dir, f"{row.name}_{seed}", partial(of_seed, seed)),
                config.seeds,
                has_one_program=True,
            )
        )
        return [
            {
                "method": row.title,
                "column": f"α = {alpha:g}",
                "alpha": alpha,
                "step_size": float(measured["step_size"][0, index % len(alphas)]),
                "is_tuned": not all(lines),
                "published": float(published[row.title, alpha]["accuracy"])
                if (row.title, alpha) in published
                else None,
                "is_fragile": alpha < 0.1,
                "accuracy": measured["accuracy"][:, index % len(alphas)],
            }
            for index, alpha in enumerate(config.alphas)
        ]

    rows = [row_of(config, method) for method in config.methods]
    rows += [
        row._replace(title=row.title + ", momentum" * bool(row.momentum)) for row in table_rows.added(config.momentum)
    ]
    return Results(jobs.concatenate(of_row, rows))


def _load(config: Config) -> tuple[base.Problem, np.ndarray]:
    """Return the problem with equal shards in the order of the data set, and the labels in that order."""
    dataset = config.load(config.dataset)
    dataset = images.some(dataset, len(dataset.train_targets) // config.num_workers * config.num_workers, None)
    dataset = images.reduced(dataset, config.reduce) if config.reduce > 1 else dataset
    vgg = {"depth": 11, "norm": "none", "channels": config.channels, "head": config.channels[-1:] * 2, "dropout": 0.5}
    options = vgg if config.network == "vgg" else {}
    problem = config.problem(dataset, is_augmented=config.dataset == "cifar10", split="in_order", **options)
    return problem, dataset.train_targets


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge each cell against the published one, and RelaySGD against gossip on the most unequal data."""
    yield from table_cells.agreements(results)
    hardest = results.where(alpha=min(config.alphas))
    for suffix in ("", "_momentum"):
        relay, gossip = (hardest.where(method=row_of(config, name + suffix).title) for name in ("relay", "gossip"))
        if relay and gossip:
            text = f"{hardest['column'][0]}: points by which RelaySGD is above {gossip['method'][0]}"
            lead = 100 * (relay["accuracy"] - gossip["accuracy"])[:, 0]
            yield claim(text, lead if len(lead) > 1 else float(lead[0]), above(0), id="ahead_of_gossip")


def table(results: Results, _: Config) -> list[tables.Titled]:
    """Show our accuracies next to the published ones."""
    return table_cells.titled(results, "the worst worker's test accuracy in the last five epochs, per cent")


def plot(results: Results, _: Config) -> Figure:
    """Draw the worst worker's accuracy against α, without and with momentum."""
    has_momentum = {method: "momentum" in method for method in results.by("method")}
    kinds = sorted(set(has_momentum.values()))
    names = list(dict.fromkeys(method.partition(",")[0] for method in has_momentum))
    figure, axes = figures.panels(1, len(kinds), height=3.2, sharey=True)
    for method, cells in results.groups("method"):
        axis, name = axes[0, kinds.index(has_momentum[method])], method.partition(",")[0]
        index = names.index(name)
        color, marker = (
            figures.CURVES[index % len(figures.CURVES)]["color"],
            figures.MARKERS[index % len(figures.MARKERS)],
        )
        band = bands.of_accuracy(100 * cells["accuracy"])
        figures.draw(axis, cells["alpha"], band, color=color, marker=marker, label=figures.plain_text(name))
        axis.plot(cells["alpha"], cells["published"].astype(float), marker, color=color, markerfacecolor="none")
        title = "with momentum" if has_momentum[method] else "without momentum"
        axis.set(xscale="log", xlabel="α of the Dirichlet split", title=title)
    axes[0, 0].set_ylabel("worst worker's test accuracy (%)")
    figures.legend(figure, axes, columns=3)
    return figure


main = experiment(QUESTION, measure, claims, plot, table, write_more=table_cells.save_latex)
