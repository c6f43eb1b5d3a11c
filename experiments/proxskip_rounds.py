"""How many rounds does ProxSkip need if the examples are sorted by label?

Figure 1c of Mishchenko, Malinovsky, Stich, Richtárik, ProxSkip, arXiv 2202.09357 (read), the curve Scaffnew.
Logistic regression on w8a with the l2 term λ/2 ‖x‖², where λ = L/10⁴ and L = λ_max(AᵀA)/(4N) for N examples. The
examples are sorted by label, and 20 workers have consecutive parts. They take full-gradient steps of size 1/L from 0,
and average after each with probability 1/100.

These are the settings of the authors' notebook. Inferred from code that builds on it: their random seed. One run
has that seed, and the others have ours. The baseline is gradient descent, with one step of size 1/L in each round.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from matplotlib.figure import Figure

from elastic_jax import bands, figures
from elastic_jax._core import arguments, platforms
from elastic_jax.algorithms import scaffnew_sgd
from elastic_jax.base import PyTree
from elastic_jax.problems import finite_sum, logistic
from experiments.parts import published, record, regressions, sparse_gradients, tables
from experiments.parts.experiment import Results, experiment, question_of
from experiments.parts.judging import PAPER, Claim, below, claim, listed

QUESTION = question_of(__doc__)
ANSWER = "About 400 for an error of 5e-8. With the authors' inferred seed, all 5 published values are met within 7 %."
COMPARED = (52, 103, 206, 308, 411)
"""Rounds of the published points that are compared. That curve levels off at 7.8e-10, so later ones would mislead."""


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    dataset: str = "w8a"
    """The name of a data set, or your own file."""
    num_workers: int = 20
    """Each has a consecutive part of the sorted examples."""
    condition_number: float = 1e4
    """L/λ, which sets the weight λ of the l2 term."""
    mean_period: float = 100.0
    """Steps between two averagings, on average: 1/p."""
    num_steps: int = 48_000
    """Steps of a run. Curves end at the last round that every seed has reached."""
    num_seeds: int = 7
    """Runs with our own seeds. On a CPU, eight runs in all take half as long as nine."""
    seed: int = 0
    """Seed of those runs."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(dataset="digits", condition_number=100, mean_period=10, num_steps=200, num_seeds=3),
    "small": Config(),
    "paper": Config(num_steps=110_000, num_seeds=63),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Measure f - f* after each averaging."""
    with platforms.float64_on_cpu():
        arrays = record.kept(run_dir, "runs", partial(train, config, regressions.examples(config.dataset)))
    gap = arrays.pop("gap")
    return Results([{"rounds": np.arange(gap.shape[1])[None], "their_coins": gap[:1], "gap": gap[1:], **arrays}])


def train(config: Config, examples: tuple[np.ndarray, np.ndarray]) -> record.Arrays:
    """Return {gap [1 + S, R + 1], gradient_descent [1, R + 1]}: f - f* at the start and after R rounds."""
    order = np.argsort(examples[1], kind="stable")
    n = config.num_workers
    key = jax.random.key(config.seed)
    smoothness = finite_sum.gram_eigenvalue(examples[0]) / 4
    reg = smoothness / arguments.positive_real("condition_number", config.condition_number)
    dataset = examples[0][order], examples[1][order]
    problem = logistic.build(num_workers=n, dataset=dataset, reg=reg, split="in_order", batch_size=None)
    initial_params = problem.init(key)
    sparse = sparse_gradients.of(problem, reg=reg)
    sgd = scaffnew_sgd.build(sparse.oracle, num_workers=n, step_size=1 / smoothness, mean_period=config.mean_period)

    num_steps = arguments.positive_integer("num_steps", config.num_steps)
    max_rounds = int(num_steps / config.mean_period) + 1
    num_seeds = arguments.integer("num_seeds", config.num_seeds, low=2)
    keys = regressions.coins(key, mean_period=config.mean_period, num_steps=num_steps, num_seeds=num_seeds)

    def init_run(number: jax.Array) -> PyTree:
        return number, sgd.init(key, initial_params), jnp.int32(0), jnp.tile(initial_params, (max_rounds + 1, 1))

    def advance(run: PyTree, inputs: tuple[jax.Array, sparse_gradients.Blocks]) -> tuple[PyTree, None]:
        number, state, rounds, averages = run
        keys, blocks = inputs
        state, info = sgd.step(keys[number, state.num_steps], state, blocks)
        is_round = info.bits_sent.sum() > 0
        rounds += is_round.astype(jnp.int32)
        slot = jnp.where(is_round, rounds, max_rounds + 1)  # beyond the end, nothing is written
        return (number, state, rounds, averages.at[slot].set(state.local_params[0], mode="drop")), None

    runs = jax.vmap(init_run)(jnp.arange(len(keys)))
    (*_, rounds, averages), _ = regressions.repeat(advance, runs, (keys, sparse.data), length=num_steps)
    objective = jax.jit(jax.vmap(problem.objective, (0, None)))
    values = np.stack(
        [objective(averages[:, r], problem.data) for r in range(min(max_rounds, int(rounds.min())) + 1)], 1
    )

    def descend(x: jax.Array, data: PyTree) -> tuple[jax.Array, jax.Array]:
        value, grad = jax.value_and_grad(problem.objective)(x, data)
        return x - grad / smoothness, value

    _, baseline = regressions.repeat(descend, initial_params[None], problem.data, length=values.shape[1])
    lowest = problem.constants.optimal_value
    return {"gap": regressions.positive(values - lowest), "gradient_descent": regressions.positive(baseline - lowest)}


def compared(results: Results, config: Config) -> list[tuple[int, float, float, np.ndarray]]:
    """Return (round, published, ours with their coins, ours with our coins [S])."""
    their_coins = results.only()["their_coins"][0]
    gap = results.only()["gap"]
    theirs = published.at(
        regressions.points("proxskip", config.dataset, "Scaffnew", until=len(their_coins) - 1), COMPARED
    )
    return [(x, y, their_coins[x], gap[:, x]) for x, y in zip(map(int, theirs.x), theirs.y, strict=True)]


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that f - f* does not stall, that their coins give their values, and that their run could be one of ours."""
    gap = results.only()["gap"]
    lines = compared(results, config)
    rule = regressions.within(0.11)
    fall = bands.of_positive(np.mean, gap[:, -1] / gap[:, 3 * gap.shape[1] // 4])
    yield claim(
        "f − f* at the end / after three quarters of the rounds", fall, below(0.5), source=PAPER, id="still_falls"
    )
    for x, y, their_coins, _ in lines:
        yield claim(f"round {x}, their seed: ours / published", their_coins / y, rule, source=PAPER, id="their_seed")
    for x, y, _, our_coins in lines:
        yield regressions.claim_spread(f"round {x}, our seeds: ours / published", our_coins, y)


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show the published values next to ours; without any, the last value."""
    row = results.only()
    lines = compared(results, config) or [(row["rounds"].max(), np.nan, row["their_coins"][0, -1], row["gap"][:, -1])]
    cells = []
    for x, y, their_coins, our_coins in lines:
        theirs, *others = regressions.cells(y, our_coins, ".2e").values()
        headings = "round", "published", "ours, their seed", "ours, our seeds", "least", "most"
        cells.append(dict(zip(headings, (x, theirs, f"{their_coins:.2e}", *others), strict=True)))
    return [tables.titled(cells, "f − f*", f"our seeds: geometric mean of {config.num_seeds} runs")]


def plot(results: Results, config: Config) -> Figure:
    """Draw f − f* against the rounds, with their seed and with ours, and the published points."""
    figure, [[axis]] = figures.panels(1, 1, height=3.6)
    row = results.only()
    rounds = row["rounds"][0]
    axis.plot(rounds, row["gap"].T, color=figures.GREY, lw=0.5)[0].set(label="ProxSkip, our seeds")
    axis.plot(rounds, row["their_coins"][0], color=regressions.color(0), label="ProxSkip, their seed")
    for gaps in row.get("gradient_descent", ()):  # missing in older folders
        axis.plot(rounds, gaps, "--", color=regressions.color(1), label="gradient descent")
    regressions.draw(axis, [regressions.points("proxskip", config.dataset, "Scaffnew", until=rounds[-1])])
    axis.set(yscale="log", xlabel="communication rounds", ylabel="f − f*")
    figures.legend(figure, axis, columns=4)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table, num_points=120)
