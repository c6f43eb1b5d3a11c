"""Methods by their usual names, with the arguments, defaults and conventions of their sources.

    from elastic_jax import presets

    algorithm = presets.ddp(oracle, num_workers=8, optimizer=optax.adamw(1e-3))

A preset calls the `build` of one variant, and returns an ordinary `Algorithm`. Every preset takes `oracle`,
`num_workers`, and `step_size` or `optimizer`, as that `build` does. Its docstring describes its own arguments; the
other arguments of the variant are passed on. A wrong argument raises a `TypeError` or `ValueError` that names it.

"Equals" names the implementation whose trajectory the preset has reproduced to rounding, from the same parameters and
batches in float64; see docs/presets.md.
"""

from elastic_jax.presets._classic import ad_psgd as ad_psgd
from elastic_jax.presets._classic import asgd as asgd
from elastic_jax.presets._classic import d_psgd as d_psgd
from elastic_jax.presets._classic import easgd as easgd
from elastic_jax.presets._classic import ef_sgd as ef_sgd
from elastic_jax.presets._classic import hogwild as hogwild
from elastic_jax.presets._classic import one_bit_sgd as one_bit_sgd
from elastic_jax.presets._classic import pasgd as pasgd
from elastic_jax.presets._classic import qsgd as qsgd
from elastic_jax.presets._classic import sgp as sgp
from elastic_jax.presets._federated import fedadagrad as fedadagrad
from elastic_jax.presets._federated import fedadam as fedadam
from elastic_jax.presets._federated import fedavg as fedavg
from elastic_jax.presets._federated import fedavgm as fedavgm
from elastic_jax.presets._federated import fedopt as fedopt
from elastic_jax.presets._federated import fedprox as fedprox
from elastic_jax.presets._federated import fedyogi as fedyogi
from elastic_jax.presets._low_communication import demo as demo
from elastic_jax.presets._low_communication import diloco as diloco
from elastic_jax.presets._low_communication import slowmo as slowmo
from elastic_jax.presets._low_communication import sparse_loco as sparse_loco
from elastic_jax.presets._low_communication import streaming_diloco as streaming_diloco
from elastic_jax.presets._pytorch import ddp as ddp
from elastic_jax.presets._pytorch import hierarchical_averaging as hierarchical_averaging
from elastic_jax.presets._pytorch import periodic_averaging as periodic_averaging
from elastic_jax.presets._pytorch import post_local_sgd as post_local_sgd
