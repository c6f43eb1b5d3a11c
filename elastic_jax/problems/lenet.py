"""LeNet, the small convolutional network of federated benchmarks.

    h_l    = relu(max pool 2x2(conv 5x5(h_{l-1})))                 6 and 16 channels, no padding
    logits = dense(relu(dense(relu(dense(flattened(h_2))))))       120 and 84 units

Source: LeCun, Bottou, Bengio, Haffner, Gradient-Based Learning Applied to Document
Recognition, 1998 (recalled); the sizes are those of NIID-Bench, Li, Diao, Chen, He,
arXiv 2102.02079 (second hand).

Pooling commutes with relu, and is cheaper before it. The initial values are drawn as in
PyTorch.

Departures: images with fewer than 16 pixels on a side, such as the embedded digits, are
padded with zeros to that size.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
from flax import linen as nn
from jax import Array

from elastic_jax import base, data
from elastic_jax._core import descriptions
from elastic_jax.data import splits
from elastic_jax.problems import classification
from elastic_jax.problems._initializers import as_in_pytorch

CHANNELS = (6, 16)
WIDTHS = (120, 84)
SMALLEST_SIDE = 16
"""The convolutions and poolings shrink an image of this side to one pixel."""


class LeNet(nn.Module):
    """LeNet, which maps images [b, height, width, c] to logits [b, num_classes]."""

    num_classes: int

    @nn.compact
    def __call__(self, inputs: Array) -> Array:
        """Apply the layers."""
        missing = [max(0, SMALLEST_SIDE - side) for side in inputs.shape[1:3]]
        hidden = jnp.pad(inputs, [(0, 0), *((gap // 2, gap - gap // 2) for gap in missing), (0, 0)])
        for channels in CHANNELS:
            hidden = nn.Conv(channels, (5, 5), padding="VALID", **as_in_pytorch(25 * hidden.shape[-1]))(hidden)
            hidden = nn.relu(nn.max_pool(hidden, (2, 2), (2, 2)))
        hidden = hidden.reshape(hidden.shape[0], -1)
        for width in WIDTHS:
            hidden = nn.relu(nn.Dense(width, **as_in_pytorch(hidden.shape[-1]))(hidden))
        return nn.Dense(self.num_classes, **as_in_pytorch(hidden.shape[-1]))(hidden)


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
    is_bfloat16: bool = False,
    weight_decay: float = 0.0,
    is_augmented: bool = False,
    is_standardized: bool = True,
) -> base.Problem:
    """Build LeNet with the cross-entropy loss.

    Args:
        num_workers: the number of workers, n >= 1.
        dataset: a data set from `data` with images and integer targets. Defaults to the
            embedded digits.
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
        is_bfloat16: whether layers compute in bfloat16, see
            `classification.from_module`.
        weight_decay: the coefficient λ >= 0 of the penalty λ/2 ‖x‖², see
            `classification.from_module`.
        is_augmented: whether workers train on random crops and flips of their images,
            see `classification.from_module`.
        is_standardized: whether the inputs are standardised, see `classification.from_module`.
            NIID-Bench does not.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax
        >>> from elastic_jax import stacked
        >>> from elastic_jax.problems import lenet
        >>> problem = lenet.build(num_workers=4)
        >>> stacked.num_elements(jax.eval_shape(problem.init, jax.random.key(0)))
        15626
    """
    dataset = classification.check(dataset)
    if dataset.train_inputs.ndim != 4:
        raise ValueError(
            f"dataset = {dataset.name!r} has inputs of shape {dataset.train_inputs.shape}; it must have images "
            "[m, height, width, c]"
        )
    return classification.from_network(LeNet(dataset.num_classes), locals())
