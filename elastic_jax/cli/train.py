"""`elastic-jax train`: train any variant on any problem, and write a run folder."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

import tyro

from elastic_jax.cli._help import OptionalFile
from elastic_jax.cli.flags import Distributed, DryRun, Engine, Flags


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
    the final test accuracy is always stored.
    """
    json: OptionalFile = None
    """Write {config, metrics, final, run_dir, layout, proofs} to this file;
    with --dry-run {accelerator, programs, memory_bytes, fits, hours, ...}."""
    regression: bool = False
    """Treat whole-number targets in your own file as quantities, not as classes."""

    def execute(self) -> tuple[dict[str, Any], int]:
        """Train; return {config, metrics, final, run_dir, layout, proofs} and a status.

        The status is 1 if a statement is violated.
        """
        from elastic_jax.cli import _runs

        return _runs.train(self)
