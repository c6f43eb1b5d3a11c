"""CO:T2. Mixing every H steps adds the network error α² L² σ² (H (1 + ζ²)/(1 - ζ²) - 1) to synchronous SGD's error.

Setting
    There are n workers and v auxiliary rows, so r = n + v rows in all. All rows start
    equal. After every H-th step the rows are mixed, X <- W X, by a fixed doubly
    stochastic matrix W with ζ = ‖W - J‖₂ < 1. The mean of all rows is x_t, which moves
    by η = α n/r times the mean gradient. T is a multiple of H.

    The workers are identical. Their gradients are unbiased and independent, with
    variance at most σ². The objective f has L-Lipschitz gradients and satisfies
    f >= f*. It need not be convex.

    The spread of all rows is C_t = (1/n) ‖(I - J) X_t‖², and the spread of the
    gradients is P_t = (1/n) ‖(I - J) [∇f(x_t^1), ..., ∇f(x_t^n); 0]‖². The constants
    are N = H (1 + ζ²)/(1 - ζ²) - 1 and k = H/(1 - ζ) - 1.

    Alternatively, the matrix W_m of the m-th mixing is drawn independently, with
    E‖(I - J) W_{m+b-1} ... W_m X‖² <= (1 - p) ‖(I - J) X‖² for all X and m.
    Expectations are then over the draws too, and the constants are
    N = H (2b/p - 1) - 1 and k = H b/(1 - √(1 - p)) - 1.

Statement (CO:T2)
    noise alone (tight):      (1/T) Σ_{t<T} E C_t <= α² σ² (1 - 1/r) N/2                          if all ∇f are 0,
    spread (upper), also for drawn W:
                              (1/T) Σ_{t<T} E C_t <= α² σ² (1 - 1/r) N + 2 α² k² (1/T) Σ_t E P_t,
    theorem, proved (upper), also for drawn W, η L + 2 (α L k)² <= 1:
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= 2 (f(x_0) - E f(x_T))/(η T) + η L σ²/n + α² L² σ² (1 - 1/r) N,
    theorem, published (upper), η L + 5 (α L H/(1 - ζ))² <= 1:
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= 2 (f(x_0) - f*)/(η T) + η L σ²/n + α² L² σ² N,
    theorem, W = J (upper), α L + α² L² H (H - 1) <= 1:
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= 2 (f(x_0) - f*)/(α T) + α L σ²/n + α² L² σ² (H - 1).
    With W = J noise alone is an equality.

Why
    Unroll the steps: (I - J) X_t = -α Σ_s (W^m - J) [G_s; 0], where m is the number of
    mixings since step s. Split each stochastic gradient into its noise and its mean.

    Noise alone. The noise terms are orthogonal, so their expected squares add up. For
    the projection P onto the n workers, ‖(W^m - J) P‖_F² <= ζ^{2m} n (1 - 1/r). In the
    j-th step of a period, j past steps have m = 0, and at most H past steps have each
    value m >= 1. Sum ζ^{2m} over the past steps and average over the period: the result
    is at most N/2.

    Spread. For the mean gradients, the norms are convolved with a kernel whose rows
    and columns sum to at most H - 1 + H (ζ + ζ² + ...) = k. So the sum of squares of
    this part is at most α² k² times the sum of squares of the gradients. Separating
    this part from the noise costs a factor of 2.

    Theorem. Use the summed form of CO:T1, and bound the workers' distances in it by
    C_t. Since P_t <= (1/n) Σ_i ‖∇f(x_t^i)‖², the negative term of CO:T1 absorbs the
    gradients at the workers if the step size meets its condition.

    The case W = J. In the j-th step of a period, the spread comes from a sum of j
    gradients, whose square is at most j times the sum of their squares. So
    Σ_{j<H} j = H (H - 1)/2 replaces k².

    Drawn W. Later mixings are independent of a gradient, so (1 - p)^⌊m/b⌋ replaces
    ζ^{2m} in expectation. Its square root replaces ζ^m in the norms, which are now root
    mean squares. In the sums over m >= 1, b/p - 1 replaces ζ²/(1 - ζ²), and
    b/(1 - √(1 - p)) - 1 replaces ζ/(1 - ζ). With b = 1 and p = 1 - ζ², the results for
    drawn and fixed W agree.

Source
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), Theorem 1 for
    "published" and Corollary 2 for W = J. "Proved" is proved above, with 2 for 5, k for
    H/(1 - ζ), and f(x_T) for f*. Wang, Joshi, Adaptive Communication Strategies, MLSys
    2019, arXiv 1810.08313 (recalled), also has W = J. Koloskova, Loizou, Boreiri,
    Jaggi, Stich, ICML 2020, arXiv 2003.10422 (recalled), for the assumption on drawn W.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from elastic_jax import mixings, topologies
from proofs_check import cases, mixed, watched
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Plant, Run, above_cap, below, norms_sq
from proofs_check.planted import with_arguments
from proofs_check.theory.cooperative import planted, runs
from proofs_check.theory.cooperative_rates import instances, mixed_runs, network
from proofs_check.theory.rates.nonconvex import mean_slope_sq

ID = "CO:T2"
NAME = "network error"

NUM_STEPS_OF_NOISE = 24


def tried() -> Iterator[Case]:
    """Yield cases of periodic averaging, elastic averaging and gossip with several periods, and pure-noise cases."""
    yield from noises()
    yield from mixed_runs.exact("quadratic", "rational", applies_to=network.has_one_matrix)
    yield from mixed_runs.exact("quadratic", "rational", parts=instances.ANCHORED, step_size=largest_step_size)
    yield from mixed_runs.sampled("quadratic")
    yield from mixed_runs.sampled("nonconvex_logistic")
    yield from mixed_runs.sampled("nonconvex_logistic", instances.drawn(), has_own_schedules=True)


def _pure_noise_case(
    label: str, arguments: Mapping[str, Any], num_workers: int = 8, plant: Plant = watched.unchanged
) -> Case:
    name = f"{label}, noise alone, n = {num_workers}"
    case = mixed_runs.on_noise(name, arguments, num_workers, NUM_STEPS_OF_NOISE, plant)
    return case._replace(claims=(NOISE_ALONE,))


def noises() -> Iterator[Case]:
    """Yield runs of eight workers whose gradients are pure noise."""
    ring = mixings.around_ring
    torus, star = (mixings.constant(topology) for topology in (topologies.torus(2, 4), topologies.star(8)))
    applicable: list[tuple[str, dict[str, Any]]] = [
        *((f"H = {period}, W = J", instances.local(period)) for period in (2, 3, 8)),
        *((f"H = {period}, a ring", instances.gossip(period, ring)) for period in (1, 3)),
        ("H = 2, a torus", instances.gossip(2, torus)),
        ("H = 1, a star", instances.gossip(1, star)),
        ("H = 2, springs of a = 0.2", {"period": 2, "elasticity": 0.2}),
    ]
    for label, arguments in cases.subset(applicable):
        yield _pure_noise_case(label, arguments)


def noise_sharp(run: Run) -> Array:
    """Return α² σ² (1 - 1/r) N."""
    return (1 - 1 / run.num_rows) * network.noise(run)


def spread_bound(run: Run) -> Array:
    """Return α² σ² (1 - 1/r) N + 2 α² k² (1/T) Σ_t P_t."""
    sums = run.view_slopes.sum(axis=1)
    squares = norms_sq(run.view_slopes).sum(axis=1)
    slope_spread = (squares - norms_sq(sums) / run.num_rows) / run.num_workers
    return noise_sharp(run) + 2 * run.step_size**2 * network.length(run) ** 2 * slope_spread.mean()


def _solve_for_step_size(run: Run, square: Any) -> Any:
    """Return the largest α with η L + square · (α L)² <= 1."""
    share = run.num_workers / run.num_rows
    return 2 / (run.L * (share + (share**2 + 4 * square) ** 0.5))


def largest_step_size(run: Run) -> Any:
    """Return the largest α with η L + 5 (α L H/(1 - ζ))² <= 1."""
    return _solve_for_step_size(run, 5 * (network.length(run) + 1) ** 2)


small = below("the root of η L + 5 (α L H/(1 - ζ))² <= 1", largest_step_size)
_proved_step_cap = below(
    "the root of η L + 2 (α L k)² <= 1", lambda run: _solve_for_step_size(run, 2 * network.length(run) ** 2)
)
_averaging_step_cap = below(
    "the root of α L + α² L² H (H - 1) <= 1", lambda run: _solve_for_step_size(run, run.period * (run.period - 1))
)
ASSUMED = (*network.MODEL, "identical", network.comes_together, network.is_whole)
_theorem = partial(Claim, kind="upper", left=mean_slope_sq)
NOISE_ALONE = Claim(
    "noise alone",
    "tight",
    lambda run: network.consensus(run).mean(),
    lambda run: noise_sharp(run) / 2,
    (network.is_whole,),
)
CLAIMS = (
    Claim("spread", "upper", lambda run: network.consensus(run).mean(), spread_bound, ASSUMED),
    _theorem(
        "theorem, proved",
        right=lambda run: network.synchronous(run, run.values[-1]) + run.L**2 * noise_sharp(run),
        assumes=(*ASSUMED, _proved_step_cap),
    ),
    _theorem(
        "theorem, published",
        right=network.error,
        assumes=(*ASSUMED, small),
        applies_to=network.has_one_matrix,
    ),
    _theorem(
        "theorem, W = J",
        right=network.error,
        assumes=(*ASSUMED, _averaging_step_cap),
        applies_to=runs.is_average,
    ),
)


def bugs() -> Bugs:
    """Plant late or missing mixing, mixings that move the mean, too small a ζ, σ or H, missing terms, and a large α."""
    averaging = instances.local(3)
    gossip = instances.gossip(1, instances.lazy)
    for bug, arguments, plant in (
        ("mixing one step late", averaging, planted.starting_late),
        ("no mixing", averaging, planted.never_mixing),
        (
            "mixing after every second step, where every step is declared",
            gossip,
            partial(with_arguments, period=2),
        ),
    ):
        yield Bug(bug, _pure_noise_case("", arguments, 4, plant))
    averaged, lazy = (_pure_noise_case("", arguments, 4) for arguments in (averaging, gossip))
    yield Bug("H understated by one", averaged, misread={"period": 2 / 3})
    # 1 - p = ζ² is 0.25, and 0.16 if ζ is a fifth smaller
    yield Bug("ζ understated by a fifth", lazy, misread={"contraction": 0.84 / 0.75})
    yield Bug("σ² understated by a twentieth", averaged, misread={"variance": 0.95})

    spread, *theorems = CLAIMS
    case = next(mixed_runs.exact("rational", applies_to=runs.is_late_average))
    late = next(mixed_runs.exact("rational", applies_to=mixed.where(lambda declared: declared.combines_first)))
    yield Bug("half of the bound on the spread", case, [spread.times(0.49)])
    yield Bug("the starting point left out", case, theorems).leaving_out("values", "lowest")
    yield above_cap("α above every cap", case, 1.01, theorems)
    yield Bug("combining before the step", late, [spread], "skipped")
    yield from mixed_runs.with_moved_mean("rational")
    shared = next(mixed_runs.sampled("nonconvex_logistic", instances.drawn()))
    yield Bug("W drawn once for all runs", shared, expected="skipped")
