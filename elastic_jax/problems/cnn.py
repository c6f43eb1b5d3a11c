"""A small convolutional network for images, used in the quick experiments.

    h_l = relu(norm(conv 3x3(h_{l-1}))),    logits = W flattened(h_L) + b

with strides of 1, 2, 2, ... Strided convolutions replace pooling, whose gradient is slow on CPUs. Use channels (8, 16)
for images of 8x8 pixels, and (16, 32, 64) for 32x32.
"""

from __future__ import annotations

from collections.abc import Sequence

import jax
from flax import linen as nn
from jax import Array

from elastic_jax import base, data
from elastic_jax._core import arguments, descriptions
from elastic_jax.problems import classification, normalization


class CNN(nn.Module):
    """[b, height, width, c] -> logits [b, num_classes]."""

    channels: tuple[int, ...]
    """Channels of each convolution."""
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
    channels: Sequence[int] = (8, 16),
    norm: str = "none",
    num_calibration: int = 1024,
    is_bfloat16: bool = False,
    weight_decay: float = 0.0,
    is_augmented: bool = False,
) -> base.Problem:
    """A small convolutional network with the cross-entropy loss.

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
        channels: each >= 1, channels of each convolution.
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
        >>> from elastic_jax.problems import cnn
        >>> problem = cnn.build(num_workers=4)
        >>> stacked.num_elements(jax.eval_shape(problem.init, jax.random.key(0)))
        3818
    """
    dataset = classification.check(dataset)
    arguments.one_of("norm", norm, normalization.KINDS)
    kernels = arguments.integers("channels", channels, low=1)
    return classification.from_network(CNN(kernels, dataset.num_classes, norm), locals())
