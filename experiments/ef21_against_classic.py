"""Does EF21 reach a stationary point where classic error feedback stalls?

The panel a9a of the poster of Richtárik, Sokolov, Fatkhullin, EF21, arXiv 2106.05203 (second hand). Logistic regression
with the term 0.1 Σ x²/(1 + x²); 20 workers have consecutive parts of the file, and send the top 4 entries, counted as
32 bits each. Gradients are full, and the start is N(0, I). The step size is 64/(L + L̃ √q/(1 - √q)), where q = 1 - k/d,
L = λ_max(AᵀA)/(4N) + 0.2, and L̃ is the root mean square of the workers' own L.

Nothing is inferred: the settings are those of the authors' code. Their start is not known, so the published run is
compared with the spread of our starts. One departure: the first worker gets the example left over, not the last.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import jax
import numpy as np
from matplotlib.figure import Figure

from elastic_jax import compressors, figures, stacked
from elastic_jax._core import arguments, platforms
from elastic_jax.algorithms import ef21_sgd, synchronous_sgd
from elastic_jax.base import PyTree, Shards
from elastic_jax.problems import finite_sum, nonconvex_logistic
from experiments.parts import record, regressions, tables
from experiments.parts.experiment import Results, experiment, question_of
from experiments.parts.judging import PAPER, Claim, above, below, claim, listed

QUESTION = question_of(__doc__)
ANSWER = "Yes. Its bits, and the floor of classic error feedback, are the published ones within the spread of starts."
METHODS = {"EF21": partial(ef21_sgd.build), "EF": partial(synchronous_sgd.build, error_feedback=True)}
GOAL = 1e-7
"""The ‖∇f‖² at which the published runs stop."""


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    dataset: str = "a9a"
    """The name of a data set, or your own file."""
    num_workers: int = 20
    """Each has a consecutive part of the file."""
    num_kept: int = 4
    """k: entries of a message."""
    reg: float = 0.1
    """The coefficient of the non-convex term."""
    multiple: float = 64.0
    """The step size of both methods, in units of the largest that the theory of EF21 allows."""
    num_steps: int = 381
    """Steps of a run; the floor is the geometric mean over their last quarter."""
    num_seeds: int = 16
    """Starts, the same for both methods."""
    seed: int = 0
    """Seed of the starts."""


SIZES: Mapping[str, Config] = {
    "smoke": Config(dataset="digits", multiple=16, num_steps=100, num_seeds=3),
    "small": Config(),
    "paper": Config(num_steps=1000, num_seeds=256),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Measure ‖∇f‖² over the bits that a worker has sent."""
    with platforms.float64_on_cpu():
        norms_sq = record.kept(run_dir, "runs", partial(train, config))
    bits = 32 * config.num_kept * np.arange(config.num_steps + 1)
    return Results([{"method": name, "bits": bits[None], "grad_norm_sq": norms_sq[name]} for name in METHODS])


def train(config: Config) -> record.Arrays:
    """Return {method: ‖∇f(x_t)‖² [S, T + 1]} at the stored parameters; all starts are one program."""
    examples = regressions.examples(config.dataset)
    n = config.num_workers
    key = jax.random.key(config.seed)
    problem = nonconvex_logistic.build(
        num_workers=n, dataset=examples, reg=config.reg, split="in_order", batch_size=None
    )

    dim = examples[0].shape[1]
    parts = [examples[0], *finite_sum.shard_features(problem.data)]
    share = arguments.integer("num_kept", config.num_kept, low=1, high=dim) / dim
    smoothness, *worker_smoothness = (finite_sum.gram_eigenvalue(rows) / 4 + 2 * config.reg for rows in parts)
    compression_term = (1 - share) ** -0.5 - 1 if share < 1 else np.inf  # (1 - √q)/√q
    step_size = config.multiple / (smoothness + np.mean(np.square(worker_smoothness)) ** 0.5 / compression_term)

    def descend(start: jax.Array, shards: Shards, *, method: str) -> jax.Array:
        algorithm = METHODS[method](
            problem.oracle, num_workers=n, step_size=step_size, compressor=compressors.top_k(share)
        )
        state = algorithm.init(key, start)
        if method == "EF21":  # the authors' first estimates are the uncompressed gradients
            state = state._replace(grad_estimates=algorithm.step(key, state, shards)[1].grads)

        def advance(state: PyTree, _: None) -> tuple[PyTree, jax.Array]:
            state, info = algorithm.step(key, state, shards)
            return state, stacked.norm_sq(stacked.worker_mean(info.grads))

        return jax.lax.scan(advance, state, length=arguments.positive_integer("num_steps", config.num_steps) + 1)[1]

    starts = jax.random.normal(key, (arguments.integer("num_seeds", config.num_seeds, low=2), dim))
    programs = {name: jax.jit(jax.vmap(partial(descend, method=name), (0, None))) for name in METHODS}
    return {name: np.asarray(program(starts, problem.data)) for name, program in programs.items()}


