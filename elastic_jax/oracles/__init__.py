"""Oracles: functions that compute the stochastic gradients of many workers at once.

An algorithm calls its oracle with k active workers, stacked along the first axis. The
oracle returns k stochastic gradients, each computed at the worker's own view.

You write a loss or a gradient for *one* worker, and `from_loss`, `from_value_and_grad`
or `from_grad` turns it into an oracle. For each worker, the oracle computes:

    batch = draw(key, data, worker)             a mini-batch from the worker's shard, or the worker's row of the data
    loss, grad = value_and_grad(view, batch)    one worker, no worker axis

The arguments `strategy`, `chunk` and `mesh` choose how the k workers are evaluated (see
`strategies`). Algorithms do not depend on this choice, and it changes results only by
rounding.
"""

from __future__ import annotations

import statistics
import timeit
from collections.abc import Callable, Collection
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple, TypeGuard

import jax
import jax.numpy as jnp
from jax import Array
from jax.sharding import Mesh

from elastic_jax import _engine, devices, stacked
from elastic_jax._core import arguments, descriptions, faults, frozen_weights, layouts, platforms
from elastic_jax._core.tracing import call_alone
from elastic_jax._engine import packing
from elastic_jax.base import Oracle, Params, PyTree, _num_workers_of_step
from elastic_jax.oracles import batches, epochs, microbatches, on_mesh, one_worker, strategies
from elastic_jax.oracles.one_worker import Weighted as Weighted


@descriptions.part(name="oracles.from_loss")
def from_loss(
    loss: Callable[..., Array | Weighted],
    *,
    batch_size: int | None = None,
    takes_key: bool = False,
    strategy: str = "auto",
    chunk: int | None = None,
    num_microbatches: int = 1,
    mesh: Mesh | None = None,
    allow_faults: str | Collection[str] = (),
) -> Oracle:
    """Build an oracle from the loss function of one worker.

    The oracle gets a batch for each active worker, and differentiates the loss with
    respect to its first argument, at that worker's view. Pass the oracle to the `build`
    of any variant. Below, n is the number of workers, and k is the number of workers
    that are active in a step.

    Args:
        loss: a function `loss(params, batch) -> float[]`, or `loss(params, batch, key)`
            with `takes_key`. It sees a single worker, so the parameters are [...],
            without a worker axis. It may return a `Weighted` instead of a scalar.
        batch_size: the number of examples in a worker's mini-batch, drawn uniformly
            with replacement from the worker's shard. The `data` of a step must then be
            a `base.Shards`, and the leaves of `batch` are [batch_size, ...]. With None,
            the leaves of `data` are [n, ...], and `batch` is the worker's row of
            `data`.
        takes_key: whether the loss draws random numbers, e.g. for noise or dropout. The
            loss then receives the worker's key. With a `batch_size`, it receives a key
            that is independent of the key that drew the batch.
        strategy: how the k workers are evaluated. "vmap" evaluates them all at once.
            "unrolled" evaluates them one after the other in one program, and "map" does
            so in a loop. "pmap" spreads them over the local devices, and works only
            under `jax.jit`. "auto" lets `strategies.resolve` decide from k, the backend
            and the loss.
        chunk: the number of workers evaluated at a time, >= 1. Set it to save memory.
            The groups run one after the other, and the last group is smaller if `chunk`
            does not divide k. Cannot be combined with the strategy "map", which
            evaluates one worker at a time.
        num_microbatches: the number m >= 1 of micro-batches into which a worker's batch
            is cut, so that activations take 1/m of the memory. All leaves of the batch
            must be [b, ...], and m must divide b. The micro-batches run one after the
            other, each with its own key. Their gradients are summed in float32 or
            wider, which takes the memory of one more gradient. The result is the same
            as for the whole batch if the loss is a mean over examples or a `Weighted`.
            A loss that is a sum would be divided by m. Flax's batch normalisation is
            refused. If several devices share a worker, b/m should be a multiple of
            their number.
        mesh: a mesh from `devices.make_mesh` to spread the workers over. If all n
            workers are active, each device draws the batches of its own workers and
            evaluates them with `strategy`. If k < n workers are active, their batches
            are sent to the devices, and each device evaluates an equal share of the
            workers. If the number of devices does not divide k, all devices compute
            each gradient together, as devices that share a worker always do. They then
            split the first axis of the worker's batch, provided that their number
            divides its length. Cannot be combined with the strategy "pmap".
        allow_faults: the names of faults that are meant, and are not to be refused.
            "fixed_noise" allows dropout or other noise from a fixed key.
            "trained_state" allows running statistics, or an `nnx.Variable` that is no
            `nnx.Param`, among the parameters. "unweighted_microbatches" allows a loss
            that divides by a total of its batch without returning a `Weighted`.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range. Errors in the data or in the result of
            the loss are raised when the oracle is called, during tracing and before
            anything is compiled. Examples are a batch that is larger than the smallest
            shard, or an n that is not a multiple of the number of devices.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> oracle = from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> keys, workers = jax.random.split(jax.random.key(0), 2), jnp.arange(2)
        >>> oracle(keys, jnp.zeros((2, 1)), jnp.array([[1.0], [3.0]]), workers)[1].tolist()
        [[-1.0], [-3.0]]
    """
    arguments.function("loss", loss, "(params, batch) -> float[]")
    worker_fn = one_worker.OfLoss(
        one_worker.from_loss, loss=loss, num_microbatches=_check_microbatches(num_microbatches, batch_size)
    )
    return _build(worker_fn, batch_size, takes_key, strategy, chunk, mesh, allow_faults)


