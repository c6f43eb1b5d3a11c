"""Choose the runs that an expectation is taken over: one run, all outcomes of the random draws, or sampled seeds."""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax.laws.quick_keys import quick_key
from proofs_check import claims, trajectory
from proofs_check.own import marked_keys, noise
from proofs_check.own.statements import Statement

NUM_STEPS = 8
"""The default number of steps, T, for statements that do not set NUM_STEPS."""
NUM_STEPS_OF_GRADIENTS = 40
"""The default T for statements about arbitrary bounded gradients, whose sums take longer to approach their limit."""
MAX_TOSSES = 10
"""If possible, the default T of a statement with noise is chosen so that a run has at most this many coin flips."""
MOST_SEARCHED = 2**MAX_TOSSES
"""A search enumerates all paths if there are at most this many. Otherwise it samples seeds."""
MOST_JUDGED = 2**16
"""Like `MOST_SEARCHED`, but for judging a single problem."""
NUM_SEEDS = 256
RARE = 2**62 + 2**61
"""Seeds from this one on give schedules in which rare events are common. `--seed` ends at 2^62."""
NUM_RARE = marked_keys.NUM_MODES
"""This many consecutive seeds, starting at `RARE`, cover every kind of rare schedule once."""


class Paths(NamedTuple):
    """The set of runs that a method's expectations are taken over."""

    num_steps: int
    num_runs: int
    is_exact: bool
    """True if these are all possible runs, so that expectations have no statistical error."""
    coins_per_step: int
    """Number of independent signs in a step; 1 if only one worker is active."""
    num_workers: int
    has_own_schedules: bool
    """True if the runs differ in their schedules, so that means are over schedules too."""
    num_outcomes: int = 1
    """Number of outcomes of the random draws in an exact expectation.

    Each outcome is paired with all coin sequences, in consecutive runs. The outcomes
    are not equally likely, so `evaluation.sides` weights them.
    """
    has_jax_keys: bool = False
    """True to use `jax.random.key` keys, as the worst cases of declared bounds do. Ignored for numbered outcomes."""
    batch: int = 0
    """Index of the batch. Batches have independent samples, and share a schedule unless `has_own_schedules`."""
    has_skewed_noise: bool = False
    """True if the values of the noise are not equally likely, so that a sample needs random bits instead of signs."""

    def signs(self, seed: int) -> Array:
        """Return the coins of the noise: float64[S, T, n] in {-1, 1}, or int64 for a sample of skewed noise."""
        shape = self.num_runs, self.num_steps, self.num_workers
        if self.num_runs == (self.num_outcomes if self.is_exact else 1):
            return jnp.zeros(shape)
        if self.is_exact:
            coins = trajectory.all_coins(self.num_steps, self.coins_per_step, self.num_workers)
            return jnp.asarray(np.tile(coins, (self.num_outcomes, 1, 1)))
        generator = np.random.default_rng([seed, self.batch])
        if self.has_skewed_noise:
            bits = generator.integers(noise.NUM_LEVELS, size=(*shape[:2], self.coins_per_step))
            return jnp.asarray(np.broadcast_to(bits, shape))
        return jnp.asarray(generator.choice([-1.0, 1.0], shape))

    def keys(self, seed: int | Array) -> Array:
        """Return the keys of each step, key[S, T + 1, 2]: one schedule for all runs, or one for each.

        Args:
            seed: >= 0, may be a traced int64[]. From `RARE` on, the one schedule has many rare events, see
                `marked_keys`. The samples are ordinary, and so are the schedules of a mean over schedules.
        """
        return self.keys_of(jnp.asarray(seed)[None] if isinstance(seed, Array) else [seed])[0]

    def keys_of(self, seeds: Any) -> Array:
        """Return `keys` for each of several seeds: int64[m] -> key[m, S, T + 1, 2]."""
        with claims.as_numpy():
            keys: Array = _keys_for_seeds(self._replace(batch=0), jnp.asarray(seeds, jnp.int64), self.batch)
        return keys


