"""The start, the metrics and the evaluation that `train` and `run.tune` give a problem."""

import math
import warnings
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import Array

from elastic_jax import dry_run, metrics, oracles
from elastic_jax._core import arguments, limits
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods import view_gaps
from elastic_jax._metrics import timing, weighting
from elastic_jax._reports.console import counting_seconds
from elastic_jax.base import Algorithm, Params, Problem
from elastic_jax.metrics import Metric
from elastic_jax.run._doubts import DISTANCE_BETWEEN
from elastic_jax.run._intervals import Interval
from elastic_jax.run._results import Result, add_final, models_by_seed
from elastic_jax.run._storage import run_folder
from elastic_jax.run._updates import steps_per_epoch


def params_and_key(problem: Problem, seed: int, *, is_dry: bool = False) -> tuple[Params, Array]:
    """Return the initial parameters [...] and the key of the run; a dry run allocates no parameters."""
    key_params, key_run = jit_fast_compile(_split)(jax.random.key(seed))
    if is_dry:
        return dry_run.ones(jax.eval_shape(partial(problem.init), key_params)), key_run
    with counting_seconds("compiling the initial parameters"):
        return jax.block_until_ready(problem.init(key_params)), key_run


def _split(key: Array) -> tuple[Array, ...]:
    return tuple(jax.random.split(key))


class Window(NamedTuple):
    """The last part of a run, in which costly metrics are measured."""

    first: int
    every: int


def check_last_epochs(number: int | None, more: Sequence[str]) -> None:
    """Refuse a number of last epochs that is out of range, or that applies to none of the metrics."""
    if (
        number is not None
        and arguments.positive_integer("measure_last_epochs", number)
        and not {*more} & {*OF_OBJECTIVE}
    ):
        raise ValueError(f"measure_last_epochs = {number} needs a metric to measure, one of {', '.join(OF_OBJECTIVE)}")


def last_epochs(
    number: int | None, more: Sequence[str], algorithm: Algorithm, params: Params, problem: Problem, num_steps: int
) -> Window | None:
    """Return the window with a measurement at the end of each of the last `number` epochs; None for None."""
    if number is None:
        return None
    check_last_epochs(number, more)
    every = max(1, int(steps_per_epoch(algorithm, params, problem)))
    return Window(max(0, num_steps - number * every + 1), every)


def metrics_of_run(
    algorithm: Algorithm,
    params: Params,
    problem: Problem,
    interval: Interval,
    rarely: int | None,
    times: Mapping[str, Any],
    more: Sequence[str],
    run_dir: Path,
    window: Window | None = None,
) -> dict[str, Metric]:
    """Return the metrics of a single run, with `more` by name.

    The objectives are measured every `rarely` steps; with None they are left out. Those of
    `more` that need a pass over the data are measured only in the `window`, if there is one.
    """
    every = interval.every
    stored = (run_folder.read_run_record(run_dir) or {}).get("metrics", {})
    # a stored run keeps its interval, which was ten times as long up to 0.6.0
    begun_with = [stored[name].get("every") for name in OF_OBJECTIVE if name in stored]
    of_passes = next(filter(None, begun_with), every if interval.is_chosen else interval.of_objective)
    measured = default_metrics(problem, every, times, rarely) | requested_metrics(more, problem, every, of_passes)
    if window is not None:
        late = requested_metrics([name for name in more if name in OF_OBJECTIVE], problem, every, window.every)
        measured |= {name: metrics.starting_at(window.first, metric) for name, metric in late.items()}
    measured |= off_period_distance_metric(algorithm, params, every)
    if rarely is None:
        del measured["objective"]
        return measured
    return measured | weighted_metric([algorithm], params, problem, rarely)


def default_metrics(
    problem: Problem, every: int, times: Mapping[str, Any] | None = None, rarely: int | None = None
) -> dict[str, Metric]:
    """Return the default metrics of a run.

    The objective is measured every `rarely` steps, by default every 10 × `every` steps.
    """
    return {
        "loss": metrics.loss(every),
        "consistency_distance_sq": metrics.consistency_distance_sq(every),
        "staleness": metrics.staleness(every),
        "total_gradients": metrics.total_gradients(every),
        "total_bits": metrics.total_bits(every),
        "total_seconds": metrics.total_seconds(every, **(times or {})),
        "objective": metrics.objective(problem, rarely or _objective_interval(every)),
    }


