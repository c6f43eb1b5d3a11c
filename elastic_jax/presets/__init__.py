"""Methods by their usual names, such as DDP, DiLoCo and FedAvg.

A preset has the arguments, defaults and conventions of the method's source:

    from elastic_jax import presets

    algorithm = presets.ddp(oracle, num_workers=8, optimizer=optax.adamw(1e-3))

Each preset calls the `build` of one variant and returns an ordinary `Algorithm`. Like
that `build`, it takes `oracle`, `num_workers`, and either `step_size` or `optimizer`. A
preset's docstring describes only the preset's own arguments. The variant's other
arguments are passed on to `build`. A wrong argument raises a `TypeError` or
`ValueError` that names the argument.

The line "Equals" names an implementation whose trajectory the preset has reproduced up
to rounding, from the same parameters and batches in float64. See docs/variants.md.
"""

from elastic_jax.presets._classic import (
    ad_psgd as ad_psgd,
    asgd as asgd,
    d2 as d2,
    d_psgd as d_psgd,
    easgd as easgd,
    ef_sgd as ef_sgd,
    hogwild as hogwild,
    one_bit_sgd as one_bit_sgd,
    pasgd as pasgd,
    qsgd as qsgd,
    sgp as sgp,
)
from elastic_jax.presets._federated import (
    fedadagrad as fedadagrad,
    fedadam as fedadam,
    fedavg as fedavg,
    fedavgm as fedavgm,
    fednova as fednova,
    fedopt as fedopt,
    fedprox as fedprox,
    fedyogi as fedyogi,
)
from elastic_jax.presets._low_communication import (
    demo as demo,
    diloco as diloco,
    slowmo as slowmo,
    sparse_loco as sparse_loco,
    streaming_diloco as streaming_diloco,
)
from elastic_jax.presets._pytorch import (
    ddp as ddp,
    hierarchical_averaging as hierarchical_averaging,
    periodic_averaging as periodic_averaging,
    post_local_sgd as post_local_sgd,
)
