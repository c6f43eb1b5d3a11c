"""The run that all laws read: one compiled step, vectorised over settings and seeds."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from elastic_jax import base
from elastic_jax._core import pytrees
from elastic_jax._core.tracing import usual_keys
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.laws import settings
from elastic_jax.laws.cases import Case
from elastic_jax.laws.quick_keys import quick_key

NUM_STEPS = 14
NUM_SEEDS = 96
Z = 5.0
"""The number of standard errors by which a mean may exceed its bound.

False alarms have a probability of about 3e-7 for one comparison, and 1e-4 for a run.
"""
ROUNDING = 1e-12


class DoesNotApply(Exception):  # noqa: N818  # not an error, but the reason why a law does not apply
    """Raised if a law asks for more than the variant promises with its arguments."""


class Run(NamedTuple):
    """The results of a batch of runs, as NumPy arrays [batch, step, ...].

    Parameters are flat vectors of length d.
    """

    params: np.ndarray
    """[b, T + 1, d]: x_0, ..., x_T."""
    info: base.Info
    """The steps' records. Fields are [b, T, k, d] or [b, T, k]; `elapsed` is [b, T]."""

    def batch(self, index: int | slice) -> Run:
        """Return one element or a slice of the batch."""
        return pytrees.take(self, index)


ROLL_CALL, FIRST_SAMPLES, OTHER_SAMPLES, BOUNDED = range(4)
"""Positions in the batch.

From BOUNDED on, the batch holds NUM_SEEDS seeds of each bounded setting.
"""


def simulate(algorithm: base.Algorithm, params: Any, keys: jax.Array, data: Any) -> tuple[Any, base.Info]:
    """Return x_0 ... x_T and the infos of one run, flattened."""
    state = algorithm.init(keys[0], params)
    start = settings.flatten(algorithm.global_params(state))
    steps = jnp.arange(NUM_STEPS, dtype=jnp.int32)
    _, (iterates, infos) = lax.scan(lambda state, t: _step(algorithm, state, t, keys, data), state, steps)
    return jnp.concatenate([start[None], iterates]), infos


def _step(algorithm: base.Algorithm, state: Any, t: jax.Array, keys: jax.Array, data: Any) -> tuple[Any, Any]:
    """Return the state after step t, and x_{t+1} and the info, flattened."""
    state, info = algorithm.step(base.step_key(keys, t), state, data)
    flat = {name: settings.flatten_rows(getattr(info, name)) for name in ("views", "grads", "updates")}
    info = info._replace(**flat, shift=settings.flatten(info.shift))
    return state, (settings.flatten(algorithm.global_params(state)), info)


def batch_of(num_workers: int) -> tuple[jax.Array, settings.Setting]:
    """Return the keys key[b, 2] and data [b, n, ...] of the batch."""
    return _batch_of(num_workers, usual_keys.value)


def first_samples(case: Case) -> tuple[jax.Array, settings.Setting]:
    """Return the keys and the data of the run `FIRST_SAMPLES` alone."""
    return pytrees.take(batch_of(case.num_workers), FIRST_SAMPLES)


@functools.cache
def _batch_of(num_workers: int, _kind_of_keys: bool) -> tuple[jax.Array, settings.Setting]:
    quadratics = settings.quadratics(num_workers)
    bounded = [setting for _, setting, _ in settings.bounded(num_workers) for _ in range(NUM_SEEDS)]
    batch = [settings.roll_call(num_workers), quadratics, quadratics, *bounded]
    keys = jax.random.split(quick_key(7), (len(batch), 2))
    keys = keys.at[OTHER_SAMPLES, 0].set(keys[FIRST_SAMPLES, 0])
    return keys, pytrees.stack_on_host(batch)


@functools.lru_cache(maxsize=16)
def programs(case: Case) -> tuple[Callable[..., Any], Callable[..., Any]]:
    """Return the compiled `init` and `step` for a batch of runs.

    They have the forms `init(keys) -> (states, x_0)` and
    `step(states, t, keys, data) -> (states, (x, info))`.

    The loop over steps is in Python, so that laws can run other batches of the same
    size without compiling again.
    """
    algorithm = case.build()

    def init(keys: jax.Array) -> tuple[Any, jax.Array]:
        state = algorithm.init(keys[0], settings.params())
        return state, settings.flatten(algorithm.global_params(state))

    step = jax.vmap(functools.partial(_step, algorithm), (0, None, 0, 0))
    return jit_fast_compile(jax.vmap(init)), jit_fast_compile(step)


@functools.lru_cache(maxsize=16)
def run(case: Case) -> Run:
    """Return the run that all laws read.

    Only the last few runs are cached, because tests proceed case by case.
    """
    return _run_batch(case, *batch_of(case.num_workers))


def run_settings(case: Case, chosen: Sequence[settings.Setting]) -> Iterator[Run]:
    """Yield at least `NUM_SEEDS` runs of each setting.

    They come from batches of the usual size, for which the step is already compiled.
    """
    keys, _ = batch_of(case.num_workers)
    per_batch = len(keys) // NUM_SEEDS
    for first in range(0, len(chosen), per_batch):
        group = chosen[first : first + per_batch]
        data = jax.tree.map(lambda *leaves: np.stack(leaves)[np.arange(len(keys)) % len(leaves)], *group)
        batched_run = _run_batch(case, keys, data)
        yield from (batched_run.batch(slice(index, None, len(group))) for index in range(len(group)))


def _run_batch(case: Case, keys: jax.Array, data: settings.Setting) -> Run:
    init, step = programs(case)
    states, start = init(keys)
    results = []
    for t in range(NUM_STEPS):
        states, result = step(states, np.int32(t), keys, data)
        results.append(result)
    iterates, info = pytrees.stack_on_host(results, axis=1)
    return Run(np.concatenate([np.asarray(start)[:, None], iterates], axis=1), info)


def agree(actual: Any, desired: Any, law: str, tolerance: float = ROUNDING, *, axes: str = "", hint: str = "") -> None:
    """Raise an error if numbers differ by more than rounding.

    Differences are relative to the largest expected entry, or to 1 if that is larger.

    Args:
        actual: the numbers to check.
        desired: the expected numbers, in the same shape or a scalar.
        law: the beginning of the error message.
        tolerance: maximum relative difference.
        axes: names of the first axes, e.g. "batch step worker", for the position in the
            error message.
        hint: advice on what to do, which ends the error message.
    """
    assert np.shape(desired) in ((), np.shape(actual)), f"{law}: {np.shape(actual)} numbers, not {np.shape(desired)}"
    got, expected = np.broadcast_arrays(actual, desired)
    scale = max(1.0, float(np.max(np.abs(desired), initial=0.0)))
    is_off = ~(np.abs(got - expected) <= tolerance * scale)
    if is_off.any():
        position = tuple(int(index) for index in np.argwhere(is_off)[0])
        where = ", ".join(f"{name} {index}" for name, index in zip(axes.split(), position, strict=False))
        message = f"{law}: got {got[position]:.6g}, expected {expected[position]:.6g}"
        if where:
            message += f", at {where}"
        raise AssertionError(f"{message}; {hint}" if hint else message)


def avals(tree: Any) -> Any:
    """Return the shape, dtype and weak type of every leaf, and the tree structure."""
    leaves, treedef = jax.tree.flatten(tree)
    return [(leaf.shape, leaf.dtype, getattr(leaf, "weak_type", False)) for leaf in leaves], treedef