def weighted_metric(methods: Sequence[Algorithm], params: Params, problem: Problem, every: int) -> dict[str, Metric]:
    """Return the weighted objective's metric, if a method weights workers unequally."""
    weights = next(filter(weighting.differ, map(weighting.weights_of, methods)), None)
    if weights is None:
        return {}
    try:
        jax.eval_shape(partial(weighting.objective, problem), params, problem.data, weights)
    except Exception as error:  # a user's objective may need the data of all workers
        warnings.warn(f"{weighting.METRIC} is not measured: the objective fails on one worker ({error})", stacklevel=1)
        return {}
    return {weighting.METRIC: metrics.weighted_objective(problem, every)}


def _objective_interval(every: int) -> int:
    return min(10 * every, limits.LARGEST)


OF_GRADIENTS = (
    "grad_variance",
    "heterogeneity",
    "consistency_constant",
    "consensus_distance_sq",
    "grad_second_moment",
    "critical_batch_size",
    "update_cosine",
    "noise_cosine",
    "update_rank",
    "matrix_rank",
    "momentum_alignment",
    "distance_in_updates",
)


ACCURACIES = {
    f"{summary}_{name}": partial(getattr(metrics, name), summary=summary)
    for name in ("worker_accuracy", "client_accuracy")
    for summary in ("mean", "worst")
}
OF_OBJECTIVE = ("grad_norm_sq", "curvature", "test_accuracy", *ACCURACIES)
"""The names of metrics that need a pass over the data.

Unless an interval is chosen, these metrics are part of every tenth measurement.
"""


def requested_metrics(names: Sequence[str], problem: Problem, every: int, of_passes: int) -> dict[str, Metric]:
    """Return the metrics of these names; those in `OF_OBJECTIVE` are measured every `of_passes` steps.

    If the oracle does not use batches, the critical batch size counts gradients.
    """
    for name in names:
        arguments.one_of("measure", name, OF_GRADIENTS + OF_OBJECTIVE)
    options = {"critical_batch_size": {"batch_size": oracles.batch_size(problem.oracle) or 1}}
    return {
        name: getattr(metrics, name)(every, **options.get(name, {}))
        if name in OF_GRADIENTS
        else (ACCURACIES.get(name) or getattr(metrics, name))(problem, of_passes)
        for name in names
    }


def off_period_distance_metric(algorithm: Algorithm, params: Params, every: int) -> dict[str, Metric]:
    """Return a second metric of the distance, with another interval.

    The regular measurements of a run might all come directly after an averaging.
    """
    takes_turns = algorithm.communication.is_parallel_time or timing.find_clock_argument(algorithm) == "clock"
    # such workers do not all average at once, and their x is a costly mean over the idle ones too
    if every == 1 or (takes_turns and view_gaps.UNMIXED in view_gaps.with_params(algorithm, params)):
        return {}
    return {DISTANCE_BETWEEN: metrics.consistency_distance_sq(_coprime_interval(every))}


def _coprime_interval(every: int) -> int:
    """Return an interval coprime to `every`, so that no averaging period divides both."""
    interval = round(1.618 * every)  # the golden ratio spreads even the first few measurements over a round
    while math.gcd(interval, every) > 1:
        interval += 1
    return min(interval, limits.LARGEST)


def evaluate(problem: Problem, result: Result, run_dir: Path | None) -> dict[str, np.ndarray]:
    """Evaluate the trained model on held-out examples, and store that in `run_dir`.

    Return the values as {name: [S]}.
    """
    with counting_seconds("evaluating the result"):
        scores = [problem.evaluate(seed_params) for seed_params in models_by_seed(result)]
    values = {name: np.asarray([score[name] for score in scores]) for name in scores[0]}
    if run_dir is not None:
        add_final(run_dir, values)
    return values
