"""Compute which messages are missing from which view, from the recorded schedule alone.

Message (s, j) is the update that worker j generated in step s. The rules for crashes,
drops, delays and barriers are applied message by message. The algorithm's state, which
keeps only sums and counts, is not used. If a schedule depends on the messages, it is
redrawn from the recorded updates of each run.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import base, compressors, crashes, delays, drops
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Algorithm, PyTree
from proofs_check import cases, planted, trajectory
from proofs_check.cases import Case


def can_crash(algorithm: Algorithm) -> bool:
    """Return whether workers may die."""
    return "crashes" in cases.declared(algorithm)


def can_drop(algorithm: Algorithm) -> bool:
    """Return whether messages may be dropped, whether or not they are sent again."""
    return "piggyback" in cases.declared(algorithm)


def has_delays(algorithm: Algorithm) -> bool:
    """Return whether messages are in flight for some steps, over ordered or unordered channels."""
    return "fifo" in cases.declared(algorithm)


def latest_arrive(case: Case) -> bool:
    """Return whether the run is long enough to detect a delay one step longer than the declared maximum."""
    return case.trajectory.num_steps > int(case.arguments["max_delay"]) + 1


def later(objective: str) -> Case:
    """Run a variant whose messages are one step later than declared, for enough steps to detect it."""
    with_delays = cases.exact((objective,), applies_to=has_delays)
    case = next(filter(latest_arrive, with_delays))
    return cases.rerun(case, planted.later_delays(case.algorithm), objective)


def has_barrier(algorithm: Algorithm) -> bool:
    """Return whether workers continue before all messages of a round have arrived."""
    barrier = cases.declared(algorithm).get("barrier")
    return barrier is not None and barrier.over == "workers"


def are_known(algorithm: Algorithm) -> bool:
    """Return whether views can be missing whole messages, and the schedule determines which ones."""
    return any(applies(algorithm) for applies in (can_crash, can_drop, has_delays, has_barrier))


def is_substituted(algorithm: Algorithm) -> bool:
    """Return whether workers use their own messages instead of missing ones."""
    return are_known(algorithm) and cases.declared(algorithm)["substitute"]


def is_compressed(algorithm: Algorithm) -> bool:
    """Return whether messages are compressed, so that they differ from what was generated."""
    compressor = cases.declared(algorithm).get("compressor")
    return compressor is not None and compressor.contraction_factor(jnp.zeros(4)) != 1.0


def delay(algorithm: Algorithm) -> int | None:
    """Return τ of the delay model or of the read model, 1 for a barrier, or None if the algorithm has none of them."""
    declared = cases.declared(algorithm)
    if "barrier" in declared:
        return 1
    model = declared.get("delays") or declared.get("reads")
    return None if model is None else int(model.max_delay)


def fraction_lost(case: Case) -> float | None:
    """Return γ of the compressor, or None without a compressor."""
    return _compressor_factor(case, compressors.residual_fraction)


def norm_factor(case: Case) -> float | None:
    """Return κ of the compressor, or None without a compressor."""
    return _compressor_factor(case, compressors.norm_factor)


def _compressor_factor(case: Case, factor: Callable[..., float | None]) -> float | None:
    compressor = case.arguments.get("compressor")
    return None if compressor is None else factor(compressor, case.trajectory.params[0, 0])


def most(algorithm: Algorithm) -> int | None:
    """Return K, the declared limit on the number of messages missing from a view, or None if there is no limit."""
    declared = cases.declared(algorithm)
    num_peers = algorithm.num_workers - 1
    if can_crash(algorithm):
        return int(declared["crashes"].max_crashes)
    if has_barrier(algorithm):
        return num_peers
    if has_delays(algorithm):
        can_lose = declared["drops"].max_consecutive != 0
        lost = declared["max_lost"] if can_lose else 0
        return None if lost is None else num_peers * declared["delays"].max_delay + lost
    max_consecutive = declared["drops"].max_consecutive
    limits = [
        declared["max_missing"],
        num_peers * max_consecutive if declared["piggyback"] and max_consecutive is not None else None,
    ]
    return min((limit for limit in limits if limit is not None), default=None)


def of(case: Case) -> np.ndarray:
    """Return whether the view of worker i in step t is missing message (s, j): bool[S or 1, T, n, T, n].

    The indices are [run, t, i, s, j]. If the schedule is the same in all runs, there is a single row for all of them.
    """
    declared = case.arguments
    updates = case.trajectory.updates
    if can_crash(case.algorithm):
        return after_crashes(_replay_schedule(case, crashes.record, "crashes"), is_substituted=declared["substitute"])[
            None
        ]
    if has_barrier(case.algorithm):
        barrier = declared["barrier"]
        received = drawn_again(case, barrier.received, updates, is_adaptive=barrier.is_adaptive)
        return np.array([after_barriers(arrivals) for arrivals in received])
    if has_delays(case.algorithm):
        is_lost = within_budget(~delivered(case), declared["max_lost"])
        model = declared["delays"]
        if model.is_adaptive:
            all_delays = drawn_again(case, model.draw_pairs, np.sqrt(trajectory.norms_sq(updates)))
        else:
            all_delays = _replay_schedule(case, delays.record, "delays")[None]
        return np.array([after_delays(run_delays, is_lost, fifo=declared["fifo"]) for run_delays in all_delays])
    return after_drops(delivered(case), declared)[None]


def delivered(case: Case) -> np.ndarray:
    """Return which messages are not dropped: bool[T, n receiver, n sender]."""
    return _replay_schedule(case, drops.record, "drops")


def _replay_schedule(case: Case, record: Callable[..., np.ndarray], part: str) -> np.ndarray:
    """Replay the random draws of a declared part. Its schedule must not depend on the samples."""
    run = case.trajectory
    model = case.arguments[part]
    return _replay_schedule_cached(record, model, run.is_exact, run.num_steps, case.algorithm.num_workers)


@functools.cache
def _replay_schedule_cached(
    record: Callable[..., np.ndarray], model: Any, is_exact: bool, num_steps: int, n: int
) -> np.ndarray:
    """Replay the draws once and share them among all statements, because they are slow to compile."""
    return record(model, trajectory.run_key(is_exact=is_exact), num_steps=num_steps, num_workers=n)


def drawn_again(case: Case, draw: Callable[..., jax.Array], seen: PyTree, *, is_adaptive: bool = True) -> np.ndarray:
    """Redraw a schedule: return `draw(key, t, seen[s, t])` for all runs s and steps t, [S or 1, T, ...].

    Args:
        case: the runs.
        draw: the part's function that draws the schedule of one step.
        seen: [S, T, ...]. The input that the part receives in each step.
        is_adaptive: True if the result depends on `seen`. If False, only the first run
            is drawn, and it represents all runs.
    """
    run = case.trajectory
    with float64_on_cpu():
        seen = jax.tree.map(lambda leaf: jnp.asarray(leaf if is_adaptive else leaf[:1]), seen)
        keys = schedule_keys(trajectory.run_key(is_exact=run.is_exact), run.num_steps)
        return np.asarray(_compile_draws(draw)(keys, jnp.arange(run.num_steps, dtype=jnp.int32), seen))


@functools.cache
def _compile_draws(draw: Callable[..., jax.Array]) -> Callable[..., jax.Array]:
    """Return the program that draws for all runs and steps; it is compiled once for all statements."""
    return jit_fast_compile(jax.vmap(jax.vmap(draw), (None, None, 0)))


@functools.partial(jit_fast_compile, static_argnums=1)
def schedule_keys(key: jax.Array, num_steps: int) -> jax.Array:
    """Return the key of the schedule in each step: key[T]."""
    steps = jnp.arange(num_steps, dtype=jnp.int32)
    return jax.vmap(lambda step: base.split_key(base.step_key(key, step)).schedule)(steps)


def within_budget(is_lost: np.ndarray, budget: int | None) -> np.ndarray:
    """Keep the message losses, bool[T, n receiver, n sender], that fit in each receiver's budget, earliest first."""
    losses = np.zeros_like(is_lost)
    for s, i, j in np.argwhere(is_lost):
        losses[s, i, j] = budget is None or losses[:, i].sum() < budget
    return losses