@partial(jax.jit, static_argnums=0)
def _keys_for_seeds(paths: Paths, seeds: Array, batch: Array) -> Array:
    def keys_for_seed(seed: Array) -> Array:
        root_keys = jax.random.split(quick_key(seed))
        batch_keys = lax.select(batch == 0, root_keys, jax.vmap(jax.random.fold_in, (0, None))(root_keys, batch))
        schedule = (batch_keys if paths.has_own_schedules else root_keys)[0]
        samples = batch_keys[1]
        mode = jnp.where(seed >= RARE, marked_keys.mode(seed - RARE), 0)

        if paths.is_exact and paths.num_outcomes > 1:
            numbers = jnp.arange(paths.num_runs) // (paths.num_runs // paths.num_outcomes)
            shared = None if paths.has_own_schedules else marked_keys.marked(schedule, mode, are_numbered=True)
            return numbered_keys(paths.num_steps, numbers, shared)
        if paths.has_jax_keys:
            schedule, samples = jax.random.split(jax.random.key(seed))
            samples = jax.random.split(jax.random.fold_in(samples, batch), paths.num_runs)
            return trajectory.step_keys(schedule, samples, num_steps=paths.num_steps)

        if paths.has_own_schedules:
            schedule = marked_keys.marked(jax.random.split(schedule, paths.num_runs), 0)
        else:
            schedule = marked_keys.marked(schedule, mode)
        samples = samples[None] if paths.is_exact else jax.random.split(samples, paths.num_runs)
        keys = trajectory.step_keys(schedule, marked_keys.marked(samples, 0), num_steps=paths.num_steps)
        return jnp.broadcast_to(keys, (paths.num_runs, *keys.shape[1:]))

    return jax.vmap(keys_for_seed)(seeds)


@partial(jax.jit, static_argnames=("num_steps", "has_samples"))
def numbered_keys(num_steps: int, numbers: Array, schedule: Array | None = None, *, has_samples: bool = True) -> Array:
    """Return keys marked with outcome numbers: int[S] -> key[S, T + 1, 2].

    There is no seed, since the outcome determines every number.

    Args:
        num_steps: T.
        numbers: the outcome numbers.
        schedule: the key of the shared schedule; None if the outcomes also enumerate the schedule.
        has_samples: False if the outcomes enumerate only the schedule.
    """
    roots = jnp.broadcast_to(jax.random.split(quick_key(0))[:, None], (2, len(numbers)))
    schedules, samples = marked_keys.marked(
        roots, jnp.stack([numbers + 1, (numbers + 1) * has_samples]), are_numbered=True
    )
    return trajectory.step_keys(schedules if schedule is None else schedule, samples, num_steps=num_steps)


def horizon(statement: Statement, num_active: int, *, is_random: bool) -> int:
    """Return the number of steps, T, that a statement is run for.

    Args:
        statement: gives the variance, the number of steps, and whether to average over schedules.
        num_active: k, the number of gradients in a step.
        is_random: whether a run depends on random numbers other than the noise and the schedule, for example
            those of a compressor.
    """
    if statement.num_steps is not None:
        return statement.num_steps
    if not statement.has_function:
        return NUM_STEPS_OF_GRADIENTS
    max_exact_steps = MAX_TOSSES // coins_per_step(statement, num_active)
    has_only_coins = statement.constants.grad_variance and not is_random and not statement.averages_schedules
    # a horizon of less than three steps would hide delays and periods
    return min(NUM_STEPS, max_exact_steps) if has_only_coins and max_exact_steps >= 3 else NUM_STEPS


def coins_per_step(statement: Statement, num_active: int) -> int:
    """Return the number of independent coins in a step with k = `num_active` gradients."""
    return 1 if num_active == 1 else statement.num_workers


def of(
    statement: Statement,
    num_active: int,
    num_steps: int,
    num_outcomes: int | None,
    *,
    has_own_schedules: bool,
    most: int = MOST_SEARCHED,
) -> Paths:
    """Return the runs that a statement needs.

    Args:
        statement: gives the variance and the number of workers.
        num_active: k, the number of gradients in a step.
        num_steps: T.
        num_outcomes: the number of outcomes of all draws in the expectation, except the noise; None if too many.
        has_own_schedules: whether the expectation is also over schedules.
        most: the largest number of paths to enumerate. With more paths, seeds are sampled.
    """
    coins = coins_per_step(statement, num_active)
    num_sequences = 2 ** (num_steps * coins) if statement.constants.grad_variance else 1
    sample = Paths(num_steps, NUM_SEEDS, False, coins, statement.num_workers, has_own_schedules)
    sample = sample._replace(has_skewed_noise=statement.rarest is not None)
    if num_outcomes is None or num_outcomes * num_sequences > most:
        return sample
    return sample._replace(
        num_runs=num_outcomes * num_sequences,
        is_exact=True,
        has_own_schedules=has_own_schedules and num_outcomes > 1,
        num_outcomes=num_outcomes,
    )
