"""The right side of the convergence theorem for a run of the library follows from what the run has measured."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import optax
import pytest

from elastic_jax import algorithms, metrics, run
from elastic_jax.problems import quadratic
from proofs_check import live

N, DIM, STEP_SIZE = 4, 10, 0.1
PROBLEM = quadratic.build(num_workers=N, dim=DIM, centre_spread=0.3)


def measured(name: str, num_steps: int = 100, **given: Any) -> tuple[Any, live.Bound]:
    given = {"step_size": STEP_SIZE, **given}
    algorithm = algorithms.variant(name).build(PROBLEM.oracle, num_workers=N, **given)
    wanted = {
        live.TERMS: live.rate_terms(20),
        "grad_variance": metrics.grad_variance(20),
        "curvature": metrics.curvature(PROBLEM, 50),
        "objective": metrics.objective(PROBLEM, 50),
        "grad_norm_sq": metrics.grad_norm_sq(PROBLEM, 1),
        "distances_sq": metrics.consistency_distance_sq(1),
    }
    settings: dict[str, Any] = {"key": jax.random.key(0), "seeds": 3, "metrics": wanted, "progress": False}
    history = run.run(algorithm, jnp.full(DIM, 2.0), PROBLEM.data, num_steps=num_steps, **settings).history
    return history, live.rate(algorithm, history)


@pytest.mark.slow
def test_the_bound_is_that_of_the_theorem_for_all_steps_before_the_last() -> None:
    """It averages over seeds, and holds here."""
    history, bound = measured("local_sgd", period=4)
    values, variance = history["objective"][1].mean(0), history["grad_variance"][1][:, -1, 0].mean()
    distance_sq, largest = history["distances_sq"][1][:, :-1].mean(), history["curvature"][1].max()
    gain = 2 * (values[0] - values[-1]) / (STEP_SIZE * 99)
    expected = gain + largest**2 * distance_sq + STEP_SIZE * largest * variance / N
    assert bound.claimed == pytest.approx(expected, rel=1e-6)
    assert bound.measured is not None
    assert 0 < bound.measured < expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "given", "reason"),
    [
        ("synchronous_sgd", {"step_size": None, "optimizer": optax.adam(0.1)}, "the optimiser is not SGD"),
        ("outer_optimizer_sgd", {"period": 5}, "x does not always move by -α times the mean gradient"),
        ("parameter_server_sgd", {}, "x does not always move by -α times the mean gradient"),
        ("synchronous_sgd", {"step_size": 1.5}, "α = 1.5 is above 1/L"),
    ],
)
def test_a_bound_is_skipped_with_the_reason(name: str, given: dict[str, Any], reason: str) -> None:
    """The theorem is about plain SGD with α <= 1/L."""
    bound = measured(name, 20, **given)[1]
    assert bound.claimed is None
    assert bound.reason.startswith(reason)