def after_delays(drawn: np.ndarray, is_lost: np.ndarray, *, fifo: bool) -> np.ndarray:
    """Return the mask of missing messages under delays, bool[T, n, T, n].

    The message of step s arrives in step s + 1 + delay. It arrives later if it has to
    wait for earlier messages, and never if it is lost.

    Args:
        drawn: int[T, n receiver, n sender]. The delays, in steps.
        is_lost: bool[T, n, n]. True for messages that never arrive.
        fifo: True if a message waits for the messages sent before it.
    """
    num_steps, n, _ = drawn.shape
    missing = np.zeros((num_steps, n, num_steps, n), bool)
    due_before = np.zeros((n, n))
    for s in range(num_steps):
        for i, j in np.ndindex(n, n):
            due = s + 1 + drawn[s, i, j]
            if fifo:
                due = max(due, due_before[i, j])
            if is_lost[s, i, j]:
                due = np.inf
            else:
                due_before[i, j] = due
            for t in range(s + 1, num_steps):
                missing[t, i, s, j] = t < due
    return missing


def after_barriers(received: np.ndarray) -> np.ndarray:
    """Return the mask of missing messages under barriers, given `received`, bool[T, n, n].

    A view is missing only the messages that had not arrived in the previous round.
    """
    num_steps, n, _ = received.shape
    missing = np.zeros((num_steps, n, num_steps, n), bool)
    for t in range(1, num_steps):
        missing[t, :, t - 1, :] = ~received[t - 1]
    return missing


