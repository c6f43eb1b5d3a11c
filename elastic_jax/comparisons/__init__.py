"""Compare stored runs: their settings, their results and their curves.

    runs = comparisons.read(["runs/local", "runs/synchronous"])
    rows = comparisons.compare(runs, after=[("bits", 1e8)], reach=[("objective", 0.8)])
    figure = comparisons.draw(runs, x="bits")
    tables.save(comparisons.table(rows), "results.tex")

`elastic-jax compare` does the same from the command line.

The settings of a run of `train` are all flags that change a result by more than
rounding. The settings of `run.run` are the arguments of the variant and the problem,
except arrays and functions. A `data checksum` is shown if the training data differ
although the settings do not. Problems differ if their names, data sets or shapes of
parameters do, or their objectives at the same initial parameters by more than 1 %.

Examples are the gradients of all workers times the batch size. A full gradient counts
as many examples as a worker has on average. Epochs are unknown with a loader other than
`data.batches`. A round is a period of local steps, or one step of a method without them.

If a run has not measured the objective, all are compared by the sampled objective if
they have that, and otherwise by the loss.
"""

from __future__ import annotations

from elastic_jax.comparisons._distances import draw_distances as draw_distances
from elastic_jax.comparisons._figures import (
    LOG as LOG,
    MAX_PANELS as MAX_PANELS,
    draw as draw,
    draw_run as draw_run,
    draw_sweep as draw_sweep,
)
from elastic_jax.comparisons._pooling import pool_seeds as pool_seeds
from elastic_jax.comparisons._rows import (
    Row as Row,
    compare as compare,
    table as table,
    without_equal as without_equal,
)
from elastic_jax.comparisons._runs import (
    COSTS as COSTS,
    TOTALS as TOTALS,
    UNITS as UNITS,
    Cost as Cost,
    read as read,
    shared_metric as shared_metric,
)
from elastic_jax.comparisons._studies import (
    draw_study as draw_study,
    paper_table as paper_table,
    study_rows as study_rows,
    study_table as study_table,
)
