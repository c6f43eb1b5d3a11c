"""Find reasons to doubt the last measurement of a stored run.

The run may have diverged, ended early, or solved a different problem than the runs that
it is compared with.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from elastic_jax._core import registry
from elastic_jax._metrics import crossings
from elastic_jax.run._results import SAMPLED, StoredRun, num_measured_steps

DISTANCE_BETWEEN = "consistency_distance_sq_between"
"""Name under which commands measure the consistency distance at additional steps.

The regular measurements may all fall just after an averaging.
"""
START_TOLERANCE = 0.01
"""Largest relative difference between two runs' objectives at the same parameters.

Within this tolerance, the runs may have the same problem. It is not 0, because the
examples that are left over when data are split depend on the number of workers.
"""
FAR_ABOVE = 2.0
"""Factor that decides whether an objective ends far above its start.

The rise has to exceed this factor times the magnitude of the starting value.
"""


def num_steps(run: StoredRun) -> int:
    """Return the number of steps that a run has taken, as far as its measurements show."""
    return num_measured_steps(run.history)


def curve(run: StoredRun, name: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the steps taken int64[m] and a metric's values float64[S, m, e].

    Each value is measured after that many steps. The final value is included.
    """
    steps, values = run.history[name]
    if name in run.final:
        end = num_steps(run)
        is_earlier = steps < end
        return np.append(steps[is_earlier], end), np.concatenate([values[:, is_earlier], run.final[name][:, None]], 1)
    return steps + (name in map(run.name_of, ("total_gradients", "total_bits", "total_seconds"))), values


def curve_for_plot(run: StoredRun, name: str) -> tuple[np.ndarray, np.ndarray]:
    """Return `curve`, with `DISTANCE_BETWEEN` merged into the consistency distance."""
    steps, values = curve(run, name)
    if name != "consistency_distance_sq" or DISTANCE_BETWEEN not in run.history:
        return steps, values
    more_steps, more_values = run.history[DISTANCE_BETWEEN]
    steps, indices = np.unique(np.append(steps, more_steps), return_index=True)
    return steps, np.concatenate([values, more_values], axis=1)[:, indices]


def lacks_final(run: StoredRun, metric: str) -> bool:
    """Return whether a finished run is missing a final value that the metric has."""
    name = run.name_of(metric) or metric
    part = run.config.get("measures", {}).get(name.partition(".")[0], {}).get("part", f"metrics.{metric}")
    measures_model = part.removeprefix("metrics.") in ("objective", "evaluate", "grad_norm_sq", "curvature")
    return measures_model and "metrics" in run.config and name not in run.final and early_end(run) is None


def mean_curve(run: StoredRun, metric: str) -> tuple[np.ndarray, np.ndarray]:
    """Return steps int64[m] and a metric's mean over seeds and entries float64[m].

    If the metric was not measured, m = 0.
    """
    name = run.name_of(metric)
    if name is None:
        return np.empty(0, np.int64), np.empty(0)
    steps, values = curve(run, name)
    with np.errstate(invalid="ignore", over="ignore"):  # of seeds that have diverged
        return steps, values.mean(axis=2).mean(axis=0)


def diverged_at(run: StoredRun) -> int | None:
    """Return the step at which a seed is known to have diverged, or None."""
    if (divergence := run.divergence) is not None:
        return divergence.step
    objectives = [mean_curve(run, name) for name in ("objective", SAMPLED)]
    found = [crossings.divergence_step(*objective) for objective in objectives]
    loss_step = crossings.divergence_step(*mean_curve(run, "loss"))
    finite_steps = np.concatenate([crossings.drop_non_finite(*objective)[0] for objective in objectives])
    # the loss is also NaN in a step in which no worker is active
    if loss_step is not None and not np.any(finite_steps >= loss_step):
        found.append(loss_step)
    return min((int(step) for step in found if step is not None), default=None)


class Rise(NamedTuple):
    """The first and the last value of a metric, averaged over seeds."""

    start: float
    end: float
    name: str
    """The name of the metric, in words."""


def objective_rise(history: Mapping[str, Any], final: Mapping[str, Any]) -> Rise | None:
    """Return how the objective, or else its sample, ends far above its start.

    The result is None for other runs, and if neither was measured.
    """
    name = SAMPLED if SAMPLED in history else "objective"
    if name not in history:
        return None
    steps, values = history[name]
    if not (isinstance(values, np.ndarray) and values.size and values.shape[-1] == len(steps) and steps[0] == 0):
        return None
    start = float(np.mean(values[..., 0]))
    end = float(np.mean(final.get(name, values[..., -1])))
    return Rise(start, end, name.replace("_", " ")) if start != 0 and end - start > FAR_ABOVE * abs(start) else None


