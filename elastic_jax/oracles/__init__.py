"""Stacked oracles: compute k stochastic gradients, one per worker, each at the worker's own view.

An oracle is built from a function of *one* worker, a loss or a gradient:

    batch = draw(key, data, worker)             a mini-batch from the worker's shard, or the worker's row of the data
    loss, grad = value_and_grad(view, batch)    one worker, no worker axis

Algorithms do not depend on how the stack is evaluated (`strategy`, `chunk`, `mesh`; see `strategies`). It changes
results only by rounding.
"""

from __future__ import annotations

import statistics
import timeit
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeGuard

import jax
import jax.numpy as jnp
from jax import Array
from jax.sharding import Mesh

from elastic_jax import _engine, devices, stacked
from elastic_jax._core import arguments, descriptions, layouts
from elastic_jax._engine import packing
from elastic_jax.base import Oracle, Params, PyTree
from elastic_jax.oracles import batches, microbatches, on_mesh, one_worker, strategies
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
) -> Oracle:
    """Build an oracle from the loss of one worker, which is differentiated with respect to its first argument.

    Args:
        loss: `loss(params, batch) -> float[]`, or `loss(params, batch, key)` with `takes_key`, for one worker: params
            are [...], without a worker axis. It may return a `Weighted`.
        batch_size: examples in a worker's mini-batch, drawn uniformly with replacement from its shard. The `data` of a
            step is then a `base.Shards`, and `batch` has examples [batch_size, ...]. None: `batch` is the worker's row
            of `data`, whose leaves are [n, ...].
        takes_key: whether the function draws random numbers (noise, dropout). It receives the worker's key or, with a
            `batch_size`, a key independent of the one that drew the batch.
        strategy: how the k workers are evaluated: "vmap", "unrolled" (one after the other, in one program), "map" (one
            after the other, in a loop), "pmap" (spread over the local devices; only under `jax.jit`), or "auto", which
            lets `strategies.resolve` decide from k, the backend and the function.
        chunk: >= 1, evaluate the workers in groups of this size, one group after the other, to save memory. The last
            group is smaller if k is not a multiple. Cannot be combined with strategy "map", which evaluates one worker
            at a time.
        num_microbatches: m >= 1, a divisor of the b examples of a worker's batch, whose leaves must all be [b, ...].
            The batch is evaluated in m parts, one after the other and each with its own key, so activations take 1/m of
            the memory. Gradients are summed in float32 or wider, which takes the memory of one more gradient. The
            result is that of the whole batch if the loss is a mean over examples, or a `Weighted`; a sum would be
            divided by m. Flax's batch normalisation is refused. If devices share a worker, b/m should be a multiple of
            their number.
        mesh: from `devices.make_mesh`. If all n workers are active, each device draws batches and evaluates gradients
            for its own workers, with `strategy`. If k < n are active, the batches are sent to the devices, which
            evaluate k / devices workers each. If k is not divisible, all devices compute each gradient together, as do
            the devices that share a worker: they split the first axis of its batch, if they divide it. Cannot be
            combined with strategy "pmap".

    Raises:
        TypeError, ValueError: naming the argument, its value and its range. Errors in the data (a batch larger than the
            smallest shard, n not a multiple of the devices) or in the result of the function are raised when the oracle
            is called, while tracing and before anything is compiled.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> oracle = from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> keys, workers = jax.random.split(jax.random.key(0), 2), jnp.arange(2)
        >>> oracle(keys, jnp.zeros((2, 1)), jnp.array([[1.0], [3.0]]), workers)[1].tolist()
        [[-1.0], [-3.0]]
    """
    arguments.function("loss", loss, "(params, batch) -> float[]")
    worker_fn = one_worker.OfLoss(one_worker.from_loss, loss=loss, **_microbatch_keywords(num_microbatches, batch_size))
    return _build(worker_fn, batch_size, takes_key, strategy, chunk, mesh)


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
) -> Oracle:
    """Build an oracle from the loss and the gradient of one worker.

    Args:
        value_and_grad: `value_and_grad(params, batch) -> (float[], [...])`, or `(params, batch, key)`.
        batch_size: as in `from_loss`, like all that follow.
        takes_key: the function takes a key.
        strategy: how the workers are evaluated.
        chunk: workers evaluated at a time.
        num_microbatches: parts of a worker's batch; the result is the mean of theirs.
        mesh: devices over which the workers are split.

    Raises:
        TypeError, ValueError: as `from_loss`.
    """
    arguments.function("value_and_grad", value_and_grad, "(params, batch) -> (loss, grad)")
    worker_fn = partial(
        one_worker.from_value_and_grad,
        value_and_grad=value_and_grad,
        **_microbatch_keywords(num_microbatches, batch_size),
    )
    return _build(worker_fn, batch_size, takes_key, strategy, chunk, mesh)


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
) -> Oracle:
    """Build an oracle from the gradient of one worker; its losses are 0, or NaN if the gradient is not finite.

    Args:
        grad: `grad(params, batch) -> [...]`, or `grad(params, batch, key)`.
        batch_size: as in `from_loss`, like all that follow.
        takes_key: the function takes a key.
        strategy: how the workers are evaluated.
        chunk: workers evaluated at a time.
        num_microbatches: parts of a worker's batch; the result is the mean of theirs.
        mesh: devices over which the workers are split.

    Raises:
        TypeError, ValueError: as `from_loss`.
    """
    arguments.function("grad", grad, "(params, batch) -> gradient")
    worker_fn = partial(one_worker.from_grad, grad=grad, **_microbatch_keywords(num_microbatches, batch_size))
    return _build(worker_fn, batch_size, takes_key, strategy, chunk, mesh)


