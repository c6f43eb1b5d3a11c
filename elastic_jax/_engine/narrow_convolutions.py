"""Speed up CPU convolutions with many pixels and few channels, as in ResNet-20.

Arrays have the order that the module `convolutions` gives them: [batch, height, width,
channels], with kernels [height, width, input channels, output channels]. There are two
faster forms. Both multiply by added zeros, so an infinite input may give NaN in
neighbouring pixels.

Gain: about 2 times for the convolutions with 16 channels in a gradient of ResNet-20,
and 1.5 times for the whole gradient, by profiles on one core of an Intel Xeon.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax.numpy as jnp
from jax import Array, lax

NARROW = 16
"""XLA uses a slower library for convolutions with at most so many channels (JAX 0.10.2)."""
MAX_CHANNELS = 32
"""Most input channels for which the kernel's gradient is faster as a matrix product."""
MIN_ENTRIES = 2**18
"""Fewest input entries for which the forms are used. Smaller inputs stay in the cache."""
BLOCK_ENTRIES = 2**15
"""Image entries multiplied at a time, so that their shifted copies stay in the cache."""


def choose_form(
    inputs: Any,
    kernel: Any,
    result: Any,
    *,
    window_strides: Sequence[int],
    lhs_dilation: Sequence[int],
    rhs_dilation: Sequence[int],
    feature_group_count: int,
    **_: Any,
) -> Callable[..., Array] | None:
    """Return a faster `form(inputs, kernel, shape of the result, **settings)`, or None.

    The arrays may be abstract.
    """
    is_plain = window_strides == lhs_dilation == (1, 1) and feature_group_count == 1
    if not (is_plain and inputs.dtype == kernel.dtype == result.dtype == jnp.float32 and inputs.size >= MIN_ENTRIES):
        return None
    if kernel.shape == (3, 3, NARROW, NARROW) and rhs_dilation == (1, 1) and result.shape[2] % 2 == 0:
        return _convolve_pairs
    if result.shape[1:3] == (3, 3) and NARROW <= inputs.shape[0] <= MAX_CHANNELS:
        return _multiply_shifted
    return None


def _convolve_pairs(inputs: Array, kernel: Array, shape: Sequence[int], **settings: Any) -> Array:
    """Compute two neighbouring pixels as one pixel with twice the channels.

    This takes a kernel that is one pixel wider.
    """
    halves = [jnp.pad(kernel, [(0, 0), sides, (0, 0), (0, 0)]) for sides in ((0, 1), (1, 0))]
    settings["window_strides"] = 1, 2
    return lax.conv_general_dilated(inputs, lax.concatenate(halves, 3), **settings).reshape(shape)


def _multiply_shifted(
    inputs: Array,
    kernel: Array,
    shape: Sequence[int],
    *,
    padding: Sequence[tuple[int, int]],
    rhs_dilation: Sequence[int],
    precision: Any,
    **_: Any,
) -> Array:
    """Compute the gradient of a 3x3 kernel from images x and cotangents d.

    JAX passes x as `inputs` and d as `kernel`. The gradient is

        G[i, j] = Σ x[h + i, w + j]ᵀ d[h, w] = Σ x[h + i, w]ᵀ d[h, w - j]        over images and pixels (h, w)

    So three shifts of x and three shifts of d give all nine blocks in one matrix
    product, and neither x nor d is transposed.
    """
    images = inputs.transpose(3, 1, 2, 0)  # XLA cancels these against the transposes of `convolutions`
    cotangents = kernel.transpose(2, 0, 1, 3)
    count, _height, width, channels = images.shape
    (top, bottom), (left, right) = padding
    stride_down, stride_across = rhs_dilation
    block_size = max(1, BLOCK_ENTRIES * count // images.size)
    while count % block_size:
        block_size -= 1

    def multiply_block(start: Array) -> Array:
        x, d = (lax.dynamic_slice_in_dim(array, start, block_size) for array in (images, cotangents))
        unpadded = 0, 0, 0
        x = lax.pad(x, x.dtype.type(0), [unpadded, (top, bottom, 0), unpadded, unpadded])
        d = lax.pad(d, d.dtype.type(0), [unpadded, unpadded, (2 - left, 2 - right, stride_across - 1), unpadded])
        x = lax.concatenate([lax.slice_in_dim(x, i, x.shape[1] - 2 + i, stride_down, 1) for i in range(3)], 3)
        d = lax.concatenate([d[:, :, 2 - j : 2 - j + width] for j in range(3)], 3)
        return jnp.einsum("pc,po->co", lax.collapse(x, 0, 3), lax.collapse(d, 0, 3), precision=precision)

    blocks = lax.map(multiply_block, block_size * lax.iota(jnp.int32, count // block_size))
    total = jnp.tensordot(jnp.ones(len(blocks), blocks.dtype), blocks, 1)
    return total.reshape(3, channels, *shape[2:]).swapaxes(0, 1)
