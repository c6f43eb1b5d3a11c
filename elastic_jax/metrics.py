"""Metrics, which are measured in the same way for every algorithm.

A metric consists of a *measure* and a cadence. The measure is a pure function of one
`Moment` of a run. The cadence says when to measure: `loss(10)` is measured at steps 0,
10, 20, ... and at the last step.

Measures read x_t (`Moment.params`) and what happened in the step (`Moment.info`), but
not the fields of a variant's state. Each measure therefore works for every variant, and
for any number k of active workers.

A `Total` is summed over *all* steps, so that nothing between two measurements is
missed. Row t of `total_bits(100)` is the sum over the steps 0, ..., t. A `Running`
metric carries any other value over all steps, such as the largest value so far and its
step.

Row t is measured at x_t, before step t. The metrics of the model are `objective`,
`weighted_objective`, `grad_norm_sq`, `curvature`, `test_accuracy`, `client_accuracy` and
`evaluate`. They apply `optimizers.evaluation_params` to x_t. They are measured once more after the last
step, at the server's model if there is one, see `run.Result.final`.
"""

from __future__ import annotations

import ast
import itertools
import math
import numbers
import operator
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple, TypeAlias

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import _engine, clocks, links, optimizers, stacked
from elastic_jax._core import arguments, arrays, descriptions, frozen_weights, limits, precision
from elastic_jax._core.tracing import with_new_identity
from elastic_jax._engine import packing
from elastic_jax._methods import stored
from elastic_jax._metrics import (
    accuracies,
    curvature as curvatures,
    missed_updates,
    noise,
    outer_momentum,
    rounds,
    timing,
    weighting,
)
from elastic_jax.base import Algorithm, Info, Params, Problem, PyTree, hyper_parameters, module_of
from elastic_jax.clocks import Clock
from elastic_jax.links import Link


class Moment(NamedTuple):
    """One step of a run, with the state before and after it: the input of a measure."""

    num_steps: Array
    """int32[]. The number t of steps taken before this one."""
    params: Params
    """[...], parameter units. The global parameters x_t before the step."""
    new_params: Params
    """[...], parameter units. The global parameters x_{t+1} after the step."""
    info: Info
    """The `Info` that the step returned."""
    state: PyTree
    """The algorithm's state before the step."""
    new_state: PyTree
    """The algorithm's state after the step."""
    data: PyTree
    """The data that the step got."""
    key: Array | None = None
    """key[] or key[2]. The step's key, with which its schedule can be drawn again."""
    algorithm: Algorithm | None = None
    """The algorithm that took the step."""
    is_last: Array | None = None
    """bool[]. True if the run ends with this step.

    Only `Running` metrics and `Total`s with a `start` get this field.
    """


Measure: TypeAlias = Callable[[Moment], PyTree]
"""`measure(moment) -> array`, or a tree of arrays; pure, traced under `jit`."""


class Total(NamedTuple):
    """A measure that is summed over workers and steps.

    The device uses compensated summation, and the host sums in float64.
    """

    per_step: Callable[..., PyTree]
    """Function `per_step(moment)` that returns what one step adds.

    The result is an array of any shape, whose elements are summed. With `start`, the
    signature is `per_step(carried, moment) -> (carried, what the step adds)`.
    """
    start: Callable[[Algorithm], PyTree] | None = None
    """Function `start(algorithm)` that returns the tree of arrays to carry into step 0.

    It is None if the steps are measured independently.
    """


class Running(NamedTuple):
    """A value that is carried over all steps, such as a maximum.

    Row t holds the value after steps 0, ..., t.
    """

    start: Callable[..., PyTree]
    """Function that returns the value before step 0, a tree of arrays.

    Its signature is `start()`, `start(algorithm)` or `start(algorithm, params)`.
    `params` [...] has the shapes and dtypes of x_t, but its values are 0.
    """
    update: Callable[[PyTree, Moment], PyTree]
    """Function `update(carried, moment) -> carried` that adds one step.

    It must keep the shapes and dtypes, and be pure, since it is traced under `jit`.
    """
    read: Callable[[PyTree], PyTree] | None = None
    """Function `read(carried)` that returns the array or tree to record.

    With None, the whole carried value is recorded.
    """


class Metric(NamedTuple):
    """A measure, and how often it is taken."""

    measure: Measure | Total | Running
    every: int
    """Number of steps between two measurements, >= 1.

    The metric is measured when t is a multiple of `every`, and at the last step. It is
    not computed in other steps.
    """


class _OfModel(partial[PyTree]):
    """A measure of the model, which can be evaluated without taking a step.

    It reads only the parameters, state and data of a `Moment`.
    """


@descriptions.part(name="metrics.metric")
def metric(measure: Measure | Total | Running, every: int) -> Metric:
    """Make a metric from your own measure: `metrics.metric(lambda moment: ..., 10)`."""
    checked: Any = check_measure("measure", measure)
    if isinstance(checked, Total | Running):
        measure = type(checked)(*map(with_new_identity, checked))
    else:
        measure = with_new_identity(checked)
    return Metric(measure, arguments.integer("every", every, low=1, high=limits.LARGEST))


