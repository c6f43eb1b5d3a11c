'''The contract for algorithms.

An algorithm is a module that defines these names, in this order: `SGD_LIMIT`, `State`, `init`, `step`,
`global_params`, `consistency_bound`, `build`. `build` binds the others into an `Algorithm`. All algorithms have the
same signature, `step(key, state, data) -> (state, info)`: randomness enters only through `key`, data only through
`data`, and everything else is bound when the algorithm is built.

A complete small variant, SGD on one worker whose gradient is one step old:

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
from functools import partial
from types import ModuleType
from typing import Annotated, Any, NamedTuple, Protocol, TypeAlias, TypeVar, get_args, get_type_hints

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import _engine, keys, stacked
from elastic_jax._core import arguments, descriptions
from elastic_jax._core.tracing import counting, or_usual_keys, replaced_oracle, traced_once

PyTree: TypeAlias = Any
"""A tree of arrays in JAX's sense: a bare array, or nested tuples, lists and dicts of them."""

Params: TypeAlias = Any
"""One set of parameters: a tree of floating-point arrays, shape written [...]."""

StepSize: TypeAlias = float | Callable[[Any], Any]
"""α: a float > 0, or an optax schedule (a function of the number of steps taken)."""

DEFAULT_STEP_SIZE = 0.1

Leaf = TypeVar("Leaf")

# Marks for the fields of a `State`. The first two say along which axis a field is split over devices. The others say
# why views differ from x_t, which decides the statements and live checks for a variant; an empty field, `()`, is
# ignored. docs/variants.md says which checks use them, and lists the declarations of a module.

Stacked = Annotated[Leaf, "workers"]
"""All leaves have a leading worker axis, along which `devices.place` splits them."""
StackedSlots = Annotated[Leaf, "slots, workers"]
"""All leaves are ring buffers of stacked arrays: the second axis is that of the workers, and is split."""
Pooled = Annotated[Leaf, "pooled"]
"""Rows that any device reads: large leaves are resharded by an all-to-all, along an axis of the parameters."""

Late = Annotated[Leaf, "late"]
"""A view is the complete global parameters of `Info.staleness` steps ago."""
LateLeaves = Annotated[Leaf, "late leaves"]
"""Each leaf of a view is that of earlier global parameters, the oldest one that of `Info.staleness` steps ago."""
Predicted = Annotated[Leaf, "predicted"]
"""[...]: global parameters from before those, with which views are extrapolated."""
Corrected = Annotated[Leaf, "corrected"]
"""Past gradients, stored here, by which x_t moves in addition to the new one."""
Unsent = Annotated[Leaf, "unsent"]
"""[n, ...], or [...] at a server: the residual of error feedback, which a compressor held back and views miss."""
Unseen = Annotated[Leaf, "unseen"]
"""The last writes to a shared memory; a view misses some of their coordinates."""
Undelivered = Annotated[Leaf, "undelivered"]
"""[n, ...]: what each worker has received; messages are missing in it."""
Substituted = Annotated[Leaf, "substituted"]
"""A worker's own updates, used instead of missing ones."""
Unmixed = Annotated[Leaf, "unmixed"]
"""[n, ...]: the parameters of each worker; x_t is their mean."""
Begun = Annotated[Leaf, "begun"]
"""[n, ...]: the parameters at which each worker began its gradient."""
Anchored = Annotated[Leaf, "anchored"]
"""Rows for which no gradients are computed, but which count in the mean that is x_t."""
Downloaded = Annotated[Leaf, "downloaded"]
"""[n, ...]: the last parameters each worker has read; a view is these and the worker's own steps since."""
Pushed = Annotated[Leaf, "pushed"]
"""[n, ...]: numerators; a view is a numerator over its weight, and x_t is the mean of the numerators."""
Learnt = Annotated[Leaf, "learnt"]
"""Control variates: what workers have learnt about each other, and add to their steps until the next exchange."""
Served = Annotated[Leaf, "served"]
"""[...]: the model of a server or an outer optimiser, if it is not x_t. Final objectives and test values are of it."""
NotInViews = Annotated[Leaf, "nothing"]
"""As large as the parameters, but without effect on views. Needed only if no other field has a mark."""


class Oracle(Protocol):
    """A stacked stochastic gradient oracle: gradients of k workers, each at its own view.

    `k` is static: the number of workers active in one step. If all workers are active, `workers` is 0, 1, ..., n-1 in
    this order. How the stack is evaluated is up to the oracle.
    """

    def __call__(self, keys: Array, views: PyTree, data: PyTree, workers: Array, /) -> tuple[Array, PyTree]:
        """Return losses and gradients of k workers.

        Args:
            keys: key[k], one for each active worker.
            views: [k, ...], the parameters at which each worker computes its gradient.
            data: the data that `step` got: a data set to sample from, one batch, or ().
            workers: int32[k], the numbers of the workers.

        Returns:
            losses float[k] (0 if the oracle does not compute them, NaN if the gradient is not finite) and
            grads [k, ...], with the structure, shapes and dtypes of the views.
        """


class Info(NamedTuple):
    """A record of one step, of the same type for all algorithms. Unused fields cost nothing under `jit`.

    `x_{t+1} = x_t + Σ_k weights[k] · updates[k] + shift` holds for every algorithm, x being `global_params`.
    """

    workers: Array
    """int32[k]. The active workers; -1 for a slot that is empty in this step, e.g. after a crash. The weight, staleness
    and bits of an empty slot are 0 and its view is x_t; ignore its gradient, update and loss, which are 0 in the
    library's variants."""
    views: PyTree
    """[k, ...], parameter units. v_t: the parameters at which each worker computed its gradient."""
    grads: PyTree
    """[k, ...], gradient units. The stochastic gradients."""
    updates: PyTree
    """[k, ...], parameter units. The update from each gradient, as added to x: -α g for plain SGD, C(-α g) with a
    compressor that permanently loses the rest."""
    weights: Array
    """float[k]. Factor with which each update is added to x: 1/n in parallel steps, 1 in single steps, 0 if lost."""
    staleness: Array
    """int32[k], steps. Age of each view; 0 is a gradient at the current parameters."""
    bits_sent: Array
    """float32[k], bits. Sent by each active worker in this step (exact below 2^24, then to 6e-8)."""
    elapsed: Array
    """float32[], simulated seconds that the step took by the variant's own clock; 0 without one. If
    `Communication.is_parallel_time`, it is the mean number of meetings of a worker instead."""
    losses: Array
    """float[k]. Loss of each worker at its view, on its sample."""
    shift: PyTree
    """[...], parameter units. Movement of x in addition to the updates of this step, 0 for most algorithms: the
    momentum of an outer optimiser, or overwritten values."""
    num_failures: Array
    """int32[k]. Messages that each active worker received in this step and decoded wrongly, because sender and receiver
    were farther apart than the code allows; 0 if decoding does not need a reference."""


class Communication(NamedTuple):
    """The way in which workers exchange messages after a step, which decides who waits for whom.

    It does not change the iterates. The simulated seconds of a run follow from it, see `metrics.total_seconds`. The
    default is right where all workers that send wait for the mean of their messages.
    """

    collective: str = "all_reduce"
    """The operation in which all workers that send in a step wait for each other: an "all_reduce", which adds up their
    messages on the way; an "all_gather", for compressed messages that cannot be added up; or a "server" whose link they
    share, and from which all workers get the result. "none": no worker ever waits."""
    waits: Callable[[Any], Array] | None = None
    """`waits(moment) -> int32[n, n]`, of a `metrics.Moment`. Entry [i, j] is the number of further steps that worker i
    can take before it needs what worker j sends in this step: 0 if i waits before its next step, -1 if i never waits
    for it. Messages then go directly from j to i. None: they travel as `collective` says."""
    max_wait: int = 0
    """The largest entry of `waits`; without `waits`, the number of further steps that all can take before they need the
    result."""
    num_rounds: int = 1
    """Number of collective operations, one after the other, that the bits of a step are sent in."""
    is_sent_first: bool = False
    """True if messages are sent before the gradient of their step is computed."""
    reads_old: bool = False
    """True if a worker begins a step as soon as the parameters of `Info.staleness` steps ago exist."""
    is_parallel_time: bool = False
    """True if `Info.elapsed` is parallel time, the mean number of meetings of a worker, and not seconds."""
    levels: Callable[[Any], Sequence[tuple[int, Array]]] | None = None
    """`levels(moment) -> [(size, bits float[n]), ...]`, if a step has several collective operations, one after the
    other. Each runs separately in every group of `size` consecutive workers. A worker with 0 bits only waits for the
    result, and one with -1 does not take part."""
    cycle: int = 1
    """Number of steps after which the pattern of messages repeats, if it is not the variant's `period`."""


class Keys(NamedTuple):
    """The keys of one step, one for each kind of randomness."""

    schedule: Array
    """For which workers are active, when, and how late. Never used for samples, so the schedule is oblivious."""
    samples: Array
    """For the samples ξ; `stacked.worker_keys` derives one for each worker."""
    messages: Array
    """For the random numbers of compressors."""


def split_key(key: Array) -> Keys:
    """Return the keys of one step.

    `samples` is `key` itself, so that the key that every step needs costs nothing. No numbers are drawn from it
    directly: keys of workers are derived by folding in numbers below 2^30, and the other two keys by folding in larger
    ones.

    Args:
        key: one key; or two stacked, key[2], the first for the schedule and the second for the rest, so that many runs
            can share one schedule and differ in their samples.
    """
    schedule, samples = key if key.ndim else (jax.random.fold_in(key, SCHEDULE), key)
    return Keys(schedule, samples, jax.random.fold_in(samples, MESSAGES))


SCHEDULE = 1 << 30
MESSAGES = (1 << 30) + 1


def step_key(key: Array, step: Array | int) -> Array:
    """Return the key of step number `step`, which depends only on `key` and `step`, not on how a run is chunked."""
    if key.ndim:
        return jax.vmap(jax.random.fold_in, (0, None))(key, step)
    return jax.random.fold_in(key, step)


class Algorithm(NamedTuple):
    """An algorithm with every hyper-parameter bound. Printing it shows them."""

    init: Callable[..., Any]
    """`init(key, params) -> State`."""
    step: Callable[..., tuple[Any, Info]]
    """`step(key, state, data) -> (State, Info)`; pure."""
    global_params: Callable[[Any], Params]
    """`global_params(state) -> [...]`: x_t."""
    consistency_bound: Callable[[Constants, Params], float | None]
    """`consistency_bound(constants, params)`: the guaranteed bound on E‖x_t - v_t^i‖², parameter units squared. Only
    the shapes of `params` matter."""
    num_workers: int
    """n."""
    update_rule: str | None = None
    """Describes the updates, e.g. "signs of the gradients", if they are neither -α g nor C(-α g) with a compressor.
    Laws and checks about -α g are then skipped."""
    message_bits: Callable[[Params], int] | None = None
    """`message_bits(params)`: bits of one message, if they differ from those of the compressor or the parameters."""
    communication: Communication = Communication()
    """The messages that workers wait for."""
    extra_traffic: str | None = None
    """Why the devices of a mesh exchange more than the method sends, and more than one dense average, if they must. The
    law of traffic then asks that they do; see docs/variants.md."""
    extra_cost: str | None = None
    """Why the work of a step grows with the number of workers, or with the longest delay, times the size of the model,
    if it must. The law of cost then asks that it does; see docs/variants.md."""
    variant: str | None = None
    """The full name of the module that defines it. `bind` sets this field and the next two, so that an algorithm stays
    known if you wrap its functions, as in `algorithm._replace(step=jax.jit(algorithm.step))`."""
    arguments: Mapping[str, Any] = descriptions.Arguments()
    """{name: value} of the oracle and the hyper-parameters that are bound to the functions."""
    asked: Mapping[str, Any] = descriptions.Arguments()
    """Arguments of `build` that the functions only get in another form."""

    @property
    def name(self) -> str:
        """The name of the variant, such as "local_sgd"; without `variant`, that of the module of `step`."""
        return _module_name(self).rpartition(".")[2]

    def __repr__(self) -> str:
        lines = [f"    {name}={descriptions.as_text(value)},\n" for name, value in hyper_parameters(self).items()]
        return f"{self.name}.build(\n{''.join(lines)})"

    def _as_recorded(self) -> dict[str, Any]:
        """Return the fields for `descriptions`, without those that repeat what the functions show."""
        return {name: value for name, value in self._asdict().items() if name not in ("variant", "arguments", "asked")}


jax.tree_util.register_static(Algorithm)  # a `metrics.Moment` has one, and can be an argument of a jitted function


class Constants(NamedTuple):
    """Constants of a problem, exact or certified bounds; None if unknown. f is the mean of the f_i."""

    smoothness: float | None = None
    """L: ‖∇f_i(x) - ∇f_i(y)‖ <= L ‖x - y‖ for every worker i."""
    strong_convexity: float | None = None
    """c >= 0: the largest known c with f - c‖·‖²/2 convex; 0 for convex, None for non-convex."""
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
    """δ: ‖∇(f_i - f)(x) - ∇(f_i - f)(y)‖ <= δ ‖x - y‖ for every worker i, gradient / parameter units."""
    heterogeneity_at_optimum: float | None = None
    """(1/n) Σ_i ‖∇f_i(x*)‖², gradient units squared: at most `heterogeneity` where that is known."""


class Shards(NamedTuple):
    """An on-device data set, split over workers."""

    examples: PyTree
    """[n, m, ...]: the examples of each worker in order, padded to the longest shard."""
    sizes: Array
    """int32[n]: the number of real examples of each worker, at most m."""


class Problem(NamedTuple):
    """An objective f = (1/n) Σ_i f_i, with its stochastic gradient oracle, data and known constants."""

    oracle: Oracle
    init: Callable[[Array], Params]
    """`init(key) -> params`: a starting point."""
    data: PyTree
    """The `data` argument of `step`; leaves have a leading worker axis."""
    objective: Callable[[Params, PyTree], Array]
    """`objective(params, data) -> float[]`: the exact value of f on all training data."""
    evaluate: Callable[[Params], dict[str, Array]]
    """`evaluate(params) -> {name: float[]}`: the usual scores on held-out data; {} for analytic problems."""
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
    """Make an `Info`, with updates and shift in the dtypes of the views. Omitted fields are 0."""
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
    """Make an algorithm: bind to each function those of `oracle`, `num_workers` and `given` that it takes.

    Args:
        functions: `init`, `step`, `global_params` and `consistency_bound`.
        oracle: the user's; it is wrapped by `check_oracle`.
        num_workers: n.
        update_rule: as in `Algorithm`.
        message_bits: as in `Algorithm`.
        communication: as in `Algorithm`; default `Communication()`.
        extra_traffic: as in `Algorithm`; default that of a part in `given` with an attribute of this name.
        extra_cost: as in `Algorithm`; its default is found in the same way.
        asked: checked arguments of `build` that the functions only get in another form, such as a clock inside a
            schedule. Run folders record them.
        given: hyper-parameters by name.

    Raises:
        TypeError: none of the functions takes an argument of that name.
    """
    available = {"oracle": check_oracle(oracle), "num_workers": num_workers, **given}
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
        variant=_module_name(algorithm),
        arguments=descriptions.Arguments(hyper_parameters(algorithm)),
        asked=descriptions.Arguments(asked or {}),
    )


def _first_declaration(parts: Mapping[str, Any], name: str) -> str | None:
    return next(filter(None, (getattr(part, name, None) for part in parts.values())), None)


def check_oracle(oracle: Any) -> Oracle:
    """Return `oracle` with a check of its results, which is made while tracing and costs nothing in a step.

    Raises:
        TypeError: at once if it is not a function; when traced, if its result is not (float[k], like the views).
    """
    function = arguments.function("oracle", oracle, "(keys, views, data, workers) -> (losses, grads)")
    return partial(_checked, oracle=function)


def hyper_parameters(algorithm: Algorithm) -> dict[str, Any]:
    """Return the `arguments` of an algorithm, updated by those that `functools.partial` has bound to its functions."""
    parameters = dict(algorithm.arguments)
    for function in (algorithm.init, algorithm.step, algorithm.consistency_bound):
        for name, value in getattr(function, "keywords", {}).items():
            if name == "oracle":
                value = unchecked(value)
            if name not in algorithm.arguments or value is not algorithm.arguments[name]:
                parameters[name] = value
    return parameters


def module_of(algorithm: Algorithm) -> ModuleType:
    """Return the module of an algorithm's `variant`; if it has none, that of its `step`."""
    return sys.modules[_module_name(algorithm)]


def _module_name(algorithm: Algorithm) -> str:
    return algorithm.variant or getattr(algorithm.step, "func", algorithm.step).__module__


def oracle_of(algorithm: Algorithm) -> Oracle | None:
    """Return the oracle that is bound to the step; None for a wrapped step, which may change the data."""
    return unchecked(getattr(algorithm.step, "keywords", {}).get("oracle"))


def unchecked(oracle: Oracle | None) -> Oracle | None:
    """Return the oracle that `check_oracle` was given; any other is returned as it is."""
    return oracle.keywords["oracle"] if isinstance(oracle, partial) and oracle.func is _checked else oracle


def _checked(keys: Array, views: PyTree, data: PyTree, workers: Array, /, *, oracle: Oracle) -> tuple[Array, PyTree]:
    """Call the oracle, and check the shapes and dtypes of its losses and gradients."""
    result = (replaced_oracle.value or oracle)(keys, views, data, workers)
    losses, grads = arguments.pair("oracle(keys, views, data, workers)", result, "(losses, grads)")
    losses = arguments.floats("losses", losses, workers.shape)
    grads = arguments.like("grads", grads, views, "views")
    if counting.value:
        grads = stacked.only_rows(_engine.oracle_calls.marker(grads), grads)
    return losses, grads


def make_optimizer(
    step_size: StepSize | None, optimizer: optax.GradientTransformation | None
) -> tuple[StepSize | None, optax.GradientTransformation]:
    """Return the optimiser that turns gradients into updates, and its step size if it is plain SGD (else None).

    Args:
        step_size: α > 0 of `optax.sgd`, a float or an optax schedule; None means 0.1.
        optimizer: used instead of `optax.sgd(step_size)`. Give at most one of the two.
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
    """Return k, the number of workers active in a step, from shapes alone, without computing a step."""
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
    """Return the text that an alias of this module adds to a type."""
    return str(get_args(alias)[1])


REASONS = frozenset(map(mark, _REASONS))
"""The texts of all marks that say why views differ from x_t."""


def marks(kind: type, field: str) -> frozenset[str]:
    """Return the texts of all marks of a field of a named tuple, whose annotation is evaluated separately."""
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
    """Return the texts in `Stacked[...]`, also inside `Stacked[...] | None` and the like."""
    words = {word for word in getattr(hint, "__metadata__", ()) if isinstance(word, str)}
    return words.union(*map(_collect_marks, get_args(hint)))
