"""FS:E1. With gradients corrected by tables, a view that is s steps old is within 3 α s M of the global parameters.

Setting
    There are n machines with q functions each, so N = n q functions in all. The server runs plain SGD. The gradients
    are arbitrary, with a norm of at most M. The view is s steps old. The clock and the draws of functions are
    arbitrary.

Statement (FS:E1)
    any schedule (tight):           ‖x_t - v_t‖ <= α c(s) M                     for all t, in every run,
                                    c(s) = 3 s - s (s + 1)/N for s <= N, s + N - 1 beyond,
    mean over schedules (upper):    E c(s)² <= `consistency_bound`/(α² M²)      if all machines are equally likely next.

Why
    Number the s steps r = 1, ..., s. Then -(x_t - v_t)/α = Σ_r (g_r - a_r + ū_r). Write this as a weighted sum of
    gradients. Consider a table entry that is drawn first at r = ρ <= N and last at r = λ. Its initial gradient has the
    weight ρ/N - 1, its last gradient has the weight 1 + (s - λ)/N, and all others together have the weight (λ - ρ)/N.
    The absolute values add up to 2 + s/N - 2 ρ/N. An entry that is never drawn, or only after step N, contributes s/N.

    If D entries are of the first kind, then Σ ρ >= D (D + 1)/2. So the total is at most s + 2 D - D (D + 1)/N, which
    grows with D up to min(s, N). The bound is attained if all s functions are different, each already has a table
    entry, and all signs agree.

    The variant interpolates c so that c(√·)² is concave and the interpolation is not below c at any integer. Jensen's
    inequality then gives E c(s)² <= c(√(E s²))². If only E‖g‖² <= M² holds instead of ‖g‖ <= M, use Cauchy's
    inequality: (Σ c_k ‖g_k‖)² <= c(s) Σ c_k ‖g_k‖². The weights are independent of their gradients, because functions
    are drawn uniformly given any past.

Source
    Proved above. Glasgow, Wootters, AISTATS 2022, arXiv 2009.10717 (recalled), for the algorithm; Nadiradze et al.,
    AAAI 2021, arXiv 2001.05918 (recalled), for the bounded quantity.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

import jax.numpy as jnp
import numpy as np

from elastic_jax import clocks, oracles
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax.base import Algorithm, Constants, Shards
from proofs_check import cases, claims, watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.theory.finite_sums import planted, runs
from proofs_check.watched import Watched

ID = "FS:E1"
NAME = "bound for ADSAGA"
STEP_SIZE = 0.25
SIZES = ((3, 2), (4, 1), (2, 4))
NUM_STEPS = 40


def tried() -> Iterator[Recording]:
    """Yield runs with gradients whose signs move x as far as possible from the last view, and the declared bounds."""
    yield from worst()
    yield from bounds()


def worst(*, plant: Plant = watched.unchanged) -> Iterator[Recording]:
    """Run each setting twice: first to find the weight of each gradient in x_t - v_t, then with the worst signs."""
    sizes_and_clocks = [(size, label) for label in runs.CLOCKS for size in SIZES]
    for name, build in runs.variants():
        for (n, q), label in cases.subset(sizes_and_clocks, number=2):
            arguments: dict[str, Any] = {"num_workers": n, "num_functions": q, "step_size": STEP_SIZE}
            with float64_on_cpu():
                algorithm = build(_oracle(), clock=runs.CLOCKS[label], **arguments)
            unit_runs = _run("", algorithm, np.stack([np.eye(NUM_STEPS)] * runs.NUM_SEEDS)).runs
            signs = np.where(unit_runs.params[:, -2] > unit_runs.views[:, -1], -1.0, 1.0)
            setting = f"{name} ({n} machines, {q} functions each, {label})"
            yield _run(setting, plant(algorithm), signs[..., None]).claiming("any schedule")


def _oracle() -> Any:
    """Return an oracle whose gradient is given by the example and does not depend on the view."""
    return oracles.from_value_and_grad(lambda params, batch: (batch[1][0], batch[0][0] + 0 * params), batch_size=1)


def _run(setting: str, algorithm: Algorithm, grads: np.ndarray) -> Recording:
    """Run an algorithm on the prescribed gradients `grads` [S, T, d], regardless of which machine arrives."""
    *lead, d = grads.shape
    n = algorithm.num_workers
    q = cases.declared(algorithm)["num_functions"]
    examples = np.broadcast_to(grads[:, :, None, None], (*lead, n, q, d))
    numbers = np.broadcast_to(np.arange(q, dtype=float), (*lead, n, q))
    shards = Shards((examples, numbers), jnp.full((*lead, n), q, jnp.int32))
    keys = watched.keys(num_runs=len(grads), num_steps=NUM_STEPS)
    return runs.single(watched.record(setting, algorithm, np.zeros((len(grads), d)), keys, shards))


def most(staleness: np.ndarray, total: int) -> np.ndarray:
    """Return c(s) for integers s = `staleness` >= 0 and N = `total` functions."""
    s = staleness.astype(np.float64)
    return np.where(s <= total, 3 * s - s * (s + 1) / total, s + total - 1)


def distance(run: Watched) -> np.ndarray:
    """Return ‖x_t - v_t‖."""
    return np.abs(run.params[:, :-1, 0] - run.views[:, :, 0])


def largest_distance(run: Watched) -> np.ndarray:
    """Return α c(s)."""
    n, q = run.tables.shape[2:4]
    return STEP_SIZE * most(run.staleness, n * q)


def bounds() -> Iterator[Recording]:
    """Yield one case per variant, which compares E c(s)² with the declared bound for several n and q."""
    sizes = [(n, q) for n in (2, 3, 8, 40) for q in (1, 2, 10)]
    for name, build in runs.variants():
        declared = []
        needed = []
        for n, q in sizes:
            algorithm = build(
                _oracle(), num_workers=n, num_functions=q, step_size=STEP_SIZE, clock=clocks.exponential()
            )
            bound = algorithm.consistency_bound(Constants(grad_second_moment=1.0), jnp.zeros(1))
            declared.append((float("inf") if bound is None else bound) / STEP_SIZE**2)
            s = np.arange(100 * n)  # larger values have a probability of (1 - 1/n)^(100 n) < 1e-43
            needed.append(float(np.sum((1 - 1 / n) ** s / n * most(s, n * q) ** 2)))
        sides = np.array([needed]), np.array([declared])
        yield Recording(f"{name} (machines equally likely)", sides, is_exact=True, claims=["mean over schedules"])


CLAIMS = (
    Claim("any schedule", "tight", distance, largest_distance, in_every_run=True, axes=("t",)),
    Claim("mean over schedules", "upper", lambda sides: sides[0], lambda sides: sides[1], axes=("row",)),
)


def bugs() -> Bugs:
    """Plant a bound that is too small by a tenth where it is attained, half of the declared bound, and a wrong ū."""
    attained, of_means = CLAIMS
    yield Bug("c understated by a tenth", claims.closest(attained, worst()), [attained.times(0.9)])
    yield Bug("the mean grows by 2 h/(n q)", next(worst(plant=partial(planted.mean_grows_by, factor=2.0))))
    yield Bug("half of what is declared", next(bounds()), [of_means.times(0.5)])