def check_measure(name: str, measure: Any) -> Measure | Total | Running:
    """Return `measure` if it is a function of a `Moment`, a `Total` or a `Running`.

    Anything else raises a `TypeError`.
    """
    if isinstance(measure, Running):
        hints = ["of nothing, or of the algorithm", "of what is carried and a metrics.Moment", "of what is carried"]
    elif isinstance(measure, Total):
        hints = ["of a metrics.Moment", "of the algorithm"]
    else:
        return arguments.function(name, measure, "of a metrics.Moment")
    for field, function, hint in zip(measure._fields, measure, hints, strict=True):
        if function is not None or field not in measure._field_defaults:
            arguments.function(f"{name}.{field}", function, hint)
    return measure


@descriptions.part(name="metrics.loss")
def loss(every: int) -> Metric:
    """Measure the mean loss of the active workers, float[].

    Each worker's loss is taken at its own view and on its own sample. A step without active
    workers gives NaN, as when all sampled clients wait for the end of a round of local epochs.
    """
    return metric(_loss, every)


@descriptions.part(name="metrics.consistency_distance_sq")
def consistency_distance_sq(every: int) -> Metric:
    """Measure the squared distance ‖x_t - v_t^i‖² of each active worker's view.

    The value is float[k], in parameter units squared. The theory bounds its mean over
    runs by α²B².
    """
    return metric(_consistency_distance_sq, every)


@descriptions.part(name="metrics.consensus_distance_sq")
def consensus_distance_sq(every: int) -> Metric:
    """Measure the spread (1/k) Σ_i ‖v_t^i - v̄_t‖² of the active workers' views.

    The value is float[], in parameter units squared.
    """
    return metric(_consensus_distance_sq, every)


@descriptions.part(name="metrics.curvature_distance")
def curvature_distance(every: int) -> Metric:
    """Measure the squared distance of the views from x_t, weighted by the curvature.

    The value is C = ½ mean_i ⟨v_t^i - x_t, g_i(v_t^i) - g_i(x_t)⟩, a float[] in loss
    units. The mean is over the active workers. Both gradients use the step's own
    samples, so C needs neither L nor all the data.

    On a quadratic with Hessians H_i, C is ½ mean_i (v^i - x)ᵀ H_i (v^i - x). C can be
    negative where the loss is not convex. It is NaN for a step that does not call an
    oracle of `base.bind`.

    A measurement costs one more gradient for each active worker, or two if the engine
    repeats the step to measure it.

    Args:
        every: the number of steps between two measurements, >= 1. If it shares a
            divisor with a period of the method, some phases of a round are never
            measured. `coprime_interval` returns a value that avoids this.
    """
    return metric(_curvature_distance, every)


def coprime_interval(algorithm: Algorithm) -> int:
    """Return an interval for metrics that is coprime to the algorithm's periods.

    The result is the shortest such interval of 13 steps or more. Every positive integer
    among the arguments of the algorithm and of its parts counts as a period, and so do
    2 to 12.
    """
    arguments.instance("algorithm", algorithm, Algorithm, "made by a variant's build")
    periods = {*range(2, 13), algorithm.num_workers}

    def collect(value: Any) -> None:
        if isinstance(value, numbers.Integral) and int(value) > 0:
            periods.add(int(value))

    descriptions.as_record(hyper_parameters(algorithm) | {"oracle": None}, collect)
    return next(every for every in itertools.count(2) if all(math.gcd(every, period) == 1 for period in periods))


@descriptions.part(name="metrics.staleness")
def staleness(every: int) -> Metric:
    """Measure the age of each active worker's view, int32[k], in steps."""
    return metric(_staleness, every)


@descriptions.part(name="metrics.grad_second_moment")
def grad_second_moment(every: int) -> Metric:
    """Measure the squared norm ‖g_t^i‖² of each active worker's gradient.

    The value is float[k], in gradient units squared, with 0 in empty slots. Its mean
    over runs is at most M².
    """
    return metric(_grad_second_moment, every)


@descriptions.part(name="metrics.grad_variance")
def grad_variance(every: int) -> Metric:
    """Estimate the gradient variance σ² = (1/n) Σ_i E‖g^i - ∇f_i‖².

    The value is float[3], in gradient units squared: the estimate and the ends of its
    95 % band.

    The estimate uses only the gradients of steps 0, ..., t. Let d^i be the deviation of
    a worker's gradient from the mean of all n gradients. Let s be the last step before
    t in which all workers had the same view. Then

        ζ² = mean over t of (1/n) Σ_i ⟨d_s^i, d_t^i⟩,    σ² = mean over t of 1/(n - 1) Σ_i ‖d_t^i‖² - ζ² n/(n - 1)

    The noise of two steps is independent, so only differences between the f_i remain in
    ζ². The proof is in `elastic_jax._metrics.noise`.

    The band comes from the means of 10 to 20 blocks of steps, and is NaN until there
    are 10 blocks. It does not cover these biases:

    - Both estimates assume that ∇f_i - ∇f hardly changes from s to t. It does change
      with a large step size, or with long rounds of local steps. ζ² is then too small,
      and σ² too large.
    - Samples have to be independent. They are dependent if batches are drawn without
      replacement from few examples.
    - With batch normalisation, g^i depends on the whole batch, and its mean is not a
      gradient of f_i.

    A step counts only if all n >= 2 workers compute at the same view. Local methods
    have one such step in every round. The estimate is NaN for methods without such
    steps: methods in which workers take turns, and gossip, in which workers never have
    the same parameters. The optimiser does not matter.

    The metric carries one gradient of each worker from step to step.
    """
    return metric(Running(noise.start, _add_pair, noise.grad_variance), every)


