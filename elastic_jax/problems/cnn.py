"""A small convolutional network for images, used in the quick experiments.

    h_l = relu(norm(conv 3x3(h_{l-1}))),    logits = W flattened(h_L) + b

The convolutions have the strides 1, 2, 2, ... Strided convolutions replace pooling,
whose gradient is slow on CPUs. Use the channels (8, 16) for images of 8x8 pixels, and
(16, 32, 64) for 32x32.
"""

from __future__ import annotations

from collections.abc import Sequence

import jax
from flax import linen as nn
from jax import Array

from elastic_jax import base, data
from elastic_jax._core import arguments, descriptions
from elastic_jax.data import splits
from elastic_jax.problems import classification, normalization


class CNN(nn.Module):
    """A small CNN that maps images [b, height, width, c] to logits [b, num_classes]."""

    channels: tuple[int, ...]
    """Number of output channels of each convolution."""
    num_classes: int
    norm: str

    @nn.compact
    def __call__(self, inputs: Array) -> Array:
        """Apply the layers."""
        hidden = inputs
        for layer, channels in enumerate(self.channels):
            stride = 1 if layer == 0 else 2
            hidden = nn.Conv(channels, (3, 3), stride, use_bias=self.norm == "none")(hidden)
            hidden = nn.relu(normalization.Norm(self.norm)(hidden))
        return nn.Dense(self.num_classes)(hidden.reshape(hidden.shape[0], -1))


@splits.by_owners
@descriptions.problem
def build(
    *,
    num_workers: int,
    dataset: data.Dataset | None = None,
    batch_size: int | None = 32,
    split: str = "auto",
    alpha: float | None = None,
    seed: int = 0,
    strategy: str = "auto",
    chunk: int | None = None,
    num_microbatches: int = 1,
    mesh: jax.sharding.Mesh | None = None,
    channels: Sequence[int] = (8, 16),
    norm: str = "none",
    num_calibration: int = 1024,
    is_bfloat16: bool = False,
    weight_decay: float = 0.0,
    is_augmented: bool = False,
) -> base.Problem:
    """Build a small convolutional network with the cross-entropy loss.

    Args:
        num_workers: the number of workers, n >= 1.
        dataset: a data set from `data` with integer targets. Defaults to the embedded
            digits.
        batch_size: the number of examples in one worker's mini-batch, >= 1. None means
            that batches come from the host, see `supervised.build`.
        split: how the examples are split over the workers, see `data.partition`.
            "auto" is "by_worker" if the data set has owners, and otherwise "iid".
        alpha: the concentration of the Dirichlet split, > 0.
        seed: the random seed of the split.
        strategy: how the oracle evaluates the workers, see `oracles.from_loss`.
        chunk: the number of workers evaluated at a time, see `oracles.from_loss`.
        num_microbatches: the number of micro-batches per mini-batch, see
            `oracles.from_loss`.
        mesh: the devices to spread the workers over, see `oracles.from_loss`.
        channels: the number of output channels of each convolution, each >= 1.
        norm: the normalisation: "group", "batch" or "none", see `normalization`.
        num_calibration: the number of training examples that give the batch statistics
            at evaluation, >= 1, see `classification.from_module`. Has no effect without
            batch normalisation.
        is_bfloat16: whether layers compute in bfloat16, see
            `classification.from_module`.
        weight_decay: the coefficient λ >= 0 of the penalty λ/2 ‖x‖², see
            `classification.from_module`.
        is_augmented: whether workers train on random crops and flips of their images,
            see `classification.from_module`.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax
        >>> from elastic_jax import stacked
        >>> from elastic_jax.problems import cnn
        >>> problem = cnn.build(num_workers=4)
        >>> stacked.num_elements(jax.eval_shape(problem.init, jax.random.key(0)))
        3818
    """
    dataset = classification.check(dataset)
    arguments.one_of("norm", norm, normalization.KINDS)
    kernels = arguments.integers("channels", channels, low=1)
    return classification.from_network(CNN(kernels, dataset.num_classes, norm), locals())
