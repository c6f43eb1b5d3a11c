"""`elastic-jax sweep`: the best settings of a variant, or of several, which are then compared at their best."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

import tyro

from elastic_jax.cli._help import OptionalFile
from elastic_jax.cli.compare import Look
from elastic_jax.cli.flags import Devices, DryRun, Engine, Flags


class DefaultMetric(str):
    """A `--metric` that the user has not chosen, so that a method is judged by what it minimises."""


DEFAULT_METRIC = DefaultMetric("objective")


@dataclass(frozen=True)
class Sweep(Look, Engine, DryRun, Devices, Flags):
    """Train at every combination of values, and find the best; the same command resumes an interrupted sweep.

    Example: elastic-jax sweep --algorithm local_sgd --problem logistic --data digits --over step_size=0.01,0.03,0.1
    --over period=1,8 --over seed=0:5

    With several variants, --algorithm local_sgd,k_async_sgd,./my_sgd.py, each is tuned on the same problem and data,
    from the same initial parameters and with the same number of gradients: NUM_STEPS x NUM_WORKERS. A variant that uses
    fewer gradients in a step takes more steps. Then each is trained at its best point with seeds that were not used for
    tuning, and these runs are compared. A warning says if they have used unequal numbers, as with absent workers.

    Arguments apply to all variants. To give one to a single variant, put its name before it:
    --over local_sgd.period=1,8 --set my_sgd.momentum=0.9

    To study the number of workers, or non-IID data: --over num_workers=2,4,8, or
    --problem-set split=dirichlet --over alpha=0.1,1,10
    """

    algorithm: str
    """The variant, or several, separated by commas; `elastic-jax list` shows them.
    Or one of your own: ./my_sgd.py or my_package.my_sgd. Labels allow the same one twice: DDP,topk=DDP."""
    over: Annotated[tuple[str, ...], tyro.conf.UseAppendAction, tyro.conf.arg(metavar="NAME=VALUE,VALUE,...")] = field(
        default=(), kw_only=True
    )
    """An argument of the variant and its values; give the flag once for each argument. 1:5 means 1,2,3,4.
    seed=0:5 makes 5 runs at each point, like --num-seeds 5. Several variants can be compared without it.
    Graphs have names: topology=ring,torus,complete. With num_workers, or an argument of the problem such as alpha or
    batch_size, the result is drawn over it. If the variant has the same name, problem.NAME selects the problem's."""
    widen: bool = field(default=False, kw_only=True)
    """While the best value of a real-valued argument is the smallest or largest one, also try the next one beyond it,
    spaced like the others, at most 8 times."""
    final_seeds: int | None = field(default=None, kw_only=True)
    """Number of runs of each variant in the comparison of several;
    default: as many as at each point, but at least 5."""
    metric: str = DEFAULT_METRIC
    """Metric by which points are compared: objective, after the last step; loss, in it; validation_accuracy, on a fifth
    of the training examples, which is held out while tuning; or test_accuracy, which flatters the result.
    Without this flag, a method that weights its workers unequally, such as FedAvg, is judged by weighted_objective.
    consistency_constant (B) and distance_in_updates are drawn with their bounds, over the first argument of --over;
    several variants give one table of them, and are not tuned."""
    measure: Annotated[tuple[str, ...], tyro.conf.arg(metavar="METRIC ...")] = field(default=(), kw_only=True)
    """Columns and curves in the comparison of several variants, as in `train`: test_accuracy distance_in_updates."""
    x: str | None = field(default=None, kw_only=True)
    """Compare them by steps, gradients, bits, seconds, examples or epochs; default: by the first four."""
    run_dir: Path | None = None
    """Folder for the runs, sweep.csv and the figures; default runs/sweep-ALGORITHM-PROBLEM-DATA-SEED,
    without ALGORITHM for several variants, and with -METRIC at the end for a distance or an accuracy,
    and -over-NAME for the workers or an argument of the problem."""
    json: OptionalFile = None
    """Write {config, metric, points: [{algorithm, point, value, low, high}], best, tuned, comparison, run_dir, figures}
    to this file; with --dry-run {accelerator, programs, memory_bytes, fits, hours, ...}."""
    regression: bool = False
    """Treat whole-number targets in your own file as quantities, not as classes."""

    def config(self) -> dict[str, Any]:
        """Return the flags that define the runs of the grid."""
        return {name: value for name, value in super().config().items() if name != "measure"}

    def execute(self) -> tuple[dict[str, Any], int]:
        """Train; return the value at each point, the best point, and the comparison of several variants."""
        from elastic_jax.cli import _studies

        return _studies.sweep(self)
