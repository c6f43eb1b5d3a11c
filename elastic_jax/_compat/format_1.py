"""Describe an algorithm as run folders of format 1 did.

That record has the names of the algorithm's functions, and the values bound to them.
"""

from collections.abc import Collection
from typing import Any

from elastic_jax._core import descriptions
from elastic_jax.base import Algorithm


def format_1_record(algorithm: Algorithm) -> dict[str, Any]:
    """Return an algorithm's record in format 1, without the fields added since."""
    data: dict[str, Any] = strip_entries(descriptions.as_data(algorithm), _NOT_IN_FORMAT_1)
    bound = data["global_params"]
    if isinstance(bound, dict) and bound.pop("optimizer", None):  # `step` has it, too
        data["global_params"] = bound if len(bound) > 1 else bound["function"]
    return data


def strip_entries(data: Any, names: Collection[str]) -> Any:
    """Return plain data without the entries of these names, at any depth."""
    if isinstance(data, dict):
        exempt = {"group_size"} if "function" in data else set()  # an argument of a step, not the field of a link
        return {
            name: strip_entries(value, names) for name, value in data.items() if name not in names or name in exempt
        }
    return [strip_entries(value, names) for value in data] if isinstance(data, list) else data


_NOT_IN_FORMAT_1 = frozenset(
    (
        *("communication", "has_clock", "is_all_reduce", "all_reduce", "is_half_duplex", "group_size", "inner"),
        *("is_sparse", "num_recorded", "num_recorded_rounds", "extra_traffic", "extra_cost"),
    )
)
"""Fields of parts that records of format 1 do not have."""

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
