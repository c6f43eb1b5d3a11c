"""Predicts how long each method would take on a cluster, without training.

    rows = planning.plan(["synchronous_sgd", "local_sgd"], num_workers=4, num_parameters=30_846_720, periods=(8, 32),
                         clock=clocks.constant(0.025), link=links.over_tcp(1e9))

The steps of the variant itself are taken, but only their time is asked for. JAX removes all that the time does not
depend on, such as gradients and parameters, before the program is compiled. So models of any size take equally long,
and the prediction is what `metrics.total_seconds` measures in a run.
"""

from __future__ import annotations

from elastic_jax.planning._curves import Curve as Curve
from elastic_jax.planning._curves import ToLoss as ToLoss
from elastic_jax.planning._curves import curves_from_csv as curves_from_csv
from elastic_jax.planning._curves import loss_curve as loss_curve
from elastic_jax.planning._curves import periods_of_curves as periods_of_curves
from elastic_jax.planning._curves import to_loss as to_loss
from elastic_jax.planning._decision import MOST_STEPS_OF_WORK as MOST_STEPS_OF_WORK
from elastic_jax.planning._decision import STEPS_OF_WORK as STEPS_OF_WORK
from elastic_jax.planning._decision import Decision as Decision
from elastic_jax.planning._decision import decide as decide
from elastic_jax.planning._figure import draw as draw
from elastic_jax.planning._horizon import MOST_IN_FLIGHT as MOST_IN_FLIGHT
from elastic_jax.planning._horizon import MOST_IN_GRAPH as MOST_IN_GRAPH
from elastic_jax.planning._horizon import MOST_PERIOD as MOST_PERIOD
from elastic_jax.planning._horizon import MOST_WORK as MOST_WORK
from elastic_jax.planning._horizon import MOST_WORKERS as MOST_WORKERS
from elastic_jax.planning._layers import round_by_layers as round_by_layers
from elastic_jax.planning._methods import UnusedInputWarning as UnusedInputWarning
from elastic_jax.planning._models import count_parameters as count_parameters
from elastic_jax.planning._models import shapes_of as shapes_of
from elastic_jax.planning._periods import SmallestPeriod as SmallestPeriod
from elastic_jax.planning._periods import period_for as period_for
from elastic_jax.planning._periods import smallest_period as smallest_period
from elastic_jax.planning._rows import BANDWIDTHS as BANDWIDTHS
from elastic_jax.planning._rows import MOST_PARAMETERS as MOST_PARAMETERS
from elastic_jax.planning._rows import Row as Row
from elastic_jax.planning._rows import plan as plan
from elastic_jax.planning._runs import period_for_run as period_for_run
from elastic_jax.planning._runs import plan_run as plan_run
from elastic_jax.planning._runs import plan_runs as plan_runs
from elastic_jax.planning._simulation import MIN_ROUNDS as MIN_ROUNDS
from elastic_jax.planning._simulation import NUM_STEPS as NUM_STEPS
from elastic_jax.planning._simulation import TOLERANCE as TOLERANCE
