"""Record an optimiser, so that a run notices if it is resumed with a different one.

An optimiser consists of two functions that do not show their numbers:
`optax.adam(0.001)` looks like `optax.adam(1.0)`. A run therefore compares their traced
operations, see `changes.operations_checksum`.

Checksums from different versions of JAX or optax cannot be compared. In that case, the
run compares *trials*: the optimiser's updates for fixed gradients. Trials are computed
at many step counts, since learning rates may follow schedules. They use both small and
large gradients, since gradients may be clipped.

GPUs and TPUs round the factors of matrix products. An optimiser with such products,
like Muon, repeats its trials in full precision, so that they agree between devices. The
trials in the default precision are kept for the comparison with older records.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from elastic_jax._core import pytrees
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Params, PyTree
from elastic_jax.run._storage.changes import operations_checksum

COUNTS = (0, 1, 10, 100, 1_000, 10_000, 100_000)
"""Step counts at which a trial update is recorded."""
_MORE_COUNTS = tuple(round(10 ** (exponent / 10)) for exponent in range(4, 61))
"""Step counts of further trial updates, up to a million."""
_SIZES = (1e-4, 1e-2, 1e2, 1e4)
"""Scale factors of the gradients in the trials with small and large gradients."""


def probe_optimizer(value: Any, *, params: Params) -> Any:
    """Return how an optimiser or optax schedule responds to fixed inputs.

    The result is None for any other value.
    """
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        if isinstance(value, optax.GradientTransformation):
            try:
                small_params = jax.tree.map(
                    lambda leaf: np.full([min(size, 2) for size in leaf.shape], 0.5, leaf.dtype), params
                )
                trials = partial(jit_fast_compile(partial(_trial_updates, value)), small_params)
                checksum = partial(operations_checksum, partial(_first_update, value), pytrees.shapes(params))
                responses = trials()
                program = checksum()
                with jax.default_matmul_precision("highest"):
                    if checksum() != program:  # it has products that a device may round
                        responses["trial_of_products"] = np.concatenate(jax.tree.leaves(trials()))
            except Exception as error:  # some optimisers need inputs that only a run has
                return {"trial": type(error).__name__}
            return {name: np.asarray(response).tolist() for name, response in responses.items()} | {"program": program}
        if callable(value) and getattr(value, "__module__", "").partition(".")[0] == "optax":
            return {
                "trial": [float(value(count)) for count in COUNTS],
                "trial_of_steps": [float(value(count)) for count in _MORE_COUNTS],
                "program": operations_checksum(value, jnp.int32(0)),
            }
    return None


def _trial_updates(optimizer: optax.GradientTransformation, params: Params) -> dict[str, Array]:
    """Return weighted sums of the updates in each trial.

    The trials are at the step counts `COUNTS` and `_MORE_COUNTS`, and with gradients of
    each size in `_SIZES`.
    """
    respond = partial(_one_update, optimizer, params)
    first, state = respond(_varied_gradients(params, 1.0), optimizer.init(params))

    def trial(count: Array, size: Array) -> Array:
        trial_state = jax.tree.map(partial(_with_count, count), state)
        gradients = jax.tree.map(lambda leaf: leaf * size.astype(leaf.dtype), _varied_gradients(params, 2.0))
        return _weighted_sum(respond(gradients, trial_state)[0])

    counts = jnp.asarray([*COUNTS, *_MORE_COUNTS, *(1 for _ in _SIZES)], jnp.int32)
    sizes = jnp.asarray([*(1.0 for _ in (*COUNTS, *_MORE_COUNTS)), *_SIZES], jnp.float32)
    at_counts, at_more_counts, scaled = jnp.split(
        jax.vmap(trial)(counts, sizes), np.cumsum([len(COUNTS), len(_MORE_COUNTS)])
    )
    return {
        "trial": jnp.append(at_counts, _weighted_sum(first)),
        "trial_of_steps": at_more_counts,
        "trial_of_sizes": scaled,
    }


def _first_update(optimizer: optax.GradientTransformation, params: Params) -> Any:
    return _one_update(optimizer, params, params, optimizer.init(params))


def _one_update(optimizer: optax.GradientTransformation, params: Params, gradients: Params, state: Any) -> Any:
    update = optax.with_extra_args_support(optimizer).update
    return update(gradients, state, params=params, value=jnp.float32(1.0))


def _with_count(count: Array, leaf: Array) -> Array:
    is_counter = jnp.ndim(leaf) == 0 and jnp.issubdtype(jnp.result_type(leaf), jnp.integer)
    return count.astype(jnp.result_type(leaf)) if is_counter else leaf


def _varied_gradients(params: Params, frequency: float) -> Params:
    """Return gradients whose entries all differ, within and between leaves."""
    leaves, treedef = jax.tree.flatten(params)
    gradients = [
        jnp.sin(frequency * (1.0 + number + jnp.arange(leaf.size))).reshape(leaf.shape).astype(leaf.dtype)
        for number, leaf in enumerate(leaves)
    ]
    return jax.tree.unflatten(treedef, gradients)


def _weighted_sum(updates: PyTree) -> Array:
    weighted = jax.tree.map(
        lambda leaf, weight: jnp.sum(leaf * weight).astype(jnp.float32), updates, _varied_gradients(updates, 3.0)
    )
    return jnp.sum(jnp.stack(jax.tree.leaves(weighted)))
