"""EC:P4. The distance of a view from the global parameters is at most the sum of the norms of the missing messages.

Setting
    Variants of plain SGD whose views are missing single messages, or whose whole views are late. The recorded schedule
    (`missing_messages`) or the staleness determines which messages are missing.

Statement (EC:P4, tight)
    single messages:  ‖x_t - v_t^i‖ <= (α/n) Σ_{(s,j) in Miss_t^i} ‖G_s^j‖         for all t and i, in every run,
    substitution:     ‖x_t - v_t^i‖ <= (α/n) Σ_{(s,j) in Miss_t^i} ‖G_s^j - G_s^i‖,
    stale reads:      ‖x_t - v_t^i‖ <= α Σ_{s=t-r}^{t-1} Σ_j w_s^j ‖G_s^j‖,   r the staleness.
    Attained if all gradients are equal, and if a single message is missing.

Why
    Apply the triangle inequality to EC:I2 and EC:I3.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled): the first step in the proof of each
    row of Table 1.
"""

import jax.numpy as jnp

from elastic_jax.base import Algorithm
from proofs_check import cases, claims, missing_messages, planted
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, norms
from proofs_check.theory.identities.missing_gradients import messages_are_missing, reads_are_stale

ID = "EC:P4"
NAME = "norms of missing messages"


def _has_uncompressed_messages(algorithm: Algorithm) -> bool:
    return missing_messages.are_known(algorithm) and not missing_messages.is_compressed(algorithm)


tried = claims.tried(
    "linear",
    "rational",
    applies_to=lambda algorithm: reads_are_stale(algorithm) or _has_uncompressed_messages(algorithm),
)


def distances(run: Run) -> Array:
    """Return ‖x_t - v_t^i‖."""
    return jnp.sqrt(run.distances_sq)


def messages(run: Run) -> Array:
    """Return (α/n) Σ ‖G_s^j‖."""
    return jnp.einsum("tisj,sj->ti", run.missing, norms(run.updates)) / run.num_workers


def differences(run: Run) -> Array:
    """Return (α/n) Σ ‖G_s^j - G_s^i‖."""
    lengths = norms(run.updates[:, None] - run.updates[:, :, None])
    return jnp.einsum("tisj,sij->ti", run.missing, lengths) / run.num_workers


def since_read(run: Run) -> Array:
    """Return α Σ_{s=t-r}^{t-1} Σ_j w_s^j ‖G_s^j‖."""
    total = jnp.cumulative_sum(jnp.sum(run.weights * norms(run.updates), axis=1), include_initial=True)
    return total[:-1, None] - total[run.t[:, None] - run.staleness]


CLAIMS = tuple(
    Claim(
        name,
        "tight",
        distances,
        right,
        ("plain",),
        in_every_run=True,
        scale=lambda run: run.scale,
        applies_to=applies_to,
    )
    for name, right, applies_to in (
        ("single messages", messages, messages_are_missing),
        ("stand-ins", differences, missing_messages.is_substituted),
        ("stale reads", since_read, reads_are_stale),
    )
)


def bugs() -> Bugs:
    """Plant messages and reads one step later than declared, on equal gradients, and a bound that is halved."""
    yield Bug("messages one step later than declared", missing_messages.later("linear"))
    yield Bug("views one step older than declared", cases.with_bug(planted.older_views, reads_are_stale, "linear"))
    substituted = cases.exact(("rational",), applies_to=missing_messages.is_substituted)
    near_bound = next(case for case in substituted if (claims.judged(ID, CLAIMS, case)[0].ratio or 0) > 0.5)
    yield Bug("half of the missing left out", near_bound, misread={"missing": 0.5})
