'''The contract for algorithms.

A variant is a module that defines these names, in this order: `SGD_LIMIT`, `State`,
`init`, `step`, `global_params`, `consistency_bound`, `build`. `build` binds the
hyper-parameters to the four functions and returns an `Algorithm`.

Every algorithm has the same step signature, `step(key, state, data) -> (state, info)`.
Randomness enters only through `key`, and data only through `data`. Everything else is
bound when the algorithm is built.

The global parameters x_t are the iterate that the theory is about. The view v_t^i is
the point at which worker i computes its gradient in step t. In shapes, [...] is one set
of parameters, n is the number of workers, and k is the number active in one step.

Annotations on the fields of `State` do not change their values. `Stacked`,
`StackedSlots` and `Pooled` say how a field is split over devices. Most others, such as
`Late` below, say why views differ from x_t, which selects the checks for the variant.

Here is a complete small variant, SGD on one worker whose gradient is one step old:

    """Stale SGD: the gradient is taken at the parameters of one step ago.

        v_t     = x_{t-1}                   the view
        g_t     = g(v_t, ξ_t)               one stochastic gradient
        x_{t+1} = x_t - α g_t               the global step
    """

    SGD_LIMIT = None  # the delay is fixed: `delayed_sgd` with `delays.constant(1)` is its general form

    class State(NamedTuple):
        """Bytes: 4 + 2 * P + O."""
        num_steps: Array                    # int32[]
        old_params: Late[Params]            # [...], parameter units
        params: Params                      # [...], parameter units
        opt_state: PyTree

    def init(key, params, *, optimizer):
        del key
        old_params, params = (jax.tree.map(jnp.array, params) for _ in range(2))  # each in its own memory
        return State(jnp.int32(0), old_params, params, optimizer.init(params))

    def step(key, state, data, *, oracle, optimizer):
        key_samples = base.split_key(key).samples
        workers = jnp.zeros(1, jnp.int32)

        # read: v_t = x_{t-1}
        views = stacked.broadcast(state.old_params, 1)

        # compute: g_t = g(v_t, ξ_t)
        losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
        update, opt_state = optimizer.update(stacked.first(grads), state.opt_state, state.params)

        # apply: x_{t+1} = x_t - α g_t
        new_state = State(state.num_steps + 1, state.params, stacked.add(state.params, update), opt_state)
        return new_state, base.info(
            workers=workers, views=views, losses=losses, grads=grads,
            updates=stacked.broadcast(update, 1), weights=jnp.ones(1),
            staleness=jnp.minimum(state.num_steps, 1)[None], bits_sent=8.0 * stacked.num_bytes(update),
        )

    def global_params(state):
        return state.params

    def consistency_bound(constants, params, *, step_size):
        return step_size**2 * constants.grad_second_moment

    def build(oracle, *, num_workers=1, step_size=0.1):
        step_size, optimizer = base.make_optimizer(step_size, None)
        return base.bind(
            (init, step, global_params, consistency_bound),
            oracle=oracle, num_workers=num_workers, optimizer=optimizer, step_size=step_size,
        )
'''

from __future__ import annotations

import inspect
import sys
import types
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from functools import partial
from types import ModuleType
from typing import Annotated, Any, NamedTuple, Protocol, TypeAlias, TypeVar, get_args, get_type_hints

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import _engine, keys, stacked
from elastic_jax._core import arguments, descriptions, precision, skips
from elastic_jax._core.tracing import counting, or_usual_keys, replaced_oracle, traced_once

PyTree: TypeAlias = Any
"""A JAX pytree of arrays: a bare array, or nested tuples, lists and dicts of arrays."""

Params: TypeAlias = Any
"""One set of parameters: a pytree of floating-point arrays, with shape written [...]."""

StepSize: TypeAlias = float | Callable[[Any], Any]
"""The step size α: a float > 0, or an optax schedule of the number of steps taken."""

DEFAULT_STEP_SIZE = 0.1

Leaf = TypeVar("Leaf")

