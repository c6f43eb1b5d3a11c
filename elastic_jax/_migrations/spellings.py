"""Entries of a record that an earlier version wrote in another way, or not at all."""

import re
from typing import Any

from elastic_jax._io import assignments

RENAMED = {
    "_bits": ("_bits_powers",),
    "_contraction": ("_contraction_of_powers", "_contraction_of_contracted"),
    "_draw": ("_draw_at_speeds", "_draw_in_a_row"),
    "_kth_constant": ("_kth_constant_in_a_row",),
    "_means": ("_means_at_speeds", "_means_in_a_row", "_means_of_recorded"),
    "_next_round": ("_next_recorded",),
    "_start": ("_start_assigned",),
    "_survival": ("_survival_at_speeds",),
    "_survival_of_constant": ("_survival_of_constants",),
}
"""{name of a private function in records of format 1: names that later versions give it}."""
UNRECORDED = {"gathers", "num_recorded_rounds"}
"""Fields of compressors and schedules that records up to 0.6.0 do not have. They change no result."""
NEWER_TRIALS = {"trial_of_steps", "trial_of_sizes", "trial_of_products", "program"}
"""Entries that the first records of optimisers do not have; they have only "trial"."""


def aligned(old: Any, new: Any, path: str = "") -> tuple[Any, Any]:
    """Return two records in which only the settings differ, and not their spelling.

    `old` gets the spellings of `new`, and `new` loses what `old` could not have.
    """
    if isinstance(old, dict) and isinstance(new, dict):
        if new.get("num_microbatches") == 1:  # up to 0.6.0, an oracle bound only other values
            old = {"num_microbatches": 1} | old
        unknown = (UNRECORDED | (NEWER_TRIALS if "trial" in old else set())) - old.keys()
        old, new = dict(old), {name: value for name, value in new.items() if name not in unknown}
        for name in old.keys() & new.keys():
            old[name], new[name] = aligned(old[name], new[name], f"{path}.{name}" if path else name)
        return old, new
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        pairs = [aligned(one, other, path) for one, other in zip(old, new, strict=True)]
        return [one for one, _ in pairs], [other for _, other in pairs]
    return (new if _means_the_same(old, new, path) else old), new


def _means_the_same(old: Any, new: Any, path: str) -> bool:
    if isinstance(old, str) and isinstance(new, str):
        # several processes recorded keys without their kind
        return old == re.sub(r"key<\w+> ", "", new) if path == "data" else new in RENAMED.get(old, ())
    # the text of NAME=VALUE was read as another type
    if new is True:
        return isinstance(old, str) and assignments.FLAGS.get(old.lower(), False)
    return (old, new) == ("none", None) or (type(old) in (int, float) and new in (old, str(old), [old]))
