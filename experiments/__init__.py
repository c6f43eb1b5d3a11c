"""Experiments: one script per question, which answers it with a number, a table and a figure.

A script has `SIZES` (its `Config` for smoke, small and paper) and `main(config, *, size, run_dir) -> Answer`. It is
registered by an import line in this module, and imported when it is first used.
"""

import importlib
import pkgutil
from types import ModuleType
from typing import TYPE_CHECKING

from elastic_jax._core import arguments, registry

if TYPE_CHECKING:
    from experiments import (
        adasync_against_fixed as adasync_against_fixed,
        asynchronous_methods_in_time as asynchronous_methods_in_time,
        asynchronous_outer_steps as asynchronous_outer_steps,
        corrections_at_equal_bits as corrections_at_equal_bits,
        different_data_in_time as different_data_in_time,
        distance_and_cost as distance_and_cost,
        ef21_against_classic as ef21_against_classic,
        elastic_constants_in_training as elastic_constants_in_training,
        elastic_scheduler as elastic_scheduler,
        enough_bandwidth as enough_bandwidth,
        error_against_time as error_against_time,
        error_feedback_in_shared_memory as error_feedback_in_shared_memory,
        error_floors as error_floors,
        error_runtime_trade_off as error_runtime_trade_off,
        families_on_digits as families_on_digits,
        families_on_resnet as families_on_resnet,
        fedbuff_local_steps as fedbuff_local_steps,
        gossip_with_an_anchor as gossip_with_an_anchor,
        heterogeneous_shards as heterogeneous_shards,
        how_b_scales as how_b_scales,
        how_many_to_wait_for as how_many_to_wait_for,
        incomplete_outer_gradients as incomplete_outer_gradients,
        local_against_gossip as local_against_gossip,
        local_gd_floors as local_gd_floors,
        low_communication_training as low_communication_training,
        outer_error_memory as outer_error_memory,
        outer_momentum as outer_momentum,
        pipeline_delay as pipeline_delay,
        proxskip_rounds as proxskip_rounds,
        quantised_swarm as quantised_swarm,
        run_time_by_period as run_time_by_period,
        slow_and_stale_time as slow_and_stale_time,
        speed_up_in_n as speed_up_in_n,
        swarm_against_others as swarm_against_others,
        swarm_all_at_once as swarm_all_at_once,
        swarm_spread as swarm_spread,
        swarm_time_per_batch as swarm_time_per_batch,
        translation as translation,
        variable_step_size as variable_step_size,
        who_computes_next as who_computes_next,
    )

# Otherwise this package would hide a user's folder of its name without `__init__.py`. The search path sets the order.
__path__ = list(dict.fromkeys([*pkgutil.extend_path([], __name__), *__path__]))
registry.import_on_demand(__name__)


def names() -> list[str]:
    """Return the names that `elastic-jax reproduce` accepts."""
    return list(registry.names(__name__))


def experiment(name: str) -> ModuleType:
    """Return the module of an experiment; for an unknown name, raise a `ValueError` that suggests the closest one."""
    return importlib.import_module(f"{__name__}.{arguments.one_of('experiment', name, names())}")
