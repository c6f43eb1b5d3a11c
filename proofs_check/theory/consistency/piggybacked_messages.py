"""EC:E5'. If dropped messages are sent with the next one, the mean squared distance of views from x_t is bounded.

Setting
    The statement covers variants of plain SGD without substitution whose channels drop each message independently with
    probability q. A dropped message is resent with the next one (`drops`, `piggyback`). Each run has its own schedule,
    so expectations are over drops as well as samples. H_j counts the most recent messages of worker j that are still
    undelivered. The statement is tested on a problem from the library and on equal gradients.

Statement (EC:E5')
    transient (upper):   E‖x_t - v_t^i‖² <= (α/n)² M² E[(Σ_{j≠i} min(H_j, t))²]     for all t and i,
    uniform (upper):     E‖x_t - v_t^i‖² <= (α/n)² M² ((n - 1) q + (n - 1)² q²) / (1 - q)²,
    attained (lower):    the transient form with >=, if all gradients are equal.

Why
    The number H_j of consecutive undelivered messages of j is geometric, P(H >= h) = q^h, and independent over j:
    E H = q / (1 - q), Var H = q / (1 - q)². Given the schedule, EC:I5 and Minkowski's inequality bound the distance by
    (α/n) M Σ_j H_j in L². Before step t at most t messages of j can be missing. The bound need not hold for a single
    schedule.

Source
    Proved above; the setting is the row on message drops of Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv
    2001.05918 (recalled), Table 1, which limits the number of messages missing instead.
"""

from collections.abc import Iterator

import jax.numpy as jnp
import numpy as np

from elastic_jax import oracles
from elastic_jax.base import Constants, Problem
from proofs_check import cases, claims, settings
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, distances_sq
from proofs_check.record import Hypothesis
from proofs_check.theory.identities.pending_messages import has_pending

ID = "EC:E5'"
NAME = "bound for resent messages"
NUM_WORKERS = 4
NUM_SEEDS = 2048
MORE_SEEDS = 40_000
"""Number of seeds for the problem with equal gradients, which attains the bound."""
NUM_STEPS = 16

EQUAL = Problem(
    oracle=oracles.from_loss(lambda params, _: jnp.sum(params)),
    init=lambda _: jnp.zeros(2),
    data=np.zeros((NUM_WORKERS, 1)),
    objective=lambda params, _: jnp.sum(params),
    evaluate=lambda _: {},
    constants=Constants(
        smoothness=0.0, strong_convexity=0.0, grad_variance=0.0, grad_second_moment=2.0, heterogeneity=0.0
    ),
    num_workers=NUM_WORKERS,
)
"""f(x) = x_1 + x_2, whose gradients are (1, 1) everywhere."""

claims.NAMES["drop_rate"] = lambda case: case.arguments["drops"].rate


def tried() -> Iterator[Case]:
    """Yield every setting with independent drops and no permanent losses. Each seed has its own schedule."""
    problems = {"equal gradients": EQUAL, "nonconvex_logistic": cases.sampled_problem("nonconvex_logistic")}
    for name, problem in problems.items():
        num_seeds = MORE_SEEDS if problem is EQUAL else NUM_SEEDS
        for setting in settings.every():
            algorithm = settings.made(setting, problem.oracle, problem.num_workers, cases.STEP_SIZE)
            if has_pending(algorithm) and cases.declared(algorithm)["drops"].rate:
                yield cases.of_seeds(
                    f"{setting.name} on {name}", algorithm, problem, NUM_STEPS, num_seeds, has_own_schedules=True
                )


def has_equal_gradients(case: Case) -> Hypothesis:
    """Check that f is linear."""
    return Hypothesis("gradients all the same", case.constants.smoothness == 0)


def transient(run: Run) -> Array:
    """Return (α/n)² M² E[(Σ_{j≠i} min(H_j, t))²], with P(H_j >= h) = q^h."""
    tails = jnp.where(run.t > 0, run.drop_rate**run.t, 0)
    mean = jnp.cumsum(tails)
    square = jnp.cumsum((2 * run.t - 1) * tails)
    others = run.num_workers - 1
    return _message_size_sq(run) * (others * (square - mean**2) + (others * mean) ** 2)[:, None]


def uniform(run: Run) -> Array:
    """Return (α/n)² M² ((n - 1) q + (n - 1)² q²) / (1 - q)²."""
    missing = (run.num_workers - 1) * run.drop_rate
    return _message_size_sq(run) * (missing + missing**2) / (1 - run.drop_rate) ** 2


def _message_size_sq(run: Run) -> Array:
    return (run.step_size / run.num_workers) ** 2 * run.second_moment


CLAIMS = (
    Claim("transient", "upper", distances_sq, transient, ("plain", "model")),
    Claim("uniform", "upper", distances_sq, uniform, ("plain", "model")),
    Claim("attained", "lower", distances_sq, transient, ("plain", "model", has_equal_gradients)),
)


def bugs() -> Bugs:
    """Plant a drop rate that is too small by a fifth, on equal gradients."""
    case = next(tried())
    for claim in CLAIMS[:2]:
        yield Bug(f"q understated by a fifth, {claim.name}", case, [claim], misread={"drop_rate": 0.8})
