"""Find faults in a user's loss and measures that would silently give wrong numbers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from elastic_jax._core import arrays, frozen_weights
from elastic_jax._engine import forward_pass
from elastic_jax.base import Params, PyTree
from elastic_jax.oracles import Weighted
from elastic_jax.problems import _means


def find(
    init: Callable[..., Params],
    loss: Callable[..., Any],
    batch: PyTree,
    examples: PyTree,
    *,
    takes_key: bool,
    measures: Mapping[str, Any],
    prepare: Callable[..., Any] | None,
    allowed: Collection[str],
    frozen: frozen_weights.Frozen | None = None,
) -> Iterator[str]:
    """Describe each faulty measure in {name: measure or None}; refuse faults of the loss that are not `allowed`.

    A loss that cannot be traced yields nothing, because the first training step reports
    its error.
    """
    shapes = _try_eval_shape(init, jax.random.key(0))
    if shapes is None or not all(arrays.has_float_dtype(leaf) for leaf in jax.tree.leaves(shapes)):
        return  # the algorithm's `init` refuses them
    loss_trace = forward_pass.trace(frozen_weights.give(loss, frozen), shapes, batch, takes_key=takes_key)
    if loss_trace is None:
        return
    forward_pass.check_state(loss_trace, shapes, batch, allowed)

    prepared = shapes if prepare is None else _try_eval_shape(frozen_weights.give(prepare, frozen), shapes)
    batch_size = jax.tree.leaves(batch)[0].shape[0]
    for name, measure in measures.items():
        measure_trace: Any = measure and forward_pass.trace(frozen_weights.give(measure, frozen), prepared, batch)
        values = measure_trace.result if measure_trace and isinstance(measure_trace.result, Mapping) else {}
        is_unweighted = "loss" in values and not isinstance(values["loss"], Weighted)
        if measure_trace and (layer := forward_pass.training_layer(measure_trace)):
            yield (
                f"{name} has {layer} in training mode, so its values are not those of the trained model. Switch it "
                "with model.eval() in nnx, train=False in linen, or eqx.nn.inference_mode(model)"
            )
        elif measure_trace and prepare is None and forward_pass.normalises_by_batch(loss_trace):
            yield f"{name} uses running statistics that training never updates. {forward_pass.STATISTICS}"
        elif is_unweighted and isinstance(loss_trace.result, Weighted):
            yield f"the loss gives its weight, but {name} does not: return {{'loss': Weighted(float[b], weights [b])}}"
        elif name == "measure" and not takes_key and prepare is None:
            options: dict[str, Any] = {"measure": measure, "is_sum_meant": batch_size == 1, "frozen": frozen}
            if fault := _means.fault(loss, loss_trace, shapes, examples, **options):
                yield fault
        # The values cannot be compared here, e.g. because the loss is random, so compare the traced programs.
        elif (
            is_unweighted
            and forward_pass.divides_by_data(loss_trace, ())
            and forward_pass.divides_by_data(measure_trace, (batch_size,))
        ):
            yield f"the loss divides by a total of its batch, but {name} by one of each example. {_means.WEIGHTS}"


def _try_eval_shape(function: Callable[..., PyTree], argument: Any) -> PyTree:
    """Return the shapes of a function's result; None if it fails."""
    try:
        return jax.eval_shape(partial(function), argument)  # a new partial bypasses JAX's cache of traces
    except Exception:  # it may draw with NumPy, or read a file
        try:
            return jax.eval_shape(partial(jax.tree.map, jnp.asarray), function(argument))
        except Exception:
            return None
