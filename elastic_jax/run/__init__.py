"""Runs an algorithm for any number of steps and seeds: measures, saves checkpoints, and resumes bit for bit.

    result = run.run(algorithm, params, problem.data, num_steps=10_000, key=jax.random.key(0), seeds=8,
                     metrics={"objective": metrics.objective(problem, 100)}, run_dir="runs/first")
    steps, values = result.history["objective"]         # int64[m] and [8, m]

Step t draws all its random numbers from `base.step_key(key, t)`, and `init` from `base.step_key(key, INIT)`. So the
result depends only on the arguments: neither the lengths of the chunks in which it is computed nor interruptions change
a bit of it, nor does `keys.unrolled`, which makes keys faster. One program is compiled, whatever the number of steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from jax import Array
from jax.sharding import Mesh

from elastic_jax import _engine
from elastic_jax._compat.moved import former_names
from elastic_jax._core import arguments, platforms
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
from elastic_jax.run._sweeps import sweep as sweep
from elastic_jax.run._updates import num_updates as num_updates

__getattr__ = former_names(__name__)


def run(
    algorithm: Algorithm,
    params: Params,
    data: PyTree | Iterable[PyTree] = (),
    *,
    num_steps: int,
    key: Array,
    seeds: int | None = None,
    share_schedule: bool = False,
    seed_strategy: str = "auto",
    metrics: Mapping[str, Metric] | None = None,
    chunk: int | None = None,
    check: str = "auto",
    on_divergence: str = "raise",
    mesh: Mesh | None = None,
    run_dir: Path | str | None = None,
    checkpoint_every: int | None = None,
    config: Mapping[str, Any] | None = None,
    config_defaults: Mapping[str, Any] | None = None,
    progress: bool = True,
    watch: Callable[[int, dict[str, PyTree]], None] | None = None,
    donate_params: bool = False,
    engine: bool | None = None,
) -> Result:
    """Run an algorithm for `num_steps` steps.

    Args:
        algorithm: of a variant's `build`.
        params: [...], the starting point x_0; by default neither it nor `data` is donated. It may be on the host, on a
            device, or split over the devices of the mesh. Or a function `init(key)`, such as `problem.init`, which
            gives each seed its own start.
        data: the data that every step gets, on the device; or an iterator of host batches (or an iterable, such as a
            loader), one for each step and all of the same shapes; the next batch is transferred while a step runs. When
            a run is resumed, iterators of `data.batches` and grain are set to the next batch. Other iterators must
            begin at batch 0 again: batches already used are skipped. With several processes, each provides the rows of
            its own workers, see `devices.own_workers`. A function `loader(seed)` gives each seed its own batches.
        num_steps: T, in [1, 2^31 - 2].
        key: one key; or two, key[2], the first for the schedule and the second for the samples.
        seeds: S in [1, 2^31 - 1] runs; seed s has the key `seed_key(key, s, share_schedule)`. None:
            one run, with `key` itself and no seed axis.
        share_schedule: give all seeds the same schedule (which workers, when, how late), but their own samples.
        seed_strategy: "vmap" computes all seeds in one step; "loop" runs them separately with one program, and on the
            CPU small ones in parallel, up to one per core. "auto" is "loop" with a mesh, with keys of `rbg` (from which
            JAX draws other numbers under "vmap"), if a condition that depends on the seed guards much work (under
            "vmap" both branches run), if the batch would not fit into memory, and on the CPU if the step has
            convolutions or a large state; otherwise "vmap". A stored run keeps the strategy with which it began.
        metrics: {name: metric}, of `metrics`.
        chunk: number of steps before the host gets control again, >= 1; None: as many as take about 0.3 s, which
            grows to 3 s within five minutes; or 0.01 s for each seed of a "loop" if that is longer.
        check: when losses are checked. "every_step" stops at the first non-finite one. "chunks" costs nothing, as no
            losses are computed: a diverged run stays diverged, so the end of a chunk shows it, and bisection finds the
            step. It keeps a copy of the state, and misses a non-finite loss that is followed by finite ones. "auto"
            is "chunks" if the state of one run has at most 64 KiB and the data are on the device, otherwise
            "every_step".
        on_divergence: "raise" `Diverged`, "stop" and return, or "continue" without checking losses. With "loop" and
            "every_step", seeds before the one that diverged may be up to one chunk ahead of it.
        mesh: of `devices.make_mesh`; state and data are split over it by worker. It may span processes, see
            `elastic_jax.processes`; then all must call this with the same arguments and a shared folder `run_dir`.
        run_dir: folder for configuration, metrics and checkpoints; a run started again with the same folder resumes.
        checkpoint_every: steps between two checkpoints, >= 1; None: only at the end or when interrupted.
        config: further plain data to record, and to compare when the run is resumed.
        config_defaults: values of keys in `config` that an older record may not have.
        progress: show a progress bar if this is a terminal and the run takes longer than a moment.
        watch: `watch(num_steps, seen)`, called after every chunk with the number of steps taken and {metric:
            (steps, values)} of what was measured in it, as in `Result.history`; for a `Running` metric it gets the
            current value instead. An exception it raises ends the run.
        donate_params: delete the JAX arrays in `params` before the first step, to make room on their devices.
        engine: False turns off everything that only makes a run faster, see docs/concepts.md; the results are the same
            to rounding, and a folder resumes either way. None: on, unless the environment has ELASTIC_JAX_ENGINE=0.

    Raises:
        TypeError, ValueError: naming the argument, its value and its range.
        ConfigMismatch: `run_dir` holds a run with another configuration; each difference is named.
        InUse: another process writes to `run_dir`.
        Diverged: a loss is not finite.
        Interrupted: by Ctrl-C or SIGTERM, after finishing the current chunk and saving.
        PeerLostError: another process of the run has ended; see `processes.PeerLostError`.

    Warns:
        UserWarning: the last parameters are not finite, unless `on_divergence` is "continue"; or the run never does
            what its method is for, for example because it is shorter than a period; a schedule restarts, or ends
            before the run; or seeds share a loader.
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
            seed_strategy=seed_strategy,
            metrics=metrics,
            chunk=chunk,
            check=check,
            on_divergence=on_divergence,
            mesh=mesh,
            run_dir=run_dir,
            checkpoint_every=checkpoint_every,
            config=config,
            config_defaults=config_defaults,
            progress=progress,
            watch=watch,
            donate_params=donate_params,
        )