@descriptions.part(name="metrics.heterogeneity")
def heterogeneity(every: int) -> Metric:
    """Estimate the heterogeneity ζ² = (1/n) Σ_i ‖∇f_i - ∇f‖² of the workers' data.

    The value is float[3], in gradient units squared: the estimate and the ends of its
    95 % band. See `grad_variance` for the estimator, its conditions and its memory.
    """
    return metric(Running(noise.start, _add_pair, noise.heterogeneity), every)


@descriptions.part(name="metrics.critical_batch_size")
def critical_batch_size(every: int, *, batch_size: int) -> Metric:
    """Estimate the batch size above which more examples hardly save steps.

    The value is the gradient noise scale b σ²/‖∇f‖², a float[] in examples. A batch of
    this size, counted over all workers, has a gradient with as much noise as signal.
    Much smaller batches all need about the same number of examples in total, and much
    larger batches about the same number of steps.

    b is the batch size of a worker. σ² is estimated as in `grad_variance`, from the
    same steps and under the same conditions. σ² and ‖∇f‖² are each averaged over steps
    0, ..., t, and then divided:

        σ² = mean over t of 1/(n - 1) Σ_i ‖d_t^i‖² - ζ² n/(n - 1),    ‖∇f‖² = mean over t of ‖(1/n) Σ_i g_t^i‖² - σ²/n

    Since σ² does not include ζ², the workers' data may be heterogeneous. The value is
    NaN without steps in which all workers have the same view. It is also NaN if no
    signal can be seen in the noise, ‖∇f‖² <= 0.

    The metric carries one gradient of each worker from step to step.

    Args:
        every: the number of steps between two measurements, >= 1.
        batch_size: the number b >= 1 of examples in one gradient of a worker. With 1,
            the result counts gradients.

    Source: McCandlish et al., An Empirical Model of Large-Batch Training, 2018,
    arXiv 1812.06162 (recalled), where it is B_simple.
    """
    size = arguments.integer("batch_size", batch_size, low=1, high=limits.LARGEST)
    return metric(Running(partial(noise.start, has_means=True), _add_pair, partial(_critical_size, size=size)), every)


@descriptions.part(name="metrics.update_cosine")
def update_cosine(every: int) -> Metric:
    """Measure the cosine of the angle between two workers' updates, float[].

    Let Δ^i be the sum of worker i's updates in a round. The value is the mean of
    ⟨Δ^i, Δ^j⟩ with i != j, divided by the mean of ‖Δ^i‖². The means are over all pairs
    of workers and all rounds in steps 0, ..., t. Noise alone lowers the value to
    `noise_cosine`.

    A round lasts until all workers have the same view again. It is a single step in
    synchronous methods, and ends with the averaging in local methods. The metric is NaN
    for methods in which workers never have the same view.

    The metric carries one update of each worker from step to step.
    """
    return metric(_running_ratio(rounds.cosine), every)


@descriptions.part(name="metrics.noise_cosine")
def noise_cosine(every: int) -> Metric:
    """Estimate the `update_cosine` that noise alone would give, float[].

    The value is signal/(signal + noise). The noise σ² and the signal ‖∇f‖² are
    estimated as in `critical_batch_size`, but from the updates of whole rounds instead
    of gradients.

    If `update_cosine` is smaller than this value, the workers' data are heterogeneous.
    However, an inner momentum carries noise from round to round, which looks like
    heterogeneity if rounds are short.

    The metric carries two updates of each worker from step to step.
    """
    return metric(Running(_start_noise_cosine, _add_round, _noise_cosine), every)


@descriptions.part(name="metrics.update_rank")
def update_rank(every: int) -> Metric:
    """Measure the effective number of directions among the workers' updates.

    The value is a float[] in [1, n]: the mean over rounds of (tr K)²/‖K‖², with
    K_ij = ⟨Δ^i, Δ^j⟩. It is 1 if all updates of a round are parallel, and n if they are
    orthogonal and equally long. See `update_cosine` for the rounds and the memory.
    """
    return metric(_running_ratio(rounds.effective_rank), every)


