"""Train your own model: build a `base.Problem` from a loss and examples.

Write `init` and `loss`, and pass them to `build` together with your data. The model
need not be a flax module. The objective is

    f(x) = (1/n) Σ_i f_i(x),    f_i(x) = Σ_j w_ij loss(x, ξ_ij) / Σ_j w_ij

where the ξ_ij are the examples of worker i. Their weights w_ij are 1, unless the loss
returns a `Weighted`, such as a mean over tokens together with the number of tokens.
`objective` sums over all examples block by block, which bounds its memory.

Worker i draws a mini-batch with replacement from its examples, and computes the
gradient of the mean loss over that mini-batch. This stochastic gradient is an unbiased
estimate of ∇f_i if the weights are equal, and if the loss of an example does not depend
on the other examples in its batch.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.sharding import Mesh

from elastic_jax import base, data, devices, oracles, stacked
from elastic_jax._core import arguments, arrays, descriptions, faults, frozen_weights, layouts, limits, pytrees
from elastic_jax._core.tracing import with_new_identity
from elastic_jax._engine import packing
from elastic_jax._engine.jax_internals import Tracer
from elastic_jax.base import Params, PyTree
from elastic_jax.data import splits
from elastic_jax.oracles import Weighted
from elastic_jax.problems import _faults, _frozen, _means, _passes

BLOCK_SIZE = 256
"""Default number of examples that are measured at once."""

Measure = Callable[[Any, PyTree], Mapping[str, Array | Weighted]]
"""A function `measure(params, batch) -> {name: float[b]}` that scores each example.

