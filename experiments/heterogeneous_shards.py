"""How much does each method lose on heterogeneous shards, and does it depend on how much is sent?

Fashion-MNIST is split over workers by Dirichlet draws with α = 0.1, 1, 100, with a separate split for each seed. A
small convolutional network is trained by synchronous SGD, local SGD with several periods, federated averaging of half
of the workers, gossip on a ring and on directed exponential graphs, elastic averaging and overlap local SGD. The
effective step size of x is the same for all methods, and all workers have the same weight, whatever the size of their
shards. Comparisons are made

    at equal steps    all runs have equally many steps; federated averaging uses half of the gradients
    at equal bits     each worker sends the parameters once in H steps on average, as reported by the runs (averaging
                      all workers counts as uploads); synchronous SGD with T / H steps is included

The heterogeneity of a split is measured at the final x of synchronous SGD: ζ² = (1/n) Σ_i ‖∇f_i(x) - ∇f(x)‖². Methods
are judged by the final x: its training loss, with equal weight for all examples, and its test accuracy. What a method
loses is its loss minus that of synchronous SGD on the same splits, which excludes what all methods lose.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from matplotlib.figure import Figure

from elastic_jax import algorithms, bands, base, figures
from elastic_jax._reports.console import report
from experiments.parts import images, jobs, one_network, ratios, record, tables, ways_at_equal_bits
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import Claim, above, at_least, at_most, claim, claim_each, listed, near
from experiments.parts.splits import Splits

QUESTION = question_of(__doc__)
ANSWER = "Every method that communicates rarely loses, and the more rarely it communicates, the more it loses."
CAPTION = "Workers communicate every τ steps. ζ² is the variance of their full gradients, and x their mean model."

KINDS = ("local", "federated", "ring", "exponential", "elastic", "overlap")
EQUAL = 1e-3
"""Tolerance of the bits of one budget."""
SMALL = 0.02
"""Training loss that a method may lose if shards are i.i.d."""


@dataclass(frozen=True)
class Config(images.Images):
    """Configuration of the experiment."""

    alphas: tuple[float, ...] = (0.1, 1.0, 100.0)
    """Concentrations of the Dirichlet splits, ascending."""
    kinds: tuple[str, ...] = KINDS
    """The methods that are compared at equal traffic."""
    budget: int = 16
    """H: number of steps in which a worker may send the parameters once."""
    other_periods: tuple[int, ...] = (4, 64)
    """Other periods of local SGD, which send more and fewer bits."""
    often: tuple[str, ...] = ("ring", "exponential")
    """Graphs on which gossip is also run in every step."""
    pull: float = 0.5
    """The pull of overlap local SGD."""
    dataset: str = "fashion_mnist"
    num_examples: int | None = 8000
    num_test: int | None = 2000
    num_workers: int = 8
    batch_size: int = 8
    step_size: float = 0.1
    """The effective α."""
    num_steps: int = 384
    """A multiple of all periods."""
    num_seeds: int = 10
    """Splits differ so much that simultaneous intervals over five seeds would be too wide to decide anything."""
    seed: int = 0


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        alphas=(0.1, 100.0),
        kinds=("local", "ring"),
        budget=8,
        other_periods=(),
        often=(),
        **images.TINY,
        num_examples=1000,
        num_test=300,
        num_workers=4,
        num_steps=64,
        num_seeds=5,
    ),
    "small": Config(budget=8, other_periods=(2, 32), num_steps=576),
    "paper": Config(
        alphas=(0.05, 0.1, 0.3, 1.0, 10.0, 100.0),
        other_periods=(4, 64, 256),
        dataset="cifar10",
        **images.LARGE,
        num_examples=50_000,
        num_test=10_000,
        num_workers=16,
        batch_size=32,
        num_steps=20_480,
    ),
}


class Method(NamedTuple):
    """A setting that is run."""

    kind: str
    """"synchronous", or of `KINDS`."""
    period: int
    """Steps between two communications."""
    num_steps: int
    has_budget: bool

    @property
    def title(self) -> str:
        """Name in tables."""
        return f"{self.kind}, τ = {self.period}" if self.period > 1 or self.kind != "synchronous" else self.kind

    @property
    def name(self) -> str:
        """Name in files."""
        return f"{self.kind}_{self.period}_{self.num_steps}"


def measure(config: Config, run_dir: Path) -> Results:
    """Train with all methods on all splits. Losses and accuracies are final ones, of x unless the name says workers."""
    network = one_network.build(config, num_workers=config.num_workers, batch_size=config.batch_size)
    shards = one_network.split(network, config.alphas, num_seeds=config.num_seeds, seed=config.seed)
    trained = train(config, network, shards, run_dir)
    synchronous = trained[methods(config)[0]]
    zeta_sq = {}
    for alpha, splits in shards.items():
        compute = partial(_dissimilarity, network, synchronous[alpha][one_network.PARAMS], splits)
        zeta_sq[alpha] = record.kept_seeds(run_dir, f"dissimilarity_{alpha:g}", config.num_seeds, compute)["squares"][
            :, 0
        ]
    return Results(
        [
            result(config, method, alpha, measured, zeta_sq[alpha], synchronous[alpha]["train_loss"])
            for method, by_alpha in trained.items()
            for alpha, measured in by_alpha.items()
        ]
    )


def result(
    config: Config,
    method: Method,
    alpha: float,
    measured: record.Arrays,
    zeta_sq: np.ndarray,
    synchronous_loss: np.ndarray,
) -> Result:
    """Return the final losses and accuracies of one method; `above` is its loss minus that of synchronous SGD."""
    # with as many steps as the other methods, even if this run took fewer
    copies = ways_at_equal_bits.share(
        method.kind, measured["sent"][:, -1], budget=config.budget, num_steps=config.num_steps
    )
    return {
        "method": method.title,
        **method._asdict(),
        "alpha": alpha,
        "zeta_sq": zeta_sq,
        **ways_at_equal_bits.sent(copies),
        "loss": measured["train_loss"],
        "above": measured["train_loss"] - synchronous_loss,
        "accuracy": measured["test_accuracy"],
        "workers": measured["of_workers"].mean(axis=1),
        "worst": measured["of_workers"].min(axis=1),
        "best": measured["of_workers"].max(axis=1),
    }


def methods(config: Config) -> list[Method]:
    """Return synchronous SGD, then all methods within the budget, then those with more or fewer bits."""
    n = config.num_workers
    H = config.budget
    T = config.num_steps
    periods = {
        "federated": H * _num_sampled(n) // n,
        "ring": ways_at_equal_bits.period("ring", H, n),
        "exponential": ways_at_equal_bits.period("exponential", H, n),
    }
    return [
        Method("synchronous", 1, T, False),
        Method("synchronous", 1, T // H, True),
        *(Method(kind, periods.get(kind, H), T, True) for kind in config.kinds),
        *(Method("local", period, T, False) for period in config.other_periods),
        *(Method(kind, 1, T, False) for kind in config.often),
    ]


def _num_sampled(num_workers: int) -> int:
    """Return how many workers federated averaging samples."""
    return max(1, num_workers // 2)


def build(config: Config, method: Method, oracle: base.Oracle) -> base.Algorithm:
    """Build the algorithm, whose x moves by the effective step size times the mean gradient."""
    n = config.num_workers
    size = config.step_size
    period = {"period": method.period}
    ways: dict[str, tuple[str, float, dict[str, Any]]] = {
        "synchronous": ("synchronous_sgd", size, {}),
        "local": ("local_sgd", size, period),
        "federated": ("federated_averaging_sgd", size, {"num_sampled": _num_sampled(n), **period}),
        "elastic": ("elastic_averaging_sgd", size * (n + 1) / n, period),
        "overlap": ("overlap_local_sgd", size / (1 - config.pull), {"pull": config.pull, **period}),
    }
    for kind in ("ring", "exponential"):
        ways[kind] = "gossip_sgd", size, {"mixing": ways_at_equal_bits.KINDS[kind](n), **period}
    variant, step_size, arguments = ways[method.kind]
    return algorithms.variant(variant).build(oracle, num_workers=n, step_size=step_size, **arguments)


def train(
    config: Config, network: one_network.Network, shards: Mapping[float, Splits], run_dir: Path
) -> dict[Method, dict[float, record.Arrays]]:
    """Train with all methods, each compiled once: {method: {α: measurements of all seeds}}."""
    measured = {
        "views": one_network.views(config.num_steps),
        "sent": one_network.sent_by_each(config.num_steps, num_workers=config.num_workers),
    }
    compiled: dict[tuple[str, int], base.Algorithm] = {}

    def train_method(method: Method) -> tuple[Method, dict[float, record.Arrays]]:
        report(f"{method.title}, {method.num_steps} steps")
        algorithm = build(config, method, network.problem.oracle)
        algorithm = compiled.setdefault((method.kind, method.period), algorithm)
        return method, one_network.train_on_splits(
            network, algorithm, shards, measured, run_dir, method.name, num_steps=method.num_steps, seed=config.seed
        )

    return dict(jobs.each(train_method, methods(config)))


def _dissimilarity(network: one_network.Network, vectors: np.ndarray, shards: Splits, number: int) -> record.Arrays:
    """Return ζ² of a split and ‖∇f‖², both at the final parameters of synchronous SGD."""
    return {"squares": one_network.dissimilarity(network, vectors[number], shards[number])}


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that splits differ and bits do not, which methods lose, and which method is best within the budget."""
    low = config.alphas[0]
    high = config.alphas[-1]
    pairs = list(pairwise(config.alphas))
    squares = results.where(num_steps=config.num_steps, kind="synchronous")["zeta_sq"]
    ratio = ratios.of_means(squares[:, :-1], squares[:, 1:], bands.simultaneous(len(pairs)))
    neighbours = [f"{one:g} / at α = {other:g}" for one, other in pairs]
    yield claim("ζ² at α = {}, smallest of adjacent pairs", ratio, above(1), neighbours, id="gradients_differ")
    budgeted = results.where(has_budget=True)
    yield claim(
        "bits sent / budget, farthest from 1, of {}",
        budgeted["copies"],
        near(1, EQUAL),
        budgeted["method"],
        id="equal_bits",
    )

    # methods that mix in every step are too close to synchronous SGD for ten splits to separate them
    periodic = results.without(period=1)
    unlike = periodic.where(alpha=low)
    alike = periodic.where(alpha=high)
    names = unlike["method"]
    text = f"{{}}: loss above synchronous SGD, at α = {low:g} minus at α = {high:g}"
    yield from claim_each(text, unlike["above"] - alike["above"], above(0), names, id="cost_on_non_iid")
    text = f"α = {high:g}: loss above synchronous SGD, largest for {{}}"
    yield claim(text, alike["above"], at_most(SMALL, "low"), names, id="cost_on_iid")
    local = sorted(unlike.where(kind="local"), key=itemgetter("period"))
    if len(local) > 1:
        text = f"α = {low:g}: loss of {local[-1]['method']} minus {local[0]['method']}"
        yield claim(text, local[-1]["loss"] - local[0]["loss"], above(0), id="longer_period")

    yield from budget_claims(budgeted.where(alpha=low), budgeted.where(alpha=high))
    text = f"α = {low:g}: test accuracy of x minus that of the best worker, smallest for {{}}"
    yield claim(text, unlike["accuracy"] - unlike["best"], above(0), names, id="against_best_worker")


