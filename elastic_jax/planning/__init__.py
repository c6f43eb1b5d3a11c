"""Predict how long each method would take on a cluster, without training.

    rows = planning.plan(
        ["synchronous_sgd", "local_sgd"], num_workers=4, num_parameters=30_846_720,
        periods=(8, 32), clock=clocks.constant(0.025), link=links.over_tcp(1e9),
    )

A plan takes the variant's own steps, but asks only for their time. The prediction is
therefore what `metrics.total_seconds` measures in a run.

Before the program is compiled, JAX removes everything that the time does not depend on,
such as gradients and parameters. Planning thus takes equally long for models of any
size.

The decision names the link, the latency or a straggler as the limit, whichever costs
the most time, if that is at least 20 %. Otherwise it names computing, or waiting if
workers compute for less than half of the time. Methods whose times differ by less than
the simulation or the loss curves can tell are tied. The default loss is the lowest that
all runs reach, except runs that have diverged, were stopped, have another problem, or
end no lower than they begin.
"""

from __future__ import annotations

from elastic_jax.planning._curves import (
    Curve as Curve,
    ToLoss as ToLoss,
    curves_from_csv as curves_from_csv,
    loss_curve as loss_curve,
    periods_of_curves as periods_of_curves,
    to_loss as to_loss,
)
from elastic_jax.planning._decision import (
    MOST_STEPS_OF_WORK as MOST_STEPS_OF_WORK,
    STEPS_OF_WORK as STEPS_OF_WORK,
    Decision as Decision,
    decide as decide,
)
from elastic_jax.planning._figure import draw as draw
from elastic_jax.planning._horizon import (
    MOST_IN_FLIGHT as MOST_IN_FLIGHT,
    MOST_IN_GRAPH as MOST_IN_GRAPH,
    MOST_PERIOD as MOST_PERIOD,
    MOST_WORK as MOST_WORK,
    MOST_WORKERS as MOST_WORKERS,
)
from elastic_jax.planning._layers import round_by_layers as round_by_layers
from elastic_jax.planning._models import (
    count_parameters as count_parameters,
    shapes_of as shapes_of,
)
from elastic_jax.planning._periods import (
    SmallestPeriod as SmallestPeriod,
    period_for as period_for,
    smallest_period as smallest_period,
)
from elastic_jax.planning._rows import (
    BANDWIDTHS as BANDWIDTHS,
    MOST_PARAMETERS as MOST_PARAMETERS,
    Row as Row,
    plan as plan,
)
from elastic_jax.planning._runs import (
    period_for_run as period_for_run,
    plan_run as plan_run,
    plan_runs as plan_runs,
)
from elastic_jax.planning._simulation import (
    MIN_ROUNDS as MIN_ROUNDS,
    NUM_STEPS as NUM_STEPS,
    TOLERANCE as TOLERANCE,
)
