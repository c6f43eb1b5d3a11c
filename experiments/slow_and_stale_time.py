"""How much time is saved by not waiting for the slowest worker?

Figures 5 to 7 of Dutta, Joshi, Ghosh, Dube, Nagpurkar, AISTATS 2018, arXiv 1803.01113 (read). A gradient takes a time
X: exp(1), exponential with a mean of 1 second; 1 + exp(1); or Pareto with P(X > t) = 1/t² for t >= 1, so shape 2 and
minimum 1. This is how Pareto(2,1) is read here, because the mean would be infinite the other way round. X_{K:P} is the
K-th smallest of P.

    figure 5    seconds of an update, synchronous over asynchronous SGD: E T_sync/E T_async = P E X_{P:P}/E X
    figure 6    2000 updates with K of P = 20: K-sync E X_{K:P}, K-batch-async K E X/P each; K-async takes as long as
                K-sync for exp(1), and no longer if a new job takes longer than the rest of one in progress, as for
                1 + exp(1)
    figure 7    bounds on E f(x) - f* by time, for exp(1), with one step size:
                    (1 - α c γ')^J (Δ - E) + E,  E = α L σ²/(2 c γ' K m)
                after J updates, in J E T seconds; K = P and γ' = 1 in sync, K = 1 and γ' = 1 - γ + 1/(2 P) in async

Times are those of recorded schedules, over seeds. The theorem behind figure 7 is printed with a step size of up to
1/(2L(M_G/(Km) + 1/K)), but its proof needs 1/(2L(M_G/(Km) + 1)), and no larger one is used here. The constants of
figure 7 are our choice, because the paper does not give them. Pareto times have infinite variance: means still have the
bands of Student's t, but converge slowly, and a worker that continues computing is slightly ahead of K E X/P in any
finite time.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial, reduce
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from elastic_jax import bands, clocks, figures, keys, schedules
from elastic_jax._reports.console import report
from elastic_jax.bands import Band
from experiments.parts import averaging_time, jobs, panels, published, ratios, record, tables
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import PAPER, Claim, Rule, above, claim, listed, near

QUESTION = question_of(__doc__)
ANSWER = "Per update, more than a factor of P, the number of workers; but an asynchronous update has one gradient of P."
CAPTION = (
    "Compute times are exponential, exp(1), the same plus 1 s, or Pareto with shape 2. The paper is Slow and Stale "
    "Gradients."
)
EXPONENTIAL = "exp(1)"
SHIFTED = "1 + exp(1)"
PARETO = "Pareto(2,1)"
CLOCKS = {EXPONENTIAL: clocks.exponential(), SHIFTED: clocks.shifted_exponential(), PARETO: clocks.pareto(shape=2.0)}
TIMES = tuple(CLOCKS)
K_SYNC = "K-sync"
K_ASYNC = "K-async"
K_BATCH = "K-batch-async"
WAYS = (K_SYNC, K_ASYNC, K_BATCH)
SYNC = "sync"
ASYNC = "async"
TOLERANCE = 0.02
"""Tolerance of mean times, beyond their bands, because closed forms hold only for long runs."""
ROUNDING = 1e-6


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    num_workers: tuple[int, ...] = (1, 2, 5, 10, 20, 50, 100)
    """P of figure 5."""
    gradients: int = 1000
    """Gradients of a worker of asynchronous SGD, on average."""
    warm_up: int = 100
    """The same for the warm-up, which is not measured."""
    rounds: int = 4000
    """Rounds of synchronous SGD."""
    pool: int = 20
    """P of figure 6."""
    awaited: tuple[int, ...] = (1, 2, 4, 6, 8, 10, 12, 14, 16, 18, 20)
    """Values of K, at most P."""
    num_updates: int = 2000
    """Updates of figure 6."""
    bound_workers: int = 8
    """P of figure 7."""
    step_size: float = 0.1
    """α of figure 7, as are the following constants."""
    smoothness: float = 1.0
    """L, the smoothness in the error bounds."""
    convexity: float = 0.1
    """c: 2c(f - f*) <= ‖∇f‖²."""
    variance: float = 1.0
    """σ²: of a gradient of one example."""
    variance_growth: float = 1.0
    """M_G: growth of this variance with ‖∇f‖²."""
    batch_size: int = 1
    """m."""
    staleness: float = 0.5
    """γ: ‖∇f(x_t) - ∇f(v)‖² over ‖∇f(x_t)‖², at most on average."""
    start: float = 10.0
    """Δ: f(x_0) - f*."""
    horizon: float = 2000.0
    """Seconds for which the error bounds are drawn."""
    num_seeds: int = 32
    seed: int = 0


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        num_workers=(2, 8),
        gradients=400,
        warm_up=50,
        rounds=1500,
        pool=8,
        awaited=(1, 4, 8),
        num_updates=800,
        num_seeds=12,
    ),
    "small": Config(),
    "paper": Config(
        num_workers=(1, 2, 5, 10, 20, 50, 100, 200, 500, 1000),
        gradients=4000,
        warm_up=400,
        rounds=20_000,
        awaited=tuple(range(1, 21)),
        num_seeds=128,
    ),
}


def measure(config: Config, run_dir: Path) -> Results:
    """Record the seconds of all schedules for each `x`, P in figure 5 and K in figure 6; then compute the bounds."""

    def measure_clock(times: str) -> list[Result]:
        def measure_speed_up(n: int) -> Result:
            measured = record.kept(
                run_dir, f"speed_up_{TIMES.index(times)}_{n}", partial(speed_up_seconds, config, times, n)
            )
            return speed_up(times, n, measured["seconds"])

        def measure_totals(k: int) -> list[Result]:
            measured = record.kept(run_dir, f"total_{TIMES.index(times)}_{k}", partial(total_seconds, config, times, k))
            return totals(config, times, k, measured["seconds"])

        report(times)
        return jobs.join(
            lambda: jobs.each(measure_speed_up, config.num_workers),
            lambda: jobs.concatenate(measure_totals, config.awaited),
        )

    return Results(jobs.concatenate(measure_clock, TIMES) + bounds(config))


def speed_up(times: str, num_workers: int, seconds: np.ndarray) -> Result:
    """Return figure 5: seconds of an update [S, 2], of synchronous and of asynchronous SGD."""
    return {
        "figure": 5,
        "times": times,
        "line": "sync / async",
        "x": num_workers,
        "expected": expected_speed_up(times, num_workers),
        SYNC: seconds[:, 0],
        ASYNC: seconds[:, 1],
    }


def expected_speed_up(times: str, num_workers: int) -> float:
    """Return P E X_{P:P}/E X."""
    distribution = CLOCKS[times]
    return num_workers * clocks.mean_of_kth(distribution, num_workers, num_workers) / float(distribution.means(1)[0])


def totals(config: Config, times: str, k: int, seconds: np.ndarray) -> list[Result]:
    """Return figure 6: seconds of all updates [S, 3], of `WAYS`."""
    return [
        {
            "figure": 6,
            "times": times,
            "line": way,
            "x": k,
            "expected": expected_total(config, times, way, k),
            "seconds": total,
        }
        for way, total in zip(WAYS, seconds.T, strict=True)
    ]


def elapsed(schedule: schedules.Schedule, seed_keys: Array, num_rounds: int) -> np.ndarray:
    """Return the seconds between two updates, as `schedules.record` does, for all seeds at once: float64[S, T]."""

    def run_seed(key: Array) -> Array:
        def advance(state: Any, t: Array) -> tuple[Any, Array]:
            state, done = schedule.next_round(jax.random.fold_in(key, t + 1), state, t, 0.0)
            return state, done.elapsed

        start = schedule.init(jax.random.fold_in(key, 0), 0.0)
        return lax.scan(advance, start, jnp.arange(num_rounds, dtype=jnp.int32))[1]

    return np.asarray(jax.jit(jax.vmap(run_seed))(keys.unrolled(seed_keys)), np.float64)


def seed_keys(config: Config, *numbers: int) -> Array:
    """Return the keys of one setting: key[S]."""
    key = reduce(jax.random.fold_in, numbers, jax.random.key(config.seed))
    return jax.random.split(key, config.num_seeds)


def speed_up_seconds(config: Config, times: str, num_workers: int) -> record.Arrays:
    """Return {seconds: [S, 2]} per update of synchronous and asynchronous SGD."""
    distribution = CLOCKS[times]
    number = TIMES.index(times)
    sync_schedule = schedules.k_sync(num_workers, num_workers, clock=distribution)
    sync = elapsed(sync_schedule, seed_keys(config, 0, number, num_workers), config.rounds)
    async_schedule = schedules.k_batch_async(num_workers, 1, clock=distribution)  # K = 1 is asynchronous SGD
    num_rounds = num_workers * (config.warm_up + config.gradients)
    async_ = elapsed(async_schedule, seed_keys(config, 1, number, num_workers), num_rounds)
    return {"seconds": np.stack([sync.mean(axis=1), async_[:, num_workers * config.warm_up :].mean(axis=1)], axis=1)}


def total_seconds(config: Config, times: str, k: int) -> record.Arrays:
    """Return {seconds: [S, 3]} of all updates from the start, for each of `WAYS`."""
    makers = (schedules.k_sync, schedules.k_async, schedules.k_batch_async)
    totals = []
    for number, make in enumerate(makers):
        schedule = make(config.pool, k, clock=CLOCKS[times])
        run_keys = seed_keys(config, 2 + number, TIMES.index(times), k)
        totals.append(elapsed(schedule, run_keys, config.num_updates).sum(axis=1))
    return {"seconds": np.stack(totals, axis=1)}


def expected_total(config: Config, times: str, way: str, k: int) -> float:
    """Return the expected seconds of all updates for long runs; NaN if unknown."""
    distribution = CLOCKS[times]
    if way == K_BATCH:
        return config.num_updates * k * float(distribution.means(1)[0]) / config.pool
    if way == K_SYNC or times == EXPONENTIAL or k == config.pool:
        return config.num_updates * clocks.mean_of_kth(distribution, k, config.pool)
    return float("nan")


def bounds(config: Config) -> list[Result]:
    """Return figure 7: the bounds on E f(x) - f* over time and their floors, for times exp(1).

    Raises:
        ValueError: if the step size is larger than the theorem's proof allows.
    """
    n = config.bound_workers
    distribution = CLOCKS[EXPONENTIAL]
    seconds = np.linspace(0.0, config.horizon, 2001)
    fresh = 1 - config.staleness + 1 / (2 * n)  # p_0 = 1/P for exponential times
    rows: list[Result] = []
    for line, k, share, update in (
        (SYNC, n, 1.0, clocks.mean_of_kth(distribution, n, n)),
        (ASYNC, 1, fresh, float(distribution.means(n)[0]) / n),
    ):
        limit = 1 / (2 * config.smoothness * (config.variance_growth / (k * config.batch_size) + 1))
        if config.step_size > limit:
            raise ValueError(f"step_size = {config.step_size:g}; it must be in (0, {limit:g}] with K = {k}")
        noise = config.step_size * config.smoothness * config.variance
        floor = noise / (2 * config.convexity * share * k * config.batch_size)
        decay = (1 - config.step_size * config.convexity * share) ** (seconds / update)
        values = floor + decay * (config.start - floor)
        rows.append(
            {
                "figure": 7,
                "times": EXPONENTIAL,
                "line": line,
                "floor": floor,
                "when": seconds[None],
                "bound": values[None],
            }
        )
    return rows


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge that times match their closed forms, that gains grow with P, and that waiting for less is not slower."""
    speed_ups = results.where(figure=5).by("times")
    total_times = results.where(figure=6)
    for times, rows in speed_ups.items():
        ratio = ratios.of_means(rows[SYNC], rows[ASYNC], bands.simultaneous(len(rows)))
        text = f"{times}: sync / async over P E X_P:P / E X, farthest from 1"
        yield claim(text, Band(*np.divide(ratio, rows["expected"])), near(1, TOLERANCE), id="closed_forms")
    if len(config.num_workers) > 2:
        for times, rows in speed_ups.items():
            yield growth_claim(times, rows)
        for more, less in ((PARETO, EXPONENTIAL), (EXPONENTIAL, SHIFTED)):
            yield most_claim(speed_ups[more].rows[-1], speed_ups[less].rows[-1])

    for times, ways in total_times.groups("times"):
        for way, rows in ways.groups("line"):
            if not np.isnan(rows["expected"][0]):
                text = f"{times}: {way}, seconds / expected, farthest from 1"
                yield claim(text, rows["seconds"] / rows["expected"], near(1, TOLERANCE), id="closed_forms")
        yield order_claim(times, ways.without(x=1), K_ASYNC, K_BATCH, id="batch_async_is_faster")
        # K-sync and K-async are equally fast for exponential times. For Pareto times K-sync is faster from K = 14 of
        # 20 on, also in the paper's points, because it stops workers that would still take long.
        if times == SHIFTED:
            yield order_claim(times, ways.without(x=config.pool), K_SYNC, K_ASYNC, id="async_is_faster")

    if is_papers(config):
        for times, rows in speed_ups.items():
            text = f"figure 5, {times}: ln (sync / async), ours minus published"
            yield published_claim(text, rows["x"], rows[SYNC] / rows[ASYNC], published.curve(5, times))
        for (times, way), rows in total_times.where(times=(SHIFTED, PARETO)).groups("times", "line"):
            text = f"figure 6, {times}, {way}: ln seconds, ours minus published"
            yield published_claim(text, rows["x"], rows["seconds"], published.curve(6, f"{times}, {way}"))
    yield from bound_claims(results.where(figure=7), config)


