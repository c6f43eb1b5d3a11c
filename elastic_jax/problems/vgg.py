"""VGG-11, 13, 16, 19 in their usual form for CIFAR: plain stacks of convolutions.

    h_{l+1} = relu(norm(conv 3x3(h_l))),    logits = W flattened(h_L) + b

The network has five stages of 64, 128, 256, 512 and 512 channels. Each stage ends with
2x2 max pooling, so an image of 32x32 pixels shrinks to one pixel.

Source: Simonyan, Zisserman, Very Deep Convolutional Networks, ICLR 2015,
arXiv 1409.1556 (recalled), Table 1, columns A, B, D and E.

Departures: there is one dense layer instead of three, so VGG-16 has 14 layers with
weights. Normalisation replaces the biases, and the default is group normalisation, see
`normalization`. There is no dropout. Pooling rounds odd sides up, so images can have
any size.

`vgg.build(depth=11, norm="none", head=(512, 512), dropout=0.5)` is the network of RelaySGD,
arXiv 2110.04175 (second hand). Its layers and initial values are recalled.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import jax
from flax import linen as nn
from jax import Array

from elastic_jax import base, data
from elastic_jax._core import arguments, descriptions
from elastic_jax.data import splits
from elastic_jax.problems import classification, normalization
from elastic_jax.problems._initializers import as_in_pytorch

CHANNELS = (64, 128, 256, 512, 512)
STAGES = {11: (1, 1, 2, 2, 2), 13: (2, 2, 2, 2, 2), 16: (2, 2, 3, 3, 3), 19: (2, 2, 4, 4, 4)}
"""Number of convolutions in each stage, for each depth."""


class VGG(nn.Module):
    """A VGG network that maps images [b, height, width, c] to logits [b, num_classes]."""

    depth: int
    channels: tuple[int, ...]
    """Number of channels in each stage."""
    num_classes: int
    norm: str

    @nn.compact
    def __call__(self, inputs: Array) -> Array:
        """Apply the layers."""
        hidden = _features(self, inputs)
        return nn.Dense(self.num_classes)(hidden)


class WithHead(VGG):
    """A VGG network with hidden dense layers, each after a dropout."""

    head: tuple[int, ...] = ()
    dropout: float = 0.0

    @nn.compact
    def __call__(self, inputs: Array) -> Array:
        """Apply the layers."""
        # He's initial values, without which so deep a network hardly learns unless it is normalised
        hidden = _features(self, inputs, kernel_init=nn.initializers.variance_scaling(2.0, "fan_out", "normal"))
        for width in self.head:
            hidden = nn.Dropout(self.dropout, deterministic=False)(hidden)
            hidden = nn.relu(nn.Dense(width, **as_in_pytorch(hidden.shape[-1]))(hidden))
        return nn.Dense(self.num_classes, **as_in_pytorch(hidden.shape[-1]))(hidden)


def _features(network: VGG, hidden: Array, **options: Any) -> Array:
    """Apply the stages of convolutions, and flatten the result."""
    for channels, num_layers in zip(network.channels, STAGES[network.depth], strict=False):
        for _ in range(num_layers):
            hidden = nn.Conv(channels, (3, 3), use_bias=network.norm == "none", **options)(hidden)
            hidden = nn.relu(normalization.Norm(network.norm)(hidden))
        hidden = nn.max_pool(hidden, (2, 2), (2, 2), "SAME")
    return hidden.reshape(hidden.shape[0], -1)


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
    depth: int = 16,
    channels: Sequence[int] = CHANNELS,
    norm: str = "group",
    head: Sequence[int] = (),
    dropout: float = 0.0,
    num_calibration: int = 1024,
    is_bfloat16: bool = False,
    weight_decay: float = 0.0,
    is_augmented: bool = False,
) -> base.Problem:
    """Build a VGG network for small images, with the cross-entropy loss.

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
        depth: 11, 13, 16 or 19, the number in the name that the source gives the
            network.
        channels: the number of channels in each of the five stages, each >= 1. If you
            pass fewer numbers, the last stages are left out.
        norm: the normalisation: "group", "batch" or "none", see `normalization`.
        head: the units of hidden dense layers, each >= 1. With any, the convolutions start with
            He's initial values, and the dense layers with PyTorch's.
        dropout: the rate of dropout before each of these layers, in [0, 1).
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
        >>> from elastic_jax.problems import vgg
        >>> problem = vgg.build(num_workers=4, depth=16)
        >>> stacked.num_elements(jax.eval_shape(problem.init, jax.random.key(0)))
        14722890
    """
    dataset = classification.check(dataset)
    arguments.one_of("norm", norm, normalization.KINDS)
    depth = arguments.positive_integer("depth", depth)
    if depth not in STAGES:
        raise ValueError(f"depth = {depth} is out of range; it must be 11, 13, 16 or 19")
    kernels = arguments.integers("channels", channels, low=1)
    if len(kernels) > len(CHANNELS):
        raise ValueError(f"channels = {kernels} has {len(kernels)} numbers; it must have at most 5, one for each stage")
    widths, rate = arguments.integers("head", head, low=1), arguments.decay_factor("dropout", dropout)
    if rate and not widths:
        raise ValueError(f"dropout = {rate} comes before hidden dense layers; give some, as in head=(512, 512)")
    shape = depth, kernels, dataset.num_classes, norm
    return classification.from_network(WithHead(*shape, widths, rate) if widths else VGG(*shape), locals())
