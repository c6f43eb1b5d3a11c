"""CO:E1. If workers average a random part p of their entries in each step, views stay within about 2/p updates of x.

Setting
    Each of n workers runs plain SGD on its own parameters. After each step, a random fraction p of the entries is
    replaced by its mean over the workers. The entries are drawn independently, and all workers use the same draw. Let
    q² = 1 - p, and assume ‖G_t^i‖ <= M.

Statement (CO:E1)
    steady gradients (equality):  E‖x_t - v_t^i‖² = α² ‖ḡ - g^i‖² Σ_{s=1..t} (2 s - 1) q^(2 s)      for constant g^i,
    any gradients (upper):        E‖x_t - v_t^i‖² <= (2 (1 - 1/n) α M q/(1 - q))²,
    of which steady, opposite gradients of two workers reach (2 - p) (1 - q)²/p², half of it for small p.

Why
    An entry that was last averaged s steps ago differs from the mean by s updates, and
    P(it was not drawn for s steps) = q^(2 s). For the bound, see `sparta_sgd`: the L² norm of an update shrinks by the
    factor q^s in s steps.

Source
    The code of SPARTA by EXO Labs, github.com/exo-explore/gym (read), for the method; proved above.
"""

from collections.abc import Iterator
from functools import partial

import jax.numpy as jnp
import numpy as np

from elastic_jax import oracles
from proofs_check import cases, settings, watched
from proofs_check.claims import Bugs, Claim, Plant, Recording
from proofs_check.planted import with_arguments
from proofs_check.trajectory import sum_of_squares
from proofs_check.watched import Watched

ID = "CO:E1"
NAME = "bound for sparse averaging"

NUM_RUNS = 4096
NUM_STEPS = 12
FRACTION = 0.5
GRADS = np.array([[0.5, -0.5, 0.5, 0.5], [-0.5, 0.5, -0.5, -0.5]])
"""[n, d]. Constant, opposite gradients of two workers, with norm M = 1."""


def tried(*, plant: Plant = watched.unchanged) -> Iterator[Recording]:
    """Yield runs with constant gradients, for every variant that averages a fraction of the entries."""
    keys = watched.keys(num_runs=NUM_RUNS, num_steps=NUM_STEPS)
    for name, build in settings.builds("fraction"):
        algorithm = build(
            oracles.from_loss(jnp.vdot), num_workers=len(GRADS), step_size=cases.STEP_SIZE, fraction=FRACTION
        )
        starts = np.zeros((NUM_RUNS, GRADS.shape[1]))
        yield watched.record(name, plant(algorithm), starts, keys, watched.repeated(GRADS, keys))


def distances_sq(run: Watched) -> np.ndarray:
    """Return ‖x_t - v_t^i‖², float64[S, T, n]."""
    return sum_of_squares(run.params[:, :-1, None] - run.views)


def steady(run: Watched) -> np.ndarray:
    """Return α² ‖ḡ - g^i‖² Σ_{s=1..t} (2 s - 1) (1 - p)^s, [T, n]."""
    ages = np.arange(1, run.views.shape[1])
    factors = np.cumsum([0.0, *(2 * ages - 1) * (1 - FRACTION) ** ages])
    return cases.STEP_SIZE**2 * factors[:, None] * sum_of_squares(GRADS - GRADS.mean(axis=0))


def bound(run: Watched) -> float:
    """Return (2 (1 - 1/n) α M q/(1 - q))²."""
    kept_apart = (1 - FRACTION) ** 0.5
    missing = 2 * (1 - 1 / run.num_workers) * kept_apart / (1 - kept_apart)
    return float((cases.STEP_SIZE * missing) ** 2)


CLAIMS = (
    Claim("steady gradients", "equality", distances_sq, steady, of_means=True),
    Claim("any gradients", "upper", distances_sq, bound),
)


def bugs() -> Bugs:
    """Plant a variant that averages half as many entries as it declares."""
    yield from watched.in_all(
        tried, {"{setting}: half as many entries are averaged": partial(with_arguments, fraction=FRACTION / 2)}
    )
