"""Checksums that detect changes which a run's record cannot show.

Such changes happen inside functions, and in a loader's data.

The checksum of a function covers the operations that JAX traces, with all their
constants. A changed number is therefore detected wherever it is used. The checksum also
changes if the same mathematics is written differently, or is traced by another version
of JAX. So a run also stores values of its loss and gradient, see `loss_values`.
"""

import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jax import Array
from jax.sharding import Mesh

from elastic_jax import _engine, base, keys, oracles, processes
from elastic_jax._core import checksums, descriptions, layouts
from elastic_jax._core.descriptions import checksum
from elastic_jax._core.tracing import or_usual_keys, traced_once
from elastic_jax._engine import packing
from elastic_jax._methods.start import init_key
from elastic_jax._reports import provenance
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.data.feeding import Batches
from elastic_jax.run import _program
from elastic_jax.run._program import Program

VERSIONS = ("jax", "optax")
"""Packages that decide which operations are traced."""
SOURCES = ("optimizers.py", "stacked.py", "_core/products.py")
"""Files of this library that decide which operations are traced."""
BATCHES = "the examples, split, batch size or seed of data.batches"
LOSS, FIRST_BATCH = "the loss", "the first batch of the data"
MAX_BYTES = 2**30
"""Bytes to read from a larger host array of examples, as evenly spaced rows."""


@or_usual_keys
def function_checksums(
    program: Program, described: Algorithm, key: Array, start: PyTree, params: Params, data: PyTree
) -> dict[str, str]:
    """Return {what: checksum} for the loss, the algorithm's functions and metrics.

    A metric gets a checksum only if its record does not describe it completely.

    Args:
        program: the program of one run.
        described: the algorithm that has the oracle.
        key: the key of the run.
        start: the second argument of `init`.
        params: [...], the parameters. As with the other arrays, only shapes matter.
        data: the data that a step gets.
    """
    algorithm = program.algorithm
    oracle = base.hyper_parameters(described).get("oracle")
    data = packing.shapes(data)
    jax_version = f"jax {jax.__version__}"
    with jax.disable_jit(False), _engine.choices.plain():
        key = keys.unrolled(key)  # as the run has traced its functions
        traced, state = jax.make_jaxpr(algorithm.init, return_shape=True)(init_key(key), start)
        programs = {
            "the first state": traced,
            "the step with its oracle and parts": traced_once(algorithm).trace(key, state, data).jaxpr,
            "the global parameters": jax.make_jaxpr(algorithm.global_params)(state),
        }
        for name, metric in program.metrics:
            if not descriptions.is_plain_call(metric):
                programs[f"the metric {name!r}"] = _program.trace_metric(program, metric, key, state, data)
        loss = oracles._user_loss_jaxpr(oracle, params, data)

    condition = f"{jax_version}, {_describe_devices(program.mesh)}"
    if getattr(oracle, "keywords", {}).get("mesh") is not None:  # otherwise it finds its mesh only in the loop
        condition += ", given to the oracle"
    sums = {what: _checksum_lines(_engine.jaxprs.lines(jaxpr), condition) for what, jaxpr in programs.items()}
    return sums if loss is None else {LOSS: _checksum_lines(_engine.jaxprs.lines(loss), jax_version), **sums}


def loader_checksums(batches: Iterator[PyTree], first: PyTree, mesh: Mesh | None) -> dict[str, str]:
    """Return {what: checksum} for host-fed data; all processes must call this.

    Args:
        batches: the iterator, after it has yielded one batch.
        first: the first batch, on the devices.
        mesh: the mesh of the run.
    """
    get_state = getattr(batches, "get_state", None)
    position = get_state() if callable(get_state) else {"next_index": 1}
    position = position.get("next_index", position) if isinstance(position, dict) else position
    leaves = [text for leaf in jax.tree.leaves(first) for text in checksums.checksum_copies(leaf)[:1]]
    sums = {FIRST_BATCH: _checksum_lines(leaves, f"the loader at {zlib.crc32(repr(position).encode()):08x}")}
    if isinstance(batches, Batches):
        is_alone = processes.num_in(mesh) == 1  # else the layout decides whose examples these are
        layout = "one process" if is_alone else f"{processes.num_in(mesh)} processes, {_describe_devices(mesh)}"
        sums[BATCHES] = _checksum_lines(map(_examples_checksum, jax.tree.leaves(batches.source())), layout)
    return sums


def _examples_checksum(leaf: np.ndarray) -> str:
    return f"{len(leaf)} {checksum(leaf[:: 1 + leaf.nbytes // MAX_BYTES])}"


def _describe_devices(mesh: Mesh | None) -> str:
    return "1 device" if mesh is None else f"{mesh.size} devices, {layouts.devices_per_worker(mesh)} per worker"


def find_changes(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    """Return the names of the checksums that are comparable and have changed."""
    return [what for what in new if what in old and are_comparable(old[what], new[what]) and old[what] != new[what]]


def merge_checksums(old: Mapping[str, str], new: Mapping[str, str]) -> dict[str, str]:
    """Return the checksums to store.

    An old checksum is kept as long as it is comparable, since the old results are kept
    too.
    """
    return {**old, **{what: text for what, text in new.items() if not are_comparable(old.get(what, ""), text)}}


def operations_checksum(function: Callable[..., Any], *arguments: Any) -> str:
    """Return the CRC-32 of a function's operations, with the versions it is valid for.

    Args:
        function: the function, which is traced but not run.
        *arguments: the function's arguments; `jax.ShapeDtypeStruct`s are enough.
    """
    with jax.disable_jit(False), _engine.choices.plain():  # also while the user debugs with JIT disabled
        program = jax.make_jaxpr(function)(*arguments)
    versions = {name: provenance.versions()[name] for name in VERSIONS} | {
        "elastic_jax.optimizers": _sources_checksum()
    }
    return _checksum_lines(
        _engine.jaxprs.lines(program), ", ".join(f"{name} {version}" for name, version in versions.items())
    )


def _checksum_lines(lines: Iterable[str], condition: str) -> str:
    """Return the CRC-32 of lines, and the condition under which it can be compared."""
    text = "\n".join(lines)
    return f"crc32 {zlib.crc32(text.encode()):08x} with {condition}"


@cache
def _sources_checksum() -> str:
    """Return the CRC-32 of `SOURCES`, which may differ between commits of a version."""
    folder = Path(__file__).parents[2]
    return f"{zlib.crc32(b''.join((folder / name).read_bytes() for name in SOURCES)):08x}"


@cache
def library_checksum() -> str:
    """Return the CRC-32 of this library's source and of the packages' versions.

    While it stays the same, only the user can have changed a function.
    """
    crc = zlib.crc32(repr(provenance.versions()).encode())
    for path in sorted(Path(__file__).parents[2].rglob("*.py")):
        crc = zlib.crc32(path.read_bytes(), crc)
    return f"crc32 {crc:08x}"


def are_comparable(old: str, new: str) -> bool:
    """Return whether two checksums of this module were made under the same condition."""
    return old.partition(" with ")[2] == new.partition(" with ")[2]
