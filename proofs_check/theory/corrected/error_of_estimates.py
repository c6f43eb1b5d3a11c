"""CM:P1. With EF21, the error of the server's gradient estimates contracts, up to the change of the gradient.

Setting
    The gradient estimates ĝ^i are updated with compressed differences, without momentum. The compressor C keeps a
    fraction δ in every run: ‖C(w) - w‖² <= (1 - δ) ‖w‖². The gradients are arbitrary.

Statement (CM:P1, upper)
    ‖ĝ_{t+2}^i - g_{t+1}^i‖² <= (1 - θ) ‖ĝ_{t+1}^i - g_t^i‖² + β ‖g_{t+1}^i - g_t^i‖²   for all t and i,
    in every run, with θ = 1 - √(1 - δ) and β = (1 - δ)/θ.

Why
    The left side is ‖C(w) - w‖² with w = g_{t+1} - ĝ_{t+1}. This is at most
    (1 - δ) ‖(g_t - ĝ_{t+1}) + (g_{t+1} - g_t)‖². Now apply ‖a + b‖² <= (1 + s) ‖a‖² + (1 + 1/s) ‖b‖² with
    s = 1/√(1 - δ) - 1.

Source
    Richtárik, Sokolov, Fatkhullin, EF21, NeurIPS 2021, arXiv 2106.05203 (second hand), for the method; proved above.
"""

import numpy as np

from elastic_jax import compressors
from proofs_check.claims import Bug, Bugs, Claim
from proofs_check.record import Hypothesis
from proofs_check.theory.corrected import runs
from proofs_check.trajectory import norms_sq
from proofs_check.watched import Watched

ID = "CM:P1"
NAME = "estimation error of EF21"
tried = runs.correcting


def has_no_momentum(run: Watched) -> Hypothesis:
    """Check that the momentum is 0."""
    return Hypothesis("no momentum", run.momentum == 0, f"β = {run.momentum}")


def lost(run: Watched) -> float | None:
    """Return 1 - δ, or None if it is unknown."""
    return compressors.residual_fraction(run.compressor, run.params[0, 0])


def is_contraction(run: Watched) -> Hypothesis:
    """Check that δ is known, and that the contraction bound holds in every run."""
    return Hypothesis("a contraction in every run", lost(run) is not None and run.compressor.is_pathwise)


def errors(run: Watched) -> np.ndarray:
    """Return ‖ĝ_{t+1}^i - g_t^i‖²."""
    return norms_sq(run.grad_estimates[:, 1:] - run.grads)


def contracted(run: Watched) -> np.ndarray:
    """Return (1 - θ) ‖ĝ_{t+1}^i - g_t^i‖² + β ‖g_{t+1}^i - g_t^i‖²."""
    fraction_lost = lost(run) or 0.0
    theta = 1 - fraction_lost**0.5
    changes = norms_sq(np.diff(run.grads, axis=1))
    return (1 - theta) * errors(run)[:, :-1] + fraction_lost / theta * changes


CLAIMS = (
    Claim(
        "one step",
        "upper",
        lambda run: errors(run)[:, 1:],
        contracted,
        (has_no_momentum, is_contraction),
        in_every_run=True,
        applies_to=lambda run: hasattr(run, "grad_estimates"),
    ),
)


def bugs() -> Bugs:
    """Plant a server that forgets its estimates after every step."""
    for case in runs.correcting(plant=runs.forgetful):
        if getattr(case.runs, "momentum", None) == 0:
            yield Bug(f"{case.setting}: nothing is remembered", case)
