"""Map the columns of a row to tensors, and track the precision of each tensor."""

from collections.abc import Sequence
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np

PRECISIONS = {
    "bfloat16": (2.0**-7, 2.0**-126),
    "float16": (2.0**-10, 2.0**-24),
    "float32": (2.0**-23, 2.0**-126),
    "float64": (1e-10, 2.0**-126),
}
"""{dtype: (ε, the size of an error from underflow)}. The fits run in float64, and cannot resolve its last digits."""
FEWEST_ROUNDED = 16


class Tensor(NamedTuple):
    """A tensor that all workers have in all steps."""

    name: str
    role: str
    """One of "parameter", "buffer", or "unheld" for a parameter that the watched optimiser does not hold."""
    dtype: str
    shape: tuple[int, ...]
    size: int
    num_entries: int
    """The size of the sample, >= 1."""
    entries: list[int] | None
    """The flat indices of the sampled entries, or None for all. With several shards, they refer to the first."""


class Tensors:
    """K tensors, whose d sampled entries are concatenated in one row."""

    def __init__(self, listed: Sequence[Tensor]) -> None:
        """Find the columns of each tensor."""
        self.listed = list(listed)
        self.counts = np.array([tensor.num_entries for tensor in listed], int)
        self.starts = np.cumsum(self.counts) - self.counts
        self.eps, self.tiny = self.per_column(np.array([PRECISIONS[tensor.dtype] for tensor in listed]).T)

    def __len__(self) -> int:
        return len(self.listed)

    def names(self, numbers: Sequence[int] | np.ndarray) -> list[str]:
        """Return the names of the tensors with these indices."""
        return [self.listed[number].name for number in numbers]

    def have_role(self, *roles: str) -> np.ndarray:
        """Return a mask, bool[K], of the tensors that have one of these roles."""
        return np.array([tensor.role in roles for tensor in self.listed])

    def columns(self, numbers: np.ndarray) -> np.ndarray | slice:
        """Return the index that selects the tensors `numbers`, in ascending order, from a row."""
        if len(numbers) == len(self):
            return slice(None)
        return np.flatnonzero(self.per_column(np.isin(np.arange(len(self)), numbers)))

    def per_column(self, values: np.ndarray) -> np.ndarray:
        """Repeat each tensor's value for its entries: [..., K] to [..., d]."""
        return np.repeat(values, self.counts, axis=-1)

    def max(self, values: np.ndarray) -> np.ndarray:
        """Return the largest value of each tensor: [..., d] to [..., K]."""
        return np.maximum.reduceat(values, self.starts, axis=-1)

    def sum(self, values: np.ndarray) -> np.ndarray:
        """Return the sum over each tensor: [..., d] to [..., K]."""
        return np.add.reduceat(values, self.starts, axis=-1, dtype=np.float64)

    def with_dtypes_of(self, rows: np.ndarray) -> "Tensors":
        """Return the tensors with the lower-precision dtypes that `rows`, [m, d], had before they were converted.

        A tensor gets such a dtype if the dtype represents all its values exactly, and
        many of the job's values use the dtype's last bit.
        """
        listed = self.listed
        for name in ("float32", "float16", "bfloat16"):
            with np.errstate(over="ignore"):
                converted = rows.astype(jnp.dtype(name))
            is_coarser = np.array([PRECISIONS[name][0] > PRECISIONS[tensor.dtype][0] for tensor in listed])
            fits = is_coarser & ~self.max(np.any(converted.astype(np.float64) != rows, axis=0))
            bits = np.unique(converted[:, self.per_column(fits)].view(f"u{converted.itemsize}"))
            if np.sum(bits % 2) >= max(FEWEST_ROUNDED, len(bits) / 4):
                listed = [each._replace(dtype=name) if does else each for each, does in zip(listed, fits, strict=True)]
        return Tensors(listed)

    def rounding(self, sizes: np.ndarray, num_terms: int) -> np.ndarray:
        """Return the largest rounding error [d] of a weighted mean of numbers that are at most `sizes` [d].

        Each addition and product contributes an error of up to ε/2. The remaining 2 ε
        allow for taking differences first.
        """
        return (2 + num_terms / 2) * (self.eps * sizes + self.tiny)
