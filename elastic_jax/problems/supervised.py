"""Build a `base.Problem` for supervised learning from a loss, a starting point and examples.

    f(x) = (1/n) Σ_i f_i(x),    f_i(x) = Σ_j w_ij loss(x, ξ_ij) / Σ_j w_ij

over the examples ξ_ij of worker i. Their weights w_ij are 1, unless the loss returns a `Weighted`, such as a mean over
tokens with their number. The stochastic gradient of worker i is that of the mean loss over a mini-batch, drawn with
replacement from its examples. It is an unbiased estimate of ∇f_i if the weights are equal, and the loss of an example
does not depend on the others in its batch. `objective` sums over all examples in blocks, which bounds its memory.

Use it to train your own model: write `init` and `loss`, and pass them to `build`. The model need not be a flax module.
"""

from __future__ import annotations

import inspect
import math
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.sharding import AbstractMesh, Mesh

from elastic_jax import _engine, base, data, devices, oracles, stacked
from elastic_jax._core import arguments, arrays, descriptions, layouts, limits, pytrees
from elastic_jax._core.tracing import with_new_identity
from elastic_jax._engine import packing
from elastic_jax._engine.jax_internals import Tracer
from elastic_jax.base import Params, PyTree
from elastic_jax.data import splits
from elastic_jax.oracles import Weighted, on_mesh
from elastic_jax.problems import _faults, _means

BLOCK_SIZE = 256
"""Default number of examples that are measured at once."""

Measure = Callable[[Any, PyTree], Mapping[str, Array | Weighted]]
"""`measure(params, batch) -> {name: float[b]}`: values of each example of a batch, including "loss".

A value that is a mean over the tokens of each example is a `Weighted` of float[b] and their numbers [b].
"""


def objective(
    params: Params,
    shards: base.Shards,
    *,
    measure: Measure,
    prepare: Callable[[Params, PyTree], Any] | None = None,
    calibration: PyTree = (),
    block_size: int = BLOCK_SIZE,
    worker_weights: Array | None = None,
) -> Array:
    """Return f(params), float[]: the mean over workers of the mean loss over each worker's examples.

    Workers whose examples all have the weight 0 are left out. `worker_weights`, float[n],
    make the mean over workers a weighted one.
    """
    return _objective(
        params, shards, calibration, worker_weights, measure=measure, prepare=prepare, block_size=block_size
    )


def evaluate(
    params: Params,
    *,
    examples: PyTree,
    measure: Measure,
    prepare: Callable[[Params, PyTree], Any] | None = None,
    calibration: PyTree = (),
    block_size: int = BLOCK_SIZE,
) -> dict[str, Array]:
    """Return the mean of each measured value over held-out `examples` [m, ...]: {"test_" + name: float[]}."""
    return _evaluate(params, examples, calibration, measure=measure, prepare=prepare, block_size=block_size)


def compile_evaluation(problem: base.Problem, params: Params) -> None:
    """Compile what `problem.evaluate(params)` will run, without running it.

    Args:
        problem: any; unless `build` made it, nothing happens.
        params: [...], of which only the shapes and dtypes matter.
    """
    if isinstance(problem.evaluate, partial) and problem.evaluate.func is evaluate:
        given = descriptions.bind_arguments(inspect.signature(evaluate), (params,), problem.evaluate.keywords)
        array_arguments = [given.pop(name) for name in ("params", "examples", "calibration")]
        _evaluate.lower(*array_arguments, **given).compile()