# Marks for the fields of a `State`. The first two say along which axis a field is split over devices. The others say
# why views differ from x_t, which decides the statements and live checks for a variant; an empty field, `()`, is
# ignored. docs/declarations.md says which checks use them, and lists the declarations of a module.

Stacked = Annotated[Leaf, "workers"]
"""Marks a field with one row per worker, [n, ...].

Every leaf has a leading worker axis, along which `devices.place` splits it.
"""
StackedSlots = Annotated[Leaf, "slots, workers"]
"""Marks a ring buffer with one row per slot and worker, [slots, n, ...].

The worker axis is the second axis of every leaf, and is split over devices.
"""
Pooled = Annotated[Leaf, "pooled"]
"""Marks rows that any device may read, such as messages in flight or a server's table.

On a mesh, an all-to-all reshards large leaves along an axis of the parameters, so that
each device holds a slice of every row. See `stacked.pool`.
"""

Late = Annotated[Leaf, "late"]
"""Marks past global parameters from which workers read stale views.

Each view equals the complete global parameters of `Info.staleness` steps ago. Example:
the snapshots of `parameter_server_sgd`.
"""
LateLeaves = Annotated[Leaf, "late leaves"]
"""Marks past global parameters when each leaf has its own delay, as in `pipeline_sgd`.

Each leaf of a view comes from earlier global parameters. The oldest leaf is
`Info.staleness` steps old.
"""
Predicted = Annotated[Leaf, "predicted"]
"""Marks the extra past parameters, [...], that are needed to extrapolate stale views.

They are one step older than the oldest entries of the `LateLeaves` field. Example:
weight prediction in `pipeline_sgd`.
"""
Corrected = Annotated[Leaf, "corrected"]
"""Marks stored past gradients that move x_t in addition to the new gradient.

Example: the SAGA gradient tables of `adsaga_sgd`.
"""
Unsent = Annotated[Leaf, "unsent"]
"""Marks an error-feedback residual: what a compressor has held back so far.

x_t includes the residual, but views miss it. The shape is [n, ...] at the workers, or
[...] at a server. Example: the memories of `synchronous_sgd`.
"""
Unseen = Annotated[Leaf, "unseen"]
"""Marks the latest writes to a shared memory, as in `shared_memory_sgd` (Hogwild).

A view misses some coordinates of these writes.
"""
Undelivered = Annotated[Leaf, "undelivered"]
"""Marks per-worker parameters, [n, ...], that lack late or lost messages.

Row i holds only what worker i has received so far. Example: `lossy_sgd`.
"""
Substituted = Annotated[Leaf, "substituted"]
"""Marks a worker's own updates that it uses instead of missing messages.

Use it together with `Undelivered`. Example: `lossy_sgd` with `substitute`.
"""
Unmixed = Annotated[Leaf, "unmixed"]
"""Marks each worker's own parameters, [n, ...], whose mean over workers is x_t.

Workers drift apart until they average or mix their rows. Example: `local_sgd`.
"""
Begun = Annotated[Leaf, "begun"]
"""Marks the parameters, [n, ...], at which each worker began its current gradient.

Use it together with `Unmixed` if a worker's parameters can change while it computes.
Example: `asynchronous_gossip_sgd`, where a neighbour may average with a busy worker.
"""
Anchored = Annotated[Leaf, "anchored"]
"""Marks extra rows of parameters that belong to no worker, but count towards x_t.

No gradients are computed at these rows. x_t is a mean, possibly weighted, over these
rows and the `Unmixed` rows. Example: the anchor of `elastic_averaging_sgd`.
"""
Downloaded = Annotated[Leaf, "downloaded"]
"""Marks the parameters, [n, ...], that each worker last read before its local steps.

A view is these parameters plus the worker's own steps since. Example: `fedbuff_sgd`.
"""
Pushed = Annotated[Leaf, "pushed"]
"""Marks the numerators of push-sum, [n, ...], as in `push_sum_sgd`.

A view is a worker's numerator divided by its push-sum weight. x_t is the mean of the
numerators.
"""
Learnt = Annotated[Leaf, "learnt"]
"""Marks control variates or duals, which correct the workers' local steps.

They hold what workers learnt about each other at an exchange. A worker adds them to
each of its steps until the next exchange, so the law *period* allows this constant
drift. Example: the control variates of `scaffold_sgd`.
"""
Served = Annotated[Leaf, "served"]
"""Marks the model, [...], of a server or an outer optimiser, if it differs from x_t.

Final objectives and test values are computed on this model. Example: the outer
parameters of `outer_optimizer_sgd` (DiLoCo).
"""
NotInViews = Annotated[Leaf, "nothing"]
"""Marks a field that is as large as the parameters, but does not affect the views.

Without it, the checks must assume that such a field might make views differ from x_t.
It is needed only if no other field has a mark that gives such a reason. Example: the
gradient estimates of `ef21_sgd`.
"""


