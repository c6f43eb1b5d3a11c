"""CO:T3. On non-IID data, mixing every H steps adds O(α² L² H (σ² + H κ²)) to the error of synchronous SGD.

Setting
    As in CO:T2, with a constant or a random W, but each worker has its own f_i with L-Lipschitz gradients. The
    objective is f = (1/n) Σ_i f_i, and (1/n) Σ_i ‖∇f_i(x) - ∇f(x)‖² <= κ² for all x. The measured spread is
    d_t² = (1/n) Σ_{i<=n} ‖x_t - x_t^i‖² over the workers, and C_t = (1/n) ‖(I - J) X_t‖² over all rows. Let
    S = 2 (f(x_0) - E f(x_T))/(η T) + η L σ²/n.

Statement (CO:T3, upper)
    measured, η L <= 1:
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= S + L² (1/T) Σ_t E d_t²,
    spread, D = 6 (α L k)² < 1:
        (1 - D) L² (1/T) Σ_t E C_t <= α² L² σ² (1 - 1/r) N + D κ² + D (1/T) Σ_t E‖∇f(x_t)‖²,
    theorem, proved, D <= 1/4 and η L <= 1:
        (1/T) Σ_t E‖∇f(x_t)‖² <= [(1 - D) S + α² L² σ² (1 - 1/r) N + D κ²]/(1 - 2 D),
    theorem, simpler, one W: the same with D = 6 (α L H/(1 - ζ))² <= 1/4, N for (1 - 1/r) N, and f* for f(x_T).

Why
    Measured. Let h = (1/n) Σ_i ∇f_i(x^i). In expectation, one step changes f by at most
    -η ⟨∇f(x), h⟩ + (η² L/2) (‖h‖² + σ²/n). Use -2 ⟨∇f(x), h⟩ = ‖∇f(x) - h‖² - ‖∇f(x)‖² - ‖h‖² and
    ‖∇f(x) - h‖² <= L² d². Since η L <= 1, the terms in ‖h‖² can be dropped.

    Spread. In the form "spread" of CO:T2, bound P by (1/n) Σ_i ‖∇f_i(x^i)‖² <= 3 L² d² + 3 κ² + 3 ‖∇f(x)‖². The
    resulting coefficient is 3 · 2 α² k² L² = D. Combining the two forms gives the theorem.

Source
    All forms and their constants are proved above. Their shape is that of equation 181 in Wang, Joshi, Cooperative SGD,
    JMLR 2021, arXiv 1808.07576 (read). Its Theorem 2 has another D, and is CO:T7.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

from elastic_jax.base import Algorithm
from proofs_check import claims
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, Side, above_cap, below
from proofs_check.theory.cooperative import runs
from proofs_check.theory.cooperative_rates import instances, mixed_runs, network
from proofs_check.theory.cooperative_rates.network_error import noise_sharp
from proofs_check.theory.rates.nonconvex import mean_slope_sq

ID = "CO:T3"
NAME = "network error on different data"


def _applies_to(algorithm: Algorithm) -> bool:
    """Return whether a constant W mixes after the update, and the workers' parameters differ after some steps."""
    return network.has_one_matrix(algorithm) and (runs.waits(algorithm) or not runs.is_average(algorithm))


_exact_cases = partial(mixed_runs.exact, applies_to=_applies_to, is_tilted=True)


def tried() -> Iterator[Case]:
    """Yield cases of periodic averaging, elastic averaging and gossip, with several periods."""
    yield from _exact_cases("quadratic", "rational")
    yield from mixed_runs.sampled("different nonconvex_logistic")
    yield from mixed_runs.sampled("different nonconvex_logistic", instances.drawn(), has_own_schedules=True)
    for case in _exact_cases("noise_alone"):  # f is constant, so the other forms compare with zero
        yield case._replace(claims=("spread",))


def divergence(run: Run, length: Any) -> Any:
    """Return D = 6 (α L k)² for k = `length`."""
    return 6 * (run.step_size * run.L * length) ** 2


def spread_bound(run: Run) -> Array:
    """Return α² L² σ² (1 - 1/r) N + D κ² + D (1/T) Σ_t ‖∇f(x_t)‖²."""
    D = divergence(run, network.length(run))
    return run.L**2 * noise_sharp(run) + D * run.heterogeneity + D * mean_slope_sq(run)


def proved(run: Run) -> Array:
    """Return [(1 - D) S + α² L² σ² (1 - 1/r) N + D κ²]/(1 - 2 D)."""
    D = divergence(run, network.length(run))
    synchronous = network.synchronous(run, run.values[-1])
    return ((1 - D) * synchronous + run.L**2 * noise_sharp(run) + D * run.heterogeneity) / (1 - 2 * D)


def combined(run: Run, D: Any) -> Array:  # the symbol of the statement
    """Return the bound of `proved` for a given D, with N instead of (1 - 1/r) N and f* instead of f(x_T)."""
    synchronous = network.synchronous(run, run.lowest)
    return ((1 - D) * synchronous + run.L**2 * network.noise(run) + D * run.heterogeneity) / (1 - 2 * D)


def _cap(formula: str, root: float, length: Side = network.length) -> claims.Assumption:
    """Return the assumption √D <= `root`, expressed as an upper limit on α."""
    return below(f"the root of {formula}", lambda run: root / (6**0.5 * run.L * length(run)))


_ASSUMED = (*network.MODEL, network.comes_together, network.is_whole)
_effective_step_cap = below("the root of η L <= 1", lambda run: run.num_rows / (run.num_workers * run.L))
CLAIMS = (
    Claim(
        "measured",
        "upper",
        mean_slope_sq,
        lambda run: network.synchronous(run, run.values[-1]) + run.L**2 * network.distances_sq(run).mean(),
        (*_ASSUMED, _effective_step_cap),
    ),
    Claim(
        "spread",
        "upper",
        lambda run: (1 - divergence(run, network.length(run))) * run.L**2 * network.consensus(run).mean(),
        spread_bound,
        (*_ASSUMED, _cap("6 (α L k)² < 1", 1 - 1e-9)),
    ),
    Claim(
        "theorem, proved",
        "upper",
        mean_slope_sq,
        proved,
        (*_ASSUMED, _effective_step_cap, _cap("6 (α L k)² <= 1/4", 0.5)),
    ),
    Claim(
        "theorem, simpler",
        "upper",
        mean_slope_sq,
        lambda run: combined(run, divergence(run, network.length(run) + 1)),
        (*_ASSUMED, _effective_step_cap, _cap("6 (α L H/(1 - ζ))² <= 1/4", 0.5, lambda run: network.length(run) + 1)),
        applies_to=network.has_one_matrix,
    ),
)


def bugs() -> Bugs:
    """Plant bounds without κ, σ or the initial gap, mixings that move the mean, and a step size above every limit."""
    measured, spread, *theorems = CLAIMS
    pure_noise, case = (
        next(_exact_cases(name, applies_to=runs.is_late_average)) for name in ("noise_alone", "rational")
    )
    yield Bug("κ left out", pure_noise.believing(heterogeneity=0.0), [spread])
    yield Bug("κ and σ left out", pure_noise.believing(heterogeneity=0.0, grad_variance=0.0), [spread])
    yield Bug("the starting point left out", case, [measured, *theorems]).leaving_out("values", "lowest")
    yield above_cap("α above every cap", case, 1.01)
    yield from mixed_runs.with_moved_mean("rational", is_tilted=True)
