"""Regression with a flax module: the squared error of standardised targets."""

from collections.abc import Mapping
from functools import partial
from typing import Any

import jax
from flax import linen as nn
from jax import Array

from elastic_jax import base, data
from elastic_jax._core import arguments
from elastic_jax.base import Params, PyTree
from elastic_jax.problems import _gradients, classification, flax_modules, supervised


def from_network(module: nn.Module, dataset: data.Dataset, given: Mapping[str, Any]) -> base.Problem:
    """Build the problem of a module with one output, from the `locals()` of a `build`."""
    bound: dict[str, Any] = {
        "module": module,
        "input_moments": classification.channel_moments(dataset.train_inputs),
        "target_moments": classification.channel_moments(dataset.train_targets[:, None]),
    }
    input_spec = jax.ShapeDtypeStruct(dataset.train_inputs[:1].shape, "float32")
    return supervised.build(
        init=partial(flax_modules.init, module=module, inputs=(input_spec,)),
        loss=partial(_loss, is_bfloat16=arguments.flag("is_bfloat16", given["is_bfloat16"]), **bound),
        measure=partial(_measure, **bound),
        constants=base.Constants(optimal_value=0.0),
        **_gradients.shared(given),
    )


def _measure(
    params: Params,
    batch: PyTree,
    *,
    module: nn.Module,
    input_moments: PyTree,
    target_moments: PyTree,
    is_bfloat16: bool = False,
) -> dict[str, Array]:
    inputs, targets = batch
    mean, std = input_moments
    inputs = classification._normalize(inputs, mean, std, flax_modules.dtype(params))
    outputs = flax_modules.apply(module, {"params": params}, inputs, is_bfloat16=is_bfloat16)[:, 0]
    offset, scale = (moment.item() for moment in target_moments)
    errors = outputs - (targets.astype(outputs.dtype) - offset) / scale
    return {"loss": errors**2 / 2, "squared_error": (scale * errors) ** 2}


def _loss(params: Params, batch: PyTree, **bound: Any) -> Array:
    return _measure(params, batch, **bound)["loss"].mean()
