"""ResNet-20, 32, 44, 56, 110: the residual networks for CIFAR.

    h_0     = relu(norm(conv 3x3(input)))                           16 channels
    h_{l+1} = relu(shortcut(h_l) + norm(conv(relu(norm(conv(h_l))))))
    logits  = W mean over pixels(h_L) + b

The network has three stages of (depth - 2)/6 blocks, with 16, 32 and 64 channels. The
second and the third stage start with stride 2. There, the shortcut takes every other
pixel and pads the new channels with zeros, so it does not need parameters.

Source: He, Zhang, Ren, Sun, Deep Residual Learning, CVPR 2016,
arXiv 1512.03385 (recalled), section 4.2, shortcuts of option A.

Departures: the default is group normalisation, see `normalization`. With stride 2,
images with even sides are padded by one pixel on the right and bottom only, not on all
sides. The source trains with `norm="batch"`, `is_augmented=True`, `weight_decay=1e-4`,
128 examples per step, and SGD with momentum 0.9. Its step size of 0.1 is divided by 10
after 32,000 and 48,000 of 64,000 steps.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
from flax import linen as nn
from jax import Array

from elastic_jax import base, data
from elastic_jax._core import arguments, descriptions
from elastic_jax.data import splits
from elastic_jax.problems import classification, normalization


class Block(nn.Module):
    """A residual block of two 3x3 convolutions and a shortcut.

    It maps [b, h, w, c] to [b, h / stride, w / stride, channels].
    """

    channels: int
    stride: int
    norm: str

    @nn.compact
    def __call__(self, inputs: Array) -> Array:
        """Apply the layers."""
        hidden = nn.Conv(self.channels, (3, 3), self.stride, use_bias=False)(inputs)
        hidden = nn.relu(normalization.Norm(self.norm)(hidden))
        hidden = nn.Conv(self.channels, (3, 3), use_bias=False)(hidden)
        hidden = normalization.Norm(self.norm)(hidden)
        shortcut = inputs[:, :: self.stride, :: self.stride]
        shortcut = jnp.pad(shortcut, [(0, 0)] * 3 + [(0, self.channels - inputs.shape[-1])])
        return nn.relu(shortcut + hidden)


class ResNet(nn.Module):
    """A ResNet that maps images [b, height, width, c] to logits [b, num_classes]."""

    depth: int
    num_classes: int
    norm: str
    width: int = 16

    @nn.compact
    def __call__(self, inputs: Array) -> Array:
        """Apply the layers."""
        hidden = nn.Conv(self.width, (3, 3), use_bias=False)(inputs)
        hidden = nn.relu(normalization.Norm(self.norm)(hidden))
        for stage in range(3):
            for block in range((self.depth - 2) // 6):
                stride = 2 if stage > 0 and block == 0 else 1
                hidden = Block(self.width * 2**stage, stride, self.norm)(hidden)
        return nn.Dense(self.num_classes)(hidden.mean((1, 2)))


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
    depth: int = 20,
    width: int = 16,
    norm: str = "group",
    num_calibration: int = 1024,
    is_bfloat16: bool = False,
    weight_decay: float = 0.0,
    is_augmented: bool = False,
) -> base.Problem:
    """Build a residual network for small images, with the cross-entropy loss.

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
        depth: the number of layers with weights, of the form 6 k + 2 >= 8. The source
            uses 20, 32, 44, 56 and 110.
        width: the number of channels in the first stage, >= 1. The source uses 16.
        norm: the normalisation: "group", "batch" (as in the source) or "none", see
            `normalization`.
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
        >>> from elastic_jax.problems import resnet
        >>> problem = resnet.build(num_workers=4, depth=20)
        >>> stacked.num_elements(jax.eval_shape(problem.init, jax.random.key(0)))
        269434
    """
    dataset = classification.check(dataset)
    arguments.one_of("norm", norm, normalization.KINDS)
    depth = arguments.integer("depth", depth, low=8)
    if depth % 6 != 2:
        raise ValueError(f"depth = {depth} is out of range; it must be 6 k + 2, e.g. 20, 32 or 56")
    width = arguments.positive_integer("width", width)
    return classification.from_network(ResNet(depth, dataset.num_classes, norm, width), locals())
