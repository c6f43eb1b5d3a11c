"""The networks of the rows, as functions of one flat vector of parameters.

With flat parameters, a cast, an update or an exchange is one kernel. Filters and images are channels last.
"""

import math
from collections.abc import Callable, Mapping

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

Leaves = Mapping[str, Tensor]
EPSILON = 1e-6
"""The ε of flax's normalisations."""


def flatten(leaves: Mapping[str, np.ndarray]) -> tuple[Tensor, dict[str, tuple[int, ...]]]:
    """Return flax's leaves as one vector, and their shapes in its order.

    Leaves of equal size are neighbours. Odd sizes come last, so that all others stay aligned.
    """
    names = sorted(leaves, key=lambda name: (leaves[name].size % 8 != 0, leaves[name].size, name))
    arrays = {
        name: leaves[name].transpose(3, 0, 1, 2) if "Conv" in name and leaves[name].ndim == 4 else leaves[name]
        for name in names
    }
    flat = torch.from_numpy(np.concatenate([array.ravel() for array in arrays.values()]))
    return flat, {name: array.shape for name, array in arrays.items()}


def unflatten(flat: Tensor, shapes: Mapping[str, tuple[int, ...]]) -> Leaves:
    """Return views of the leaves."""
    parts = flat.split([math.prod(shape) for shape in shapes.values()])
    return {name: part.view(shape) for (name, shape), part in zip(shapes.items(), parts, strict=True)}


def _convolve(leaves: Leaves, name: str, hidden: Tensor, stride: int = 1, padding: int = 1) -> Tensor:
    if stride == 2:  # flax pads only the right and the bottom
        hidden, padding = functional.pad(hidden, (0, 1, 0, 1)), 0
    kernel = leaves[f"{name}/kernel"].permute(0, 3, 1, 2)
    return functional.conv2d(hidden, kernel, leaves.get(f"{name}/bias"), stride, padding)


def _normalize(leaves: Leaves, name: str, hidden: Tensor) -> Tensor:
    scale, bias = leaves[f"{name}/GroupNorm_0/scale"], leaves[f"{name}/GroupNorm_0/bias"]
    return functional.group_norm(hidden, 8, scale, bias, EPSILON)


def _dense(leaves: Leaves, name: str, hidden: Tensor) -> Tensor:
    return torch.addmm(leaves[f"{name}/bias"], hidden, leaves[f"{name}/kernel"])


def _count(leaves: Leaves, prefix: str) -> int:
    return len({name.split("/")[0] for name in leaves if name.startswith(prefix)})


def resnet(leaves: Leaves, images: Tensor) -> Tensor:
    """Return the logits of `problems.resnet`."""
    hidden = _normalize(leaves, "Norm_0", _convolve(leaves, "Conv_0", images)).relu()
    for index in range(_count(leaves, "Block_")):
        block = f"Block_{index}"
        extra = leaves[f"{block}/Conv_0/kernel"].shape[0] - hidden.shape[1]
        inner = _convolve(leaves, f"{block}/Conv_0", hidden, 2 if extra else 1)
        inner = _convolve(leaves, f"{block}/Conv_1", _normalize(leaves, f"{block}/Norm_0", inner).relu())
        shortcut = functional.pad(hidden[:, :, ::2, ::2], (0, 0, 0, 0, 0, extra)) if extra else hidden
        hidden = (_normalize(leaves, f"{block}/Norm_1", inner) + shortcut).relu()
    return _dense(leaves, "Dense_0", hidden.mean((2, 3)))


def vgg(leaves: Leaves, images: Tensor) -> Tensor:
    """Return the logits of `problems.vgg` with the depth 11."""
    hidden = images
    for index in range(_count(leaves, "Conv_")):
        hidden = _normalize(leaves, f"Norm_{index}", _convolve(leaves, f"Conv_{index}", hidden)).relu()
        if index in (0, 1, 3, 5, 7):
            hidden = functional.max_pool2d(hidden, 2)
    return _dense(leaves, "Dense_0", hidden.permute(0, 2, 3, 1).flatten(1))


def lenet(leaves: Leaves, images: Tensor) -> Tensor:
    """Return the logits of `problems.lenet`."""
    hidden = images
    for name in ("Conv_0", "Conv_1"):
        hidden = functional.max_pool2d(_convolve(leaves, name, hidden, padding=0), 2).relu()
    hidden = hidden.permute(0, 2, 3, 1).flatten(1)
    for name in ("Dense_0", "Dense_1"):
        hidden = _dense(leaves, name, hidden).relu()
    return _dense(leaves, "Dense_2", hidden)


CLASSIFIERS: Mapping[str, Callable[[Leaves, Tensor], Tensor]] = {"resnet": resnet, "vgg": vgg, "lenet": lenet}


def language_model(leaves: Leaves, tokens: Tensor, dtype: torch.dtype) -> Tensor:
    """Return the logits of `problems.language_model`, whose norms and logits are float32."""

    def normalize(name: str, hidden: Tensor) -> Tensor:
        return functional.rms_norm(hidden, hidden.shape[-1:], leaves[f"{name}/scale"], EPSILON)

    def kernel(name: str) -> Tensor:
        return leaves[f"{name}/kernel"].to(dtype)

    embedding = leaves["embedding/embedding"]
    hidden = functional.embedding(tokens, embedding) + leaves["positions"]
    for index in range(_count(leaves, "dense_in_")):
        projection = kernel(f"attention_{index}/in")
        parts = normalize(f"attention_norm_{index}", hidden).to(dtype) @ projection.flatten(1)
        queries, keys, values = parts.unflatten(-1, projection.shape[1:]).permute(2, 0, 3, 1, 4).unbind(0)
        attended = functional.scaled_dot_product_attention(queries, keys, values, is_causal=True)
        hidden = hidden + attended.transpose(1, 2).flatten(2) @ kernel(f"attention_{index}/out").flatten(0, 1)
        inner = normalize(f"dense_norm_{index}", hidden).to(dtype) @ kernel(f"dense_in_{index}")
        hidden = hidden + functional.gelu(inner, approximate="tanh") @ kernel(f"dense_out_{index}")
    return normalize("last_norm", hidden) @ embedding.T