@descriptions.part(name="metrics.matrix_rank")
def matrix_rank(every: int) -> Metric:
    """Measure the effective rank of each matrix's change x_{t+1} - x_t.

    The value is float[m], with the m matrices in the order of `jax.tree.leaves`. The
    effective rank is exp(-Σ_j p_j log p_j), where p_j is the share of singular value j
    in the sum of all singular values.

    The last axis of a leaf indexes the columns, and all other axes index the rows.
    Vectors are left out. A matrix that does not move gets NaN.

    Source: Roy, Vetterli, The Effective Rank: A Measure of Effective Dimensionality,
    EUSIPCO 2007 (recalled).
    """
    return metric(_matrix_rank, every)


@descriptions.part(name="metrics.momentum_alignment")
def momentum_alignment(every: int) -> Metric:
    """Measure how well the mean pseudo-gradient agrees with the outer momentum.

    The value is a float[]: the cosine of the angle between the mean pseudo-gradient and
    the momentum before an outer step. It is averaged over the outer steps in steps
    0, ..., t, except the first, before which the momentum is 0. Both vectors point from
    new to old parameters, so 1 means that the workers continue in the direction of the
    momentum.

    The pseudo-gradient is the sum of the workers' updates since the last outer step. If
    messages overlap with local steps, it includes the updates that are overwritten.

    The metric is NaN unless the method has an `outer_optimizer` with a momentum.
    """
    return metric(Running(outer_momentum.start, _add_outer_step, outer_momentum.read), every)


@descriptions.part(name="metrics.consistency_constant")
def consistency_constant(every: int) -> Metric:
    """Measure the constant B: the largest ‖x_s - v_s^i‖/α in steps s = 0, ..., t.

    The value is float[], in gradient units. It is NaN unless the updates are -α g, or a
    compressed form of it, with a constant α. With a schedule, or with an optimiser
    other than plain SGD, there is no single α to divide the distances by.
    """
    return metric(Running(_no_distance, _largest_distance), every)


@descriptions.part(name="metrics.consistency_constant_bound")
def consistency_constant_bound(every: int) -> Metric:
    """Compute the bound on `consistency_constant` that the variant's route gives.

    The value is float[], in gradient units. It is NaN without a route, or without a
    constant α.
    """
    return metric(_sum_distances(missed_updates.read_constant, of_bound=True), every)


@descriptions.part(name="metrics.distance_in_updates")
def distance_in_updates(every: int) -> Metric:
    """Measure by how many typical updates a view differs from x.

    The value is √(Σ_s ‖x_s - v_s^i‖² / Σ_s ‖u_s^i‖²), a float[] in units of updates.
    The sums are over steps 0, ..., t, and each term is a mean over the active workers.
    The metric works for any optimiser and schedule.
    """
    return metric(_sum_distances(missed_updates.read_in_updates, of_bound=False), every)


@descriptions.part(name="metrics.distance_in_updates_bound")
def distance_in_updates_bound(every: int) -> Metric:
    """Compute the bound on `distance_in_updates` that the variant's route gives.

    The value is float[], in units of updates. It is NaN without a route, see `routes`.
    """
    return metric(_sum_distances(missed_updates.read_in_updates, of_bound=True), every)


def _sum_distances(read: Callable[[PyTree], Array], *, of_bound: bool) -> Running:
    start = partial(missed_updates.start, of_bound=of_bound)
    update = partial(missed_updates.update, of_bound=of_bound)
    return Running(start, update, read)


@descriptions.part(name="metrics.bits_sent")
def bits_sent(every: int) -> Metric:
    """Count the bits that each active worker sends in this step alone, float32[k]."""
    return metric(_bits_sent, every)


@descriptions.part(name="metrics.total_bits")
def total_bits(every: int) -> Metric:
    """Count the bits that all workers send in steps 0, ..., t, float64[]."""
    return metric(Total(_bits_sent), every)


@descriptions.part(name="metrics.num_failures")
def num_failures(every: int) -> Metric:
    """Count each active worker's wrongly decoded messages in this step, int32[k]."""
    return metric(_num_failures, every)


@descriptions.part(name="metrics.total_seconds")
def total_seconds(every: int, *, clock: Clock | None = None, link: Link | None = None) -> Metric:
    """Measure the duration of steps 0, ..., t in simulated seconds, float64[].

    Without `clock` and `link`, the value is the time on the algorithm's own clock, or 0
    if it does not have one.

    With `clock` or `link`, the time is computed from which worker waits for which, see
    `base.Communication`. This simulation does not change the run. One run can therefore
    have several such metrics, for example for links of different bandwidths.

    Args:
        every: the number of steps between two measurements, >= 1.
        clock: a clock from `clocks`, which gives the time of one gradient. The default
            is exponential times with a mean of 1 second.
        link: a link from `links`, which connects the workers. By default, messages take
            no time.

    Raises:
        ValueError: `clock` or `link` is given, but the algorithm has its own clock,
            which determines its iterates. The error is raised when the run starts. An
            algorithm with a deadline, which ends every round, still accepts `link`.
    """
    if clock is None and link is None:
        return metric(Total(_elapsed), every)
    if clock is not None:
        arguments.instance("clock", clock, Clock, "e.g. clocks.exponential()")
    link = links.check(link)
    per_step = partial(_duration, clock=clock, link=link)
    return metric(Total(per_step, partial(_start_times, clock=clock, link=link)), every)


