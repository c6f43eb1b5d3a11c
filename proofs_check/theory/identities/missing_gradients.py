"""EC:I2. A view is missing exactly the gradients that have not arrived: those since it was read, or single messages.

Setting
    Variants whose views are late but otherwise complete (see `view_gaps`): the whole view v_t^i was read
    s = `staleness` steps ago. Steps are single (w = 1) or parallel (w = 1/n). Also variants whose views are missing
    single messages, without substitution; the recorded schedule determines which ones (`missing_messages`).

Statement (EC:I2, equality)
    stale reads:      x_t - v_t^i = -α Σ_{r=t-s}^{t-1} Σ_j w_r^j G_r^j              for all t and i, in every run,
    single messages:  x_t - v_t^i = -(α/n) Σ_{(r,j) in Miss_t^i} G_r^j.

Why
    Use v_t^i = x_{t-s}, and apply EC:I1 at t and at t - s. Here x_t is the sum of the gradients and is not read from
    the state. If a view is one step older than declared, or its messages arrive one step later, it is missing the
    gradients of one more step.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, rows on bounded asynchrony.
    Departure: with stale reads, a worker sees its own gradients as late as those of others. The identity is derived
    above.
"""

from elastic_jax._methods import view_gaps
from elastic_jax.base import Algorithm
from proofs_check import cases, claims, missing_messages, planted
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, gaps

ID = "EC:I2"
NAME = "missing gradients"


def reads_are_stale(algorithm: Algorithm) -> bool:
    """Return whether views are past global parameters, and differ from x_t for no other reason."""
    return view_gaps.find_reasons(algorithm) == {view_gaps.LATE}


def messages_are_missing(algorithm: Algorithm) -> bool:
    """Return whether views are missing whole, uncompressed messages, without substitution."""
    is_plain = not (missing_messages.is_substituted(algorithm) or missing_messages.is_compressed(algorithm))
    return missing_messages.are_known(algorithm) and is_plain


def gradients_are_missing(algorithm: Algorithm) -> bool:
    """Return whether reads are stale or single messages are missing."""
    return reads_are_stale(algorithm) or messages_are_missing(algorithm)


tried = claims.tried("rational", applies_to=gradients_are_missing)


def messages(run: Run) -> Array:
    """Return the sum of the missing messages."""
    return run.missed(run.updates)


def since_read(run: Run) -> Array:
    """Return the sum of all updates since the view was read."""
    return run.generated[:-1, None] - run.generated[run.t[:, None] - run.staleness]


CLAIMS = (
    Claim("single messages", "equality", gaps, messages, ("plain",), applies_to=messages_are_missing),
    Claim("stale reads", "equality", gaps, since_read, ("plain",), applies_to=reads_are_stale),
)


def bugs() -> Bugs:
    """Plant delays of τ + 1 where τ is declared, for views and for messages."""
    yield Bug("views one step older than declared", cases.with_bug(planted.older_views, reads_are_stale, "rational"))
    yield Bug("messages one step later than declared", missing_messages.later("rational"))