def is_papers(config: Config) -> bool:
    """Return whether figure 6 has the set-up of the paper."""
    return (config.pool, config.num_updates) == (20, 2000)


def published_claim(text: str, positions: np.ndarray, values: np.ndarray, points: published.Curve) -> Claim:
    """Compare values [S, m] with the paper's points, in logarithms."""
    theirs = published.in_logarithms(published.at(points, positions.tolist()))
    return published.claim(text, np.log(values[:, np.searchsorted(positions, theirs.x)]), theirs)


def growth_claim(times: str, own: Results) -> Claim:
    """Judge that the gain grows faster than P."""
    many = own.without(x=1)
    positions = many["x"].astype(float)
    seconds = np.stack([many[SYNC], many[ASYNC]], axis=2)
    expected = float(bands.slope(positions, many["expected"]))

    def slope(means: np.ndarray) -> float:
        return float(bands.slope(positions, means[:, 0] / means[:, 1]))

    text = f"{times}: slope of log(sync / async) in log P, P from {positions[0]:g}"
    return claim(text, bands.of_any(slope, seconds), faster(f"{expected:.3f}"), source=PAPER, id="speed_up_grows")


def faster(known: str) -> Rule:
    """Require more than 1, and add the closed form to the text."""
    rule = above(1)
    return rule._replace(text=f"{rule.text}; closed form: {known}")