The result must include "loss". If a value is a mean over the tokens of each example,
return a `Weighted` of the means float[b] and the numbers of tokens [b].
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
    """Return f(params), float[]: the mean over workers of each worker's mean loss.

    Workers whose examples all have the weight 0 are left out. Pass `worker_weights`,
    float[n], for a weighted mean over workers.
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
    owners: Array | None = None,
    num_owners: int = 0,
) -> dict[str, Array]:
    """Return the mean of each measured value over the held-out `examples` [m, ...].

    The result is {"test_" + name: float[]}. With the examples' `owners` int32[m], it has a
    mean for each, float[num_owners], which is NaN for an owner without examples.
    """
    return _evaluate(
        params,
        examples,
        calibration,
        measure=measure,
        prepare=prepare,
        block_size=block_size,
        owners=owners,
        num_owners=num_owners,
    )


def compile_evaluation(problem: base.Problem, params: Params) -> None:
    """Compile what `problem.evaluate(params)` will run, without running it.

    Args:
        problem: any problem. Nothing happens unless it comes from `build`.
        params: the parameters [...]. Only shapes and dtypes matter.
    """
    if isinstance(problem.evaluate, partial) and problem.evaluate.func is evaluate:
        given = descriptions.bind_arguments(inspect.signature(evaluate), (params,), problem.evaluate.keywords)
        array_arguments = [given.pop(name) for name in ("params", "examples", "calibration")]
        _evaluate.lower(*array_arguments, **given).compile()
    elif isinstance(problem.evaluate, partial) and problem.evaluate.func is _evaluate_with_frozen:
        _evaluate.lower(params, **problem.evaluate.keywords).compile()


@splits.by_owners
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
    measure: Measure | Callable[..., Any] | None = None,
    test_measure: Measure | Callable[..., Any] | None = None,
    prepare: Callable[..., Any] | None = None,
    calibration: PyTree = (),
    frozen: PyTree = None,
    constants: base.Constants | None = None,
    batch_size: int | None = 32,
    block_size: int = BLOCK_SIZE,
    split: str = "auto",
    alpha: float | None = None,
    seed: int = 0,
    strategy: str = "auto",
    chunk: int | None = None,
    num_microbatches: int = 1,
    mesh: Mesh | None = None,
    allow_faults: str | Collection[str] = (),
) -> base.Problem:
    """Build a problem from your own model, loss and data.

    The m examples are split over the n workers and put on the device. The result is a
    `base.Problem`. Its `oracle` computes the workers' mini-batch gradients, its
    `objective` measures the loss on all training examples, and its `evaluate` scores
    the held-out examples.

    You must pass `init`, `loss`, `num_workers`, and exactly one of `dataset` and
    `examples`.

    Args:
        init: a function `init(key) -> params` that returns the starting point.
        loss: a pure, differentiable function `loss(params, batch) -> float[]` that
            returns the mean loss over a batch with leaves [b, ...]. With `takes_key`,
            it is called as `loss(params, batch, key)`. If the loss is a mean over
            unmasked tokens, or has class weights, return
            `Weighted(mean, sum of the weights)`.
        num_workers: the number of workers, n >= 1.
        dataset: a `data.Dataset`. Its training pairs (inputs, targets) become the
            examples, its test pairs become the held-out examples, and its training
            targets become the labels.
        examples: the training examples, instead of `dataset`. Any pytree of arrays
            [m, ...] works, with the examples along the first axis.
        test_examples: held-out examples with the same structure. Without held-out
            examples, `evaluate` returns {}.
        labels: int[m], the class or the worker of each example, for splits that need
            labels, see `data.partition`. Defaults to the labels of `dataset`.
        takes_key: whether the loss draws random numbers, e.g. for dropout or
            augmentation. `measure` is then required, because a random loss does not
            have an exact value.
        measure: a function that scores each example of a batch, see `Measure`. The
            objective is the mean of its "loss". By default, `loss` is applied to each
            example as a separate batch.
        test_measure: a function that `evaluate` uses instead of `measure`.
        prepare: a function `prepare(params, calibration)` that is called once for each
            pass over the data. `measure` receives its result instead of `params`. Use
            it to compute statistics of the data that a model needs at evaluation.
        calibration: the examples that are passed to `prepare`.
        frozen: any pytree of arrays that the model reads and that is not trained, such
            as pretrained weights under LoRA. `loss`, `measure`, `test_measure` and
            `prepare` then get it as the keyword argument `frozen`, as in
            `loss(params, batch, frozen)` or `loss(params, batch, key, frozen)`. Each
            device holds it once, whole. It counts in `run.footprint`, but is neither
            sent nor saved, and a run refuses to resume if it has changed. NumPy arrays
            are copied; JAX arrays are not. Its leaves are among those of
            `Problem.data`, which makes them arguments of a compiled step. To map over
            the examples alone, use `base.Shards(*problem.data)`.
        constants: the known constants of the objective f. By default, none are known.
        batch_size: the number of examples in one worker's mini-batch, in [1, m/n].
            Every shard has at least this many examples. With None, each step takes a
            batch [n, b, ...] from the host, for example from `data.batches`, instead of
            `Problem.data`.
        block_size: the number of examples that `objective` and `evaluate` process at
            once, >= 1. It bounds their memory.
        split: how the examples are split over the workers, see `data.partition`.
            "auto" is "by_worker" if the data set has owners, and otherwise "iid".
        alpha: the concentration of the Dirichlet split, > 0.
        seed: the random seed of the split.
        strategy: how the oracle evaluates the workers, see `oracles.from_loss`.
        chunk: the number of workers evaluated at a time, see `oracles.from_loss`.
        num_microbatches: the number of micro-batches per mini-batch, see
            `oracles.from_loss`.
        mesh: the devices to spread the workers over, see `oracles.from_loss`. If
            several devices share a worker, `objective` and `evaluate` split each block
            over the devices, and `Problem.init` creates the parameters already sharded.
            The parameters are not sharded at creation if `init` holds or reads large
            arrays, or cannot be traced. For parameters of 64 MiB or more, `init` is
            compiled in order to shard them, which can change their last bits. To be
            able to resume such a run with one device per worker, pass `jax.jit(init)`
            from the start of the run.
        allow_faults: the names of faults that are meant: those of `oracles.from_loss`,
            and "inexact_measure" for an objective or a test value that is not that of
            the trained model on all examples.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range. Also raised if `frozen` is given and a
            function does not take it, and for faults that `allow_faults` does not name:
            noise from a fixed key, running statistics among the parameters, an objective
            that would differ from the loss on all data, and a measure in training mode.
            To find them, `build` traces the loss and the measures, and computes them on
            a few pairs of examples.

    Example:
        Two workers fit a line through eight points:

        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax.algorithms import synchronous_sgd
        >>> from elastic_jax.problems import supervised
        >>> inputs = jnp.arange(8.0)
        >>> def loss(slope, batch):
        ...     return jnp.mean((slope * batch["input"] - batch["target"]) ** 2)
        >>> problem = supervised.build(init=lambda key: jnp.zeros(()), loss=loss, num_workers=2,
        ...     batch_size=4, examples={"input": inputs, "target": 3 * inputs})

        The problem can be trained with any algorithm:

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
    test_owners = None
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
            test_owners = splits.owners_of_test_examples(dataset) if labels is None and split == "by_worker" else None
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
    weights = None if frozen is None else _frozen.on_device(frozen)
    if weights is not None:
        _frozen.check_taken("loss", loss, "params", "batch", *(["key"] if takes_key else []))
        _frozen.check_taken("measure", measure, "params", "batch")
        _frozen.check_taken("test_measure", test_measure, "params", "batch")
        _frozen.check_taken("prepare", prepare, "params", "calibration")
    measure, test_measure, prepare = map(with_new_identity, (measure, test_measure, prepare))
    user_measure = measure
    measure = measure or partial(_losses_alone, loss=loss)

    examples = on_host("examples", examples)
    if batch_size is not None:
        batch_size = data.check_batch_size(batch_size, splits.count(examples), num_workers)
    with packing.allow_packing(packing.is_requested.get() and weights is None):  # only padded shards carry weights
        shards = data.shard(
            examples,
            num_workers=num_workers,
            split=split,
            labels=labels,
            alpha=alpha,
            seed=seed,
        )

    bound = {"prepare": prepare, "calibration": on_device("calibration", calibration), "block_size": block_size}
    on_training: Callable[..., Any] = objective
    on_held_out: Callable[..., Any] = evaluate
    if weights is not None:
        on_training, on_held_out = _objective_with_frozen, _evaluate_with_frozen
        bound["frozen"] = weights
    held_out = _nothing
    if test_examples is not None:
        held_out = partial(
            on_held_out, examples=on_device("test_examples", test_examples), measure=test_measure or measure, **bound
        )

    oracle: Any = oracles.from_loss(
        loss,
        batch_size=batch_size,
        takes_key=takes_key,
        strategy=strategy,
        chunk=chunk,
        num_microbatches=num_microbatches,
        mesh=mesh,
        allow_faults=allow_faults,
    )
    size = batch_size or 2
    rows = packing.shapes(shards).examples
    batch = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct((size, *leaf.shape[2:]), leaf.dtype), rows)
    oracle.keywords["value_and_grad"].batch = batch
    oracle.keywords["value_and_grad"].shard_sizes = tuple(shards.sizes.tolist())
    oracle.keywords["value_and_grad"].test_owners = test_owners
    if weights is not None:
        oracle.keywords["value_and_grad"].keywords["frozen"] = weights

    if not descriptions.is_ours(loss):  # the library's own are plain means, and keep no state
        prepared = None if prepare is None else lambda params, **rest: prepare(params, bound["calibration"], **rest)
        measures = {"measure": user_measure, "test_measure": test_measure}
        allowed = faults.check_names(allow_faults)
        for fault in _faults.find(
            init,
            loss,
            batch,
            examples,
            takes_key=takes_key,
            measures=measures,
            prepare=prepared,
            allowed=allowed,
            frozen=weights,
        ):
            faults.refuse("inexact_measure", fault, allowed)

    if mesh is not None and layouts.devices_per_worker(mesh) != 1:
        sharded_init = _InitOnMesh(init)
        sharded_init.mesh = mesh
        init = sharded_init
    return base.Problem(
        oracle=oracle,
        init=init,
        data=frozen_weights.attach(shards, weights),
        objective=partial(on_training, measure=measure, **bound),
        evaluate=held_out,
        constants=constants,
        num_workers=num_workers,
    )


