"""Which server has the lowest error after a given time: one that waits for all workers, for some, or for none?

Figures 8 and 10 of arXiv 1803.01113 (read) on the original MNIST: softmax regression with an intercept, W and b from
N(0, 0.01²), a penalty of 0.01 ‖W‖², P = 8 workers with mini-batches of one example, K = 4, one step size of 0.01 for
all servers, and exponential compute times with a mean of 1 second. An update x - (α/K) Σ g uses the gradients of

    sync            all 8 workers, which wait for the slowest: H_8 = 2.72 seconds on average
    K-async         the first 4 workers, which wait for each other: H_8 - H_4 = 0.63 seconds
    K-batch-async   the first 4 gradients, from any workers: 4/8 seconds
    async           the next one: 1/8 second

Errors are f(x) minus its minimum, on all 60 000 examples, and the error rate of x on the 10 000 test examples. With the
same α, asynchronous SGD moves 22 times as far per second as synchronous SGD, and has 8 times the noise. Workers draw
from iid shards; the paper does not say how its workers draw, nor on which examples it measures the loss. Its figure 8
ends after 1350 seconds. Figure 10 is reproduced by updates, because the paper's axis of seconds contradicts the times
in its caption.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from matplotlib.figure import Figure
from scipy import optimize

from elastic_jax import bands, base, clocks, data, dry_run, figures
from elastic_jax._core import platforms
from elastic_jax._reports.console import report
from experiments.parts import curves, jobs, panels, published, ratios, record, runs, tables, training_in_time
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import OURS, PAPER, Claim, above, claim, listed, near

QUESTION = question_of(__doc__)
ANSWER = "At first the one that waits for no worker, later one that waits for some."
CAPTION = "f is the training loss and f* its minimum. The paper is Slow and Stale Gradients."
SYNC = "sync"
K_ASYNC = "K-async"
K_BATCH = "K-batch-async"
ASYNC = "async"
WAYS = (SYNC, K_ASYNC, K_BATCH, ASYNC)
COLORS = dict(zip((SYNC, ASYNC, K_BATCH, K_ASYNC), figures.COLORS, strict=False))
UNITS = {8: "seconds", 10: "updates"}
ENDS = {8: 1350.0, 10: 105.0}
"""Ends of the axes of the paper's figures: seconds and updates."""
PUBLISHED = {8: (SYNC, K_BATCH, ASYNC), 10: (K_ASYNC, K_BATCH)}
"""The curves of these figures."""
TOLERANCE = 0.1
"""Tolerance of ratios of times, beyond their bands, because stale gradients take a different path."""
SAME = 0.05
"""Tolerance of equal losses, beyond their band."""
GAP = 1e-5
"""Tolerance of the minimum; floors are above 1e-3."""
REACH = 100.0
"""Upper bound on the distance of the intercepts from their best values, which are below 10."""


@dataclass(frozen=True)
class Config(training_in_time.Softmax):
    """Configuration of the experiment."""

    num_awaited: int = 4
    """K of the servers that wait for some workers."""
    step_size: float = 0.01
    """α."""
    mean_seconds: float = 1.0
    """Seconds of a gradient, exponential."""
    horizon: float = field(default=40_000.0, metadata={record.FORMER_SMOKE: 12_000.0})
    """Approximate seconds: each server makes the expected number of updates in this time."""
    num_points: int = 60
    """Number of measurements, evenly spaced in the logarithm of updates."""
    early: float = 10.0
    """Time at which the order of losses is judged, seconds."""
    goals: tuple[float, ...] = (1.8, 1.6, 1.4, 1.2)
    """Early losses; the times to reach them are compared."""
    late: float = 0.25
    """Share of the horizon after which losses have reached their floor."""
    settled: tuple[tuple[str, str], ...] = ((ASYNC, K_BATCH),)
    """Pairs compared at the end, the higher floor first; sync is still above its floor after 40 000 seconds."""


