"""Local methods: workers take steps on their own parameters, and average at intervals."""

from typing import TYPE_CHECKING

from elastic_jax._core import registry

if TYPE_CHECKING:
    from elastic_jax.algorithms.local import local_sgd as local_sgd  # isort: skip, represents the family
    from elastic_jax.algorithms.local import (
        asynchronous_elastic_averaging_sgd as asynchronous_elastic_averaging_sgd,
        clipped_local_sgd as clipped_local_sgd,
        cocod_sgd as cocod_sgd,
        cooperative_sgd as cooperative_sgd,
        elastic_averaging_sgd as elastic_averaging_sgd,
        federated_averaging_sgd as federated_averaging_sgd,
        hierarchical_sgd as hierarchical_sgd,
        outer_optimizer_sgd as outer_optimizer_sgd,
        overlap_local_sgd as overlap_local_sgd,
        scaffnew_sgd as scaffnew_sgd,
        scaffold_sgd as scaffold_sgd,
        sparta_sgd as sparta_sgd,
    )

registry.import_on_demand(__name__)
