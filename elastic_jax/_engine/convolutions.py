"""Keep convolutions fast inside loops on the CPU.

The rewrite gives the same results, in the one memory order at which XLA:CPU is fast:

    fast = canonicalize(jax.value_and_grad(loss))  # differentiate first, and vmap; canonicalise last

XLA:CPU has a fast kernel for convolutions whose arrays are ordered [batch, *space,
channels] and whose kernel is ordered [*space, input channels, output channels]. But JAX
writes the two gradients of a convolution as convolutions with *permuted* dimensions.

XLA's canonicalisation pass converts these gradients to the fast order only in the entry
computation, not in the bodies of loops (`lax.scan`, `fori_loop`, `while_loop`,
`lax.map`). In a loop they run element by element, about 20 times (input gradient) to 60
times (kernel gradient) slower.

This cause is inferred from XLA's published source, and from the fact that writing the
fast order explicitly, as this module does, removes the effect. JAX's tracker has the
symptom: jax-ml/jax issue 12868, "Convolution is significantly slower inside a loop body
(CPU)", where channels first is slow and channels last is not.

Grouped convolutions are slow both inside and outside loops. `jax.vmap` creates a
grouped convolution if the kernel is mapped. This module splits it into one convolution
for each group.

The first convolution of a small image network is slow too. With few input channels and
up to 16 output channels, most of the time goes into gathering patches. This convolution
becomes a matrix product, whose patches are slices of the inputs. That was 1.9 to 4.8
times as fast on an AMD EPYC. `narrow_convolutions` has faster forms for the following
layers, and `small_images` for wider filters and for pooling.

The rewrite works on the jaxpr, see `rewriting`. Each `conv_general_dilated` becomes a
transpose, one or more convolutions, and a transpose, with the same strides, padding,
dilations, precision and result type.

The order of transformations matters: differentiate and vmap first, then canonicalise.
Differentiating a canonicalised function is correct, but gives permuted convolutions
again, and `jax.vmap` gives grouped convolutions again. `lax.map`, `lax.scan` and
`jax.shard_map` may follow.

Gain: 21 times, for the gradient of a small CNN in a loop.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core import platforms
from elastic_jax._engine import narrow_convolutions, rewriting, small_images, switch
from elastic_jax._engine.jax_internals import JaxprEqn
from elastic_jax._engine.jaxprs import count, equations

CONVOLUTION = "conv_general_dilated"
MAX_PARTS = 64
"""Most groups that a convolution is split into. Each adds about 0.04 s to compile."""

MAX_CHANNELS = (4, 16)
"""Most input and output channels of a convolution that becomes a matrix product."""
MAX_PATCH = 27
"""Largest patch of a convolution that becomes a product: 3x3 pixels of three colours.

Larger patches take much memory and compile slowly.
"""
MIN_PIXELS = 512
"""Fewest result pixels, over the batch, of a convolution that becomes a product.

