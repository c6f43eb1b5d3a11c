"""The digits that are part of scikit-learn: 1,797 images of 8 × 8 pixels, for tests and sweeps that take seconds.

Source: E. Alpaydin, C. Kaynak, "Optical recognition of handwritten digits", UCI, 1998 (recalled).
"""

from __future__ import annotations

import importlib.util
from pathlib import Path

import numpy as np

from elastic_jax.data.dataset import Dataset, from_parts


def load() -> Dataset:
    """Return float32[8, 8, 1] in [0, 1] (17 grey levels), 10 labels; every fifth image of a label is for testing."""
    pixels, targets = _read_pixels_and_labels()
    inputs = (pixels / 16).astype(np.float32).reshape(-1, 8, 8, 1)
    return from_parts("digits", [inputs], [targets])._replace(classes=None)


def _read_pixels_and_labels() -> tuple[np.ndarray, np.ndarray]:
    """Return float64[1797, 64] in 0 ... 16 and labels, without importing scikit-learn, which takes over a second."""
    spec = importlib.util.find_spec("sklearn")
    folders = spec.submodule_search_locations if spec else None
    file = Path(next(iter(folders or ()), "")) / "datasets" / "data" / "digits.csv.gz"
    if file.is_file():
        rows = np.loadtxt(file, delimiter=",", encoding="utf-8")
        return rows[:, :-1], rows[:, -1]
    from sklearn.datasets import load_digits  # a version that keeps its file elsewhere

    return load_digits(return_X_y=True)
