"""FS:E1. With gradients corrected by tables, a view that is s steps old is within 3 α s M of the global parameters.

Setting
    n machines with q functions each, N = n q, plain SGD at the server; arbitrary gradients of norm at most M; a view
    that is s steps old; any clock and any draws of functions.

Statement (FS:E1)
    any schedule (tight):           ‖x_t - v_t‖ <= α c(s) M                     for all t, in every run,
                                    c(s) = 3 s - s (s + 1)/N for s <= N, s + N - 1 beyond,
    mean over schedules (upper):    E c(s)² <= `consistency_bound`/(α² M²)      if all machines are equally likely next.

Why
    -(x_t - v_t)/α = Σ_r (g_r - a_r + ū_r) over the s steps, r = 1, ..., s. Write this as a sum of gradients. For an
    entry that is drawn first at r = ρ <= N and last at r = λ, the initial gradient has the weight ρ/N - 1, the last one
    1 + (s - λ)/N, and all others together (λ - ρ)/N: in absolute values 2 + s/N - 2 ρ/N. An entry that is never drawn,
    or only after N, has s/N. With D entries of the first kind Σ ρ >= D (D + 1)/2, and the sum is at most
    s + 2 D - D (D + 1)/N, which grows with D up to min(s, N). Attained if all s functions are different, each has an
    entry, and all signs agree. The variant interpolates c such that c(√·)² is concave and not below c at all integers,
    so E c(s)² <= c(√(E s²))² (Jensen). For E‖g‖² <= M² instead of ‖g‖ <= M: (Σ c_k ‖g_k‖)² <= c(s) Σ c_k ‖g_k‖² by
    Cauchy's inequality, and weights are independent of their gradients, as functions are drawn uniformly given any
    past.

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
    """Run with the gradients `grads` [S, T, d], whichever machine arrives."""
    *lead, d = grads.shape
    n = algorithm.num_workers
    q = cases.declared(algorithm)["num_functions"]
    examples = np.broadcast_to(grads[:, :, None, None], (*lead, n, q, d))
    numbers = np.broadcast_to(np.arange(q, dtype=float), (*lead, n, q))
    shards = Shards((examples, numbers), jnp.full((*lead, n), q, jnp.int32))
    keys = watched.keys(num_runs=len(grads), num_steps=NUM_STEPS)
    return runs.single(watched.record(setting, algorithm, np.zeros((len(grads), d)), keys, shards))


def most(staleness: np.ndarray, total: int) -> np.ndarray:
    """Return c(s) for integers s >= 0 and N functions."""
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
    """Yield E c(s)² and the declared bound of each variant, with several sizes as places."""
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
    """Plant a bound that is too small by a tenth where it is attained, half of it in the mean, and a wrong ū."""
    attained, of_means = CLAIMS
    yield Bug("c understated by a tenth", claims.closest(attained, worst()), [attained.times(0.9)])
    yield Bug("the mean grows by 2 h/(n q)", next(worst(plant=partial(planted.mean_grows_by, factor=2.0))))
    yield Bug("half of what is declared", next(bounds()), [of_means.times(0.5)])
