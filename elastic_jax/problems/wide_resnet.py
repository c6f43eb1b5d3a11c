"""WRN-d-k: wide residual networks, k times wider and less deep than `resnet`.

    h_0     = conv 3x3(input)                                       16 channels
    h_{l+1} = shortcut + conv(relu(norm(conv(relu(norm(h_l))))))    normalised before each convolution
    logits  = W mean over pixels(relu(norm(h_L))) + b

The network has three stages of (d - 4)/6 blocks, with 16k, 32k and 64k channels. The
second and the third stage start with stride 2. The shortcut is h_l, or a 1x1
convolution of relu(norm(h_l)) if the shape changes.

Source: Zagoruyko, Komodakis, Wide Residual Networks, BMVC 2016,
arXiv 1605.07146 (recalled), Table 1, blocks B(3, 3).

Departures: the default is group normalisation, see `normalization`. There is no
dropout. Augmentation and weight decay are arguments of `build`.
"""

from __future__ import annotations

import jax
from flax import linen as nn
from jax import Array

from elastic_jax import base, data
from elastic_jax._core import arguments, descriptions
from elastic_jax.data import splits
from elastic_jax.problems import classification, normalization


class Block(nn.Module):
    """A residual block of two pre-activated 3x3 convolutions and a shortcut.

    It maps [b, h, w, c] to [b, h / stride, w / stride, channels].
    """

    channels: int
    stride: int
    norm: str

    @nn.compact
    def __call__(self, inputs: Array) -> Array:
        """Apply the layers."""
        active = nn.relu(normalization.Norm(self.norm)(inputs))
        hidden = nn.Conv(self.channels, (3, 3), self.stride, use_bias=False)(active)
        hidden = nn.relu(normalization.Norm(self.norm)(hidden))
        hidden = nn.Conv(self.channels, (3, 3), use_bias=False)(hidden)
        if hidden.shape == inputs.shape:
            return inputs + hidden
        return nn.Conv(self.channels, (1, 1), self.stride, use_bias=False)(active) + hidden


class WideResNet(nn.Module):
    """A wide ResNet that maps images [b, height, width, c] to logits [b, num_classes]."""

    depth: int
    widen_factor: int
    num_classes: int
    norm: str

    @nn.compact
    def __call__(self, inputs: Array) -> Array:
        """Apply the layers."""
        hidden = nn.Conv(16, (3, 3), use_bias=False)(inputs)
        for stage in range(3):
            for block in range((self.depth - 4) // 6):
                stride = 2 if stage > 0 and block == 0 else 1
                hidden = Block(16 * self.widen_factor * 2**stage, stride, self.norm)(hidden)
        hidden = nn.relu(normalization.Norm(self.norm)(hidden))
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
    depth: int = 28,
    widen_factor: int = 2,
    norm: str = "group",
    num_calibration: int = 1024,
    is_bfloat16: bool = False,
    weight_decay: float = 0.0,
    is_augmented: bool = False,
) -> base.Problem:
    """Build a wide residual network with the cross-entropy loss.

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
        depth: the number of layers with weights, of the form 6 j + 4 >= 10. WRN-28-k
            has 28.
        widen_factor: the factor k >= 1 by which the network is widened. WRN-28-10 has
            10.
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
        >>> from elastic_jax.problems import wide_resnet
        >>> problem = wide_resnet.build(num_workers=4, depth=28, widen_factor=10)
        >>> stacked.num_elements(jax.eval_shape(problem.init, jax.random.key(0)))
        36478906
    """
    dataset = classification.check(dataset)
    arguments.one_of("norm", norm, normalization.KINDS)
    depth = arguments.integer("depth", depth, low=10)
    if depth % 6 != 4:
        raise ValueError(f"depth = {depth} is out of range; it must be 6 j + 4, e.g. 10, 16, 28 or 40")
    widen_factor = arguments.positive_integer("widen_factor", widen_factor)
    return classification.from_network(WideResNet(depth, widen_factor, dataset.num_classes, norm), locals())
