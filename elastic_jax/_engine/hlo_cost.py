"""The bytes that one step of a compiled loop moves, and its operations, read from the text of the program.

XLA's `cost_analysis()` gives one figure for the whole program: it adds what is done before the loop, takes the most
expensive branch of each conditional, counts every loop once, and may charge a whole table for writing one of its rows.
Here

    a kernel, fused or not                  reads the entries that its result needs, and writes its result
    a slice or gather                       needs as many entries as it returns
    an update of a slice, or a scatter      writes only the update; where it cannot, XLA has put a copy before it
    a copy                                  reads and writes its whole array, without operations
    a conditional, a loop                   count as in `compiled_text.passes`

The figures tell how work grows with the sizes of a run. They do not predict seconds: an addition counts like a cosine.
"""

from __future__ import annotations

import functools
import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from elastic_jax._engine import hlo_text
from elastic_jax._engine.hlo_text import Instruction

_FREE = {"parameter", "constant", "tuple", "get-tuple-element", "bitcast", "opt-barrier", "after-all"}
_PICKS = {"slice", "dynamic-slice", "gather"}
_UPDATES = {"dynamic-update-slice": 1, "scatter": -1}
"""{operation: the place of the update among its operands}."""
_MOVES = {*_FREE, *_PICKS, "dynamic-update-slice", "copy", "broadcast", "reshape", "transpose", "concatenate", "pad"}


class Cost(NamedTuple):
    """An amount of work."""

    num_bytes: float
    """Read and written."""
    num_operations: float
    """Arithmetic, comparisons and selections, each on one entry."""


class Kernel(NamedTuple):
    """An instruction that does work."""

    what: str
    """Its name and shape, and the operation of JAX that it stems from, if any."""
    cost: Cost
    """The work of all its passes in a step."""


class Work(NamedTuple):
    """The kernels of a program with a loop of steps."""

    always: tuple[Kernel, ...]
    """The kernels of one step, if every conditional takes its cheapest branch."""
    worst: tuple[Kernel, ...]
    """The kernels of one step, if every conditional takes its most expensive branch."""
    once: tuple[Kernel, ...]
    """Before and after the loop, so once in a chunk of steps."""


def total(kernels: Sequence[Kernel]) -> Cost:
    """Return the cost of all these kernels."""
    return Cost(sum(each.cost.num_bytes for each in kernels), sum(each.cost.num_operations for each in kernels))


def of_loop(text: str) -> Work:
    """Return the work of one device in a program, whose steps are the passes of its outermost loop of unknown length.

    Args:
        text: the optimised program, of `Compiled.as_text()`.

    Raises:
        NotImplementedError: the text has a form that is not known.
    """
    entry, bodies = hlo_text.computations(text)

    @functools.cache
    def named(name: str) -> dict[str, Instruction]:
        return {each.name: each for each in bodies[name]}

    def inlined(name: str) -> Iterator[tuple[Instruction, str]]:
        for each in bodies[name]:
            if each.operation == "call":
                yield from inlined(each.called("to_apply")[0])
            elif each.operation not in _FREE:
                yield each, name

    def inside(names: Sequence[str], is_worst: bool) -> list[Kernel]:
        return [kernel for name in names for found in inlined(name) for kernel in kernels(*found, is_worst)]

    def kernels(one: Instruction, where: str, is_worst: bool) -> list[Kernel]:
        if one.operation == "conditional":
            branches = [inside([name], is_worst) for name in one.called(hlo_text.BRANCHES)]
            return (max if is_worst else min)(branches, key=lambda branch: sum(total(branch)))
        if one.operation == "while":
            times = hlo_text.passes(one, bodies)[is_worst]
            found = inside(one.called("condition|body"), is_worst) if times else []
            return [Kernel(what, Cost(times * cost.num_bytes, times * cost.num_operations)) for what, cost in found]
        if one.operation == "fusion":
            return [Kernel(_described(one), _cost(bodies[one.called("calls")[0]]))]
        operands = [named(where)[name]._replace(operation="parameter") for name in dict.fromkeys(one.operands())]
        return [Kernel(_described(one), _cost([*operands, one]))]

    always = []
    worst = []
    once = []
    for one, where in inlined(entry):
        if one.operation == "while" and hlo_text.trip_count(one) is None:
            always += kernels(one, where, False)
            worst += kernels(one, where, True)
        else:
            once += kernels(one, where, True)
    return Work(tuple(always), tuple(worst), tuple(once))


def _cost(body: Sequence[Instruction]) -> Cost:
    """Return the cost of a kernel: go back from its result, the last instruction, to the entries that it needs."""
    named = {each.name: each for each in body}

    def source(name: str) -> Instruction:
        return source(named[name].operands()[0]) if named[name].operation == "bitcast" else named[name]

    needed: Counter[str] = Counter()
    num_bytes = num_operations = 0.0
    for name in body[-1].operands() if body[-1].operation == "tuple" else [body[-1].name]:
        result = source(name)
        operands = result.operands()
        if result.operation in _UPDATES and source(operands[0]).operation == "parameter":
            needed.update({each: _size(named[each]) for each in operands[1:]})
            update = named[operands[_UPDATES[result.operation]]]
            num_bytes += hlo_text.num_bytes(update.shape)
            num_operations += _size(update) * (result.operation == "scatter")
        else:
            needed[result.name] = _size(result)
            num_bytes += hlo_text.num_bytes(result.shape)
    for one in reversed(body):
        if not (count := min(needed[one.name], _size(one))):
            continue
        share = count / _size(one)
        if one.operation in ("parameter", "constant"):
            num_bytes += share * hlo_text.num_bytes(one.shape)
            continue
        operands = one.operands()
        sizes = [_size(named[name]) for name in operands]
        for name, size in zip(operands, sizes, strict=True):
            needed[name] += count if one.operation in _PICKS else max(count, math.ceil(share * size))
        if one.operation == "dot":
            [(left, _)] = hlo_text.arrays(named[operands[0]].shape)
            axes = hlo_text.numbers("".join(re.findall(r"lhs_contracting_dims=\{(.*?)\}", one.rest)))
            num_operations += 2 * count * math.prod(left[axis] for axis in axes)
        elif one.operation == "sort":
            [axis] = hlo_text.numbers(re.findall(r"dimensions=\{(.*?)\}", one.rest)[0])
            num_operations += count * math.log2(max(hlo_text.arrays(one.shape)[0][0][axis], 2))
        elif one.operation not in _MOVES:
            num_operations += max([count, *(share * size for size in sizes)])
    return Cost(num_bytes, num_operations)


def _size(one: Instruction) -> int:
    return _num_entries(one.shape)


@functools.lru_cache(maxsize=1024)
def _num_entries(shape: str) -> int:
    return sum(math.prod(sizes) for sizes, _ in hlo_text.arrays(shape))


def _described(one: Instruction) -> str:
    origin = re.search(r'op_name="(?:[^"]*/)?([^"]+)"', one.rest)
    shape = re.sub(r"\{.*?\}|/\*.*?\*/", "", one.shape)
    return f"{one.name} {shape}" + (f" of {origin[1]}" if origin else "")
