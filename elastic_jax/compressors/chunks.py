"""Division of large leaves into chunks that are compressed separately.

A leaf with at least two axes is a matrix whose columns are the last axis, as in `low_rank`. Chunks have at most 64 × 64
entries, and those of a vector at most 4,096. Each side is divided into as few parts as possible, which are equal except
for a shorter last one.

Public implementations of DeMo and SparseLoCo take the largest divisor of a side that is at most 64. For 768, both rules
give 64. But a prime side would be divided into single entries, and top-k, which keeps at least one entry of each chunk,
would send all of them. The 50,257 = 29 · 1,733 rows of GPT-2's embedding would be divided by 29.
Their rule is used where a `divisor` is given: the upper limit of that divisor, for vectors too.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from jax import Array

SIDE = 64
"""Maximum side of the chunks of a matrix; a vector's have its square."""


class Parts(NamedTuple):
    """Consecutive parts of equal length along one axis."""

    start: int
    number: int
    length: int

    @property
    def all(self) -> slice:
        """The range of all parts."""
        return slice(self.start, self.start + self.number * self.length)


def shape(leaf: Any) -> tuple[int, int]:
    """Return the numbers of rows and columns of a leaf as it is divided; a vector is one row."""
    return (math.prod(leaf.shape[:-1]), leaf.shape[-1]) if len(leaf.shape) > 1 else (1, leaf.size)


def sizes(leaf: Any, *, divisor: int | None = None) -> Iterator[tuple[int, int]]:
    """Yield (number of chunks, entries of each) for all sizes of chunks."""
    for rows, columns in _regions(leaf, divisor=divisor):
        yield rows.number * columns.number, rows.length * columns.length


def apply(
    function: Callable[[int, Array], Array], leaf: Array, *, longest: int = SIDE**2, divisor: int | None = None
) -> Array:
    """Replace the chunks of a leaf.

    Args:
        function: `function(place, chunks [c, h, w]) -> [c, h, w]`, called once for each size of chunks; `place` is its
            number.
        leaf: [...], not empty.
        longest: maximum length of the chunks of a vector.
        divisor: if given, each side is cut by its largest divisor that is at most this.
    """
    matrix = leaf.reshape(shape(leaf))
    result = matrix
    for place, (rows, columns) in enumerate(_regions(leaf, longest, divisor)):
        region = rows.all, columns.all
        grid = matrix[region].reshape(rows.number, rows.length, columns.number, columns.length).swapaxes(1, 2)
        changed = function(place, grid.reshape(-1, rows.length, columns.length)).reshape(grid.shape)
        result = result.at[region].set(changed.swapaxes(1, 2).reshape(matrix[region].shape))
    return result.reshape(leaf.shape)


def _regions(leaf: Any, longest: int = SIDE**2, divisor: int | None = None) -> list[tuple[Parts, Parts]]:
    """Return the regions of a leaf whose chunks have equal sizes: at most four."""
    num_rows, num_columns = shape(leaf)
    if divisor is not None:
        return [(_equal_parts(num_rows, divisor), _equal_parts(num_columns, divisor))]
    longest = SIDE if len(leaf.shape) > 1 else longest
    return [(rows, columns) for rows in _parts(num_rows, SIDE) for columns in _parts(num_columns, longest)]


def _parts(side: int, longest: int) -> list[Parts]:
    length = math.ceil(side / math.ceil(side / longest))
    number, rest = divmod(side, length)
    return [Parts(0, number, length)] + [Parts(number * length, 1, rest)] * (rest > 0)


def _equal_parts(side: int, longest: int) -> Parts:
    length = next(each for each in range(min(side, longest), 0, -1) if side % each == 0)
    return Parts(0, side // length, length)
