"""Speed up the layers of small networks such as LeNet on the CPU.

With few channels, XLA's kernels work on rows of a few numbers. These forms treat a row of
an image, [width · channels], as one vector. Images are [batch, height, width, channels].

A convolution becomes one matrix product for tiles of several neighbouring pixels. Its
matrix is banded, so an infinite input may give NaN in the rest of its tile. Pooling gives
the same bits as XLA's.

Gain: 2 times for a gradient of LeNet on 64 images, on one core.
"""

import functools
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._engine.jax_internals import JaxprEqn

WINDOWS = range(16, 50)
"""Pixels of the filters that gain. Those of 3x3 pixels do not."""
MAX_CHANNELS = (12, 32)
"""Most input and output channels of a layer that gains."""
MIN_PIXELS = 2**11
"""Fewest pixels, over the batch, for which the time matters."""
COLUMNS = 48
"""Columns of a matrix from which a product runs at full speed."""
MOST_WASTE = 4
"""Most entries of a banded matrix for each entry that is not 0."""
MAX_POOLED = 3
"""Longest side of a pooling window. Each pixel is a slice to compile."""

Form = Callable[..., Array]


def choose_form(inputs: Any, kernel: Any, result: Any, **settings: Any) -> Form | None:
    """Return a faster `form(inputs, kernel, shape of the result, **settings)`, or None.

    The arrays may be abstract.
    """
    is_plain = settings["window_strides"] == settings["lhs_dilation"] == settings["rhs_dilation"] == (1, 1)
    is_float32 = inputs.dtype == kernel.dtype == result.dtype == jnp.float32
    if not (is_plain and is_float32 and settings["feature_group_count"] == 1):
        return None
    height, width, in_channels, out_channels = kernel.shape
    is_narrowing = out_channels < in_channels and result.shape[2] <= MOST_WASTE * width
    if is_narrowing and _gains((height, width, out_channels, in_channels), inputs.shape):
        return _add_shifted_rows
    if _gains(kernel.shape, result.shape):
        return _convolve
    # The gradient of a filter has examples instead of channels.
    if _gains(np.take(result.shape, [1, 2, 0, 3]), np.take(kernel.shape, [2, 0, 1, 3])):
        return _filter_gradient
    return None


def _gains(filter_shape: Any, output_shape: Any) -> bool:
    height, width, in_channels, out_channels = filter_shape
    return bool(
        height * width in WINDOWS
        and np.all(np.less_equal((in_channels, out_channels), MAX_CHANNELS))
        and math.prod(output_shape[:3]) >= MIN_PIXELS
        and _tile(output_shape) + width - 1 <= MOST_WASTE * width
    )


def _stored(arrays: Any) -> Any:
    """Make XLA store arrays, and not compute them again wherever they are read. It drops barriers too early."""
    return lax.cond(lax.optimization_barrier(False), partial(jax.tree.map, jnp.zeros_like), lambda same: same, arrays)


