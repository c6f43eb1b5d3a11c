"""Check the theory's identities and pathwise inequalities in every step of a run, with any model.

    print(live.check_run(algorithm, params, data, num_steps=200, key=key))

The same in parts:

    checks = live.checks(algorithm, params)
    measured = {live.NAME: live.metric(checks, 10)}
    result = run.run(algorithm, params, data, ..., metrics=measured, watch=live.Watch(checks))
    verdicts = live.verdicts(checks, result.history[live.NAME][1])

Each check compares two sides of a statement within one step, from x_t, x_{t+1}, both states, the step's `Info` and its
key. Only a small record per check is carried through the run: its worst step so far and the first that violated it.
The variant's route, its `INVARIANTS`, the annotations of its state and the types of its parts decide which checks
apply; the others are skipped, with the reason. For statements that need many runs, or ∇f on all data at every view, use
`elastic-jax prove`.

Where few workers are active, checks read only a few rows of a large table; `tables` says what is checked when.

Cost: a few passes over the active rows, less than one additional gradient of a CNN. `check_run` also measures
`metrics.curvature_distance`, in at most every 13th step.

A table of the state, such as a server's snapshots or a ring of past parameters, is "large" if it has more than 8 rows
and more than two for each active worker. Small tables are compared whole in every step. Of a large one with r rows, a
step with k active workers reads only a few, so that the checks do not cost more as it grows:

----------------------------------------------  ------------------------------------------------------  ----------------
what                                            is checked                                              a violation is
                                                                                                        reported
----------------------------------------------  ------------------------------------------------------  ----------------
rows that the step writes                       in that step, up to rounding                            at once
views that come from a table                    in that step: bit for bit against a 32-bit fingerprint  at once
                                                of the row as it was written, or up to rounding if
                                                they are a worker's own parameters
idle rows of snapshots, rings and error         against their fingerprints: one row per step in turn,   within r steps
  memories; with a route, also of the workers'  and all after the last step
  own parameters
sums over all rows: x in a swarm, in            every ⌈r/k⌉ steps and after the last step, for all      within ⌈r/k⌉
  asynchronous gossip and EASGD, and in a       steps since the time before                             steps
  shared memory with error feedback; the mean
  of SCAFFOLD's controls and of ADSAGA's
  tables

The reported step is that in which the damage was found. Where x is such a sum, the other checks use the last computed x
plus the updates since. Two kinds of damage can go unnoticed: to a row that is overwritten before its turn without
having been used, as for a worker that is stopped; and errors that cancel between two computations of a sum.

Checkpoints include the fingerprints, so that damage just before one is found when the run resumes. If a checkpoint has
none, the first step after it takes them, and does not compare the large tables with earlier ones.
"""

import warnings
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, cast

import numpy as np

from elastic_jax import metrics, run
from elastic_jax._core import descriptions
from elastic_jax.base import Algorithm, Params, Problem, PyTree
from elastic_jax.metrics import Metric, Running
from elastic_jax.run._scratch import Scratch
from proofs_check.live import answer, carried as carry, sums, verdict as judged
from proofs_check.live.carried import (
    Check as Check,
    Record as Record,
)
from proofs_check.live.chosen import chosen
from proofs_check.live.constant import constant as constant
from proofs_check.live.rate import (
    TERMS as TERMS,
    rate as rate,
    rate_terms as rate_terms,
)
from proofs_check.live.summary import (
    Summary as Summary,
    of_run as _summary_of,
)
from proofs_check.live.variant import is_out_of_reach as _is_out_of_reach
from proofs_check.live.verdict import (
    Verdict as Verdict,
    as_json as as_json,
    exit_status as exit_status,
    table as table,
)
from proofs_check.recorded.bounds import Bound as Bound

NAME = carry.NAME
"""The name under which the metric must be passed to `run.run`, so that `Watch` finds it."""


def checks(algorithm: Algorithm, params: Params, problem: Problem | None = None) -> tuple[Check, ...]:
    """Return the checks for a run of `algorithm`, including those that are skipped, with the reason.

    Args:
        algorithm: returned by a variant's `build`.
        params: [...], the parameters of the run; only their shapes matter.
        problem: adds the descent lemma, if the smoothness L is known and the training data are small.
    """
    return chosen(algorithm, params, problem)


def metric(checks: Sequence[Check], every: int = 1) -> Metric:
    """Return a metric that makes the checks in every step of a run and reports their records every `every` steps.

    A resumed run continues with the checks that it began with, also if this version of the library has others.
    """
    labels = [check.label for check in checks if check.measure is not None]
    live_metric = _metric_for_labels(checks, every, [carry.DISTANCES, carry.SUMS, *labels])
    live_metric.resumed = partial(_resume_metric, checks, every)
    return cast(Metric, live_metric)


def _resume_metric(checks: Sequence[Check], every: int, leaves: Sequence[str], recorded: Any) -> Any:
    """Return the metric of a stored run, from the leaves of its measurements or else its record; None if it is new."""
    if leaves:
        sum_names = [leaf.partition(".")[2] for leaf in leaves if leaf.startswith(f"{carry.SUMS}.")]
        return _metric_for_labels(checks, every, [leaf.partition(".")[0] for leaf in leaves], sum_names)
    if isinstance(recorded, dict) and "checks" in recorded:  # it was stopped before it saved a measurement
        return _metric_for_labels(checks, every, [carry.DISTANCES, carry.SUMS, *recorded["checks"]])
    return None