@descriptions.part(name="metrics.total_parallel_time")
def total_parallel_time(every: int) -> Metric:
    """Count the mean number of meetings per worker in steps 0, ..., t, float64[].

    The value is 0 unless the method's workers meet in pairs.
    """
    return metric(Total(_parallel_time), every)


@descriptions.part(name="metrics.total_gradients")
def total_gradients(every: int) -> Metric:
    """Count the gradients that active workers get in steps 0, ..., t, float64[].

    Every call of the oracle that was passed to `base.bind` counts, including calls
    under a condition. A call does not count if only its losses are used.
    """
    return metric(Total(_is_active), every)


@descriptions.part(name="metrics.objective")
def objective(problem: Problem, every: int) -> Metric:
    """Measure the exact objective f(x_t) on all training data, float[].

    Like the other metrics of the model, it applies `optimizers.evaluation_params` to
    x_t.
    """
    return metric(_OfModel(_objective, problem=_check_problem(problem)), every)


@descriptions.part(name="metrics.grad_norm_sq")
def grad_norm_sq(problem: Problem, every: int) -> Metric:
    """Measure ‖∇f(x_t)‖² on all training data, float[], in gradient units squared."""
    return metric(_OfModel(_grad_norm_sq, problem=_check_problem(problem)), every)


@descriptions.part(name="metrics.curvature")
def curvature(problem: Problem, every: int, *, num_iterations: int = 30) -> Metric:
    """Measure ‖∇²f(x_t)‖, the largest curvature in any direction, on all training data.

    The value is float[], in gradient / parameter units. The smoothness L of the
    theorems has to be at least the largest value during the run. The value at x_0 is
    often much smaller.

    Power iteration, v ← ∇²f(x_t) v / ‖∇²f(x_t) v‖, approaches ‖∇²f(x_t)‖ from below.
    Each iteration costs two to three gradients on all training data.

    Args:
        problem: the problem, whose objective has to be twice differentiable.
        every: the number of steps between two measurements, >= 1.
        num_iterations: the number of power iterations, >= 1.
    """
    number = arguments.integer("num_iterations", num_iterations, low=1, high=limits.MOST_IN_STEP)
    return metric(_OfModel(_curvature, problem=_check_problem(problem), num_iterations=number), every)


@descriptions.part(name="metrics.weighted_objective")
def weighted_objective(problem: Problem, every: int) -> Metric:
    """Measure Σ_i p_i f_i(x_t), with the method's weights p_i of its workers, float[].

    FedAvg on clients of unequal sizes minimises this function, and not `objective`, in
    which all workers count equally. A variant declares the p_i by a function
    `objective_weights` of its arguments. Without that function, this metric equals
    `objective`.

    If you wrote the problem's objective yourself, f_i is its value on the data [1, ...]
    of worker i alone.
    """
    return metric(_OfModel(_weighted_objective, problem=_check_problem(problem)), every)


@descriptions.part(name="metrics.test_accuracy")
def test_accuracy(problem: Problem, every: int) -> Metric:
    """Measure the entry "test_accuracy" of `problem.evaluate(x_t)`, float[]."""
    return metric(_OfModel(_test_accuracy, problem=_check_problem(problem)), every)


@descriptions.part(name="metrics.worker_accuracy")
def worker_accuracy(problem: Problem, every: int, *, summary: str = "each") -> Metric:
    """Measure the test accuracy of each worker's own model, which needs a pass over the test set for each.

    In gossip, no worker has the mean model of `test_accuracy`. A worker's model is its row of the
    `Unmixed` field. For a method without that field, it is the view of an active worker.

    Args:
        problem: a problem whose `evaluate` has "test_accuracy".
        every: the number of steps between two measurements, >= 1.
        summary: "each" gives float[k], with NaN in empty slots. "mean" and "worst" give float[].
    """
    arguments.one_of("summary", summary, accuracies.SUMMARIES)
    return metric(partial(accuracies.of_workers, problem=_check_problem(problem), summary=summary), every)


@descriptions.part(name="metrics.client_accuracy")
def client_accuracy(problem: Problem, every: int, *, summary: str = "each") -> Metric:
    """Measure the accuracy of the global model on each client's held-out examples.

    Args:
        problem: a problem on a `data.Dataset` with `workers` and `test_workers`, such as a table
            with a column "client".
        every: the number of steps between two measurements, >= 1.
        summary: "each" gives float[n], with NaN for a client without held-out examples. "mean"
            and "worst" give float[], over the other clients, which count equally.

    Raises:
        ValueError: the problem does not know the owners of its test examples.
    """
    arguments.one_of("summary", summary, accuracies.SUMMARIES)
    arguments.positive_integer("every", every)
    problem = accuracies.check_owners(_check_problem(problem))
    return metric(_OfModel(_client_accuracy, problem=problem, summary=summary), every)