@descriptions.problem
def build(
    *,
    init: Callable[[Array], Params],
    loss: Callable[..., Array | Weighted],
    num_workers: int,
    dataset: data.Dataset | None = None,
    examples: PyTree = None,
    test_examples: PyTree = None,
    labels: Any = None,
    takes_key: bool = False,
    measure: Measure | None = None,
    test_measure: Measure | None = None,
    prepare: Callable[[Params, PyTree], Any] | None = None,
    calibration: PyTree = (),
    constants: base.Constants | None = None,
    batch_size: int | None = 32,
    block_size: int = BLOCK_SIZE,
    split: str = "iid",
    alpha: float | None = None,
    seed: int = 0,
    strategy: str = "auto",
    chunk: int | None = None,
    num_microbatches: int = 1,
    mesh: Mesh | None = None,
) -> base.Problem:
    """Build a problem from the loss of one worker and a data set.

    Args:
        init: `init(key) -> params`, the starting point.
        loss: `loss(params, batch) -> float[]`, the mean loss over a batch (leaves [b, ...]); with
            `takes_key`, `loss(params, batch, key)`. Pure and differentiable. If it is a mean over unmasked tokens,
            or has class weights, it returns `Weighted(mean, sum of the weights)`.
        num_workers: n >= 1.
        dataset: a data set whose training pairs (inputs, targets) are the examples, whose test pairs are the held-out
            examples, and whose training targets are the labels.
        examples: instead of `dataset`, any pytree of arrays [m, ...] with m examples along the first axis.
        test_examples: held-out examples of the same kind; without them, `evaluate` returns {}.
        labels: int[m], classes or workers for the split, see `data.partition`; default those of `dataset`.
        takes_key: whether the loss draws random numbers (dropout, augmentation). `measure` is then required, because a
            random loss does not have an exact value.
        measure: values of each example, see `Measure`; the objective is the mean of its "loss". Default: the loss of
            each example as a separate batch.
        test_measure: used by `evaluate` instead of `measure`.
        prepare: `prepare(params, calibration)` is called once for each pass over the data, and its result is passed to
            `measure` instead of `params`. Use it for statistics of the data that a model needs at evaluation.
        calibration: the examples for `prepare`.
        constants: the known constants of f; default none.
        batch_size: in [1, m/n], examples per mini-batch of one worker; every shard has at least this many. None: steps
            receive batches [n, b, ...] from the host, such as those of `data.batches`, instead of `Problem.data`.
        block_size: >= 1, number of examples that `objective` and `evaluate` process at once, which bounds their memory.
        split: of the examples over the workers, see `data.partition`.
        alpha: > 0, concentration of the Dirichlet split.
        seed: of the split.
        strategy: how the oracle evaluates the workers, see `oracles.from_loss`.
        chunk: see `oracles.from_loss`.
        num_microbatches: see `oracles.from_loss`.
        mesh: devices to spread the workers over, see `oracles.from_loss`. If devices share a worker, `Problem.init`
            creates the parameters already split over them, unless `init` holds or reads large arrays or cannot be
            traced; and `objective` and `evaluate` split each block over the devices. From 64 MiB on, `init` is
            compiled for this, which can change last bits: to resume such a run with one device per worker, pass
            `jax.jit(init)` from its start.

    Raises:
        TypeError, ValueError: naming the argument, its value and its range; dropout has a fixed key; or the
            parameters hold running statistics that the loss ignores.

    Warns:
        UserWarning: the objective would not be what the loss gives on all data, or a measure runs in training mode.
            To find out, they are traced, and computed on a few pairs of examples.

    Example:
        A line through eight points, by two workers, in three lines:

        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax.algorithms import synchronous_sgd
        >>> from elastic_jax.problems import supervised
        >>> inputs = jnp.arange(8.0)
        >>> def loss(slope, batch):
        ...     return jnp.mean((slope * batch["input"] - batch["target"]) ** 2)
        >>> problem = supervised.build(init=lambda key: jnp.zeros(()), loss=loss, num_workers=2,
        ...     batch_size=4, examples={"input": inputs, "target": 3 * inputs})

        and it trains with any algorithm:

        >>> algorithm = synchronous_sgd.build(problem.oracle, num_workers=2, step_size=0.01)
        >>> state = algorithm.init(jax.random.key(0), problem.init(jax.random.key(0)))
        >>> print(problem.objective(algorithm.global_params(state), problem.data))
        157.5
        >>> for t in range(50):
        ...     state, info = algorithm.step(jax.random.key(t), state, problem.data)
        >>> print(f"{algorithm.global_params(state):.3f}")
        3.000
    """
    num_workers = arguments.worker_count(num_workers)
    block_size = arguments.positive_integer("block_size", block_size)
    arguments.function("init", init, "init(key) -> params")
    arguments.function("loss", loss, "loss(params, batch) -> float[]")

    if (dataset is None) == (examples is None):
        raise ValueError("exactly one of dataset and examples must be given")
    if dataset is not None:
        if arrays.is_source(dataset) and not isinstance(dataset, data.Dataset):
            raise TypeError(
                f"dataset is a {type(dataset).__name__}; it must be an elastic_jax.data.Dataset. Pass a PyTorch one as "
                "examples=next(iter(DataLoader(dataset, batch_size=len(dataset))))"
            )
        data.check(dataset)
        examples = (dataset.train_inputs, dataset.train_targets)
        if test_examples is None and len(dataset.test_inputs):
            test_examples = (dataset.test_inputs, dataset.test_targets)
        labels = splits.labels_of(dataset, split) if labels is None else labels

    for name, function, hint in (
        ("measure", measure, "measure(params, batch) -> {name: float[b]}"),
        ("test_measure", test_measure, "measure(params, batch) -> {name: float[b]}"),
        ("prepare", prepare, "prepare(params, calibration) -> what measure takes"),
    ):
        if function is not None:
            arguments.function(name, function, hint)
    constants = base.Constants() if constants is None else constants
    arguments.instance("constants", constants, base.Constants, "e.g. base.Constants(smoothness=1.0)")
    if measure is None and arguments.flag("takes_key", takes_key):
        raise ValueError(
            "takes_key = True needs measure=, because a random loss does not have an exact value: pass "
            "measure(params, batch) -> {'loss': float[b]}"
        )
    measure, test_measure, prepare = map(with_new_identity, (measure, test_measure, prepare))
    user_measure = measure
    measure = measure or partial(_losses_alone, loss=loss)

    examples = on_host("examples", examples)
    if batch_size is not None:
        batch_size = data.check_batch_size(batch_size, splits.count(examples), num_workers)
    shards = data.shard(
        examples,
        num_workers=num_workers,
        split=split,
        labels=labels,
        alpha=alpha,
        seed=seed,
        min_size=batch_size or 1,
    )

    bound = {"prepare": prepare, "calibration": on_device("calibration", calibration), "block_size": block_size}
    held_out = _nothing
    if test_examples is not None:
        held_out = partial(
            evaluate, examples=on_device("test_examples", test_examples), measure=test_measure or measure, **bound
        )

    oracle: Any = oracles.from_loss(
        loss,
        batch_size=batch_size,
        takes_key=takes_key,
        strategy=strategy,
        chunk=chunk,
        num_microbatches=num_microbatches,
        mesh=mesh,
    )
    size = batch_size or 2
    rows = packing.shapes(shards).examples
    batch = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct((size, *leaf.shape[2:]), leaf.dtype), rows)
    oracle.keywords["value_and_grad"].batch = batch

    if not descriptions.is_ours(loss):  # the library's own are plain means, and keep no state
        prepared = None if prepare is None else lambda params: prepare(params, bound["calibration"])
        measures = {"measure": user_measure, "test_measure": test_measure}
        for fault in _faults.find(
            init, loss, batch, examples, takes_key=takes_key, measures=measures, prepare=prepared
        ):
            warnings.warn(fault, stacklevel=3)

    if mesh is not None and layouts.devices_per_worker(mesh) != 1:
        sharded_init = _InitOnMesh(init)
        sharded_init.mesh = mesh
        init = sharded_init
    return base.Problem(
        oracle=oracle,
        init=init,
        data=shards,
        objective=partial(objective, measure=measure, **bound),
        evaluate=held_out,
        constants=constants,
        num_workers=num_workers,
    )


