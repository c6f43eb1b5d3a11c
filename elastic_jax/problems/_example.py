"""A problem to start from: a one-hidden-layer network with the cross-entropy loss.

logits = W_2 tanh(W_1 input + b_1) + b_2

`--data` becomes the argument `dataset` of `build`. Set the other arguments with
`--problem-set`, for example `--problem-set width=128 batch_size=16`.
"""

from typing import Any

import flax.linen as nn
import jax
import optax
from jax import Array

from elastic_jax import base, data
from elastic_jax.problems import supervised


def build(
    *,
    num_workers: int,
    dataset: data.Dataset | None = None,
    width: int = 64,
    mesh: jax.sharding.Mesh | None = None,
    **options: Any,
) -> base.Problem:
    """Build the problem.

    Args:
        num_workers: the number of workers, n >= 1.
        dataset: a data set with integer targets. Defaults to the embedded digits.
        width: the number of units in the hidden layer.
        mesh: the devices that `--num-devices` selects.
        options: further arguments of `supervised.build`, such as `batch_size`, `split`
            and `alpha`.
    """
    dataset = data.load("digits") if dataset is None else dataset
    if dataset.num_classes < 2:
        raise ValueError(f"dataset = {dataset.name!r} does not have classes; change the loss for a regression")
    network = nn.Sequential([nn.Dense(width), nn.tanh, nn.Dense(dataset.num_classes)])
    example = dataset.train_inputs[:1]

    def features(inputs: Any) -> Any:
        return inputs.reshape(len(inputs), -1).astype("float32") / (255 if inputs.dtype == "uint8" else 1)

    def init(key: Array) -> base.Params:
        return network.init(key, features(example))

    def measure(params: base.Params, batch: tuple[Array, Array]) -> dict[str, Array]:
        """Return the loss and accuracy of each example.

        Their means over the held-out examples are reported after training.
        """
        inputs, labels = batch
        logits: Any = network.apply(params, features(inputs))
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
        is_right = logits.argmax(axis=1).astype(labels.dtype) == labels
        return {"loss": losses, "accuracy": is_right.astype("float32")}

    def loss(params: base.Params, batch: tuple[Array, Array]) -> Array:
        return measure(params, batch)["loss"].mean()

    return supervised.build(
        init=init, loss=loss, measure=measure, dataset=dataset, num_workers=num_workers, mesh=mesh, **options
    )
