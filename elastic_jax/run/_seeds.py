"""Choose whether the lanes of a run or sweep are computed as one batch or in a loop.

In a batch, a `lax.cond` whose condition differs between seeds runs both branches. To
avoid that cost, this module finds the values that are equal in all seeds, and the run
computes them once. The analysis reads the traced `init` and `step`, so it works for
your own variant too.

The equal values are step counters, the counters of a shared optimiser, and the schedule
if you pass `share_schedule=True` or sweep with one seed. DiLoCo then compresses once
per period, as a single run does. A value that depends on the parameters or on a swept
number counts as different.

Let S be 64 KiB, or 8 KiB times the number of lanes if that is more. "auto" chooses the
loop:

- with a mesh, with keys of `rbg`, and if a batch would need more than 80 % of the
  memory. On a GPU, such a batch instead steps in groups that fit, if two lanes do;
- if conditions or loops that depend on the seed guard more than S bytes of reads and
  writes. On an accelerator the limit is 64 MiB, which is estimated and not measured;
- on a CPU, if the step has convolutions, or the state of one run exceeds S bytes.
"""

from __future__ import annotations

from itertools import compress
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import Array

from elastic_jax import _engine, costs, stacked
from elastic_jax._core import arrays, platforms
from elastic_jax._core.tracing import traced_once
from elastic_jax._engine.jax_internals import JaxprEqn
from elastic_jax._methods.start import first_state
from elastic_jax.base import Algorithm, PyTree
from elastic_jax.run._program import SMALL_STATE_BYTES, Shared

NOT_BATCHED = ("rbg", "unsafe_rbg")
"""Kinds of keys that give different numbers under `vmap` than one key at a time."""
LOOP_BYTES = 2**13
"""On the CPU, L lanes are looped only if each has more than L times this many bytes.

A loop has to start and save the lanes one by one.
"""
ACCELERATOR_BYTES = 2**26
"""Bytes that an accelerator is assumed to move while launching a step's operations."""


class Plan(NamedTuple):
    """The way in which lanes are computed."""

    strategy: str
    """"vmap" or "loop": what "auto" means for a new run without a mesh."""
    shared: Shared
    """The value of `Program.shared` under "vmap"."""


def plan(
    algorithm: Algorithm,
    key: Array,
    start: PyTree,
    data: PyTree,
    *,
    seeds: int | None,
    share_schedule: bool = False,
    num_points: int = 0,
) -> Plan:
    """Return the strategy for the lanes of a run, and the values that they share.

    Nothing is compiled.

    Args:
        algorithm: the algorithm of one lane.
        key: the key of the run, key[] or key[2], in the form that steps get.
        start: the second argument of `algorithm.init`, or its shapes.
        data: the data that each step gets, or their shapes.
        seeds: the number S of seeds at each point, or None for one run without a seed
            axis.
        share_schedule: as in `run.run`.
        num_points: the number of points of a sweep, or 0 for a run.
    """
    is_batchable = jax.random.key_impl(key) not in NOT_BATCHED
    shares_key = (seeds or 1) == 1 and is_batchable
    shares_schedule = share_schedule and seeds is not None
    keys = jax.ShapeDtypeStruct((2,) if shares_schedule else key.shape, key.dtype)
    shares_schedule = shares_schedule and is_batchable and not shares_key

    def init(init_key: Array, keys: Array, start: PyTree) -> PyTree:
        return first_state(algorithm, keys, init_key, start)

    # Parameters count as different, and so do large leaves: a shared leaf is copied to all lanes in every step.
    traced_init, state = jax.make_jaxpr(init, return_shape=True)(jax.ShapeDtypeStruct((), key.dtype), keys, start)
    inputs_differ = [not (shares_key or shares_schedule), not shares_key, *[True] * len(jax.tree.leaves(start))]
    leaves = zip(_engine.batching.follow(traced_init.jaxpr, inputs_differ).differs, jax.tree.leaves(state), strict=True)
    state_differs = [differs or stacked.num_bytes(leaf) > SMALL_STATE_BYTES for differs, leaf in leaves]

    step = traced_once(algorithm)
    keys_differ = [not shares_key]
    if shares_schedule:
        step = _engine.batching.with_separate_schedule_key(step)
        keys_differ = [False, True]
    program = jax.make_jaxpr(step)(*[keys] * len(keys_differ), state, data).jaxpr
    inputs_differ = [*keys_differ, *state_differs, *[False] * len(jax.tree.leaves(data))]
    flow = _engine.batching.follow_loop(
        program, inputs_differ, slice(len(keys_differ), len(keys_differ) + len(state_differs))
    )
    is_equal = tuple(not differs for differs in flow.differs)
    shared = Shared(shares_key, shares_schedule, is_equal[: len(state_differs)], is_equal[len(state_differs) :])

    wasted_bytes = sum(map(_bytes_of_all_branches, flow.choices))
    if platforms.is_cpu():
        # Batches save only the overhead of small operations, and make convolutions grouped ones, which are slow.
        max_bytes = max(SMALL_STATE_BYTES, LOOP_BYTES * (seeds or 1) * (num_points or 1))
        convolves = _engine.jaxprs.count(program, "conv_general_dilated") > 0
        is_slow = convolves or max(wasted_bytes, stacked.num_bytes(state)) > max_bytes
    else:
        is_slow = wasted_bytes > ACCELERATOR_BYTES
    return Plan("loop" if is_slow or not is_batchable else "vmap", shared)


def _bytes_of_all_branches(choice: JaxprEqn) -> float:
    """Return the bytes that a batched condition or loop moves per lane.

    A batched condition or loop copies its operands, and runs all its branches.
    """
    operands, parts = _engine.batching.operands_and_branches(choice)
    return stacked.num_bytes(operands) + sum(costs.of(part).num_bytes for part in parts)


def shared_leaves_agree(shared: Shared, state: PyTree) -> bool:
    """Return whether the shared leaves of a state [S, ...] are equal in all seeds.

    They may differ if other code has stored the state.
    """
    leaves = compress(jax.tree.leaves(state), shared.state)
    return all(len({row.tobytes() for row in _to_numpy(leaf)}) == 1 for leaf in leaves)


def _to_numpy(leaf: Any) -> np.ndarray:
    return np.asarray(jax.random.key_data(leaf) if arrays.has_key_dtype(leaf) else leaf)