@descriptions.part(name="metrics.starting_at")
def starting_at(step: int, measured: Metric) -> Metric:
    """Compute a costly metric only from `step` >= 0 on, as in the last epochs. Earlier rows are NaN.

    Raises:
        TypeError: the metric is a `Total` or `Running`, which needs all steps.
    """
    step = arguments.integer("step", step, low=0, high=limits.LARGEST)
    measure = arguments.instance("measured", measured, Metric, "e.g. metrics.test_accuracy(problem, 100)").measure
    if isinstance(measure, Total | Running):
        raise TypeError(f"measured is a {type(measure).__name__}, which needs all steps; it cannot start at {step}")
    kind = _OfModel if isinstance(measure, _OfModel) else partial
    return Metric(kind(_from_step, measure=measure, first=step), measured.every)


@descriptions.part(name="metrics.evaluate")
def evaluate(problem: Problem, every: int) -> Metric:
    """Measure `problem.evaluate(x_t)` on held-out data, {name: float[]}."""
    return metric(_OfModel(_evaluate, problem=_check_problem(problem)), every)


def promised_state_bytes(algorithm: Algorithm, params: Params) -> int:
    """Return the size of the state in bytes that the variant promises.

    The size is computed from the sentence "Bytes: FORMULA." in the variant's `State`
    docstring. The formula may use these names:

    - n is the number of workers.
    - P is the size of one set of parameters.
    - O is the size of one optimiser state. group_O, outer_O and server_O are the sizes
      of a group's, an outer and a server's optimiser state.
    - outer_C is the part of outer_O that does not depend on the parameters: its
      counters.
    - late_P is P with each leaf multiplied by its delay, for variants with
      `leaf_delays`.
    - Every other name is a hyper-parameter bound in `init` or `step`.

    The formula may add, subtract, multiply and divide (//), call `min` and `max`, and
    compare numbers, strings or None.

    Raises:
        TypeError: `algorithm` is not an algorithm, or `params` are not parameters.
        ValueError: the sentence is missing, or the formula contains anything else.
    """
    arguments.instance("algorithm", algorithm, Algorithm, "made by a variant's build")
    arguments.arrays("params", params)

    module = module_of(algorithm)
    docstring = getattr(getattr(module, "State", None), "__doc__", None) or ""
    sentence = re.search(r"Bytes: (.+?)\.(?:\s|$)", docstring, re.DOTALL)
    if sentence is None:
        raise ValueError(f"the docstring of {module.__name__}.State has no sentence 'Bytes: FORMULA.'")
    parameters = hyper_parameters(algorithm)

    def optimizer_bytes(name: str, params: Params) -> int:
        optimizer = parameters.get(name)
        return 0 if optimizer is None else stacked.num_bytes(jax.eval_shape(optimizer.init, params))

    names = {
        **parameters,
        "n": algorithm.num_workers,
        "P": stacked.num_bytes(params),
        "O": optimizer_bytes("optimizer", params),
        "group_O": optimizer_bytes("group_optimizer", params),
        "outer_O": optimizer_bytes("outer_optimizer", params),
        "server_O": optimizer_bytes("server_optimizer", params),
        "outer_C": optimizer_bytes("outer_optimizer", ()),
    }
    if "leaf_delays" in parameters:
        delayed_bytes = jax.tree.map(
            lambda leaf, delay: delay * stacked.num_bytes(leaf), params, parameters["leaf_delays"](params)
        )
        names["late_P"] = sum(jax.tree.leaves(delayed_bytes))

    try:
        value = _evaluate_formula(ast.parse(" ".join(sentence[1].split()), mode="eval").body, names)
    except SyntaxError:
        raise ValueError(f"the formula of bytes {sentence[1]!r} must be written as in Python: P + n * P") from None
    if not isinstance(value, numbers.Integral):
        raise ValueError(f"a formula of bytes gives {value!r}; it must give an integer")
    return int(value)


def _check_problem(problem: Any) -> Problem:
    return arguments.instance("problem", problem, Problem, "e.g. problems.quadratic.build(num_workers=4)")


def _loss(moment: Moment) -> Array:
    return _mean_over_active(moment.info, moment.info.losses)


def _consistency_distance_sq(moment: Moment) -> Array:
    return stacked.distances_sq(moment.info.views, moment.params)


def _consensus_distance_sq(moment: Moment) -> Array:
    info = moment.info
    is_active = (info.workers >= 0).astype(info.weights.dtype)
    center = stacked.weighted_sum(is_active / jnp.sum(is_active), info.views)
    return _mean_over_active(info, stacked.distances_sq(info.views, center))


def _curvature_distance(moment: Moment) -> Array:
    assert moment.algorithm is not None
    info = moment.info
    grads_at_x = curvatures.grads_at(moment.params, moment.algorithm, moment.key, moment.state, moment.data)
    offsets = stacked.subtract(stacked.wide(info.views), stacked.broadcast(moment.params, len(info.workers)))
    changes = stacked.subtract(stacked.wide(info.grads), grads_at_x)
    return _mean_over_active(info, jax.vmap(stacked.vdot)(offsets, changes)) / 2


def _mean_over_active(info: Info, values: Array) -> Array:
    """Average over the non-empty slots of a step: [k] -> []."""
    is_active = info.workers >= 0
    wide = stacked.wide(values)
    return (jnp.sum(jnp.where(is_active, wide, 0)) / jnp.sum(is_active).astype(wide.dtype)).astype(values.dtype)