def after_crashes(hears: np.ndarray, *, is_substituted: bool) -> np.ndarray:
    """Return the mask of missing messages under crashes.

    `hears` is the result of `crashes.record`, bool[T, n receiver, n sender]. No
    message counts as missing for a dead worker.

    Without substitution, a message that no survivor has received counts as never generated.
    """
    num_steps, n, _ = hears.shape
    lost = np.zeros((n, num_steps, n), bool)
    by_step = []
    alive = set(range(n))
    for s in range(num_steps):
        by_step.append(lost * np.isin(np.arange(n), list(alive))[:, None, None])
        dying = {j for j in alive if not hears[s, j, j]}
        alive -= dying
        for j in dying:
            receivers = {i for i in alive if hears[s, i, j]}
            if receivers or is_substituted:
                lost[list(alive - receivers), s, j] = True
    return np.array(by_step)


def after_drops(delivered: np.ndarray, bound: Mapping[str, Any]) -> np.ndarray:
    """Return the mask of missing messages under drops.

    `delivered` is the result of `drops.record`, bool[T, n receiver, n sender]. `bound`
    holds the algorithm's declared arguments.
    """
    num_steps, n, _ = delivered.shape
    missing = np.zeros((n, num_steps, n), bool)
    by_step = []
    for s in range(num_steps):
        by_step.append(missing.copy())
        for i in range(n):
            num_left = bound["max_missing"]
            if num_left is not None and not bound["piggyback"]:
                num_left -= missing[i].sum()
            for j in np.flatnonzero(~delivered[s, i]):
                num_more = 1 + missing[i, :, j].sum() if bound["piggyback"] else 1
                if num_left is not None:
                    num_left -= num_more
                if num_left is None or num_left >= 0:
                    missing[i, s, j] = True
                elif bound["piggyback"]:
                    missing[i, :, j] = False
            if bound["piggyback"]:
                missing[i, :, delivered[s, i]] = False
    return np.array(by_step)