class Oracle(Protocol):
    """A stochastic gradient oracle for a stack of k workers, each at its own view.

    `k` is the number of workers that are active in one step, and is static. If all
    workers are active, `workers` is 0, 1, ..., n-1 in this order. The oracle decides
    how to evaluate the stack.
    """

    def __call__(self, keys: Array, views: PyTree, data: PyTree, workers: Array, /) -> tuple[Array, PyTree]:
        """Return the losses and gradients of k workers.

        Args:
            keys: key[k], one random key for each active worker.
            views: [k, ...], the parameters at which each worker computes its gradient.
            data: the `data` argument of `step`: a data set to sample from, one batch,
                or ().
            workers: int32[k], the indices of the active workers.

        Returns:
            A pair (losses, grads). The losses are float[k]: 0 if the oracle does not
            compute them, and NaN if the gradient is not finite. The gradients are
            [k, ...], with the structure, shapes and dtypes of the views.
        """


class Info(NamedTuple):
    """A record of what happened in one step. All algorithms return this same type.

    With x = `global_params`, every algorithm satisfies
    `x_{t+1} = x_t + Σ_k weights[k] · updates[k] + shift`.

    Unused fields cost nothing under `jit`.
    """

    workers: Array
    """int32[k]. The indices of the active workers, or -1 for an empty slot.

    A slot can be empty in a step, for example after a crash. Its weight, staleness and
    bits are then 0, and its view is x_t. Ignore its gradient, update and loss, which
    the library's variants set to 0.
    """
    views: PyTree
    """[k, ...], parameter units. v_t: where each worker computed its gradient."""
    grads: PyTree
    """[k, ...], gradient units. The stochastic gradients."""
    updates: PyTree
    """[k, ...], parameter units. The update from each gradient, as it is added to x.

    This is -α g for plain SGD. It is C(-α g) if a compressor C permanently discards the
    rest.
    """
    weights: Array
    """float[k]. The factor with which each update is added to x.

    It is 1/n in parallel steps, 1 in steps with a single gradient, and 0 for an update
    that is lost.
    """
    staleness: Array
    """int32[k], steps. The age of each view; 0 means the current parameters."""
    bits_sent: Array
    """float32[k], bits. How much each active worker sent in this step.

    The count is exact below 2^24, and has a relative error of up to 6e-8 above.
    """
    elapsed: Array
    """float32[], simulated seconds. The step's duration on the variant's own clock.

    It is 0 if the variant does not have a clock. If `Communication.is_parallel_time` is
    set, it is the mean number of meetings per worker instead.
    """
    losses: Array
    """float[k]. The loss of each worker at its view, on its sample."""
    shift: PyTree
    """[...], parameter units. How far x moves in addition to this step's updates.

    It is 0 for most algorithms. Examples are the momentum of an outer optimiser, and
    values that are overwritten.
    """
    num_failures: Array
    """int32[k]. The number of messages that each active worker decoded wrongly.

    It counts messages received in this step. Decoding fails if sender and receiver are
    farther apart than the code allows. The count is 0 if decoding does not need a
    reference.
    """