def check_data(oracle: Any, data: PyTree, num_workers: int) -> None:
    """Raise an error if an oracle from this module cannot draw from `data`; other oracles are not checked.

    Args:
        oracle: any oracle.
        data: the data of the step, on the device.
        num_workers: n >= 1, the total number of workers, including inactive ones.

    Raises:
        TypeError, ValueError: if leaves are not [n, ...], if data should be a `base.Shards`, or if a batch is larger
            than the smallest shard.
    """
    if _is_library_oracle(oracle):
        num_workers = arguments.worker_count(num_workers)
        batches.check(data, batch_size=oracle.keywords["batch_size"], num_workers=num_workers)


def check_loss(oracle: Any, params: Params, data: PyTree) -> None:
    """Check how the loss of an oracle from `from_loss` treats dropout and running statistics; it is only traced.

    Args:
        oracle: any; others are not checked, nor are those of `supervised.build`, which has checked them.
        params: [...]; only shapes and dtypes matter.
        data: the data of the step; again, only shapes and dtypes matter.

    Raises:
        ValueError: flax's dropout has a fixed key, or the parameters hold running statistics that the loss ignores.
    """
    wrapper = _find_loss_wrapper(oracle)
    if wrapper is None or wrapper.batch is not None or descriptions.is_ours(wrapper.keywords["loss"]):
        return
    if traced := _trace_forward_pass(oracle, params, data):
        _engine.forward_pass.check_state(traced, params, _batch_shapes(oracle, data), stacklevel=2)


def leaf_ranks(oracle: Any, params: Params, data: PyTree = None) -> tuple[int, ...] | None:
    """Return a number for each leaf of the parameters that grows along the forward pass; None if it is unknown.

    A leaf has the number of the first operation of the loss that combines it with the batch. The loss is only traced.

    Args:
        oracle: any; only one from `from_loss` shows its forward pass.
        params: [...]; only shapes and dtypes matter.
        data: the data of the step; an oracle of `supervised.build` does not need them.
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


def _batch_shapes(oracle: Any, data: PyTree) -> PyTree:
    """Return the shapes of one worker's batch."""
    known_shapes = oracle.keywords["value_and_grad"].batch
    size = oracle.keywords["batch_size"]
    if known_shapes is not None:
        return known_shapes
    data = packing.shapes(data)

    def batch_shape(leaf: Any) -> jax.ShapeDtypeStruct:
        shape = jnp.shape(leaf)[1:] if size is None else (size, *jnp.shape(leaf)[2:])
        return jax.ShapeDtypeStruct(shape, jnp.result_type(leaf))

    return jax.tree.map(batch_shape, data if size is None else getattr(data, "examples", ()))


def _trace_forward_pass(
    oracle: Any, params: Params, data: PyTree, *, is_needed: bool = False
) -> _engine.forward_pass.Pass | None:
    loss = oracle.keywords["value_and_grad"].keywords["loss"]
    return _engine.forward_pass.trace(
        loss, params, _batch_shapes(oracle, data), takes_key=oracle.keywords["takes_key"], is_needed=is_needed
    )


