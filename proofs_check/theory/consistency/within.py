"""Claims and test cases for bounds on the distance between views and global parameters.

The bounds have the form E‖x_t - v_t^i‖² <= α² b² M², or the same with σ² for M².
"""

from collections.abc import Callable, Iterator
from typing import Any

from elastic_jax.base import Algorithm
from proofs_check import claims
from proofs_check.cases import Case
from proofs_check.claims import Array, Assumption, Claim, Run, Side, distances_sq


def tried(applies_to: Callable[[Algorithm], bool], *names: str, **options: Any) -> Callable[[], Iterator[Case]]:
    """Return a function that yields the test cases of a bound.

    The cases are exact runs over all sample paths, runs over seeds, and the hardest
    instances that the tightness search has found.

    Args:
        applies_to: predicate that selects algorithms by their declared arguments.
        *names: objectives of `two_samples` to run over all paths. The default is
            "linear", whose gradients are equal, "rational" and "quadratic".
        **options: passed to `claims.tried`, such as `is_default`, `max_tosses` and `num_workers`.
    """
    return claims.tried(
        *(names or ("linear", "rational", "quadratic")),
        with_hardest=True,
        seeds=("nonconvex_logistic",),
        applies_to=applies_to,
        **options,
    )


def moment(name: str, kind: str, constant: Side, *assumes: Assumption) -> Claim:
    """Return the claim E‖x_t - v_t^i‖² <= α² b² M², with b = `constant` and M² the largest gradient second moment."""
    return _distance_claim(name, kind, constant, lambda run: run.second_moment, assumes)


def variance(name: str, kind: str, constant: Side, *assumes: Assumption) -> Claim:
    """Return the claim E‖x_t - v_t^i‖² <= α² b² σ² for identical workers, with b = `constant` and σ² the variance."""
    return _distance_claim(name, kind, constant, lambda run: run.variance, (*assumes, "identical"))


def _distance_claim(name: str, kind: str, constant: Side, size_sq: Side, assumes: tuple[Assumption, ...]) -> Claim:
    def right(run: Run) -> Array:
        return (run.step_size * constant(run)) ** 2 * size_sq(run)

    return Claim(name, kind, distances_sq, right, ("plain", "model", *assumes))
