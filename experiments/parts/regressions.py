"""Full-gradient logistic regression on the LIBSVM data sets, and the values that were published for it.

Files in `experiments/published`; the column `figure` is the data set:

    local_gradient_descent  Khaled, Mishchenko, Richtárik, First Analysis of Local GD on Heterogeneous Data,
                            arXiv 1909.04715 (read), figures 1 and 2.  x: rounds;  y: f - f*
    fedbuff                 Ortega, Jafarkhani, github.com/TomasOrtega/FLSim (read), commit 802380d, the figure
                            logistic_regression.  x: updates;  y: f - f*, geometric mean over x ± `half_window`
    proxskip                Mishchenko, Malinovsky, Stich, Richtárik, ProxSkip, arXiv 2202.09357 (read),
                            figure 1c.  x: rounds;  y: f - f*
    ef21                    Richtárik, Sokolov, Fatkhullin, EF21, arXiv 2106.05203 (second hand), the authors' poster.
                            x: bits of a worker;  y: ‖∇f‖², geometric mean over x ± `half_window`

All are points on the curves of vector drawings, so their error is that of the axes, below 1 %. As far as is known, each
curve is a single run.
"""

import contextlib
from collections.abc import Callable, Sequence
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from matplotlib.axes import Axes
from rich.progress import track

from elastic_jax import base, clocks, data, dry_run, figures
from elastic_jax._core import pytrees
from elastic_jax._reports.console import Console
from elastic_jax.base import PyTree
from experiments.parts import published
from experiments.parts.judging import PAPER, Claim, Rule, around
from experiments.parts.published import Curve

NO_POINTS = Curve(*np.zeros((4, 0)))


def examples(dataset: str) -> tuple[np.ndarray, np.ndarray]:
    """Return features float64[N, d] and labels in {0, 1}, in file order. Other class labels are taken modulo 2."""
    loaded = data.load(dataset, with_test=False)
    if loaded.num_classes < 2:
        raise ValueError(f"dataset = {dataset!r} has {loaded.num_classes} classes; it must have at least 2")
    inputs = loaded.train_inputs.reshape(len(loaded.train_inputs), -1)
    return inputs.astype(np.float64) / (255 if inputs.dtype == np.uint8 else 1), loaded.train_targets % 2


def repeat(
    advance: Callable[[PyTree, PyTree], tuple[PyTree, PyTree]], runs: PyTree, given: PyTree, *, length: int
) -> tuple[PyTree, PyTree]:
    """Scan `advance(run, given)` for all `runs` [S, ...] at once, with a progress bar; the outputs are [S, length]."""

    @partial(jax.jit, static_argnums=2)
    def run_chunk(runs: PyTree, constants: PyTree, size: int) -> tuple[PyTree, PyTree]:
        return jax.vmap(lambda run: jax.lax.scan(lambda state, _: advance(state, constants), run, length=size))(runs)

    is_dry = dry_run.recorder() is not None  # it has its own progress, and would execute pieces that are cheap
    size = length if is_dry else -(-length // 50)
    outputs = []
    console = Console(stderr=True)
    is_hidden = is_dry or not console.is_terminal
    for first in track(range(0, length, size), "steps", console=console, transient=True, disable=is_hidden):
        runs, output = jax.block_until_ready(run_chunk(runs, given, min(size, length - first)))
        outputs.append(output)
    return runs, pytrees.concatenate_on_host(outputs, axis=1)


def job_clock(steps: int) -> clocks.Clock:
    """Return a clock on which `steps` consecutive gradients take one half-normal time, all charged to the first."""
    job = clocks.half_normal()
    return job._replace(draw=lambda key, who, numbers: jnp.where(numbers % steps == 0, job.draw(key, who, numbers), 0))


def coins(key: jax.Array, *, mean_period: float, num_steps: int, num_seeds: int) -> jax.Array:
    """Return step keys for `scaffnew_sgd`, key[1 + S, T]: one run with the ProxSkip authors' coin flips, then S runs.

    Their rounds have `default_rng(42).geometric(1/H)` steps. Gradients are full, so a key only decides the coin.
    """
    keys = jax.vmap(jax.vmap(jax.random.fold_in, (None, 0)), (0, None))(
        jax.random.split(key, num_seeds), jnp.arange(num_steps)
    )
    is_heads = jax.vmap(lambda step_key: jax.random.bernoulli(base.split_key(step_key)[0], 1 / mean_period))(
        keys.ravel()
    )
    round_ends = np.cumsum(np.random.default_rng(42).geometric(1 / mean_period, num_steps))
    their_indices = np.where(np.isin(np.arange(1, num_steps + 1), round_ends), np.argmax(is_heads), np.argmin(is_heads))
    return jnp.concatenate([keys.ravel()[their_indices][None], keys])


def points(source: str, dataset: str, name: str, *, until: float = np.inf) -> Curve:
    """Return the published points of a curve whose windows end by x = `until`. An unknown curve has no points."""
    with contextlib.suppress(KeyError):
        theirs = published.curve(dataset, name, published.FILE.with_name(f"{source}.csv"))
        return Curve(*(column[theirs.x + theirs.half_window <= until] for column in theirs))
    return NO_POINTS


def ours(positions: np.ndarray, values: np.ndarray, theirs: Curve) -> np.ndarray:
    """Sample our values [S, m], at positions [m], like the published points, on a logarithmic axis: float[S, k]."""
    return np.exp([published.ours(positions, np.log(positive(run)), theirs) for run in values])


def positive(values: np.ndarray) -> np.ndarray:
    """Clip values of f - f* from below at the rounding error of f, since smaller values may be 0 or negative."""
    return np.asarray(np.maximum(values, 1e-16))


def within(share: float) -> Rule:
    """Require the estimate of a ratio to be within `share` of 1, however wide its band is."""
    return Rule(
        f"1, within {100 * share:g} %",
        lambda band: np.abs(band.middle - 1) <= share,
        lambda x: np.abs(x - 1),
        around(1, share),
    )


def claim_spread(text: str, values: np.ndarray, theirs: float, *, id: str = "published") -> Claim:
    """Judge whether a published value could be another draw of our values [S]. The band is for one run's ratio."""
    expected = "1, within the 95 % confidence interval of one run"
    if not np.isfinite(values).all():  # a run has diverged, or has not reached its goal
        return Claim.exact(text, expected, np.nan, holds=False, source=PAPER, id=id)
    logs = published.claim(text, np.log(values / theirs)[:, None], Curve(*np.zeros((4, 1))))
    band = np.exp([logs.measured, logs.low, logs.high])
    return Claim.of_band(text, expected, band, holds=logs.holds, source=PAPER, limits=around(1), id=id)


def cells(theirs: float, values: np.ndarray, form: str) -> dict[str, str]:
    """Return the cells of a table: a published value, and the geometric mean and the range of our values [S]."""
    columns = {"published": theirs, "ours": np.exp(np.log(values).mean()), "least": values.min(), "most": values.max()}
    return {heading: "" if np.isnan(value) else format(value, form) for heading, value in columns.items()}


def draw(axis: Axes, curves: Sequence[Curve]) -> None:
    """Draw published points as circles in the colours of our lines, with one grey entry in the legend."""
    for number, theirs in enumerate(curves):
        axis.plot(theirs.x, theirs.y, "o", color=color(number), markerfacecolor="white", markersize=4)
    if any(len(theirs.x) for theirs in curves):
        axis.plot([], [], "o", color=figures.GREY, markerfacecolor="white", markersize=4, label="published")


def color(number: int) -> str:
    """Return the colour of a line."""
    return figures.COLORS[number % len(figures.COLORS)]
