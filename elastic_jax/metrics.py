"""Metrics, which are measured in the same way for every algorithm.

A metric is a *measure*, a pure function of one `Moment` of a run, and a cadence: `loss(10)` is measured at steps 0,
10, 20, ... and at the last one. Measures read x_t (`Moment.params`) and what happened in the step (`Moment.info`), but
not the fields of a variant's state. So each works for every variant and any number k of active workers.

A `Total` is summed over *all* steps, so that nothing between two measurements is missed: row t of `total_bits(100)` is
the sum over the steps 0, ..., t. A `Running` metric carries any other value over all steps, such as the largest value
so far and its step.

Row t is of x_t, before step t. `objective`, `grad_norm_sq`, `curvature` and `evaluate` are measured once more after the
last step, at the server's model if there is one: see `run.Result.final`.

docs/results.md says where the estimates of noise, heterogeneity and agreement are valid.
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
from elastic_jax._core import arguments, descriptions, limits
from elastic_jax._core.tracing import with_new_identity
from elastic_jax._engine import packing
from elastic_jax._methods import stored
from elastic_jax._metrics import (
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
    """A step of a run, with the state before and after it."""

    num_steps: Array
    """int32[]. t: steps taken before this one."""
    params: Params
    """[...], parameter units. x_t."""
    new_params: Params
    """[...], parameter units. x_{t+1}."""
    info: Info
    """What happened in the step."""
    state: PyTree
    """The algorithm's state before the step."""
    new_state: PyTree
    """The algorithm's state after the step."""
    data: PyTree
    """The data that the step got."""
    key: Array | None = None
    """key[] or key[2]. The key that the step got; with it the step's schedule can be drawn again."""
    algorithm: Algorithm | None = None
    """The algorithm that took the step."""
    is_last: Array | None = None
    """bool[]. Whether the run ends with this step; given to `Running` metrics and to `Total`s with a `start`."""


Measure: TypeAlias = Callable[[Moment], PyTree]
"""`measure(moment) -> array`, or a tree of arrays; pure, traced under `jit`."""


class Total(NamedTuple):
    """A measure that is summed over workers and steps, with compensation on the device and in float64 on the host."""

    per_step: Callable[..., PyTree]
    """`per_step(moment)` returns what one step adds, an array of any shape; its elements are summed. With `start`, it
    is `per_step(carried, moment) -> (carried, what the step adds)`."""
    start: Callable[[Algorithm], PyTree] | None = None
    """`start(algorithm) -> tree of arrays`: what is carried into step 0; None if steps are measured independently."""


class Running(NamedTuple):
    """A value that is carried over all steps, such as a maximum: row t holds it after steps 0, ..., t."""

    start: Callable[..., PyTree]
    """`start() -> tree of arrays`, `start(algorithm)` or `start(algorithm, params)`: the value before step 0. Of
    `params`, [...], only the shapes and dtypes are those of x_t; the values are 0."""
    update: Callable[[PyTree, Moment], PyTree]
    """`update(carried, moment) -> carried`, of the same shapes and dtypes; pure, traced under `jit`."""
    read: Callable[[PyTree], PyTree] | None = None
    """`read(carried)`: what a measurement records, an array or a tree; None: all that is carried."""


class Metric(NamedTuple):
    """A measure, and how often it is taken."""

    measure: Measure | Total | Running
    every: int
    """>= 1, steps: it is measured when t is a multiple of this and at the last step, and not computed otherwise."""


class _OfModel(partial[PyTree]):
    """A measure that reads only the parameters, state and data of a `Moment`, so that it does not need a step."""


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
    """Return `measure`, a function of a `Moment`, a `Total` or a `Running`; raise a `TypeError` for anything else."""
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
    """float[]: mean loss of the active workers, each at its view and on its sample."""
    return metric(_loss, every)


@descriptions.part(name="metrics.consistency_distance_sq")
def consistency_distance_sq(every: int) -> Metric:
    """float[k], parameter units squared: ‖x_t - v_t^i‖², whose mean over runs the theory bounds by α²B²."""
    return metric(_consistency_distance_sq, every)


