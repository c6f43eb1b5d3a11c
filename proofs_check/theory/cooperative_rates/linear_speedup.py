"""CO:T9. With η = √(n/T)/L and a long horizon, mixing every H steps converges like 1/√(n T), as synchronous SGD does.

Setting
    As in CO:T2, with a constant W, n identical workers and v auxiliary rows. Here ζ = ‖W - J‖₂ < 1, T is a multiple of
    H, and N = H (1 + ζ²)/(1 - ζ²) - 1. The mean x_t has the step size η, and a worker has the step size
    α = η (1 + v/n). Even the shortest allowed horizons have too many sample paths to enumerate, so expectations are
    estimated over seeds.

Statement (CO:T9, upper), if η = √(n/T)/L and T >= 10 n ((1 + v/n) H/(1 - ζ))²
    (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= (2 L (f(x_0) - f*) + σ²)/√(n T) + (n/T) (1 + v/n)² N σ².

Why
    The condition on T gives η L <= 1/√10 and 5 (α L H/(1 - ζ))² <= 1/2, so "theorem, published" of CO:T2 applies.
    Inserting the chosen η into its right side gives the bound.

Source
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), Corollary 1; proved above.
"""

import math
from collections.abc import Iterator
from functools import partial
from typing import Any

from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, prescribed
from proofs_check.record import Hypothesis
from proofs_check.settings import Parts
from proofs_check.theory.cooperative_rates import instances, mixed_runs, network, network_error
from proofs_check.theory.rates.nonconvex import mean_slope_sq

ID = "CO:T9"
NAME = "linear speed-up"

SETTINGS: Parts = {
    "H = 2": instances.EXACT["H = 2"],
    "H = 1, lazy": instances.EXACT["H = 1, lazy"],
    "H = 2, lazy and an anchor": {**instances.ANCHORED["H = 3, lazy and an anchor"], "period": 2},
}
"""{label: arguments} for two workers; their horizons are 80, 80 and 354 steps."""

ROUND = "round quadratic of two"
FROM_OPTIMUM = "round quadratic of two, from x*"


def horizon(run: Run) -> int:
    """Return the smallest multiple of H that is at least 10 n ((1 + v/n) H/(1 - ζ))²."""
    least = 10 * run.num_workers * (run.num_rows / run.num_workers * (network.length(run) + 1)) ** 2
    return int(run.period * math.ceil(least / run.period * (1 - 1e-12)))  # ζ has rounding errors


def step_size(run: Run, num_steps: int) -> Any:
    """Return α = (1 + v/n) √(n/T)/L for T = `num_steps`."""
    return run.num_rows / (run.L * (run.num_workers * num_steps) ** 0.5)


def _shortest_horizon_cases(name: str, parts: Parts = SETTINGS, *, shorter: int = 0) -> Iterator[Case]:
    """Yield cases with T = `horizon` - `shorter`, and with the step size that the corollary prescribes for this T."""
    return mixed_runs.sampled(
        name,
        parts,
        step_size=lambda run: step_size(run, horizon(run) - shorter),
        num_steps=lambda run: horizon(run) - shorter,
    )


def tried() -> Iterator[Case]:
    """Yield cases of periodic averaging and of gossip with and without an anchor, at the shortest allowed horizon."""
    for name in (ROUND, FROM_OPTIMUM, "nonconvex_logistic of two"):
        yield from _shortest_horizon_cases(name)


def is_long(case: Case) -> Hypothesis:
    """Check that T is at least the shortest allowed horizon."""
    T = case.trajectory.num_steps
    least = horizon(network.declared(case.algorithm))
    return Hypothesis("T >= 10 n ((1 + v/n) H/(1 - ζ))²", least <= T, f"T = {T}, at least {least}")


def corollary(run: Run) -> Array:
    """Return (2 L (f(x_0) - f*) + σ²)/√(n T) + (n/T) (1 + v/n)² N σ²."""
    n = run.num_workers
    T = run.num_steps
    synchronous = (2 * run.L * (run.values[0] - run.lowest) + run.variance) / (n * T) ** 0.5
    return synchronous + n / T * (run.num_rows / n) ** 2 * network.noise_of(run.period, run.contraction) * run.variance


_prescribed = prescribed("(1 + v/n) √(n/T)/L", lambda run: step_size(run, run.num_steps))
CLAIMS = (
    Claim(
        "corollary",
        "upper",
        mean_slope_sq,
        corollary,
        (*network_error.ASSUMED, is_long, _prescribed),
        applies_to=network.has_one_matrix,
    ),
)


def bugs() -> Bugs:
    """Plant too small a bound, bounds without σ or the initial gap, α instead of η, and too short a horizon."""
    [claim] = CLAIMS
    averaging, _, anchored = (partial(_shortest_horizon_cases, parts=dict([setting])) for setting in SETTINGS.items())
    case, tied = (next(make(ROUND)) for make in (averaging, anchored))
    yield Bug("a third of the bound", case, [claim.times(1 / 3)])
    yield Bug("the starting point left out", case).leaving_out("values", "lowest")
    yield Bug("σ left out", next(averaging(FROM_OPTIMUM))).leaving_out("variance")
    yield Bug("α = √(n/T)/L in spite of an anchor", tied.believing(smoothness=2 / 3), expected="skipped")
    yield Bug("a horizon one period too short", next(averaging(ROUND, shorter=2)), expected="skipped")
