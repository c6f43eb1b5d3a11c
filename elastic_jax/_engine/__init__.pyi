from . import (
    attention as attention,
    batching as batching,
    choices as choices,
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
    stacked_layers as stacked_layers,
    threefry as threefry,
)
from .switch import is_available as is_available, is_on as is_on, switched as switched
