"""CM:R2. With averaging at probability p, a step of Scaffnew shrinks the error by the factor max((1 - α μ)², 1 - p²).

Setting
    There are n workers with different quadratics, whose curvatures are in [μ, L]. Gradients are exact, and α <= 1/L.
    After each step, a coin toss decides with probability p = 1/H that the workers average. The parameters x^i are
    arbitrary, and the duals π^i sum to 0. The error is measured by
        Ψ = Σ_i ‖x^i - x*‖² + (α H)² Σ_i ‖π^i + ∇f_i(x*)‖²

Statement (CM:R2), E over the coin
    one step (equality):    E Ψ' = Σ_i ‖x^i - x* - α (∇f_i(x^i) - ∇f_i(x*))‖² + (1 - p²) (α H)² Σ_i ‖π^i + ∇f_i(x*)‖²
    rate (upper):           E Ψ' <= max((1 - α μ)², 1 - p²) Ψ

Why
    Let a = y - x* and b = -α H (π + ∇F(x*)). The mean of b over the workers is 0. An averaging step turns ‖a‖² + ‖b‖²
    into ‖a‖² - 2 ⟨a, b⟩ + ‖b‖². So the expectation is ‖a‖² - 2 p ⟨a, b⟩ + ‖b‖² = ‖a - p b‖² + (1 - p²) ‖b‖². Finally,
    a - p b = x - x* - α (∇F(x) - ∇F(x*)) is a gradient step, which shrinks the squared distance at least by the factor
    (1 - α μ)².

Source
    Mishchenko, Malinovsky, Stich, Richtárik, ProxSkip, ICML 2022, arXiv 2202.09357 (read), Algorithm 2 and Lemma 3.4.
    Its Theorem 3.6 has 1 - αμ for all smooth, strongly convex f; the square, for quadratics, is proved above.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np

from proofs_check import settings, watched
from proofs_check.claims import Claim, Plant, Recording
from proofs_check.planted import Taken, bug
from proofs_check.theory.corrected import runs
from proofs_check.theory.duals.runs import DIM, NUM_WORKERS, draw, optimum
from proofs_check.watched import Watched

ID = "CM:R2"
NAME = "rate of Scaffnew"
NUM_POINTS = 500
MEAN_PERIOD = 3.0
NUM_RUNS = 64
"""Number of one-step runs from each point, enough to see a step with averaging and a step without."""


def tried(*, plant: Plant = watched.unchanged) -> Iterator[Recording]:
    """Yield single steps from many starting points, for every variant that averages at random steps."""
    data, _ = draw(num_steps=1, num_runs=1, noise=0.0, bend=0.0)
    rows, duals = np.random.default_rng(1).standard_normal((2, NUM_POINTS, NUM_WORKERS, DIM))
    fields = {"local_params": rows, "duals": duals - duals.mean(axis=1, keepdims=True)}
    fields = {name: np.tile(field, (NUM_RUNS, 1, 1)) for name, field in fields.items()}
    for name, build in settings.builds("mean_period"):
        case = runs.run(
            f"{name}, {NUM_POINTS} points",
            build,
            plant=plant,
            fields=fields,
            mean_period=MEAN_PERIOD,
            step_size=1 / float(data.curvature.max()),
            num_runs=NUM_RUNS * NUM_POINTS,
            num_steps=1,
            noise=0.0,
            bend=0.0,
        )
        yield case._replace(num_runs=NUM_POINTS)


def terms(run: Watched, t: int) -> np.ndarray:
    """Return both terms of Ψ before the step (t = 0) or after it (t = 1), float64[2, `NUM_RUNS`, `NUM_POINTS`]."""
    minimizer = optimum(run)
    alpha = 1 / run.curvature.max()
    slopes = run.curvature * (minimizer - run.centre)
    param_errors = run.local_params[:, t] - minimizer
    dual_errors = alpha * MEAN_PERIOD * (run.duals[:, t] + slopes)
    return (np.stack([param_errors, dual_errors]) ** 2).sum(axis=(2, 3)).reshape(2, NUM_RUNS, NUM_POINTS)


def expected(run: Watched) -> np.ndarray:
    """Return E Ψ' over the coin toss for each starting point, float64[`NUM_POINTS`]."""
    after = terms(run, 1).sum(axis=0)
    is_averaged = run.bits_sent[:, 0, 0].reshape(after.shape) > 0
    skipped, averaged = (after[mask.argmax(axis=0), np.arange(NUM_POINTS)] for mask in (~is_averaged, is_averaged))
    return (1 - 1 / MEAN_PERIOD) * skipped + averaged / MEAN_PERIOD


def one_step(run: Watched) -> np.ndarray:
    """Return Σ_i ‖x^i - x* - α (∇f_i(x^i) - ∇f_i(x*))‖² + (1 - p²) (α H)² Σ_i ‖π^i + ∇f_i(x*)‖²."""
    moved = (1 - run.curvature / run.curvature.max()) * (run.local_params[:NUM_POINTS, 0] - optimum(run))
    return (moved**2).sum(axis=(1, 2)) + (1 - MEAN_PERIOD**-2) * terms(run, 0)[1, 0]


def rate(run: Watched) -> np.ndarray:
    """Return max((1 - α μ)², 1 - p²) Ψ."""
    factor = max((1 - run.curvature.min() / run.curvature.max()) ** 2, 1 - MEAN_PERIOD**-2)
    return factor * terms(run, 0)[:, 0].sum(axis=0)


CLAIMS = (
    Claim("one step", "equality", expected, one_step, axes=()),
    Claim("rate", "upper", expected, rate, in_every_run=True, axes=()),
)


@bug
def learns_twice(step: Taken) -> Any:
    """Change duals by twice the right amount."""
    return step.ending_with(duals=2 * step.new_state.duals - step.state.duals)


bugs = partial(watched.in_all, tried, {"{setting}: duals learn twice as much": learns_twice}, CLAIMS[:1])
