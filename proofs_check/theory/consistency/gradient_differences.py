"""EC:X5. Two workers' gradients differ by at most 2 σ², plus 2 L² times the distances of their views, in mean square.

Setting
    Identical workers take parallel steps. Let i and j be any two workers that are alive in step t. Given the past,
    gradients are unbiased and have a variance of at most σ², and the noise of different workers is uncorrelated. f has
    L-Lipschitz gradients. The schedule may depend on past samples.

Statement (EC:X5, tight)
    views:   E‖G_t^j - G_t^i‖² <= E‖ξ_t^i‖² + E‖ξ_t^j‖² + L² E‖v_t^i - v_t^j‖²,  ξ_t^i = G_t^i - ∇f(v_t^i),
    stated:  E‖G_t^j - G_t^i‖² <= 2 σ² + 2 L² (E‖x_t - v_t^i‖² + E‖x_t - v_t^j‖²)       for all t, i, j.
    The first is attained if f is a quadratic with all curvatures L, the second if the views are x_t.

Why
    Write G^j - G^i = (ξ^j - ξ^i) + (∇f(v^j) - ∇f(v^i)). The two brackets are orthogonal, since the second is known
    before the samples are drawn. The noise terms ξ^i and ξ^j are orthogonal too. Then use
    ‖∇f(v^j) - ∇f(v^i)‖ <= L ‖v^j - v^i‖ and ‖a + b‖² <= 2 ‖a‖² + 2 ‖b‖². The result is smaller than 4 M², the general
    bound for two gradients, and smaller than M² once σ² < ‖∇f‖².

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the lemmas with σ instead of M:
    crashes, asynchrony with substitution, the variance-bounded scheduler. Departure: the orthogonal split gives 2 σ²
    and 4 L², where three terms would give 6 σ² and 12 L². It is proved above.
"""

import jax.numpy as jnp
import numpy as np

from proofs_check import cases, claims, statistics
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, norms_sq
from proofs_check.record import Hypothesis

ID = "EC:X5"
NAME = "differences of gradients"
tried = claims.tried(
    "isotropic",
    "rational",
    seeds=("nonconvex_logistic",),
    applies_to=cases.takes_all,
    sample_sizes=cases.MANY_SHORT_RUNS,
)


def _pairs(values: Array) -> tuple[Array, Array]:
    """Gather `values` [T, k, ...] at i and at j for all P pairs of slots i < j. Both results are [T, P, ...]."""
    i, j = np.triu_indices(values.shape[1], k=1)
    return values[:, i], values[:, j]


def _mask_unused_pairs(run: Run, values: Array) -> Array:
    """Set values [T, P] to 0 for pairs with an unused slot."""
    i, j = _pairs(run.workers >= 0)
    return jnp.where(i & j, values, 0)


def difference_sq(run: Run) -> Array:
    """Return ‖G_t^i - G_t^j‖²."""
    i, j = _pairs(run.grads)
    return _mask_unused_pairs(run, norms_sq(i - j))


def of_views(run: Run) -> Array:
    """Return ‖ξ^i‖² + ‖ξ^j‖² + L² ‖v^i - v^j‖²."""
    noise_i, noise_j = _pairs(norms_sq(run.noises))
    view_i, view_j = _pairs(run.views)
    return _mask_unused_pairs(run, noise_i + noise_j + run.L**2 * norms_sq(view_i - view_j))


def stated(run: Run) -> Array:
    """Return 2 σ² + 2 L² (‖x - v^i‖² + ‖x - v^j‖²)."""
    i, j = _pairs(run.distances_sq)
    return _mask_unused_pairs(run, 2 * run.variance + 2 * run.L**2 * (i + j))


def has_pairs(case: Case) -> Hypothesis:
    """Check that a step has at least two gradients."""
    return Hypothesis("two workers", case.trajectory.num_active > 1, f"k = {case.trajectory.num_active}")


def is_uncorrelated(case: Case) -> Hypothesis:
    """Check E⟨ξ^i, ξ^j⟩ = 0 for any two workers of one step, within statistical error unless the runs are exact."""
    run = case.trajectory
    i, j = np.triu_indices(run.num_active, k=1)
    is_used = np.all(run.workers >= 0, axis=0)
    products = np.einsum("stpd,stpd->stp", run.noises[:, :, i], run.noises[:, :, j]) * (is_used[:, i] & is_used[:, j])
    means = np.abs(products.mean(axis=0))
    errors = np.zeros_like(means) if run.is_exact else statistics.standard_error(products)
    allowed = statistics.band(means.size) * errors + statistics.ROUNDING * (run.noises**2).sum(axis=-1).max()
    detail = f"largest mean product {float(means.max()):.1e}"
    return Hypothesis("uncorrelated noises", bool(np.all(means <= allowed)), detail)


_ASSUMED = (has_pairs, "unbiased", is_uncorrelated, "identical")
CLAIMS = (
    Claim("views", "tight", difference_sq, of_views, _ASSUMED, axes=("t", "pair")),
    Claim("stated", "tight", difference_sq, stated, _ASSUMED, axes=("t", "pair")),
)


def bugs() -> Bugs:
    """Plant too small an L or σ² where the bound is attained, opposite noise terms, and heterogeneous workers."""
    isotropic = list(cases.exact(("isotropic",), applies_to=cases.takes_all))
    equal_views = next(case for case in isotropic if not case.trajectory.distances_sq.any())
    different_views = next(case for case in isotropic if np.ptp(case.trajectory.views, axis=2).any())
    run = equal_views.trajectory
    grads = run.grads.copy()
    grads[:, :, 1] = run.view_slopes[:, :, 1] - run.noises[:, :, 0]
    opposite = equal_views.seeing(grads=grads)
    yield Bug("L understated by 2", different_views, CLAIMS[:1], misread={"L": 0.5})
    yield Bug("σ² understated by a tenth", equal_views, CLAIMS[1:], misread={"variance": 0.9})
    yield Bug("noises that are opposite", opposite, expected="skipped")
    yield Bug("workers that differ", equal_views.believing(heterogeneity=1.0), expected="skipped")
