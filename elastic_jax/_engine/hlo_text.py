"""Parse the text of a compiled program into computations and instructions.

The text comes from `Compiled.as_text()`.
"""

import math
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

BRANCHES = r"(?:branch|true|false)_computations?"
"""The attributes of a conditional that name its branches."""

_COMPUTATION = re.compile(r"^(ENTRY )?%?([\w.\-]+) [^\n]*\{\n(.*?)^\}", re.MULTILINE | re.DOTALL)
_INSTRUCTION = re.compile(r"^\s*(?:ROOT )?%?(\S+) = (.*?) ([a-z][a-z0-9\-]*)\((.*)$", re.MULTILINE)


class Instruction(NamedTuple):
    """One line, `%name = shape operation(rest`."""

    name: str
    shape: str
    operation: str
    rest: str
    """The operands and attributes."""

    def operands(self) -> list[str]:
        """Return the names of the instructions that this one reads."""
        return re.findall(r"%([\w.\-]+)", re.split(r"\), [\w-]+=", self.rest, maxsplit=1)[0])

    def callees(self, which: str) -> list[str]:
        """Return the names of the computations in the attributes that match `which`."""
        values = re.findall(rf", (?:{which})=(\{{.*?\}}|[^\s,]+)", self.rest)
        return re.findall(r"[\w.\-]+", " ".join(values))


def computations(text: str) -> tuple[str, dict[str, list[Instruction]]]:
    """Return the name of the entry computation, and {computation: its instructions}.

    Each instruction comes after the instructions that it reads.

    Raises:
        NotImplementedError: the text has an unknown form.
    """
    matches = _COMPUTATION.findall(text)
    entries = [name for is_entry, name, _ in matches if is_entry]
    if len(entries) != 1:
        raise NotImplementedError(f"the text of the compiled program has {len(entries)} entry computations, not one")
    return entries[0], {name: list(map(Instruction._make, _INSTRUCTION.findall(body))) for _, name, body in matches}


def trip_count(loop: Instruction) -> int | None:
    """Return how often a loop runs; None if the compiler does not know."""
    known = re.search(r"known_trip_count\W+n\W+(\d+)", loop.rest)
    return int(known[1]) if known else None


def passes(loop: Instruction, bodies: Mapping[str, Sequence[Instruction]]) -> tuple[int, int]:
    """Return how often a loop counts, at least and at most.

    A loop counts as often as it runs, or once if the compiler does not know its trip
    count. So the loop of a run counts as one step. A loop whose condition only reads a
    flag counts as a conditional.
    """
    if (known := trip_count(loop)) is not None:
        return known, known
    [condition] = loop.callees("condition")
    is_flag = {instruction.operation for instruction in bodies[condition]} <= {"parameter", "get-tuple-element", "copy"}
    return int(not is_flag), 1


def arrays(shape: str) -> list[tuple[list[int], float]]:
    """Return the sizes of the axes, and the bytes of an entry, for each array in a shape."""
    matches = re.findall(r"\b[a-z]+(\d*)\w*\[(.*?)\]", shape)  # the first number in a type's name is its bits
    return [(numbers(sizes), int(bits or 8) / 8) for bits, sizes in matches]


def num_bytes(shape: str) -> float:
    """Return the bytes of all arrays in a shape."""
    return sum(math.prod(sizes) * size for sizes, size in arrays(shape))


def numbers(text: str) -> list[int]:
    """Return the whole numbers in a text."""
    return [int(number) for number in re.findall(r"\d+", text)]
