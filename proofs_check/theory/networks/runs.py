"""Record the full state of push-sum variants and of variants that gossip between estimates, for several seeds.

Variants are selected by a field of their state: `push_weights` or `estimates`.
Gradients either come from one of the library's problems or are all zero. The workers'
parameters may start anywhere.
"""

from collections.abc import Callable, Iterator
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.laws.quick_keys import quick_key
from proofs_check import cases, mixed, settings, two_samples, watched
from proofs_check.claims import Plant, Recording
from proofs_check.settings import Parts
from proofs_check.theory.cooperative import rows
from proofs_check.watched import Watched

PROBLEM = "nonconvex_logistic"
NUM_SEEDS = 4
NUM_STEPS = 13


def with_gradients(field: str, parts: Parts, *, plant: Plant = watched.unchanged) -> Iterator[Recording]:
    """Run every variant whose state has this field, with each of `parts`, on a problem with four workers.

    Args:
        field: name of a state field.
        parts: {label: arguments of `build`}.
        plant: plants a bug in each algorithm.
    """
    problem = cases.sampled_problem(PROBLEM)
    keys = rows.keys(num_runs=NUM_SEEDS, num_steps=NUM_STEPS + 1)
    starts = np.tile(np.asarray(problem.init(quick_key(5)), np.float64), (NUM_SEEDS, 1))
    arguments = {"num_workers": problem.num_workers, "step_size": cases.STEP_SIZE}
    for name, build in settings.builds_with_field(field).items():
        for label in cases.subset(parts, number=2):
            with float64_on_cpu():
                algorithm = plant(build(problem.oracle, **arguments, **parts[label]))
            setting = f"{name} ({label}) on {PROBLEM}, {NUM_SEEDS} seeds"
            yield watched.record(setting, algorithm, starts, keys, watched.repeated(problem.data, keys))


def far_apart(
    parts: Parts,
    *,
    num_steps: int = NUM_STEPS,
    num_seeds: int = 1,
    begin: np.ndarray | None = None,
    plant: Plant = watched.unchanged,
) -> Iterator[Recording]:
    """Run every variant whose state has `estimates`, without gradients. Workers start far apart, and estimates at 0.

    Args:
        parts: {label: arguments of `build`}.
        num_steps: T.
        num_seeds: S. Each seed has its own random messages.
        begin: float[n, d]. X_0; by default, independent normal entries with mean 2.
        plant: plants a bug in each algorithm.
    """
    begin = rows.far_apart(cases.NUM_WORKERS_SAMPLED) if begin is None else begin
    keys = rows.keys(num_runs=num_seeds, num_steps=num_steps + 1)
    starts = np.tile(begin, (num_seeds, 1, 1))
    fields = {"local_params": starts, "estimates": 0 * starts}
    for name, build in settings.builds_with_field("estimates").items():
        for label in cases.subset(parts):
            with float64_on_cpu():
                algorithm = plant(build(two_samples.oracle, num_workers=len(begin), **parts[label]))
            setting = f"{name} ({label}) without gradients, n = {len(begin)}"
            yield watched.record(setting, mixed.still(algorithm), starts[:, 0], keys, fields=fields)


def scale(run: Watched) -> float:
    """Return the largest number in any state; rounding errors are relative to it."""
    fields = ("local_params", "estimates", "pushed_params", "push_weights", "messages", "message_weights")
    leaves = jax.tree.leaves([getattr(run, field, ()) for field in fields])
    return max(float(np.abs(leaf).max()) for leaf in leaves)


def drawn(run: Watched) -> np.ndarray:
    """Redraw the share matrix P_t of each step from the schedule keys: float64[S, T, n, n]."""
    with float64_on_cpu():
        return np.asarray(_draw_matrices(run.keys[:, :-1, 0], matrix=run.shares.matrix), np.float64)


@partial(jit_fast_compile, static_argnames="matrix")
def _draw_matrices(keys: Array, *, matrix: Callable[[Array, Array], Array]) -> Array:
    return jax.vmap(jax.vmap(matrix), (0, None))(keys, jnp.arange(keys.shape[1], dtype=jnp.int32))
