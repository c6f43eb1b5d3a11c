"""EC:I11. Mass is conserved: every update is applied at a worker, in flight to it, or held in a memory.

Setting
    Any variant whose updates are -α G (plain SGD, nothing lost permanently), where G_s^j enters x with the weight
    w_s^j: 1/n in parallel steps, 1 in single steps, 0 for a gradient that is left out. The variant's state declares why
    its views differ from x_t (see `view_gaps`). The identity covers late views, reads that miss parts of a shared
    memory, and undelivered messages. It covers unsent updates, either alone or combined with one of these three. It
    also covers workers that have their own parameters. A variant with any other reason is skipped, because the identity
    does not cover it.

Statement (EC:I11, equality)
    x_0 - α Σ_{s<t} Σ_j w_s^j G_s^j  =  applied_t^i + pending_t^i + memory_t        for all t and i, in every run.
    For views that are s steps old, with w = 1/k for k gradients a step, updates u^j and memories e^j of the same sign,
        applied_t^i = v_t^i,    memory_t = w Σ_j e_t^j,
        pending_t^i = Σ_{r=t-s}^{t-1} Σ_j w (u_r^j + e_r^j - e_{r+1}^j)             the messages sent since i read;
    for partly unseen writes m_s = u_s + e_s - e_{s+1} to a shared memory, one a step, and D of EC:I6,
        applied_t = v_t,    pending_t = Σ_{s=t-τ}^{t-1} D_{t,s} m_s                 written, but hidden from the read;
    for undelivered messages m_s^j = u_s^j + e_s^j - e_{s+1}^j, with w = 1/n and Miss_t^i of EC:I2,
        applied_t^i = v_t^i,    pending_t^i = (1/n) Σ_{(s,j) in Miss_t^i} (m_s^j - substitute), or EC:I10 over layers;
    and for workers with their own parameters x_t^i, and any further rows z_t that take no gradients,
        applied_t^i = x_t^i,    pending_t^i = Σ_j w^j x_t^j + (1 - Σ_j w^j) z_t - x_t^i     what averaging would add.

Why
    A message is what a worker has to send minus what it keeps: m = u + e - e'. In the sum over s < t, every memory
    except the last cancels. Worker i has not applied the messages sent after its read. Averaging with a doubly
    stochastic matrix preserves the mean. With e = 0 this is EC:I2, and with s = 0 it is EC:I7. With both memories and
    delays it is the identity for asynchronous error feedback over ordered channels. The left side is the sum of the
    gradients. It does not use the x_t that the variant computes, which EC:I1 checks.

Source
    Nadiradze, Markov, Chatterjee, Kungurtsev, Alistarh, Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled),
    the auxiliary sequence x_t and the systems of Table 1; proved above.
"""

from functools import partial

import jax.numpy as jnp

from elastic_jax._methods import view_gaps
from elastic_jax.base import Algorithm
from proofs_check import cases, claims, planted
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run
from proofs_check.record import Hypothesis
from proofs_check.theory.identities import late_layers, unsent_and_undelivered, unsent_and_unseen
from proofs_check.theory.identities.unsent_memory import step_size_twice

ID = "EC:I11"
NAME = "conservation of mass"
tried = claims.tried("rational", losing=("rational",))

ACCOUNTS = (
    {view_gaps.LATE, view_gaps.UNSENT},
    {view_gaps.UNSEEN, view_gaps.UNSENT},
    {view_gaps.UNDELIVERED, view_gaps.SUBSTITUTED, view_gaps.UNSENT},
    {view_gaps.UNMIXED, view_gaps.ANCHORED},
)
"""The combinations of `view_gaps` reasons that the identity covers."""


def has_account(case: Case) -> Hypothesis:
    """Check that the identity covers all reasons why views differ from x_t."""
    reasons = view_gaps.find_reasons(case.algorithm)
    holds = any(reasons <= account for account in ACCOUNTS)
    return Hypothesis("account of what is pending", holds, f"views lack what is {sorted(reasons)}")


def own_parameters(run: Run) -> Array:
    """Return the weighted mean of the workers' parameters and of the rows that they are averaged with."""
    weights = jnp.broadcast_to(run.weights, run.local_params.shape[:2])
    others = (1 - weights.sum(axis=1))[:, None] * jnp.mean(run.other_params, axis=1)
    return (jnp.einsum("tn,tnd->td", weights, run.local_params) + others)[:, None]


def writes(run: Run) -> Array:
    """Return the view plus the unseen parts of the last writes and the memories of all processes."""
    return run.views + unsent_and_unseen.held_and_unseen(run)


def layers(run: Run) -> Array:
    """Return the view plus the late layers of the last round."""
    return run.views + late_layers.late(run, run.substitute)


def undelivered(run: Run) -> Array:
    """Return the view plus the messages that it is missing and the memories."""
    return run.views + unsent_and_undelivered.by_messages(run)


def messages(run: Run) -> Array:
    """Return the view plus the messages sent since it was read and the memories."""
    held = jnp.sum(run.memories, axis=1) / run.views.shape[1]
    sent = run.generated[:-1] - held
    return run.views + sent[:, None] - sent[run.t[:, None] - run.staleness] + held[:, None]


def _select_account(algorithm: Algorithm) -> claims.Side:
    reasons = view_gaps.find_reasons(algorithm)
    if view_gaps.UNMIXED in reasons:
        return own_parameters
    if view_gaps.UNSEEN in reasons:
        return writes
    if view_gaps.UNDELIVERED in reasons:
        return layers if cases.has_layer_barrier(algorithm) else undelivered
    return messages


def _conservation_claim(account: claims.Side) -> Claim:
    return Claim(
        "at every step",
        "equality",
        lambda run: run.generated[:-1, None],
        account,
        ("plain", has_account),
        applies_to=lambda algorithm: _select_account(algorithm) is account,
    )


CLAIMS = tuple(_conservation_claim(account) for account in (own_parameters, writes, layers, undelivered, messages))


def bugs() -> Bugs:
    """Plant α applied twice in a memory, undeclared delays, an averaging that loses mass, and a wrong divisor."""
    plants: dict[str, dict[str, claims.Plant]] = {
        view_gaps.UNSENT: {
            "α applied twice in the memory": step_size_twice,
            "error feedback with flipped sign": planted.flipped_memories,
        },
        view_gaps.LATE: {"views one step older than declared": planted.older_views},
        view_gaps.UNSEEN: {"a write of age τ + 1 is unseen": planted.older_reads},
        view_gaps.UNDELIVERED: {
            "what is received loses a tenth": partial(planted.scaled, field="received_params", factor=0.9)
        },
        view_gaps.UNMIXED: {"an averaging whose weights sum to 0.9": partial(planted.scaled_local_params, factor=0.9)},
    }
    for reason, reason_plants in plants.items():
        yield from claims.in_algorithm(reason_plants, partial(_differs_only_by, reason), "rational")
    yield Bug("divisor |I_t|", next(cases.dropping(("rational",), divisor="present")))


def _differs_only_by(reason: str, algorithm: Algorithm) -> bool:
    return view_gaps.find_reasons(algorithm) == {reason}