@descriptions.part(name="metrics.consensus_distance_sq")
def consensus_distance_sq(every: int) -> Metric:
    """float[], parameter units squared: (1/k) Σ_i ‖v_t^i - v̄_t‖² over the views of the active workers."""
    return metric(_consensus_distance_sq, every)


@descriptions.part(name="metrics.curvature_distance")
def curvature_distance(every: int) -> Metric:
    """float[], loss units: C = ½ mean_i ⟨v_t^i - x_t, g_i(v_t^i) - g_i(x_t)⟩, squared distance times curvature.

    The mean is over the active workers. Both gradients use the step's own samples, so C needs neither L nor all the
    data. On a quadratic with Hessians H_i it is ½ mean_i (v^i - x)ᵀ H_i (v^i - x). It can be negative where the loss is
    not convex, and is NaN for a step that does not call an oracle of `base.bind`.

    A measurement costs one more gradient for each active worker, or two if the engine repeats the step to measure it.

    Args:
        every: >= 1, steps between two measurements. If it has a common divisor with a period of the method, some
            phases of a round are never measured; `coprime_interval` has none.
    """
    return metric(_curvature_distance, every)


def coprime_interval(algorithm: Algorithm) -> int:
    """Return the shortest interval of 13 steps or more that shares no divisor with a period of the algorithm.

    Every positive integer among its arguments, and those of its parts, counts as a period, and so do 2 to 12.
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
    """int32[k], steps: age of each view."""
    return metric(_staleness, every)


@descriptions.part(name="metrics.grad_second_moment")
def grad_second_moment(every: int) -> Metric:
    """float[k], gradient units squared: ‖g_t^i‖², whose mean over runs is at most M²; 0 in empty slots."""
    return metric(_grad_second_moment, every)


@descriptions.part(name="metrics.grad_variance")
def grad_variance(every: int) -> Metric:
    """float[3], gradient units squared: σ² = (1/n) Σ_i E‖g^i - ∇f_i‖², with the ends of a band of 95 %.

    It is estimated from the gradients of steps 0, ..., t alone. d^i is the deviation of a worker's gradient from the
    mean of all n, and s the step before t in which all workers had the same view:

        ζ² = mean over t of (1/n) Σ_i ⟨d_s^i, d_t^i⟩,    σ² = mean over t of 1/(n - 1) Σ_i ‖d_t^i‖² - ζ² n/(n - 1)

    The noise of two steps is independent, so that only differences between the f_i remain in ζ². The proof is in
    `elastic_jax._metrics.noise`. Intervals come from the means of 10 to 20 blocks of steps, and are NaN before there
    are 10. They do not cover these biases:

    - Both assume that ∇f_i - ∇f hardly changes from s to t. With a large step size, or long rounds of local steps, it
      does: ζ² is then too small and σ² too large.
    - Samples have to be independent. They are not if batches are drawn without replacement from few examples.
    - With batch normalisation, g^i depends on the whole batch, and its mean is not a gradient of f_i.

    Only steps count in which all n >= 2 workers compute at the same view. Local methods have one in every round. The
    estimate is NaN for methods without such steps: those in which workers take turns, and gossip, in which they never
    have the same parameters. The optimiser does not matter.

    The metric carries one gradient of each worker from step to step.
    """
    return metric(Running(noise.start, _add_pair, noise.grad_variance), every)


@descriptions.part(name="metrics.heterogeneity")
def heterogeneity(every: int) -> Metric:
    """float[3], gradient units squared: ζ² = (1/n) Σ_i ‖∇f_i - ∇f‖², with the ends of a band of 95 %.

    The estimate, its conditions and its memory are those of `grad_variance`.
    """
    return metric(Running(noise.start, _add_pair, noise.heterogeneity), every)


@descriptions.part(name="metrics.critical_batch_size")
def critical_batch_size(every: int, *, batch_size: int) -> Metric:
    """float[], examples: b σ²/‖∇f‖², the batch above which more examples hardly save steps; the gradient noise scale.

    A batch of this size, over all workers, has a gradient with as much noise as signal. Much smaller batches need as
    many examples in total, much larger ones as many steps. b is the batch size of a worker, and σ² that of
    `grad_variance`, with the same steps and conditions. Both parts are averaged over steps 0, ..., t and then divided:

        σ² = mean over t of 1/(n - 1) Σ_i ‖d_t^i‖² - ζ² n/(n - 1),    ‖∇f‖² = mean over t of ‖(1/n) Σ_i g_t^i‖² - σ²/n

    Since σ² does not include ζ², workers can have different data. It is NaN without steps in which all workers have the
    same view, and if no signal can be seen in the noise, ‖∇f‖² <= 0.

    The metric carries one gradient of each worker from step to step.

    Args:
        every: >= 1, steps between two measurements.
        batch_size: b >= 1, examples in one gradient of a worker; with 1, the result counts gradients.

    Source: McCandlish et al., An Empirical Model of Large-Batch Training, 2018, arXiv 1812.06162 (recalled), where it
    is B_simple.
    """
    size = arguments.integer("batch_size", batch_size, low=1, high=limits.LARGEST)
    return metric(Running(partial(noise.start, has_means=True), _add_pair, partial(_critical_size, size=size)), every)


@descriptions.part(name="metrics.update_cosine")
def update_cosine(every: int) -> Metric:
    """float[]: cosine of the angle between two workers' updates, over all pairs and the rounds in steps 0, ..., t.

    It is the mean of ⟨Δ^i, Δ^j⟩ with i != j, divided by that of ‖Δ^i‖², where Δ^i is the sum of a worker's updates in a
    round. A round lasts until all workers have the same view again: it is a single step in synchronous methods, and
    ends with the averaging in local ones. The metric is NaN for methods in which workers never have the same view.
    Noise alone lowers it to `noise_cosine`.

    The metric carries one update of each worker from step to step.
    """
    return metric(_running_ratio(rounds.cosine), every)


@descriptions.part(name="metrics.noise_cosine")
def noise_cosine(every: int) -> Metric:
    """float[]: the cosine of the angle between two workers' updates that noise alone would give: `update_cosine`.

    It is signal/(signal + noise), where the noise σ² and the signal ‖∇f‖² are estimated as in `critical_batch_size`,
    from updates of whole rounds instead of gradients. If `update_cosine` is smaller, workers have different data. An
    inner momentum carries noise from round to round, which looks like different data if rounds are short.

    The metric carries two updates of each worker from step to step.
    """
    return metric(Running(_start_noise_cosine, _add_round, _noise_cosine), every)


@descriptions.part(name="metrics.update_rank")
def update_rank(every: int) -> Metric:
    """float[], in [1, n]: effective number of directions of the workers' updates, averaged over rounds.

    It is (tr K)²/‖K‖² with K_ij = ⟨Δ^i, Δ^j⟩: 1 if all updates of a round are parallel, and n if they are orthogonal
    and equally long. Rounds and memory are those of `update_cosine`.
    """
    return metric(_running_ratio(rounds.effective_rank), every)


@descriptions.part(name="metrics.matrix_rank")
def matrix_rank(every: int) -> Metric:
    """float[m]: effective rank of the change x_{t+1} - x_t of each matrix, in the order of `jax.tree.leaves`.

    It is exp(-Σ_j p_j log p_j), where p_j is the share of a singular value in the sum of all. The last axis of a leaf
    has the columns, all others the rows. Vectors are left out. A matrix that does not move has NaN.

    Source: Roy, Vetterli, The Effective Rank: A Measure of Effective Dimensionality, EUSIPCO 2007 (recalled).
    """
    return metric(_matrix_rank, every)


@descriptions.part(name="metrics.momentum_alignment")
def momentum_alignment(every: int) -> Metric:
    """float[]: cosine of the angle between the mean pseudo-gradient and the outer momentum before the outer step.

    It is averaged over the outer steps in steps 0, ..., t, without the first one, before which the momentum is 0.
    Both point from new to old parameters, so that 1 means that workers continue in the direction of the momentum. The
    pseudo-gradient is the sum of the workers' updates since the last outer step. If messages overlap with local steps,
    it includes those that are overwritten.

    The metric is NaN unless the method has an `outer_optimizer` with a momentum.
    """
    return metric(Running(outer_momentum.start, _add_outer_step, outer_momentum.read), every)


@descriptions.part(name="metrics.consistency_constant")
def consistency_constant(every: int) -> Metric:
    """float[], gradient units: B, the largest ‖x_s - v_s^i‖/α in steps s = 0, ..., t.

    It is NaN unless updates are -α g, or what a compressor makes of that, with a constant α: with schedules, and with
    other optimisers than plain SGD, distances cannot be divided by a single α.
    """
    return metric(Running(_no_distance, _largest_distance), every)


@descriptions.part(name="metrics.consistency_constant_bound")
def consistency_constant_bound(every: int) -> Metric:
    """float[], gradient units: the `consistency_constant` that the variant's route allows; NaN without one or an α."""
    return metric(_sum_distances(missed_updates.read_constant, of_bound=True), every)


