"""Cut the parameters into F fragments, by size or as the user chooses.

Fragments are numbered from 0. A fragment is a list of pieces. A piece is a whole leaf,
or some rows along the first axis of a leaf, such as stacked layers.
"""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypeAlias

import jax
import numpy as np

from elastic_jax._core import arguments
from elastic_jax._methods import stages
from elastic_jax.base import Params

Pieces: TypeAlias = dict[int, np.ndarray | None]
"""{index of a leaf: indices along its first axis, or None for all of it}."""


class Listed(NamedTuple):
    """The user's tree or mapping of fragments, as plain data.

    Run folders record this form in full and in order.
    """

    entries: tuple[tuple[str, int | tuple[int, ...]], ...]
    """Pairs (path, fragment of the leaf), or (path, fragments of the leaf's rows)."""
    is_mapping: bool
    """True if the paths may also match as substrings. The first match then counts."""


Choice: TypeAlias = Listed | Callable[[str], Any] | None


def check(fragments: Any, num_fragments: int) -> tuple[Choice, int]:
    """Check and return the arguments `fragments` and `num_fragments` of a `build`.

    If the user has listed the fragment numbers, these numbers determine F.
    """
    num_fragments = arguments.positive_integer("num_fragments", num_fragments)
    if fragments is None:
        return None, num_fragments
    numbers = jax.tree.leaves(fragments, is_leaf=lambda node: node is None)
    if callable(fragments) and all(map(callable, numbers)):  # a module that is a tree of numbers is callable, too
        if num_fragments == 1:
            raise ValueError(f"fragments = {fragments!r} is a function; also give num_fragments, an integer >= 2")
        return fragments, num_fragments

    is_mapping = isinstance(fragments, Mapping) and all(
        isinstance(part, str) and jax.tree_util.all_leaves([number]) for part, number in fragments.items()
    )
    pairs = (
        fragments.items()
        if is_mapping
        else zip(stages.leaf_paths(fragments)[0], jax.tree.leaves(fragments), strict=True)
    )
    entries = tuple((path, _check_fragment_numbers(path, number)) for path, number in pairs)

    used = sorted({int(fragment) for _, number in entries for fragment in np.atleast_1d(number)})
    if not used or used != list(range(len(used))) or num_fragments not in (1, len(used)):
        last = "F - 1" if num_fragments == 1 else f"num_fragments - 1 = {num_fragments - 1}"
        raise ValueError(
            f"fragments = {reprlib.repr(fragments)} has the numbers {used}; it must have each of 0, ..., {last}"
        )
    return Listed(entries, is_mapping), len(used)


def _check_fragment_numbers(path: str, number: Any, high: int | None = None) -> int | tuple[int, ...]:
    """Return the fragment of a leaf, or of each of its rows, as ints in [0, high]."""
    name = f"fragments({path!r})"
    if np.ndim(number) == 1:
        return tuple(arguments.integer(name, fragment, low=0, high=high) for fragment in np.asarray(number).tolist())
    return arguments.integer(name, number, low=0, high=high)


def pieces(params: Params, fragments: Choice, num_fragments: int) -> list[Pieces]:
    """Return the pieces of each fragment. Every fragment has at least one piece."""
    paths = stages.leaf_paths(params)[0]
    leaves = jax.tree.leaves(params)
    numbers = assign_by_size(leaves, num_fragments) if fragments is None else _assign_by_path(fragments, paths)

    by_fragment: list[Pieces] = [{} for _ in range(num_fragments)]
    for index, (path, leaf, number) in enumerate(zip(paths, leaves, numbers, strict=True)):
        assigned = np.asarray(_check_fragment_numbers(path, number, num_fragments - 1))
        if assigned.ndim and assigned.shape != leaf.shape[:1]:
            raise ValueError(
                f"fragments({path!r}) has {len(assigned)} numbers for a leaf of shape {leaf.shape}; "
                "it must be one number, or one for each row along the first axis"
            )
        for fragment in np.unique(assigned).tolist():
            by_fragment[fragment][index] = (
                None if np.all(assigned == fragment) else np.flatnonzero(assigned == fragment)
            )

    if {} in by_fragment:
        raise ValueError(
            f"fragments does not give any leaf the number {by_fragment.index({})}; it must use each of 0, ..., "
            f"num_fragments - 1 = {num_fragments - 1}"
        )
    return by_fragment


def _assign_by_path(fragments: Listed | Callable[[str], Any], paths: list[str]) -> list[Any]:
    """Return the user's value for each path.

    A mapping is read as a prefix tree whenever it is a valid prefix tree, so that
    "layer1" does not match "layer10".
    """
    if not isinstance(fragments, Listed):
        return stages.values("fragments", fragments, paths)
    numbers = dict(fragments.entries)
    matches = [[prefix for prefix in numbers if not prefix or f"{path}/".startswith(f"{prefix}/")] for path in paths]
    if all(len(prefixes) == 1 for prefixes in matches) and len({prefixes[0] for prefixes in matches}) == len(numbers):
        return [numbers[prefix] for (prefix,) in matches]
    if not fragments.is_mapping or paths == [""]:
        raise ValueError(
            f"fragments has the paths {list(numbers)}, and the parameters {paths}; it must be a tree like the "
            "parameters, or a prefix of it, with arrays and not lists for the rows of a leaf"
        )
    return stages.values("fragments", stages.as_path_function("fragments", numbers), paths)


def assign_by_size(leaves: list[Any], num_fragments: int) -> list[int]:
    """Return the fragment of each leaf, for fragments of about equal size.

    Each fragment consists of consecutive leaves. Size is the number of elements.
    """
    if num_fragments > len(leaves):
        raise ValueError(
            f"num_fragments = {num_fragments} is out of range; it must be an integer in [1, {len(leaves)}], the "
            "number of leaves of the parameters"
        )

    indices = np.arange(len(leaves))
    balanced = stages.equal_stages(indices, [leaf.shape for leaf in leaves], num_fragments)
    # give every fragment a leaf: its index is at most that of the leaf, and enough leaves are left for later fragments
    owners = np.clip(balanced, num_fragments - len(leaves) + indices, indices)
    for index in range(1, len(owners)):
        owners[index] = min(owners[index], owners[index - 1] + 1)
    return owners.tolist()
