"""Count the bytes that devices receive, from the text of a compiled program.

In a group of g devices, each device receives these bytes from each of the g - 1 others:

    all-reduce of S bytes                       2 S / g, as in a ring
    all-gather, all-to-all with a result of S   S / g
    reduce-scatter with a result of S           S

In a collective-permute, a device receives S from its source. An asynchronous operation
counts where it starts.
"""

import functools
import math
import re
from typing import NamedTuple

import numpy as np

from elastic_jax._engine import hlo_text
from elastic_jax._engine.hlo_text import numbers

_SHARE_PER_PEER = {
    "all-reduce": lambda size: 2 / size,
    "all-gather": lambda size: 1 / size,
    "all-to-all": lambda size: 1 / size,
    "ragged-all-to-all": lambda size: 1 / size,
    "reduce-scatter": lambda _: 1,
    "collective-broadcast": lambda size: 1 / np.maximum(size - 1, 1),
    "collective-permute": lambda _: 1,
}
"""{operation: the share of its result that a device receives from each peer}.

The share is a function of the size of the group.
"""

_IOTA = r"\[([\d,]+)\](?:T\(([\d,]+)\))?"


class Received(NamedTuple):
    """Bytes that the busiest device receives in one pass through a program."""

    least: int
    """If every conditional takes its cheapest branch."""
    most: int
    """If every conditional takes its most expensive branch."""


class Traffic(NamedTuple):
    """The bytes that a device receives, by their origin."""

    between_workers: Received
    within_worker: Received


def traffic(text: str, num_devices: int, devices_per_worker: int = 1) -> Traffic:
    """Return the bytes that a device receives in a program.

    A loop counts as often as it runs, or once if the compiler does not know its trip
    count. So the loop of a run counts as one step. A loop whose condition only reads a
    flag counts as a conditional.

    Args:
        text: the optimised program, from `Compiled.as_text()`.
        num_devices: the number of devices that run the program.
        devices_per_worker: the number of consecutive devices of the mesh that share a
            worker.

    Raises:
        NotImplementedError: the text has an unknown form.
    """
    entry, bodies = hlo_text.computations(text)
    workers = np.arange(num_devices) // devices_per_worker
    is_within = workers[:, None] == workers

    @functools.cache
    def bytes_received(name: str) -> np.ndarray:
        """Return float[2, 2, num_devices], by (least, most) and (between, within)."""
        total = np.zeros((2, 2, num_devices))
        for instruction in bodies[name]:
            _, shape, operation, rest = instruction
            if (kind := operation.removesuffix("-start")) in _SHARE_PER_PEER:
                peers = _peer_matrix(rest, num_devices)
                bytes_per_peer = _result_bytes(shape, operation) * _SHARE_PER_PEER[kind](1 + peers.sum(axis=1))
                total += bytes_per_peer * np.stack([peers & ~is_within, peers & is_within]).sum(axis=2)
            elif operation == "conditional":
                branches = np.stack([bytes_received(branch) for branch in instruction.callees(hlo_text.BRANCHES)])
                total += np.stack([branches[:, 0].min(axis=0), branches[:, 1].max(axis=0)])
            elif operation == "while":
                passes = np.array(hlo_text.passes(instruction, bodies))
                total += passes[:, None, None] * sum(map(bytes_received, instruction.callees("condition|body")))
            elif kind in ("call", "fusion", "async"):
                total += sum(map(bytes_received, instruction.callees("to_apply|calls")))
        return total

    between, within = np.rint(bytes_received(entry).max(axis=2).T).astype(np.int64).tolist()
    return Traffic(Received(*between), Received(*within))


def _result_bytes(shape: str, operation: str) -> float:
    """Return the bytes of a collective's result.

    The shape of an asynchronous start is (operands, result, ...).
    """
    shape = re.sub(r"\{.*?\}|/\*.*?\*/", "", shape)  # layouts and comments
    if operation.endswith("-start") and (operation != "all-reduce-start" or shape.startswith("((")):
        shape = re.findall(r"\([^()]*\)|\w+\[.*?\]", shape[1:-1])[1]
    return hlo_text.num_bytes(shape)


def _peer_matrix(attributes: str, num_devices: int) -> np.ndarray:
    """Return whether device i receives from device j: bool[num_devices, num_devices].

    Devices are numbered by their positions in the mesh.
    """
    peers = np.zeros((num_devices, num_devices), bool)
    if pairs := re.search(r"source_target_pairs=\{([\d,{} ]*)\}", attributes):
        sources, targets = np.array(numbers(pairs[1]), int).reshape(-1, 2).T
        peers[targets, sources] = True
    else:
        for group in _parse_groups(attributes.partition("replica_groups=")[2], num_devices):
            peers[np.ix_(group, group)] = True
    np.fill_diagonal(peers, val=False)
    return peers


def _parse_groups(text: str, num_devices: int) -> list[list[int]]:
    """Parse the device groups at the start of `text`, in any of XLA's 3 notations."""
    if not text or text.startswith(("{}", "{{0}}")):  # the one replica, with all its partitions
        return [list(range(num_devices))]
    if listed := re.match(r"\{(\{[\d,{} ]*\})\}", text):
        return [numbers(group) for group in re.findall(r"\{.*?\}", listed[1])]
    if iota := re.match(rf"\[([\d,]+)\]<={_IOTA}", text):
        return _iota(iota[2], iota[3]).reshape(numbers(iota[1])).tolist()
    if mesh := re.match(rf"mesh\[(.*?)\](?:,? device_ids=\((?:{_IOTA}|([\d, ]+))\))? \{{(.*?)\}}", text):
        positions = _groups_along_axes(mesh[1], mesh[5])
        ids = _iota(mesh[2], mesh[3]) if mesh[2] else np.array(numbers(mesh[4] or "") or range(positions.size))
        return ids[positions].tolist()
    raise NotImplementedError(f"the compiled program has groups of devices in an unknown notation: {text[:80]}")


def _groups_along_axes(mesh: str, axes: str) -> np.ndarray:
    """Return the groups of mesh positions that differ only along `axes`.

    The result is int[groups, size]. `mesh` is a text such as `'a'=4,'b'=2`, and `axes`
    a text such as `'b','a':(2)2`. Here `'a':(p)s` is the middle axis if 'a' is reshaped
    to [p, s, -1].
    """
    sizes = {name: int(size) for name, size in re.findall(r"([^,=\s]+)=(\d+)", mesh)}
    positions = first = np.arange(math.prod(sizes.values()))
    for name, before, size in re.findall(r"([^,:\s]+)(?::\((\d+)\)(\d+))?", axes):
        length = int(size or sizes[name])
        stride = math.prod(list(sizes.values())[list(sizes).index(name) :]) // (int(before or 1) * length)
        first = first - positions // stride % length * stride
    return np.argsort(first, kind="stable").reshape(len(set(first)), -1)


def _iota(shape: str, order: str | None) -> np.ndarray:
    """Return 0, 1, ... after reshaping to `shape`, transposing and flattening."""
    sizes = numbers(shape)
    return np.arange(math.prod(sizes)).reshape(sizes).transpose(numbers(order) if order else range(len(sizes))).ravel()
