"""CO:I4. Cooperative SGD is synchronous SGD for W = J, and n independent runs of SGD for W = I.

Setting
    The statement covers variants of plain SGD whose arguments determine the matrices W_t that mix their n + v parameter
    rows (`mixed`). Both sides of each equality use the same samples.

Statement (CO:I4, equality), row by row and step by step, in every run
    W = J in every step, v = 0:     x_t^i = x_{t-1} - (α/n) Σ_j ∇F(x_{t-1}, ξ_{t-1}^j) for all i: SGD with the batches
        of all workers;
    W = I, or H beyond the horizon: x_t^i = x_{t-1}^i - α ∇F(x_{t-1}^i, ξ_{t-1}^i): n independent runs;
    springs with a = 1/(n + 1), H = 1:  z_t = (1/(n + v)) Σ_i x_t^i: the anchor is the mean of all rows, since its mode
        of W_a has the eigenvalue 1 - (n + 1) a = 0.

Why
    Every row of J X is (1/n) Σ_j x^j, and I X is X. For the anchor, e_anchorᵀ W_a = 1ᵀ/(n + 1). The right sides are
    computed without the library, from a separate implementation of the gradients.

Source
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), the table of special cases A(τ, W, v); proved
    above.
"""

from collections.abc import Callable, Iterator, Mapping

import numpy as np

from elastic_jax import mixings
from elastic_jax.base import Algorithm
from elastic_jax.mixings import Mixing
from proofs_check import cases, mixed, trajectory
from proofs_check.claims import Bug, Bugs, Claim, Recording, at_once
from proofs_check.mixed import Mixed
from proofs_check.settings import Parts
from proofs_check.theory.cooperative import planted, runs
from proofs_check.theory.identities.sgd_limit import synchronous

ID = "CO:I4"
NAME = "limits of cooperative SGD"

OBJECTIVES = ("quadratic", "rational")
MAX_TOSSES = 8


def identity(num_rows: int) -> Mixing:
    """Return the mixing W = I, which leaves every row unchanged."""
    return mixings.cycle([np.eye(num_rows)])


def with_middle_anchor(num_rows: int) -> Mixing:
    """Return the elastic mixing with a = 1/r for r = `num_rows`, which makes the anchor the mean of all rows."""
    return mixings.elastic(num_rows - 1, 1.0 / num_rows)


PARTS: Parts = {
    "W = J": {"mixing": mixings.average, "period": 1},
    "W = I": {"mixing": identity, "period": 1},
    "a = 1/r": {"mixing": with_middle_anchor, "num_auxiliary": 1, "period": 1},
    "H = 1": {"period": 1},
    "H beyond the horizon": {"period": 1 + MAX_TOSSES},
    "H = 1, a = 1/(n + 1)": {"elasticity": 1.0 / (cases.NUM_WORKERS_EXACT + 1), "period": 1},
}
"""{label: arguments that are passed to each `build` that takes all of them}."""


def tried() -> Iterator[Recording]:
    """Yield cases for every variant that can express one of the special cases, on linear and non-linear gradients."""
    for form in FORMS:
        for name, algorithm in cases.subset(_algorithms(form), number=2):
            for objective in OBJECTIVES:
                yield _record_with_reference(form, name, algorithm, objective)


def bugs() -> Bugs:
    """Plant sums, a W whose columns do not sum to 1, unwanted averaging, and an anchor pulled to updated workers."""
    for form, bug, plant, applies_to in (
        ("large batches", "workers take the sum instead of the mean", planted.summing, runs.is_average),
        ("large batches", "rows of W sum to 1, columns do not", planted.from_the_first, runs.has_mixing),
        ("runs of their own", "averaging every step", planted.mixing_every_step, runs.waits),
        (
            "the anchor",
            "the anchor is drawn to workers that have moved already",
            planted.moved_anchor,
            runs.has_springs,
        ),
    ):
        name, algorithm = next((name, algorithm) for name, algorithm in _algorithms(form) if applies_to(algorithm))
        yield Bug(bug, _record_with_reference(form, name, plant(algorithm), OBJECTIVES[0]))


def _algorithms(form: str) -> list[tuple[str, Algorithm]]:
    """Return (name, algorithm) for each variant that `form` applies to, built with its first matching setting."""
    by_variant: dict[str, Algorithm] = {}
    for setting, algorithm in runs.every(mixed.where(FORMS[form]), parts=PARTS, num_workers=cases.NUM_WORKERS_EXACT):
        by_variant.setdefault(setting.name.partition(" ")[0], algorithm)
    return list(by_variant.items())


def _record_with_reference(form: str, name: str, algorithm: Algorithm, objective: str) -> Recording:
    """Run an algorithm over all sample paths, and pair its rows with the reference values for `form`."""
    case = runs.on_paths(name, algorithm, objective, max_tosses=MAX_TOSSES)
    run = case.trajectory
    n = algorithm.num_workers
    rows = mixed.rows(run)
    if form == "the anchor":
        sides = rows[:, 1:, -1], rows[:, 1:].mean(axis=2)
    else:
        problem = runs.objectives()[objective]
        coins = np.asarray(trajectory.all_coins(run.num_steps, n, n))
        # synchronous SGD on the coins of all workers, or on those of each worker alone
        groups = [coins] * n if form == "large batches" else np.split(coins, n, axis=2)
        references = [
            synchronous(problem.start, problem.coefficients, group, case.step_size)[:, :-1] for group in groups
        ]
        sides = rows[:, :, :n], np.stack(references, axis=2)
    return at_once(case)._replace(runs=sides, claims=(form,))


def _has_middle_anchor(declared: Mixed) -> bool:
    """Return whether every step makes the anchor the mean of all rows."""
    W = declared.mixing.constant_matrix
    return declared.num_auxiliary == declared.period == 1 and W is not None and bool(np.allclose(W[-1], 1 / len(W)))


FORMS: Mapping[str, Callable[[Mixed], bool]] = {
    "large batches": lambda declared: declared.is_average and declared.period == 1,
    "runs of their own": lambda declared: declared.period > MAX_TOSSES or declared.mixing.contraction < 1e-9,
    "the anchor": _has_middle_anchor,
}
"""{form: condition on the declared mixing}."""

CLAIMS = tuple(Claim(form, "equality", lambda sides: sides[0], lambda sides: sides[1]) for form in FORMS)
