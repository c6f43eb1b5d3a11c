"""The delay of each leaf of the parameters.

A delay is a constant, depends on the leaf's path, or follows from the leaf's stage in a
pipeline. The S stages are numbered from 0, and the last stage is not late, so
τ = S - 1 - stage.

Paths are separated by slashes, as in "block_0/dense/kernel". The path of a bare array
is "".
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias

import jax
import numpy as np

from elastic_jax._core import arguments
from elastic_jax._methods import layers
from elastic_jax.base import Oracle, Params, PyTree

LeafDelays: TypeAlias = Callable[[Params], PyTree]
"""A function from parameters [...] to the delay τ of each leaf, in steps.

The result is a tree of ints with the structure of the parameters.
"""

NUM_STAGES = 4


def leaf_delays(delays: Any, num_stages: Any, leaf_stages: Any, leaf_order: Any, oracle: Oracle) -> LeafDelays:
    """Check a variant's arguments of these names, and return the delays they describe.

    `delays` cannot be combined with `num_stages` or `leaf_stages`.
    """
    arguments.one_of("leaf_order", leaf_order, layers.ORDERS)
    if delays is None:
        num_stages = NUM_STAGES if num_stages is None else arguments.positive_integer("num_stages", num_stages)
        if leaf_stages is None:
            return partial(_of_layers, num_stages=num_stages, leaf_order=leaf_order, oracle=oracle)
        return partial(_of_stages, num_stages=num_stages, stage_of=as_path_function("leaf_stages", leaf_stages))
    for name, value in (("num_stages", num_stages), ("leaf_stages", leaf_stages)):
        if value is not None:
            raise ValueError(f"{name} = {value!r} and leaf_delays= are both given; give one of them")
    if callable(delays) or isinstance(delays, Mapping):
        return partial(_of_paths, delay_of=as_path_function("leaf_delays", delays))
    return partial(_constant, delay=arguments.integer("leaf_delays", delays, low=0))


def as_path_function(name: str, value: Any) -> Callable[[str], int]:
    """Return `value` as a function of paths; it may be a mapping from substrings."""
    if isinstance(value, Mapping):
        return partial(_number_of_part, name=name, parts=dict(value))
    return arguments.function(name, value, "of a leaf's path, or a mapping from parts of it")


def _number_of_part(path: str, *, name: str, parts: Mapping[str, int]) -> int:
    """Return the number of the first key of `parts` that occurs in the path."""
    for part, number in parts.items():
        if _occurs(part, path):
            return number
    raise ValueError(f"{name} = {parts!r} does not match the path {path!r}; add '' for all other leaves")


def _occurs(part: str, path: str) -> bool:
    """Return whether a text is in a path with its numbers whole: "layer_1" is not in "layer_10"."""
    before, after = (r"(?<!\d)" * part[:1].isdigit(), r"(?!\d)" * part[-1:].isdigit())
    return bool(re.search(before + re.escape(part) + after, path))


def values(name: str, function: Callable[[str], Any], paths: list[str]) -> list[Any]:
    """Return the value of `function` for each path.

    If `function` comes from a mapping, a key that occurs in no path raises an error. A
    bare array is exempt, because its path is "".
    """
    if paths != [""] and isinstance(function, partial) and function.func is _number_of_part:
        parts = function.keywords["parts"]
        for part in parts:
            if not any(_occurs(part, path) for path in paths):
                raise ValueError(
                    f"{name} = {parts!r}: {part!r} is not in any path; paths are {paths[0]!r} to {paths[-1]!r}"
                )
    return [function(path) for path in paths]


def _integer_values(
    name: str, function: Callable[[str], int], paths: list[str], *, high: int | None = None
) -> list[int]:
    """Return the number of each path in [0, high]."""
    pairs = zip(paths, values(name, function, paths), strict=True)
    return [arguments.integer(f"{name}({path!r})", number, low=0, high=high) for path, number in pairs]


def constant_delay(delays: LeafDelays) -> int:
    """Return τ if it is the same for all trees and leaves.

    Otherwise return 0, the delay of the last stage.
    """
    return getattr(delays, "keywords", {}).get("delay", 0)


def longest(delays: LeafDelays, params: Params) -> int:
    """Return the largest τ of a leaf."""
    return max(jax.tree.leaves(delays(params)))


def _constant(params: Params, *, delay: int) -> PyTree:
    return jax.tree.map(lambda _: delay, params)


def _of_paths(params: Params, *, delay_of: Callable[[str], int]) -> PyTree:
    paths, treedef = leaf_paths(params)
    return treedef.unflatten(_integer_values("leaf_delays", delay_of, paths))


def _of_stages(params: Params, *, num_stages: int, stage_of: Callable[[str], int]) -> PyTree:
    paths, treedef = leaf_paths(params)
    stages = _integer_values("leaf_stages", stage_of, paths, high=num_stages - 1)
    return treedef.unflatten([num_stages - 1 - stage for stage in stages])


def _of_layers(params: Params, *, num_stages: int, leaf_order: str, oracle: Oracle) -> PyTree:
    """Return the delays for stages of about equal size, in forward or name order."""
    paths, treedef = leaf_paths(params)
    keys = layers.paths(params)
    shapes = [np.shape(leaf) for leaf in jax.tree.leaves(params)]
    ranks = layers.ranks(oracle, params) if leaf_order == "forward" else None
    stages = (
        _cut_by_names(paths, shapes, num_stages) if ranks is None else _cut_by_ranks(keys, shapes, num_stages, ranks)
    )
    if leaf_order == "forward":
        _refuse_guessed_order(keys, stages, ranks or [0] * len(keys))
    return treedef.unflatten([num_stages - 1 - stage for stage in stages])


def _cut_by_ranks(keys: list[Any], shapes: list[tuple[int, ...]], num_stages: int, ranks: Sequence[int]) -> list[int]:
    """Cut the leaves into stages, in the order of their ranks.

    A bias goes into the stage of the kernel or scale before it.
    """
    order = sorted(range(len(keys)), key=lambda leaf: (ranks[leaf], _first_number(layers.format_path(keys[leaf]))))
    owners = {order[0]: order[0]}
    for previous, leaf in itertools.pairwise(order):
        is_bias = len(shapes[leaf]) < len(shapes[previous]) or layers.format_path(keys[leaf][-1:]) == "bias"
        owners[leaf] = owners[previous] if is_bias and keys[leaf][:-1] == keys[previous][:-1] else leaf

    # a layer's leaves keep the order of the tree, so that names which are in the right order give the same stages
    positions = np.argsort(order)
    stages = equal_stages(sorted(order, key=lambda leaf: (positions[owners[leaf]], leaf)), shapes, num_stages)
    return [int(stages[owners[leaf]]) for leaf in range(len(keys))]


def _refuse_guessed_order(keys: list[Any], stages: list[int], ranks: Sequence[int]) -> None:
    """Raise a `ValueError` if nothing but their names has put two leaves into different stages."""
    order = sorted(range(len(keys)), key=lambda leaf: (ranks[leaf], stages[leaf]))
    if any(
        ranks[one] == ranks[other]
        and stages[one] != stages[other]
        and layers.is_ordered_by_name(keys[one], keys[other])
        for one, other in itertools.pairwise(order)
    ):
        modules = [layers.format_path(path[:-1] or path) for path in keys]
        if len(set(modules)) == 1:
            modules = list(map(layers.format_path, keys))
        names = {stage: [modules[leaf] for leaf in order if stages[leaf] == stage] for stage in stages}
        summary = "; ".join(f"stage {stage}: {layers.format_names(names[stage])}" for stage in sorted(names))
        raise ValueError(
            f"{layers.GUESSED}, since the forward pass cannot be read from the oracle: {summary}. Give leaf_stages, "
            "or leaf_order='names' if this is right"
        )


def _first_number(path: str) -> int:
    match = re.search(r"\d+", path)
    return int(match[0]) if match else -1


def equal_stages(order: Any, shapes: list[tuple[int, ...]], num_stages: int) -> np.ndarray:
    """Cut the leaves, in `order`, into stages of about equal size.

    The result is the stage of each leaf.
    """
    sizes = np.array([math.prod(shape) for shape in shapes])
    ends = np.cumsum(sizes[order])
    middles = ends - sizes[order] / 2
    stages = np.zeros(len(shapes), int)
    stages[order] = np.minimum(num_stages * middles // max(ends[-1], 1), num_stages - 1)
    return stages


def _cut_by_names(paths: list[str], shapes: list[tuple[int, ...]], num_stages: int) -> list[int]:
    """Sort the leaves by the first number in their paths, and cut them into stages.

    The stages have about equal numbers of entries. A bias comes before its kernel in
    the tree, and is then moved to the stage of that kernel.
    """
    numbers = [_first_number(path) for path in paths]
    stages = equal_stages(np.argsort(numbers, kind="stable"), shapes, num_stages)
    kernel_stages: dict[tuple[int, str], int] = {}
    for leaf in reversed(range(len(paths))):
        module = numbers[leaf], paths[leaf].rpartition("/")[0]
        if len(shapes[leaf]) > 1:
            kernel_stages[module] = stages[leaf]
        stages[leaf] = kernel_stages.get(module, stages[leaf])
    return stages.tolist()


def leaf_paths(params: Params) -> tuple[list[str], Any]:
    """Return the path of each leaf, and the structure of the tree."""
    leaves, treedef = jax.tree_util.tree_flatten_with_path(params)
    return [layers.format_path(path) for path, _ in leaves], treedef