def _user_loss_jaxpr(oracle: Any, params: Params, data: PyTree) -> Any:
    """Return the jaxpr of the user's loss in an oracle from `from_loss`; None if there is none, or it fails."""
    wrapper = _find_loss_wrapper(oracle)
    if wrapper is None or descriptions.is_ours(wrapper.keywords["loss"]):
        return None
    key = [jax.eval_shape(jax.random.key, 0)] if oracle.keywords["takes_key"] else []
    try:
        # a new `partial` keeps JAX from reusing a cached trace
        return jax.make_jaxpr(partial(wrapper.keywords["loss"]))(params, _batch_shapes(oracle, data), *key)
    except Exception:  # a wrapped step may give it other data
        return None


def batch_size(oracle: Oracle) -> int | None:
    """Return the number of examples in a worker's mini-batch; None if the oracle does not draw any."""
    return oracle.keywords["batch_size"] if _is_library_oracle(oracle) else None


class Choice(NamedTuple):
    """How an oracle evaluates k workers, as plain data for the record of a run."""

    strategy: str
    """"vmap", "unrolled" or "map", on each device."""
    num_groups: int
    """Groups of workers evaluated one after the other, on each device."""
    spread: str | None
    """"shard_map" or "pmap" if the workers are spread over devices, else None."""
    num_devices: int
    rewrites_convolutions: bool
    """True if `convolutions.canonicalize` changes the program."""


def chosen_strategy(oracle: Oracle, views: PyTree, data: PyTree) -> Choice | None:
    """Return how an oracle evaluates the stack, with "auto" resolved; None for an oracle from another source.

    Args:
        oracle: from `from_loss`, `from_value_and_grad` or `from_grad`.
        views: [k, ...]; only shapes and dtypes matter, so you can pass the `Info.views` of `jax.eval_shape(step, ...)`.
        data: the data of the step; again, only shapes and dtypes matter.
    """
    if not _is_library_oracle(oracle):
        return None
    settings = oracle.keywords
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
    """Time all strategies on this machine, fastest first; on an accelerator, "auto" does not know the fastest.

    Args:
        oracle: from `from_loss`, `from_value_and_grad` or `from_grad`; its own strategy is ignored.
        params: [...], the parameters of one worker.
        data: the data of the step.
        num_workers: n >= 1; all workers are evaluated.

    Raises:
        TypeError, ValueError: if the oracle is not from this module, or the data do not fit it.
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


def _microbatch_keywords(num_microbatches: int, batch_size: int | None) -> dict[str, Any]:
    """Return the checked argument for `one_worker`; none if it is 1, since old records list all that is bound."""
    num_microbatches = arguments.positive_integer("num_microbatches", num_microbatches)
    if batch_size is not None:
        microbatches.check_size(num_microbatches, arguments.positive_integer("batch_size", batch_size))
    return {} if num_microbatches == 1 else {"num_microbatches": num_microbatches}


def _build(
    value_and_grad: Callable[..., tuple[Array, Params]],
    batch_size: int | None,
    takes_key: bool,
    strategy: str,
    chunk: int | None,
    mesh: Mesh | None,
) -> Oracle:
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
    if mesh is None and strategy != "pmap":
        mesh = layouts.default_mesh_of(views)
    num_devices = _num_devices(k, data, strategy, mesh)
    draw = partial(batches.draw, batch_size=batch_size, takes_key=takes_key)
    evaluate = partial(strategies.evaluate, value_and_grad, strategy=strategy, chunk=chunk, is_spread=num_devices > 1)
    if mesh is not None:
        return on_mesh.spread(evaluate, draw, mesh, keys, views, data, workers)
    rows = (views, *draw(keys, data, workers))
    return evaluate(rows) if num_devices == 1 else strategies.pmap(evaluate, rows, num_devices)


def _num_devices(k: int, data: PyTree, strategy: str, mesh: Mesh | None) -> int:
    """Return the number of devices, or groups of devices, over which k workers are spread, or 1."""
    if strategy == "pmap":
        return strategies.num_pmap_devices(k)
    if mesh is None:
        return 1
    n = batches.count_workers(data)  # None without data
    if n is not None:
        devices.check_divisible("num_workers", n, mesh)
    return 1 if k % layouts.num_groups(mesh) else layouts.num_groups(mesh)