class _InitOnMesh(partial[Params]):
    """`init`, with each device drawing only its share of the parameters; the keywords of `init` stay visible."""

    mesh: Mesh

    def __call__(self, key: Array) -> Params:
        init = partial(self.func, *self.args, **self.keywords)
        try:
            program, shapes = jax.make_jaxpr(init, return_shape=True)(key)
        except Exception:  # it may draw with NumPy, or change an object
            return init(key)
        if stacked.num_bytes(program.consts) > arrays.SMALL_BYTES:  # every device would get them whole
            return init(key)

        if not isinstance(key, Tracer):  # `jax.eval_shape` must also work for models that do not fit in memory
            if stacked.num_bytes(shapes) < limits.ALWAYS_FITS and not descriptions.is_ours(init):
                # A compiled `init` may round differently, so a run resumed on another layout would see another start.
                return devices.place(init(key), self.mesh)
            size = layouts.devices_per_worker(self.mesh)
            sizes = {"number of parameters": stacked.num_elements(shapes), "devices_per_worker": size}
            share = stacked.num_bytes(shapes) // size
            limits.check_memory(share, "a device's share of the parameters", sizes, limits.device_memory)
            key = devices.replicate(key, self.mesh)
        return jax.jit(init, out_shardings=devices.shardings(shapes, self.mesh))(key)