class Communication(NamedTuple):
    """How workers exchange messages after a step, and so which workers must wait.

    This description does not change the iterates. It determines the simulated seconds
    of a run; see `metrics.total_seconds`. The default fits a method in which all
    sending workers wait for the mean of their messages.
    """

    collective: str = "all_reduce"
    """The operation in which all workers that send in a step wait for each other.

    - "all_reduce" adds up the messages on the way.
    - "all_gather" is for compressed messages that cannot be added up.
    - "server" means that the senders share the link of a server, from which all workers
      get the result.
    - "none" means that no worker ever waits.
    """
    waits: Callable[[Any], Array] | None = None
    """`waits(moment) -> int32[n, n]`: when each point-to-point message is needed.

    `moment` is a `metrics.Moment`. Entry [i, j] is the number of further steps that
    worker i can take before it needs what worker j sends in this step. 0 means that i
    waits before its next step, and -1 that i never waits for this message.

    With this function, messages go directly from j to i. With None, they travel as
    `collective` says.
    """
    max_wait: int = 0
    """The largest entry that `waits` returns.

    Without `waits`, it is the number of further steps that all workers can take before
    they need the result of the collective operation.
    """
    num_rounds: int = 1
    """The number of consecutive collective operations that carry the bits of a step."""
    is_sent_first: bool = False
    """True if messages are sent before the gradient of their step is computed."""
    reads_old: bool = False
    """True if workers do not wait for the newest parameters.

    A worker begins a step as soon as the parameters of `Info.staleness` steps ago
    exist.
    """
    is_parallel_time: bool = False
    """True if `Info.elapsed` is parallel time instead of seconds.

    Parallel time is the mean number of meetings per worker.
    """
    levels: Callable[[Any], Sequence[tuple[int, Array]]] | None = None
    """`levels(moment) -> [(size, bits float[n]), ...]`: collectives within groups.

    Use it if a step has several consecutive collective operations. Each operation runs
    separately in every group of `size` consecutive workers. A worker with 0 bits only
    waits for the result, and a worker with -1 does not take part.
    """
    cycle: int = 1
    """The number of steps after which the pattern of messages repeats.

    Set it only if it differs from the variant's `period`.
    """


class Keys(NamedTuple):
    """The random keys of one step, one for each kind of randomness."""

    schedule: Array
    """The key that decides which workers are active, when, and how late they are.

    It is never used for samples, so the schedule is oblivious.
    """
    samples: Array
    """The key for the samples ξ. `stacked.worker_keys` derives one key per worker."""
    messages: Array
    """The key for the random numbers of compressors."""


def split_key(key: Array) -> Keys:
    """Split the key of a step into keys for the schedule, samples and messages.

    Every step needs `samples`, so that key is `key` itself and costs nothing. No
    numbers are drawn from it directly. The workers' keys are derived by folding in
    numbers below 2^30, and the other two keys by folding in larger numbers.

    Args:
        key: a single key, or a stack of two, key[2]. The first of the two is for the
            schedule and the second for everything else, so that many runs can share one
            schedule and differ in their samples.
    """
    schedule, samples = key if key.ndim else (jax.random.fold_in(key, SCHEDULE), key)
    return Keys(schedule, samples, jax.random.fold_in(samples, MESSAGES))


SCHEDULE = 1 << 30
MESSAGES = (1 << 30) + 1


def step_key(key: Array, step: Array | int) -> Array:
    """Return the key of step number `step`.

    The result depends only on `key` and `step`, not on how a run is split into chunks.
    """
    if key.ndim:
        return jax.vmap(jax.random.fold_in, (0, None))(key, step)
    return jax.random.fold_in(key, step)


