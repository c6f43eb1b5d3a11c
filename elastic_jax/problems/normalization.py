"""Normalisation layers for the image models, and batch statistics for evaluation.

Workers share only parameters. Running averages would be a hidden state on every worker
that no algorithm communicates. Batch normalisation therefore trains with the statistics
of each worker's own mini-batch, and does not keep running averages.

For evaluation, the statistics are computed from a fixed part of the training data:

    μ = mean_B μ_B,    σ² = mean_B (σ_B² + (μ_B - μ)²)        over mini-batches B

This takes one pass, in which the inputs of every layer are normalised as in training.

Group normalisation does not need batch statistics. It is the default of `resnet`, `vgg`
and `wide_resnet`.

Source: Ioffe, Szegedy, ICML 2015, arXiv 1502.03167 (recalled), Algorithms 1 and 2; Wu,
He, ECCV 2018, arXiv 1803.08494 (recalled), for groups; Wu, Johnson,
arXiv 2105.07576 (recalled), section 3, for the statistics ("precise" batch
normalisation).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import errors, linen as nn, traverse_util
from jax import Array, lax

from elastic_jax import _engine, keys, stacked
from elastic_jax._core import pytrees
from elastic_jax._core.tracing import or_usual_keys
from elastic_jax.base import Params, PyTree
from elastic_jax.problems import flax_modules

KINDS = ("group", "batch", "none")
NUM_GROUPS = 8


class Norm(nn.Module):
    """A layer that applies group normalisation, batch normalisation, or none.

    Its inputs are [b, ..., channels]. If the collection "batch_stats" is mutable, batch
    normalisation uses the statistics of the batch and stores them in that collection.
    Otherwise it uses the stored statistics.
    """

    kind: str
    """One of `KINDS`."""

    @nn.compact
    def __call__(self, inputs: Array) -> Array:
        """Apply the layers."""
        if self.kind == "batch":
            is_training = self.is_mutable_collection("batch_stats")
            return nn.BatchNorm(use_running_average=not is_training, momentum=0.0)(inputs)
        if self.kind == "group":
            # the largest number of equal groups up to 8 that is a power of two
            return nn.GroupNorm(num_groups=math.gcd(NUM_GROUPS, inputs.shape[-1]))(inputs)
        return inputs


def batch_statistics(module: nn.Module, params: Params, batches: Array) -> PyTree:
    """Compute the statistics that all batch normalisation layers use at evaluation.

    The statistics are taken over the r mini-batches in `batches`, float[r, b, ...].

    Returns:
        The collection "batch_stats" of `module`: means [c] and variances [c].
    """

    def single_batch_statistics(batch: Array) -> PyTree:
        _, updated = flax_modules.apply(module, {"params": params}, batch, mutable=["batch_stats"])
        return updated["batch_stats"]

    rows = traverse_util.flatten_dict(lax.map(single_batch_statistics, batches))
    moments = {}
    for path, row in rows.items():
        if path[-1] == "mean":
            variance_path = (*path[:-1], "var")
            moments[path] = stacked.worker_mean(row)
            moments[variance_path] = stacked.worker_mean(rows[variance_path] + (row - moments[path][None]) ** 2)
    return traverse_util.unflatten_dict(moments)


def of_batch(update: Callable[[PyTree], PyTree], statistics: PyTree) -> PyTree:
    """Recover the statistics of one batch from layers that keep running averages.

    Let the layers have any momentum m < 1, and let s_B be the statistics of the batch.
    An update turns the running average s into m s + (1 - m) s_B. This function updates
    s = 0 and a large s, and solves the two results for s_B.

    Args:
        update: a function `update(statistics) -> statistics` that makes one pass over
            the batch in training mode.
        statistics: the running averages, with any values. Pass, for example, the
            collection "batch_stats" or the `nnx.BatchStat`s of a new model.

    Example:
        >>> import jax.numpy as jnp
        >>> print(of_batch(lambda mean: 0.75 * mean + 0.25 * 5.0, jnp.zeros(())))
        5.0
    """
    from_zeros = update(jax.tree.map(jnp.zeros_like, statistics))
    large = jax.tree.map(lambda low: jnp.maximum(jnp.abs(low), 1), from_zeros)  # a smaller m s would round away
    return jax.tree.map(lambda low, high, s: low / (1 - (high - low) / s), from_zeros, update(large), large)


def check(module: nn.Module, inputs: jax.ShapeDtypeStruct) -> None:
    """Raise a `ValueError` unless every `BatchNorm` trains with mini-batch statistics.

    A module that needs other random numbers than those of `nn.Dropout` is also refused. The
    module is traced, but not run.
    """
    try:
        wrong_settings = _inspect(module, inputs).wrong_settings
    except errors.InvalidRngError as error:
        raise ValueError(
            f"module draws random numbers outside of nn.Dropout; use supervised.build for it. "
            f"{_engine.forward_pass.DROPOUT}"
        ) from error
    if wrong_settings:
        raise ValueError(
            f"module has a BatchNorm that trains with {wrong_settings[0]}; it must normalise by the mini-batch, with "
            "use_running_average=False and momentum=0.0 while 'batch_stats' is mutable: "
            "elastic_jax.problems.normalization.Norm('batch') does"
        )


def has_batch_statistics(module: nn.Module, inputs: jax.ShapeDtypeStruct) -> bool:
    """Return True if any layer of `module` normalises over the batch."""
    return _inspect(module, inputs).has_batch_statistics


def has_dropout(module: nn.Module, inputs: jax.ShapeDtypeStruct) -> bool:
    """Return True if `module` needs a key while it trains."""
    return _inspect(module, inputs).has_dropout


class _Layers(NamedTuple):
    has_batch_statistics: bool
    wrong_settings: list[str]
    """The wrong settings of the `BatchNorm` layers in training."""
    has_dropout: bool


def _inspect(module: nn.Module, inputs: jax.ShapeDtypeStruct) -> _Layers:
    try:
        hash(module)
    except TypeError:  # a module with arrays among its attributes is not hashable
        return _trace(module, inputs)
    return _trace_once(module, inputs)


@or_usual_keys
def _trace(module: nn.Module, inputs: jax.ShapeDtypeStruct) -> _Layers:
    wrong_settings = []
    dropouts = []

    def note_layer(function: Any, args: Any, keywords: Any, context: Any) -> Any:
        layer = context.module
        if isinstance(layer, nn.BatchNorm) and context.method_name == "__call__":
            override = args[1] if len(args) > 1 else keywords.get("use_running_average")
            is_running = layer.use_running_average if override is None else override
            if is_running or layer.momentum != 0:
                wrong_settings.append(f"use_running_average={is_running}, momentum={layer.momentum}")
        if isinstance(layer, nn.Dropout) and context.method_name == "__call__":
            override = args[1] if len(args) > 1 else keywords.get("deterministic")
            dropouts.append(layer.rate > 0 and not (layer.deterministic or override))
        return function(*args, **keywords)

    def train(key: Array) -> Any:
        variables = flax_modules.collections(key, module, (inputs,))
        wrong_settings.clear()  # ignore calls during initialisation
        flax_modules.apply(module, variables, pytrees.zeros(inputs), mutable=["batch_stats"])
        return variables

    with nn.intercept_methods(note_layer):
        # the kind of key that `flax_modules.init` uses, so that it need not trace the initialisers again
        variables = jax.eval_shape(train, keys.unrolled(jax.random.key(0), for_init=True))
    return _Layers("batch_stats" in variables, wrong_settings, any(dropouts))


_trace_once = lru_cache(maxsize=32)(_trace)
