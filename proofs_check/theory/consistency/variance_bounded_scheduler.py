"""EC:E11. If workers use their own gradients instead of late ones, a view is within 3 α σ of the global parameters.

Setting
    The statement covers variants of plain SGD whose workers pass a barrier by using their own gradients instead of late
    ones. The workers are identical, and q = (n - 1)/n. The barrier's rule may depend on the gradients, because the
    bound counts every gradient that could be late.

Statement (EC:E11, upper)
    paper as recalled:  E‖x_t - v_t^i‖² <= 9 α² σ²,                 α <= 1/(6 L),               for all t and i,
    over workers:       E‖x_t - v_t^i‖² <= α² (1.5 q)² σ²,          α <= 1/(6 L q),
    over layers:        E‖x_t - v_t^i‖² <= α² (9/8) q σ²,           α <= 1/(6 L q).

Why
    Let Γ = max E‖x - v‖² / α². Two workers have independent gradient noise, so E‖G^j - G^i‖² <= 2σ² + 4 L² α² Γ.
    Minkowski's inequality over the n - 1 other workers gives Γ <= q² (2σ² + Γ / (9 q²)), and hence Γ <= (9/4) q² σ².

    If the barrier waits for layers, x - v is a projection of α (ḡ - g^i). The noise of this difference has variance
    q σ², and its drift is at most 2 L α q √Γ. So Γ <= q σ² + Γ/9.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the variance-bounded elastic
    scheduler, whose constant is 3 σ; proved above with smaller ones.
"""

from dataclasses import replace

from elastic_jax.base import Algorithm
from proofs_check import cases, claims
from proofs_check.claims import Bug, Bugs, above_cap, below
from proofs_check.theory.consistency import within
from proofs_check.theory.consistency.norm_bounded_scheduler import is_over_workers, of_others

ID = "EC:E11"
NAME = "variance-bounded scheduler"


def goes_on_with_stand_ins(algorithm: Algorithm) -> bool:
    """Return whether workers continue at a barrier with their own gradients instead of late ones."""
    arguments = cases.declared(algorithm)
    return "barrier" in arguments and bool(arguments["substitute"])


_SMALL = below("1/(6L)", lambda run: 1 / (6 * run.L))
_SMALLER = below("1/(6Lq)", lambda run: 1 / (6 * run.L * of_others(run)))
_WORKERS = within.variance("over workers", "upper", lambda run: 1.5 * of_others(run), _SMALLER)
_LAYERS = within.variance("over layers", "upper", lambda run: (9 / 8 * of_others(run)) ** 0.5, _SMALLER)
CLAIMS = (
    within.variance("paper", "upper", lambda _: 3, _SMALL),
    replace(_WORKERS, applies_to=is_over_workers),
    replace(_LAYERS, applies_to=cases.has_layer_barrier),
)
tried = within.tried(goes_on_with_stand_ins, "isotropic", "rational", "quadratic", is_default=False)


def bugs() -> Bugs:
    """Plant constants that are too small, and a step size above its limit."""
    isotropic = list(cases.exact(("isotropic",), applies_to=goes_on_with_stand_ins))
    for claim, factor in zip(CLAIMS, (0.1, 0.5, 0.5), strict=True):
        yield Bug(f"{claim.name}: {factor} of the constant", claims.closest(claim, isotropic), [claim.times(factor**2)])
    yield above_cap("α above 1/(6L)", isotropic[0], 1, CLAIMS[:1])