class Algorithm(NamedTuple):
    """An algorithm with all its hyper-parameters bound. Print it to see them."""

    init: Callable[..., Any]
    """`init(key, params) -> State`: the initial state of all workers and servers."""
    step: Callable[..., tuple[Any, Info]]
    """`step(key, state, data) -> (State, Info)`: one step, as a pure function."""
    global_params: Callable[[Any], Params]
    """`global_params(state) -> [...]`: the global parameters x_t."""
    consistency_bound: Callable[[Constants, Params], float | None]
    """`consistency_bound(constants, params)`: a guaranteed bound on E‖x_t - v_t^i‖².

    The bound is in parameter units squared, or None if no bound is known. Only the
    shapes of `params` matter.
    """
    num_workers: int
    """The number of workers, n."""
    update_rule: str | None = None
    """A description of unusual updates, such as "signs of the gradients".

    Set it if the updates are neither -α g nor, with a compressor, C(-α g). Laws and
    checks about -α g are then skipped.
    """
    message_bits: Callable[[Params], int] | None = None
    """`message_bits(params)`: the size of one message in bits.

    Set it if the size differs from what the compressor or the parameters imply.
    """
    communication: Communication = Communication()
    """Which messages the workers wait for."""
    extra_traffic: str | None = None
    """The reason why the algorithm needs extra traffic on a mesh, if it does.

    Set it if devices must exchange more than the method sends, and more than one dense
    average. The law of traffic then checks that they really do; see docs/declarations.md.
    """
    extra_cost: str | None = None
    """The reason why a step needs extra work, if it does.

    Set it if the work of a step must grow with the model size times the number of
    workers, or times the longest delay. The law of cost then checks that it really
    does; see docs/declarations.md.
    """
    variant: str | None = None
    """The full name of the module that defines the algorithm.

    `bind` sets `variant`, `arguments` and `asked`. The library can therefore still
    identify an algorithm after you wrap its functions, as in
    `algorithm._replace(step=jax.jit(algorithm.step))`.
    """
    arguments: Mapping[str, Any] = descriptions.Arguments()
    """{name: value} for the oracle and the hyper-parameters bound to the functions."""
    asked: Mapping[str, Any] = descriptions.Arguments()
    """Arguments of `build` that reach the functions only in another form."""
    pure_half_precision: bool = False
    """Whether runs keep the state of a bfloat16 or float16 model in those dtypes.

    Small updates then round away. By default, runs keep the state in float32, and round
    the views for the model. Set it by `algorithm._replace(pure_half_precision=True)`.
    """

    @property
    def name(self) -> str:
        """The short name of the variant, such as "local_sgd".

        If `variant` is not set, this is the name of the module that defines `step`.
        """
        return _module_name(self).rpartition(".")[2]

    def __repr__(self) -> str:
        lines = [f"    {name}={descriptions.as_text(value)},\n" for name, value in hyper_parameters(self).items()]
        return f"{self.name}.build(\n{''.join(lines)})"

    def _as_recorded(self) -> dict[str, Any]:
        """Return the fields for `descriptions`, except those that the functions or the run show."""
        shown = ("variant", "arguments", "asked", "pure_half_precision")
        return {name: value for name, value in self._asdict().items() if name not in shown}


jax.tree_util.register_static(Algorithm)  # a `metrics.Moment` has one, and can be an argument of a jitted function


class Constants(NamedTuple):
    """The constants of a problem that the theory uses. f is the mean of the f_i.

    Each constant is exact, a certified bound, or None if it is unknown.
    """

    smoothness: float | None = None
    """L: ‖∇f_i(x) - ∇f_i(y)‖ <= L ‖x - y‖ for every worker i."""
    strong_convexity: float | None = None
    """c >= 0: the largest known c for which f - c‖·‖²/2 is convex.

    It is 0 if f is only convex, and None if f is not convex.
    """
    grad_variance: float | None = None
    """σ²: E‖g - ∇f_i(v)‖² <= σ² at every v, gradient units squared."""
    grad_second_moment: float | None = None
    """M²: E‖g‖² <= M² at every v of the run, gradient units squared."""
    heterogeneity: float | None = None
    """ζ²: (1/n) Σ_i ‖∇f_i(x) - ∇f(x)‖² <= ζ² at every x, gradient units squared."""
    optimum: Params | None = None
    """x*: a minimiser of f."""
    optimal_value: float | None = None
    """f* = f(x*), or a lower bound of f where the optimum is unknown."""
    hessian_heterogeneity: float | None = None
    """δ: ‖∇(f_i - f)(x) - ∇(f_i - f)(y)‖ <= δ ‖x - y‖ for every worker i.

    δ is in gradient / parameter units.
    """
    heterogeneity_at_optimum: float | None = None
    """(1/n) Σ_i ‖∇f_i(x*)‖², gradient units squared.

    It is at most `heterogeneity`, if that is known.
    """


