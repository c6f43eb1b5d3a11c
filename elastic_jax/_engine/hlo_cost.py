"""Count the bytes and operations of one step of a compiled loop, from the program text.

XLA's `cost_analysis()` does not suffice, because it gives one figure for the whole
program. It adds the work before the loop, takes the most expensive branch of each
conditional, counts every loop once, and may charge a whole table for writing one row.
This module counts as follows:

    a kernel, fused or not                  reads the entries that its result needs, and writes its result
    a slice or gather                       needs as many entries as it returns
    an update of a slice, or a scatter      writes only the update; where it cannot, XLA has put a copy before it
    a copy                                  reads and writes its whole array, without operations
    a conditional, a loop                   count as in `hlo_text.passes`

The figures show how work grows with the sizes of a run. They do not predict seconds: an
addition counts as much as a cosine.
"""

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
    return Cost(sum(kernel.cost.num_bytes for kernel in kernels), sum(kernel.cost.num_operations for kernel in kernels))


def loop_work(text: str) -> Work:
    """Return the work of one device in a program.

    The steps of the program are the iterations of its outermost loop of unknown length.

    Args:
        text: the optimised program, from `Compiled.as_text()`.

    Raises:
        NotImplementedError: the text has an unknown form.
    """
    entry, bodies = hlo_text.computations(text)

    @functools.cache
    def instructions_by_name(name: str) -> dict[str, Instruction]:
        return {instruction.name: instruction for instruction in bodies[name]}

    def inline_calls(name: str) -> Iterator[tuple[Instruction, str]]:
        for instruction in bodies[name]:
            if instruction.operation == "call":
                yield from inline_calls(instruction.callees("to_apply")[0])
            elif instruction.operation not in _FREE:
                yield instruction, name

    def computation_kernels(names: Sequence[str], is_worst: bool) -> list[Kernel]:
        return [
            kernel
            for name in names
            for located in inline_calls(name)
            for kernel in instruction_kernels(*located, is_worst)
        ]

    def instruction_kernels(instruction: Instruction, computation: str, is_worst: bool) -> list[Kernel]:
        if instruction.operation == "conditional":
            branches = [computation_kernels([name], is_worst) for name in instruction.callees(hlo_text.BRANCHES)]
            return (max if is_worst else min)(branches, key=lambda branch: sum(total(branch)))
        if instruction.operation == "while":
            times = hlo_text.passes(instruction, bodies)[is_worst]
            loop_kernels = computation_kernels(instruction.callees("condition|body"), is_worst) if times else []
            return [
                Kernel(what, Cost(times * cost.num_bytes, times * cost.num_operations)) for what, cost in loop_kernels
            ]
        if instruction.operation == "fusion":
            return [Kernel(_describe_instruction(instruction), _kernel_cost(bodies[instruction.callees("calls")[0]]))]
        operands = [
            instructions_by_name(computation)[name]._replace(operation="parameter")
            for name in dict.fromkeys(instruction.operands())
        ]
        return [Kernel(_describe_instruction(instruction), _kernel_cost([*operands, instruction]))]

    always = []
    worst = []
    once = []
    for instruction, computation in inline_calls(entry):
        if instruction.operation == "while" and hlo_text.trip_count(instruction) is None:
            always += instruction_kernels(instruction, computation, False)
            worst += instruction_kernels(instruction, computation, True)
        else:
            once += instruction_kernels(instruction, computation, True)
    return Work(tuple(always), tuple(worst), tuple(once))


def _kernel_cost(body: Sequence[Instruction]) -> Cost:
    """Return the cost of a kernel.

    Go backwards from its result, the last instruction, to the entries that it needs.
    """
    by_name = {instruction.name: instruction for instruction in body}

    def skip_bitcasts(name: str) -> Instruction:
        return skip_bitcasts(by_name[name].operands()[0]) if by_name[name].operation == "bitcast" else by_name[name]

    # what the kernel writes
    needed: Counter[str] = Counter()
    num_bytes = num_operations = 0.0
    for name in body[-1].operands() if body[-1].operation == "tuple" else [body[-1].name]:
        result = skip_bitcasts(name)
        operands = result.operands()
        if result.operation in _UPDATES and skip_bitcasts(operands[0]).operation == "parameter":
            needed.update({operand: _size(by_name[operand]) for operand in operands[1:]})
            update = by_name[operands[_UPDATES[result.operation]]]
            num_bytes += hlo_text.num_bytes(update.shape)
            if result.operation == "scatter":
                num_operations += _size(update)
        else:
            needed[result.name] = _size(result)
            num_bytes += hlo_text.num_bytes(result.shape)

    # what it reads and computes for that
    for instruction in reversed(body):
        count = min(needed[instruction.name], _size(instruction))
        if not count:
            continue
        share = count / _size(instruction)
        if instruction.operation in ("parameter", "constant"):
            num_bytes += share * hlo_text.num_bytes(instruction.shape)
            continue
        operands = instruction.operands()
        sizes = [_size(by_name[name]) for name in operands]
        for name, size in zip(operands, sizes, strict=True):
            needed[name] += count if instruction.operation in _PICKS else max(count, math.ceil(share * size))
        if instruction.operation == "dot":
            [(left, _)] = hlo_text.arrays(by_name[operands[0]].shape)
            axes = hlo_text.numbers("".join(re.findall(r"lhs_contracting_dims=\{(.*?)\}", instruction.rest)))
            num_operations += 2 * count * math.prod(left[axis] for axis in axes)
        elif instruction.operation == "sort":
            [axis] = hlo_text.numbers(re.findall(r"dimensions=\{(.*?)\}", instruction.rest)[0])
            num_operations += count * math.log2(max(hlo_text.arrays(instruction.shape)[0][0][axis], 2))
        elif instruction.operation not in _MOVES:
            num_operations += max([count, *(share * size for size in sizes)])
    return Cost(num_bytes, num_operations)


def _size(instruction: Instruction) -> int:
    return _num_entries(instruction.shape)


@functools.lru_cache(maxsize=1024)
def _num_entries(shape: str) -> int:
    return sum(math.prod(sizes) for sizes, _ in hlo_text.arrays(shape))


def _describe_instruction(instruction: Instruction) -> str:
    origin = re.search(r'op_name="(?:[^"]*/)?([^"]+)"', instruction.rest)
    shape = re.sub(r"\{.*?\}|/\*.*?\*/", "", instruction.shape)
    return f"{instruction.name} {shape}" + (f" of {origin[1]}" if origin else "")