def early_end(run: StoredRun) -> str | None:
    """Return why a run does not have a final result, such as "diverged at step 12".

    The result is None if the run has finished normally.
    """
    if (step := diverged_at(run)) is not None:
        return f"diverged {'at' if run.divergence else 'by'} step {step}{_describe_diverged_seeds(run)}"
    taken = num_steps(run)
    planned = run.config.get("num_steps", 0)
    return f"has measured only {taken} of its {planned} steps" if taken < planned else None


def _describe_diverged_seeds(run: StoredRun) -> str:
    if (divergence := run.divergence) is not None:  # all seeds stop with the first, so the others are not known
        return "" if divergence.seed is None else f" in seed {divergence.seed}"
    last_values = [curve(run, name)[1][:, -1].mean(axis=1) for name in map(run.name_of, ("objective", "loss")) if name]
    has_diverged = np.atleast_1d(~np.isfinite(last_values).all(axis=0))
    return f" in {has_diverged.sum()} of {len(has_diverged)} seeds" if len(has_diverged) > 1 else ""


def shared_by_seeds(config: Mapping[str, Any]) -> str:
    """Describe what the seeds of the run with this record have in common.

    Intervals over the seeds do not include the variation from these sources.
    """
    is_shared = {
        "the start": not config.get("own_starts"),
        "the split": not (config.get("own_loaders") or config.get("own_splits")),
        "the batches": config.get("data") == "host-fed" and not config.get("own_loaders"),
        "the schedule": config.get("share_schedule"),
    }
    least = "only what their loaders share" if config.get("own_loaders") else "neither the start nor the split"
    return " and ".join(name for name in is_shared if is_shared[name]) or least


def measure_more_often_hint(run: StoredRun) -> str:
    """Return advice on how to measure this run more often."""
    every = (run.config.get("config") or {}).get("measure_every")
    if every in (None, 1):  # `train` cannot measure the objective more often than every 10 steps
        return "to measure more often, give run.run a metric with a smaller `every`"
    return "to measure more often, train with a smaller --measure-every"


def problem_mismatch_warnings(runs: Sequence[StoredRun]) -> list[str | None]:
    """Return a warning for each run whose problem differs from the majority's.

    A warning is worded to follow the run's name. The other runs get None.
    """
    reference = max(runs, key=lambda run: sum(_problem_difference(run, other) is None for other in runs), default=None)
    differences = [reference and _problem_difference(run, reference) for run in runs]
    return [
        f"has another problem than {reference.folder.name} ({difference}), so their losses may not be comparable"
        if reference and difference
        else None
        for difference in differences
    ]


def _problem_difference(run: StoredRun, other: StoredRun) -> str | None:
    """Return evidence that two runs minimise different functions, or None."""
    problem = _recorded_problem(run)
    other_problem = _recorded_problem(other)
    for name in problem:
        if problem[name] and other_problem[name] and problem[name] != other_problem[name]:
            return (
                "other shapes of parameters"
                if name == "shapes"
                else f"{problem[name]} instead of {other_problem[name]}"
            )
    has_same_sample = SAMPLED in run.history and run.config.get("data") == other.config.get("data")
    metric = SAMPLED if has_same_sample else "objective"
    starts = [values[0] for steps, values in (mean_curve(stored, metric) for stored in (run, other)) if 0 in steps[:1]]
    has_same_start = "params" in run.config and run.config["params"] == other.config.get("params")
    has_same_start &= not (run.config.get("own_starts") or other.config.get("own_starts"))
    is_comparable = has_same_start and len(starts) == 2 and np.isfinite(starts).all()
    if is_comparable and not math.isclose(starts[0], starts[1], rel_tol=START_TOLERANCE):
        what = "a sampled objective" if has_same_sample else "an objective"
        return f"{what} of {starts[0]:.4g} instead of {starts[1]:.4g} at the same parameters"
    return None


def _recorded_problem(run: StoredRun) -> dict[str, Any]:
    """Return what a folder records about its problem; missing entries are empty."""
    flags = run.config.get("config") or {}
    train_flags = flags if {"algorithm", "problem"} <= flags.keys() else {}
    data = train_flags.get("data")
    return {
        "problem": registry.short_name(str(train_flags.get("problem") or "")),
        "data": data and str(data).replace("\\", "/").rpartition("/")[2],  # a file may be given by several paths
        "shapes": [text.partition(" crc32")[0].rpartition("[")[2] for text in run.config.get("params", ())],
    }
