"""Bounds on the distance of views, E‖x_t - v_t^i‖² <= α² b² M² or with σ² instead of M², and their cases."""

from collections.abc import Callable, Iterator
from typing import Any

from elastic_jax.base import Algorithm
from proofs_check import claims
from proofs_check.cases import Case
from proofs_check.claims import Array, Assumption, Claim, Run, Side, distances_sq


def tried(applies_to: Callable[[Algorithm], bool], *names: str, **options: Any) -> Callable[[], Iterator[Case]]:
    """Return the function that yields the cases of a bound: over all paths, over seeds, and the hardest ones found.

    Args:
        applies_to: selects by what an algorithm declares.
        *names: objectives of `two_samples` for all paths; by default one with equal gradients and two others.
        **options: of `claims.tried`, such as `is_default`, `max_tosses` and `num_workers`.
    """
    return claims.tried(
        *(names or ("linear", "rational", "quadratic")),
        with_hardest=True,
        seeds=("nonconvex_logistic",),
        applies_to=applies_to,
        **options,
    )


def moment(name: str, kind: str, constant: Side, *assumes: Assumption) -> Claim:
    """Return the claim with M², the largest second moment of a gradient, for b = `constant`."""
    return _distance_claim(name, kind, constant, lambda run: run.second_moment, assumes)


def variance(name: str, kind: str, constant: Side, *assumes: Assumption) -> Claim:
    """Return the claim with σ², the variance of a gradient, for b = `constant` and identical workers."""
    return _distance_claim(name, kind, constant, lambda run: run.variance, (*assumes, "identical"))


def _distance_claim(name: str, kind: str, constant: Side, size_sq: Side, assumes: tuple[Assumption, ...]) -> Claim:
    def right(run: Run) -> Array:
        return (run.step_size * constant(run)) ** 2 * size_sq(run)

    return Claim(name, kind, distances_sq, right, ("plain", "model", *assumes))
