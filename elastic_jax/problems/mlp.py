"""A multi-layer perceptron with ReLU units, for classification or regression.

    h_0 = flattened input,    h_l = max(0, W_l h_{l-1} + b_l),    logits = W h_L + b

For regression, the network has one output, which predicts the standardised target:

    loss = ½ (output - (y - mean) / std)²

Step sizes therefore do not depend on the unit of the target, and predicting the mean
gives a loss of ½. `test_squared_error` is in the target's own unit, squared.

This is the smallest non-convex neural network in the library. A step takes
microseconds, so use it for sweeps.
"""

from __future__ import annotations

from collections.abc import Sequence

import jax
from flax import linen as nn
from jax import Array

from elastic_jax import base, data
from elastic_jax._core import arguments, descriptions
from elastic_jax.data import splits
from elastic_jax.problems import _regression, classification


class MLP(nn.Module):
    """A perceptron that maps inputs [b, ...] to logits [b, num_classes]."""

    widths: tuple[int, ...]
    """Number of units in each hidden layer."""
    num_classes: int

    @nn.compact
    def __call__(self, inputs: Array) -> Array:
        """Apply the layers."""
        hidden = inputs.reshape(inputs.shape[0], -1)
        for width in self.widths:
            hidden = nn.relu(nn.Dense(width)(hidden))
        return nn.Dense(self.num_classes)(hidden)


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
    widths: Sequence[int] = (128, 128),
    is_bfloat16: bool = False,
) -> base.Problem:
    """Build a multi-layer perceptron with the cross-entropy loss or the squared error.

    Args:
        num_workers: the number of workers, n >= 1.
        dataset: a data set from `data`, with classes or with one quantity to predict.
            Defaults to the embedded digits.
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
        widths: the number of units in each hidden layer, each >= 1. The empty tuple
            gives logistic regression.
        is_bfloat16: whether layers compute in bfloat16, see
            `classification.from_module`.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax
        >>> from elastic_jax import stacked
        >>> from elastic_jax.problems import mlp
        >>> problem = mlp.build(num_workers=4, widths=(32,))
        >>> stacked.num_elements(jax.eval_shape(problem.init, jax.random.key(0)))
        2410
    """
    units = arguments.integers("widths", widths, low=1)
    if dataset is not None and not data.check(dataset).num_classes and dataset.train_targets.ndim == 1:
        return _regression.from_network(MLP(units, 1), dataset, locals())
    dataset = classification.check(dataset)
    return classification.from_network(MLP(units, dataset.num_classes), locals())
