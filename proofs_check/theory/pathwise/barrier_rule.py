"""EC:P10. When a worker continues, its view contains what the barrier's rule requires.

Setting
    Variants with a barrier that lets a worker continue once the norm of the late part is small enough. The check reads
    the late part from the views, not from the barrier: it is x_{t+1} - v_{t+1}^i, in the layers in which the two
    differ.

Statement (EC:P10)
    of all (upper):  ‖x_{t+1} - v_{t+1}^i‖ <= β ‖x_{t+1} - x_t‖                     for the rule of the missing norm,
    of own (upper):  ‖P_t^i u_t^i‖ <= c ‖u_t^i‖, P_t^i the late layers, c = √(1 - β) for the rule of squares,
                     (1 - β) √m for the rule of sums over m layers,                 for all t and i, in every run.

Why
    Both forms follow from the definitions of the rules. (1 - β) Σ_l a_l <= (1 - β) √m ‖u‖ by the Cauchy-Schwarz
    inequality.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the norm-bounded scheduler; the rule
    of sums is that of the authors' public code.
"""

import jax.numpy as jnp

from elastic_jax.barriers import Barrier
from elastic_jax.base import Algorithm
from proofs_check import cases, claims, statistics
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, norms

ID = "EC:P10"
NAME = "barrier rule"


def _barrier_without_substitution(algorithm: Algorithm) -> Barrier | None:
    """Return the barrier, or None if late parts have substitutes."""
    arguments = cases.declared(algorithm)
    return arguments["barrier"] if "barrier" in arguments and not arguments["substitute"] else None


def is_of_own(algorithm: Algorithm) -> bool:
    """Return whether the rule bounds the late part of a worker's own message."""
    barrier = _barrier_without_substitution(algorithm)
    return barrier is not None and barrier.missing_of_own is not None


def is_of_all(algorithm: Algorithm) -> bool:
    """Return whether the rule bounds the late part of all messages together."""
    barrier = _barrier_without_substitution(algorithm)
    return barrier is not None and barrier.missing_of_own is None and barrier.missing_of_all < 1


def _allowed_late_fraction(case: Case) -> float:
    barrier = case.arguments["barrier"]
    return float(barrier.missing_of_own(cases.NUM_LAYERS) if barrier.missing_of_own else barrier.missing_of_all)


claims.NAMES["fraction_late"] = _allowed_late_fraction
tried = claims.tried(
    "rational", "linear", "quadratic", applies_to=lambda algorithm: is_of_own(algorithm) or is_of_all(algorithm)
)


def late_of_all(run: Run) -> Array:
    """Return ‖x_{t+1} - v_{t+1}^i‖."""
    return jnp.sqrt(run.distances_sq[1:])


def of_all(run: Run) -> Array:
    """Return β ‖x_{t+1} - x_t‖."""
    return run.fraction_late * norms(jnp.diff(run.params, axis=0)[:-1])[:, None]


def late_of_own(run: Run) -> Array:
    """Return ‖P_t^i u_t^i‖."""
    differs = jnp.abs(run.params[1:-1, None] - run.views[1:]) > statistics.ROUNDING * run.scale
    layers = differs.reshape(*differs.shape[:-1], cases.NUM_LAYERS, -1).any(axis=-1)
    is_late = jnp.repeat(layers, differs.shape[-1] // cases.NUM_LAYERS, axis=-1)
    return norms(jnp.where(is_late, run.updates[:-1], 0.0))


def of_own(run: Run) -> Array:
    """Return c ‖u_t^i‖."""
    return run.fraction_late * norms(run.updates[:-1])


CLAIMS = tuple(
    Claim(name, "upper", left, right, ("plain",), in_every_run=True, scale=lambda run: run.scale, applies_to=applies_to)
    for name, left, right, applies_to in (
        ("of all", late_of_all, of_all, is_of_all),
        ("of own", late_of_own, of_own, is_of_own),
    )
)


def bugs() -> Bugs:
    """Plant, for each rule, a bound with only half of the late fraction that the rule allows."""
    for case in tried():
        if "on rational" in case.setting:
            yield Bug(f"{case.setting}: half of what the rule promises", case, misread={"fraction_late": 0.5})