def on_host(name: str, examples: PyTree) -> PyTree:
    """Return `examples`, called `name` in errors, as numpy arrays; 64-bit integers (classes, tokens) become int32."""

    def to_numpy(leaf: Any) -> np.ndarray:
        array = np.asarray(leaf)
        if array.dtype not in (np.int64, np.uint64):
            return array
        if array.size and (array.min() < -(2**31) or array.max() >= 2**31):
            raise ValueError(f"{name} has integers from {array.min()} to {array.max()}; they must fit into int32")
        return array.astype(np.int32)

    return jax.tree.map(to_numpy, arguments.arrays(name, examples))


def on_device(name: str, examples: PyTree) -> PyTree:
    """Return `on_host(name, examples)` as JAX arrays."""
    # a copy, since the given arrays may change; `jnp.asarray` would compile a program for each
    return jax.tree.map(lambda leaf: jax.device_put(leaf.copy()), on_host(name, examples))


@partial(jax.jit, static_argnames=("measure", "prepare", "block_size"))
def _objective(
    params: Params,
    shards: base.Shards,
    calibration: PyTree,
    worker_weights: Array | None,
    *,
    measure: Measure,
    prepare: Any,
    block_size: int,
) -> Array:
    prepared = params if prepare is None else prepare(params, calibration)
    measure = partial(_nan_safe_loss, measure=measure)
    examples = pytrees.batch_of_one(shards.pool) if isinstance(shards, packing.Packed) else shards.examples
    losses = _measure_in_blocks(prepared, examples, layouts.mesh_of(params), measure=measure, block_size=block_size)[
        "loss"
    ]
    if worker_weights is not None:
        return _means.weighted_over_workers(losses, shards, worker_weights)
    if isinstance(shards, packing.Packed):
        return _means.mean_over_workers(pytrees.take(losses, 0), shards)

    is_real = _means.real_examples(losses, shards)
    if isinstance(losses, Weighted):
        return _mean_of_weighted(losses, is_real)
    totals = jnp.sum(jnp.where(is_real, losses, 0), axis=1)
    return jnp.mean(totals / shards.sizes.astype(totals.dtype))


@partial(jax.jit, static_argnames=("measure", "prepare", "block_size"))
def _evaluate(
    params: Params, examples: PyTree, calibration: PyTree, *, measure: Measure, prepare: Any, block_size: int
) -> dict[str, Array]:
    prepared = params if prepare is None else prepare(params, calibration)
    rows = pytrees.batch_of_one(examples)
    values = _measure_in_blocks(prepared, rows, layouts.mesh_of(params), measure=measure, block_size=block_size)
    return {
        f"test_{name}": _mean_of_weighted(value) if isinstance(value, Weighted) else jnp.mean(value)
        for name, value in values.items()
    }


