"""`elastic-jax sweep`: find the best settings of variants, and compare them there."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

import tyro

from elastic_jax.cli._help import OptionalFile
from elastic_jax.cli.compare import Look
from elastic_jax.cli.flags import Devices, DryRun, Engine, Flags


class DefaultMetric(str):
    """A `--metric` that the user has not chosen.

    With such a metric, each method is judged by the objective that it minimises.
    """


DEFAULT_METRIC = DefaultMetric("objective")


@dataclass(frozen=True)
class Sweep(Look, Engine, DryRun, Devices, Flags):
    """Train at every combination of values, and find the best combination.

    The same command resumes an interrupted sweep.

    Example: elastic-jax sweep --algorithm local_sgd --problem logistic --data digits
    --over step_size=0.01,0.03,0.1 --over period=1,8 --over seed=0:5

    You can give several variants: --algorithm local_sgd,k_async_sgd,./my_sgd.py. Each
    is tuned on the same problem and data, from the same initial parameters and with the
    same number of gradients: NUM_STEPS x NUM_WORKERS. A variant that uses fewer
    gradients in a step takes more steps. Then each variant is trained at its best point
    with seeds that were not used for tuning, and these runs are compared. A warning
    says if they used unequal numbers of gradients, as with absent workers.

    Arguments apply to all variants. To give an argument to a single variant, prefix it
    with the variant's name: --over local_sgd.period=1,8 --set my_sgd.momentum=0.9

    To study the number of workers, or non-IID data: --over num_workers=2,4,8, or
    --problem-set split=dirichlet --over alpha=0.1,1,10
    """

    algorithm: str
    """The variant, or several variants separated by commas.

    `elastic-jax list` shows them. You can also give your own variant: ./my_sgd.py or
    my_package.my_sgd. To use the same variant twice, add a label: DDP,topk=DDP.
    """
    over: Annotated[tuple[str, ...], tyro.conf.UseAppendAction, tyro.conf.arg(metavar="NAME=VALUE,VALUE,...")] = field(
        default=(), kw_only=True
    )
    """An argument of the variant and its values. Give the flag once for each argument.

    1:5 means 1,2,3,4. seed=0:5 makes 5 runs at each point, like --num-seeds 5. Graphs
    have names: topology=ring,torus,complete. Several variants can be compared without
    this flag.

    You can also sweep num_workers, or an argument of the problem such as alpha or
    batch_size. The result is then drawn against that argument. If the variant has an
    argument of the same name, problem.NAME selects the problem's argument.
    """
    widen: bool = field(default=False, kw_only=True)
    """Extend the grid while the best value of a real-valued argument is at its edge.

    Each extension tries the next value beyond the edge, spaced like the others. The
    grid is extended at most 8 times.
    """
    final_seeds: int | None = field(default=None, kw_only=True)
    """Number of runs of each variant in the comparison of several;
    default: as many as at each point, but at least 5."""
    metric: str = DEFAULT_METRIC
    """Metric by which points are compared.

    objective is measured after the last step, and loss in the last step.
    validation_accuracy is measured on a fifth of the training examples, which is held
    out while tuning. test_accuracy flatters the result.

    Without this flag, a method that weights its workers unequally, such as FedAvg, is
    judged by weighted_objective.

    consistency_constant (B) and distance_in_updates are drawn with their bounds,
    against the first argument of --over. With these two metrics, several variants give
    one table, and are not tuned.
    """
    measure: Annotated[tuple[str, ...], tyro.conf.arg(metavar="METRIC ...")] = field(default=(), kw_only=True)
    """Further columns and curves for the comparison of several variants.

    The names are the same as in `train`, e.g. test_accuracy distance_in_updates.
    """
    x: str | None = field(default=None, kw_only=True)
    """Compare several variants by steps, gradients, bits, seconds, examples or epochs.

    Default: by the first four.
    """
    run_dir: Path | None = None
    """Folder for the runs, sweep.csv and the figures.

    Default: runs/sweep-ALGORITHM-PROBLEM-DATA-SEED. ALGORITHM is left out for several
    variants. -METRIC is appended for a distance or an accuracy. -over-NAME is appended
    for a sweep over the workers or an argument of the problem.
    """
    json: OptionalFile = None
    """Write the results to this file as JSON.

    The keys are {config, metric, points: [{algorithm, point, value, low, high}], best,
    tuned, comparison, run_dir, figures}. With --dry-run: {accelerator, programs,
    memory_bytes, fits, hours, ...}.
    """
    regression: bool = False
    """Treat whole-number targets in your own file as quantities, not as classes."""

    def config(self) -> dict[str, Any]:
        """Return the flags that define the runs of the grid."""
        return {name: value for name, value in super().config().items() if name != "measure"}

    def execute(self) -> tuple[dict[str, Any], int]:
        """Train; return all points, the best point, and any comparison of variants."""
        from elastic_jax.cli import _studies

        return _studies.sweep(self)