def most_claim(more: Result, less: Result) -> Claim:
    """Judge that with the most workers one distribution gains more than the other."""
    seconds = np.stack([more[SYNC], more[ASYNC], less[SYNC], less[ASYNC]], axis=1)
    expected = more["expected"] / less["expected"]
    text = f"sync / async with {more['x']} workers: {more['times']} / {less['times']}"
    band = bands.of_positive(lambda means: means[0] / means[1] / (means[2] / means[3]), seconds)
    return claim(text, band, faster(f"{expected:.3g}"), source=PAPER, id="variable_times")


def order_claim(times: str, ways: Results, slower: str, faster: str, *, id: str = "") -> Claim:
    """Judge that one takes longer than the other; `ways` leaves out the K at which they are the same."""
    slow, fast = (ways.where(line=line) for line in (slower, faster))
    ratio = ratios.of_means(slow["seconds"], fast["seconds"], bands.simultaneous(len(slow)))
    text = f"{times}: seconds of {slower} / {faster}, smallest (K = {{}})"
    return claim(text, ratio, above(1), slow["x"], source=PAPER, id=id)


def bound_claims(bounds: Results, config: Config) -> list[Claim]:
    """Judge that the bound of asynchronous SGD is lower at first and higher at the end."""
    sync, asynchronous = bounds
    when = crossing(sync, asynchronous)
    ratio = asynchronous["floor"] / sync["floor"]
    expected = config.bound_workers / (1 - config.staleness + 1 / (2 * config.bound_workers))
    is_crossed = 0 < when < config.horizon and asynchronous["bound"][0, 1] < sync["bound"][0, 1]
    crossing_text = "figure 7: seconds until the bound of sync stays lower"
    floors_text = "figure 7: floors, async / sync"
    is_expected = abs(ratio / expected - 1) <= ROUNDING
    return [
        Claim.exact(
            crossing_text, f"> 0 and < {config.horizon:g}", when, holds=is_crossed, source=PAPER, id="bounds_cross"
        ),
        Claim.exact(
            floors_text, f"P / γ' = {expected:.4g}", ratio, holds=is_expected, source=PAPER, id="floors_of_bounds"
        ),
    ]


