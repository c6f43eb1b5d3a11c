"""Replay a method on recorded gradients in float64, and compare its views with the recorded ones.

Let e_t be the recorded views minus the method's views. Step t agrees if every entry of
|e_t - e_{t-1}| is within its allowance. Rounding errors of earlier steps therefore do
not accumulate, and a late step is checked as precisely as an early one.

    allowance = (1 + staleness) ((8 + k) ε |v| + ρ m)       the job's rounding in one step
              + |change in the distance of a twin|          the effect of earlier rounding errors

ε is the precision of the views, and m is the largest change of an entry in the step.
ρ = 512 ε is the precision of an update, since Adam divides by 1 - β₂ᵗ. Twins are
replays whose gradients and local parameters get the worst rounding in each step: all
up, all down, or alternating. Averaging releases such errors all at once, and outer
momentum amplifies them.
"""

import copy
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.flatten_util import ravel_pytree

from elastic_jax import _engine, base, compressors, stacked
from elastic_jax._core import pytrees
from elastic_jax._methods import given, roles
from elastic_jax._methods.start import init_key
from elastic_jax.base import Algorithm, PyTree

TWINS = np.array([[0.0, 0.0], [1, 1], [-1, -1], [1, -1]])
"""The rounding direction in even and odd rows: first for the method itself, then for each twin."""
JUMP = 0.01
"""Cap on a twin's part of the allowance, as a fraction of the largest move.

A twin that jumps further has made a different discrete choice, which does not excuse a
difference.
"""


class Precision(NamedTuple):
    """Relative rounding errors of a job."""

    views: float
    updates: float
    grads: float
    """The error from rounding gradients only for the recording, or from summing them; 0 with a compressor."""


class Carry(NamedTuple):
    """The states of the method and its twins, and what step t is compared with."""

    t: Array
    states: PyTree
    views: Array
    """[twins, k, d]."""
    errors: Array
    """[k, d]. e_{t-1}."""
    largest_move: Array


class Compared(NamedTuple):
    """One step: the method's views, e_t - e_{t-1} and its allowance, all [k, d]; the workers, int32[k]; and m."""

    expected: np.ndarray
    changes: np.ndarray
    allowed: np.ndarray
    workers: np.ndarray
    move: np.ndarray

    @property
    def is_off(self) -> np.ndarray:
        """bool[k, d]. True where the difference exceeds its allowance or is NaN."""
        return ~(np.abs(self.changes) <= self.allowed)


class Replay:
    """The compiled steps of an algorithm built on `given.oracle`, for parameters like `zeros`. Requires float64."""

    def __init__(self, algorithm: Algorithm, zeros: PyTree, precision: Precision, jit: Callable[..., Any] = jax.jit):
        """Wrap the steps with `jit`. They are compiled on first use."""
        self.algorithm = algorithm
        self.precision = precision
        self.is_compressed = is_compressed(algorithm)
        self.counts_void_steps = True
        """If False, a step in which all gradients are NaN leaves the method's state unchanged."""
        self._unravel = ravel_pytree(zeros)[1]
        self._start = jit(self._first_carry)
        self._advance = jit(self._compare_step)

    def steps(
        self, recorded: Iterable[tuple[np.ndarray, ...]], *, seed: int = 0, carry: Carry | None = None
    ) -> Iterator[tuple[Carry, Compared]]:
        """Yield the carry after each recorded step, and its comparison. The method starts at the first view."""
        key = jax.random.key(seed)
        for pair in recorded:
            views, grads = (rows.astype(np.float64) for rows in pair)
            before = carry or self._start(key, views)
            after, compared = self._advance(before, key, views, grads)
            carry = after if self.counts_void_steps or not np.isnan(grads).all() else before
            yield carry, Compared(*map(np.asarray, compared))

    def without_void_steps(self) -> "Replay":
        """Return a replay that shares the compiled steps, but ignores steps in which all gradients are NaN."""
        other = copy.copy(self)
        other.counts_void_steps = False
        return other

    def uses_key(self, views: np.ndarray) -> bool:
        """Return whether a step with views like these may depend on the key."""

        def step(key: Array) -> Carry:
            return self._compare_step(self._first_carry(key, rows), key, rows, rows)[0]

        rows = jnp.asarray(views)
        program = jax.make_jaxpr(step)(jax.random.key(0))
        return _engine.jaxprs.needed_arguments(program, [True] * len(program.out_avals))[0]

    def _first_carry(self, key: Array, views: Array) -> Carry:
        state = self.algorithm.init(init_key(key), self._unravel(views[0]))
        start = jnp.broadcast_to(views[0], (len(TWINS), *views.shape))
        return Carry(jnp.int32(0), stacked.broadcast(state, len(TWINS)), start, jnp.zeros_like(views), jnp.zeros(()))

    def _compare_step(self, carry: Carry, key: Array, recorded: Array, grads: Array) -> tuple[Carry, Any]:
        k = len(recorded)
        eps, of_updates, of_grads = self.precision

        def step(twin: tuple[PyTree, Array]) -> Any:
            state, signs = twin
            rounded = grads + of_grads * jnp.resize(signs, (k,))[:, None] * jnp.abs(grads)
            data = given.Gradients(jnp.zeros(k), jax.vmap(self._unravel)(rounded))
            state, info = self.algorithm.step(base.step_key(key, carry.t), state, data)
            return state, jax.vmap(lambda row: ravel_pytree(row)[0])(info.views), (info.workers, info.staleness)

        states, views, schedule = jax.lax.map(step, (carry.states, TWINS))
        workers, staleness = pytrees.take(schedule, 0)
        moves = views - carry.views
        move = jnp.max(jnp.abs(moves[0]))
        largest_move = jnp.maximum(carry.largest_move, move)
        sizes = jnp.max(jnp.maximum(jnp.abs(views[0]), jnp.abs(carry.views[0])), axis=0)

        spread = jnp.max(jnp.abs(moves - moves[:1]), axis=0)
        spread = spread if of_grads > k * eps else jnp.minimum(spread, JUMP * largest_move)
        local = (8 + k) * eps * sizes + of_updates * move + np.finfo(np.float32).tiny
        allowed = (1 + jnp.max(staleness)) * local[None] + spread
        errors = jnp.where(workers[:, None] >= 0, recorded - views[0], carry.errors)

        worst = self._unravel(2 * eps * sizes + of_updates * move)
        states = jax.vmap(_round_own_params, (0, 0, None))(states, TWINS, worst)
        new_carry = Carry(carry.t + 1, states, views, errors, largest_move)
        return new_carry, (views[0], errors - carry.errors, allowed, workers, move)


def is_compressed(algorithm: Algorithm) -> bool:
    """Return whether the method has a compressor that changes its messages."""
    parts = roles.parts(base.hyper_parameters(algorithm), compressors.Compressor)
    return not all(map(compressors.is_identity, parts))


def _round_own_params(state: Any, signs: Any, errors: PyTree) -> Any:
    for name in roles.marked(state, base.Unmixed, base.Pushed, base.Undelivered):
        if jax.tree.structure(rows := getattr(state, name)) == jax.tree.structure(errors):  # type: ignore[operator]
            n = stacked.num_rows(rows)
            moves = stacked.scale_rows(jnp.resize(signs, (n,)), stacked.broadcast(errors, n))
            state = state._replace(**{name: stacked.add(rows, moves)})
    return state