With fewer pixels, the time does not matter.
"""


def canonicalize(function: Callable[..., Any]) -> Callable[..., Any]:
    """Rewrite a function's convolutions so that they stay fast in loops on the CPU.

    On other backends, and if there is no convolution, the function itself is called.
    `platforms.is_cpu()` and the function's jaxpr decide this whenever the result is
    traced. The function is traced one more time for that purpose, so it must be pure,
    as under `jax.jit`.

    Call the result inside `jax.jit`, or else it is traced and rewritten in each call.
    Results are equal up to rounding, since sums may be computed in another order.

    Args:
        function: a function to which differentiation and `jax.vmap` have already been
            applied, such as `jax.value_and_grad(loss)` or `jax.vmap(jax.grad(loss))`.
            Its arguments are pytrees of arrays and scalars, as for `jax.jit`.

    Returns:
        A function with the same arguments and the same results.
    """
    return partial(_call_canonical, function)


def has_convolution(function: Callable[..., Any], *args: Any) -> bool:
    """Return whether a function convolves, at any depth of its control flow.

    Args:
        function: any function that `jax.jit` accepts.
        *args: the function's arguments, as arrays or `jax.ShapeDtypeStruct`s. Only
            their shapes and dtypes matter.

    Returns:
        True if the function's jaxpr has a `conv_general_dilated`.
    """
    return count(jax.make_jaxpr(function)(*args).jaxpr, CONVOLUTION) > 0


def count_equations(function: Callable[..., Any], *args: Any) -> int:
    """Count the equations in a function's jaxpr. Compile time grows with this number.

    Args:
        function: any function that `jax.jit` accepts.
        *args: the function's arguments, as arrays or `jax.ShapeDtypeStruct`s. Only
            their shapes and dtypes matter.

    Returns:
        The number of equations. Each equation in the body of a loop, a branch or a call
        counts once.
    """
    return sum(1 for _ in equations(jax.make_jaxpr(function)(*args).jaxpr))


def _call_canonical(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if not platforms.is_cpu() or not switch.is_on():
        return function(*args, **kwargs)
    rules = {CONVOLUTION: _canonical_form, **small_images.RULES}
    return rewriting.call(rules, function, *args, **kwargs)


def _canonical_form(equation: JaxprEqn) -> Callable[..., Array] | None:
    avals: list[Any] = [atom.aval for atom in (*equation.invars, *equation.outvars)]
    is_done = _is_canonical(avals[1].shape, **equation.params) and not _choose_form(*avals, **equation.params)
    return None if is_done else partial(_convolve, **equation.params)


def _channels_last(num_dims: int) -> lax.ConvDimensionNumbers:
    """Return the fast order.

    Arrays are [batch, *space, channels], and kernels are [*space, input channels,
    output channels].
    """
    last = num_dims - 1
    batch_channels_space = (0, last, *range(1, last))
    return lax.ConvDimensionNumbers(batch_channels_space, (last, last - 1, *range(last - 1)), batch_channels_space)


def _num_parts(num_groups: int, num_channels: int) -> int:
    """Return the number of parts into which a grouped convolution is split.

    It has `num_groups` groups with `num_channels` input channels each.
    """
    return num_groups if num_channels > 1 and num_groups <= MAX_PARTS else 1


def _is_canonical(
    kernel_shape: tuple[int, ...],
    *,
    dimension_numbers: lax.ConvDimensionNumbers,
    feature_group_count: int,
    batch_group_count: int,
    **_: Any,
) -> bool:
    num_channels = kernel_shape[dimension_numbers.rhs_spec[1]]
    return (
        dimension_numbers == _channels_last(len(kernel_shape))
        and batch_group_count == 1
        and _num_parts(feature_group_count, num_channels) == 1
    )


def _convolve(
    inputs: Array,
    kernel: Array,
    *,
    dimension_numbers: lax.ConvDimensionNumbers,
    feature_group_count: int,
    batch_group_count: int,
    **settings: Any,
) -> Array:
    """Convolve in the fast order, with one convolution for each group.

    Args:
        inputs: an array with batch, channels and *space at the axes in
            `dimension_numbers.lhs_spec`.
        kernel: an array with output channels, the input channels of one group and
            *space at the axes in `rhs_spec`.
        dimension_numbers: the dimension numbers of the primitive.
        feature_group_count: the number of groups of channels. Each group is convolved
            into its part of the output channels. Groups of a single channel (depthwise)
            are not split.
        batch_group_count: the number of groups of examples. Each group is convolved
            into its part of the output channels.
        **settings: strides, padding, dilations, precision and result type.

    Returns:
        An array with batch, output channels and *space at the axes in `out_spec`.
    """
    batch, channels, *space = dimension_numbers.lhs_spec
    inputs = lax.transpose(inputs, (batch, *space, channels))
    out_channels, in_channels, *space = dimension_numbers.rhs_spec
    kernel = lax.transpose(kernel, (*space, in_channels, out_channels))
    last = inputs.ndim - 1

    num_groups = feature_group_count
    if batch_group_count > 1:  # convert them to groups of channels: [g·b, *space, c] to [b, *space, g·c]
        num_groups = batch_group_count
        inputs = jnp.stack(_split(inputs, num_groups, 0), axis=last)
        inputs = lax.reshape(inputs, (*inputs.shape[:last], num_groups * inputs.shape[-1]))
    num_parts = _num_parts(num_groups, kernel.shape[-2])

    convolve: Callable[..., Array] = partial(
        _convolve_channels_last, feature_group_count=num_groups // num_parts, **settings
    )
    parts = zip(_split(inputs, num_parts, last), _split(kernel, num_parts, last), strict=True)
    result = lax.concatenate([convolve(*part) for part in parts], last)
    batch, channels, *space = dimension_numbers.out_spec
    return lax.transpose(result, np.argsort((batch, *space, channels)))


def _convolve_channels_last(inputs: Array, kernel: Array, **settings: Any) -> Array:
    """Convolve [batch, *space, channels] with [*space, input channels, output channels]."""
    settings["dimension_numbers"] = _channels_last(inputs.ndim)
    convolve: Callable[..., Array] = partial(lax.conv_general_dilated, **settings)
    result = jax.eval_shape(convolve, inputs, kernel)
    form = _choose_form(inputs, kernel, result, **settings)
    return form(inputs, kernel, result.shape, **settings) if form else convolve(inputs, kernel)


def _choose_form(*arrays: Any, **settings: Any) -> Callable[..., Array] | None:
    """Return a faster form of a convolution, or None.

    `arrays` are its inputs, kernel and result, in the fast order.
    """
    if banded := small_images.choose_form(*arrays, **settings):
        return banded
    if _is_faster_as_product(*arrays, **settings):
        return _multiply_patches
    return narrow_convolutions.choose_form(*arrays, **settings)


def _is_faster_as_product(
    inputs: Any,
    kernel: Any,
    result: Any,
    *,
    dimension_numbers: lax.ConvDimensionNumbers,
    feature_group_count: int,
    lhs_dilation: Sequence[int],
    batch_group_count: int = 1,
    **_: Any,
) -> bool:
    """Return whether a convolution is faster as a product; arrays may be abstract."""
    out_channels, in_channels = (kernel.shape[axis] for axis in dimension_numbers.rhs_spec[:2])
    return (
        inputs.dtype == kernel.dtype == result.dtype
        and inputs.dtype in (jnp.float32, jnp.float64)
        and feature_group_count == batch_group_count == 1
        and in_channels <= MAX_CHANNELS[0]
        and out_channels <= MAX_CHANNELS[1]
        and kernel.size <= MAX_PATCH * out_channels
        and result.size >= MIN_PIXELS * out_channels
        and all(dilation == 1 for dilation in lhs_dilation)
    )


def _multiply_patches(
    inputs: Array,
    kernel: Array,
    shape: Sequence[int],
    *,
    window_strides: Sequence[int],
    padding: Sequence[tuple[int, int]],
    rhs_dilation: Sequence[int],
    precision: Any,
    preferred_element_type: Any,
    **_: Any,
) -> Array:
    """Return the convolution of `shape` as [pixels, patch] @ [patch, output channels]."""
    patches = lax.pad(inputs, inputs.dtype.type(0), [(0, 0, 0), *((*pair, 0) for pair in padding), (0, 0, 0)])
    last = inputs.ndim - 1
    for axis in range(last - 1, 0, -1):  # one axis at a time, since this needs fewer slices, which are slow to compile
        stride = window_strides[axis - 1]
        dilation = rhs_dilation[axis - 1]
        length = shape[axis]
        starts = [dilation * offset for offset in range(kernel.shape[axis - 1])]
        slices = [lax.slice_in_dim(patches, start, start + (length - 1) * stride + 1, stride, axis) for start in starts]
        patches = lax.concatenate(slices, last)
    return lax.dot_general(
        patches,
        lax.reshape(kernel, (patches.shape[last], kernel.shape[-1])),
        (((last,), (0,)), ((), ())),
        precision=precision,
        preferred_element_type=preferred_element_type,
    )


def _split(array: Array, num_parts: int, axis: int) -> Sequence[Array]:
    return lax.split(array, [array.shape[axis] // num_parts] * num_parts, axis)
