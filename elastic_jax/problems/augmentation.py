"""Data augmentation: random crops and flips of training images, drawn on the device.

Source: He, Zhang, Ren, Sun, Deep Residual Learning, CVPR 2016,
arXiv 1512.03385 (recalled), section 4.2.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
from jax import Array, lax

from elastic_jax._core import arguments


def crop_and_flip(key: Array, images: Array, *, padding: int = 4) -> Array:
    """Shift each image at random, and mirror it with probability 1/2.

    An image is shifted by up to `padding` pixels, and its border is filled with zeros.

    Args:
        key: the random key of the crops and flips.
        images: the images [b, height, width, c], of any dtype.
        padding: the number of pixels added on each side before cropping, >= 0.

    Returns:
        The new images, with the same shape and dtype.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.
    """
    arguments.keys("key", key)
    if images.ndim != 4:
        raise ValueError(f"images = {arguments.describe(images)}; they must have four axes, [b, height, width, c]")
    padding = arguments.integer("padding", padding, low=0)

    key_corner, key_flip = jax.random.split(key)
    count = images.shape[0]
    padded = jnp.pad(images, ((0, 0), (padding, padding), (padding, padding), (0, 0)))
    corners = jax.random.randint(key_corner, (count, 2), 0, 2 * padding + 1, jnp.int32)
    is_flipped = jax.random.bernoulli(key_flip, shape=(count, 1, 1, 1))

    def crop(image: Array, corner: Array) -> Array:
        return lax.dynamic_slice(image, (corner[0], corner[1], jnp.zeros((), jnp.int32)), images.shape[1:])

    crops = jax.vmap(crop)(padded, corners)
    return jnp.where(is_flipped, crops[:, :, ::-1], crops)
