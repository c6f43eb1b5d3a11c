"""Check the theory in every step of a training run, with any model.

The live checks test the identities and pathwise inequalities of the theory while a run
proceeds. Use them to find out whether a method does what it declares, and how far its
views are from the global parameters. `check_run` runs the algorithm and returns a
report:

    print(live.check_run(algorithm, params, data, num_steps=200, key=key))

To add the checks to your own call of `run.run`, use these functions instead:

    checks = live.checks(algorithm, params)
    measured = {live.NAME: live.metric(checks, 10)}
    result = run.run(algorithm, params, data, ..., metrics=measured, watch=live.Watch(checks))
    verdicts = live.verdicts(checks, result.history[live.NAME][1])

Each check compares the two sides of a statement within one step. It reads x_t, x_{t+1},
the states before and after the step, the step's `Info` and the step's key. The run
carries only a small record for each check: the worst step so far, and the first step
that violated the check.

Which checks apply depends on the variant's route, its `INVARIANTS`, the annotations of
its state and the types of its parts. The other checks are skipped, and the report says
why. For statements that need many runs, or ∇f on all data at every view, use
`elastic-jax prove`.

The checks take a few passes over the active workers' rows, which costs less than one
additional gradient of a CNN. `check_run` also measures `metrics.curvature_distance`, at
most once in 13 steps.

A model with more than 2²⁰ parameters is compared on a fixed sample: up to 8,192 evenly
spaced entries of each leaf with more than 16,384, and all entries of the other leaves. A
fault that touches only entries outside the sample goes unnoticed, unless it breaks a
bound. Finiteness, distances and bounds always cover the whole model, and
`all_entries=True` compares all entries.

Some states hold tables, such as a server's snapshots or a ring buffer of past
parameters. A table is "large" if it has more than 8 rows, and more than two rows for
each active worker. Small tables are compared in full in every step. A step reads only a
few rows of a large table, so that the cost of the checks does not grow with the table.
For a large table with r rows, and k active workers in a step:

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

The report names the step in which the damage was found. If x is a sum over all rows,
the other checks use the last computed x plus the updates since then.

Two kinds of damage can go unnoticed in a large table:

- damage to a row that is overwritten before it is used or its turn comes, such as the
  row of a worker that is stopped;
- errors that cancel between two computations of a sum.

Checkpoints include the fingerprints, so damage just before a checkpoint is found when
the run resumes. If a checkpoint does not have fingerprints, the first step after it
computes them, and does not compare the large tables with their earlier values.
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
from proofs_check.live import answer, carried as carry, places, sums, verdict as judged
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
    RunSummary as RunSummary,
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
"""The name to give the metric in `run.run`, so that `Watch` can find it."""


def checks(
    algorithm: Algorithm, params: Params, problem: Problem | None = None, *, all_entries: bool = False
) -> tuple[Check, ...]:
    """Return the checks for a run of `algorithm`, to pass to `metric` and `Watch`.

    The result includes the checks that are skipped, each with its reason.

    Args:
        algorithm: the result of a variant's `build`.
        params: [...], the parameters of the run. Only their shapes matter.
        problem: the problem of the run. It adds a check of the descent lemma, if the
            smoothness L is known and the training set is small.
        all_entries: compare every entry of a model with more than 2²⁰ parameters, instead
            of a sample. The step then needs memory for its old and its new state.
    """
    return chosen(algorithm, params, problem, all_entries=all_entries)


def metric(checks: Sequence[Check], every: int = 1) -> Metric:
    """Return a metric for `run.run` that makes the checks in every step.

    The metric reports the records of the checks every `every` steps. A resumed run
    continues with the checks that it began with, even if this version of the library
    would choose other checks.
    """
    labels = [check.label for check in checks if check.measure is not None]
    live_metric = _metric_for_labels(checks, every, [carry.DISTANCES, carry.SUMS, carry.PLACES, carry.TURNS, *labels])
    live_metric.resumed = partial(_resume_metric, checks, every)
    return cast(Metric, live_metric)


def _resume_metric(checks: Sequence[Check], every: int, leaves: Sequence[str], recorded: Any) -> Any:
    """Return the metric that a stored run began with, or None for a new run.

    The checks are identified from the leaves of the saved measurements. If there are no
    measurements, they are taken from the run's record.
    """
    if leaves:
        sum_names = [leaf.partition(".")[2] for leaf in leaves if leaf.startswith(f"{carry.SUMS}.")]
        return _metric_for_labels(checks, every, [leaf.partition(".")[0] for leaf in leaves], sum_names)
    if isinstance(recorded, dict) and "checks" in recorded:  # it was stopped before it saved a measurement
        places = [carry.PLACES] if "all_entries" in recorded else []
        turns = [carry.TURNS] if "is_moving" in recorded else []
        return _metric_for_labels(checks, every, [carry.DISTANCES, carry.SUMS, *places, *turns, *recorded["checks"]])
    return None


def _metric_for_labels(
    checks: Sequence[Check], every: int, labels: Sequence[str], sum_names: Iterable[str] = sums.NAMES
) -> Any:
    """Return the metric, with a record for each label that belongs to a check."""
    pairs = zip(carry.labels_among(checks, labels), checks, strict=True)
    measures = {label: check.measure for label, check in pairs if label is not None}
    plan = next((check.plan for check in checks if check.plan is not None), None)
    keywords: dict[str, Any] = {"measures": measures} if plan is None else {"measures": measures, "plan": plan}
    variant = carry.variant_of(measures.values())
    if carry.SUMS in labels:
        keywords["variant"] = variant

    n = max((check.num_workers for check in checks), default=1)
    start: Any = carry.start
    has_places = carry.PLACES in labels
    if carry.DISTANCES in labels:
        start = partial(carry.start_with_summary, num_workers=n, sum_names=tuple(sum_names), has_places=has_places)
    has_turns = carry.TURNS in labels and variant is not None and variant.is_sampled
    if has_turns:
        start = partial(start, has_turns=True)
    running = Running(partial(start, **keywords), partial(carry.update, **keywords, every=every), carry.read)

    described: dict[str, Any] = {"checks": sorted(measures), "every": every}
    if has_places:  # so that a run cannot begin on a sample, and end with an answer for all entries
        described["all_entries"] = variant is None or not variant.is_sampled
    if has_turns:
        described["is_moving"] = True
    live_metric = descriptions.remember(metrics.metric(running, every), "live.metric", described)
    live_metric.begun = plan and partial(carry.begun, plan=plan)
    return live_metric


class Watch:
    """Report violated checks while a run proceeds. Pass it as `watch` to `run.run`.

    Each violated check is reported once, after the chunk of steps that violated it.
    """

    def __init__(self, checks: Sequence[Check], tell: Callable[[str], None] | None = None) -> None:
        """Send each report to `tell(text)`, or issue a warning if `tell` is None."""
        self._tell = partial(warnings.warn, stacklevel=2) if tell is None else tell
        self._checks = tuple(checks)
        self._reported = set[str]()

    def __call__(self, num_steps: int, carried: dict[str, PyTree]) -> None:
        """Report the violations that are new since the last call.

        `carried` maps the name of each metric to the value that the metric carries
        after `num_steps` steps.
        """
        del num_steps
        for check, label in zip(self._checks, carry.labels_among(self._checks, carried[NAME]), strict=True):
            is_watched = carry.is_made(check, carried[NAME]) and check.label not in self._reported
            record = carried[NAME].get(label) if is_watched else None
            if record is not None and np.any(np.asarray(record.first_violated) >= 0):
                self._reported.add(check.label)
                place = carry.place_of(carried[NAME], label)
                self._tell(judged.describe_violation(_verdict_with_place(check, record, place)))


def _verdict_with_place(check: Check, record: Record, place: np.ndarray | None, resolution: float = np.inf) -> Verdict:
    """Return the verdict on a check; its reason names the place of the first violation.

    `place` is int32[], or [S] with seeds, or None if the run does not record places.
    """
    found = judged.verdict(check, record, resolution)
    variant = carry.variant_of([check.measure])
    if found.first_violated is None or place is None or variant is None:
        return found
    seed = np.argmax(np.atleast_1d(record.first_violated) == found.first_violated)
    where = places.describe(variant.params, int(np.atleast_1d(place)[seed]))
    return found._replace(reason="; ".join(filter(None, [where, found.reason])))


def verdicts(checks: Sequence[Check], values: PyTree) -> list[Verdict]:
    """Return the verdict on each check at the end of a run.

    Args:
        checks: the checks that were given to `metric`.
        values: the measurements of that metric, as {label: `Record`}. The arrays have
            the shape [m] for m measurements, or [S, m] with S seeds.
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
        place = carry.place_of(values, label)
        last_place = None if place is None else place[..., -1]
        found = _verdict_with_place(check, record, last_place, float(np.max(np.asarray(resolutions)[..., -1])))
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
    all_entries: bool = False,
    **options: Any,
) -> RunSummary:
    """Run an algorithm, check every step, and report on its elastic consistency.

    Print the returned `Summary` to see the verdict on each check, how far the views are
    from x, and what follows for convergence. `Summary.is_consistent` says whether the
    run is shown to be elastically consistent.

    Args:
        algorithm: the result of a variant's `build`.
        params: [...], the initial parameters.
        data: the training data, as in `run.run`.
        problem: the problem of the run. It can add the descent lemma, as in `checks`.
            The convergence theorem is evaluated too if L and σ² are among the problem's
            constants, or are measured by the metrics "curvature" and "grad_variance".
        every: >= 1, the number of steps between two points of the figure. The constant
            B and the verdicts always cover all steps.
        all_entries: compare every entry of a large model instead of a sample; see `checks`.
        **options: arguments of `run.run`, which requires `num_steps` and `key`. With a
            `run_dir`, the files of `Summary.save` are written there too.

    Raises:
        Diverged: a loss is not finite. The other errors of `run.run` can occur too.
    """
    run_checks = checks(algorithm, params, problem, all_entries=all_entries)
    all_metrics = {**(options.pop("metrics", None) or {}), NAME: metric(run_checks, every)}
    extra_metrics = answer.extra_metrics(algorithm, run_checks, problem, every, all_metrics, options.get("run_dir"))
    all_metrics = extra_metrics | all_metrics
    result = run.run(algorithm, params, data, metrics=all_metrics, **{"watch": Watch(run_checks)} | options)
    found = verdicts(run_checks, result.history[NAME][1])
    summary = _summary_of(algorithm, params, result, found, problem, all_entries=all_entries)
    if not isinstance(options.get("run_dir"), Scratch | None):
        summary.save(options["run_dir"])
    return summary