class Shards(NamedTuple):
    """An on-device data set, split over workers."""

    examples: PyTree
    """[n, m, ...]: the examples of each worker in order, padded to the longest shard."""
    sizes: Array
    """int32[n]: the number of real examples of each worker, at most m."""


class Problem(NamedTuple):
    """An objective f = (1/n) Σ_i f_i with its gradient oracle, data and constants."""

    oracle: Oracle
    init: Callable[[Array], Params]
    """`init(key) -> params`: a starting point."""
    data: PyTree
    """The `data` argument of `step`; leaves have a leading worker axis."""
    objective: Callable[[Params, PyTree], Array]
    """`objective(params, data) -> float[]`: the exact f on all training data."""
    evaluate: Callable[[Params], dict[str, Array]]
    """`evaluate(params) -> {name: float[]}`: the usual scores on held-out data.

    Analytic problems return {}.
    """
    constants: Constants
    num_workers: int


def info(
    *,
    workers: Array,
    views: PyTree,
    losses: Array,
    grads: PyTree,
    updates: PyTree,
    weights: Array,
    staleness: Array | None = None,
    bits_sent: Array | float = 0.0,
    elapsed: Array | float = 0.0,
    shift: PyTree | None = None,
    num_failures: Array | None = None,
) -> Info:
    """Make the `Info` of a step. Omitted fields are 0.

    `updates` and `shift` are cast to the dtypes of the views.
    """
    k = workers.shape[0]
    if shift is None:
        shift = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape[1:], leaf.dtype), views)
    return Info(
        workers=workers,
        views=views,
        grads=grads,
        updates=stacked.like(updates, views),
        weights=weights,
        staleness=jnp.zeros(k, jnp.int32) if staleness is None else staleness,
        bits_sent=jnp.broadcast_to(jnp.asarray(bits_sent, jnp.float32), (k,)),
        elapsed=jnp.asarray(elapsed, jnp.float32),
        losses=losses,
        shift=stacked.like(shift, views),
        num_failures=jnp.zeros(k, jnp.int32) if num_failures is None else num_failures,
    )


def bind(
    functions: tuple[Callable[..., Any], Callable[..., Any], Callable[..., Any], Callable[..., Any]],
    *,
    oracle: Oracle,
    num_workers: int,
    update_rule: str | None = None,
    message_bits: Callable[[Params], int] | None = None,
    communication: Communication | None = None,
    extra_traffic: str | None = None,
    extra_cost: str | None = None,
    asked: Mapping[str, Any] | None = None,
    **given: Any,
) -> Algorithm:
    """Make an `Algorithm` by binding hyper-parameters to the functions of a variant.

    Each function receives only the arguments that its signature names, out of `oracle`,
    `num_workers` and `given`.

    If `optimizer` can skip a gradient, as `optax.apply_if_finite` does, and the step
    keeps gradients in its state, then a skipped gradient undoes the whole step. Its `Info`
    then has losses of NaN, and gradients, updates, weights, bits and seconds of 0.

    Args:
        functions: the variant's `init`, `step`, `global_params` and
            `consistency_bound`.
        oracle: the user's oracle, which `bind` wraps with `check_oracle`.
        num_workers: the number of workers, n.
        update_rule: see `Algorithm.update_rule`.
        message_bits: see `Algorithm.message_bits`.
        communication: see `Algorithm.communication`; default `Communication()`.
        extra_traffic: see `Algorithm.extra_traffic`. By default it is taken from a part
            in `given` that has an attribute of this name.
        extra_cost: see `Algorithm.extra_cost`. Its default is found in the same way.
        asked: validated arguments of `build` that reach the functions only in another
            form, such as a clock inside a schedule. Run folders record them.
        given: the hyper-parameters, by name.

    Raises:
        TypeError: none of the functions takes one of the hyper-parameters in `given`.
    """
    checked: Any = check_oracle(oracle)
    checked.num_workers = num_workers
    available = {"oracle": checked, "num_workers": num_workers, **given}
    accepted_names = [
        [name for name in inspect.signature(function).parameters if name in available] for function in functions
    ]
    if unknown := given.keys() - {name for names in accepted_names for name in names}:
        raise TypeError(f"{', '.join(sorted(unknown))}: none of the functions takes an argument of this name")

    init, step, global_params, consistency_bound = (
        partial(function, **{name: available[name] for name in names}) if names else function
        for function, names in zip(functions, accepted_names, strict=True)
    )
    algorithm = Algorithm(
        init,
        step,
        global_params,
        consistency_bound,
        num_workers,
        update_rule,
        message_bits,
        communication or Communication(),
        extra_traffic or _first_declaration(given, "extra_traffic"),
        extra_cost or _first_declaration(given, "extra_cost"),
    )
    return algorithm._replace(
        step=skips.guard(init, step, global_params, algorithm.name),
        variant=_module_name(algorithm),
        arguments=descriptions.Arguments(hyper_parameters(algorithm)),
        asked=descriptions.Arguments(asked or {}),
    )