@descriptions.part(name="metrics.distance_in_updates")
def distance_in_updates(every: int) -> Metric:
    """float[], updates: √(Σ_s ‖x_s - v_s^i‖² / Σ_s ‖u_s^i‖²) over steps 0, ..., t, with means over active workers.

    It says by how many typical updates a view differs from x, for any optimiser and schedule.
    """
    return metric(_sum_distances(missed_updates.read_in_updates, of_bound=False), every)


@descriptions.part(name="metrics.distance_in_updates_bound")
def distance_in_updates_bound(every: int) -> Metric:
    """float[], updates: the `distance_in_updates` that the variant's route allows, see `routes`; NaN without one."""
    return metric(_sum_distances(missed_updates.read_in_updates, of_bound=True), every)


def _sum_distances(read: Callable[[PyTree], Array], *, of_bound: bool) -> Running:
    start = partial(missed_updates.start, of_bound=of_bound)
    update = partial(missed_updates.update, of_bound=of_bound)
    return Running(start, update, read)


@descriptions.part(name="metrics.bits_sent")
def bits_sent(every: int) -> Metric:
    """float32[k], bits: sent by each active worker in this step alone."""
    return metric(_bits_sent, every)


@descriptions.part(name="metrics.total_bits")
def total_bits(every: int) -> Metric:
    """float64[], bits: sent by all workers in steps 0, ..., t."""
    return metric(Total(_bits_sent), every)


