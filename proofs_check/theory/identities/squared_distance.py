"""EC:I13. A step by -Δ changes the squared distance to any point y by ‖Δ‖² - 2 ⟨Δ, x - y⟩.

Setting
    Any variant whose updates are -α G, with nothing lost permanently, on any schedule; y = x_0, and y = x* if it is
    known.

Statement (EC:I13, equality)
    ‖x_{t+1} - y‖² = ‖x_t - y‖² - 2 ⟨Δ_t, x_t - y⟩ + ‖Δ_t‖²,  Δ_t = α Σ_i w_t^i G_t^i    for all t, in every run.

Why
    x_{t+1} = x_t - Δ_t by EC:I1; expand the square. The left side comes from `global_params` and the right side from
    the gradients, so a step that differs from the declared one is detected.

Source
    The first line of the strongly convex theorems of Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv
    2001.05918 (recalled).
"""

import jax.numpy as jnp

from proofs_check import cases, claims
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, Side, norms_sq

ID = "EC:I13"
NAME = "squared distance after a step"
_NAMES = ("rational", "quadratic")
tried = claims.tried(*_NAMES, losing=_NAMES, seeds=("quadratic",))


def _distance_claim(name: str, point: Side, start: Side = lambda run: run.params[:-1]) -> Claim:
    """Return the claim for the distance to `point`; the right side uses `start` as x_t."""

    def right(run: Run) -> Array:
        before = start(run) - point(run)
        return norms_sq(before) + 2 * jnp.sum(run.moves * before, axis=1) + norms_sq(run.moves)

    def left(run: Run) -> Array:
        return norms_sq(run.params[1:] - point(run))

    return Claim(name, "equality", left, right, ("plain",), scale=lambda run: run.scale**2)


_POINTS: dict[str, Side] = {"to x_0": lambda run: run.params[0], "to x*": lambda run: run.optimum}
CLAIMS = [_distance_claim(name, point) for name, point in _POINTS.items()]


def bugs() -> Bugs:
    """Plant a divisor that is not the declared one, views instead of x_t, and an unknown x*."""
    averaged = next(cases.dropping(("rational",), divisor="present"))
    stale = cases.first_with_distances("rational")
    at_views = [_distance_claim(name, point, lambda run: run.views[:, 0]) for name, point in _POINTS.items()]
    yield Bug("divisor |I_t|", averaged)
    yield Bug("the distance to the views on the right", stale, at_views)
    yield Bug("x* unknown", averaged.believing(optimum=None), CLAIMS[1:], "skipped")