def crossing(sync: Result, asynchronous: Result) -> float:
    """Return the time after which the bound of synchronous SGD is lower, seconds."""
    return averaging_time.crossing(*(np.concatenate([row["when"], row["bound"]]) for row in (asynchronous, sync)))


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show figure 5, and figure 6 for some K."""
    indices = np.unique(np.linspace(0, len(config.awaited) - 1, 5).round().astype(int))
    selected_ks = tuple(config.awaited[index] for index in indices)
    speed_ups = [
        {"": times, **{f"P = {row['x']}": cell(ratios.of_means(row[SYNC], row[ASYNC]), row) for row in rows}}
        for times, rows in results.where(figure=5).groups("times")
    ]
    total_times = [
        {"": times, "way": way, **{f"K = {row['x']}": cell(bands.of_mean(row["seconds"]), row) for row in rows}}
        for (times, way), rows in results.where(figure=6, x=selected_ks).groups("times", "line")
    ]
    caption = "95 % confidence intervals; in parentheses closed forms, which hold for long runs"
    title = f"seconds of {config.num_updates} updates with {config.pool} workers"
    return [
        tables.titled(speed_ups, "time per update, sync / async", caption),
        tables.titled(total_times, title, caption),
    ]


def cell(band: Band, row: Result) -> str:
    """Format an estimate with its expected value."""
    return bands.as_text(band) + ("" if np.isnan(row["expected"]) else f" ({row['expected']:.3g})")


def plot(results: Results, config: Config) -> Figure:
    """Draw figures 5 and 7, and below them figure 6 with a panel for each of its two distributions."""
    figure, axes = figures.panels(2, 2, height=5.6)
    (speed_up_axis, bounds_axis), total_axes = axes
    draw_speed_ups(speed_up_axis, results.where(figure=5), config)
    for row, color in zip(results.where(figure=7), figures.COLORS, strict=False):
        bounds_axis.plot(row["when"][0], row["bound"][0], color=color, label=row["line"])
        bounds_axis.axhline(row["floor"], color=color, linestyle=":", linewidth=0.8)
    bounds_axis.set(yscale="log", xlabel="simulated seconds", ylabel="bound on E f(x) − f*")
    bounds_axis.set_title("figure 7, exp(1); dotted: floors")
    figures.plain_decades(bounds_axis)
    bounds_axis.legend(loc="upper right")
    for axis, times in zip(total_axes, (SHIFTED, PARETO), strict=True):
        draw_total(axis, results.where(figure=6, times=times), config)
        axis.set_title(f"figure 6, {times}")
    total_axes[0].set_ylabel(f"seconds of {config.num_updates} updates")
    return figure


def draw_speed_ups(axis: Axes, results: Results, config: Config) -> None:
    """Draw figure 5; lines are closed forms, marks are measured."""
    positions = np.arange(min(config.num_workers), max(config.num_workers) + 1)
    for number, (times, rows) in enumerate(results.groups("times")):
        color = figures.COLORS[number]
        axis.plot(positions, [expected_speed_up(times, int(n)) for n in positions], color=color)
        marks(axis, rows["x"], ratios.of_means(rows[SYNC], rows[ASYNC]), number, times)
        published.draw(axis, published.curve(5, times), color=color)
    panels.logarithmic(
        axis, config.num_workers, xlabel="workers P", ylabel="time per update, sync / async", title="figure 5"
    )
    axis.legend(loc="upper left")


def draw_total(axis: Axes, results: Results, config: Config) -> None:
    """Draw figure 6 of one distribution."""
    positions = np.arange(1, config.pool + 1)
    for number, (way, rows) in enumerate(results.groups("line"), start=3):
        times = rows["times"][0]
        color = figures.COLORS[number]
        expected = [expected_total(config, times, way, int(k)) for k in positions]
        axis.plot(positions, expected, color=color, linestyle="--" if way == K_ASYNC else "-")
        marks(axis, rows["x"], bands.of_mean(rows["seconds"]), number, way)
        if is_papers(config):
            published.draw(axis, published.curve(6, f"{times}, {way}"), color=color)
    axis.set(xlabel="gradients awaited, K", ylim=(0, None))
    axis.xaxis.set_major_locator(MaxNLocator(integer=True))
    axis.legend(loc="upper left")


def marks(axis: Axes, positions: np.ndarray, band: Band, number: int, label: str) -> None:
    """Draw measured points with their bands."""
    spread = [np.maximum(band.middle - band.low, 0), np.maximum(band.high - band.middle, 0)]
    axis.errorbar(positions, band.middle, spread, linestyle="", elinewidth=0.8, label=label, **panels.LOOKS[number])


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table, num_points=100)
