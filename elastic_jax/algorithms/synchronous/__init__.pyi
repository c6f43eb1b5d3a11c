from . import (
    crash_sgd as crash_sgd,
    data_parallel_sgd as data_parallel_sgd,
    demo_sgd as demo_sgd,
    ef21_sgd as ef21_sgd,
    elastic_scheduling_sgd as elastic_scheduling_sgd,
    inexact_admm_sgd as inexact_admm_sgd,
    layerwise_straggler_sgd as layerwise_straggler_sgd,
    lossy_sgd as lossy_sgd,
    power_sgd as power_sgd,
    synchronous_sgd as synchronous_sgd,
)
