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
"""τ in sweeps of another parameter."""
KEPT = 0.1
"""1 - γ of top-k in sweeps of another parameter."""


Parts = tuple[str, dict[str, Any]]
"""A variant of `algorithms`, and the arguments of its `build` other than the oracle, the workers and the step size."""


@dataclass(frozen=True)
class Sweep:
    """One relaxation at growing strength."""

    name: str
    title: str
    law: str
    """Formula of the declared B."""
    symbol: str
    """Symbol of the parameter."""
    values: tuple[float, ...]
    parts: Callable[[float], Parts]
    """Returns the variant at a value."""
    paper: Callable[[float, int], float] | None = None
    """`paper(value, d)` returns the paper's constant over M, if it differs."""
    is_over_workers: bool = False
    """True if the parameter is n."""
    is_linear: bool = False
    """True if equal gradients attain the law, and independent ones its square root."""
    looks: bool = False
    """True if the schedule depends on norms, so that problems cannot be combined."""

    def build(self, oracle: Oracle, value: float, num_workers: int, step_size: float) -> Algorithm:
        """Build the algorithm at one value of the parameter."""
        variant, arguments = self.parts(value)
        build = algorithms.variant(variant).build
        return build(oracle, num_workers=num_workers, step_size=step_size, **arguments)

    def num_workers(self, value: float, default: int) -> int:
        """Return the number of workers at this value."""
        return int(value) if self.is_over_workers else default


OURS = ("drops", "late_and_lost", "memory_late", "memory_shared")
"""Sweeps whose laws were derived in this project, and are not attributed to the paper."""


def sweeps() -> tuple[Sweep, ...]:
    """Return all sweeps in the order of the table."""
    return (
        Sweep("messages", "messages late", "(n − 1) τ M / n", "τ", (1, 2, 4, 8, 16), _messages, is_linear=True),
        Sweep("stand_ins", "messages late, stand-ins", "1.5 (n − 1) τ σ / n", "τ", (1, 2, 4, 8, 16), _stand_ins),
        Sweep(
            "server",
            "server, one gradient a step",
            "(n − 1) M",
            "n",
            (2, 4, 8, 16, 32),
            _server,
            is_over_workers=True,
            is_linear=True,
        ),
        Sweep("shared_memory", "shared memory", "τ M", "τ", (1, 2, 4, 8, 16), _shared_memory, paper=_shared_memory_law),
        Sweep("crashes", "crashes", "f M / n", "f", (1, 2, 3, 4, 6), _crashes, is_linear=True),
        Sweep("budget", "at most f missing", "f M / n", "f", (1, 2, 4, 8, 16), _budget),
        Sweep(
            "drops", "drops, sent again", "M √((n−1)q + (n−1)²q²) / (n(1−q))", "q", (0.05, 0.1, 0.2, 0.4, 0.8), _drops
        ),
        Sweep("late_and_lost", "messages late and lost", "((n − 1) τ + f) M / n", "f", (1, 4, 16, 64), _late_and_lost),
        Sweep(
            "memory",
            "error feedback",
            "b(γ) M",
            "1 − γ",
            (0.5, 0.2, 0.1, 0.04, 0.02),
            _memory,
            paper=_memory_law,
        ),
        Sweep("memory_late", "error feedback, late", "((n − 1) τ / n + b(γ)) M", "τ", (1, 4, 16, 64), _memory_late),
        Sweep(
            "memory_shared",
            "error feedback, shared memory",
            "(n b(γ) + τ (1 + b(γ))) M",
            "n",
            (1, 2, 4, 8, 16),
            _memory_shared,
            is_over_workers=True,
        ),
        Sweep(
            "norm_bounded",
            "scheduler, norm-bounded",
            "β M",
            "β",
            (0.13, 0.26, 0.38, 0.51, 0.63, 0.76),
            _norm_bounded,
            looks=True,
        ),
        Sweep(
            "variance_bounded",
            "scheduler, variance-bounded",
            "1.5 (n − 1) σ / n",
            "late fraction",
            (0.125, 0.25, 0.5, 0.75),
            _variance_bounded,
        ),
    )


def _messages(value: float) -> Parts:
    return "asynchronous_sgd", {"delays": delays.constant(int(value))}


def _stand_ins(value: float) -> Parts:
    return "asynchronous_sgd", {"delays": delays.constant(int(value)), "substitute": True}


def _server(_: float) -> Parts:
    return "parameter_server_sgd", {"clock": clocks.constant()}


def _shared_memory(value: float) -> Parts:
    return "shared_memory_sgd", {"reads": reads.ages(int(value))}


def _crashes(value: float) -> Parts:
    return "crash_sgd", {"crashes": crashes.worst(int(value))}


def _budget(value: float) -> Parts:
    return "lossy_sgd", {"drops": drops.random(0.5), "max_missing": int(value)}


def _drops(value: float) -> Parts:
    return "lossy_sgd", {"drops": drops.random(value)}


def _late_and_lost(value: float) -> Parts:
    return "asynchronous_sgd", {"delays": delays.constant(LATE), "drops": drops.random(0.5), "max_lost": int(value)}


def _memory(value: float) -> Parts:
    return "synchronous_sgd", {"compressor": compressors.top_k(value), "error_feedback": True}


def _memory_late(value: float) -> Parts:
    return "asynchronous_sgd", {"delays": delays.constant(int(value)), **_memory(KEPT)[1]}


def _memory_shared(_: float) -> Parts:
    return "shared_memory_sgd", {"reads": reads.ages(LATE), **_memory(KEPT)[1]}


def _norm_bounded(value: float) -> Parts:
    return "elastic_scheduling_sgd", {"barrier": barriers.missing_norm(value)}


def _variance_bounded(value: float) -> Parts:
    return "elastic_scheduling_sgd", {"barrier": barriers.number(1 - value), "substitute": True}


def _shared_memory_law(value: float, dim: int) -> float:
    """√d τ."""
    return float(dim**0.5 * value)


def _memory_law(value: float, _: int) -> float:
    """√((2 - γ) γ / (1 - γ)³)."""
    return float(((1 + value) * (1 - value) / value**3) ** 0.5)
