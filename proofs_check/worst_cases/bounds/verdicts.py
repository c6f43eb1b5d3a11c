"""Judge the declared bound of a setting on its worst case, by the rules of `evidence`."""

from typing import Any, NamedTuple

from proofs_check import cases, evidence, kinds
from proofs_check.own import evaluation
from proofs_check.record import Hypothesis
from proofs_check.worst_cases import judging, saved
from proofs_check.worst_cases.bounds import exact, instances
from proofs_check.worst_cases.bounds.instances import HardestInstance


class Judged(NamedTuple):
    """An instance with its verdict."""

    instance: HardestInstance
    """The instance, with its ratio measured in a fresh run."""
    verdict: str
    """The verdict, as returned by `evidence.verdict`."""
    reason: str
    """Why it is undecided or skipped; otherwise empty."""
    limit: float | None
    """An upper bound on the ratio over all gradients, for the instance's T, n and d; None if unknown."""
    not_exact: tuple[str, ...]
    """The reasons why the limit is unknown."""
    covers: dict[str, Any]
    """{num_steps, num_workers, dimensions, scales, schedules}. The scale is M or σ."""

    @property
    def is_exact(self) -> bool:
        """True if the ratio equals the worst-case ratio to three digits."""
        return evidence.is_exact(self.instance.ratio, self.limit)


def judged(instance: HardestInstance) -> Judged:
    """Rerun an instance, and return its verdict."""
    instance = exact.with_tree_distances(instances.measured(instance))
    statement, problem = instances.problem(instance)
    case = instances.rerun(instance)
    averages = cases.averages_over(case.algorithm, int(case.trajectory.staleness.max()))
    hypotheses = [
        Hypothesis("a bound for each schedule", False, f"it is an average over `{name}`") for name in averages
    ]
    check = judging.judged(statement, problem, problem.method, hypotheses)

    paths = saved.paths_of(statement, problem)
    has_one_schedule = evaluation.has_one_schedule(statement, saved.method_of(statement, problem))
    limit_or_reasons = exact.limit(instance)
    limit, not_exact = (None, limit_or_reasons) if isinstance(limit_or_reasons, tuple) else (limit_or_reasons, ())
    covers = {
        "num_steps": paths.num_steps,
        "num_workers": statement.num_workers,
        "dimensions": (kinds.NUM_COORDINATES,),
        "scales": (1.0, 1.0),
        "schedules": "the only schedule" if has_one_schedule else "some schedules",
    }
    return Judged(instance, evidence.verdict(check, limit), check.reason, limit, not_exact, covers)
