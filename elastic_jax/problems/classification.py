"""Train a flax module as a classifier.

`from_module` builds the problem. Workers minimise the cross-entropy on normalised
inputs, and evaluation reports the loss and accuracy on the test set.

Inputs are stored on the device unchanged, because images in uint8 need only a quarter
of the memory. The loss normalises each channel with its mean and standard deviation
over the training set.

A module with batch normalisation trains with the statistics of the mini-batch.
Evaluation and `objective` use the statistics described in `normalization`.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn
from jax import Array

from elastic_jax import base, data, stacked
from elastic_jax._core import arguments, descriptions
from elastic_jax.base import Params, PyTree
from elastic_jax.data import splits
from elastic_jax.problems import _gradients, augmentation, flax_modules, normalization, supervised

CALIBRATION_BATCH_SIZE = 256


def loss(
    params: Params,
    batch: PyTree,
    *,
    module: nn.Module,
    mean: np.ndarray,
    std: np.ndarray,
    is_bfloat16: bool = False,
    weight_decay: float = 0.0,
    **options: Any,
) -> Array:
    """Return the training loss, float[]: the mean cross-entropy + λ/2 ‖x‖².

    The batch is a pair (inputs [b, ...], targets int[b]), and λ is `weight_decay`.
    """
    inputs, targets = batch
    inputs = _normalize(inputs, mean, std, flax_modules.dtype(params))
    variables = {"params": params}
    logits, _ = flax_modules.apply(
        module, variables, inputs, is_bfloat16=is_bfloat16, mutable=["batch_stats"], **options
    )
    cross_entropy = jnp.mean(optax.softmax_cross_entropy_with_integer_labels(logits, targets))
    return cross_entropy + _l2_penalty(params, weight_decay) if weight_decay else cross_entropy


def augmented_loss(params: Params, batch: PyTree, key: Array, **bound: Any) -> Array:
    """Return the `loss` of randomly cropped and flipped images."""
    images, targets = batch
    return loss(params, (augmentation.crop_and_flip(key, images), targets), **bound)


def loss_with_dropout(params: Params, batch: PyTree, key: Array, *, is_augmented: bool, **bound: Any) -> Array:
    """Return the `loss` or the `augmented_loss`, with the module's dropout on."""
    key_images, key_dropout = jax.random.split(key)
    bound["rngs"] = {"dropout": key_dropout}
    return augmented_loss(params, batch, key_images, **bound) if is_augmented else loss(params, batch, **bound)


def penalised(variables: PyTree, batch: PyTree, *, weight_decay: float, **bound: Any) -> dict[str, Array]:
    """Return the values of `measure`, with λ/2 ‖x‖² added to the loss of each example."""
    values = measure(variables, batch, **bound)
    return {**values, "loss": values["loss"] + _l2_penalty(variables["params"], weight_decay)}


def _l2_penalty(params: Params, weight_decay: float) -> Array:
    return jnp.asarray(weight_decay / 2, flax_modules.dtype(params)) * stacked.norm_sq(params)


def measure(
    variables: PyTree, batch: PyTree, *, module: nn.Module, mean: np.ndarray, std: np.ndarray
) -> dict[str, Array]:
    """Return the cross-entropy and accuracy of each example at evaluation.

    The result is {"loss": float[b], "accuracy": float[b]}.
    """
    inputs, targets = batch
    inputs = _normalize(inputs, mean, std, flax_modules.dtype(variables["params"]))
    logits = flax_modules.apply(module, variables, inputs)
    return {
        "loss": optax.softmax_cross_entropy_with_integer_labels(logits, targets),
        "accuracy": (jnp.argmax(logits, axis=-1).astype(targets.dtype) == targets).astype(logits.dtype),
    }


def prepare(
    params: Params, calibration: PyTree, *, module: nn.Module, mean: np.ndarray, std: np.ndarray
) -> dict[str, PyTree]:
    """Return the flax variables for evaluation.

    They hold the parameters, and the batch statistics over the r batches in
    `calibration` [r, b, ...].
    """
    if not jax.tree.leaves(calibration):
        return {"params": params}
    inputs = _normalize(calibration, mean, std, flax_modules.dtype(params))
    return {"params": params, "batch_stats": normalization.batch_statistics(module, params, inputs)}


