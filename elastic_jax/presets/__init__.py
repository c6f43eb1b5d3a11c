"""Methods by their usual names, with the arguments, defaults and conventions of their sources.

    from elastic_jax import presets

    algorithm = presets.ddp(oracle, num_workers=8, optimizer=optax.adamw(1e-3))

A preset calls the `build` of one variant, and returns an ordinary `Algorithm`. Every preset takes `oracle`,
`num_workers`, and `step_size` or `optimizer`, as that `build` does. Its docstring describes its own arguments; the
other arguments of the variant are passed on. A wrong argument raises a `TypeError` or `ValueError` that names it.

"Equals" names the implementation whose trajectory the preset has reproduced to rounding, from the same parameters and
batches in float64; see docs/variants.md.
"""

from elastic_jax.presets._classic import (
    ad_psgd as ad_psgd,
    asgd as asgd,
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
