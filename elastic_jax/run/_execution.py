"""Execute a run from its start or from its newest checkpoint.

This module decides when the run is saved, and how it ends early.
"""

from __future__ import annotations

import contextlib
import time
import warnings
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import devices, processes, stacked
from elastic_jax._core import arrays, layouts, precision, pytrees
from elastic_jax._methods import master_weights
from elastic_jax._reports import console
from elastic_jax.base import PyTree
from elastic_jax.run._loop import Loop
from elastic_jax.run._peers import holds_in_any_process
from elastic_jax.run._program import LoopCarry
from elastic_jax.run._results import Diverged, Interrupted, Result
from elastic_jax.run._scratch import Finished, Scratch
from elastic_jax.run._storage import run_folder
from elastic_jax.run._storage.checkpointing import Checkpoints, Deferred

GATHERED_BYTES = 2**20
"""Size up to which every process gets a whole copy of the final parameters.

The limit applies only if several devices share a worker.
"""


def execute(
    loop: Loop,
    checkpoints: Checkpoints | None,
    checkpoint_every: int | None,
    on_divergence: str,
    progress: bool,
    strategy: str | None,
    watch: Callable[[int, dict[str, PyTree]], None] | None = None,
    scratch: Scratch | None = None,
) -> Result:
    """Run chunks until the end, a divergence or an interruption; then save."""
    every = checkpoint_every or loop.num_steps
    mesh = loop.program.mesh
    is_shown = progress and processes.writes(mesh)
    with console.interrupts() as interruption, contextlib.ExitStack() as progress_display:
        bar = progress_display.enter_context(console.Bar(loop.num_steps, loop.done, is_shown=is_shown))
        compile_seconds = 0.0
        if loop.done < loop.num_steps:  # a finished run needs no program
            with console.counting_seconds("compiling", is_shown=is_shown):
                compile_seconds = loop.compile(None if checkpoints is None else checkpoints.prepare)

        start = saved_at = time.perf_counter()
        is_stopped = False
        while loop.done < loop.num_steps and loop.divergence is None:
            is_stopped = holds_in_any_process(mesh, interruption.name is not None)
            if is_stopped:
                break
            try:
                loop.proceed(limit=(loop.done // every + 1) * every)
                loop.drain()
                measured = {} if watch is None else loop.history.news() | loop.carried()
                loop.history.flush()
                bar.update(loop.done)
                if watch is not None:
                    watch(loop.done, measured)
            except Finished:
                break
            except BaseException:
                if processes.num_in(mesh) == 1:  # saving needs all processes
                    _save_partial(loop, checkpoints)
                raise

            is_due = loop.done % every == 0
            if scratch:
                is_due = holds_in_any_process(mesh, time.perf_counter() - saved_at > scratch.seconds)
            if checkpoints is not None and loop.divergence is None and is_due:
                _save_checkpoint(loop, checkpoints)
                saved_at = time.perf_counter()

        is_worth_saving = not scratch or holds_in_any_process(
            mesh, interruption.name is not None or time.perf_counter() - start > scratch.seconds / 10
        )
        # a diverged run is not saved: it would only diverge again
        if checkpoints is not None and loop.divergence is None and loop.done and is_worth_saving:
            _save_checkpoint(loop, checkpoints)
        seconds = time.perf_counter() - start
        progress_display.close()
        if checkpoints is not None:
            with console.counting_seconds("saving the last checkpoint", is_shown=is_shown):
                checkpoints.wait()

    if scratch:  # further runs follow, so a signal in the last chunk must not be lost
        is_stopped = holds_in_any_process(mesh, interruption.name is not None)
    result = _collect_result(loop, seconds, compile_seconds, strategy)
    if result.num_failures:
        warnings.warn(
            f"{result.num_failures} messages were decoded wrongly, since sender and receiver were farther apart than "
            "the quantiser allows; use a larger distance or margin, more levels or a smaller step size",
            RuntimeWarning,
            stacklevel=5,
        )
    if loop.divergence is not None and on_divergence == "raise":
        raise Diverged(loop.divergence, result)
    if is_stopped:
        advice = "nothing is saved, since there is no run_dir; the run so far is in .result"
        if checkpoints is not None:
            advice = f"saved in {checkpoints.folder}; start it again with the same run_dir to resume"
        cause = interruption.name or "another process was stopped"
        raise Interrupted(f"{cause} after {loop.done} of {loop.num_steps} steps: {advice}", result)
    return result


def _save_checkpoint(loop: Loop, checkpoints: Checkpoints) -> None:
    notes = {"feed": loop.feed.state_at(loop.done), "batches": loop.feed.checksums_at(loop.done)}
    loop.history.save_binary()  # first, so that no checkpoint is ahead of its measurements
    checkpoints.save(loop.done, loop.cores(), notes)
    loop.history.mark(loop.done)


def _save_partial(loop: Loop, checkpoints: Checkpoints | None) -> None:
    """Save before an error ends the run.

    If saving fails too, only the original error is reported.
    """
    if checkpoints is None or not loop.done or loop.divergence is not None:
        return
    with contextlib.suppress(Exception):
        if any(int(core.num_steps) != loop.done for core in loop.cores()):
            return  # the error came within a chunk, maybe between two seeds
        loop.drain()
        loop.history.flush()
        _save_checkpoint(loop, checkpoints)
        checkpoints.wait()


def resume(loop: Loop, checkpoints: Checkpoints, *, progress: bool = False, on_change: str = "raise") -> None:
    """Restore the newest checkpoint, if there is one, and drop later measurements.

    Args:
        loop: the loop, before its first step.
        checkpoints: the checkpoints in the run's folder.
        progress: whether to report slow operations on the terminal.
        on_change: as in `run.run`.
    """

    def create_cores() -> list[LoopCarry]:
        return [lane.core if lane.create is None else lane.create() for lane in loop.lanes]

    is_shown = progress and processes.writes(loop.program.mesh)
    with console.counting_seconds("reading the last checkpoint", is_shown=is_shown):
        checkpoint = checkpoints.restore(Deferred(loop.cores(), create_cores))
        done = 0 if checkpoint is None else checkpoint[0]
        if done > loop.num_steps:
            raise ValueError(
                f"num_steps = {loop.num_steps}, but the run in {checkpoints.folder} has already taken {done} steps; it "
                "must be at least that"
            )
        loop.history.load(done, loop.num_steps - 1)
        if checkpoint is None:
            return
        notes = checkpoints.notes(done)
        loop.go_to(*checkpoint, notes.get("feed"))

        # checksums of the first batch, whose change has its own error, and of all batches so far
        old = notes.get("batches")
        new = loop.feed.checksums_at(done) if done < loop.num_steps else None
        if old and new and old[0] == new[0] and old[1] != new[1] and on_change == "raise":
            raise run_folder.ConfigMismatch(
                f"the data of the {done} steps that the run in {checkpoints.folder.parent} has taken have changed. "
                f"{run_folder.AFTER_A_CHANGE}"
            )


def _stack_states(*states: PyTree) -> PyTree:
    """Stack the states of the seeds into one state [S, ...].

    Large states are deleted leaf by leaf, to make room for the result.
    """
    if stacked.num_bytes(states) > arrays.SMALL_BYTES:
        return jax.tree.map(_stack_and_delete, *states)
    if (host_states := arrays.as_numpy_if_small(states)) is None:
        return _stack_on_device(*states)
    return jax.device_put(pytrees.stack_on_host(host_states))


def _stack_and_delete(*leaves: Array) -> Array:
    stack: Array = jax.block_until_ready(_stack_on_device(*leaves))
    for leaf in leaves:
        leaf.delete()
    return stack


@jax.jit  # one program for all leaves
def _stack_on_device(*states: PyTree) -> PyTree:
    return jax.tree.map(lambda *leaves: jnp.stack(leaves), *states)


def _collect_result(loop: Loop, seconds: float, compile_seconds: float, strategy: str | None) -> Result:
    final = loop.final_values()  # before the states of the seeds are stacked, which may delete them
    states = [core.state for core in loop.cores()]
    state = _stack_states(*states) if strategy == "loop" else states[0]
    global_params = loop.program.algorithm.global_params
    params = global_params(state) if strategy is None else jax.vmap(global_params)(state)
    with master_weights.of_model(loop.program.algorithm):
        params = precision.rounded(params)

    mesh = loop.program.mesh
    # if no devices share a worker, each has held a whole set of parameters anyway
    has_room = layouts.devices_per_worker(mesh) == 1 or stacked.num_bytes(params) <= GATHERED_BYTES
    if processes.num_in(mesh) > 1 and has_room:  # so that they can be combined with local arrays
        params = jax.tree.map(lambda leaf: jnp.asarray(devices.gather(leaf)), params)
    return Result(
        state=state,
        params=params,
        history=loop.history.read(),
        num_steps=loop.done,
        seconds=seconds,
        compile_seconds=compile_seconds,
        divergence=loop.divergence,
        seed_strategy=strategy,
        num_failures=sum(int(core.num_failures) for core in loop.cores()),
        final=final,
    )
