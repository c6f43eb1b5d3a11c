"""The handwritten digits that come with scikit-learn.

These 1,797 images of 8 × 8 pixels suit tests and sweeps that should take seconds.

Source: E. Alpaydin, C. Kaynak, "Optical recognition of handwritten digits", UCI, 1998
(recalled).
"""

from __future__ import annotations

import importlib.util
from pathlib import Path

import numpy as np

from elastic_jax.data.dataset import Dataset, from_parts


def load() -> Dataset:
    """Load the digits, with every fifth image of each label held out for testing.

    An image is float32[8, 8, 1] in [0, 1], with 17 grey levels. There are 10 labels.
    """
    pixels, targets = _read_pixels_and_labels()
    inputs = (pixels / 16).astype(np.float32).reshape(-1, 8, 8, 1)
    return from_parts("digits", [inputs], [targets])._replace(classes=None)


def _read_pixels_and_labels() -> tuple[np.ndarray, np.ndarray]:
    """Return the pixels, float64[1797, 64] in 0 ... 16, and the labels.

    The file is read directly, because importing scikit-learn takes over a second.
    """
    spec = importlib.util.find_spec("sklearn")
    folders = spec.submodule_search_locations if spec else None
    file = Path(next(iter(folders or ()), "")) / "datasets" / "data" / "digits.csv.gz"
    if file.is_file():
        rows = np.loadtxt(file, delimiter=",", encoding="utf-8")
        return rows[:, :-1], rows[:, -1]
    from sklearn.datasets import load_digits  # a version that keeps its file elsewhere

    return load_digits(return_X_y=True)
