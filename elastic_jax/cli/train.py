"""`elastic-jax train`: train any variant on any problem, and write a run folder."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import tyro

from elastic_jax.cli._help import OptionalFile
from elastic_jax.cli.flags import Distributed, DryRun, Engine, Flags

if TYPE_CHECKING:
    from elastic_jax.cli._guessing import Guess
    from elastic_jax.cli._training import Prepared


@dataclass(frozen=True)
class Train(Engine, DryRun, Distributed, Flags):
    """Train with any variant on any problem and data set.

    Start the command again with the same run folder to resume.

    Example: elastic-jax train --algorithm local_sgd --problem cnn --data digits
    --set period=8
    """

    num_devices: int | None = None
    """Spread the workers over this many GPUs or TPUs, or virtual devices of the CPU.

    Default: one device. On a CPU, each core gets a device if a step has 5e9 operations
    or more. A stored run keeps that choice.

    With several processes, each process has this many virtual devices, but uses all
    GPUs or TPUs that it sees. Under SLURM and Open MPI, a process sees one GPU.
    """
    num_rounds: int | None = field(default=None, kw_only=True)
    """Train for so many rounds, instead of --num-steps. By default, each round is then measured.

    A round is a period of local steps, or the local epochs of a federated method.
    """
    run_dir: Path | None = None
    """Folder for the configuration, metrics and checkpoints.

    Default: runs/ALGORITHM-PROBLEM-DATA-SEED.
    """
    prove: bool = False
    """Check the theory at every step, with any optimiser.

    The report says how far the views are from x, and whether the run is elastically
    consistent. Exits with 1 on a violation. The run folder gets proofs.json and
    consistency.png. It also gets rate.png if the convergence theorem applies, and L and
    σ² are known or measured.
    """
    details: bool = field(default=False, kw_only=True)
    """With --prove, also show the formula and the worst step of each check.

    The table also says why the other checks do not apply.
    """
    all_entries: bool = field(default=False, kw_only=True)
    """With --prove, compare every entry of a model with more than 2²⁰ parameters.

    By default the checks compare a sample of each large leaf, which needs much less memory.
    """
    measure: Annotated[tuple[str, ...], tyro.conf.arg(metavar="METRIC ...")] = field(default=(), kw_only=True)
    """Further metrics to measure.

    grad_variance and heterogeneity are σ² and ζ² of the run's gradients. update_cosine,
    noise_cosine, update_rank, matrix_rank and momentum_alignment describe the workers'
    updates. grad_norm_sq and curvature use all training data.

    The others are critical_batch_size, consistency_constant, consensus_distance_sq,
    grad_second_moment, distance_in_updates and test_accuracy. The last adds a curve;
    the final test accuracy is always stored. Without --measure-every, the metrics that
    need a pass over the data are measured every 100 steps.

    mean_worker_accuracy and worst_worker_accuracy test each worker's own model.
    mean_client_accuracy and worst_client_accuracy test the global model on each client's
    held-out examples, if the data have owners.
    """
    tensorboard: bool = field(default=False, kw_only=True)
    """Also write the curves to RUN_DIR/tensorboard while training. Needs tensorboardX."""
    json: OptionalFile = None
    """Write {config, metrics, final, run_dir, layout, proofs} to this file;
    with --dry-run {accelerator, programs, memory_bytes, fits, hours, ...}."""
    regression: bool = False
    """Treat whole-number targets in your own file as quantities, not as classes."""

    def execute(self) -> tuple[dict[str, Any], int]:
        """Train; return {config, metrics, final, run_dir, layout, proofs} and a status.

        The status is 1 if a statement is violated.
        """
        from elastic_jax import dry_run
        from elastic_jax.cli import _guessing, _training

        prepared, guess = self.prepared()
        options = prepared.start.keywords
        proofs = None
        if self.prove:
            proofs = _training.Proofs(
                prepared, options["config"]["measure_every"], self.measure, self.details, self.all_entries
            )
        start = _training.start_of(prepared, proofs, to_tensorboard=self.tensorboard and not self.dry_run)
        if self.dry_run:
            return dry_run.report(start, name=Path(self.algorithm).name, accelerator=self.accelerator)

        result, remarks = _training.train(start, prepared)
        record: dict[str, Any] = {
            "config": self.config()
            | {"num_steps": options["num_steps"], "measure_every": options["config"]["measure_every"]}
        }
        record |= _training.report(prepared, result, remarks, self.data, self.measure)
        _guessing.warn_if_worse(self.problem, self.prepare, prepared.problem, guess, record["final"])
        if proofs is None:
            return record, 0
        verdicts, status = proofs.tell(result)
        return record | {"proofs": verdicts, "bounds": proofs.bounds}, status

    def prepared(self) -> tuple[Prepared, Guess | None]:
        """Check the flags, and return the run that they name, with the guess that it should beat."""
        from elastic_jax._core import arguments
        from elastic_jax._reports.console import counting_seconds
        from elastic_jax.cli import _guessing, _inputs, _tensorboard, _training
        from elastic_jax.run import _cores, _intervals
        from elastic_jax.run._storage import run_folder

        self.check_ranges(self.measure)
        if self.num_rounds is not None and self.num_steps != Train.num_steps:
            raise ValueError("--num-steps and --num-rounds are both given; give one of them")
        if self.tensorboard:
            _tensorboard.writer_class()
        run_dir = arguments.folder("--run-dir", self.run_dir or Path("runs") / self.default_name(self.algorithm))
        requested = {}
        if not (self.num_devices or self.dry_run or self.is_multiprocess()):
            requested = _cores.request_devices(self.num_workers, self.num_seeds, run_folder.read_run_record(run_dir))
        bound, times = _inputs.variant_arguments(self.algorithm, self.set, self.clock, self.link, self.num_workers)
        mesh = self.mesh(self.num_workers)
        with counting_seconds("preparing the problem"):
            source = self.source(regression=self.regression)
            problem, dataset = _inputs.build_problem(source, self.num_workers, mesh, [self.algorithm])
        bound |= _inputs.sizes_as_weights(self.algorithm, bound, problem, [run_dir])

        build = partial(_inputs.build_variant, self.algorithm, self.step_size)
        num_steps, every = self.num_steps, self.chosen_interval
        if self.num_rounds is not None:
            algorithm = build(problem.oracle, num_workers=problem.num_workers, **bound)
            num_steps, period = _training.steps_of_rounds(algorithm, self.num_rounds)
            every = every or period

        prepared = _training.prepare(
            build,
            bound,
            times,
            problem,
            num_steps=num_steps,
            run_dir=run_dir,
            seed=self.seed,
            own_starts=self.own_starts,
            interval=_intervals.Interval.of("--measure-every", every),
            measure=self.measure,
            last_epochs=self.measure_last_epochs,
            mesh=mesh,
            may_choose_mesh=bool(requested),
            needs_whole_objective=self.prove and "curvature" in self.measure,  # the theorem needs f(x_0)
            is_dry=self.dry_run,
            seeds=None if self.num_seeds == 1 else self.num_seeds,
            seed_strategy=self.seed_strategy,
            checkpoint_every=self.checkpoint_every,
            on_change=self.on_change,
            config=self.config() | requested | {"measure_every": int(every or self.measure_every)},
            config_defaults=self.defaults(),
        )
        return prepared, _guessing.best_guess(self.problem, dataset)
