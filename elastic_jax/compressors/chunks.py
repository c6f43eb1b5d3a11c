"""Division of large leaves into chunks that are compressed separately.

A leaf with at least two axes is treated as a matrix whose columns are the last axis, as
in `low_rank`. The chunks of a matrix have at most 64 × 64 entries, and the chunks of a
vector at most 4,096. Each side is divided into as few parts as possible. The parts are
equal, except that the last can be shorter.

Public implementations of DeMo and SparseLoCo use another rule: they take the largest
divisor of a side that is at most 64. For 768, both rules give 64. But their rule
divides a side of prime length into single entries. Top-k keeps at least one entry of
each chunk, so it would send all entries. The 50,257 = 29 · 1,733 rows of GPT-2's
embedding would be divided by 29.

Pass `divisor` to use their rule. Its value is the upper limit of the divisor, and
applies to vectors too.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core.layouts import MODEL_AXIS
from elastic_jax.compressors import split

SIDE = 64
"""Maximum side of a matrix's chunks. Its square limits a vector's chunks."""


class Parts(NamedTuple):
    """Consecutive parts of equal length along one axis."""

    start: int
    number: int
    length: int

    @property
    def all(self) -> slice:
        """The slice that covers all parts."""
        return slice(self.start, self.start + self.number * self.length)


Region = tuple[Parts, Parts]
"""The row parts and column parts of a block of equally sized chunks."""


def shape(leaf: Any) -> tuple[int, int]:
    """Return a leaf's numbers of rows and columns for chunking; a vector is one row."""
    return split.as_matrix(leaf.shape)


def sizes(leaf: Any, *, divisor: int | None = None) -> Iterator[tuple[int, int]]:
    """Yield (number of chunks, entries per chunk) for each chunk size."""
    for rows, columns in _regions(leaf, divisor=divisor):
        yield rows.number * columns.number, rows.length * columns.length


def apply(
    function: Callable[[Any, Array], Array],
    leaf: Array,
    *,
    key: Array | None = None,
    longest: int = SIDE**2,
    divisor: int | None = None,
) -> Array:
    """Return a leaf with `function` applied to its chunks.

    If several devices share the leaf, each device gets a band of whole chunks.

    Args:
        function: `function(keys [c], chunks [c, h, w]) -> [c, h, w]`, called once for
            each chunk size.
        leaf: a non-empty array [...].
        key: the key from which each chunk's key is derived. If it is None, `function`
            gets None.
        longest: the maximum length of a vector's chunks.
        divisor: if given, each side is cut by its largest divisor that is at most this
            number.
    """
    regions = _regions(leaf, longest, divisor)
    if not split.is_split(leaf):
        return split.whole(partial(_apply_to_leaf, function, regions), leaf, key)
    bands = split.bands(leaf, (regions[0][0].length, regions[0][1].length))
    return bands.replace(partial(_apply_to_band, function, regions, bands), leaf, key)


def _apply_to_leaf(
    function: Callable[[Any, Array], Array], regions: list[Region], leaf: Array, key: Array | None
) -> Array:
    matrix = leaf.reshape(shape(leaf))
    blocks: dict[Parts, list[Array]] = {rows: [] for rows, _ in regions}
    for index, (rows, columns) in enumerate(regions):
        blocks[rows].append(
            _apply_to_region(partial(function, _chunk_keys(key, index, rows, columns)), matrix, rows, columns)
        )
    return jnp.block(list(blocks.values())).astype(leaf.dtype).reshape(leaf.shape)


def _apply_to_band(
    function: Callable[[Any, Array], Array], regions: list[Region], bands: split.Bands, band: Array, key: Array | None
) -> Array:
    """Replace the chunks of one band, with the keys that they have in the whole leaf."""
    device = lax.axis_index(MODEL_AXIS)
    result = band
    for index, region in enumerate(regions):
        parts = region[bands.axis]
        keys = _chunk_keys(key, index, *region)
        # Shorter last chunks belong to one device, which has just treated them as whole ones. The others drop theirs.
        owner, start = divmod(parts.start, bands.length)
        local = parts._replace(start=start) if parts.start else parts._replace(number=bands.length // parts.length)
        rows, columns = (region[0], local) if bands.axis else (local, region[1])

        if keys is not None:
            stride = 1 if bands.axis else columns.number
            first_key = 0 if parts.start else device * local.number * stride
            grid = np.arange(rows.number)[:, None] * region[1].number + np.arange(columns.number)
            keys = keys[first_key + grid.reshape(-1).astype(np.int32)]

        block = _apply_to_region(partial(function, keys), band, rows, columns)
        if parts.start:
            block = jnp.where(device == owner, block, result[rows.all, columns.all])
        result = result.at[rows.all, columns.all].set(block)
    return result


def _apply_to_region(function: Callable[[Array], Array], matrix: Array, rows: Parts, columns: Parts) -> Array:
    """Return one region of a matrix, with `function` applied to its chunks."""
    region = matrix[rows.all, columns.all]
    grid = region.reshape(rows.number, rows.length, columns.number, columns.length).swapaxes(1, 2)
    new_grid = function(grid.reshape(-1, rows.length, columns.length)).reshape(grid.shape)
    return new_grid.swapaxes(1, 2).reshape(region.shape)


def _chunk_keys(key: Array | None, index: int, rows: Parts, columns: Parts) -> Array | None:
    return None if key is None else jax.random.split(jax.random.fold_in(key, index), rows.number * columns.number)


def _regions(leaf: Any, longest: int = SIDE**2, divisor: int | None = None) -> list[Region]:
    """Return the regions of a leaf whose chunks have equal sizes: at most four."""
    num_rows, num_columns = shape(leaf)
    if divisor is not None:
        return [(_divide_axis_evenly(num_rows, divisor), _divide_axis_evenly(num_columns, divisor))]
    longest = SIDE if len(leaf.shape) > 1 else longest
    return [(rows, columns) for rows in _divide_axis(num_rows, SIDE) for columns in _divide_axis(num_columns, longest)]


def _divide_axis(side: int, longest: int) -> list[Parts]:
    length = math.ceil(side / math.ceil(side / longest))
    number, rest = divmod(side, length)
    full = Parts(0, number, length)
    return [full, Parts(number * length, 1, rest)] if rest else [full]


def _divide_axis_evenly(side: int, longest: int) -> Parts:
    length = next(divisor for divisor in range(min(side, longest), 0, -1) if side % divisor == 0)
    return Parts(0, side // length, length)
