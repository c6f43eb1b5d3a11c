"""EC:I16. Every variant reduces to synchronous SGD when nothing is late, lost, held back or skipped.

Setting
    Every registered variant, with the arguments (and the number n of workers) that it declares as its `SGD_LIMIT`. A
    variant without one is skipped. Gradients at x are g(x, ξ) = ∇f(x) + ξ b, with a constant vector b and a coin toss
    ξ = ±1. The check covers all sequences of coin tosses. The reference loop and its gradients are written in NumPy.

Statement (EC:I16, equality)
    the same coins:      x_t is that of  x_{t+1} = x_t - α (1/n) Σ_i g(x_t, ξ_t^i)  for all t, in every run,
    views:               v_t^i is the x_t of that loop                              for all t and i, in every run,
    recorded gradients:  x_t = x_0 - α Σ_{s<t} (1/n) Σ_i G_s^i                      for all t, in every run.

Why
    Without delays, faults or compression, with a barrier that waits for all workers and a period of 1, views are
    complete and each gradient is applied at once. The reference is a loop that is independent of `elastic_jax`,
    including its oracles and weights.

Source
    Robbins, Monro, A Stochastic Approximation Method, 1951 (recalled), for SGD. Nadiradze et al., Elastic Consistency,
    AAAI 2021, arXiv 2001.05918 (recalled), where B = 0 is the perfectly consistent system.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._methods import declarations
from proofs_check import cases, claims, record, settings, trajectory, two_samples
from proofs_check.cases import Case
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.record import Judgement
from proofs_check.theory.identities.missing_gradients import reads_are_stale
from proofs_check.trajectory import Trajectory
from proofs_check.two_samples import Coefficients

ID = "EC:I16"
NAME = "SGD limit"

OBJECTIVES = ("quadratic", "log_cosh", "rational")


class Both(NamedTuple):
    """The runs of a variant, and the runs of the NumPy reference loop with the same coin tosses."""

    run: Trajectory
    alone: np.ndarray
    """float64[S, T + 1, d]. x_t of the reference loop."""
    step_size: float


CLAIMS = (
    Claim("the same coins", "equality", lambda both: both.run.params, lambda both: both.alone, axes=("t",)),
    Claim("views", "equality", lambda both: both.run.views, lambda both: both.alone[:, :-1, None]),
    Claim(
        "recorded gradients",
        "equality",
        lambda both: both.run.params[:, 1:],
        lambda both: both.run.params[:, :1] - np.cumsum(both.step_size * both.run.grads.mean(axis=2), axis=1),
        axes=("t",),
    ),
)


def check() -> list[Judgement]:
    """Test every registered variant, with linear and non-linear gradients."""
    limits = {name: declarations.read(module).sgd_limit for name, module in settings.variants().items()}
    names = cases.subset([name for name, limit in limits.items() if limit is not None], number=4)
    checks = [
        result for name in names for case in _run_at_sgd_limit(name) for result in claims.judged(ID, CLAIMS, case)
    ]
    return checks + [
        record.skip(ID, str(claim.name), "equality", name, "SGD_LIMIT is None")._replace(is_exact=True)
        for name, limit in limits.items()
        if limit is None
        for claim in CLAIMS
    ]


def bugs() -> Bugs:
    """Plant late views, half of the gradients lost in every other step, and another step size."""
    late = cases.first("rational", reads_are_stale)
    lossy = next(cases.dropping(("rational",)))
    yield Bug("views that are late", _pair_with_reference(late, "rational"), CLAIMS[:2])
    yield Bug("half of the gradients lost", _pair_with_reference(lossy, "rational"))
    yield Bug("α halved", _pair_with_reference(lossy._replace(step_size=lossy.step_size / 2), "rational"))


def _run_at_sgd_limit(name: str) -> Iterator[Recording]:
    """Run a variant with its `SGD_LIMIT` on each of `OBJECTIVES`."""
    module = settings.variants()[name]
    limit = declarations.read(module).sgd_limit or {}
    arguments = {"num_workers": cases.NUM_WORKERS_EXACT, "step_size": cases.STEP_SIZE, **limit}
    with float64_on_cpu():
        algorithm = module.build(two_samples.oracle, **arguments)
    objectives = {objective: two_samples.objectives()[objective] for objective in OBJECTIVES}
    runs = trajectory.every_path(algorithm, objectives, max_tosses=8)
    return map(
        _pair_with_reference, cases.of_runs(f"{name} at its limit", algorithm, runs, cases.STEP_SIZE), OBJECTIVES
    )


def _pair_with_reference(case: Case, objective: str) -> Recording:
    """Pair a case with the reference loop, run on an objective of `two_samples` with the same coin tosses."""
    run = case.trajectory
    problem = two_samples.objectives()[objective]
    coins = np.asarray(trajectory.all_coins(run.num_steps, run.num_active, run.num_active))
    reference_params = synchronous(problem.start, problem.coefficients, coins, case.step_size)
    return claims.at_once(case)._replace(runs=Both(run, reference_params, case.step_size))


def synchronous(start: np.ndarray, coefficients: Coefficients, coins: np.ndarray, step_size: float) -> np.ndarray:
    """Run synchronous SGD on an objective of `two_samples` in NumPy and return x_t.

    Args:
        start: float[d]. x_0.
        coefficients: the coefficients of the objective.
        coins: float[S, T, n] in {-1, +1}. ξ_t^i.
        step_size: α.

    Returns:
        float64[S, T + 1, d].
    """
    params = [np.broadcast_to(start, (len(coins), len(start)))]
    for coin in coins.mean(axis=2).T:
        params.append(params[-1] - step_size * mean_grad(params[-1], coefficients, coin[:, None]))
    return np.stack(params, axis=1)


def mean_grad(params: np.ndarray, coefficients: Coefficients, coin: np.ndarray | float) -> np.ndarray:
    """Return ∇f(x) + ξ b, with ξ the mean of the workers' coins."""
    curvature, log_cosh, rational, slope, offset = coefficients
    smooth = curvature * params + log_cosh * np.tanh(params) + 2 * rational * params / (1 + params**2) ** 2
    return smooth + slope + coin * offset
