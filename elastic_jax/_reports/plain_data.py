"""Convert results to what JSON can hold."""

from collections.abc import Sequence
from typing import Any

import numpy as np


def plain(values: Any) -> Any:
    """Convert to numbers and lists; non-finite numbers become None."""
    array = np.asarray(values)
    is_not_finite = (array != array) | (array == np.inf) | (array == -np.inf)  # `isfinite` refuses None and text
    return np.where(is_not_finite, np.array(None), array).tolist()


def of_band(band: Sequence[Any]) -> dict[str, Any]:
    """Return an estimate and the ends of its band: {value, low, high}."""
    return {name: plain(end) for name, end in zip(("value", "low", "high"), band, strict=True)}