class _InitOnMesh(partial[Params]):
    """An `init` in which each device draws only its share of the parameters.

    The keywords of the wrapped `init` stay visible.
    """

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
    """Return `examples` as NumPy arrays. Errors refer to them as `name`.

    64-bit integers, such as classes and tokens, become int32.
    """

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


def _objective_with_frozen(
    params: Params,
    shards: base.Shards,
    *,
    frozen: frozen_weights.Frozen,
    calibration: PyTree,
    worker_weights: Array | None = None,
    **settings: Any,
) -> Array:
    """Return `objective` for a problem with frozen weights."""
    frozen = frozen.as_in(shards)
    return _objective(params, frozen_weights.detach(shards), calibration, worker_weights, frozen=frozen, **settings)


def _evaluate_with_frozen(params: Params, **settings: Any) -> dict[str, Array]:
    """Return `evaluate` for a problem with frozen weights."""
    return _evaluate(params, **settings)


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
    frozen: frozen_weights.Frozen | None = None,
) -> Array:
    prepared = _passes.prepared(params, calibration, frozen, prepare=prepare)
    losses = _passes.losses(prepared, _passes.rows_of(shards), frozen, layouts.mesh_of(params), measure, block_size)
    return _passes.mean_loss(losses, shards, worker_weights)


