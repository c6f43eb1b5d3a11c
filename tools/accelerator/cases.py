"""The short training runs that are compared between devices, and their record; it does not import JAX."""

from typing import NamedTuple

import numpy as np

VARIANTS = (
    "top 1 %, memory",
    "crashes",
    "messages late",
    "whole views late",
    "arrival order",
    "inconsistent reads",
    "4 of 8 awaited",
    "an outer optimiser",
    "neighbours on a ring",
    "pairs, a matching",
)
"""Names in `benchmarks.relaxed.CASES`, each of another variant."""

# Precisions of a model.
EXACT = "float32"
DEFAULT = "float32 as JAX rounds products"
"""GPUs round the factors of float32 products to TF32, and TPUs to bfloat16."""
BFLOAT16 = "bfloat16"


def model_case(name: str, precision: str) -> str:
    """Return the case of a model ("cnn", "lenet", "resnet" or "language_model") in one of these precisions."""
    return f"{name}, {precision}"


class Trajectory(NamedTuple):
    """Record of T steps."""

    params: np.ndarray
    """float32[T + 1, d]: x_0 to x_T."""
    workers: np.ndarray
    """int32[T, k]: active workers."""
    staleness: np.ndarray
    """int32[T, k], steps."""