@splits.by_owners
@descriptions.problem
def from_module(
    module: nn.Module,
    *,
    num_workers: int,
    dataset: data.Dataset | None = None,
    batch_size: int | None = 32,
    num_calibration: int = 1024,
    split: str = "auto",
    labels: Any = None,
    alpha: float | None = None,
    seed: int = 0,
    strategy: str = "auto",
    chunk: int | None = None,
    num_microbatches: int = 1,
    mesh: jax.sharding.Mesh | None = None,
    is_bfloat16: bool = False,
    weight_decay: float = 0.0,
    is_augmented: bool = False,
    is_standardized: bool = True,
) -> base.Problem:
    """Build a classification problem from a flax module.

    The examples are split over the workers, and each worker minimises the cross-entropy
    on its own shard. The loss normalises the inputs by channel, so pass the data set as
    it was loaded.

    Args:
        module: a flax module with parameters that maps inputs float[b, ...] to logits
            [b, num_classes]. For batch normalisation, it must use `normalization.Norm`.
            A flax `BatchNorm` that uses running averages during training is an error.
            `nn.Dropout` is on while workers train, and off at evaluation. An argument
            `train`, `training`, `is_training` or `deterministic` of the module is set to match.
        num_workers: the number of workers, n >= 1.
        dataset: a data set from `data` with integer targets. Defaults to the embedded
            digits.
        batch_size: the number of examples in one worker's mini-batch, >= 1. None means
            that batches come from the host, see `supervised.build`.
        num_calibration: the number of training examples that give the batch statistics
            at evaluation, >= 1. They are processed in batches of up to 256, and a
            remainder is left out. Every evaluation uses the same examples. Has no
            effect without batch normalisation.
        split: how the examples are split over the workers, see `data.partition`.
            "auto" is "by_worker" if the data set has owners, and otherwise "iid".
        labels: int[m], by which the training examples are split instead of by their classes.
            For a split of your own, give each example's worker, and `split="by_worker"`.
        alpha: the concentration of the Dirichlet split, > 0.
        seed: the random seed of the split and of the choice of calibration examples.
        strategy: how the oracle evaluates the workers, see `oracles.from_loss`.
        chunk: the number of workers evaluated at a time, see `oracles.from_loss`.
        num_microbatches: the number of micro-batches per mini-batch, see
            `oracles.from_loss`.
        mesh: the devices to spread the workers over, see `oracles.from_loss`.
        is_bfloat16: whether layers compute in bfloat16 during training. Parameters,
            gradients, the loss and evaluation keep the dtype of the parameters.
        weight_decay: the coefficient λ >= 0 of the penalty λ/2 ‖x‖² on all parameters.
            The workers' loss and the objective include the penalty, but the loss on
            held-out examples does not.
        is_augmented: whether workers train on randomly cropped and flipped images, see
            `augmentation.crop_and_flip`. The calibration examples are then also
            augmented, once. The objective remains a mean over the original images. Use
            this for photographs, but not for digits, whose mirror images have another
            meaning.
        is_standardized: whether each channel is given mean 0 and variance 1. Otherwise images
            in uint8 are divided by 255, and other inputs stay as they are.
    """
    dataset = check(dataset)
    arguments.instance("module", module, nn.Module, "a flax.linen module that maps inputs [b, ...] to logits")
    num_calibration = arguments.positive_integer("num_calibration", num_calibration)
    seed = arguments.integer("seed", seed, low=0)

    inputs = dataset.train_inputs
    if arguments.flag("is_augmented", is_augmented) and inputs.ndim != 4:
        raise ValueError(f"is_augmented = True needs images [m, height, width, c]; inputs have shape {inputs.shape}")
    if labels is not None and split in ("iid", "in_order"):
        raise ValueError(f"labels are given, but split = {split!r} ignores them; if they are workers, pass 'by_worker'")
    if arguments.flag("is_standardized", is_standardized):
        mean, std = channel_moments(inputs)
    else:
        mean, std = (
            np.full(inputs.shape[-1], value, np.float32) for value in (0, 255 if inputs.dtype == np.uint8 else 1)
        )
    bound: dict[str, Any] = {"module": module, "mean": mean, "std": std}
    input_spec = jax.ShapeDtypeStruct((1, *inputs.shape[1:]), jnp.float32)
    if not descriptions.is_ours(type(module)):  # an equal module may have read other global variables
        flax_modules._init.clear_cache()  # type: ignore[attr-defined]
        normalization._trace_once.cache_clear()
    normalization.check(module, input_spec)

    calibration: Any = ()
    if normalization.has_batch_statistics(module, input_spec):
        total = min(num_calibration, len(inputs))
        size = min(CALIBRATION_BATCH_SIZE, total)
        indices = np.random.default_rng(seed).permutation(len(inputs))[: total - total % size]
        calibration = inputs[indices]
        if is_augmented:  # black borders shift the statistics, and the weights were trained with the shifted ones
            calibration = jax.jit(augmentation.crop_and_flip)(jax.random.key(0), calibration)
        calibration = calibration.reshape(-1, size, *inputs.shape[1:])

    precision: dict[str, Any] = {"is_bfloat16": True} if arguments.flag("is_bfloat16", is_bfloat16) else {}
    has_decay = arguments.non_negative_real("weight_decay", weight_decay) > 0
    decay: dict[str, Any] = {"weight_decay": weight_decay} if has_decay else {}

    has_dropout = normalization.has_dropout(module, input_spec)
    of_batch: Any = augmented_loss if is_augmented else loss
    if has_dropout:
        of_batch = partial(loss_with_dropout, is_augmented=is_augmented)

    return supervised.build(
        init=partial(flax_modules.init, module=module, inputs=(input_spec,)),
        loss=partial(of_batch, **bound, **precision, **decay),
        takes_key=is_augmented or has_dropout,
        labels=labels,
        measure=partial(penalised, **bound, **decay) if decay else partial(measure, **bound),
        test_measure=partial(measure, **bound) if decay else None,
        prepare=partial(prepare, **bound),
        calibration=calibration,
        constants=base.Constants(optimal_value=None if decay else 0.0),
        **_gradients.shared(locals()),
    )


