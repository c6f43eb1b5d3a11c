"""EC:I1. The global parameters are the starting point minus α times all generated gradients.

Setting
    Any variant whose updates are -α G (plain SGD, nothing lost permanently). Weights w_s^i are 1/n in parallel steps,
    however many gradients |I_s| arrive, and 1 in single steps.

Statement (EC:I1, equality)
    x_t = x_0 - α Σ_{s<t} Σ_{i in I_s} w_s^i G_s^i                                  for all t, in every run.

Why
    This defines the auxiliary sequence x_t. The check is that `global_params`, which a variant computes from its state,
    returns that sequence.

Source
    Nadiradze, Markov, Chatterjee, Kungurtsev, Alistarh, Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled),
    the update models of section 2.
"""

from proofs_check import cases, claims
from proofs_check.claims import Array, Bug, Bugs, Claim, Run

ID = "EC:I1"
NAME = "global step"
tried = claims.tried("rational", losing=("rational",))


def left(run: Run) -> Array:
    """Return x_t."""
    return run.params


def right(run: Run) -> Array:
    """Return the starting point plus all updates."""
    return run.generated


CLAIMS = (Claim("at every step", "equality", left, right, ("plain",), axes=("t",)),)


def bugs() -> Bugs:
    """Plant an average over the gradients that arrived, although the divisor must stay n."""
    yield Bug("divisor |I_t|", next(cases.dropping(("rational",), divisor="present")))