@descriptions.part(name="oracles.from_value_and_grad")
def from_value_and_grad(
    value_and_grad: Callable[..., tuple[Array, Params]],
    *,
    batch_size: int | None = None,
    takes_key: bool = False,
    strategy: str = "auto",
    chunk: int | None = None,
    num_microbatches: int = 1,
    mesh: Mesh | None = None,
    allow_faults: str | Collection[str] = (),
) -> Oracle:
    """Build an oracle from a function that returns one worker's loss and gradient.

    All arguments after the first work as in `from_loss`.

    Args:
        value_and_grad: a function `value_and_grad(params, batch) -> (float[], [...])`.
            With `takes_key`, its arguments are `(params, batch, key)`.
        batch_size: the number of examples in a worker's mini-batch, or None.
        takes_key: whether the function takes a key.
        strategy: how the workers are evaluated.
        chunk: the number of workers evaluated at a time.
        num_microbatches: the number of micro-batches per batch. Their results are
            averaged.
        mesh: the devices to spread the workers over.
        allow_faults: the names of faults that are meant.

    Raises:
        TypeError, ValueError: in the same cases as `from_loss`.
    """
    arguments.function("value_and_grad", value_and_grad, "(params, batch) -> (loss, grad)")
    worker_fn = partial(
        one_worker.from_value_and_grad,
        value_and_grad=value_and_grad,
        num_microbatches=_check_microbatches(num_microbatches, batch_size),
    )
    return _build(worker_fn, batch_size, takes_key, strategy, chunk, mesh, allow_faults)


