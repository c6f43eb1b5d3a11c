"""Run an algorithm over many steps and seeds, with metrics and checkpoints.

`run` is the compiled training loop, and `sweep` runs it over a grid of
hyper-parameters. An interrupted run resumes bit for bit.

    result = run.run(
        algorithm, params, problem.data, num_steps=10_000, key=jax.random.key(0),
        seeds=8, metrics={"objective": metrics.objective(problem, 100)},
        run_dir="runs/first",
    )
    steps, values = result.history["objective"]         # int64[m] and [8, m]

The result depends only on the arguments. Step t draws all its random numbers from
`base.step_key(key, t)`, and `init` draws from `base.step_key(key, INIT)`. The faster
keys of `keys.unrolled` give the same numbers.

A run is computed in *chunks* of steps, between which the host has control. Neither the
lengths of the chunks nor interruptions change a single bit of the result. One program
is compiled, whatever the number of steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from jax import Array
from jax.sharding import Mesh

from elastic_jax import _engine
from elastic_jax._core import arguments, platforms
from elastic_jax._core.opt_states import OfUpdates as OfUpdates
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.metrics import Metric
from elastic_jax.run._footprint import (
    Footprint as Footprint,
    footprint as footprint,
)
from elastic_jax.run._launch import (
    INIT as INIT,
    SETTINGS as SETTINGS,
    launch,
    seed_key as seed_key,
)
from elastic_jax.run._program import SMALL_STATE_BYTES as SMALL_STATE_BYTES
from elastic_jax.run._results import (
    Best as Best,
    Diverged as Diverged,
    Interrupted as Interrupted,
    Result as Result,
    StoredRun as StoredRun,
    Sweep as Sweep,
    read as read,
)
from elastic_jax.run._side_by_side import side_by_side as side_by_side
from elastic_jax.run._storage.model import load_params as load_params
from elastic_jax.run._storage.run_folder import (
    ConfigMismatch as ConfigMismatch,
    InUse as InUse,
    NewerFormat as NewerFormat,
)
from elastic_jax.run._studies import study as study
from elastic_jax.run._sweeps import sweep as sweep
from elastic_jax.run._tuned import Study as Study, Tuned as Tuned, Tuning as Tuning
from elastic_jax.run._tuning import Method as Method, Stage as Stage, tune as tune
from elastic_jax.run._updates import num_updates as num_updates


def run(
    algorithm: Algorithm,
    params: Params,
    data: PyTree | Iterable[PyTree] = (),
    *,
    num_steps: int,
    key: Array,
    seeds: int | None = None,
    share_schedule: bool = False,
    share_batches: bool = False,
    seed_strategy: str = "auto",
    metrics: Mapping[str, Metric] | None = None,
    chunk: int | None = None,
    check: str = "auto",
    on_divergence: str = "raise",
    mesh: Mesh | None = None,
    run_dir: Path | str | None = None,
    checkpoint_every: int | None = None,
    on_change: str = "raise",
    config: Mapping[str, Any] | None = None,
    config_defaults: Mapping[str, Any] | None = None,
    progress: bool = True,
    watch: Callable[[int, dict[str, PyTree]], None] | None = None,
    donate_params: bool = False,
    engine: bool | None = None,
) -> Result:
    """Run an algorithm for `num_steps` steps, and return its state and measurements.

    Args:
        algorithm: the algorithm that a variant's `build` returns.
        params: [...], the starting point x_0. The arrays may be on the host, on a
            device, or split over the devices of the mesh. To give each seed its own
            start, pass a function `init(key)` instead, such as `problem.init`. By
            default, neither `params` nor `data` is donated.
        data: either a tree of arrays that stays on the device and is passed to every
            step, or an iterator or iterable (such as a loader) of host batches. A
            loader must yield one batch per step, all of the same shapes. The next batch
            is transferred while a step runs. To give each seed its own batches, pass a
            function `loader(seed)`. When a run resumes, iterators of `data.batches` and
            grain are moved to the next batch. Other iterators must start at batch 0
            again, and the run skips the batches that it has already used. With several
            processes, each process provides the rows of its own workers, see
            `devices.own_workers`.
        num_steps: the number of steps T, in [1, 2^31 - 2].
        key: one random key, or two as key[2]. The first of two keys draws the schedule,
            and the second draws the samples.
        seeds: the number S of runs, in [1, 2^31 - 1]. Seed s uses the key
            `seed_key(key, s, share_schedule)`. None gives a single run that uses `key`
            itself and does not have a seed axis.
        share_schedule: whether all seeds get the same schedule (which workers compute,
            when, and how late). Each seed still draws its own samples.
        share_batches: whether all seeds get the same batches from one loader. Otherwise,
            `data.batches` draws separately for each seed, and another loader must be given as
            a function `loader(seed)`.
        seed_strategy: how the seeds are computed. "vmap" computes all seeds in one
            batched step. "loop" runs them separately with one program; on the CPU,
            small runs go in parallel, up to one per core. "auto" means "vmap", but
            "loop" in these cases: (1) with a mesh or a loader for each seed; (2) with
            `rbg` keys, from which JAX draws different numbers under "vmap"; (3) if a
            condition that depends on the seed guards much work, since "vmap" runs both
            branches; (4) if the batch would not fit into memory, although a GPU steps
            in groups if two seeds fit; (5) on the CPU, if the step has convolutions or
            a large state; (6) if the engine is off. A stored run keeps the strategy
            with which it began.
        metrics: {name: metric}, with metrics from the module `metrics`.
        chunk: the number of steps before the host gets control again, >= 1. With None,
            a chunk takes about 0.3 s at first, and grows to 3 s within five minutes.
            Slow steps get chunks of ten at once, as far as they fit into 3 s. Under
            "loop", a chunk takes 0.01 s per seed if that is longer.
        check: when the losses are checked for divergence. "every_step" stops at the
            first non-finite loss. "chunks" adds no cost to a step, which does not
            compute its losses: a diverged run stays diverged, so the end of a chunk
            reveals the divergence, and bisection finds the step. "chunks" keeps a copy
            of the state, and misses a non-finite loss that is followed by finite ones.
            "auto" means "chunks" if the state of one run has at most 64 KiB and the
            data are on the device, and "every_step" otherwise.
        on_divergence: what to do at a non-finite loss. "raise" raises `Diverged`,
            "stop" returns the run so far, and "continue" does not check the losses.
            With "loop" and "every_step", the seeds before the diverged seed may be up
            to one chunk ahead of it.
        mesh: a mesh from `devices.make_mesh`, over which state and data are split by
            worker. The mesh may span processes, see `elastic_jax.processes`. All
            processes must then call `run` with the same arguments, and `run_dir` must
            be a shared folder.
        run_dir: the folder for configuration, metrics and checkpoints. A run that is
            started again with the same folder resumes.
        checkpoint_every: the number of steps between two checkpoints, >= 1. With None,
            the run is saved only at its end or when it is interrupted.
        on_change: what to do if the loss, the step, a metric or a loader's batches have
            changed since the run in `run_dir` began. "raise" raises `ConfigMismatch`.
            "continue" keeps the stored steps, and resumes with the change.
        config: further plain data to record, and to compare when the run resumes.
        config_defaults: the values to assume for keys of `config` that an older record
            does not have.
        progress: whether to show a progress bar. The bar appears only in a terminal,
            and only if the run takes longer than a moment. A log gets a line each minute.
        watch: a callback `watch(num_steps, seen)` that is called after every chunk.
            `num_steps` is the number of steps taken. `seen` holds the measurements of
            the chunk as {metric: (steps, values)}, like `Result.history`; for a
            `Running` metric, it holds the current value instead. An exception in the
            callback ends the run.
        donate_params: whether to delete the JAX arrays in `params` before the first
            step, to make room on their devices.
        engine: False turns off everything that only makes a run faster, see
            docs/concepts.md. The results agree to rounding, and a folder resumes with
            either setting. With None, the engine is on unless the environment has
            ELASTIC_JAX_ENGINE=0.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.
        ConfigMismatch: `run_dir` holds a run with a different configuration. The
            message names each difference.
        InUse: another process is writing to `run_dir`.
        Diverged: a loss is not finite, and the optimiser does not skip its gradient as
            `optax.apply_if_finite` does.
        Interrupted: the run received Ctrl-C or SIGTERM. It first finishes the current
            chunk and saves.
        PeerLostError: another process of the run has ended, see
            `processes.PeerLostError`.

    Warns:
        UserWarning: in three cases. (1) The last parameters are not finite, or the optimiser
            keeps skipping, and `on_divergence` is not "continue". (2) The run
            never does what its method is for, for example because it is shorter than a
            period. (3) A step size schedule ends before the run does.
    """
    with (
        _engine.switched(None if engine is None else arguments.flag("engine", engine)),
        platforms.tracing_for_mesh(mesh),
    ):
        return launch(
            algorithm,
            params,
            data,
            num_steps=num_steps,
            key=key,
            seeds=seeds,
            share_schedule=share_schedule,
            share_batches=share_batches,
            seed_strategy=seed_strategy,
            metrics=metrics,
            chunk=chunk,
            check=check,
            on_divergence=on_divergence,
            mesh=mesh,
            run_dir=run_dir,
            checkpoint_every=checkpoint_every,
            on_change=on_change,
            config=config,
            config_defaults=config_defaults,
            progress=progress,
            watch=watch,
            donate_params=donate_params,
        )
