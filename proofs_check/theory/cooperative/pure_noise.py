"""CO:I5. If gradients are pure noise, the expected squared distance between rows has a closed form.

Setting
    The statement covers variants of plain SGD whose arguments determine the matrices W_t that mix their n + v parameter
    rows (`mixed`). All rows start equal. The objective f is constant, so each worker's gradients are independent noise
    with mean 0 and variance σ².

    P is diagonal, with 1 for each worker and 0 for the other rows, and Q = I - J. If the updates are mixed too,
    L_t = W_t. If mixing comes first, L_t is I.

Statement (CO:I5)
    covariance (equality):      E‖Q X_t‖² = tr(Q V_t), V_0 = 0, V_{t+1} = W_t V_t W_tᵀ + α² σ² L_t P L_tᵀ;
    since the average (equality):   W = J, v = 0:  E‖Q X_t‖² = (t mod H) α² σ² (n - 1);
    mean over a period (equality):  W = J, v = 0:  the mean of E‖Q X_t‖² over a period is ((H - 1)/2) α² σ² (n - 1);
    modes (equality):           W symmetric and the same in each mixing, updates mixed too: in the long run that mean is
        Σ_m α² s_m² [(H/2)(1 + λ_m²)/(1 - λ_m²) - 1/2], λ_m the eigenvalues of W - J and s_m² = σ² u_mᵀ P u_m the noise
        in the mode u_m, m = 2, ..., n + v;
    measured (upper):           with normal noise in 4096 coordinates, each a separate run, that mean is off by at most
        5 %.

Why
    The rows follow X_{t+1} = W_t X_t - α L_t [G_t; 0] with uncorrelated G. Right after a mixing, the variance of a mode
    satisfies V = λ² (V + H α² s²), so it is λ² H α² s²/(1 - λ²). After s local steps, it is larger by s α² s².
    Averaging over s = 0, ..., H - 1 gives the formula. A single run on orthogonal gradients gives the second moments
    exactly (`noise`).

Source
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), where the network error has this form; proved
    above.
"""

from collections.abc import Callable
from functools import partial

import numpy as np

from elastic_jax.base import Algorithm
from proofs_check import cases, mixed, record, statistics
from proofs_check.record import Comparison, Hypothesis, Judgement
from proofs_check.theory.cooperative import noise, planted, runs

ID = "CO:I5"
NAME = "consensus error of pure noise"

NUM_STEPS = 13
DIM = 4096
NUM_PERIODS = 8
"""Number of measured periods. They follow a burn-in of the same length."""
LARGEST_ERROR = 0.05

EXACT = ("covariance", "since the average", "mean over a period")


def check() -> list[Judgement]:
    """Test every variant that mixes rows, with four workers."""
    return [
        result
        for setting, algorithm in cases.subset(runs.every(), number=2)
        for result in _judge(setting.name, algorithm)
    ]


def control() -> list[Judgement]:
    """Plant late, too frequent, wrong or missing mixing, an anchor pulled to updated workers, and |λ| instead of λ²."""
    checks = []
    for bug, plant, applies_to, noticed_by in (
        # a period that begins one step late has the same mean
        ("mixing one step late", planted.late_mixing, runs.is_late_average, EXACT),
        ("averaging every step", planted.mixing_every_step, runs.is_late_average, (*EXACT, "measured")),
        ("workers take the sum instead of the mean", planted.summing, _has_modes, EXACT),
        ("rows of W sum to 1, columns do not", planted.from_the_first, _has_modes, EXACT),
        ("what is due is left out", planted.never_mixing, _has_modes, (*EXACT, "measured")),
        ("the anchor is drawn to workers that have moved already", planted.moved_anchor, runs.has_springs, EXACT),
    ):
        setting, algorithm = runs.every(applies_to)[0]
        checks += [
            record.planted(result, bug)
            for result in _judge(setting.name, plant(algorithm))
            if result.name in noticed_by and result.verdict != "skipped"
        ]

    setting, algorithm = runs.every(_has_modes)[0]
    understated = record.judge(ID, "modes", "equality", setting.name, [], partial(_compare_modes, algorithm, power=1))
    return [*checks, record.planted(understated, "|λ| instead of λ²")]


