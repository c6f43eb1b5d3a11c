"""Check that a worst case belongs to the class of functions that its statement is about.

Smoothness, convexity, the minimum and ζ² are measured on the functions themselves,
independently of how they were found, at and around the points of a run. The mean and
the variance of the noise are sums over its two values. A worst case that fails any of
these tests refutes nothing.
"""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax._engine.xla import jit_fast_compile
from proofs_check import claims
from proofs_check.own import functions, noise
from proofs_check.own.statements import Statement
from proofs_check.record import Hypothesis
from proofs_check.trajectory import sum_of_squares
from proofs_check.worst_cases import membership, saved
from proofs_check.worst_cases.membership import TOLERANCE
from proofs_check.worst_cases.saved import Instance

MOST_WORKERS = 4
"""Maximum number of workers whose f_i are measured individually."""


def of_class(statement: Statement, instance: Instance) -> list[Hypothesis]:
    """Test a problem's functions against the class, and return the results; [] if it has gradients but no functions."""
    family = instance.family
    member = instance.member
    constants = statement.constants
    if family.evaluate is None or constants.smoothness is None:
        return []
    L, c = statement.curvatures
    params = saved.first_run(statement, instance)

    def evaluate(worker: int, points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        with claims.as_numpy():
            return jax.device_get(_evaluate_workers(family, member, points, jnp.full(len(points), worker)))

    def worker_slopes(points: np.ndarray) -> np.ndarray:
        return np.stack([evaluate(worker, points)[1] for worker in range(statement.num_workers)])

    # x* is 0 if it is known. With these points, the pairs are far enough apart for rounding not to hide curvature.
    params = np.concatenate([params, params[:1] - worker_slopes(params[:1])[:MOST_WORKERS, 0] / L, 0 * params[:1]])
    workers = range(min(statement.num_workers, MOST_WORKERS))
    per_worker = [membership.measure(partial(evaluate, worker), params, smoothness=L) for worker in workers]
    overall = membership.measure(partial(evaluate, -1), params, smoothness=L)
    least = min(measurement.least for measurement in per_worker)
    most = max(measurement.most for measurement in per_worker)
    value_scale = L * overall.extent**2
    hypotheses = [
        Hypothesis("largest curvature", most <= L * (1 + TOLERANCE), f"{most:.6g}, claimed <= {L:.6g}"),
        Hypothesis("smallest curvature", least >= c - TOLERANCE * L, f"{least:.6g}, claimed >= {c:.6g}"),
        Hypothesis("f >= f*", overall.reachable >= -TOLERANCE * value_scale, f"f - f* reaches {overall.reachable:.3g}"),
    ]

    slopes = worker_slopes(params)
    spreads = sum_of_squares(slopes - slopes.mean(axis=0)).mean(axis=0)
    law = noise.law(member)
    variance = np.sum(np.atleast_2d(member.noise)[0] ** 2)
    if law is not None and noise.is_skewed(member):
        hypotheses += _of_skewed_noise(statement, law)
        variance = np.maximum(variance, law.probabilities @ np.sum(law.values**2, axis=1))
    squares = {
        "ζ²": (spreads.max(), constants.heterogeneity),
        "ζ² at x*": (spreads[-1], constants.heterogeneity_at_optimum),
        "σ²": (variance, constants.grad_variance or 0.0),
    }
    for name, (measured, claimed) in squares.items():
        if claimed is not None:
            rounding = 1e-13 * (L * overall.extent + np.abs(slopes).max()) * (name != "σ²")
            holds = bool(measured**0.5 <= claimed**0.5 * (1 + TOLERANCE / 10) + rounding)
            hypotheses.append(Hypothesis(name, holds, f"{measured:.6g}, claimed <= {claimed:.6g}"))
    return hypotheses


def _of_skewed_noise(statement: Statement, law: noise.Law) -> list[Hypothesis]:
    """Test skewed noise for the properties that the noise ± b has by construction."""
    rarer = law.probabilities[0]
    mean = np.linalg.norm(law.probabilities @ law.values)
    size = law.probabilities @ np.linalg.norm(law.values, axis=1)
    hypotheses = [Hypothesis("noise with mean 0", bool(rarer > 0 and mean <= 1e-12 * size), f"‖E noise‖ = {mean:.3g}")]
    if statement.has_symmetric_noise:
        detail = f"SYMMETRIC_NOISE = True, and a value has the probability {rarer:.6g}"
        hypotheses.append(Hypothesis("symmetric noise", bool(rarer == 0.5), detail))
    return hypotheses


_evaluate_workers = jit_fast_compile(functions.of_workers, static_argnames="family")