def _mean_of_weighted(values: Weighted, is_real: Array | bool = True) -> Array:
    """Return the mean of the rows' weighted means, without the rows that have no weight; NaN if none has."""
    mean = _means.weighted_means(values, is_real)
    return jnp.mean(mean.value, where=mean.weight != 0)


def _measure_in_blocks(
    prepared: Any, rows: PyTree, mesh: AbstractMesh | None, *, measure: Measure, block_size: int
) -> dict[str, Any]:
    """Return the values of `measure` for all examples in `rows` [n, m, ...], block by block: {name: float[n, m]}."""
    n, m = jax.tree.leaves(rows)[0].shape[:2]
    # devices can only split a block that has the same number of examples for each
    unit = 1 if mesh is None or layouts.devices_per_worker(mesh) == 1 else mesh.size // math.gcd(n, mesh.size)
    width = unit * max(1, min(-(-m // unit), block_size // (n * unit)))
    measure = partial(on_mesh.measured, measure, mesh)

    def measure_block(start: Array) -> dict[str, Any]:
        # the last block repeats the last column; the extra values are cut off below
        columns = jnp.minimum(start + jnp.arange(width, dtype=jnp.int32), m - 1)
        block = jax.tree.map(
            lambda leaf: leaf.at[:, columns].get(mode="promise_in_bounds").reshape(-1, *leaf.shape[2:]), rows
        )
        # in a loop on a CPU, convolutions that are not channels-last would be slow
        values = _check_weighted_shapes(_engine.convolutions.canonicalize(measure)(prepared, block), n * width)
        return jax.tree.map(lambda value: stacked.wide(value).reshape(n, width), values)

    blocks = lax.map(measure_block, jnp.arange(0, m, width, dtype=jnp.int32))
    return jax.tree.map(lambda value: jnp.moveaxis(value, 0, 1).reshape(n, -1)[:, :m], blocks)


def _check_weighted_shapes(values: Mapping[str, Any], size: int) -> dict[str, Any]:
    for name, value in values.items():
        if isinstance(value, Weighted) and not jnp.shape(value.value) == jnp.shape(value.weight) == (size,):
            raise TypeError(
                f"{name!r} is measured as {arguments.describe(value)}; it must have one value and one weight for each "
                f"of the {size} examples"
            )
    return dict(values)


def _nan_safe_loss(prepared: Any, block: PyTree, *, measure: Measure) -> dict[str, Any]:
    """Return {"loss": ...} of a block, such that the 0/0 of an example of weight 0 does not reach gradients of f."""
    size = len(jax.tree.leaves(block)[0])
    loss = _check_weighted_shapes(measure(prepared, block), size)["loss"]
    if not isinstance(loss, Weighted):
        return {"loss": loss}

    # Measure again with each empty example replaced by a non-empty one. Of the first call, XLA keeps only the weights.
    has_weight = loss.weight != 0
    rows = jnp.where(has_weight, jnp.arange(size, dtype=jnp.int32), jnp.argmax(has_weight).astype(jnp.int32))
    if all(isinstance(leaf, jax.Array) for leaf in jax.tree.leaves(prepared)):
        prepared = jax.tree.map(lambda leaf: lax.select(has_weight.any(), leaf, lax.stop_gradient(leaf)), prepared)
    safe_loss: Any = measure(prepared, pytrees.take(block, rows))["loss"]
    return {"loss": Weighted(safe_loss.value, lax.stop_gradient(loss.weight))}


def _losses_alone(params: Params, batch: PyTree, *, loss: Callable[..., Any]) -> dict[str, Any]:
    """Return the loss of each example as a separate batch."""
    return {"loss": _means.example_losses(loss, params, batch)}


def _nothing(params: Params) -> dict[str, Array]:
    """Return {}: there are no held-out examples to evaluate."""
    del params
    return {}