def compared(results: Results, config: Config) -> list[tuple[str, float, np.ndarray]]:
    """Return (what, published or NaN, ours [S]); the bits of a run that does not reach `GOAL` are NaN."""
    reached_goal = results.only(method="EF21")["grad_norm_sq"] < GOAL
    classic_norms_sq = results.only(method="EF")["grad_norm_sq"]
    bits = np.where(reached_goal.any(axis=1), results["bits"][0, 0, reached_goal.argmax(axis=1)], np.nan)
    floors = np.exp(np.log(classic_norms_sq[:, 3 * classic_norms_sq.shape[1] // 4 :]).mean(axis=1))
    ef21, classic = (regressions.points("ef21", config.dataset, name) for name in METHODS)
    theirs = (ef21.x[-1], classic.y[-1]) if len(ef21.x) else (np.nan, np.nan)
    return [("bits of EF21 until ‖∇f‖² < 1e-7", theirs[0], bits), ("floor of ‖∇f‖², classic", theirs[1], floors)]


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that only EF21 reaches the goal, and that the published run could be one of ours."""
    expectations = ("worst", max, below, "ef21_converges"), ("best", min, above, "classic_stalls")
    for row, (start, choose, rule, claim_id) in zip(results, expectations, strict=True):
        least = float(choose(row["grad_norm_sq"].min(axis=1)))
        yield claim(
            f"{row['method']}: least ‖∇f‖² from the {start} start", least, rule(GOAL), source=PAPER, id=claim_id
        )
    ids = "published_bits", "published_floor"
    for (name, theirs, ours), claim_id in zip(compared(results, config), ids, strict=True):
        if np.isfinite(theirs):
            yield regressions.claim_spread(f"{name}: ours / published", ours, theirs, id=claim_id)


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show the published values next to ours."""
    lines = zip(compared(results, config), (",.0f", ".2e"), strict=True)
    cells = [{"": name, **regressions.cells(theirs, ours, form)} for (name, theirs, ours), form in lines]
    return [tables.titled(cells, Path(config.dataset).name, f"geometric mean of {config.num_seeds} starts")]


def plot(results: Results, config: Config) -> Figure:
    """Draw ‖∇f‖² against the bits of a worker for each start, of EF21 and classic error feedback, and the published."""
    figure, [[axis]] = figures.panels(1, 1, height=3.6)
    for number, (row, label) in enumerate(zip(results, ("EF21", "classic error feedback"), strict=True)):
        lines = axis.plot(row["bits"][0], row["grad_norm_sq"].T, color=regressions.color(number), lw=0.6, alpha=0.4)
        lines[0].set(label=f"{label}, {config.num_seeds} starts", alpha=1)
    regressions.draw(axis, [regressions.points("ef21", config.dataset, name) for name in METHODS])
    axis.set(yscale="log", xlabel="bits sent per worker", ylabel="‖∇f‖²")
    figures.legend(figure, axis, columns=3)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table, num_points=100)