def _tile(output_shape: Sequence[int]) -> int:
    """Return the number of neighbouring pixels that one row of the product computes."""
    *_, width, channels = output_shape
    return next(size for size in range(1, width + 1) if size == width or width % size == 0 < size * channels // COLUMNS)


def _patches(images: Array, padding: Sequence[tuple[int, int]], window: Sequence[int], tile: int) -> Array:
    """Return the pixels that each tile reads: [tiles, window's height · (tile + its width - 1) · channels]."""
    images = lax.pad(images, images.dtype.type(0), [(0, 0, 0), *((*sides, 0) for sides in padding), (0, 0, 0)])
    count, height, width, channels = images.shape
    grid = count, height - window[0] + 1, (width - window[1] + 1) // tile
    corners = jnp.stack([lax.broadcasted_iota(jnp.int32, grid, axis) for axis in range(2)], -1)
    columns = tile * channels * lax.broadcasted_iota(jnp.int32, (*grid, 1), 2)
    patches = lax.gather(
        lax.collapse(images, 2, 4),
        jnp.concatenate([corners, columns], -1).reshape(-1, 3),
        lax.GatherDimensionNumbers(offset_dims=(1, 2), collapsed_slice_dims=(0,), start_index_map=(0, 1, 2)),
        slice_sizes=(1, window[0], (tile + window[1] - 1) * channels),
        mode="promise_in_bounds",
    )
    return lax.collapse(patches, 1, 3)


def _convolve(inputs: Array, kernel: Array, shape: Sequence[int], *, padding: Any, precision: Any, **_: Any) -> Array:
    """Multiply the patches by a matrix that has a shifted copy of the filter for each pixel of a tile."""
    tile = _tile(shape)
    copies = [jnp.pad(kernel, [(0, 0), (pixel, tile - 1 - pixel), (0, 0), (0, 0)]) for pixel in range(tile)]
    banded = lax.collapse(lax.concatenate(copies, 3), 0, 3)
    return jnp.matmul(_patches(inputs, padding, kernel.shape[:2], tile), banded, precision=precision).reshape(shape)


def _add_shifted_rows(
    inputs: Array, kernel: Array, shape: Sequence[int], *, padding: Any, precision: Any, **_: Any
) -> Array:
    """Multiply first and shift afterwards, which moves less if the channels narrow, as in the gradient of images."""
    height, width = kernel.shape[:2]
    offsets = np.arange(inputs.shape[2])[:, None] + padding[1][0] - np.arange(shape[2])
    offsets = np.where((offsets >= 0) & (offsets < width), offsets, width).astype(np.int32)
    banded = jnp.pad(kernel, [(0, 0), (0, 1), (0, 0), (0, 0)])[:, offsets].transpose(1, 3, 0, 2, 4)
    rows = lax.collapse(lax.collapse(inputs, 2, 4), 0, 2)
    products = jnp.matmul(rows, banded.reshape(rows.shape[1], -1), precision=precision)
    products = products.reshape(*inputs.shape[:2], height, -1)
    top, bottom = padding[0]
    sides = [[(0, 0, 0), (top - row, bottom + row + 1 - height, 0), (0, 0, 0)] for row in range(height)]
    shifted = (lax.pad(products[:, :, row], inputs.dtype.type(0), sides[row]) for row in range(height))
    return functools.reduce(lax.add, shifted).reshape(shape)


def _filter_gradient(
    inputs: Array, kernel: Array, shape: Sequence[int], *, padding: Any, precision: Any, **_: Any
) -> Array:
    """Compute the gradient of the banded matrix, and add up those of the filter's copies.

    JAX passes the images as `inputs`, and the cotangents as `kernel`.
    """
    images = inputs.transpose(3, 1, 2, 0)  # XLA cancels these against the transposes of `convolutions`
    cotangents = kernel.transpose(2, 0, 1, 3)
    channels, height, width, out_channels = shape
    tile = _tile(cotangents.shape)
    patches = _patches(images, padding, (height, width), tile)  # those of the forward pass, so XLA makes them once
    banded = jnp.einsum("pc,po->co", patches, cotangents.reshape(len(patches), -1), precision=precision)
    banded = banded.reshape(height, -1, channels, tile, out_channels)
    copies = (banded[:, pixel : pixel + width, :, pixel] for pixel in range(tile))
    return functools.reduce(lax.add, copies).transpose(2, 0, 1, 3)


def _pooling(form: Form, equation: JaxprEqn) -> Form | None:
    """Return `form` for max pooling whose windows tile the images."""
    settings = equation.params
    window = settings["window_dimensions"]
    images: Any = equation.invars[-1].aval
    dilations = *settings.get("base_dilation", ()), *settings.get("window_dilation", ())
    is_max = "select_prim" not in settings or settings["select_prim"].name == "ge"
    is_plain = is_max and set(dilations) <= {1} and not np.any(settings["padding"])
    tiles = window == settings["window_strides"] and not any(np.mod(images.shape, window))
    is_of_images = len(window) == 4 and window[0] == window[3] == 1 and max(window) <= MAX_POOLED
    is_large = math.prod(images.shape[:3]) >= MIN_PIXELS
    return partial(form, window=window[1:3]) if is_plain and tiles and is_of_images and is_large else None


def _split(array: Array, number: int, length: int) -> list[Array]:
    """Deal consecutive pieces of `length` entries to `number` arrays [pieces, length]."""
    pieces = array.reshape(-1, number, length)
    return [pieces[:, index] for index in range(number)]


def _pool(images: Array, *, window: Sequence[int]) -> Array:
    count, height, width, channels = images.shape
    largest = functools.reduce(lax.max, _split(images, window[0], width * channels))
    largest = functools.reduce(lax.max, _split(largest, window[1], channels))
    return _stored(largest).reshape(count, height // window[0], width // window[1], channels)


def _pool_gradient(cotangents: Array, images: Array, *, window: Sequence[int]) -> Array:
    """Give each window's cotangent to the first of its largest pixels, row by row."""
    *_, width, channels = images.shape
    largest, *lower = _split(images, window[0], width * channels)
    row = jnp.zeros_like(largest, jnp.int32)
    for index, values in enumerate(lower, 1):
        largest, row = lax.max(largest, values), jnp.where(largest >= values, row, index)

    (best, best_row), *right = zip(_split(largest, window[1], channels), _split(row, window[1], channels), strict=True)
    column = jnp.zeros_like(best_row)
    for index, (values, rows) in enumerate(right, 1):
        is_kept = (best > values) | ((best == values) & (best_row <= rows))
        best, best_row = lax.max(best, values), jnp.where(is_kept, best_row, rows)
        column = jnp.where(is_kept, column, index)

    cotangents, column = _stored((cotangents.reshape(column.shape), column))
    wide = jnp.concatenate([jnp.where(column == index, cotangents, 0) for index in range(window[1])], 1)
    spread = [jnp.where(row == index, wide.reshape(row.shape), 0) for index in range(window[0])]
    return jnp.stack(spread, 1).reshape(images.shape)


def _channel_sums(equation: JaxprEqn) -> Form | None:
    """Return a form for the gradient of a bias, if its channels do not fill the processor's vectors."""
    images: Any = equation.invars[0].aval
    is_of_bias = images.ndim == 4 and tuple(equation.params["axes"]) == (0, 1, 2) and images.dtype == jnp.float32
    if not (is_of_bias and images.shape[3] % 8 and math.prod(images.shape[:3]) >= MIN_PIXELS):
        return None

    def add_rows(images: Array) -> Array:
        rows = lax.collapse(lax.collapse(images, 2, 4), 0, 2)
        return lax.reduce_sum((jnp.ones(len(rows), rows.dtype) @ rows).reshape(images.shape[2:]), (0,))

    return add_rows


RULES: dict[str, Callable[[JaxprEqn], Form | None]] = {
    "reduce_window_max": partial(_pooling, _pool),
    "select_and_scatter_add": partial(_pooling, _pool_gradient),
    "reduce_sum": _channel_sums,
}
"""The rules of `rewriting` for the layers around a convolution."""