@listed
def budget_claims(unlike: Results, alike: Results) -> Iterator[Claim]:
    """Judge that local SGD is best within the budget on the most heterogeneous shards, and few steps are worst."""
    local = unlike.where(kind="local")
    rivals = unlike.without(kind=("synchronous", "local"))
    if local and rivals:
        excess = rivals["loss"] - local["loss"]
        text = f"α = {unlike['alpha'][0]:g}, equal bits: loss above {local['method'][0]}, smallest for {{}}"
        yield claim(text, excess, at_least(0, "high"), rivals["method"], id="against_local")
    for split in (unlike, alike):
        sync = split.rows[0]
        others = Results(split.rows[1:])
        excess = sync["loss"][:, None] - others["loss"]
        text = f"α = {sync['alpha']:g}, equal bits: loss of {sync['num_steps']} synchronous steps above {{}}, smallest"
        yield claim(text, excess, above(0), others["method"], id="against_synchronous")


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each method and α."""
    lines = [
        {
            "": row["method"],
            "steps": row["num_steps"],
            "bits": row["copies"].mean(),
            "busiest": row["busiest"],
            "α": row["alpha"],
            "ζ²": row["zeta_sq"].mean(),
            "training loss": row["loss"],
            "above synchronous": row["above"] if row["above"].any() else None,
            "test accuracy (%)": bands.of_accuracy(100 * row["accuracy"]),
            "of workers (%)": 100 * row["workers"].mean(),
            "of the worst (%)": 100 * row["worst"].mean(),
        }
        for row in results
    ]
    caption = "final x; of workers: before the last step; bits: relative to the budget; 95 % confidence intervals"
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def plot(results: Results, _: Config) -> Figure:
    """Draw loss and accuracy within the budget, loss at other bits, and accuracy of workers, against ζ²."""
    budgeted = results.where(has_budget=True).without(kind="synchronous")
    reference = results.where(has_budget=False, kind="synchronous")
    other_bits = results.where(has_budget=False).without(kind="synchronous") or budgeted
    figure, axes = figures.panels(2, 2, height=4.8)
    for axis, panel_rows, value, label, title in (
        (axes[0, 0], budgeted, "above", "training loss above synchronous", "equal bits"),
        (axes[0, 1], other_bits, "above", "training loss above synchronous", "equal steps, other bits"),
        (axes[1, 0], Results([*reference, *budgeted]), "accuracy", "test accuracy of x", "equal bits, and synchronous"),
        (axes[1, 1], budgeted, "workers", "test accuracy of workers", "equal bits, before communicating"),
    ):
        for (kind, period, method), rows in panel_rows.groups("kind", "period", "method"):
            look = figures.CURVES[("synchronous", *KINDS).index(kind)]
            marker = figures.MARKERS[list(results.where(kind=kind).by("period")).index(period)]
            zeta_sq = rows["zeta_sq"].mean(axis=0)
            band = bands.of_mean(rows[value]) if value == "above" else bands.of_accuracy(rows[value])
            figures.draw(axis, zeta_sq, band, marker=marker, label=method, **look)
        axis.set(xscale="log", xlabel="heterogeneity ζ²", ylabel=label, title=title)
    figures.legend(figure, axes, columns=4)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