@partial(jax.jit, static_argnames=("measure", "prepare", "block_size", "is_spread", "num_owners"))
def _evaluate(
    params: Params,
    examples: PyTree,
    calibration: PyTree,
    *,
    measure: Measure,
    prepare: Any,
    block_size: int,
    frozen: frozen_weights.Frozen | None = None,
    is_spread: bool = False,
    owners: Array | None = None,
    num_owners: int = 0,
) -> dict[str, Array]:
    """Return `evaluate`. With `is_spread`, each device of a mesh measures its own share."""
    prepared = _passes.prepared(params, calibration, frozen, prepare=prepare)
    measure = frozen_weights.give(measure, frozen)
    mesh = layouts.mesh_of(params)
    measure_rows = partial(_passes.measure_in_blocks, prepared, mesh=mesh, measure=measure, block_size=block_size)
    if is_spread and mesh is not None:
        values = _passes.spread(measure_rows, examples, mesh)
    else:
        values = measure_rows(pytrees.batch_of_one(examples))
    if owners is not None:
        return {f"test_{name}": _mean_by_owner(value, owners, num_owners) for name, value in values.items()}
    return {
        f"test_{name}": _passes.mean_of_weighted(value) if isinstance(value, Weighted) else jnp.mean(value)
        for name, value in values.items()
    }


def _mean_by_owner(values: Array | Weighted, owners: Array, num_owners: int) -> Array:
    """Return the mean of the values [1, m] of each owner's examples, float[num_owners]."""
    numbers, weights = values if isinstance(values, Weighted) else (values, jnp.ones_like(values))
    weights = weights.astype(numbers.dtype)
    sums = (jnp.where(weights == 0, 0, weights * numbers), weights)
    totals, counts = (jax.ops.segment_sum(each.ravel(), owners, num_owners) for each in sums)
    return totals / counts


def _losses_alone(params: Params, batch: PyTree, *, loss: Callable[..., Any], **frozen: PyTree) -> dict[str, Any]:
    """Return the loss of each example as a separate batch."""
    return {"loss": _means.example_losses(partial(loss, **frozen), params, batch)}


def _nothing(params: Params) -> dict[str, Array]:
    """Return {}: there are no held-out examples to evaluate."""
    del params
    return {}