ORDERED = ((ASYNC, K_BATCH), (K_BATCH, SYNC))
"""Pairs compared early; the server that waits for less comes first."""
SIZES: Mapping[str, Config] = {
    "smoke": Config(
        dataset="digits",
        horizon=200.0,  # in a long run, rounding decides the order of some arrivals
        num_points=30,
        goals=(2.1, 1.9),
        early=20.0,
        step_size=0.05,
        settled=ORDERED,
    ),
    "small": Config(),
    "paper": Config(horizon=200_000.0, num_points=120, num_seeds=20, settled=ORDERED),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Train with all servers; `excess` is f(x) minus its minimum."""
    problem = cache(lambda: config.problem(data.load(config.dataset)))  # not needed if all pieces are kept

    def measure_server(way: str) -> Result:
        report(way)
        path = training_in_time.Path(**record.kept(run_dir, way, lambda: train(config, problem(), way)))
        with dry_run.computing():  # when the search ends depends on its values
            minimum = float(record.kept(run_dir, "minimum", lambda: found_minimum(config, problem()))["minimum"])
        return {"way": way, "minimum": minimum, "excess": path.losses - minimum, **path.as_result()}

    return Results(jobs.each(measure_server, WAYS))


def awaited(config: Config, way: str) -> int:
    """Return K, the number of gradients in an update."""
    return {SYNC: config.num_workers, ASYNC: 1}.get(way, config.num_awaited)


def expected_seconds(config: Config, way: str) -> float:
    """Return the mean seconds of an update over a long run."""
    n = config.num_workers
    k = awaited(config, way)
    if way in (SYNC, K_ASYNC):  # exponential times are memoryless: the rest of a computation takes as long as a new one
        return clocks.mean_of_kth(clocks.exponential(config.mean_seconds), k, n)
    return config.mean_seconds * k / n


def train(config: Config, problem: base.Problem, way: str) -> record.Arrays:
    """Train all seeds; return the fields of a `Path`."""
    # synchronous SGD is K-sync with K = P, and asynchronous SGD is K-async with K = 1
    variant = {SYNC: "k_sync_sgd", K_BATCH: "k_batch_async_sgd"}.get(way, "k_async_sgd")
    server = config.server(
        variant,
        problem.oracle,
        seconds=config.mean_seconds,
        num_awaited=awaited(config, way),
        step_size=config.step_size,
    )
    num_steps = max(2, round(config.horizon / expected_seconds(config, way)))
    steps = training_in_time.steps_of(num_steps, config.num_points)
    return config.train(server, problem, steps)


def found_minimum(config: Config, problem: base.Problem) -> record.Arrays:
    """Return {minimum: lowest f found, gap: upper bound on its distance from the minimum}.

    As f is convex, and strongly so in W: f - f* <= ‖∇_W f‖²/(2 reg) + ‖∇_b f‖ ‖b - b*‖.
    """
    start = runs.start(problem, config.seed)
    with platforms.float64_on_cpu():  # the bound for the intercepts needs a gradient below single precision
        data_float64 = jax.tree.map(platforms.in_float64, problem.data)
        value_and_grad = jax.jit(jax.value_and_grad(problem.objective))

        def evaluate(flat: np.ndarray) -> tuple[float, np.ndarray]:
            value, grad = value_and_grad(jnp.asarray(flat.reshape(start.shape)), data_float64)
            return float(value), np.asarray(grad).ravel()

        options = {"gtol": 1e-9, "ftol": 0.0, "maxiter": 1000}
        solution = optimize.minimize(evaluate, np.zeros(start.size), jac=True, method="L-BFGS-B", options=options)
        value, grad = evaluate(solution.x)

    weight_grad, intercept_grad = np.split(grad.reshape(start.shape), [-1])
    gap = float(np.sum(weight_grad**2)) / (2 * config.reg) + REACH * float(np.linalg.norm(intercept_grad))
    if not gap <= GAP:
        raise ArithmeticError(f"the minimum was not found: it may be {gap:.3g} lower, which must be <= {GAP:g}")
    return {"minimum": np.asarray(value), "gap": np.asarray(gap)}


def grid(results: Results) -> np.ndarray:
    """Return times that all seeds of all curves cover, evenly spaced in the logarithm."""
    first = max(float(row["seconds"][:, 1].max()) for row in results)
    last = min(float(row["seconds"][:, -1].min()) for row in results)
    return np.geomspace(first, last, 400)


def late_times(results: Results, config: Config) -> np.ndarray:
    """Return times from `late` of the horizon to the earliest end of all curves."""
    return np.linspace(config.late * config.horizon, grid(results)[-1], 50)


def at(results: Results, ways: tuple[str, ...], name: str, times: np.ndarray) -> np.ndarray:
    """Interpolate one measurement of several servers at seconds [k]: [servers, S, k]."""
    rows = [results.only(way=way) for way in ways]
    return np.stack([training_in_time.at(row["seconds"], row[name], times) for row in rows])


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that waiting for less is better early and worse late, and that K-batch-async is a faster K-async."""
    times = grid(results)
    early = np.array([config.early])
    late = late_times(results, config)
    is_short = late[0] > late[-1]
    for pair in ORDERED:
        faster, slower = at(results, pair, "excess", early)[:, :, 0]
        text = f"f after {config.early:g} s: {pair[1]} minus {pair[0]}"
        has_ended = [curves.ends_before(row["seconds"], early) for row in results.where(way=pair)]
        yield claim(text, slower - faster, above(0), source=PAPER, id="early_order").unless_ended(has_ended)
    for pair in config.settled:
        floors = at(results, pair, "excess", late).mean(axis=2)
        text = f"f - f*, mean over the end: {pair[0]} / {pair[1]}"
        yield claim(text, ratios.of_means(*floors), above(1), id="late_order").unless_ended(is_short)
    for pair in config.settled:
        higher, lower = 100 * at(results, pair, "test_error", late).mean(axis=2)
        text = f"test error (%), mean over the end: {pair[0]} minus {pair[1]}"
        yield claim(text, higher - lower, above(0), id="late_order").unless_ended(is_short)

    for pair in ((SYNC, ASYNC), (K_BATCH, ASYNC)):
        yield time_claim(results, config, *pair)
    for pair in config.settled:
        text = f"seconds until the loss of {pair[1]} stays below that of {pair[0]}"
        excess = at(results, pair, "excess", times).swapaxes(0, 1)
        overtaken = bands.of_time(partial(training_in_time.overtaking, times=times), excess)
        yield claim(text, overtaken, above(config.early), id="overtaking").unless_ended(config.early > late[-1])
    if config.dataset == "mnist":
        for number, ways in PUBLISHED.items():
            for way in ways:
                row = results.only(way=way)
                text = f"figure {number}, {way}: ln f, ours minus published"
                theirs = published.curve(number, way)
                yield published.claim_curves(text, row[UNITS[number]], np.log(row["loss"]), theirs)
    yield same_claim(results)
    yield time_claim(results, config, K_ASYNC, K_BATCH)


def time_claim(results: Results, config: Config, slower: str, faster: str) -> Claim:
    """Judge that early updates of both make equal progress, so that only the time per update matters."""
    times = grid(results)
    goals = np.array(config.goals) - results["minimum"][0]
    excess = at(results, (slower, faster), "excess", times).swapaxes(0, 1)
    band = bands.of_time(partial(training_in_time.reaching, times=times, goals=goals), excess)
    has_ended = np.isinf(band.middle) and np.isfinite(excess).all()  # short of a goal, not diverged
    expected = expected_seconds(config, slower) / expected_seconds(config, faster)
    text = f"seconds to losses of {config.goals[0]:g} to {config.goals[-1]:g}: {slower} / {faster}"
    source = PAPER if (slower, faster) == (K_ASYNC, K_BATCH) else OURS
    return claim(text, band, near(expected, TOLERANCE * expected), source=source, id="time_to_loss").unless_ended(
        has_ended
    )


def same_claim(results: Results) -> Claim:
    """Judge that K-async and K-batch-async have the same loss after equally many updates."""
    k_batch, k_async = (results.only(way=way) for way in (K_BATCH, K_ASYNC))
    steps = k_batch["updates"][0, 1:]
    log_steps = np.log(steps[steps <= k_async["updates"][0, -1]])
    log_excess = [
        curves.at(np.log(row["updates"][:, 1:]), np.log(row["excess"][:, 1:]), log_steps) for row in (k_batch, k_async)
    ]
    text = f"f - f* after equally many updates: {K_BATCH} / {K_ASYNC}, geometric mean over updates"
    return claim(
        text,
        bands.of_positive(_geometric_mean_ratio, np.exp(np.stack(log_excess, axis=1))),
        near(1, SAME),
        id="progress_per_update",
    )


def _geometric_mean_ratio(means: np.ndarray) -> float:
    return float(np.exp(np.mean(np.log(means[0] / means[1]))))


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each server, with f - f* at decades from `early` on."""
    times = config.early * 10.0 ** np.arange(1 + int(np.log10(config.late * config.horizon / config.early)))
    late = late_times(results, config)
    lines = []
    for row in results:
        seconds = row["seconds"]
        line = {"": row["way"], "seconds per update": seconds[:, -1] / row["updates"][0, -1]}
        line["expected"] = expected_seconds(config, row["way"])
        columns = {f"f − f*, {time:g} s": (row["excess"], np.array([time])) for time in times}
        columns |= {"f − f*, end": (row["excess"], late), "test error, end (%)": (100 * row["test_error"], late)}
        for heading, (values, when) in columns.items():
            means = training_in_time.at(seconds, values, when).mean(axis=1)
            line[heading] = tables.unless_ended(means, curves.ends_before(seconds, when))
        lines.append(line)
    minimum = results["minimum"][0]
    caption = f"f(x) minus its minimum, {minimum:.5f}, and test error in %, after the given number of seconds"
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw f - f* and test error over the whole run; below, figures 8 and 10 with the published points."""
    times = grid(results)
    figure, axes = figures.panels(2, 2, height=5.0)
    for axis, name, label, factor in (
        (axes[0, 0], "excess", "f − f*", 1),
        (axes[0, 1], "test_error", "test error (%)", 100),
    ):
        for way in PUBLISHED[8]:
            band = bands.of_mean(factor * at(results, (way,), name, times)[0])
            figures.draw(axis, times, band, label=way, color=COLORS[way])
        panels.logarithmic(axis, xlabel="simulated seconds", ylabel=label, title="the whole run")
    for axis, (number, ways) in zip(axes[1], PUBLISHED.items(), strict=True):
        positions = np.linspace(0, ENDS[number], 200)
        for way in ways:
            row = results.only(way=way)
            logs = curves.at(row[UNITS[number]], np.log(row["loss"]), positions)
            figures.draw(axis, positions, bands.of_mean(logs), label=way, color=COLORS[way])
            if config.dataset == "mnist":
                published.draw(axis, published.curve(number, way), color=COLORS[way])
        axis.set(title=f"figure {number}", xlim=(0, ENDS[number]), ylabel="ln f")
    axes[1, 0].set_xlabel("simulated seconds")
    axes[1, 1].set_xlabel("updates")
    figures.legend(figure, axes, columns=5)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
