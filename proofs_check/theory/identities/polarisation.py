"""EC:I12. For the gradients g at x_t and h at a view, ⟨g, h⟩ = (‖g‖² + ‖h‖² - ‖g - h‖²)/2.

Setting
    Any variant and any schedule; a_t = ∇f(x_t), b_t^i = ∇f(v_t^i).

Statement (EC:I12, equality)
    -⟨a_t, b_t^i⟩ = -‖a_t‖²/2 - ‖b_t^i‖²/2 + ‖a_t - b_t^i‖²/2                       for all t and i, in every run.

Why
    ‖a - b‖² = ‖a‖² - 2 ⟨a, b⟩ + ‖b‖². The sharp forms of the non-convex theorems keep the second term, -‖b‖²/2, which
    the recalled forms drop. By EC:P2 the third term depends on the distance of the view.

Source
    Proved above; the first step of EC:X2, in place of Young's inequality in Nadiradze et al., Elastic Consistency, AAAI
    2021, arXiv 2001.05918 (recalled).
"""

from dataclasses import replace

import jax.numpy as jnp

from proofs_check import cases, claims
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, norms_sq

ID = "EC:I12"
NAME = "polarisation identity"
tried = claims.tried("rational", seeds=("nonconvex_logistic",))


def product(run: Run) -> Array:
    """Return -⟨a_t, b_t^i⟩."""
    return -jnp.einsum("td,tkd->tk", run.slopes[:-1], run.view_slopes)


def polarised(run: Run) -> Array:
    """Return -‖a‖²/2 - ‖b‖²/2 + ‖a - b‖²/2."""
    return _polarization_terms(run, run.view_slopes)


def _polarization_terms(run: Run, b: Array) -> Array:
    a = run.slopes[:-1, None]
    return (norms_sq(a - b) - norms_sq(a) - norms_sq(b)) / 2


def error(run: Run) -> Array:
    """Return ‖a - b‖²/2."""
    return norms_sq(run.slopes[:-1, None] - run.view_slopes) / 2


def scale(run: Run) -> Array:
    """Return the largest squared gradient norm, as the scale of rounding errors."""
    return jnp.maximum(norms_sq(run.slopes).max(), norms_sq(run.view_slopes).max())


CLAIMS = (Claim("at every view", "equality", product, polarised, scale=scale),)


def bugs() -> Bugs:
    """Plant a right side that omits the term ‖a - b‖²/2, flips its sign, or uses the gradients of another step."""
    case = cases.first_with_distances("rational")
    later = replace(CLAIMS[0], right=lambda run: _polarization_terms(run, jnp.roll(run.view_slopes, -1, axis=0)))
    yield Bug("the error of the view left out", case, [CLAIMS[0].without(error)])
    yield Bug("the error of the view subtracted", case, [CLAIMS[0].without(lambda run: 2 * error(run))])
    yield Bug("gradients of another step on the right", case, [later])
