"""Count what one step does on a GPU, from XLA's list of operations for the device ("thunks") and the program's text.

    kernels   kernels, library calls, copies and collectives that the device executes
    launches  calls of the host; a CUDA graph is one
    waits     times that the host waits for the device: for each condition, and each test of a loop of unknown length,
              unless these are inside a CUDA graph. An inner loop of unknown length counts its first test
    copied    bytes of whole arrays that are only copied or concatenated
    sorted    entries that are sorted

The counts are for a step in which nothing is due: each condition takes the branch that computes least. XLA does not
promise the format of its dump, so the tests include programs whose counts are known.
"""

import math
import re
from collections import Counter
from typing import NamedTuple

from elastic_jax._engine import hlo_text


class Thunk(NamedTuple):
    kind: str
    name: str
    parts: list
    """Lists of thunks: the test and body of a loop, the branches of a condition, or the content of a CUDA graph."""

    def size(self):
        return 1 + sum(each.size() for part in self.parts for each in part)


def read(folder):
    """Return the thunks that `xla_dump_to` has written into a folder."""
    listing = max(folder.glob("*thunk_sequence*.txt"), key=lambda file: len(file.name))  # that with CUDA graphs
    [notes] = (file.read_text("utf-8") for file in folder.glob("*thunk_metadata.txt"))
    names = {int(number): name for name, number in re.findall(r'annotation: "(.*?)"\s+thunk_id: (\d+)', notes)}
    path = [(-1, root := Thunk("", "", []))]
    for line in listing.read_text("utf-8").replace("No thunks.", "\n").splitlines():
        if line == "condition:":
            path[-1][1].parts.append([])
        elif found := re.match(r"( *)(?:(\d+): k(\w+)|(?:body|\w*branch\w*):)", line):
            path = [(depth, thunk) for depth, thunk in path if depth < len(found[1])]
            parts = path[-1][1].parts
            if not found[2] or not parts:
                parts.append([])
            if found[2]:
                parts[-1].append(Thunk(found[3], names.get(int(found[2]), ""), []))
                path.append((len(found[1]), parts[-1][-1]))
    return root.parts[0]


class Tally:
    """Adds up the counts of thunks. Each copy is also counted under "copy" and its name, to find it in the text."""

    def __init__(self, text):
        """Index the text of the compiled program."""
        _, self.bodies = hlo_text.computations(text)
        self.named = {each.name: each for body in self.bodies.values() for each in body}
        fusions = [each.callees("calls")[0] for each in self.named.values() if each.operation == "fusion"]
        self.fused = {each.name for name in fusions for each in self.bodies[name]}
        self.sorts = set()

    def of_step(self, thunks, depth):
        """Return the counts of one pass through the loop of steps, which is inside `depth` - 1 other loops."""
        in_graph = False
        for _ in range(depth):
            if not any(each.kind == "While" for each in thunks):  # the whole loop is in a CUDA graph
                thunks, in_graph = max(thunks, key=Thunk.size).parts[0], True
            # a loop for a separate metric only tests a flag, for which it needs no thunk
            loops = (each for each in thunks if each.kind == "While")
            loop = max(loops, key=lambda each: (bool(each.parts[0]), each.size()))
            thunks = loop.parts[1]
        is_known = hlo_text.trip_count(self.named[loop.name]) is not None
        return self.of_all(thunks if is_known else [loop, *thunks], in_graph)

    def of_all(self, thunks, in_graph=False):
        return sum((self.of(each, in_graph) for each in thunks), Counter())

    def of(self, thunk, in_graph):
        own, on_host = self.named.get(thunk.name), int(not in_graph)
        if thunk.kind == "CommandBuffer":
            return Counter(launches=1) + self.of_all(thunk.parts[0], in_graph=True)
        if thunk.kind == "While":
            if (passes := hlo_text.trip_count(own)) is None:
                return Counter(waits=on_host) + self.of_all(thunk.parts[0], in_graph)
            return Counter({name: passes * count for name, count in self.of_all(thunk.parts[1], in_graph).items()})
        parts = [self.of_all(part, in_graph) for part in thunk.parts]
        if thunk.kind == "Conditional":
            return Counter(waits=on_host) + min(parts, key=lambda part: part["computed"])
        if parts or thunk.kind.endswith("Done"):
            return sum(parts, Counter())
        return Counter(kernels=1, launches=on_host) + Counter(self.moved(own) if own else {})

    def moved(self, own):
        """Return the bytes that an instruction copies or computes, and the entries that it sorts."""
        inner = self.bodies[own.callees("calls")[0]] if own.operation == "fusion" else [own]
        done = {each.operation for each in inner} - {"parameter", "tuple", "bitcast"}
        size = hlo_text.num_bytes(own.shape)
        is_copy = done == {"copy"} and own.name not in self.fused  # the others read or write a slice
        if is_copy or ("concatenate" in done and done <= {"concatenate", "copy", "reshape", "transpose"}):
            return {"copied": size, f"copy {own.name}": size}
        if "sort" in done and own.name not in self.sorts:  # one sort is many kernels
            self.sorts.add(own.name)
            return {"computed": size, "sorted": math.prod(hlo_text.arrays(own.shape)[0][0])}
        return {"computed": size}
