"""Compare the measured constant B of a run with the B that its variant promises.

This applies to plain SGD with a constant step size.
"""

import numpy as np

from elastic_jax.base import Algorithm, Params, PyTree
from proofs_check.live.variant import Variant, promised


def constant(algorithm: Algorithm, params: Params, distances_sq: np.ndarray, values: PyTree) -> str:
    """Return a line with the measured and the promised B = max ‖x_t - v_t^i‖/α.

    The result is "" if α is not constant.

    Args:
        algorithm: the algorithm of the run.
        params: the parameters of the run. Only their shapes matter.
        distances_sq: [m, k], or [S, m, k] with seeds: ‖x_t - v_t^i‖² in the measured
            steps.
        values: the measurements of `live.metric`, which also cover all seeds.
    """
    variant = Variant(algorithm, params)
    step_size = 0.0 if variant.not_sgd else float(variant.declared["step_size"])
    if step_size <= 0 or not len(distances_sq):
        return ""
    measured = float(np.max(distances_sq)) ** 0.5 / step_size
    text = f"B = max ‖x - v‖ / α: measured {measured:.3g} at the steps with metrics, "
    bound = promised(variant)
    if isinstance(bound, str):
        return f"{text}not promised: {bound}."
    max_norm = float(np.max(values["largest_grad"])) ** 0.5
    return f"{text}promised {bound**0.5 / step_size * max_norm:.3g}, with M = max ‖g‖ = {max_norm:.3g}."
