"""Choose the dimensions in which a statement is attacked, and check which fraction compressors keep in them."""

import math
from collections.abc import Iterator, Mapping
from fractions import Fraction
from typing import Any

from elastic_jax._core import descriptions
from elastic_jax.compressors.entrywise import num_kept
from proofs_check import cases
from proofs_check.own import evaluation, members
from proofs_check.own.statements import LARGEST_DIMENSION, Method, Statement
from proofs_check.worst_cases import scans

LARGE = 1000
MODERATE = 100
"""The large dimension is a multiple of `LARGE`, or of `MODERATE` if that would take more than `WORK`."""
WORK = 500_000
"""Budget for the total number of gradient entries in all runs on one problem."""


def others(statement: Statement, method: Method) -> list[int]:
    """Return the other dimensions to try: a large d and 1 for "any", a large d without DIMENSION, otherwise none.

    The large d is chosen so that the method's compressors keep exactly their fractions,
    if d <= 10,000 allows that.
    """
    if isinstance(statement.dimension, int):
        return []
    per_entry = scans.work(statement, evaluation.paths_of(statement, method)) // statement.dim
    large = LARGE if per_entry * LARGE <= WORK else MODERATE
    denominators = (
        Fraction(fraction).limit_denominator(10**6).denominator for _, fraction in _compressor_fractions(method)
    )
    divisible = math.lcm(large, _num_layers(statement, method) * math.lcm(*denominators))
    if divisible <= LARGEST_DIMENSION:
        large = divisible
    return [large, 1] if statement.dimension == "any" else [large]


def remarks(statement: Statement, method: Method) -> Iterator[str]:
    """Yield a remark for each compressor that cannot keep exactly its fraction in the statement's fixed dimension."""
    size = statement.dim // _num_layers(statement, method)
    if statement.dimension == "any":
        return
    for name, fraction in _compressor_fractions(method):
        num_sent = num_kept(fraction, size)
        if not math.isclose(num_sent, fraction * size):
            yield (
                f"With d = {statement.dim}, {name}({fraction:g}) keeps {num_sent} of {size} entries, a fraction of "
                f'{num_sent / size:.3g}. Set DIMENSION to "any", or to a number at which it keeps {fraction:g}.'
            )


def _num_layers(statement: Statement, method: Method) -> int:
    return cases.num_layers(evaluation.algorithm(statement, method, members.family(statement)))


def _compressor_fractions(method: Method) -> list[tuple[str, float]]:
    """Return the name and the fraction of each compressor in the method's arguments, including nested ones."""

    def find_fractions(record: Any) -> Iterator[tuple[str, float]]:
        if isinstance(record, Mapping):
            if str(record.get("part")).startswith("compressors.") and "fraction" in record:
                yield record["part"], record["fraction"]
            yield from find_fractions(list(record.values()))
        elif isinstance(record, list):
            for child in record:
                yield from find_fractions(child)

    return list(find_fractions(descriptions.as_record({**method.defaults, **method.given})))
