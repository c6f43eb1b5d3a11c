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


def num_unseen(variant: Variant, num_turns: int) -> int:
    """Return how many entries were never compared while the sample took so many places."""
    return sum(
        leaf.size - entries.num_covered(leaf.shape, stride, num_turns)
        for leaf, stride in zip(jax.tree.leaves(variant.params), _strides(variant), strict=True)
    )


def describe_sample(variant: Variant, num_turns: int | None) -> Iterator[str]:
    """Yield a paragraph on the sample, if the checks compared one. `num_turns` is None if it is fixed."""
    if not variant.is_sampled:
        return
    total = stacked.num_elements(variant.params)
    sample = f"A step compares a sample of {total - num_unseen(variant, 1):,} of the {total:,} entries."
    if num_turns is None:
        reach = "It is fixed, since an earlier version began this run."
    elif unseen := num_unseen(variant, num_turns):
        reach = (
            f"It moves, and has reached {total - unseen:,} so far; all of them take {max(_strides(variant)):,} steps."
        )
    else:
        reach = f"It moves, and reaches every entry in {max(_strides(variant)):,} steps."
    yield (
        f"{sample} {reach} Finiteness, distances and bounds cover the whole model. To compare all entries in every "
        "step, pass --all-entries or `all_entries=True`."
    )


def _strides(variant: Variant) -> list[int]:
    return [entries.stride_of(leaf.shape, is_sampled=variant.is_sampled) for leaf in jax.tree.leaves(variant.params)]


def describe_hidden(variant: Variant, params: Params, verdicts: Sequence[Verdict]) -> Iterator[str]:
    """Yield a paragraph if rounding hides far more in some large weights than in most.

    The records keep only the resolution in most entries. A tolerance is proportional to
    its entry, so the run's last x gives an estimate for the others.
    """
    moves = (check for check in verdicts if check.id == "EC:I1" and check.verdict == "holds")
    resolution = next((check.resolution for check in moves), None)
    if not resolution:
        return
    leaves = [_magnitudes(leaf) for leaf in jax.tree.leaves(params)]
    samples = [leaf[::stride] for leaf, stride in zip(leaves, _strides(variant), strict=True)]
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
