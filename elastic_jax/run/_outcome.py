"""The final values of a run, and warnings if it has not done what its method is for."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from elastic_jax import metrics
from elastic_jax._core import arrays
from elastic_jax._methods import idle_training, master_weights, stored
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.run._program import Program
from elastic_jax.run._results import Result


def final_metrics(program: Program) -> dict[str, Any]:
    """Return {name: measure} of the metrics that have a value after the last step."""
    return {name: measure for name, (measure, _) in program.metrics if isinstance(measure, metrics._OfModel)}


@partial(jax.jit, static_argnums=0)
def final_values(program: Program, state: PyTree, data: PyTree) -> dict[str, PyTree]:
    """Return the values of the `final_metrics` at the model of one lane."""

    def measure_seed(state: PyTree) -> dict[str, PyTree]:
        params = stored.model(state, program.algorithm.global_params(state))
        unknown: Any = None
        moment = metrics.Moment(unknown, params, unknown, unknown, state, unknown, data, algorithm=program.algorithm)
        with master_weights.of_model(program.algorithm):
            return {name: measure(moment) for name, measure in final_metrics(program).items()}

    values = (jax.vmap(measure_seed) if program.is_batched else measure_seed)(state)
    if program.mesh is None:
        return values
    return jax.lax.with_sharding_constraint(values, NamedSharding(program.mesh, PartitionSpec()))


def final_params_warnings(
    algorithm: Algorithm, starts: Sequence[Params], result: Result, *, may_diverge: bool
) -> Iterator[str]:
    """Yield warnings about the last parameters.

    Without `starts`, the only checks are those for divergence.
    """
    if result.divergence is not None:
        return
    if not may_diverge and not _is_finite(result):
        yield f"the parameters are not finite after step {result.num_steps - 1}; a smaller step size may help"
        return
    if not may_diverge:
        yield from idle_training.skip_warnings(result.state, result.num_steps)
    if starts:
        yield from _unmoved_model_warnings(algorithm, starts, result)


def _unmoved_model_warnings(algorithm: Algorithm, starts: Sequence[Params], result: Result) -> Iterator[str]:
    """Yield a warning if a server's model, or most of a half-precision one, is unmoved.

    Frozen leaves do not count towards the half-precision entries.
    """
    model = stored.model(result.state, result.params)
    start = starts[0]
    num_seed_axes = int(result.seed_strategy is not None)
    if jax.tree.map(lambda leaf: leaf.shape[num_seed_axes:], model) != jax.tree.map(jnp.shape, start):
        return  # a user's `init` may take anything
    pairs = list(zip(jax.tree.leaves(start), jax.tree.leaves(model), strict=True))
    if any(getattr(old, "committed", False) and old.devices() != new.devices() for old, new in pairs):
        return  # one program cannot read both
    if starts[1:]:
        pairs = [(old, new[0]) for old, new in pairs]

    def fraction_moved(indices: list[int]) -> float:
        return _fraction_of_entries(_has_moved, [pairs[index] for index in indices])

    is_served = model is not result.params
    shapes = jax.tree.map(lambda old, new: jax.ShapeDtypeStruct(jnp.shape(old), new.dtype), start, model)
    if algorithm.pure_half_precision:
        yield from idle_training.rounding_warnings(algorithm, shapes, fraction_moved, is_served=is_served)
    if is_served and not _fraction_of_entries(_has_moved, pairs):
        yield "the run never changed the server's model, so the final values are those of the start"


def _is_finite(result: Result) -> bool:
    """Return whether x and the server's model are finite."""
    leaves = jax.tree.leaves((result.params, stored.model(result.state, result.params)))
    return not _fraction_of_entries(_is_non_finite, [(leaf,) for leaf in leaves])


def _has_moved(xp: Any, old: Any, new: Any) -> Any:
    return xp.broadcast_to(old.astype(new.dtype), new.shape) != new


def _is_non_finite(xp: Any, leaf: Any) -> Any:
    return ~xp.isfinite(leaf)


def _fraction_of_entries(test: Callable[..., Any], leaves: Sequence[tuple[Any, ...]]) -> float:
    """Return the share of entries that pass `test(numpy, *leaves)`.

    Small arrays on a CPU are tested without compiling a program.
    """
    host_leaves = arrays.as_numpy_if_small(leaves)
    if host_leaves is None:
        count = _count_on_device(test, leaves)
    else:
        count = sum(test(np, *operands).sum() for operands in host_leaves)
    return float(count) / max(1, sum(operands[-1].size for operands in leaves))


@partial(jax.jit, static_argnums=0)
def _count_on_device(test: Callable[..., Any], leaves: Sequence[tuple[Any, ...]]) -> Any:
    return sum(jnp.sum(test(jnp, *operands), dtype=jnp.float32) for operands in leaves)
