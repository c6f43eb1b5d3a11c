"""List a variant for each relaxation in Table 1 of arXiv 2001.05918 (recalled), and two without a bound."""

from dataclasses import dataclass
from typing import Any

from elastic_jax import algorithms, barriers, compressors, crashes, delays, drops, reads
from elastic_jax.base import Algorithm, Constants, Oracle
from experiments.parts import full_gradients
from experiments.parts.labels import Labels

LABELS = Labels(
    {
        "messages late, stand-ins": "messages late, substituted gradients",
        "top 5 %, no memory": "top 5 %, no error feedback",
    }
)


@dataclass(frozen=True)
class Relaxation:
    """One variant with its part."""

    name: str
    title: str
    """Its id in points.csv, which is shown through `LABELS`."""
    variant: str
    """One of `algorithms`."""
    arguments: dict[str, Any]
    """Arguments of `build` other than the oracle, the number of workers and the step size."""
    grows: bool = False
    """True if no constant B exists."""
    is_single_step: bool = False
    """True if a step applies one gradient without the factor 1/n, so that its α is 1/n of the others'."""
    loses: bool = False
    """True if it loses gradients, and so is measured against the sequence of full gradients."""
    needs_variance: bool = False
    """True if the paper's bound is in terms of σ. It then needs a step size that is small for L, which is unknown."""

    def build(self, oracle: Oracle, *, num_workers: int, step_size: float) -> Algorithm:
        """Build the algorithm. `step_size` is the step size for one step of all workers."""
        size = self.step_size(step_size, num_workers)
        build = algorithms.variant(self.variant).build
        algorithm: Algorithm = build(oracle, num_workers=num_workers, step_size=size, **self.arguments)
        return full_gradients.tracked(algorithm, step_size=size) if self.loses else algorithm

    def step_size(self, step_size: float, num_workers: int) -> float:
        """Return the α of one step of this variant."""
        return step_size / num_workers if self.is_single_step else step_size

    def bound_by_variance(self, variance: float, algorithm: Algorithm) -> float | None:
        """Return the paper's bound in σ² as if its condition on α held: the declared bound for an L close to 0."""
        if not self.needs_variance:
            return None
        assumed = Constants(smoothness=1e-9, grad_variance=variance, heterogeneity=0.0)
        return algorithm.consistency_bound(assumed, {})


def relaxations() -> tuple[Relaxation, ...]:
    """Return all relaxations in the order of the figure."""
    drop = drops.random(0.2)
    top = compressors.top_k(0.05)
    barrier = barriers.own_norm_squared(0.5)
    delay = delays.uniform(4)
    sign = compressors.scaled_sign()
    scheduler = {"barrier": barrier, "leaf_order": "names"}  # the bounds hold for every order in which layers arrive
    return (
        Relaxation(
            "shared_memory", "shared memory, τ = 8", "shared_memory_sgd", {"reads": reads.ages(8)}, is_single_step=True
        ),
        Relaxation("late", "messages late, τ = 4", "asynchronous_sgd", {"delays": delay}),
        Relaxation(
            "late_stand_ins",
            "messages late, stand-ins",
            "asynchronous_sgd",
            {"delays": delay, "substitute": True},
            needs_variance=True,
        ),
        Relaxation("crashes", "crashes, f = 2", "crash_sgd", {"crashes": crashes.random(2, rate=0.05)}),
        Relaxation("drops", "drops sent again, q = 0.2", "lossy_sgd", {"drops": drop}),
        Relaxation("top_k", "top 5 %, error feedback", "synchronous_sgd", {"compressor": top, "error_feedback": True}),
        Relaxation(
            "sign", "scaled sign, error feedback", "synchronous_sgd", {"compressor": sign, "error_feedback": True}
        ),
        Relaxation("norm_bounded", "scheduler, norm-bounded", "elastic_scheduling_sgd", scheduler),
        Relaxation(
            "variance_bounded",
            "scheduler, variance-bounded",
            "elastic_scheduling_sgd",
            {**scheduler, "substitute": True},
            needs_variance=True,
        ),
        Relaxation("lost", "drops lost, q = 0.2", "lossy_sgd", {"drops": drop, "piggyback": False}, grows=True),
        Relaxation(
            "top_k_forgets", "top 5 %, no memory", "synchronous_sgd", {"compressor": top}, grows=True, loses=True
        ),
    )
