"""Sweep the parameter of each relaxation whose elastic constant follows a law in one parameter.

B is in gradient units, M² >= E‖g‖², σ² the variance of g, n workers, d dimensions, γ the fraction that compression
loses, b(γ) = √γ / (1 - √γ). The laws are those that the variants declare. If the paper (arXiv 2001.05918 (recalled),
Table 1) has a larger constant, it is listed as well.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from elastic_jax import algorithms, barriers, clocks, compressors, crashes, delays, drops, reads
from elastic_jax.base import Algorithm, Oracle

LATE = 2
"""The delay τ that is used while another parameter is swept."""
KEPT = 0.1
"""The fraction 1 - γ that top-k keeps while another parameter is swept."""


@dataclass(frozen=True)
class Sweep:
    """A sweep over the strength of one relaxation."""

    name: str
    title: str
    law: str
    """Formula of the declared B."""
    symbol: str
    """Symbol of the parameter."""
    values: tuple[float, ...]
    variant: str
    """One of `algorithms`."""
    arguments: Callable[[Any], dict[str, Any]]
    """Maps a value to the arguments of `build`, except the oracle, the number of workers and the step size."""
    paper: Callable[[float, int], float] | None = None
    """`paper(value, d)` returns the paper's constant divided by M. None if it equals the declared one."""
    is_over_workers: bool = False
    """True if the parameter is n."""
    is_linear: bool = False
    """True if equal gradients attain the law, and independent gradients attain its square root."""
    looks: bool = False
    """True if the schedule depends on norms, so that problems cannot be combined."""

    def build(self, oracle: Oracle, value: float, num_workers: int, step_size: float) -> Algorithm:
        """Build the algorithm at one value of the parameter."""
        build = algorithms.variant(self.variant).build
        return build(oracle, num_workers=num_workers, step_size=step_size, **self.arguments(value))

    def num_workers(self, value: float, default: int) -> int:
        """Return the number of workers at this value."""
        return int(value) if self.is_over_workers else default


OURS = ("drops", "late_and_lost", "memory_late", "memory_shared")
"""Sweeps whose laws were derived in this project, and are not attributed to the paper."""


def sweeps() -> tuple[Sweep, ...]:
    """Return all sweeps in the order of the table."""
    return (
        Sweep(
            "messages",
            "messages late",
            "(n − 1) τ M / n",
            "τ",
            (1, 2, 4, 8, 16),
            "asynchronous_sgd",
            lambda delay: {"delays": delays.constant(delay)},
            is_linear=True,
        ),
        Sweep(
            "stand_ins",
            "messages late, substituted gradients",
            "1.5 (n − 1) τ σ / n",
            "τ",
            (1, 2, 4, 8, 16),
            "asynchronous_sgd",
            lambda delay: {"delays": delays.constant(delay), "substitute": True},
        ),
        Sweep(
            "server",
            "server, one gradient a step",
            "(n − 1) M",
            "n",
            (2, 4, 8, 16, 32),
            "parameter_server_sgd",
            lambda _: {"clock": clocks.constant()},
            is_over_workers=True,
            is_linear=True,
        ),
        Sweep(
            "shared_memory",
            "shared memory",
            "τ M",
            "τ",
            (1, 2, 4, 8, 16),
            "shared_memory_sgd",
            lambda delay: {"reads": reads.ages(delay)},
            paper=lambda delay, dim: dim**0.5 * delay,
        ),
        Sweep(
            "crashes",
            "crashes",
            "f M / n",
            "f",
            (1, 2, 3, 4, 6),
            "crash_sgd",
            lambda number: {"crashes": crashes.worst(number)},
            is_linear=True,
        ),
        Sweep(
            "budget",
            "at most f missing",
            "f M / n",
            "f",
            (1, 2, 4, 8, 16),
            "lossy_sgd",
            lambda number: {"drops": drops.random(0.5), "max_missing": number},
        ),
        Sweep(
            "drops",
            "drops, sent again",
            "M √((n−1)q + (n−1)²q²) / (n(1−q))",
            "q",
            (0.05, 0.1, 0.2, 0.4, 0.8),
            "lossy_sgd",
            lambda rate: {"drops": drops.random(rate)},
        ),
        Sweep(
            "late_and_lost",
            "messages late and lost",
            "((n − 1) τ + f) M / n",
            "f",
            (1, 4, 16, 64),
            "asynchronous_sgd",
            lambda number: {"delays": delays.constant(LATE), "drops": drops.random(0.5), "max_lost": number},
        ),
        Sweep(
            "memory",
            "error feedback",
            "b(γ) M",
            "1 − γ",
            (0.5, 0.2, 0.1, 0.04, 0.02),
            "synchronous_sgd",
            _error_feedback,
            paper=_memory_law,
        ),
        Sweep(
            "memory_late",
            "error feedback, late",
            "((n − 1) τ / n + b(γ)) M",
            "τ",
            (1, 4, 16, 64),
            "asynchronous_sgd",
            lambda delay: {"delays": delays.constant(delay), **_error_feedback(KEPT)},
        ),
        Sweep(
            "memory_shared",
            "error feedback, shared memory",
            "(n b(γ) + τ (1 + b(γ))) M",
            "n",
            (1, 2, 4, 8, 16),
            "shared_memory_sgd",
            lambda _: {"reads": reads.ages(LATE), **_error_feedback(KEPT)},
            is_over_workers=True,
        ),
        Sweep(
            "norm_bounded",
            "scheduler, norm-bounded",
            "β M",
            "β",
            (0.13, 0.26, 0.38, 0.51, 0.63, 0.76),
            "elastic_scheduling_sgd",
            lambda share: {"barrier": barriers.missing_norm(share)},
            looks=True,
        ),
        Sweep(
            "variance_bounded",
            "scheduler, variance-bounded",
            "1.5 (n − 1) σ / n",
            "late fraction",
            (0.125, 0.25, 0.5, 0.75),
            "elastic_scheduling_sgd",
            lambda share: {"barrier": barriers.number(1 - share), "substitute": True},
        ),
    )


def _error_feedback(kept: float) -> dict[str, Any]:
    return {"compressor": compressors.top_k(kept), "error_feedback": True}


def _memory_law(value: float, _: int) -> float:
    """Return the paper's constant for error feedback, √((2 - γ) γ / (1 - γ)³), for `value` = 1 - γ."""
    return float(((1 + value) * (1 - value) / value**3) ** 0.5)
