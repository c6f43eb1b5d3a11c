"""Meshes and placement: the same step on one device, on many, or in several processes.

    mesh = devices.make_mesh()
    state = devices.place(algorithm.init(key, params), mesh)
    data = devices.place_data(data, mesh)
    step = jax.jit(
        algorithm.step, donate_argnums=1,
        out_shardings=(devices.shardings(state, mesh), None),
    )
    state, info = step(devices.replicate(key, mesh), state, data)

Workers are split evenly over the devices. Arrays that are not stacked over workers are
replicated. With `make_mesh(devices_per_worker=m)`, workers are split over groups of m
devices instead, and each group splits every large array further.

Place *everything* before the first step, including the key, because a leaf left on the
default device causes a second compilation. With `out_shardings` as above, the state
stays where it was placed, and the step is compiled exactly once. If the state does not
fit on one device, create it in place:

    placed = devices.shardings(jax.eval_shape(algorithm.init, key, params), mesh)
    state = jax.jit(algorithm.init, out_shardings=placed)(key, params)

With several processes, each process must make all these calls with the same values,
after `jax.distributed.initialize`. On CPUs, first call
`jax.config.update("jax_cpu_collectives_implementation", "gloo")`. Use `gather` to read
the results.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from elastic_jax import base
from elastic_jax._core import arguments, arrays, frozen_weights, layouts, limits, pooling
from elastic_jax._engine import packing
from elastic_jax._engine.jax_internals import compile_collectives_again, process_allgather
from elastic_jax.base import Pooled, PyTree, Stacked, StackedSlots

AXIS = layouts.AXIS
"""Name of the mesh axis over which workers are split."""
MODEL_AXIS = layouts.MODEL_AXIS
"""Name of the second mesh axis, if there is one: the devices that share a worker."""

_DEVICE_BYTES = 24 * 2**20
"""Address space for each virtual device.

