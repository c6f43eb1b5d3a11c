"""Test settings for the rates of cooperative SGD: arguments of variants, objectives and problems.

Each setting is tested with every variant whose `build` takes all of its arguments.
"""

import functools
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax.numpy as jnp
import numpy as np

from elastic_jax import mixings, problems, topologies
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax.base import Problem
from proofs_check import cases, two_samples
from proofs_check.settings import Parts
from proofs_check.theory.cooperative import anchored_gossip, runs

NUM_WORKERS = 8
"""Number of workers in runs over seeds. Exact runs over all sample paths have two workers."""


def lazy(num_workers: int, share: float = 0.5) -> mixings.Mixing:
    """Return W = share I + (1 - share) J, which has the eigenvalue `share` for all modes except the mean."""
    return mixings.cycle([share * np.eye(num_workers) + (1 - share) / num_workers])


def local(period: int) -> dict[str, Any]:
    """Return arguments that select local SGD among the variants."""
    return {"period": period, "opt_states_at_averaging": "kept"}


def gossip(period: int, mixing: Any) -> dict[str, Any]:
    """Return arguments that select gossip among the variants."""
    return {"period": period, "mixing": mixing, "combine_first": False}


EXACT: Parts = {
    "H = 1": local(1),
    "H = 2": local(2),
    "H = 3": local(3),
    "H = 2, a = 0.5": {"period": 2, "elasticity": 0.5},
    "H = 1, lazy": gossip(1, lazy),
    "H = 2, lazy": gossip(2, lazy),
    "H = 2, lazy, combined first": {"period": 2, "mixing": lazy, "combine_first": True},
    "H = 3, an auxiliary row": {"period": 3, "mixing": runs.with_anchor, "num_auxiliary": 1},
}
"""{label: arguments} for two workers over all paths; "lazy" is W = (I + J)/2."""

ANCHORED: Parts = {
    "H = 3, lazy and an anchor": {
        "period": 3,
        "mixing": partial(anchored_gossip.with_anchor, gossip=lazy),
        "num_auxiliary": 1,
    }
}
"""{label: arguments} for the matrix of CO:S3 with its best elasticity; ζ = 2/7 for two workers."""


@functools.cache
def sampled() -> Parts:
    """Return {label: arguments} for eight workers over seeds, with a constant W."""
    return {
        "H = 4": local(4),
        "H = 2, a = 0.2": {"period": 2, "elasticity": 0.2},
        "ring, H = 3": gossip(3, mixings.around_ring),
        "torus, H = 2": gossip(2, mixings.constant(topologies.torus(2, 4))),
        "star, H = 1": gossip(1, mixings.constant(topologies.star(NUM_WORKERS))),
    }


@functools.cache
def drawn() -> Parts:
    """Return {label: arguments} for eight workers over seeds, with a W that changes."""
    matcha = mixings.matcha(topologies.ring(NUM_WORKERS), 0.5, optimal=False)  # solves for its probabilities
    return {
        "3 of 8, H = 2": {**local(2), "num_sampled": 3},
        "one peer, H = 2": gossip(2, mixings.one_peer_exponential),
        "matchings, H = 2": gossip(2, mixings.matchings(topologies.complete(NUM_WORKERS))),
        "matcha, H = 1": gossip(1, matcha),
    }


AVERAGING: Parts = {f"H = {period}": local(period) for period in (1, 4)}
"""{label: arguments} for W = J."""


TILT = (0.6, -0.4, 0.2, 0.5)
"""The vector a in f_i(x) = f(x) ± ⟨a, x⟩. The sign is + for even i, so an even number of f_i average to f."""


def tilts(workers: Any) -> Any:
    """Return ∇f_i - ∇f for each worker index in `workers`: [...] -> [..., d]."""
    signs = jnp.where(jnp.asarray(workers) % 2 == 0, 1.0, -1.0)
    return signs[..., None] * jnp.asarray(TILT).reshape((1,) * signs.ndim + (-1,))


def tilted_oracle(keys: Any, views: Any, data: Any, workers: Any, /) -> tuple[Any, Any]:
    """Call the oracle of `two_samples` and add each worker's tilt, so that ‖∇f_i - ∇f‖ = ‖a‖ everywhere."""
    losses, grads = two_samples.oracle(keys, views, data, workers)
    return losses, grads + tilts(workers)


_quadratic = partial(problems.problem("quadratic").build, num_workers=NUM_WORKERS)
_round = partial(_quadratic, dim=6, centre_spread=0.0, low_curvature=0.5)
_nonconvex = problems.problem("nonconvex_logistic").build
_identical_nonconvex = partial(cases.replicated, partial(_nonconvex, dim=4, num_examples=32))


def _start_at_optimum(problem: Problem) -> Problem:
    return problem._replace(init=lambda _: problem.constants.optimum)


PROBLEMS: Mapping[str, Callable[[], Problem]] = {
    # eight curvatures from 0.1 to 1, and noise of variance 1
    "quadratic": partial(_quadratic, dim=8, centre_spread=0.0),
    "round quadratic": _round,
    "nonconvex_logistic": partial(_identical_nonconvex, num_workers=NUM_WORKERS),
    "round quadratic of two": partial(_round, num_workers=2),
    "round quadratic of two, from x*": lambda: _start_at_optimum(_round(num_workers=2)),
    "nonconvex_logistic of two": partial(_identical_nonconvex, num_workers=2),
    "different quadratics": partial(_quadratic, dim=6, curvature_spread=0.5),
    "different nonconvex_logistic": partial(_nonconvex, num_workers=NUM_WORKERS, dim=4, num_examples=64),
}
"""{label: function that builds the problem}, for runs over seeds."""


@functools.cache
def problem(name: str) -> Problem:
    """Build one of `PROBLEMS`, in float64."""
    with float64_on_cpu():
        return PROBLEMS[name]()
