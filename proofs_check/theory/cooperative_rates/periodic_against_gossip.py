"""CO:T4. Averaging every H steps has a smaller network error than gossip after each step if ζ² > (H - 1)/(H + 1).

Setting
    Two methods run on n workers with identical data. One is local SGD with period H. The other gossips after every step
    with a constant symmetric W, where ζ = ‖W - J‖₂. CO:T2 defines N(H, ζ) = H (1 + ζ²)/(1 - ζ²) - 1. The network errors
    of the two methods are α² L² σ² times N(H, 0) = H - 1 and N(1, ζ) = 2 ζ²/(1 - ζ²), respectively.

    For the floors, f is constant, so gradients are pure noise, and α = σ = 1. The floor is C = (1/n) E‖(I - J) X‖²,
    averaged over a period. The eigenvalues of W are λ_2, ..., λ_n and the eigenvalue 1 that belongs to the mean.

Statement (CO:T4)
    crossing (equality):      N(H, 0) = N(1, ζ) at ζ² = (H - 1)/(H + 1),
    criterion (upper):        N(H, 0) <= N(1, ζ) for larger ζ², and N(1, ζ) <= N(H, 0) for smaller ones,
    floors (equality):        C = (1 - 1/n) (H - 1)/2 of local SGD, and C = (1/n) Σ_k λ_k²/(1 - λ_k²) of gossip
                              in the long run,
    floors, all modes alike (upper):  with all |λ_k| = ζ the floors are ordered as in the criterion,
    floors, below (upper):    with any W, gossip has the lower floor if ζ² <= (H - 1)/(H + 1),
    floors, above (upper):    with ζ² > (H - 1)/(H + 1) gossip still has the lower floor if the mean of the
                              λ_k²/(1 - λ_k²) over k >= 2 is below (H - 1)/2: a ring of 8 for H = 3,
    mean on quadratics (equality):  x_t is the same in both, in every run, and so are E‖∇f(x_t)‖² and E f(x_t).
    So the criterion compares bounds. For the spread on noise it is exact if all modes are equal. Otherwise only one
    direction holds, since ζ is the slowest mode and the floor is a mean over all. For x_t on identical quadratics it
    is meaningless.

Why
    Solving H - 1 = 2 ζ²/(1 - ζ²) for ζ² gives the crossing, and the right side increases with ζ². For the floors, local
    SGD has accumulated j noise terms after j steps of a period, and gossip accumulates λ² + λ⁴ + ... in each mode. The
    mean of λ²/(1 - λ²) over modes is at most ζ²/(1 - ζ²), with equality if all modes are equal. On a quadratic the mean
    gradient of the workers is the gradient at their mean.

Source
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), equation 30, for the crossing. It compares two
    upper bounds, and concludes only that gossip is ahead in the worst case if ζ² <= (H - 1)/(H + 1). What holds for the
    floors is derived above.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np

from elastic_jax import mixings, topologies
from proofs_check import cases, mixed, record, statistics, watched
from proofs_check.cases import Case
from proofs_check.claims import Plant
from proofs_check.planted import with_arguments
from proofs_check.record import Hypothesis, Judgement
from proofs_check.theory.cooperative import noise, planted, runs
from proofs_check.theory.cooperative_rates import instances, mixed_runs
from proofs_check.theory.cooperative_rates.network import noise_of

ID = "CO:T4"
NAME = "periodic averaging against gossip"

NUM_WORKERS = 8
NUM_STEPS = 60
"""Steps per run: a multiple of all periods, and enough for every mode below 0.82 to converge up to rounding."""

PERIODS = (2, 3, 5)
SHARES = (0.4, 0.6, 0.75)
"""Values of ζ for `instances.lazy`, on both sides of the crossings √((H - 1)/(H + 1)) = 0.58, 0.71, 0.82."""

_judge = partial(record.judge, ID, steps=NUM_STEPS)


def check() -> list[Judgement]:
    """Test the formulas, the floors of lazy, ring and torus gossip against three periods, and x_t on quadratics."""
    local = [_local_sgd_case(period) for period in cases.subset(PERIODS)]
    lazy = [_lazy_gossip_case(share) for share in cases.subset(SHARES, number=2)]
    graphs = [
        _gossip_case("a ring", mixings.around_ring),
        _gossip_case("a torus", mixings.constant(topologies.torus(2, 4))),
    ]
    return [
        *_check_formulas(),
        *(_check_floor(case) for case in (*local, *lazy, *graphs)),
        *(_check_floor_order("all modes alike", case, other) for case in lazy for other in local),
        *(_check_floor_order("below", case, other) for case in (*lazy, *graphs) for other in local),
        *(_check_floor_order("above", case, other) for case in graphs for other in local),
        *_check_means("quadratic", "isotropic"),
    ]


def control() -> list[Judgement]:
    """Plant H instead of H - 1, frequent, rare or late mixing, ζ used for every mode, and a non-quadratic objective."""
    ring = _gossip_case("", mixings.around_ring)
    quick = _lazy_gossip_case(0.4)
    slow = _lazy_gossip_case(0.75)
    bugs = {
        "averaging after every step, where a period is declared": _local_sgd_case(3, planted.mixing_every_step),
        "averaging one step late": _local_sgd_case(3, planted.starting_late),
        "no averaging": _local_sgd_case(3, planted.never_mixing),
        "gossip in every second step, where every step is declared": _lazy_gossip_case(
            0.6, partial(with_arguments, period=2)
        ),
    }
    return [
        *(record.planted(result, "H for H - 1") for result in _check_formulas(extra=1)),
        *(record.planted(_check_floor(case), bug) for bug, case in bugs.items()),
        record.planted(_check_floor(ring, is_slowest=True), "ζ for every mode of a ring"),
        record.planted(
            _check_floor_order("all modes alike", quick._replace(algorithm=slow.algorithm), _local_sgd_case(3)),
            "ζ overstated",
        ),
        record.planted(
            _check_floor_order("below", slow._replace(algorithm=quick.algorithm), _local_sgd_case(3)), "ζ understated"
        ),
        record.planted(
            _check_floor_order("above", slow, _local_sgd_case(2)), "modes that are all alike", expected="skipped"
        ),
        record.planted(
            _check_floor_order("below", ring, _local_sgd_case(3)), "a ring that mixes too slowly", expected="skipped"
        ),
        *(record.planted(result, "no quadratic") for result in _check_means("log_cosh")),
    ]


def _local_sgd_case(period: int, plant: Plant = watched.unchanged) -> Case:
    arguments = instances.local(period)
    return mixed_runs.on_noise(f"averaging, H = {period}", arguments, NUM_WORKERS, NUM_STEPS, plant)


def _gossip_case(label: str, mixing: Any, plant: Plant = watched.unchanged) -> Case:
    arguments = instances.gossip(1, mixing)
    return mixed_runs.on_noise(label, arguments, NUM_WORKERS, NUM_STEPS, plant)


def _lazy_gossip_case(share: float, plant: Plant = watched.unchanged) -> Case:
    return _gossip_case(f"lazy, ζ = {share}", partial(instances.lazy, share=share), plant)


def _check_formulas(*, extra: int = 0) -> list[Judgement]:
    """Test the criterion on the formulas of CO:T2, for H up to 50."""
    H = np.arange(2, 51)[:, None]
    crossing = (H - 1) / (H + 1)
    zeta_sq = np.linspace(0.0, 0.99, 100)[None]
    averaged, gossiped = np.broadcast_arrays(noise_of(H + extra, 1.0), noise_of(1, 1 - zeta_sq))
    is_above = zeta_sq > crossing
    smaller = np.where(is_above, averaged, gossiped)
    larger = np.where(is_above, gossiped, averaged)
    same = partial(statistics.equal, noise_of(H + extra, 1.0), noise_of(1, 1 - crossing), axes=("H - 2",))
    ordered = partial(statistics.at_most, smaller[None], larger[None], is_exact=True, axes=("H - 2", "100 ζ²"))
    return [
        _judge("crossing", "equality", "the formulas, H = 2 to 50", [], same),
        _judge("criterion", "upper", "the formulas, H = 2 to 50", [], ordered),
    ]


def _modes_sq(case: Case) -> np.ndarray:
    """Return λ_k² for k >= 2."""
    return noise.modes(case.algorithm)[0] ** 2


def _last_period_spread(case: Case) -> float:
    """Return the mean of C over the last period."""
    return float(noise.spread(case)[-mixed.known(case.algorithm).period :].mean()) / NUM_WORKERS


def _check_floor(case: Case, *, is_slowest: bool = False) -> Judgement:
    """Compare the measured C with its formula. Local SGD uses the mean over all periods, and gossip its last step."""
    declared = mixed.known(case.algorithm)
    modes_sq = _modes_sq(case)
    if declared.is_average:
        measured = noise.spread(case).mean() / NUM_WORKERS
        claimed = (1 - 1 / NUM_WORKERS) * (declared.period - 1) / 2
    else:
        if is_slowest:
            modes_sq = np.full(len(modes_sq), modes_sq.max())
        measured = _last_period_spread(case)
        claimed = (modes_sq / (1 - modes_sq)).sum() / NUM_WORKERS
    return _judge("floors", "equality", case.setting, [], partial(statistics.equal, [measured], [claimed]))


def _check_floor_order(form: str, gossip: Case, averaging: Case) -> Judgement:
    """Compare the floor of gossip with that of averaging, in the order that the form claims."""
    modes_sq = _modes_sq(gossip)
    period = mixed.known(averaging.algorithm).period
    crossing = (period - 1) / (period + 1)
    mean = float((modes_sq / (1 - modes_sq)).mean())
    is_below = bool(modes_sq.max() <= crossing)
    detail = f"λ² from {modes_sq.min():.3g} to {modes_sq.max():.3g}"
    assumed = {
        "all modes alike": [Hypothesis("all modes alike", bool(np.ptp(modes_sq) < 1e-9), detail)],
        "below": [Hypothesis("ζ² <= (H - 1)/(H + 1)", is_below, detail)],
        "above": [
            Hypothesis("ζ² > (H - 1)/(H + 1)", not is_below, detail),
            Hypothesis("the mean of λ²/(1 - λ²) is below (H - 1)/2", mean < (period - 1) / 2, f"it is {mean:.3g}"),
        ],
    }[form]
    smaller, larger = (averaging, gossip) if form == "all modes alike" and not is_below else (gossip, averaging)
    compare = partial(statistics.at_most, [_last_period_spread(smaller)], _last_period_spread(larger), is_exact=True)
    return _judge(f"floors, {form}", "upper", f"{gossip.setting}, H = {period}, noise alone", assumed, compare)


def _check_means(*names: str) -> Iterator[Judgement]:
    """Compare the mean iterates x_t of gossip and of periodic averaging, on the same samples."""
    for name in names:
        averaging, gossip = (
            next(mixed_runs.exact(name, applies_to=applies_to)).trajectory.params
            for applies_to in (runs.is_late_average, runs.is_gossip)
        )
        same = partial(statistics.equal, gossip, averaging, axes=("s", "t", "d"))
        yield _judge("mean on quadratics", "equality", f"two workers on {name}, all paths", [], same)
