"""AS:F1. If each worker gets a job as soon as it is free, fast workers keep the gradient norm above a floor.

Setting
    Worker i has the objective f_i(x) = ½ ‖x - c_i‖², and F is the mean of the f_i. Gradients are exact, and b = 1.
    Worker i has constant compute times and speed v_i, and V = Σ v_i. See AS:I1 for y_m and a_m. In a window of W
    consecutively assigned jobs, worker i gets the fraction w_i.

Statement (AS:F1)
    shares (upper): pure:   |w_i - v_i/V| <= (1 + n v_i/V)/W;
    floor (lower):  pure:   the mean of ‖∇F(x_{a_m})‖² over the W jobs is at least (‖Σ_i (v_i/V - 1/n) c_i‖ - r)², where
                            r = ‖y_s - y_e‖/(α W) + Σ_i ‖c_i‖ (1 + n v_i/V)/W, y_s and y_e before and after them;
    no floor (upper):       shuffled:   ‖mean of ∇F(x_{a_m})‖ <= ‖y_s - y_e‖/(α W) + Σ_i ‖c_i‖ 2/W;
    order (upper):          in the long run E‖∇F(x_{a_m})‖² is smaller with shuffled than with random assignment, and
                            with random than with pure: measured for these workers and this α.

Why
    In time t, worker i finishes t v_i jobs, give or take 1, and is assigned the same number. So W w_i is within 1 of
    t v_i, and W is within n of t V. Since y_s - y_e = α Σ (x_{a_m} - c_{k_m}), the mean of x_{a_m} is
    Σ w_i c_i + (y_s - y_e)/(α W). The gradient is ∇F(x) = x - (1/n) Σ c_i, and a mean of squares is at least the square
    of the mean. So the floor of pure assignment does not depend on α. With shuffled assignment, W w_i is within 2 of
    W/n.

Source
    Islamov, Safaryan, Alistarh, AsGrad, AISTATS 2024, arXiv 2310.20452 (read), for the order of the three rules;
    derived above.
"""

from collections.abc import Iterator
from functools import partial
from itertools import pairwise

import numpy as np

from elastic_jax import clocks
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.theory.assignments import planted, runs
from proofs_check.theory.assignments.runs import AssignedRuns
from proofs_check.trajectory import norm, norms, norms_sq

ID = "AS:F1"
NAME = "floor from unequal speeds"

SPEEDS = np.array((1.0, 2.0, 3.0, 4.0, 6.0))
SHARES = SPEEDS / SPEEDS.sum()
"""v_i/V, each worker's fraction of the total speed."""
FIRST = 1000
LAST = 2000
"""The W measured jobs are those in `range(FIRST, LAST)`."""
WIDTHS = (1 + len(SPEEDS) * SHARES) / (LAST - FIRST)
"""(1 + n v_i/V)/W, the bound on |w_i - v_i/V|."""


def tried() -> Iterator[Recording]:
    """Yield pure and shuffled assignment, and the pairs (shuffled, random) and (random, pure) for the form "order"."""
    yield _case("pure")
    yield _case("shuffled")
    for smaller, larger in pairwise(("shuffled", "random", "pure")):
        yield _paired_case(smaller, larger)


def _case(label: str, plant: Plant | None = None, *, seed: int = 0) -> Recording:
    case = runs.case(
        label,
        clock=clocks.per_worker(clocks.constant(), tuple(SPEEDS)),
        plant=plant,
        oracle=runs.linear_grads,
        step_size=0.02,
        num_steps=2400,
        num_seeds=32,
        num_measured=LAST,
        seed=seed,
    )
    return case._replace(claims=("shares", "floor") if label == "pure" else ("no floor",))


def _paired_case(smaller: str, larger: str, plant: Plant | None = None) -> Recording:
    """Return one case with the runs of two assignment rules. `plant` affects only the first rule."""
    first = _case(smaller, plant, seed=1)
    second = _case(larger, seed=1)
    return first._replace(runs=(first.runs, second.runs), claims=("order",))


def slopes(run: AssignedRuns) -> np.ndarray:
    """Return ∇F(x_{a_m}) for the W jobs."""
    return run.read[:, FIRST:] - run.targets.mean(axis=0)


def moved(run: AssignedRuns) -> np.ndarray:
    """Return ‖y_s - y_e‖/(α W)."""
    return norms(run.virtual[:, FIRST] - run.virtual[:, -1]) / (run.step_size * (LAST - FIRST))


def distances_of_shares(run: AssignedRuns) -> np.ndarray:
    """Return |w_i - v_i/V|."""
    return np.abs((run.job_workers[:, FIRST:LAST, None] == np.arange(len(SPEEDS))).mean(axis=1) - SHARES)


def mean_square(run: AssignedRuns) -> np.ndarray:
    """Return the mean of ‖∇F(x_{a_m})‖²."""
    return norms_sq(slopes(run)).mean(axis=1)


def floor(run: AssignedRuns) -> np.ndarray:
    """Return (‖Σ_i (v_i/V - 1/n) c_i‖ - r)², or 0 if r is larger."""
    bias = norm((SHARES - 1 / len(SPEEDS)) @ run.targets)
    return np.maximum(bias - moved(run) - WIDTHS @ norms(run.targets), 0.0) ** 2


def norm_of_mean(run: AssignedRuns) -> np.ndarray:
    """Return ‖mean of ∇F(x_{a_m})‖."""
    return norms(slopes(run).mean(axis=1))


def no_floor(run: AssignedRuns) -> np.ndarray:
    """Return ‖y_s - y_e‖/(α W) + Σ_i ‖c_i‖ 2/W."""
    return moved(run) + 2 * norms(run.targets).sum() / (LAST - FIRST)


CLAIMS = (
    Claim("shares", "upper", distances_of_shares, lambda _: WIDTHS, (runs.is_complete,), in_every_run=True),
    Claim("floor", "lower", mean_square, floor, (runs.is_complete,), in_every_run=True),
    Claim("no floor", "upper", norm_of_mean, no_floor, (runs.is_complete,), in_every_run=True),
    Claim("order", "upper", lambda both: mean_square(both[0]), lambda both: mean_square(both[1])),
)


def bugs() -> Bugs:
    """Plant shuffled assignment instead of pure, and the reverse."""
    shuffled, pure = (partial(planted.as_rule, rule=rule) for rule in ("shuffled", "pure"))
    in_turn = _case("pure", shuffled)
    for name in in_turn.claims:
        yield Bug(f"the next job is for the next of a permutation, {name}", in_turn, [name])
    yield Bug("the next job is for who has come, no floor", _case("shuffled", pure))
    yield Bug("shuffled jobs are for who has come", _paired_case("shuffled", "random", pure))