@descriptions.part(name="oracles.from_grad")
def from_grad(
    grad: Callable[..., Params],
    *,
    batch_size: int | None = None,
    takes_key: bool = False,
    strategy: str = "auto",
    chunk: int | None = None,
    num_microbatches: int = 1,
    mesh: Mesh | None = None,
    allow_faults: str | Collection[str] = (),
) -> Oracle:
    """Build an oracle from the gradient function of one worker.

    The oracle reports a loss of 0, or NaN if the gradient is not finite. All arguments
    after the first work as in `from_loss`.

    Args:
        grad: a function `grad(params, batch) -> [...]`, or `grad(params, batch, key)`
            with `takes_key`.
        batch_size: the number of examples in a worker's mini-batch, or None.
        takes_key: whether the function takes a key.
        strategy: how the workers are evaluated.
        chunk: the number of workers evaluated at a time.
        num_microbatches: the number of micro-batches per batch. Their results are
            averaged.
        mesh: the devices to spread the workers over.
        allow_faults: the names of faults that are meant.

    Raises:
        TypeError, ValueError: in the same cases as `from_loss`.
    """
    arguments.function("grad", grad, "(params, batch) -> gradient")
    worker_fn = partial(
        one_worker.from_grad, grad=grad, num_microbatches=_check_microbatches(num_microbatches, batch_size)
    )
    return _build(worker_fn, batch_size, takes_key, strategy, chunk, mesh, allow_faults)


def check_data(oracle: Any, data: PyTree, num_workers: int) -> None:
    """Raise an error if the oracle cannot draw its batches from `data`.

    Args:
        oracle: any oracle. Only oracles from this module are checked.
        data: the data of the step, on the device.
        num_workers: the total number of workers n >= 1, including inactive workers.

    Raises:
        TypeError, ValueError: if the leaves of `data` are not [n, ...], if the oracle
            needs a `base.Shards` and gets something else, or if a batch is larger than
            the smallest shard.
    """
    if _is_library_oracle(oracle):
        num_workers = arguments.worker_count(num_workers)
        batches.check(data, batch_size=oracle.keywords["batch_size"], num_workers=num_workers)


def check_loss(oracle: Any, params: Params, data: PyTree) -> None:
    """Check how an oracle's loss treats dropout and running statistics.

    The loss is traced, but not run.

    Args:
        oracle: any oracle. Only oracles from `from_loss` are checked. Oracles from
            `supervised.build` are skipped, because that function has checked them.
        params: the parameters [...]. Only shapes and dtypes matter.
        data: the data of the step. Only shapes and dtypes matter.

    Raises:
        ValueError: if the loss draws from a fixed key, or if the parameters hold running
            statistics, unless `allow_faults` of the oracle names that fault.
    """
    wrapper = _find_loss_wrapper(oracle)
    if wrapper is None or wrapper.batch is not None or descriptions.is_ours(wrapper.keywords["loss"]):
        return
    if traced := _trace_forward_pass(oracle, params, data):
        allowed = wrapper.keywords.get("allow_faults", ())
        _engine.forward_pass.check_state(traced, params, _batch_shapes(oracle, data), allowed)


def leaf_ranks(oracle: Any, params: Params, data: PyTree = None) -> tuple[int, ...] | None:
    """Rank the leaves of the parameters by their position in the forward pass.

    The rank of a leaf is the number of the first operation of the loss that combines
    the leaf with the batch. The result is None if the order is unknown. The loss is
    traced, but not run.

    Args:
        oracle: any oracle. The forward pass is known only for oracles from `from_loss`.
        params: the parameters [...]. Only shapes and dtypes matter.
        data: the data of the step. Not needed for an oracle from `supervised.build`.
    """
    wrapper = _find_loss_wrapper(oracle)
    if wrapper is None or (data is None and wrapper.batch is None):
        return None
    shapes = jax.eval_shape(lambda tree: tree, params)
    cache_key = [(jax.tree_util.keystr(path), leaf.shape) for path, leaf in jax.tree_util.tree_leaves_with_path(shapes)]
    if wrapper.ranks[0] != cache_key:
        _engine.forward_pass.check_ranks()
        traced = _trace_forward_pass(oracle, shapes, data, is_needed=True)
        wrapper.ranks = cache_key, traced and _engine.forward_pass.ranks(traced)
    return wrapper.ranks[1]


def _find_loss_wrapper(oracle: Any) -> one_worker.OfLoss | None:
    function = oracle.keywords["value_and_grad"] if _is_library_oracle(oracle) else None
    return function if isinstance(function, one_worker.OfLoss) else None


