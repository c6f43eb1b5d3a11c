"""Say which entries the checks compared, and in which of them rounding hides errors."""

from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np

from elastic_jax import stacked
from elastic_jax.base import Params
from proofs_check.live import entries, places
from proofs_check.live.rounding import HIDDEN_SHARE
from proofs_check.live.variant import Variant
from proofs_check.live.verdict import Verdict

NOTABLE = 0.1
"""The answer mentions large weights if rounding hides this share of an update in one."""


def describe_sample(variant: Variant) -> Iterator[str]:
    """Yield a paragraph on the sample, if the checks compared one."""
    if not variant.is_sampled:
        return
    blocks = entries.blocks_of(jax.tree.leaves(variant.params), is_sampled=True)
    num_sampled = sum(stride > 1 for block in blocks for stride in block.strides)
    yield (
        f"Entries were compared on a fixed sample, {sum(block.size for block in blocks):,} of "
        f"{stacked.num_elements(variant.params):,}: up to {entries.SAMPLE_SIZE:,} of each of the {num_sampled} large "
        "leaves, and all of any other. Finiteness, distances and bounds cover the whole model. To compare all entries, "
        "pass --all-entries or `all_entries=True`."
    )


def describe_hidden(variant: Variant, params: Params, verdicts: Sequence[Verdict]) -> Iterator[str]:
    """Yield a paragraph if rounding hides far more in some large weights than in most.

    The records keep only the resolution in most entries. A tolerance is proportional to
    its entry, so the run's last x gives an estimate for the others.
    """
    moves = (check for check in verdicts if check.id == "EC:I1" and check.verdict == "holds")
    resolution = next((check.resolution for check in moves), None)
    if not resolution:
        return
    strides = [entries.stride_of(leaf.shape, is_sampled=variant.is_sampled) for leaf in jax.tree.leaves(variant.params)]
    leaves = [_magnitudes(leaf) for leaf in jax.tree.leaves(params)]
    samples = [leaf[::stride] for leaf, stride in zip(leaves, strides, strict=True)]
    usual = sum(each.sum(dtype=float) for each in samples) / max(1, sum(each.size for each in samples)) / HIDDEN_SHARE

    maxima = [float(leaf.max(initial=0)) for leaf in leaves]
    largest = max(maxima)
    if not largest > usual > 0 or resolution * largest / usual < NOTABLE:
        return
    name = places.leaf_name(variant.params, maxima.index(largest))
    yield (
        f"An error of {_percent(resolution)} of the largest update would show in at least "
        f"{_percent(1 - HIDDEN_SHARE)} of the compared entries. Rounding hides more in large weights: about "
        f"{_percent(resolution * largest / usual)} in the largest, {largest:.3g}{f' in `{name}`' if name else ''}."
    )


def _percent(share: float) -> str:
    return f"{float(f'{100 * share:.2g}'):g} %"


def _magnitudes(leaf: Any) -> np.ndarray:
    """Return the magnitudes of the entries of a leaf that this process holds, flattened."""
    is_local = getattr(leaf, "is_fully_addressable", True)
    return np.abs(np.asarray(leaf if is_local else leaf.addressable_data(0), np.float32)).ravel()
