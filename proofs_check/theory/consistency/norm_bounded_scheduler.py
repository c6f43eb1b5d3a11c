"""EC:E10. With the norm-bounded scheduler, a view is within α β M of x_t if the share β of the last round may be late.

Setting
    The statement covers variants of plain SGD whose workers pass a barrier without waiting for late pieces. A piece is
    either one worker's message or one layer of the mean of the messages. The barrier's rule may depend on the
    gradients, because the bound counts every piece that could be late.

Statement (EC:E10), with q = (n - 1)/n
    all others (tight):    E‖x_t - v_t^i‖² <= α² q² M² over workers, α² M² over layers,        for all t and i,
    a part of all (upper): E‖x_t - v_t^i‖² <= α² β² M² if ‖late‖ <= β ‖all‖,
    a part of own (upper): E‖x_t - v_t^i‖² <= α² (β M + s)² if ‖P u^i‖ <= β ‖u^i‖ for the late layers P, with
                           identical workers and s² = q σ² + (2 L α q M)².
    The first is attained if all gradients are equal and no worker waits.

Why
    Apply Minkowski's inequality in L² to EC:I2, EC:I10 and EC:P10. For the last form, use ‖P ḡ‖ <= ‖P g^i‖ + ‖ḡ - g^i‖.
    The noise of ḡ - g^i has variance (1 - 1/n) σ². The values of ∇f at two views differ by at most
    L (‖x - v^j‖ + ‖x - v^i‖) <= 2 L α M. Sum this over the n - 1 other workers and divide by n.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, norm-bounded elastic
    scheduler: O(M). The forms over layers are proved above.
"""

from dataclasses import replace

from elastic_jax.base import Algorithm
from proofs_check import cases, claims
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, distances_sq
from proofs_check.theory.consistency import within
from proofs_check.theory.pathwise import barrier_rule

ID = "EC:E10"
NAME = "norm-bounded scheduler"


def goes_on_without(algorithm: Algorithm) -> bool:
    """Return whether workers pass a barrier without substituting anything for the late pieces."""
    arguments = cases.declared(algorithm)
    return "barrier" in arguments and not arguments["substitute"]


def of_others(run: Run) -> Array:
    """Return (n - 1) / n."""
    return (run.num_workers - 1) / run.num_workers


def part_of_own(run: Run) -> Array:
    """Return α² (β M + √(σ² q + (2 L α q)² M²))², with q = (n - 1) / n and β = `run.fraction_late`."""
    drift = 2 * run.L * run.step_size * of_others(run)
    spread = (run.variance * of_others(run) + drift**2 * run.second_moment) ** 0.5
    return (run.step_size * (run.fraction_late * run.second_moment**0.5 + spread)) ** 2


def is_over_workers(algorithm: Algorithm) -> bool:
    """Return whether barriers wait for workers instead of layers."""
    return not cases.has_layer_barrier(algorithm)


_OWN = Claim("a part of own", "upper", distances_sq, part_of_own, ("plain", "model", "identical"))
CLAIMS = (
    replace(within.moment("all others", "tight", of_others), applies_to=is_over_workers),
    replace(within.moment("all others", "tight", lambda _: 1), applies_to=cases.has_layer_barrier),
    replace(within.moment("a part of all", "upper", lambda run: run.fraction_late), applies_to=barrier_rule.is_of_all),
    replace(_OWN, applies_to=barrier_rule.is_of_own),
)
tried = within.tried(goes_on_without)


def bugs() -> Bugs:
    """Plant a constant that is too small by a tenth where it is attained, and a quarter of the constants that use β."""
    linear = list(cases.exact(("linear",), applies_to=goes_on_without))
    for claim, factor in ((CLAIMS[0], 0.9), (CLAIMS[2], 0.25), (CLAIMS[3], 0.25)):
        yield Bug(f"{claim.name}: {factor} of the constant", claims.closest(claim, linear), [claim.times(factor**2)])