def _shard_sizes_of(oracle: Any) -> tuple[int, ...]:
    """Return each worker's number of examples, if the oracle is that of a problem with shards."""
    wrapper = _find_loss_wrapper(oracle)
    return () if wrapper is None else wrapper.shard_sizes


def _test_owners_of(oracle: Any) -> Any:
    """Return the worker of each test example, int32[k], if the oracle is that of a problem that knows them."""
    wrapper = _find_loss_wrapper(oracle)
    return None if wrapper is None else wrapper.test_owners


def _frozen_of(oracle: Any) -> frozen_weights.Frozen | None:
    """Return the frozen weights of an oracle from `supervised.build`, if it has any."""
    return frozen_weights.bound_in(_find_loss_wrapper(oracle))


def _batch_shapes(oracle: Any, data: PyTree) -> PyTree:
    """Return the shapes of one worker's batch."""
    known_shapes = oracle.keywords["value_and_grad"].batch
    size = oracle.keywords["batch_size"]
    if known_shapes is not None:
        return known_shapes
    data = packing.shapes(frozen_weights.detach(data))

    def batch_shape(leaf: Any) -> jax.ShapeDtypeStruct:
        shape = jnp.shape(leaf)[1:] if size is None else (size, *jnp.shape(leaf)[2:])
        return jax.ShapeDtypeStruct(shape, jnp.result_type(leaf))

    return jax.tree.map(batch_shape, data if size is None else getattr(data, "examples", ()))


def _trace_forward_pass(
    oracle: Any, params: Params, data: PyTree, *, is_needed: bool = False
) -> _engine.forward_pass.Pass | None:
    loss = frozen_weights.give(oracle.keywords["value_and_grad"].keywords["loss"], _frozen_of(oracle))
    return _engine.forward_pass.trace(
        loss, params, _batch_shapes(oracle, data), takes_key=oracle.keywords["takes_key"], is_needed=is_needed
    )


def _user_loss_jaxpr(oracle: Any, params: Params, data: PyTree) -> Any:
    """Return the jaxpr of the user's loss in an oracle from `from_loss`.

    Frozen weights are among its arguments. The result is None if the oracle does not
    have such a loss, or if tracing fails.
    """
    wrapper = _find_loss_wrapper(oracle)
    if wrapper is None or descriptions.is_ours(wrapper.keywords["loss"]):
        return None
    key = [jax.eval_shape(jax.random.key, 0)] if oracle.keywords["takes_key"] else []

    def loss(frozen: frozen_weights.Frozen | None, *given: Any) -> Any:  # new, so that JAX reuses no cached trace
        return call_alone(frozen_weights.give(wrapper.keywords["loss"], frozen), *given)

    try:
        return jax.make_jaxpr(loss)(_frozen_of(oracle), params, _batch_shapes(oracle, data), *key)
    except Exception:  # a wrapped step may give it other data
        return None


def batch_size(oracle: Oracle) -> int | None:
    """Return the size of a worker's mini-batch, or None if the oracle draws none."""
    return oracle.keywords["batch_size"] if _is_library_oracle(oracle) else None


class Choice(NamedTuple):
    """A description of how an oracle evaluates k workers, for the record of a run."""

    strategy: str
    """The strategy on each device: "vmap", "unrolled" or "map"."""
    num_groups: int
    """Number of groups of workers that each device evaluates one after the other."""
    spread: str | None
    """"shard_map" or "pmap" if the workers are spread over devices, else None."""
    num_devices: int
    rewrites_convolutions: bool
    """True if `convolutions.canonicalize` changes the program."""