It covers two threads with stacks of 8 MiB, and a margin for the rest of XLA.
"""
_WORKER_AXES = {base.mark(Stacked): 0, base.mark(StackedSlots): 1}


def request_cpu_devices(num_devices: int) -> None:
    """Make the CPU appear as `num_devices` >= 1 devices.

    Call this function before anything asks JAX for a device. With heavy models, two
    devices keep two cores busy, while one device does not.

    Raises:
        TypeError, ValueError: `num_devices` is invalid. The message names its value and
            its range.
        RuntimeError: JAX has already started with a different number of devices.
    """
    num_devices = arguments.positive_integer("num_devices", num_devices)
    # XLA aborts if it cannot start a thread
    limits.check_memory(
        _DEVICE_BYTES * num_devices, "their threads", {"num_devices": num_devices}, limits.free_address_space
    )
    try:
        jax.config.update("jax_num_cpu_devices", num_devices)
    except RuntimeError as error:
        if jax.local_device_count("cpu") != num_devices:
            raise RuntimeError(
                f"num_devices = {num_devices} comes too late: JAX has already started with "
                f"{jax.local_device_count('cpu')} CPU devices; call request_cpu_devices before anything else"
            ) from error


def use_float64_on_cpu() -> None:
    """Make JAX use float64 and only the CPU, for checks that float32 is too coarse for.

    GPUs are slow in float64, TPUs do not support it, and several processes would
    compete for the same GPU. The environment variable JAX_PLATFORMS overrides the
    choice of the CPU.
    """
    jax.config.update("jax_enable_x64", True)
    if not os.environ.get("JAX_PLATFORMS"):
        jax.config.update("jax_platforms", "cpu")


def make_mesh(num_devices: int | None = None, *, devices_per_worker: int = 1) -> Mesh:
    """Return a mesh with the axis `workers`, over which workers are split.

    The mesh is partitioned automatically, and its devices are ordered by process.

    Args:
        num_devices: the number of devices, in [1, number of devices of all processes].
            None takes all devices.
        devices_per_worker: the number m >= 1 of devices that share a worker, a divisor
            of `num_devices`. If m > 1, the mesh has a second axis, `model`. Then m
            consecutive devices share the parameters, optimiser state and batch of a
            worker, see `shardings`.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.
    """
    available = _sort_by_process(jax.devices())
    if num_devices is None:
        num_devices = len(available)
    elif arguments.integer("num_devices", num_devices, low=1, high=limits.LARGEST) > len(available):
        raise ValueError(
            f"num_devices = {num_devices} is out of range; it must be an integer in [1, {len(available)}], the number "
            f"of available {_describe_device_kind(available[0])}"
        )

    group_size = arguments.integer("devices_per_worker", devices_per_worker, low=1, high=limits.LARGEST)
    if num_devices % group_size:
        divisors = [str(divisor) for divisor in range(1, num_devices + 1) if num_devices % divisor == 0]
        raise ValueError(
            f"devices_per_worker = {group_size} does not divide the {num_devices} devices of the mesh; it must be one "
            f"of {', '.join(divisors)}"
        )

    compile_collectives_again()
    grid = np.array(available[:num_devices]).reshape((-1, group_size) if group_size > 1 else -1)
    # JAX's default axis type, Explicit, does not allow reading rows at traced indices, or rolling over workers
    return Mesh(grid, (AXIS, MODEL_AXIS)[: grid.ndim], axis_types=(AxisType.Auto,) * grid.ndim)


def _sort_by_process(devices: Sequence[jax.Device]) -> list[jax.Device]:
    """Sort devices by process, so that a process's rows go to its own workers.

    `jax.make_mesh` would order TPUs by their wiring, and use only as many as form a
    rectangle.
    """
    return sorted(devices, key=lambda device: (device.process_index, device.id))


def _describe_device_kind(device: jax.Device) -> str:
    if device.platform == "cpu":
        return "devices (request_cpu_devices splits the CPU into several)"
    return f"{device.platform.upper()}s ({device.device_kind})"


def check_mesh(name: str, mesh: Any) -> Mesh:
    """Return `mesh` if it has the axes and axis types that `make_mesh` gives.

    Any other value raises a `TypeError` or `ValueError`.
    """
    hint = "make one with devices.make_mesh()"
    arguments.instance(name, mesh, Mesh, hint)
    if mesh.axis_names not in ((AXIS,), (AXIS, MODEL_AXIS)):
        wanted = f"the one axis {AXIS!r}, or {(AXIS, MODEL_AXIS)}"
        raise ValueError(f"{name} has the axes {mesh.axis_names}; it must have {wanted}: {hint}")
    for kind in mesh.axis_types:
        if kind != AxisType.Auto:
            raise ValueError(f"{name} has {kind} axes; they must be of type Auto: {hint}")
    compile_collectives_again()
    return mesh


def check_divisible(name: str, num_workers: int, mesh: Mesh) -> None:
    """Raise `ValueError` unless the workers split evenly over the mesh's devices.

    If several devices share a worker, the workers must split evenly over these groups.
    """
    num_groups = layouts.num_groups(mesh)
    common_divisor = np.gcd(num_workers, mesh.size)
    if num_workers % num_groups:
        unit = "devices" if num_groups == mesh.size else f"groups of {layouts.devices_per_worker(mesh)} devices"
        raise ValueError(
            f"{name} = {num_workers} cannot be split evenly over the {num_groups} {unit} of the mesh; it must be a "
            f"multiple of {num_groups}, or the mesh smaller: make_mesh({common_divisor}); or let devices share a "
            f"worker: make_mesh({mesh.size}, devices_per_worker={mesh.size // common_divisor})"
        )


def shardings(state: PyTree, mesh: Mesh) -> PyTree:
    """Return the `NamedSharding` that `place` gives each leaf of a state.

    Over the axis `workers`, fields annotated `Stacked` are split along their first
    axis, and fields annotated `StackedSlots` along their second. Large fields annotated
    `Pooled` are split along the last axis of a leaf that the number of devices divides.
    Everything else is replicated.

    Over the axis `model`, a leaf is split along the axis that its flax box names
    (`nn.with_partitioning`, `nnx.with_partitioning`). Without a box, a leaf of at least
    4,096 entries is split along its longest axis that the number of devices divides,
    unless it holds keys or indices.

    A box's axis named "model" is split, also by logical rules; otherwise its longest
    axis with any name. Gradients, moments, memories and rings are split like their
    parameters. A batch is split along its first axis, and a data set not at all. A loss
    still sees all of a worker's examples, as batch normalisation needs.

    Args:
        state: the `State` of an algorithm, or any tree. Only shapes matter, so the
            result of `jax.eval_shape(init, ...)` works too.
        mesh: a mesh from `make_mesh`.

    Returns:
        A tree like `state` of `NamedSharding`s.

    Raises:
        TypeError: a leaf is not an array of numbers. The message names the leaf.
        ValueError: the size of a worker axis is not a multiple of the number of
            devices. The message names the field.
    """
    check_mesh("mesh", mesh)
    return _infer_shardings(arguments.arrays("state", state), mesh, type(state).__name__)


def place(state: PyTree, mesh: Mesh) -> PyTree:
    """Put a `State` on a mesh, splitting stacked fields and replicating the others.

    Args:
        state: the `State` of an algorithm, or any tree.
        mesh: a mesh from `make_mesh`. If it spans several processes, all of them must
            pass the same values.

    Returns:
        The same values in newly allocated memory, so that donating them does not affect
        `state`.

    Raises:
        TypeError, ValueError: as in `shardings`.
    """
    return jax.tree.map(_place_leaf, state, shardings(state, mesh))


def place_data(data: PyTree, mesh: Mesh) -> PyTree:
    """Split data over the devices of a mesh, by worker.

    The leaves must be [n, ...], as in `base.Shards`. Shards are padded to the longest
    one, so that each device has the examples of its own workers. Devices that share a
    worker each hold all of that worker's data. Every device gets all frozen weights
    that the data of `supervised.build` carry.

    Raises:
        TypeError, ValueError: a leaf is not an array of numbers, or the size of its
            first axis is not a multiple of the number of devices. The message names the
            leaf.
    """
    check_mesh("mesh", mesh)
    if frozen := frozen_weights.of(data):
        return frozen_weights.attach(place_data(frozen_weights.detach(data), mesh), _share(frozen, mesh))
    data = packing.pad_shards(data)
    _check_rows(arguments.arrays("data", data), mesh, "data")
    return jax.tree.map(partial(_place_leaf, sharding=NamedSharding(mesh, PartitionSpec(AXIS))), data)


def place_own(data: PyTree, mesh: Mesh) -> PyTree:
    """Split data over a mesh, with each process providing its own workers' rows.

    Args:
        data: the rows of this process, with leaves [len(own_workers(n, mesh)), ...].
            Processes that share a worker must pass the same rows for that worker.
        mesh: a mesh from `make_mesh`.

    Returns:
        A tree with leaves [n, ...], of which each process holds its own part.

    Raises:
        TypeError, ValueError: a leaf is not an array of numbers, or its rows cannot be
            split evenly over the devices.
    """
    num_groups = layouts.num_groups(check_mesh("mesh", mesh))
    groups = own_workers(num_groups, mesh)
    by_worker = NamedSharding(mesh, PartitionSpec(AXIS))

    def place_leaf(path: Any, leaf: Any) -> Array:
        rows = np.asarray(leaf)
        if not rows.ndim or len(rows) % len(groups):
            raise ValueError(
                f"data{jax.tree_util.keystr(path)} has the shape {rows.shape}; its first axis must be that of the "
                f"workers of this process, a multiple of {len(groups)}"
            )
        size = len(rows) // len(groups)
        parts = {size * group: rows[size * number : size * (number + 1)] for number, group in enumerate(groups)}
        shape = (size * num_groups, *rows.shape[1:])

        def part_at(index: Any) -> Any:
            return parts[index[0].start or 0]

        return jax.make_array_from_callback(shape, by_worker, part_at)

    return jax.tree_util.tree_map_with_path(place_leaf, arguments.arrays("data", data))


def own_workers(num_workers: int, mesh: Mesh) -> list[int]:
    """Return the workers that have a device in this process, in order.

    The process passes the rows of these workers to `place_own`.

    Args:
        num_workers: the number of workers n >= 1.
        mesh: a mesh from `make_mesh`.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.
    """
    num_workers = arguments.worker_count(num_workers)
    check_divisible("num_workers", num_workers, check_mesh("mesh", mesh))
    groups = mesh.devices.reshape(layouts.num_groups(mesh), -1)
    is_local = [any(device.process_index == jax.process_index() for device in group) for group in groups]
    return np.flatnonzero(np.repeat(is_local, num_workers // len(groups))).tolist()


def replicate(tree: PyTree, mesh: Mesh) -> PyTree:
    """Replicate a tree (a key, a set of parameters) on every device of a mesh."""
    check_mesh("mesh", mesh)
    replicated = NamedSharding(mesh, PartitionSpec())
    return jax.tree.map(lambda leaf: _place_leaf(leaf, replicated), arguments.arrays("tree", tree))


def gather(tree: PyTree) -> PyTree:
    """Return the values of a tree as NumPy arrays in every process, wherever they are.

    Keys become their key data. All processes must call this function, since they send
    each other their parts.
    """
    return jax.tree.map(_read, arguments.arrays("tree", tree))


def _infer_shardings(tree: PyTree, mesh: Mesh, name: str) -> PyTree:
    if isinstance(tree, dict):
        return {key: _infer_shardings(value, mesh, f"{name}[{key!r}]") for key, value in tree.items()}
    if not (isinstance(tree, tuple) and hasattr(tree, "_fields")):
        return jax.tree.map(partial(NamedSharding, mesh), layouts.specs(tree, mesh))

    field_shardings = {}
    for field, value in zip(tree._fields, tree, strict=True):
        marks = base.marks(type(tree), field)
        axis = next((axis for mark, axis in _WORKER_AXES.items() if mark in marks), None)
        field_name = f"{name}.{field}"
        field_shardings[field] = (
            _infer_shardings(value, mesh, field_name)
            if axis is None
            else _worker_shardings(value, mesh, field_name, axis=axis)
        )
        if base.mark(Pooled) in marks:
            specs = pooling.specs(value, mesh, () if axis is None else (*[None] * axis, AXIS))
            field_shardings[field] = jax.tree.map(partial(NamedSharding, mesh), specs)
    return type(tree)(**field_shardings)


def _worker_shardings(tree: PyTree, mesh: Mesh, name: str, *, axis: int) -> PyTree:
    _check_rows(tree, mesh, name, axis=axis)
    return jax.tree.map(partial(NamedSharding, mesh), layouts.specs(tree, mesh, (*[None] * axis, AXIS)))


def _check_rows(tree: PyTree, mesh: Mesh, name: str, *, axis: int = 0) -> None:
    ordinal = ("first", "second")[axis]
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        leaf_name = name + jax.tree_util.keystr(path)
        if np.ndim(leaf) <= axis:
            raise ValueError(f"{leaf_name} has {np.ndim(leaf) or 'no'} axes; its {ordinal} must be that of the workers")
        check_divisible(f"the {ordinal} axis of {leaf_name}", leaf.shape[axis], mesh)


def _place_leaf(leaf: Any, sharding: NamedSharding) -> Array:
    if arrays.is_key_array(leaf):
        wrap = jax.jit(_wrap, static_argnums=1)
        return wrap(_place_leaf(jax.random.key_data(leaf), sharding), jax.random.key_impl(leaf))
    if sharding.is_fully_addressable or not getattr(leaf, "is_fully_addressable", True):
        # device_put may share the memory of the original, which donation would then delete; copying before it would
        # put the whole leaf on one device
        return _jitted_copy(sharding)(jax.device_put(leaf, sharding))
    values = np.asarray(leaf)
    return jax.make_array_from_callback(values.shape, sharding, lambda index: values[index])


def _share(tree: PyTree, mesh: Mesh) -> PyTree:
    """Replicate arrays that are never donated: a device that has one gets no copy."""
    replicated = NamedSharding(mesh, PartitionSpec())

    def share(leaf: Any) -> Array:
        if isinstance(leaf, jax.Array) and len(leaf.sharding.device_set) > 1:
            return jax.device_put(leaf, replicated)
        copies = [jax.device_put(leaf, device) for device in mesh.local_devices]
        return jax.make_array_from_single_device_arrays(leaf.shape, replicated, copies)

    return jax.tree.map(share, tree)


@lru_cache(maxsize=256)
def _jitted_copy(sharding: NamedSharding) -> Callable[[Array], Array]:
    return jax.jit(jnp.copy, out_shardings=sharding)


def _wrap(data: Array, implementation: Any) -> Array:
    return jax.random.wrap_key_data(data, impl=implementation)


def _read(leaf: Any) -> np.ndarray:
    if not isinstance(leaf, jax.Array):
        return np.asarray(leaf)
    if arrays.has_key_dtype(leaf):
        return _read(jax.random.key_data(leaf))
    if leaf.is_fully_addressable or leaf.is_fully_replicated:
        return np.asarray(leaf)
    return np.asarray(process_allgather(leaf, tiled=True))
