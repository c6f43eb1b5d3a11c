"""Find out whether a cycle that a run repeats for a while can end later.

A method can leave a cycle because of a rare draw, or because part of its state keeps
changing: a step count that the step size depends on, or a memory that fills up. Draws
are detected in the traced program. For the state s_t, the check finds a stride P over
which each entry repeats or changes at a constant rate, and then extrapolates:

    s_{t + m P} = s_t + m (s_t - s_{t-P})

From each extrapolated state, x has to follow the same path as from s_t. This tests
steps up to `LAST_STEP`, but not all of them.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.flatten_util import ravel_pytree

from elastic_jax import base
from elastic_jax._core import arrays
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.laws.quick_keys import quick_key
from proofs_check import traced
from proofs_check.trajectory import max_norm

LAST_STEP = 10**9
"""The state is extrapolated to this step, to each power of 2 below it, and to the method's integer arguments."""

STEADY = 1e-9
"""An entry of the state repeats if it changes by less than this fraction of the largest in its array."""

LEAVES = "x_t leaves it"


def is_random(algorithm: Algorithm, params: Params, data: PyTree) -> bool:
    """Return whether x_t or a view can depend on a PRNG key in any step, according to the traced program."""

    def run(key: Array) -> Params:
        def advance(state: Any, _: None) -> tuple[Any, Params]:
            new_state, info = algorithm.step(key, state, jax.tree.map(jnp.asarray, data))
            return new_state, (algorithm.global_params(state), info.views)

        return lax.scan(advance, algorithm.init(key, params), length=LAST_STEP)[1]  # it is only traced

    return any(jax.tree.leaves(traced.degrees(run, (quick_key(0),), (1,))))


def doubt(
    algorithm: Algorithm, data: PyTree, state: Any, *, step: int, length: int, window: int, is_closed: bool = True
) -> str:
    """Return why a cycle of a deterministic method may end; "" if it continues at all steps that are tested.

    Args:
        algorithm: any variant.
        data: the data of its steps.
        state: a state in the cycle.
        step: the number of steps before this state.
        length: the cycle length p, in steps.
        window: >= 2 p, the steps that are run from each state. The stride is at most half of it.
        is_closed: False if the cycle is only known to a few digits; only integers in the state are followed then.
    """
    advance = partial(_advance, data=data, algorithm=algorithm, num_steps=window)
    state, (_, past_leaves) = advance(state)
    leaves, structure = jax.tree.flatten(state)
    expected = np.asarray(advance(state)[1][0])
    histories = [
        None if past is None or not (is_closed or past.dtype.kind in "iu") else np.concatenate([past, leaf[None]])
        for past, leaf in zip(jax.device_get(past_leaves), leaves, strict=True)
    ]
    rounding = STEADY * max(max_norm(expected), np.finfo(float).tiny)

    # find the shortest stride over which every array repeats or changes steadily
    for stride in range(length, window // 2 + 1, length):
        changes = [0 if history is None else _steady_change(history, stride, rounding / 1000) for history in histories]
        if all(change is not None for change in changes):
            break
    else:
        return f"the rest of the method's state does not repeat within {window // 2} steps"

    # jump to half a window before each target, so that the run crosses it
    for target in _target_steps(algorithm):
        num_strides = (target - window // 2 - step - window) // stride
        later = [_extrapolate(leaf, change, num_strides) for leaf, change in zip(leaves, changes, strict=True)]
        if num_strides > 0 and all(leaf is not None for leaf in later):
            actual = np.asarray(advance(jax.tree.unflatten(structure, later))[1][0])
            if not max_norm(actual - expected) <= rounding:
                return f"{LEAVES} by step {target + window // 2:,}"
    return ""


def _steady_change(history: np.ndarray, stride: int, rounding: float) -> np.ndarray | None:
    """Return s_t - s_{t-P} for an array of the state, [W + 1, ...], with 0 where it repeats; None if it is unsteady."""
    first, second, third = np.nan_to_num(history[-1 - 2 * stride :: stride].astype(np.float64), posinf=0, neginf=0)
    tolerance = 0.0
    if arrays.has_float_dtype(history):
        tolerance = rounding + max(STEADY, 8 * float(jnp.finfo(history.dtype).eps)) * np.abs(third).max(initial=0.0)
    if np.any(np.abs(third - 2 * second + first) > tolerance):
        return None
    return np.where(np.abs(third - second) > tolerance, third - second, 0.0)


def _extrapolate(leaf: Array, change: Any, num_strides: int) -> Array | None:
    """Return an array of the state after `num_strides` more strides; None if it is a count that would overflow."""
    if not np.any(change):
        return leaf
    later = np.asarray(leaf, np.float64) + num_strides * change
    if jnp.issubdtype(leaf.dtype, jnp.integer) and max_norm(later) > jnp.iinfo(leaf.dtype).max / 2:
        return None
    return jnp.asarray(later.astype(leaf.dtype))


def _target_steps(algorithm: Algorithm) -> list[int]:
    """Return the steps around which a cycle is tested. An argument such as a long period acts only at its own step."""
    integer_arguments = [
        value for value in jax.tree.leaves(dict(base.hyper_parameters(algorithm))) if isinstance(value, int)
    ]
    return sorted({*(2**power for power in range(LAST_STEP.bit_length())), LAST_STEP, *integer_arguments})


@partial(jit_fast_compile, static_argnames=("algorithm", "num_steps"))
def _advance(state: Any, *, data: PyTree, algorithm: Algorithm, num_steps: int) -> tuple[Any, Any]:
    """Return the last state, x_t float64[W, d], and a list of the state's arrays [W, ...], with None for keys."""

    def advance(state: Any, _: None) -> tuple[Any, Any]:
        leaves = [None if arrays.has_key_dtype(leaf) else leaf for leaf in jax.tree.leaves(state)]
        return algorithm.step(quick_key(0), state, data)[0], (ravel_pytree(algorithm.global_params(state))[0], leaves)

    return lax.scan(advance, state, length=num_steps)
