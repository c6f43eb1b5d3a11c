"""The delay of each leaf of the parameters: a constant, one for its path, or that of its stage in a pipeline.

Stages are numbered from 0, and the last of S is not late: τ = S - 1 - stage. Paths have slashes, such as
"block_0/dense/kernel"; the path of a bare array is "".
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, TypeAlias

import jax
import numpy as np

from elastic_jax._core import arguments
from elastic_jax.base import Params, PyTree

LeafDelays: TypeAlias = Callable[[Params], PyTree]
"""Maps parameters [...] to a tree of ints with the same structure: τ of each leaf, in steps."""

NUM_STAGES = 4


def leaf_delays(delays: Any, num_stages: Any, leaf_stages: Any) -> LeafDelays:
    """Check the arguments of a variant with these names, of which `delays` excludes the other two."""
    if delays is None:
        num_stages = NUM_STAGES if num_stages is None else arguments.integer("num_stages", num_stages, low=1)
        stage_of = None if leaf_stages is None else of_path("leaf_stages", leaf_stages)
        return partial(_of_stages, num_stages=num_stages, stage_of=stage_of)
    for name, value in (("num_stages", num_stages), ("leaf_stages", leaf_stages)):
        if value is not None:
            raise ValueError(f"{name} = {value!r} and leaf_delays= are both given; give one of them")
    if callable(delays) or isinstance(delays, Mapping):
        return partial(_of_paths, delay_of=of_path("leaf_delays", delays))
    return partial(_constant, delay=arguments.integer("leaf_delays", delays, low=0))


def of_path(name: str, value: Any) -> Callable[[str], int]:
    """Return a function of paths, which may be given as a mapping from parts of paths."""
    if isinstance(value, Mapping):
        return partial(_number_of_part, name=name, parts=dict(value))
    function: Callable[[str], int] = arguments.function(name, value, "of a leaf's path, or a mapping from parts of it")
    return function


def _number_of_part(path: str, *, name: str, parts: Mapping[str, int]) -> int:
    """Return the number of the first part that is in the path."""
    for part, number in parts.items():
        if part in path:
            return number
    raise ValueError(f"{name} = {parts!r} does not match the path {path!r}; add '' for all other leaves")


def values(name: str, function: Callable[[str], Any], paths: list[str]) -> list[Any]:
    """Return the value of each path; an error if a part of a mapping is in none of them.

    A bare array has the path "", in which there is nothing to find.
    """
    if paths != [""] and isinstance(function, partial) and function.func is _number_of_part:
        for part in (parts := function.keywords["parts"]):
            if not any(part in path for path in paths):
                raise ValueError(
                    f"{name} = {parts!r}: {part!r} is not in any path; paths are {paths[0]!r} to {paths[-1]!r}"
                )
    return [function(path) for path in paths]


def _numbers(name: str, function: Callable[[str], int], paths: list[str], *, high: int | None = None) -> list[int]:
    """Return the number of each path in [0, high]."""
    pairs = zip(paths, values(name, function, paths), strict=True)
    return [arguments.integer(f"{name}({path!r})", number, low=0, high=high) for path, number in pairs]


def constant_delay(delays: LeafDelays) -> int:
    """Return τ if it is the same for all trees and leaves, else 0, the delay of the last stage."""
    delay: int = getattr(delays, "keywords", {}).get("delay", 0)
    return delay


def longest(delays: LeafDelays, params: Params) -> int:
    """Return the largest τ of a leaf."""
    return max(jax.tree.leaves(delays(params)))


def _constant(params: Params, *, delay: int) -> PyTree:
    return jax.tree.map(lambda _: delay, params)


def _of_paths(params: Params, *, delay_of: Callable[[str], int]) -> PyTree:
    paths, treedef = leaf_paths(params)
    return treedef.unflatten(_numbers("leaf_delays", delay_of, paths))


def _of_stages(params: Params, *, num_stages: int, stage_of: Callable[[str], int] | None) -> PyTree:
    paths, treedef = leaf_paths(params)
    if stage_of is None:
        stages = _equal_stages(paths, [np.shape(leaf) for leaf in jax.tree.leaves(params)], num_stages)
    else:
        stages = _numbers("leaf_stages", stage_of, paths, high=num_stages - 1)
    return treedef.unflatten([num_stages - 1 - stage for stage in stages])


def _equal_stages(paths: list[str], shapes: list[tuple[int, ...]], num_stages: int) -> list[int]:
    """Sort leaves by the first number in their paths, and cut them into stages with about equal numbers of entries.

    A bias, which comes before its kernel in the tree, is then moved to the stage of the kernel.
    """
    layers = [int(number[0]) if (number := re.search(r"\d+", path)) else -1 for path in paths]
    order, sizes = np.argsort(layers, kind="stable"), np.array([math.prod(shape) for shape in shapes])
    ends = np.cumsum(sizes[order])
    middles = ends - sizes[order] / 2
    stages = np.zeros(len(paths), int)
    stages[order] = np.minimum(num_stages * middles // max(ends[-1], 1), num_stages - 1)
    kernels: dict[tuple[int, str], int] = {}
    for place in reversed(range(len(paths))):
        module = layers[place], paths[place].rpartition("/")[0]
        if len(shapes[place]) > 1:
            kernels[module] = stages[place]
        stages[place] = kernels.get(module, stages[place])
    return stages.tolist()


def leaf_paths(params: Params) -> tuple[list[str], Any]:
    """Return the path of each leaf, and the structure of the tree."""
    leaves, treedef = jax.tree_util.tree_flatten_with_path(params)
    return [jax.tree_util.keystr(path, simple=True, separator="/") for path, _ in leaves], treedef
