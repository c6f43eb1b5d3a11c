"""EC:I8. With error feedback over channels, a view is missing memories and all updates since the first late message.

Setting
    Variants whose messages are compressed with error feedback and are late (`missing_messages.has_delays`), without
    substitution. Channels keep the order of messages. a_t^{ij} is the first step whose message from j has not reached
    worker i in step t, or t if all have; it is computed from the recorded schedule alone.

Statement (EC:I8, equality)
    in order:      x_t - v_t^i = (1/n) Σ_j (e_a^j + Σ_{s=a}^{t-1} u_s^j),    a = a_t^{ij},        in every run,
    by messages:   x_t - v_t^i = (1/n) Σ_j e_t^j + (1/n) Σ_{(s,j) in Miss_t^i} m_s^j,             in any order,
    with u = -α G and the messages m_s^j = u_s^j + e_s^j - e_{s+1}^j. The source stores gradients, ε = -e.

Why
    Mass is conserved: the updates of worker j up to step t were sent in messages or are in e_t^j. On ordered channels
    the missing messages of j are those of steps a, ..., t - 1, whose sum telescopes to e_a^j + Σ u_s^j - e_t^j. On
    other channels the first form fails, so it is skipped there. Here x_t is the sum of the gradients.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, rows on asynchrony and on
    compression with error feedback, combined; proved above.
"""

from dataclasses import replace

import jax.numpy as jnp

from elastic_jax.base import Algorithm
from proofs_check import cases, claims, missing_messages, planted
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, gaps
from proofs_check.record import Hypothesis
from proofs_check.theory.identities.unsent_memory import held_back, step_size_twice

ID = "EC:I8"
NAME = "error feedback over channels"


def remembers_behind_channels(algorithm: Algorithm) -> bool:
    """Return whether messages are late and compressed with error feedback, without substitution."""
    arguments = cases.declared(algorithm)
    return missing_messages.has_delays(algorithm) and arguments["error_feedback"] and not arguments["substitute"]


tried = claims.tried("rational", applies_to=remembers_behind_channels)


def is_ordered(case: Case) -> Hypothesis:
    """Check that channels keep the order of messages."""
    fifo = bool(case.arguments["fifo"])
    return Hypothesis("channels in order", fifo, f"fifo = {fifo}")


def since_first(run: Run) -> Array:
    """Return the mean over senders j of j's memory when it sent its first late message, plus j's updates since then."""
    late = jnp.moveaxis(run.missing, 2, 3)  # [t, i, j, s]
    first = jnp.where(late.any(axis=3), jnp.argmax(late, axis=3), run.t[:, None, None])
    total = jnp.cumsum(run.updates, axis=0) - run.updates  # before each step
    senders = jnp.arange(late.shape[2])
    return jnp.mean(run.memories[first, senders] + total[:, None] - total[first, senders], axis=2)


def by_messages(run: Run) -> Array:
    """Return the sum of the memories and of the missing messages."""
    # the message of the last step is unknown, but no view in the run needs it
    return held_back(run) + run.missed(run.updates.at[:-1].add(-jnp.diff(run.memories, axis=0)))


CLAIMS = (
    Claim("in order", "equality", gaps, since_first, ("plain", is_ordered)),
    Claim("by messages", "equality", gaps, by_messages, ("plain",)),
)


def bugs() -> Bugs:
    """Plant α applied twice in the memory, a flipped sign, and the form for ordered channels on unordered ones."""
    tested = list(tried())
    case = next(case for case in tested if is_ordered(case).holds)
    shuffled = next(case for case in tested if not is_ordered(case).holds)
    scaled_twice = step_size_twice(case.algorithm)
    flipped = planted.flipped_memories(case.algorithm)
    yield Bug("α applied twice in the memory", cases.rerun(case, scaled_twice, "rational"))
    yield Bug("error feedback with flipped sign", cases.rerun(case, flipped, "rational"))
    yield Bug("channels that do not keep the order", shuffled, [replace(CLAIMS[0], assumes=())])
