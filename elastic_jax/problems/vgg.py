"""VGG-11, 13, 16, 19 in their usual form for CIFAR: plain stacks of convolutions.

    h_{l+1} = relu(norm(conv 3x3(h_l))),    logits = W flattened(h_L) + b

in five stages of 64, 128, 256, 512 and 512 channels. Each stage ends with the maximum over squares of 2x2 pixels, so
that one pixel is left of an image of 32x32.

Source: Simonyan, Zisserman, Very Deep Convolutional Networks, ICLR 2015, arXiv 1409.1556 (recalled), Table 1, columns
A, B, D and E.
Departures: one dense layer instead of three, so VGG-16 has 14 layers with weights; normalisation instead of biases, by
default over groups, see `normalization`; no dropout. Odd sides are rounded up in pooling, so images can have any size.
"""

from __future__ import annotations

from collections.abc import Sequence

import jax
from flax import linen as nn
from jax import Array

from elastic_jax import base, data
from elastic_jax._core import arguments, descriptions
from elastic_jax.problems import classification, normalization

CHANNELS = (64, 128, 256, 512, 512)
STAGES = {11: (1, 1, 2, 2, 2), 13: (2, 2, 2, 2, 2), 16: (2, 2, 3, 3, 3), 19: (2, 2, 4, 4, 4)}
"""{depth: convolutions in each stage}."""


class VGG(nn.Module):
    """[b, height, width, c] -> logits [b, num_classes]."""

    depth: int
    channels: tuple[int, ...]
    """Channels of each stage."""
    num_classes: int
    norm: str

    @nn.compact
    def __call__(self, inputs: Array) -> Array:
        """Apply the layers."""
        hidden = inputs
        for channels, num_layers in zip(self.channels, STAGES[self.depth], strict=False):
            for _ in range(num_layers):
                hidden = nn.Conv(channels, (3, 3), use_bias=self.norm == "none")(hidden)
                hidden = nn.relu(normalization.Norm(self.norm)(hidden))
            hidden = nn.max_pool(hidden, (2, 2), (2, 2), "SAME")
        return nn.Dense(self.num_classes)(hidden.reshape(hidden.shape[0], -1))


@descriptions.problem
def build(
    *,
    num_workers: int,
    dataset: data.Dataset | None = None,
    batch_size: int | None = 32,
    split: str = "iid",
    alpha: float | None = None,
    seed: int = 0,
    strategy: str = "auto",
    chunk: int | None = None,
    num_microbatches: int = 1,
    mesh: jax.sharding.Mesh | None = None,
    depth: int = 16,
    channels: Sequence[int] = CHANNELS,
    norm: str = "group",
    num_calibration: int = 1024,
    is_bfloat16: bool = False,
    weight_decay: float = 0.0,
    is_augmented: bool = False,
) -> base.Problem:
    """A VGG network for small images with the cross-entropy loss.

    Args:
        num_workers: n >= 1.
        dataset: of `data`, with integer targets; default the embedded digits.
        batch_size: >= 1, examples of a mini-batch of one worker; None: see `supervised.build`.
        split: of the examples over the workers, see `data.partition`.
        alpha: > 0, concentration of the Dirichlet split.
        seed: of the split.
        strategy: how the oracle evaluates the workers, see `oracles.from_loss`.
        chunk: see `oracles.from_loss`.
        num_microbatches: see `oracles.from_loss`.
        mesh: see `oracles.from_loss`.
        depth: 11, 13, 16 or 19, the name of the network in the source.
        channels: each >= 1, channels of each of the five stages; with fewer numbers, the last stages are left out.
        norm: "group", "batch" or "none", see `normalization`.
        num_calibration: >= 1, training examples from which batch statistics are taken at evaluation, see
            `classification.from_module`; without batch normalisation it has no effect.
        is_bfloat16: layers compute in bfloat16, see `classification.from_module`.
        weight_decay: λ >= 0 of λ/2 ‖x‖², see `classification.from_module`.
        is_augmented: workers see random crops and flips of their images, see `classification.from_module`.

    Raises:
        TypeError, ValueError: naming the argument, its value and its range.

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
    return classification.from_network(VGG(depth, kernels, dataset.num_classes, norm), locals())