def _first_declaration(parts: Mapping[str, Any], name: str) -> str | None:
    return next(filter(None, (getattr(part, name, None) for part in parts.values())), None)


def check_oracle(oracle: Any) -> Oracle:
    """Wrap `oracle` so that the shapes and dtypes of its results are checked.

    The check runs during tracing, so it costs nothing in a step.

    Raises:
        TypeError: immediately, if `oracle` is not a function. During tracing, if it
            does not return float[k] losses and gradients shaped like the views.
    """
    function = arguments.function("oracle", oracle, "(keys, views, data, workers) -> (losses, grads)")
    return _CheckedOracle(_checked, oracle=function)


def hyper_parameters(algorithm: Algorithm) -> dict[str, Any]:
    """Return the oracle and the hyper-parameters of an algorithm, by name.

    The result is `algorithm.arguments`, updated with any keywords that
    `functools.partial` has bound to the algorithm's functions.
    """
    parameters = dict(algorithm.arguments)
    for function in (algorithm.init, algorithm.step, algorithm.consistency_bound):
        for name, value in getattr(function, "keywords", {}).items():
            if name == "oracle":
                value = unchecked(value)
            if name not in algorithm.arguments or value is not algorithm.arguments[name]:
                parameters[name] = value
    return parameters


def module_of(algorithm: Algorithm) -> ModuleType:
    """Return the module named by `algorithm.variant`, or else the module of `step`."""
    return sys.modules[_module_name(algorithm)]


def _module_name(algorithm: Algorithm) -> str:
    return algorithm.variant or getattr(algorithm.step, "func", algorithm.step).__module__


def oracle_of(algorithm: Algorithm) -> Oracle | None:
    """Return the oracle that is bound to the algorithm's step.

    Return None if the step is wrapped, because a wrapper may change the data.
    """
    return unchecked(getattr(algorithm.step, "keywords", {}).get("oracle"))


def unchecked(oracle: Oracle | None) -> Oracle | None:
    """Undo `check_oracle`. An oracle that it has not wrapped is returned unchanged."""
    return oracle.keywords["oracle"] if isinstance(oracle, partial) and oracle.func is _checked else oracle


_num_workers_of_step: ContextVar[int] = ContextVar("num_workers_of_step", default=0)
"""n while a bound step calls its oracle, which is not told otherwise; else 0."""


class _CheckedOracle(partial[tuple[Array, PyTree]]):
    """`_checked` with its oracle, which can then refuse data with too few rows."""

    num_workers = 0

    def __call__(self, /, *args: Any, **keywords: Any) -> tuple[Array, PyTree]:
        token = _num_workers_of_step.set(self.num_workers)
        try:
            return super().__call__(*args, **keywords)
        finally:
            _num_workers_of_step.reset(token)