def _staleness(moment: Moment) -> Array:
    return moment.info.staleness


def _grad_second_moment(moment: Moment) -> Array:
    squares = stacked.norms_sq(moment.info.grads)
    return jnp.where(moment.info.workers >= 0, squares, jnp.zeros((), squares.dtype))


def _add_pair(pairs: noise.Pairs, moment: Moment) -> noise.Pairs:
    return noise.add(pairs, moment.info)


def _critical_size(pairs: noise.Pairs, *, size: int) -> Array:
    signal, variance = noise.signal_and_noise(pairs)
    return jnp.where(signal > 0, size * variance / signal, jnp.nan)


def _running_ratio(terms: Callable[[PyTree], tuple[Array, Array]]) -> Running:
    return Running(rounds.start_ratio, partial(_add_to_ratio, terms=terms), rounds.read_ratio)


def _add_to_ratio(
    ratio: rounds.Ratio, moment: Moment, *, terms: Callable[[PyTree], tuple[Array, Array]]
) -> rounds.Ratio:
    return rounds.add_to_ratio(ratio, moment.info, terms)


def _start_noise_cosine(algorithm: Algorithm, params: Params) -> tuple[rounds.Round, noise.Pairs]:
    return rounds.start(algorithm, params), noise.start(algorithm, params, has_means=True)


def _add_round(carried: tuple[rounds.Round, noise.Pairs], moment: Moment) -> tuple[rounds.Round, noise.Pairs]:
    old_round, pairs = carried
    new_round, is_finished = rounds.add(old_round, moment.info)
    if len(moment.info.workers) == stacked.num_rows(old_round.moves) > 1:
        pairs = noise.add_rows(pairs, old_round.moves, is_finished)
    return new_round, pairs


def _noise_cosine(carried: tuple[rounds.Round, noise.Pairs]) -> Array:
    signal, variance = noise.signal_and_noise(carried[1])
    return signal / (signal + variance)


def _matrix_rank(moment: Moment) -> Array:
    """Return exp(-Σ_j p_j log p_j) for each matrix of x_{t+1} - x_t, float[m].

    The p_j are the normalised singular values.
    """
    info = moment.info
    updates = stacked.only_rows(info.workers >= 0, stacked.wide(info.updates))
    change = stacked.add(stacked.weighted_sum(info.weights, updates), info.shift)
    matrices = [leaf.reshape(-1, leaf.shape[-1]) for leaf in jax.tree.leaves(change) if leaf.ndim > 1]
    singular_values = [jnp.linalg.svd(matrix, compute_uv=False) for matrix in matrices]
    ranks = [jnp.exp(jnp.sum(jax.scipy.special.entr(spectrum / jnp.sum(spectrum)))) for spectrum in singular_values]
    return jnp.stack(ranks) if ranks else jnp.full(1, jnp.nan)


def _add_outer_step(alignment: outer_momentum.Alignment, moment: Moment) -> outer_momentum.Alignment:
    assert moment.algorithm is not None
    return outer_momentum.add(alignment, moment.algorithm, moment.state, moment.new_state, moment.info)


def _no_distance() -> Array:
    return jnp.zeros(())


def _largest_distance(largest: Array, moment: Moment) -> Array:
    """Return max(largest, max_i ‖x_t - v_t^i‖/α)."""
    algorithm = moment.algorithm
    step_size = None if algorithm is None else hyper_parameters(algorithm).get("step_size")
    if algorithm is None or step_size is None or callable(step_size) or algorithm.update_rule is not None:
        return jnp.full_like(largest, jnp.nan)
    distance = jnp.sqrt(jnp.max(_consistency_distance_sq(moment))) / step_size
    return jnp.maximum(largest, distance.astype(largest.dtype))


def _num_failures(moment: Moment) -> Array:
    return moment.info.num_failures


def _bits_sent(moment: Moment) -> Array:
    return moment.info.bits_sent


def _elapsed(moment: Moment) -> Array:
    return jnp.zeros((), jnp.float32) if _has_parallel_time(moment.algorithm) else moment.info.elapsed


def _parallel_time(moment: Moment) -> Array:
    return moment.info.elapsed if _has_parallel_time(moment.algorithm) else jnp.zeros((), jnp.float32)


def _has_parallel_time(algorithm: Algorithm | None) -> bool:
    return algorithm is not None and algorithm.communication.is_parallel_time


def _start_times(algorithm: Algorithm, *, clock: Clock | None, link: Link) -> timing.Times:
    clock_argument = timing.find_clock_argument(algorithm)
    if clock_argument is not None and (clock is not None or clock_argument != "deadline"):
        name, value = ("link", link) if clock is None else ("clock", clock)
        raise ValueError(
            f"{name} = {descriptions.as_text(value)} does not apply: {clock_argument}= of the algorithm already "
            "determines its times, and with them the order of its gradients; give clock and link where you build it"
        )
    clocks.check(clock, num_workers=algorithm.num_workers)
    return timing.start(algorithm)