def _metric_for_labels(
    checks: Sequence[Check], every: int, labels: Sequence[str], sum_names: Iterable[str] = sums.NAMES
) -> Any:
    """Return the metric with a record under each of these labels that belongs to a check."""
    pairs = zip(carry.labels_among(checks, labels), checks, strict=True)
    measures = {label: check.measure for label, check in pairs if label is not None}
    plan = next((check.plan for check in checks if check.plan is not None), None)
    keywords: dict[str, Any] = {"measures": measures} if plan is None else {"measures": measures, "plan": plan}
    if carry.SUMS in labels:
        keywords["variant"] = carry.variant_of(measures.values())

    n = max((check.num_workers for check in checks), default=1)
    start: Any = carry.start
    if carry.DISTANCES in labels:
        start = partial(carry.start_with_summary, num_workers=n, sum_names=tuple(sum_names))
    running = Running(partial(start, **keywords), partial(carry.update, **keywords, every=every), carry.read)

    live_metric = descriptions.remember(
        metrics.metric(running, every), "live.metric", {"checks": sorted(measures), "every": every}
    )
    live_metric.begun = plan and partial(carry.begun, plan=plan)
    return live_metric


class Watch:
    """Report violated checks during a run: pass it as `watch` to `run.run`.

    Each violated check is reported once, after the chunk of steps in which it is violated.
    """

    def __init__(self, checks: Sequence[Check], tell: Callable[[str], None] | None = None) -> None:
        """`tell(text)` receives each report; None issues a warning instead."""
        self._tell = partial(warnings.warn, stacklevel=2) if tell is None else tell
        self._checks = tuple(checks)
        self._reported = set[str]()

    def __call__(self, num_steps: int, carried: dict[str, PyTree]) -> None:
        """Report new violations in `carried`, the values that metrics carry after `num_steps` steps, by name."""
        del num_steps
        for check, label in zip(self._checks, carry.labels_among(self._checks, carried[NAME]), strict=True):
            is_watched = carry.is_made(check, carried[NAME]) and check.label not in self._reported
            record = carried[NAME].get(label) if is_watched else None
            if record is not None and np.any(np.asarray(record.first_violated) >= 0):
                self._reported.add(check.label)
                self._tell(judged.describe_violation(judged.verdict(check, record)))


def verdicts(checks: Sequence[Check], values: PyTree) -> list[Verdict]:
    """Return the verdict on each check at the end of a run.

    Args:
        checks: those given to `metric`.
        values: measurements of that metric, {label: `Record` of [m] or [S, m]} for m measurements and S seeds.
    """
    variant = carry.variant_of(check.measure for check in checks)
    counts = (record[-1] for label, record in values.items() if label in carry.labels_among(checks, values))
    num_steps = max((int(np.max(count)) for count in counts), default=0)

    def verdict(check: Check, label: str | None) -> Verdict:
        if label is None or not carry.is_made(check, values):
            reason = check.reason if check.measure is None else "the run began without this check"
            return judged.verdict(check._replace(reason=reason), None)
        record = Record(*(np.asarray(part)[..., -1] for part in values[label]))  # type: ignore[arg-type]
        resolutions = values.get(carry.RESOLUTIONS, {}).get(label, [np.inf])
        found = judged.verdict(check, record, float(np.max(np.asarray(resolutions)[..., -1])))
        if found.statement == "EC:X1" and found.verdict == "holds" and variant and _is_out_of_reach(variant, num_steps):
            return found._replace(verdict="vacuous", reason="no run of this length could exceed the bound")
        return found

    return list(map(verdict, checks, carry.labels_among(checks, values)))


def check_run(
    algorithm: Algorithm,
    params: Params,
    data: PyTree = (),
    *,
    problem: Problem | None = None,
    every: int = 10,
    **options: Any,
) -> Summary:
    """Run an algorithm, check every step, and say whether the run is elastically consistent.

    Args:
        algorithm: returned by a variant's `build`.
        params: [...], the starting point.
        data: as in `run.run`.
        problem: as in `checks`. With L and σ² among its constants, or the metrics "curvature" and "grad_variance",
            the convergence theorem is evaluated, too.
        every: >= 1, steps between two points of the figure. B and the verdicts are of all steps.
        **options: of `run.run`, which needs `num_steps` and `key`. A `run_dir` also gets the files of `Summary.save`.

    Raises:
        Diverged: a loss is not finite; and the other errors of `run.run`.
    """
    run_checks = checks(algorithm, params, problem)
    all_metrics = {**(options.pop("metrics", None) or {}), NAME: metric(run_checks, every)}
    extra_metrics = answer.extra_metrics(algorithm, run_checks, problem, every, all_metrics, options.get("run_dir"))
    all_metrics = extra_metrics | all_metrics
    result = run.run(algorithm, params, data, metrics=all_metrics, **{"watch": Watch(run_checks)} | options)
    summary = _summary_of(algorithm, params, result, verdicts(run_checks, result.history[NAME][1]), problem)
    if not isinstance(options.get("run_dir"), Scratch | None):
        summary.save(options["run_dir"])
    return summary