def chosen_strategy(oracle: Oracle, views: PyTree, data: PyTree) -> Choice | None:
    """Return how an oracle evaluates the workers, with "auto" resolved.

    The result is None for an oracle that is not from this module.

    Args:
        oracle: an oracle from `from_loss`, `from_value_and_grad` or `from_grad`.
        views: the workers' views [k, ...]. Only shapes and dtypes matter, so you can
            pass the `Info.views` of `jax.eval_shape(step, ...)`.
        data: the data of the step. Only shapes and dtypes matter.
    """
    if not _is_library_oracle(oracle):
        return None
    settings = oracle.keywords
    data = frozen_weights.detach(data)
    k = stacked.num_rows(arguments.arrays("views", views))
    num_devices = _num_devices(k, data, settings["strategy"], settings["mesh"])

    keys = jax.eval_shape(lambda: jax.random.split(jax.random.key(0), k))
    workers = jax.ShapeDtypeStruct((k,), jnp.int32)
    draw = partial(batches.draw, batch_size=settings["batch_size"], takes_key=settings["takes_key"])
    rows = (views, *jax.eval_shape(draw, keys, data, workers))
    rows = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct((k // num_devices, *leaf.shape[1:]), leaf.dtype), rows)

    is_spread = num_devices > 1
    spread_by = "pmap" if settings["strategy"] == "pmap" else "shard_map"
    resolved = strategies.resolve(
        settings["value_and_grad"], rows, strategy=settings["strategy"], chunk=settings["chunk"], is_spread=is_spread
    )
    return Choice(
        strategy=resolved.mapping,
        num_groups=-(-(k // num_devices) // (resolved.chunk or k)),
        spread=spread_by if is_spread else None,
        num_devices=num_devices,
        rewrites_convolutions=resolved.rewrites_convolutions,
    )


class Timing(NamedTuple):
    """Time that one strategy needs to evaluate the workers."""

    strategy: str
    chunk: int | None
    seconds: float
    """Median time for the gradients of all workers, without compilation."""


def time_strategies(oracle: Oracle, params: Params, data: PyTree, *, num_workers: int) -> list[Timing]:
    """Time all strategies on this machine, and return the timings, fastest first.

    Use this on an accelerator, where "auto" does not know which strategy is fastest.

    Args:
        oracle: an oracle from `from_loss`, `from_value_and_grad` or `from_grad`. Its
            own strategy is ignored.
        params: the parameters of one worker, [...].
        data: the data of the step.
        num_workers: the number of workers, n >= 1. All workers are evaluated.

    Raises:
        TypeError, ValueError: if the oracle is not from this module, or if the data do
            not fit the oracle.
    """
    if not _is_library_oracle(oracle):
        raise TypeError(f"oracle = {oracle!r} has no strategies; it must be made by elastic_jax.oracles")
    check_data(oracle, data, num_workers)

    keys = jax.random.split(jax.random.key(0), num_workers)
    rows = (keys, stacked.broadcast(params, num_workers), data, jnp.arange(num_workers, dtype=jnp.int32))
    candidates = [
        ("vmap", None),
        ("map", None),
        *(("unrolled", size) for size in strategies.GROUPS if size < num_workers),
    ]
    timings = []
    for strategy, chunk in candidates:
        evaluate = jax.jit(partial(oracle, strategy=strategy, chunk=chunk))
        timings.append(Timing(strategy, chunk, _median_seconds(partial(evaluate, *rows))))
    return sorted(timings, key=lambda timing: timing.seconds)


def _median_seconds(evaluate: Callable[[], Any]) -> float:
    jax.block_until_ready(evaluate())  # compiles
    return statistics.median(timeit.repeat(lambda: jax.block_until_ready(evaluate()), number=1, repeat=7))


def _check_microbatches(num_microbatches: int, batch_size: int | None) -> int:
    num_microbatches = arguments.positive_integer("num_microbatches", num_microbatches)
    if batch_size is not None:
        microbatches.check_size(num_microbatches, arguments.positive_integer("batch_size", batch_size))
    return num_microbatches


def _build(
    value_and_grad: partial[tuple[Array, Params]],
    batch_size: int | None,
    takes_key: bool,
    strategy: str,
    chunk: int | None,
    mesh: Mesh | None,
    allow_faults: str | Collection[str],
) -> Oracle:
    if allowed := faults.check_names(allow_faults):
        value_and_grad.keywords["allow_faults"] = allowed
    arguments.one_of("strategy", strategy, strategies.STRATEGIES)
    if chunk is not None:
        arguments.positive_integer("chunk", chunk)
        if strategy == "map":
            raise ValueError(
                f'chunk = {chunk} is given with strategy="map", which evaluates one worker at a time; '
                'give it with "vmap", "unrolled" or "auto"'
            )
    if mesh is not None:
        devices.check_mesh("mesh", mesh)
        if strategy == "pmap":
            raise ValueError('mesh= is given with strategy="pmap", which chooses its own devices; give one of the two')
    return partial(
        _evaluate,
        value_and_grad=value_and_grad,
        batch_size=None if batch_size is None else arguments.positive_integer("batch_size", batch_size),
        takes_key=arguments.flag("takes_key", takes_key),
        strategy=strategy,
        chunk=chunk,
        mesh=mesh,
    )


def _is_library_oracle(oracle: Any) -> TypeGuard[partial[Any]]:
    return isinstance(oracle, partial) and oracle.func is _evaluate


def _evaluate(
    keys: Array,
    views: PyTree,
    data: PyTree,
    workers: Array,
    /,
    *,
    value_and_grad: Callable[..., tuple[Array, Params]],
    batch_size: int | None,
    takes_key: bool,
    strategy: str,
    chunk: int | None,
    mesh: Mesh | None,
) -> tuple[Array, PyTree]:
    """Draw the batches, then evaluate the stack."""
    k = keys.shape[0]
    data, places = epochs.split(data)
    frozen = frozen_weights.bound_in(value_and_grad)
    shared: dict[str, Any] = {} if frozen is None else {"frozen": frozen.as_in(data)}
    data = frozen_weights.detach(data)
    # Missing rows would be read as NaN. A step may also pass more rows, or those of its active workers.
    if k != (batches.count_workers(data) or k) < (num_workers := _num_workers_of_step.get()):
        batches.check(data, batch_size=batch_size, num_workers=num_workers)
    if mesh is None and strategy != "pmap":
        mesh = layouts.default_mesh_of(views)
    num_devices = _num_devices(k, data, strategy, mesh)
    skips = places is not None and platforms.is_cpu()  # an accelerator computes all workers at once

    def draw(keys: Array, data: PyTree, workers: Array | None, places: epochs.Places | None) -> tuple[PyTree, ...]:
        drawn = batches.draw(keys, data, workers, places, batch_size=batch_size, takes_key=takes_key)
        return (*drawn, places.is_active) if places and skips else drawn

    function = partial(epochs.if_active, jax.jit(value_and_grad, inline=True)) if skips else value_and_grad
    evaluate: on_mesh.Evaluate = partial(
        strategies.evaluate,
        function,
        strategy=strategy,
        chunk=chunk,
        is_spread=num_devices > 1,
        branches=skips,
        **shared,
    )
    if mesh is not None:
        return on_mesh.spread(evaluate, draw, mesh, keys, views, data, workers, places)
    rows = (views, *draw(keys, data, workers, places))
    if num_devices > 1:
        return strategies.pmap(evaluate, rows, num_devices)
    with _engine.attention.in_gradient(True) if platforms.is_gpu() else nullcontext():
        return evaluate(rows)


def _num_devices(k: int, data: PyTree, strategy: str, mesh: Mesh | None) -> int:
    """Return over how many devices, or groups of devices, k workers are spread.

    The result is 1 if the workers are not spread.
    """
    if strategy == "pmap":
        return strategies.num_pmap_devices(k)
    if mesh is None:
        return 1
    n = batches.count_workers(data)  # None without data
    if n is not None:
        devices.check_divisible("num_workers", n, mesh)
    return 1 if k % layouts.num_groups(mesh) else layouts.num_groups(mesh)
