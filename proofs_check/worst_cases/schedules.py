"""Search for the delays with which a method comes closest to violating a statement.

A statement about `delays.uniform(2)` is about every table of delays in {0, 1, 2}, unless it averages over schedules.
With few steps `search` tries all tables. Otherwise it starts from constants, saw-tooths and random tables, and changes
two entries at a time: the best tables often cannot be reached by changing single entries.

The worst function depends on the delays, so `climbing.climb` searches for it again with
each table.
"""

from __future__ import annotations

import itertools
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core import descriptions, pytrees
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Algorithm
from elastic_jax.delays import DelayModel
from proofs_check import claims
from proofs_check.own import evaluation, facts, functions, members
from proofs_check.own.functions import Family
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import Found, ascent, climbing, saved, scans
from proofs_check.worst_cases.climbing import FAST, Variables, highest_first

NUM_ASCENTS = 100
"""Steps of gradient ascent for each table."""
NUM_ROUNDS = 10
"""Rounds of mutations, if not all tables are tried."""
MAX_RUNS = 1024
"""Maximum number of runs per ascent step. All tables are tried if tables times runs per table is at most this."""
NUM_MEMBERS = 64
"""Number of random problems on which each table is tried first."""


class Scheduled(NamedTuple):
    """The worst delays found for a method."""

    delays: np.ndarray
    """int32[T, n], steps."""
    method: Method
    """The method with `delays.trace` of this table."""
    found: Found
    """The problem on which it comes closest to violating the statement."""
    is_complete: bool
    """True if all tables were tried."""


