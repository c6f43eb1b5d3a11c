"""Give the layers of one worker forms that stay fast on a GPU when `vmap` stacks them.

    gradients = jax.vmap(rewrite(jax.value_and_grad(loss)))  # differentiate first, vmap last

The rewrite works on the traced gradient, so it serves any model. It also serves a later
`vmap` over seeds. `choices` says which forms are used.
"""

import functools
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core.products import wide
from elastic_jax._engine import choices, rewriting
from elastic_jax._engine.convolutions import CONVOLUTION
from elastic_jax._engine.jax_internals import JaxprEqn

Form = Callable[..., Array]

ALIGNED = 8
"""Tensor cores read this many channels at a time."""
MAX_OFFSETS = 49
"""Most pixels of a filter whose convolution becomes a product. Each is a slice to compile."""


def rewrite(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the differentiated `function` of one worker, with the chosen forms."""
    chosen = choices.current()
    rules: dict[str, Any] = {}
    if chosen.convolutions != "mapped":
        rules[CONVOLUTION] = partial(_convolution, chosen)
    if chosen.multiplies_matrices:
        rules["dot_general"] = _product
    return partial(rewriting.call, rules, function) if rules else function


def _convolution(chosen: choices.Choices, equation: JaxprEqn) -> Form | None:
    settings = equation.params
    if settings["feature_group_count"] != 1 or settings["batch_group_count"] != 1:
        return None
    numbers = settings["dimension_numbers"]
    lhs, rhs, result = (cast(Any, atom.aval).shape for atom in (*equation.invars, *equation.outvars))
    if _is_of_filter(numbers):
        sizes = [result[axis] for axis in numbers.out_spec]
        num_pixels = math.prod(lhs) // lhs[numbers.lhs_spec[0]]
    else:
        sizes = [rhs[axis] for axis in numbers.rhs_spec]
        num_pixels = math.prod(lhs) // lhs[numbers.lhs_spec[1]]
    channels, window = sizes[:2], sizes[2:]

    form = chosen.convolutions
    if min(channels) < ALIGNED:
        form = chosen.narrow_convolutions or form
    elif num_pixels <= chosen.wide_pixels * max(channels):
        form = "patches"
    if form == "patches" and math.prod(window) > MAX_OFFSETS:
        form = "summed"
    is_unchanged = form == "summed" and not _is_of_filter(numbers)
    return None if is_unchanged else partial(FORMS[form], **settings)


def _is_of_filter(numbers: lax.ConvDimensionNumbers) -> bool:
    """Return whether a convolution is the gradient of a filter, which sums over the examples.

    JAX writes it with the axes of examples and channels exchanged. A wrong answer costs only time.
    """
    return numbers.lhs_spec[0] > numbers.lhs_spec[1]


def _as_summed(lhs: Array, rhs: Array, **settings: Any) -> Array:
    """Convolve so that `vmap` gives what differentiating the sum of the workers' losses gives.

    JAX stacks any convolution as groups of channels. For a filter's gradient, XLA then runs
    a forward convolution whose window is the whole image. It calls cuDNN's routine for that
    gradient only if the workers are groups of the batch.
    """
    convolve: Form = partial(lax.conv_general_dilated, **settings)
    numbers = settings["dimension_numbers"]
    if not _is_of_filter(numbers):
        return convolve(lhs, rhs)

    def stacked(k: int, are_stacked: Sequence[bool], lhs: Array, rhs: Array) -> tuple[Array, bool]:
        if not all(are_stacked):
            return jax.vmap(convolve, [0 if is_stacked else None for is_stacked in are_stacked])(lhs, rhs), True
        result = convolve(_fold(lhs, numbers.lhs_spec[0]), _fold(rhs, numbers.rhs_spec[0]), batch_group_count=k)
        axis = numbers.out_spec[1]
        return jnp.moveaxis(result.reshape(*result.shape[:axis], k, -1, *result.shape[axis + 1 :]), axis, 0), True

    single = jax.custom_batching.custom_vmap(lambda lhs, rhs: convolve(lhs, rhs))
    single.def_vmap(stacked)
    # JAX cannot transpose a function with its own rule for `vmap`, so a further derivative takes the plain one
    differentiable = jax.custom_jvp(lambda lhs, rhs: single(lhs, rhs))
    differentiable.defjvp(partial(jax.jvp, convolve))
    return differentiable(lhs, rhs)


def _fold(rows: Array, axis: int) -> Array:
    """Merge the workers [k, ...] into an axis of their rows, as its outer part."""
    return lax.collapse(jnp.moveaxis(rows, 0, axis), axis, axis + 2)


def _as_patches(
    lhs: Array,
    rhs: Array,
    *,
    window_strides: Sequence[int],
    padding: Sequence[tuple[int, int]],
    lhs_dilation: Sequence[int],
    rhs_dilation: Sequence[int],
    dimension_numbers: lax.ConvDimensionNumbers,
    precision: Any,
    preferred_element_type: Any,
    **_: Any,
) -> Array:
    """Convolve as one matrix product with the patches of the images; `vmap` makes it a batched one."""
    is_of_filter = _is_of_filter(dimension_numbers)
    batch, channels, *space = dimension_numbers.lhs_spec
    images = lhs.transpose((channels, *space, batch) if is_of_filter else (batch, *space, channels))
    borders = [(low, high, dilation - 1) for (low, high), dilation in zip(padding, lhs_dilation, strict=True)]

    def pad(images: Array) -> Array:
        return lax.pad(images, images.dtype.type(0), [(0, 0, 0), *borders, (0, 0, 0)])

    outputs, inputs, *space = dimension_numbers.rhs_spec
    window = [rhs.shape[axis] for axis in space]
    spans = np.subtract(jax.eval_shape(pad, images).shape[1:-1], np.subtract(window, 1) * rhs_dilation)
    sizes = ((spans - 1) // window_strides + 1).tolist()
    multiply = partial(_multiply_matrices, precision=precision, preferred_element_type=preferred_element_type)

    if is_of_filter:  # the same patches as in the forward pass, so XLA makes them only once
        patches = _patches(pad(images), sizes, window_strides, window, rhs_dilation)
        result = multiply(patches, rhs.transpose(inputs, *space, outputs), lhs.ndim - 1, (True, True))
        result = jnp.moveaxis(result.reshape(*sizes, images.shape[-1], -1), -2, 0)
    elif inputs == rhs.ndim - 1:
        # The gradient of the inputs. JAX has reversed the filter; undoing that lets the product read it in place.
        kernel = lax.rev(rhs, space).transpose(*space, outputs, inputs)
        products = multiply(images, kernel.reshape(-1, kernel.shape[-1]), 1, (False, False))
        parts = jnp.split(products, math.prod(window), -1)[::-1]
        shifted = (
            _shifted(pad(part), starts, sizes, window_strides)
            for part, starts in zip(parts, _starts(window, rhs_dilation), strict=True)
        )
        result = functools.reduce(lax.add, map(wide, shifted)).astype(products.dtype)
    else:
        patches = _patches(pad(images), window, rhs_dilation, sizes, window_strides)
        result = multiply(
            patches, rhs.transpose(*space, inputs, outputs).reshape(patches.shape[-1], -1), 1, (False, True)
        )
    batch, channels, *space = dimension_numbers.out_spec
    return result.transpose(np.argsort((batch, *space, channels)))


def _patches(
    images: Array, window: Sequence[int], dilations: Sequence[int], sizes: Sequence[int], strides: Sequence[int]
) -> Array:
    """Return the pixels under each window: [b, *space, c] -> [b, *sizes, pixels of the window · c]."""
    return jnp.concatenate([_shifted(images, starts, sizes, strides) for starts in _starts(window, dilations)], -1)


def _starts(window: Sequence[int], dilations: Sequence[int]) -> list[np.ndarray]:
    return [np.multiply(offsets, dilations) for offsets in np.ndindex(*window)]


def _shifted(images: Array, starts: np.ndarray, sizes: Sequence[int], strides: Sequence[int]) -> Array:
    """Return the pixel at `starts` of each window: [b, *space, c] -> [b, *sizes, c]."""
    limits = starts + np.subtract(sizes, 1) * strides + 1
    return lax.slice(images, (0, *starts, 0), (len(images), *limits, images.shape[-1]), (1, *strides, 1))


FORMS: dict[str, Form] = {"summed": _as_summed, "patches": _as_patches}


def _product(equation: JaxprEqn) -> Form | None:
    """Return a form for a product over several leading axes, as in the gradient of a dense layer."""
    (lhs_axes, rhs_axes), batch_axes = equation.params["dimension_numbers"]
    if any(batch_axes) or len(lhs_axes) < 2 or not tuple(lhs_axes) == tuple(rhs_axes) == tuple(range(len(lhs_axes))):
        return None
    settings = {name: equation.params[name] for name in ("precision", "preferred_element_type")}
    return partial(_multiply_matrices, num_summed=len(lhs_axes), are_leading=(True, True), **settings)


def _multiply_matrices(
    lhs: Array, rhs: Array, num_summed: int, are_leading: tuple[bool, bool], **settings: Any
) -> Array:
    """Sum over the first or last `num_summed` axes of each factor, as a product of two matrices.

    With more axes, XLA writes a transposed copy of a factor.
    """
    matrices = []
    shape: list[int] = []
    for factor, is_leading in zip((lhs, rhs), are_leading, strict=True):
        cut = num_summed if is_leading else factor.ndim - num_summed
        matrices.append(factor.reshape(math.prod(factor.shape[:cut]), math.prod(factor.shape[cut:])))
        shape += factor.shape[cut:] if is_leading else factor.shape[:cut]
    axes = [0 if is_leading else 1 for is_leading in are_leading]
    return jnp.tensordot(matrices[0], matrices[1], axes, **settings).reshape(shape)
