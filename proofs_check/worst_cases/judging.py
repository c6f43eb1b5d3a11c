"""Judge a problem that a search proposes, by rerunning it and applying the rules of `evidence`."""

import functools
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np

from proofs_check import evidence
from proofs_check.own import accuracy, checks, facts, noise
from proofs_check.own.evaluation import Sides
from proofs_check.own.statements import Statement
from proofs_check.record import Hypothesis, Judgement
from proofs_check.report import Outcome
from proofs_check.worst_cases import properties, saved, scans
from proofs_check.worst_cases.saved import Instance

MOST_SEEDS = 2**17
WORK = 200_000_000
"""Budget for the number of gradient entries in a sample.

A sample that exceeds the claim grows until it refutes the claim, has `MOST_SEEDS` runs,
or reaches this budget.
"""


def judged(statement: Statement, instance: Instance, setting: str, tests: Sequence[Hypothesis] = ()) -> Judgement:
    """Run an instance in its own dimension, and return its check. `tests` are additional hypotheses."""
    sides = saved.run(statement, instance)
    statement = saved.sized(statement, instance)
    method = saved.method_of(statement, instance)
    paths = saved.batches(statement, instance)[0]

    @functools.cache
    def rounding_errors() -> np.ndarray:
        problem = statement, method, instance.family, scans.rows(instance.member, None), paths
        first_batch = Sides(
            sides.left[None, : paths.num_runs], sides.right[None, : paths.num_runs], sides.second_moment
        )
        return accuracy.errors(*problem, first_batch, seed=instance.seed)[0]

    known = checks.Known(rounding_errors, partial(facts.is_one_sided, statement, method))
    skewed = noise.law(instance.member) if noise.is_skewed(instance.member) else None
    judge = partial(checks.judged, statement, method.name, setting, tests, chosen=paths, skewed=skewed)
    check = judge(sides, known=known)
    if (check.ratio or 0.0) >= evidence.TIGHT and sides.left[0].size > 1:
        known = known._replace(counts=facts.counting(statement, statement.methods[instance.method]))
        check = judge(sides, known=known)

    max_seeds = min(MOST_SEEDS, WORK // scans.work(statement, paths._replace(num_runs=1)))
    while _needs_more_seeds(check) and 2 * check.seeds <= max_seeds and known.is_one_sided():
        check = judge(saved.run(statement, instance, num_seeds=2 * check.seeds), known=known)
    return check


def _needs_more_seeds(check: Judgement) -> bool:
    """Return whether a sample exceeds the claim by two standard errors, so that a larger one could refute it."""
    return not check.is_exact and check.verdict in ("holds", "undecided") and (check.slack or 0.0) < -2


def outcome(statement: Statement, files: Sequence[Path]) -> Outcome:
    """Check a statement on saved problems only."""
    started_at = time.perf_counter()
    records = []
    for file in files:
        instance = saved.load(file)
        sized = saved.sized(statement, instance)
        tests = [*checks.assumptions(sized, sized.methods[instance.method]), *properties.of_class(sized, instance)]
        if isinstance(statement.dimension, int):
            detail = f"the problem has d = {sized.dim}"
            tests.append(Hypothesis(f"d = {statement.dimension}", sized.dim == statement.dim, detail))
        records.append(judged(statement, instance, f"{instance.method} on {file.name}", tests))
    return Outcome(statement.name, records, [], time.perf_counter() - started_at)