def search(statement: Statement, method: Method, *, seed: int = 0) -> Scheduled | str:
    """Search for the worst delays of a method, and for the worst problem with them.

    Args:
        statement: as `statements.load` returns it.
        method: one of its methods.
        seed: >= 0, the seed of the random problems and tables.

    Returns:
        The worst delays and problem found. The ratio is measured in a fresh run with
        `delays.trace`. If the method has no delays to choose, or a side reads a value
        that random functions do not have, a string with the reason is returned instead.
    """
    paths = evaluation.paths_of(statement, method)
    family = members.family(statement)
    allowed = _allowed_delays(statement, method)
    if isinstance(allowed, str):
        return allowed

    generator = np.random.default_rng(seed)
    shape = (paths.num_steps, statement.num_workers)
    num_runs = min(paths.num_runs, ascent.BATCH)
    is_complete = len(allowed) ** (shape[0] * shape[1]) * num_runs <= MAX_RUNS
    tables = (
        _all_tables(allowed, shape)
        if is_complete
        else _initial_tables(allowed, shape, generator, max(16, 128 // num_runs))
    )
    try:
        counts = facts.counting(statement, method)
    except claims.UnknownError as unknown:
        return f"{family.name} do not have run.{unknown}"

    with claims.as_numpy():
        problem = _Problem(statement, method, family, method.given["delays"], (counts.shape, tuple(counts.ravel())))
        keys, signs = ascent.batches(paths, np.array([seed]))
        samples = [members.raw(statement, shape[0], generator, kind) for kind in range(NUM_MEMBERS)]
        starts: Variables = pytrees.stack_on_host(samples)
        heights = np.nan_to_num(_screen(tables, starts, keys[0, 0], signs[0], problem=problem), nan=-np.inf)
        if is_complete:  # tables with the same heights differ only in delays without an effect
            distinct = np.unique(heights.round(12), axis=0, return_index=True)[1]
            tables = tables[distinct]
            heights = heights[distinct]

        variables = scans.rows(starts, heights.argmax(axis=1))
        climb = partial(_climb, keys=keys[:, 0], signs=signs, problem=problem, num_ascents=NUM_ASCENTS)
        best = _Population(tables, *jax.device_get(climb(variables, tables)))
        for _ in range(0 if is_complete else NUM_ROUNDS):
            # each table of the best quarter gets four mutations
            parents = highest_first(best.heights)[: len(tables) // 4].repeat(4)[: len(tables)]
            mutations = _mutate_tables(best.tables[parents], allowed, generator)
            variables = scans.rows(best.variables, parents)
            best = best.merge(_Population(mutations, *jax.device_get(climb(variables, mutations))), len(tables))
        index = int(best.heights.argmax())
        member = jax.tree.map(np.asarray, members.constrained(statement, scans.rows(best.variables, index)))

    table = best.tables[index]
    delayed_method = saved.with_delays(method, table)
    result = ascent.measured(statement, delayed_method, family, member, seed)
    if isinstance(result, str):
        return result
    result = result._replace(way=f"{result.way} and delays", delays=table)
    return Scheduled(table, delayed_method, result, is_complete)


class _Population(NamedTuple):
    """Tables of delays, int32[m, T, n], with the variables [m, ...] and heights [m] that gradient ascent reaches."""

    tables: np.ndarray
    variables: Variables
    heights: np.ndarray

    def merge(self, other: _Population, number: int) -> _Population:
        """Return the `number` highest members of both populations, in decreasing order."""
        both = pytrees.concatenate_on_host((self, other))
        highest = highest_first(np.nan_to_num(both.heights, nan=-np.inf))[:number]
        return scans.rows(both, highest)


class _Problem(NamedTuple):
    """The static arguments of the compiled functions."""

    statement: Statement
    method: Method
    family: Family
    delays: DelayModel
    places: tuple[tuple[int, ...], tuple[bool, ...]]
    """The shape and the entries of `facts.counting`."""

    def height(self, variables: Variables, table: Array, keys: Array, signs: Array) -> Array:
        """Return the height of a problem with a table of delays, int32[T, n]."""
        statement, method, family, _, (shape, entries) = self
        counts = np.array(entries).reshape(shape)
        member = members.constrained(statement, variables)
        algorithm = self.build(table)
        return ascent.height(
            statement, evaluation.sides(statement, method, family, member, keys, signs, algorithm), counts
        )

    def build(self, table: Array) -> Algorithm:
        """Build the algorithm with a table that may be a tracer, which `delays.trace` does not accept."""

        def draw(key: Array, step: Array, workers: Array) -> Array:
            del key
            return table[step, workers]

        def draw_pairs(key: Array, step: Array, sizes: Array) -> Array:
            del key
            return jnp.where(jnp.eye(len(sizes), dtype=bool), 0, table[step])

        model = self.delays._replace(draw=draw, draw_pairs=draw_pairs)
        method = replace(self.method, given={**self.method.given, "delays": model})
        return method.build(functions.oracle(self.family), self.statement.num_workers)


@partial(jit_fast_compile, static_argnames="problem")
def _screen(tables: Array, starts: Variables, keys: Array, signs: Array, *, problem: _Problem) -> Array:
    """Return the height of each start with each table: [m, number]."""

    def screen_table(table: Array) -> Array:
        return jax.vmap(lambda variables: problem.height(variables, table, keys, signs))(starts)

    return lax.map(screen_table, tables)


@partial(jit_fast_compile, options=FAST, static_argnames=("problem", "num_ascents"))
def _climb(
    starts: Variables, tables: Array, keys: Array, signs: Array, *, problem: _Problem, num_ascents: int
) -> tuple[Variables, Array]:
    """Improve one start [m, ...] per table [m, T, n]. All tables share `keys`, key[B, S, T + 1, 2], and `signs`."""

    def height_of(variables: Variables, inputs: tuple[Array, Array, Array]) -> Array:
        return problem.height(variables, *inputs)

    def repeat_per_table(leaf: Array) -> Array:
        return jnp.broadcast_to(leaf[:, None], (len(leaf), len(tables), *leaf.shape[1:]))

    inputs = jnp.broadcast_to(tables, (len(keys), *tables.shape)), repeat_per_table(keys), repeat_per_table(signs)
    return climbing.climb(height_of, starts, inputs, num_ascents=num_ascents)


def _allowed_delays(statement: Statement, method: Method) -> np.ndarray | str:
    """Return the delays that a method can have, or the reason why they cannot be chosen."""
    model = method.given.get("delays")
    if not isinstance(model, DelayModel):
        return "the method does not have delays"
    if statement.averages_schedules:
        return "the statement averages over schedules"
    if evaluation.has_one_schedule(statement, method):
        return "the delays are not random"
    # of other models it is not known that they can draw every table
    record = descriptions.as_record(model)
    if record.get("part") not in ("delays.uniform", "delays.geometric", "delays.heavy_tailed"):
        return "the delays are not drawn independently from a range"
    allowed = np.arange(record.get("min_delay", 0), model.max_delay + 1)
    return allowed if len(allowed) > 1 and model.mean > 0 else "the delays are not random"


def _all_tables(allowed: np.ndarray, shape: tuple[int, int]) -> np.ndarray:
    """Return all tables, int32[m, T, n]."""
    return np.array(list(itertools.product(allowed, repeat=shape[0] * shape[1])), np.int32).reshape(-1, *shape)


def _initial_tables(
    allowed: np.ndarray, shape: tuple[int, int], generator: np.random.Generator, number: int
) -> np.ndarray:
    """Return constant, saw-tooth and random tables of delays, int32[number, T, n]."""
    tables = allowed[generator.integers(len(allowed), size=(number, *shape))]
    steps = np.arange(shape[0])[:, None]
    regular = [np.full(shape, delay) for delay in allowed[::-1]]
    regular += [allowed[0] + np.broadcast_to(steps, shape) % period for period in range(2, len(allowed) + 1)][::-1]
    tables[: len(regular)] = regular[:number]
    return tables.astype(np.int32)


def _mutate_tables(tables: np.ndarray, allowed: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Return the tables with two random entries changed."""
    flat = tables.reshape(len(tables), -1).copy()
    for row in flat:
        delays = generator.choice(allowed, min(2, len(row)))
        row[generator.choice(len(row), len(delays), replace=False)] = delays
    return flat.reshape(tables.shape)
