"""The declarations of a variant: its arguments, the fields of its state, its route and its bound."""

from __future__ import annotations

import contextlib
import math
from typing import Any

import jax

from elastic_jax import compressors
from elastic_jax._methods import view_gaps
from elastic_jax.base import Algorithm, Constants, Params
from elastic_jax.compressors import Compressor
from elastic_jax.routes._route import find
from proofs_check import cases

NEVER_ENDING = 10**9
"""Staleness in steps, so large that a bound covers it only if it holds for every schedule, not just on average."""

IN_EXPECTATION = "the compressor is a contraction in expectation only"
"""Why checks of single steps are skipped for random compressors."""


class Variant:
    """The properties of an algorithm that determine its checks."""

    def __init__(self, algorithm: Algorithm, params: Params) -> None:
        """Read the algorithm's declared arguments and the shapes of its state."""
        self.algorithm = algorithm
        self.params = params
        # variants without these two arguments behave as if they had these values
        self.declared = {
            "substitute": False,
            "quantize_first": True,
            **algorithm.arguments,
            **cases.declared(algorithm),
        }

        self.state = jax.eval_shape(algorithm.init, jax.random.key(0), params)
        names = getattr(self.state, "_fields", ())
        self.fields = frozenset(name for name in names if jax.tree.leaves(getattr(self.state, name)))
        self.reasons = view_gaps.with_params(algorithm, params)

        step_size = self.declared.get("step_size")
        is_sgd = isinstance(step_size, float)
        self.not_sgd = "" if is_sgd else "the optimiser is not SGD with a constant step size"
        # α or its schedule; 0 with another optimiser
        self.step_size: Any = step_size if is_sgd or callable(step_size) else 0

        self.route: Any = find(algorithm, self.state)
        self.no_route = self.route if isinstance(self.route, str) else ""
        self.compressor = self.declared.get("compressor")
        self.declared["lost"], self.not_contracted = _loss(self.compressor, params)


def _loss(compressor: Compressor | None, params: Params) -> tuple[float, str]:
    """Return γ, the largest fraction of a squared norm that is lost, and why it does not bound that of each message."""
    lost = 0.0 if compressor is None else compressors.residual_fraction(compressor, params)
    if lost is None:
        return math.inf, "the compressor is not a contraction"
    return lost, "" if compressor is None or compressor.is_pathwise else IN_EXPECTATION


def promised(variant: Variant) -> float | str:
    """Return the variant's bound on ‖x - v‖² in every run for M = 1, or why there is none."""
    if variant.compressor is not None and not variant.compressor.is_pathwise:
        return IN_EXPECTATION
    if averaged := cases.averages_over(variant.algorithm, NEVER_ENDING):
        return f"the bound is an average over `{averaged[0]}`; EC:E2 has one for a single schedule"
    bound_of = variant.algorithm.consistency_bound
    small, large = (bound_of(Constants(grad_second_moment=moment), variant.params) for moment in (1.0, 4.0))
    if small is None or large is None:
        return "the variant does not have a bound that depends on M alone"
    if not math.isclose(4 * small, large, rel_tol=1e-9):
        return "the bound is not proportional to M²"
    return float(small)


def declared_distance(algorithm: Algorithm, params: Params, largest_grad: float, known: Constants) -> float | None:
    """Return the root of `consistency_bound` for M = `largest_grad`; if M alone gives none, with the `known` ones."""
    for constants in (Constants(), known):
        with contextlib.suppress(TypeError):  # a user's bound may compute with a constant or step size that is None
            bound = algorithm.consistency_bound(constants._replace(grad_second_moment=float(largest_grad) ** 2), params)
            if bound is not None:
                return math.sqrt(bound)
    return None