def from_network(module: nn.Module, given: Mapping[str, Any]) -> base.Problem:
    """Call `from_module` with every argument in `given` that it accepts.

    The image models pass their `locals()`, which also contain their own arguments.
    """
    accepted_names = inspect.signature(from_module).parameters.keys() & given.keys()
    return from_module(module, **{name: given[name] for name in accepted_names})


def check(dataset: data.Dataset | None) -> data.Dataset:
    """Return `dataset`, or the embedded digits if it is None.

    Raise an error if `dataset` is not a data set with classes.
    """
    dataset = data.load("digits") if dataset is None else dataset
    data.check(dataset)
    if dataset.num_classes < 2 or not np.issubdtype(dataset.train_targets.dtype, np.integer):
        raise ValueError(
            f"dataset = {dataset.name!r} has num_classes = {dataset.num_classes} and targets of dtype "
            f"{dataset.train_targets.dtype}; it must have integer targets of at least 2 classes. "
            "To predict a quantity, use the problem mlp or log_cosh, or your own"
        )
    return dataset


def channel_moments(inputs: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the mean and standard deviation of each channel, float32[c] each.

    Channels are the last axis. A standard deviation of 0 is replaced by 1.
    """
    axes = tuple(range(inputs.ndim - 1))
    count = inputs.size / inputs.shape[-1]
    if inputs.dtype == np.uint8:  # the sum is exact in any order, and this order is much faster
        mean = inputs.sum(0, dtype=np.int64).sum(axes[:-1]) / count
    else:
        mean = inputs.mean(axes, dtype=np.float64)
    blocks = np.array_split(inputs, 1 + len(inputs) // 1000)  # a float64 copy of all images would be large
    std = np.sqrt(sum(((block - mean) ** 2).sum(axes) for block in blocks) / count)
    varies = std > 1e-10 * np.abs(mean)  # by more than the rounding error of the mean
    return mean.astype(np.float32), np.where(varies, std, 1.0).astype(np.float32)


def _normalize(inputs: Array, mean: np.ndarray, std: np.ndarray, dtype: jnp.dtype) -> Array:
    """Return (inputs - mean) / std by channel, in `dtype`."""
    shape = (1,) * (inputs.ndim - 1) + mean.shape
    return (inputs.astype(dtype) - mean.astype(dtype).reshape(shape)) / std.astype(dtype).reshape(shape)