def _duration(times: timing.Times, moment: Moment, *, clock: Clock | None, link: Link) -> tuple[timing.Times, Array]:
    assert moment.algorithm is not None
    if timing.find_clock_argument(moment.algorithm) is None:
        clock = clocks.check(clock, num_workers=moment.algorithm.num_workers)
    return timing.advance(times, moment, clock=clock, link=link)


def _is_active(moment: Moment) -> Array:
    """Return float32[k]: the number of gradients of each slot."""
    is_active = (moment.info.workers >= 0).astype(jnp.float32)
    algorithm = moment.algorithm
    # the library's variants have a slot for each gradient, which a test checks; that saves tracing the model again
    if algorithm is None or moment.key is None or descriptions.is_ours(algorithm.step):
        return is_active
    count = _engine.oracle_calls.count(algorithm.step, moment.key, stored.unwrap_sweep_state(moment.state), moment.data)
    return is_active if count is None else is_active * (jnp.float32(count) / len(is_active))


def _evaluation_params(moment: Moment) -> Params:
    """Return the parameters at which x_t is evaluated.

    Some optimisers replace x_t, for example by an average. A half-precision model gets
    them in its own dtypes.
    """
    return precision.rounded(optimizers.evaluation_params(moment.params, moment.state))


def _objective(moment: Moment, *, problem: Problem) -> Array:
    return problem.objective(_evaluation_params(moment), _training_data(moment, problem))


def _weighted_objective(moment: Moment, *, problem: Problem) -> Array:
    assert moment.algorithm is not None
    weights = weighting.weights_of(moment.algorithm)
    if weights is None:
        return _objective(moment, problem=problem)
    return weighting.objective(problem, _evaluation_params(moment), _training_data(moment, problem), weights)


def _grad_norm_sq(moment: Moment, *, problem: Problem) -> Array:
    return stacked.norm_sq(jax.grad(problem.objective)(_evaluation_params(moment), _training_data(moment, problem)))


def _curvature(moment: Moment, *, problem: Problem, num_iterations: int) -> Array:
    data = _training_data(moment, problem)
    return curvatures.largest(problem.objective, _evaluation_params(moment), data, num_iterations=num_iterations)


def _test_accuracy(moment: Moment, *, problem: Problem) -> Array:
    return accuracies.of_model(problem, moment.data, _evaluation_params(moment))


def _client_accuracy(moment: Moment, *, problem: Problem, summary: str) -> Array:
    return accuracies.of_clients(problem, moment.data, _evaluation_params(moment), summary)


def _from_step(moment: Moment, *, measure: Measure, first: int) -> PyTree:
    def compute() -> PyTree:
        return jax.tree.map(lambda leaf: leaf if arrays.has_float_dtype(leaf) else leaf.astype(float), measure(moment))

    if moment.num_steps is None:  # after the last step
        return compute()  # type: ignore[unreachable]
    shapes = jax.eval_shape(compute)
    return jax.lax.cond(
        moment.num_steps >= first, compute, lambda: jax.tree.map(partial(jnp.full_like, fill_value=jnp.nan), shapes)
    )


def _evaluate(moment: Moment, *, problem: Problem) -> dict[str, Array]:
    return frozen_weights.reading_from(moment.data, problem.evaluate)(_evaluation_params(moment))


def _training_data(moment: Moment, problem: Problem) -> PyTree:
    """Return all training data: the step's, or the problem's if the step got a batch.

    The step's data are preferred because an argument of the step can be sharded, and is
    not copied into the program as a constant would be.
    """
    step_shapes, problem_shapes = (
        jax.tree.map(jnp.shape, packing.shapes(data)) for data in (moment.data, problem.data)
    )
    if step_shapes == problem_shapes:
        return moment.data
    frozen = frozen_weights.of(problem.data)
    return frozen_weights.attach(problem.data, frozen and frozen.as_in(moment.data))


_OPERATORS: dict[type, Callable[[Any, Any], Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.FloorDiv: operator.floordiv,
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
}


def _evaluate_formula(node: ast.AST, names: Mapping[str, Any]) -> Any:
    """Evaluate a parsed formula without executing it as code."""
    match node:
        case ast.Constant(value=int() | str() | None as value):
            return value
        case ast.Name(id=name) if name in names:
            return names[name]
        case ast.Attribute(value=inner, attr=attr) if not attr.startswith("_"):
            return getattr(_evaluate_formula(inner, names), attr)
        case ast.BinOp(left, op, right) | ast.Compare(left, [op], [right]) if type(op) in _OPERATORS:
            return _OPERATORS[type(op)](_evaluate_formula(left, names), _evaluate_formula(right, names))
        case ast.Call(func=ast.Name(id="min" | "max" as name), args=parts, keywords=[]):
            return (min if name == "min" else max)(_evaluate_formula(part, names) for part in parts)
    raise ValueError(
        f"{ast.unparse(node)!r} in a formula of bytes is neither a number, nor a name that is bound "
        f"({', '.join(sorted(names))}), nor one of the operations allowed"
    )