@descriptions.part(name="metrics.num_failures")
def num_failures(every: int) -> Metric:
    """int32[k]: messages that each active worker received in this step and decoded wrongly."""
    return metric(_num_failures, every)


@descriptions.part(name="metrics.total_seconds")
def total_seconds(every: int, *, clock: Clock | None = None, link: Link | None = None) -> Metric:
    """float64[], simulated seconds: duration of steps 0, ..., t.

    Without `clock` and `link` it is the time of the algorithm's own clock, and 0 if it does not have one. With them,
    the time is computed from who waits for whom, see `base.Communication`. It does not change the run,
    so that one run can have several such metrics, e.g. for links of different bandwidth.

    Args:
        every: >= 1, steps between two measurements.
        clock: time of one gradient, from `clocks`; default exponential times with mean 1 second.
        link: between the workers, from `links`; by default messages take no time.

    Raises:
        ValueError: when the run starts, if the algorithm has a clock of its own, which determines its iterates. With a
            deadline, which ends every round, only `link` can be given.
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
    """float64[]: mean number of meetings of a worker in steps 0, ..., t, where workers meet in pairs; otherwise 0."""
    return metric(Total(_parallel_time), every)


@descriptions.part(name="metrics.total_gradients")
def total_gradients(every: int) -> Metric:
    """float64[], gradients: number that active workers have got from the oracle in steps 0, ..., t.

    All calls of the oracle that `base.bind` got are counted, also under a condition, unless only their losses are used.
    """
    return metric(Total(_is_active), every)


@descriptions.part(name="metrics.objective")
def objective(problem: Problem, every: int) -> Metric:
    """float[]: f(x_t), exact, on all training data. As in the next three, x_t is `optimizers.evaluation_params`."""
    return metric(_OfModel(_objective, problem=_check_problem(problem)), every)


@descriptions.part(name="metrics.grad_norm_sq")
def grad_norm_sq(problem: Problem, every: int) -> Metric:
    """float[], gradient units squared: ‖∇f(x_t)‖², on all training data."""
    return metric(_OfModel(_grad_norm_sq, problem=_check_problem(problem)), every)


@descriptions.part(name="metrics.curvature")
def curvature(problem: Problem, every: int, *, num_iterations: int = 30) -> Metric:
    """float[], gradient / parameter units: ‖∇²f(x_t)‖, the largest curvature in any direction, on all training data.

    The smoothness L of the theorems has to be at least the largest value of the run. That at x_0 is often much smaller.

    Power iteration, v ← ∇²f(x_t) v / ‖∇²f(x_t) v‖, approaches ‖∇²f(x_t)‖ from below. Each iteration costs two to three
    gradients on all training data.

    Args:
        problem: with the objective, which has to be twice differentiable.
        every: >= 1, steps between two measurements.
        num_iterations: >= 1.
    """
    number = arguments.integer("num_iterations", num_iterations, low=1, high=limits.MOST_IN_STEP)
    return metric(_OfModel(_curvature, problem=_check_problem(problem), num_iterations=number), every)


@descriptions.part(name="metrics.weighted_objective")
def weighted_objective(problem: Problem, every: int) -> Metric:
    """float[]: Σ_i p_i f_i(x_t), with the weights that the method gives its workers.

    FedAvg on clients of unequal sizes minimises this function, and not `objective`, in
    which all workers count equally. A variant declares the p_i by a function
    `objective_weights` of its arguments. Without one, this metric is `objective`.

    If you wrote the problem's objective yourself, f_i is its value on the data of worker
    i alone, [1, ...].
    """
    return metric(_OfModel(_weighted_objective, problem=_check_problem(problem)), every)


@descriptions.part(name="metrics.test_accuracy")
def test_accuracy(problem: Problem, every: int) -> Metric:
    """float[]: the value of this name in `problem.evaluate(x_t)`."""
    return metric(_OfModel(_test_accuracy, problem=_check_problem(problem)), every)


@descriptions.part(name="metrics.evaluate")
def evaluate(problem: Problem, every: int) -> Metric:
    """{name: float[]}: `problem.evaluate(x_t)`, on held-out data."""
    return metric(_OfModel(_evaluate, problem=_check_problem(problem)), every)


def promised_state_bytes(algorithm: Algorithm, params: Params) -> int:
    """Compute the size of the state in bytes from the sentence "Bytes: FORMULA." in the variant's `State` docstring.

    In the formula, n is the number of workers, P the bytes of one set of parameters, O those of one optimiser state,
    group_O those of a group's optimiser state and outer_O those of an outer one, server_O of a server's. outer_C is
    the part of outer_O that does not depend on the parameters: its counters. late_P is P with each leaf multiplied by
    its delay, for variants with `leaf_delays`. Every other name is a hyper-parameter bound in `init` or `step`. The
    formula may add, subtract, multiply and divide (//), call `min` and `max`, and compare numbers or strings.

    Raises:
        TypeError: an argument is not an algorithm, or not parameters.
        ValueError: there is no such sentence, or the formula has anything else in it.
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
    """Return exp(-Σ_j p_j log p_j) of the singular values of x_{t+1} - x_t, for each matrix: [m]."""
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
    """Return the parameters at which x_t is evaluated, which some optimisers replace, e.g. by an average."""
    return optimizers.evaluation_params(moment.params, moment.state)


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
    scores = _evaluate(moment, problem=problem)
    if "test_accuracy" not in scores:
        raise ValueError("test_accuracy needs a problem with test examples, and a measure with 'accuracy'")
    return scores["test_accuracy"]


def _evaluate(moment: Moment, *, problem: Problem) -> dict[str, Array]:
    return problem.evaluate(_evaluation_params(moment))


def _training_data(moment: Moment, problem: Problem) -> PyTree:
    """Return all training data: those that the step got, or the problem's if the step got only a batch.

    An argument of the step can be sharded, and is not copied into the program as a constant would be.
    """
    step_shapes, problem_shapes = (
        jax.tree.map(jnp.shape, packing.shapes(data)) for data in (moment.data, problem.data)
    )
    return moment.data if step_shapes == problem_shapes else problem.data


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
        case ast.Constant(value=int() | str() as value):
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
