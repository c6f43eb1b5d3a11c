"""EC:I4. After crashes a view permanently misses the last messages of dead workers that its worker did not receive.

Setting
    Variants of plain SGD whose workers may die (`crashes`), without substitution. Miss_t^i contains message (s, j) if
    worker j died in step s < t, and the living worker i did not receive the message but another survivor of that step
    did. The set is computed from the recorded crashes alone (`missing_messages`).

Statement (EC:I4, equality)
    x_t - v_t^i = -(α/n) Σ_{(s,j) in Miss_t^i} G_s^j                    for all t and living i, in every run,
    number (tight):    |Miss_t^i| <= f, the budget of crashes,
    growth (upper):    Miss_t^i is a subset of Miss_{t+1}^i while i is alive.

Why
    A living sender reaches all workers. Only in the step in which it dies can a worker fail to send its gradient to
    some of them, and no worker sends that gradient again. A gradient that no survivor received counts as never
    generated.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, the row on crash faults;
    proved above.
"""

from dataclasses import replace

import jax.numpy as jnp

from elastic_jax.base import Algorithm
from proofs_check import cases, claims, missing_messages, planted
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, gaps
from proofs_check.theory.identities.missing_gradients import messages

ID = "EC:I4"
NAME = "views after crashes"


def crashes_alone(algorithm: Algorithm) -> bool:
    """Return whether workers may die, without substitution for the messages that they did not send."""
    return missing_messages.can_crash(algorithm) and not missing_messages.is_substituted(algorithm)


tried = claims.tried("rational", seeds=("nonconvex_logistic",), applies_to=crashes_alone, max_tosses=9, num_workers=3)


def before(run: Run) -> Array:
    """Return which messages are missing from the views of the workers that survive the step."""
    return _keep_survivors(run, run.missing[:-1])


def after(run: Run) -> Array:
    """Return which messages are missing from the same views one step later."""
    return _keep_survivors(run, run.missing[1:])


def _keep_survivors(run: Run, missing: Array) -> Array:
    return jnp.reshape(missing & (run.workers >= 0)[1:, :, None, None], (len(missing), -1))


CLAIMS = (
    Claim("at every step", "equality", gaps, messages, ("plain", "oblivious")),
    Claim("number", "tight", lambda run: run.num_missing, lambda run: run.most_missing, ("plain", "oblivious")),
    Claim("growth", "upper", before, after, ("plain", "oblivious")),
)


def bugs() -> Bugs:
    """Plant received messages scaled by 0.9, a crash budget understated by one, and a lost message that arrives."""
    case = next(case for case in tried() if missing_messages.of(case).any())
    algorithm = planted.scaled(case.algorithm, field="received_params", factor=0.9)
    shrunk = cases.rerun(case, algorithm, "rational", max_tosses=9)
    late = replace(CLAIMS[2], right=lambda run: after(run).at[-1].set(False))
    yield Bug("what is received loses a tenth", shrunk, CLAIMS[:1])
    yield Bug("the budget understated by one", case, [CLAIMS[1].without(lambda _: 1)])
    yield Bug("a message that comes after all", case, [late])