def _is_symmetric(algorithm: Algorithm) -> bool:
    """Return whether W is symmetric and constant, and mixing comes after the update."""
    declared = mixed.known(algorithm)
    W = declared.mixing.constant_matrix
    return W is not None and not declared.combines_first and bool(np.allclose(W, W.T, atol=1e-12))


def _has_modes(algorithm: Algorithm) -> bool:
    return runs.has_mixing(algorithm) and not runs.is_average(algorithm) and _is_symmetric(algorithm)


def _judge(name: str, algorithm: Algorithm) -> list[Judgement]:
    """Compare both sides of all forms, in units of α² σ²."""
    H = mixed.known(algorithm).period
    n = algorithm.num_workers
    case = noise.alone(f"{name}, noise alone", algorithm, step_size=cases.STEP_SIZE, num_steps=NUM_STEPS)
    spread = noise.spread(case)
    covariances = noise.covariances(mixed.matrices(case), mixed.of_updates(case), num_workers=n)
    period_means = spread[: NUM_STEPS // H * H].reshape(-1, H).mean(axis=1)
    is_average = Hypothesis("W = J, v = 0", runs.is_average(algorithm), "matrices of the arguments")
    has_modes = Hypothesis("W symmetric, the same each time, updates mixed at once", _is_symmetric(algorithm))

    def judge(form: str, assumed: list[Hypothesis], compare: Callable[[], Comparison]) -> Judgement:
        return case.judge(ID, form, "equality", assumed, lambda _: compare())

    equal = partial(statistics.equal, scale=1.0, axes=("t",))
    checks = [
        judge("covariance", [], partial(equal, spread, covariances)),
        judge("since the average", [is_average], partial(equal, spread, np.arange(NUM_STEPS) % H * (n - 1.0))),
        judge(
            "mean over a period",
            [is_average],
            partial(equal, period_means, np.full_like(period_means, (H - 1) / 2 * (n - 1))),
        ),
        judge("modes", [has_modes], partial(_compare_modes, algorithm)),
    ]
    if not has_modes.holds:
        return checks

    setting = f"{name}, normal noise"
    steps = 2 * NUM_PERIODS * H
    compare = partial(_compare_sampled_spread, algorithm, num_steps=steps)
    measured = record.judge(ID, "measured", "upper", setting, [], compare, seeds=DIM, is_exact=False, steps=steps)
    return [*checks, measured]


def _compare_modes(algorithm: Algorithm, *, power: int = 2) -> Comparison:
    """Compare the closed form with the covariance recursion, run until it is periodic."""
    W = noise.constant_matrix(algorithm)
    H = mixed.known(algorithm).period
    is_due = (np.arange(80 * H) + 1) % H == 0
    mixings = np.where(is_due[:, None, None], W, np.eye(len(W)))
    covariances = noise.covariances(mixings, mixings, num_workers=algorithm.num_workers)
    return statistics.equal(covariances[-H:].mean(), _stationary_spread(algorithm, power=power), scale=1.0)


def _compare_sampled_spread(algorithm: Algorithm, *, num_steps: int) -> Comparison:
    """Compare the mean spread over the second half of a run on Gaussian noise with the closed form."""
    case = noise.normal(algorithm, step_size=cases.STEP_SIZE, num_steps=num_steps, dim=DIM)
    measured = noise.spread(case)[num_steps // 2 :].mean() / DIM
    claimed = _stationary_spread(algorithm)
    if claimed <= statistics.ROUNDING:
        return statistics.equal([measured], [claimed], scale=1.0)
    return statistics.at_most([[abs(measured / claimed - 1)]], LARGEST_ERROR, is_exact=True, axes=("mean",))


def _stationary_spread(algorithm: Algorithm, *, power: int = 2) -> float:
    """Return Σ_m s_m² [(H/2)(1 + λ_m²)/(1 - λ_m²) - 1/2]; any `power` of |λ_m| other than 2 is a bug."""
    H = mixed.known(algorithm).period
    eigenvalues, noises = noise.modes(algorithm)
    squares = np.abs(eigenvalues) ** power
    return float(np.sum(noises * (H / 2 * (1 + squares) / (1 - squares) - 1 / 2)))