def _checked(keys: Array, views: PyTree, data: PyTree, workers: Array, /, *, oracle: Oracle) -> tuple[Array, PyTree]:
    """Call the oracle, and check the shapes and dtypes of its losses and gradients."""
    seen = views if replaced_oracle.value else precision.rounded(views)
    result = (replaced_oracle.value or oracle)(keys, seen, data, workers)
    losses, grads = arguments.pair("oracle(keys, views, data, workers)", result, "(losses, grads)")
    losses = arguments.floats("losses", losses, workers.shape)
    grads = arguments.like("grads", grads, seen, "views")
    if seen is not views:
        grads = precision.widened(grads)
    if counting.value:
        grads = stacked.only_rows(_engine.oracle_calls.marker(grads), grads)
    return losses, grads


def make_optimizer(
    step_size: StepSize | None, optimizer: optax.GradientTransformation | None
) -> tuple[StepSize | None, optax.GradientTransformation]:
    """Return (step size, optimiser) from the `step_size` and `optimizer` of a `build`.

    The optimiser turns gradients into updates. The step size is None unless the
    optimiser is the plain SGD that this function makes.

    Args:
        step_size: the step size α > 0 for `optax.sgd`, a float or an optax schedule.
            None means 0.1.
        optimizer: an optax optimiser to use instead of `optax.sgd(step_size)`. Give at
            most one of the two arguments.
    """
    if optimizer is None:
        size = arguments.step_size("step_size", DEFAULT_STEP_SIZE if step_size is None else step_size)
        return size, optax.sgd(size)
    if step_size is not None:
        raise ValueError(
            f"step_size = {step_size!r} and optimizer= are both given; give one of them, since an "
            "optax optimiser has its own step size"
        )
    return None, arguments.optimizer("optimizer", optimizer)


@or_usual_keys
def num_active(algorithm: Algorithm, params: Params, data: PyTree) -> int:
    """Return k, the number of workers that are active in a step.

    Only shapes are evaluated, so no step is computed.
    """
    key = keys.unrolled(jax.random.key(0))  # the kind of key that runs use, so that they need not trace the step again
    step = traced_once(algorithm)
    _, info = jax.eval_shape(lambda key: step(key, algorithm.init(key, params), data), key)
    return info.workers.shape[0]


_REASONS = (
    Late,
    LateLeaves,
    Predicted,
    Corrected,
    Unsent,
    Unseen,
    Undelivered,
    Substituted,
    Unmixed,
    Begun,
    Anchored,
    Downloaded,
    Pushed,
)


def mark(alias: Any) -> str:
    """Return the string that an annotation adds to a type, such as "late" for `Late`."""
    return str(get_args(alias)[1])


REASONS = frozenset(map(mark, _REASONS))
"""The strings of all annotations that say why views differ from x_t."""


def marks(kind: type, field: str) -> frozenset[str]:
    """Return the strings of all annotations on one field of a named tuple.

    The field's type hint is evaluated separately from the other fields' hints.
    """
    annotation = getattr(kind, "__annotations__", {}).get(field)
    single_field = types.SimpleNamespace(__annotations__={field: annotation})
    module_globals = vars(sys.modules[kind.__module__])
    try:
        hint = get_type_hints(single_field, globalns=module_globals, include_extras=True)[field]
    except NameError:
        # Some names exist only for type checkers, as in optax.OptState. `Stacked` must not be lost because of one.
        if "Stacked" in str(annotation):
            raise
        return frozenset()
    return frozenset(_collect_marks(hint))


def _collect_marks(hint: Any) -> set[str]:
    """Return the annotation strings in a hint, also in `Stacked[...] | None`."""
    words = {word for word in getattr(hint, "__metadata__", ()) if isinstance(word, str)}
    return words.union(*map(_collect_marks, get_args(hint)))
