"""EC:I5. If dropped messages are sent with the next one, a view is missing exactly what is pending for its worker.

Setting
    Variants whose channels drop messages (`drops`) and send what was dropped with the next message (`piggyback`),
    without substitution, plain SGD. P_t^ij is computed from the recorded drops and the gradients alone.

Statement (EC:I5, equality)
    x_t - v_t^i = -(α/n) Σ_j P_t^ij                                     for all t and i, in every run, where
    P_0 = 0, and P_{t+1}^ij = 0 if i receives from j in step t, else P_t^ij + G_t^j.

Why
    Worker i applies everything that j generated exactly once, as soon as the channel from j delivers; the rest is
    pending. Here x_t is the sum of the gradients and is not read from the state.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, the row on message drops;
    proved above.
"""

import jax.numpy as jnp
from jax import lax

from elastic_jax.base import Algorithm
from proofs_check import cases, claims, missing_messages, planted
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, gaps

ID = "EC:I5"
NAME = "pending messages"


def has_pending(algorithm: Algorithm) -> bool:
    """Return whether dropped messages are sent with the next one, without a budget and without substitution."""
    return _has_no_budget(algorithm) and bool(cases.declared(algorithm)["piggyback"])


def loses_for_ever(algorithm: Algorithm) -> bool:
    """Return whether dropped messages are lost permanently, without a budget and without substitution."""
    return _has_no_budget(algorithm) and not cases.declared(algorithm)["piggyback"]


def _has_no_budget(algorithm: Algorithm) -> bool:
    arguments = cases.declared(algorithm)
    return missing_messages.can_drop(algorithm) and not arguments["substitute"] and arguments["max_missing"] is None


claims.OF_RUNS["delivered"] = lambda case: missing_messages.delivered(case)[None]
tried = claims.tried("rational", seeds=("nonconvex_logistic",), applies_to=has_pending)


def pending(run: Run) -> Array:
    """Return the mean over senders j of the updates that j generated since its last message reached i: [T, n, d]."""

    def advance(waiting: Array, step: tuple[Array, Array]) -> tuple[Array, Array]:
        delivered, updates = step
        return jnp.where(delivered[:, :, None], 0, waiting + updates), jnp.mean(waiting, axis=1)

    n, dim = run.updates.shape[1:]
    return lax.scan(advance, jnp.zeros((n, n, dim)), (run.delivered, run.updates))[1]


CLAIMS = (Claim("at every step", "equality", gaps, pending, ("plain", "oblivious")),)


def bugs() -> Bugs:
    """Plant pending messages that are halved in every step, and dropped messages that are lost permanently."""
    case = next(case for case in tried() if missing_messages.of(case).any())
    forgetful = cases.rerun(case, planted.scaled(case.algorithm, field="pendings", factor=0.5), "rational")
    lost = cases.first("rational", loses_for_ever)
    yield Bug("half of what is pending is forgotten", forgetful)
    yield Bug("what was dropped is lost for ever", lost)
