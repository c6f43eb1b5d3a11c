"""The engine: all that reads or rewrites traced programs, sets options of XLA, or touches the internals of JAX.

Its tricks only make a run faster than `run/_reference.py`, and each asks `is_on`. `constant_propagation`,
`forward_pass` and `oracle_calls` decide results: they are always on, and raise an error if they do not work. Write
`_engine.kernels`, so that a module is imported when it is first needed.

A trick must gain a factor of 2 on some job, which its docstring gives. The figures are those of two CPU cores with JAX
0.10.2, and the jobs are those of `elastic-jax bench --cliffs` unless they are described.
"""

from typing import TYPE_CHECKING

from elastic_jax._core import registry
from elastic_jax._engine.switch import (
    is_available as is_available,
    is_on as is_on,
    switched as switched,
)

if TYPE_CHECKING:
    from elastic_jax._engine import (
        batching as batching,
        constant_propagation as constant_propagation,
        convolutions as convolutions,
        forward_pass as forward_pass,
        gpu_compiler as gpu_compiler,
        jaxprs as jaxprs,
        kernels as kernels,
        linearity as linearity,
        oracle_calls as oracle_calls,
        rows_read as rows_read,
        shuffles as shuffles,
        threefry as threefry,
    )

registry.import_on_demand(__name__)
