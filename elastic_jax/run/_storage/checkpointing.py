"""Checkpoints of a run: trees of arrays saved by orbax, one folder per saved step.

A checkpoint gets its final name only when it is complete, so a process may die at any
moment. The next process removes any partly written checkpoint.

Each leaf is stored under its path in the tree. Reading needs a template, which
determines the named tuples, empty subtrees, typed keys and placement on devices. The
metadata hold the format, and one checksum per leaf, which does not depend on the devices
and processes that hold the leaf.

A checkpoint does not depend on the mesh, and no array is gathered for it. On an
accelerator, saving copies the process's share to the host, and the run continues while
that is written. On the CPU, a state above 16 MiB is not copied, and the run waits.
Compressing and unpacking need buffers for an eighth of the state, or for its largest
array if that is more. When a run resumes, each device reads its share, and no first
state is created.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import logging
import math
import re
import shutil
import sys
import tempfile
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple
from urllib.parse import quote

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from elastic_jax import processes, stacked
from elastic_jax._core import arrays, checksums, platforms
from elastic_jax._io import files
from elastic_jax._methods import declarations
from elastic_jax._migrations import checkpoints as migrations
from elastic_jax.base import PyTree
from elastic_jax.run._storage.run_folder import NewerFormat

FORMAT = 3
"""The highest format that is read."""
WHOLE = 2
"""The format that is written."""
FEW_BYTES = 2**24
"""Size up to which the copies that a checkpoint needs on the host do not matter."""
UNFINISHED = ".orbax-checkpoint-tmp"
"""Part of the name that orbax gives a checkpoint while it is being written."""
_FAST_KEY_DTYPE = "key<ufry>"
"""The dtype of `keys.unrolled`."""
_UNREADABLE = ".unreadable"
"""Suffix that an unreadable checkpoint gets when the run saves its next checkpoint."""
_SAVING = threading.Lock()
"""Lock that is held while orbax begins to save.

Two checkpoints that begin at once in one process can wait forever.
"""

_NOT_LITERAL = re.compile(r"[\[*?\\\ud800-\udfff]|\.__lock$")
"""Parts of a path that orbax misreads.

Orbax searches with the path as a pattern. In runs/[ours], it would not find its own
files, and would leave unreadable checkpoints. TensorStore changes backslashes, and
needs UTF-8.
"""


class Deferred(NamedTuple):
    """A template that takes no memory."""

    shapes: PyTree
    """A tree of `jax.ShapeDtypeStruct`s.

    A leaf without a sharding is not bound to a device.
    """
    create: Callable[[], PyTree]
    """Function that returns the template as arrays.

    It is called only if the checkpoint is missing some leaves, and before the other
    leaves are read.
    """


class Checkpoints:
    """The newest `num_kept` checkpoints of a folder.

    As a context manager, it waits on exit until the last checkpoint is written.
    """

    def __init__(self, folder: Path, *, num_kept: int = 2, mesh: Mesh | None = None) -> None:
        """Open or create `folder`, and remove checkpoints that were left incomplete.

        All processes that have devices in `mesh` must open it together.

        Raises:
            OSError: the folder cannot be written to.
        """
        folder = self.folder = files.expand_path(folder, "folder").resolve()
        self._mesh = mesh
        self._saves_alone = processes.num_in(mesh) == 1 < jax.process_count()
        self._num_kept = num_kept
        self._bytes_in_flight = FEW_BYTES
        self._unreadable_steps: list[int] = []
        if processes.writes(mesh):
            _check_writable(folder)
            clear_unfinished(folder)
            _remove_old_unreadable(folder)
        newest = processes.exchange(mesh, (_newest_step(folder) if processes.writes(mesh) else -1,))[0, 0]
        files.is_visible(folder if newest < 0 else folder / str(newest), wait=not processes.writes(mesh))
        self._is_new = jax.process_count() == 1 and not any(folder.iterdir())

    def prepare(self) -> None:
        """Import orbax in the background.

        The import takes half a second, and a new run needs orbax only for its first
        save.
        """
        if self._is_new:
            threading.Thread(target=importlib.import_module, args=("orbax.checkpoint",)).start()

    @functools.cached_property
    def _orbax_path(self) -> Path:
        """Return the folder, or a temporary link if orbax would misread its path."""
        if not any(map(_NOT_LITERAL.search, self.folder.parts[1:])):
            return self.folder
        link = Path(tempfile.mkdtemp(prefix="elastic_jax-"), "checkpoints")
        weakref.finalize(self, shutil.rmtree, link.parent, ignore_errors=True)
        link.symlink_to(self.folder, target_is_directory=True)
        return link

    @functools.cached_property
    def _manager(self) -> Any:
        import orbax.checkpoint as ocp

        self._is_new = False
        return ocp.CheckpointManager(
            self._orbax_path,
            item_handlers=self._handler(self._bytes_in_flight, is_raw=self._saves_alone),
            options=ocp.CheckpointManagerOptions(
                max_to_keep=self._num_kept,
                # to announce a folder made in the background, orbax numbers its saves, and these numbers differ between
                # processes that have had separate runs
                async_options=ocp.AsyncOptions(create_directories_asynchronously=jax.process_count() == 1),
                **({"multiprocessing_options": alone(), "create": False} if self._saves_alone else {}),
            ),
        )

    def _handler(self, in_flight: int, *, is_raw: bool) -> Any:
        """Return a handler that works on at most `in_flight` bytes at a time.

        No piece that it compresses or unpacks may be larger. With `is_raw`, keys are
        saved and read as their data, without the name of their generator.
        """
        import orbax.checkpoint as ocp

        limits = dict.fromkeys(("save_concurrent_gb", "restore_concurrent_gb"), 1.01 * in_flight / 1e9)
        return handler(**limits) if is_raw else ocp.StandardCheckpointHandler(**limits)

    def __enter__(self) -> Checkpoints:
        logging.getLogger("absl").addFilter(should_log)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if error is not None and processes.num_in(self._mesh) > 1:
                return  # closing would wait for the other processes, which may have ended
            if self._is_new:
                return
            with (
                contextlib.nullcontext() if error is None else contextlib.suppress(OSError),
                self._explain_write_errors(),
            ):
                self._manager.close()
        finally:
            logging.getLogger("absl").removeFilter(should_log)

    @contextlib.contextmanager
    def _explain_write_errors(self) -> Iterator[None]:
        """Turn errors of the storage into an `OSError` that names the folder."""
        try:
            yield
        except (ValueError, OSError) as error:  # TensorStore's error for a full disk is a ValueError
            silence_failed_futures()
            reason = getattr(error, "strerror", None) or str(error).partition(" [os_error_code")[0].rpartition(": ")[2]
            raise OSError(f"no checkpoint can be written to {self.folder}: {reason}") from error

    def steps(self) -> list[int]:
        """Return the steps that have a complete checkpoint, in order."""
        return [] if self._is_new else sorted(self._manager.all_steps())

    def save(self, num_steps: int, tree: PyTree, notes: Mapping[str, Any] | None = None) -> None:
        """Save `tree` as the checkpoint after `num_steps` steps.

        The method returns as soon as the leaves may be donated, before everything is on
        disk. That needs a copy on the host. For a large tree on the CPU, the copy would
        double the memory, so the method waits for the write instead.

        `notes` are plain data to save with the tree.

        Checkpoints that `restore` could not read are renamed first, because orbax does
        not save a step before the newest step in the folder.

        Raises:
            OSError: this checkpoint, or the one before it, cannot be written.
            ValueError: the folder has a checkpoint of a later step.
        """
        import orbax.checkpoint as ocp

        if self._unreadable_steps:
            self._rename_unreadable()
        steps = self.steps()
        if num_steps in steps:
            return
        if steps and steps[-1] > num_steps:
            raise ValueError(f"num_steps = {num_steps}, but {self.folder} has a checkpoint of step {steps[-1]}")

        # orbax does not accept empty leaves
        leaves = {name: _with_usual_keys(leaf) for name, leaf in leaves_by_path(tree).items() if leaf.size}
        sums = {name: checksums.checksum_copies(leaf)[0] for name, leaf in leaves.items()}
        metadata = {"format": WHOLE, "checksums": sums, "notes": dict(notes or {})}

        # a process that saves alone may have to put a whole leaf on one device
        sizes = list(map(stacked.num_bytes if self._saves_alone else _shard_bytes, leaves.values()))
        in_flight = _max_bytes_in_flight(sizes)
        if in_flight > self._bytes_in_flight:  # a manager keeps the limit that it was made with
            self._bytes_in_flight = in_flight
            if "_manager" in vars(self):
                with self._explain_write_errors():
                    vars(self).pop("_manager").close()

        args = save_args(leaves) if self._saves_alone else ocp.args.StandardSave(leaves)
        with self._explain_write_errors(), _SAVING:
            is_saved = self._manager.save(num_steps, args=args, custom_metadata=metadata)
        if not is_saved:
            raise OSError(f"orbax did not save the checkpoint of step {num_steps} to {self.folder}")
        if platforms.is_cpu() and stacked.num_bytes(leaves) > FEW_BYTES:
            self.wait()

    def _rename_unreadable(self) -> None:
        """Rename unreadable checkpoints instead of deleting them.

        They may be intact, if only the storage has failed.
        """
        if processes.writes(self._mesh):
            for num_steps in self._unreadable_steps:
                new_path = self.folder / f"{num_steps}{_UNREADABLE}"
                shutil.rmtree(new_path, ignore_errors=True)
                (self.folder / str(num_steps)).rename(new_path)
        processes.exchange(self._mesh, (0,))
        self._unreadable_steps = []
        self._manager.reload()

    def notes(self, num_steps: int) -> dict[str, Any]:
        """Return the notes of this step's checkpoint."""
        return dict(self._metadata(num_steps)["notes"])

    def _metadata(self, num_steps: int) -> dict[str, Any]:
        return migrations.upgraded(self._manager.metadata(num_steps).custom_metadata or {})

    def wait(self) -> None:
        """Wait until every checkpoint is complete; a failed write raises `OSError`."""
        if self._is_new:
            return
        with self._explain_write_errors():
            self._manager.wait_until_finished()

    def restore(self, template: PyTree) -> tuple[int, PyTree] | None:
        """Return the newest readable checkpoint as (num_steps, tree).

        The result is None if the folder does not have any checkpoints. If a checkpoint
        is damaged or cannot be read, the method warns and tries the one before it.

        Args:
            template: a tree of arrays like the saved tree, or a `Deferred`. Each leaf
                is placed on the same devices as the template's leaf. Fields that were
                added since the checkpoint was saved are computed, see `completed`.

        Raises:
            NewerFormat: the checkpoint was saved by a later version.
            ValueError: there are checkpoints, but none can be read; or an added field
                cannot be computed.
        """
        self.wait()  # writing the newest one may not have finished
        steps = self.steps()
        failure: Exception | None = None
        self._unreadable_steps = []
        for num_steps in reversed(steps):
            contents = None
            reason = "another process cannot"
            try:
                with suppress_repeated_errors():
                    contents = self._read(num_steps, template)
            except NewerFormat:
                raise
            except Exception as error:  # orbax passes on the errors of its storage, which have many types
                failure = error
                reason = type(error).__name__

            # processes compute checksums together, so all must have read their pieces
            if processes.exchange(self._mesh, (contents is not None,)).all() and contents is not None:
                damaged = _find_damaged_leaves(contents.leaves, contents.metadata)
                if not processes.exchange(self._mesh, (len(damaged),)).any():
                    return num_steps, contents.tree()
                reason = f"{damaged[0]} is not what was saved" if damaged else reason

            failure = failure or ValueError(reason)
            self._unreadable_steps.append(num_steps)
            warnings.warn(
                f"checkpoint {num_steps} cannot be read ({reason}); trying the one before it",
                RuntimeWarning,
                stacklevel=2,
            )
        if failure is not None:
            raise ValueError(f"none of the checkpoints {steps} can be read; the last error is above") from failure
        return None

    def _read(self, num_steps: int, template: PyTree) -> _Contents:
        """Return the saved leaves, each on the devices of the template's leaf."""
        import orbax.checkpoint as ocp

        files.is_visible(self.folder / str(num_steps), wait=not processes.writes(self._mesh))
        metadata = self._metadata(num_steps)
        if metadata["format"] > FORMAT:
            raise NewerFormat(f"checkpoint {num_steps} in {self.folder}", metadata["format"], FORMAT)
        saved = self._manager.item_metadata(num_steps).tree
        template, create = template if isinstance(template, Deferred) else (template, None)
        wanted = leaves_by_path(template)
        paths = migrations.paths_of(saved, metadata["format"], template, wanted)

        if create is not None and (missing := wanted.keys() - paths.values()):
            wanted |= {name: leaf for name, leaf in leaves_by_path(create()).items() if name in missing}
            template = jax.tree.unflatten(jax.tree.structure(template), wanted.values())

        # read all leaves in their saved dtypes, those with a path to the devices of the template
        like = {name: _restore_target(leaf, wanted.get(paths.get(name, ""))) for name, leaf in saved.items()}
        is_raw = self._saves_alone or metadata["has_raw_keys"]
        args = restore_args(like) if is_raw else ocp.args.StandardRestore(like)
        # A device may have to unpack a whole leaf for its piece. Unlike the manager, a handler waits for no process.
        reader = self._handler(_max_bytes_in_flight(list(map(stacked.num_bytes, like.values()))), is_raw=is_raw)
        leaves = reader.restore(self._manager.directory / str(num_steps) / "default", args=args)
        return _Contents({name: _as_keys(leaf, like[name]) for name, leaf in leaves.items()}, metadata, paths, template)


class _Contents(NamedTuple):
    """The contents of a checkpoint, and where they belong."""

    leaves: dict[str, Any]
    metadata: Mapping[str, Any]
    paths: Mapping[str, str]
    """{name of a saved leaf: its path in the template}."""
    template: PyTree

    def tree(self) -> PyTree:
        """Return the template with the saved values.

        Each saved leaf is released as soon as it is converted.
        """
        wanted = leaves_by_path(self.template)
        restored = {}
        for name, path in self.paths.items():
            restored[path] = _widen_dtype(self.leaves.pop(name), wanted[path])
            if str(wanted[path].dtype) == _FAST_KEY_DTYPE:
                restored[path] = _as_keys(jax.random.key_data(restored[path]), wanted[path])
            if _is_uncommitted(wanted[path]):
                restored[path] = _uncommit(restored[path])
        return completed(self.template, restored)


def _shard_bytes(leaf: Any) -> int:
    """Return the bytes of a leaf on one device."""
    shape = leaf.sharding.shard_shape(leaf.shape) if isinstance(leaf, jax.Array) else leaf.shape
    return stacked.num_bytes(leaf) // math.prod(leaf.shape) * math.prod(shape)


def _max_bytes_in_flight(sizes: list[int]) -> int:
    """Return how many bytes orbax may work on at a time, for pieces of these sizes.

    By default, orbax would copy all pieces at once.
    """
    return max(FEW_BYTES, sum(sizes) // 8, *sizes)


def _find_damaged_leaves(leaves: Mapping[str, Any], metadata: Mapping[str, Any]) -> list[str]:
    """Return the names of the leaves that do not match their saved checksums."""
    damaged = [
        name
        for name, saved in metadata["checksums"].items()
        if name not in leaves or set(checksums.checksum_copies(_with_usual_keys(leaves[name]))) != {saved}
    ]
    return damaged + migrations.damaged_by_worker(leaves, metadata)


def _restore_target(saved: Any, wanted: Any) -> Any:
    """Return the form in which to read a leaf: as `wanted`, in its saved float dtype.

    The checksum was computed in the saved dtype.
    """
    if wanted is None:  # it is only checked
        return np.empty(saved.shape, saved.dtype)
    dtype = saved.dtype if arrays.has_float_dtype(wanted) else wanted.dtype
    if _is_uncommitted(wanted):
        return jax.ShapeDtypeStruct(wanted.shape, dtype, sharding=arrays.zeros((), bool).sharding)
    if dtype == wanted.dtype:
        return wanted
    return jax.ShapeDtypeStruct(wanted.shape, dtype, sharding=getattr(wanted, "sharding", None))


def _with_usual_keys(leaf: Any) -> Any:
    """Convert the engine's fast keys, which orbax cannot read, to JAX's own keys.

    Both kinds draw the same numbers.
    """
    is_fast = str(leaf.dtype) == _FAST_KEY_DTYPE
    return jax.random.wrap_key_data(jax.random.key_data(leaf), impl="threefry2x32") if is_fast else leaf


def _as_keys(leaf: Any, wanted: Any) -> Any:
    """Wrap raw key data as keys, if `wanted` has a key dtype.

    `handler` does not store the kind of a key, so only its data are read.
    """
    if arrays.has_key_dtype(leaf) or not arrays.has_key_dtype(wanted):
        return leaf
    return jax.random.wrap_key_data(leaf, impl=jax.random.key_impl(jnp.zeros((), wanted.dtype)))


def _is_uncommitted(leaf: Any) -> bool:
    return isinstance(leaf, jax.ShapeDtypeStruct) and leaf.sharding is None


def _uncommit(leaf: Any) -> Array:
    """Replace an array by a copy that is not bound to a device.

    Arrays read from disk are bound to a device, which causes recompilation.
    """
    if arrays.has_key_dtype(leaf):
        return _as_keys(_uncommit(jax.random.key_data(leaf)), leaf)
    values = np.array(leaf)
    leaf.delete()  # orbax still refers to it
    return jax.block_until_ready(jnp.asarray(values))


def _widen_dtype(leaf: Any, wanted: Any) -> Any:
    """Return `leaf` in the float dtype of the state if that is wider, and unchanged otherwise."""
    is_wider = arrays.has_float_dtype(wanted) and wanted.dtype.itemsize > leaf.dtype.itemsize
    return leaf.astype(wanted.dtype) if is_wider else leaf


def completed(template: PyTree, found: Mapping[str, Any]) -> PyTree:
    """Return `template` with the saved leaves, and compute the fields added since.

    The module of a named tuple defines its added fields in `ADDED`, as
    {field: function}. The function returns the value of the field. Its argument is the
    named tuple, in which the added field still has the template's value.

    Args:
        template: a tree of arrays.
        found: the saved leaves, {path: leaf}.

    Raises:
        ValueError: a leaf is missing, and its module does not say how to compute it.
    """
    treedef = jax.tree.structure(template)
    leaves = leaves_by_path(template)
    tree = jax.tree.unflatten(treedef, [found.get(name, leaf) for name, leaf in leaves.items()])
    are_saved = [name in found or not leaf.size for name, leaf in leaves.items()]
    if all(are_saved):
        return tree

    tree, is_found = _compute_added_fields(tree, jax.tree.unflatten(treedef, are_saved))
    missing = [name for name, is_there in leaves_by_path(is_found).items() if not is_there]
    if missing:
        raise ValueError(
            f"the checkpoints were saved without {', '.join(missing)}, and no `ADDED` in the module of its named tuple "
            "says what to put there"
        )
    return tree


def _compute_added_fields(tree: PyTree, is_found: PyTree) -> tuple[PyTree, PyTree]:
    """Compute added fields, innermost first.

    The result is the tree, and a tree with True for each leaf that has its value.
    """
    if isinstance(tree, dict):
        pairs = {name: _compute_added_fields(tree[name], is_found[name]) for name in tree}
        return {name: pair[0] for name, pair in pairs.items()}, {name: pair[1] for name, pair in pairs.items()}
    if not isinstance(tree, (list, tuple)):
        return tree, is_found

    children = [_compute_added_fields(*pair) for pair in zip(tree, is_found, strict=True)]
    values = [pair[0] for pair in children]
    flags = [pair[1] for pair in children]
    kind: Any = type(tree)
    if not hasattr(tree, "_fields"):
        return kind(values), kind(flags)

    node = kind._make(values)
    is_found = kind._make(flags)
    for field, function in declarations.read(sys.modules[kind.__module__]).added.items():
        are_saved = jax.tree.leaves(getattr(is_found, field, ()))
        if are_saved and not any(are_saved):
            node = node._replace(**{field: function(node)})
            is_found = is_found._replace(**{field: jax.tree.map(lambda _: True, getattr(is_found, field))})
    return node, is_found


def clear_unfinished(folder: Path) -> None:
    """Remove checkpoints that were never completed, which would otherwise stay."""
    for path in folder.glob(f"*{UNFINISHED}*"):
        shutil.rmtree(path, ignore_errors=True)


def _check_writable(folder: Path) -> None:
    """Check that a folder can be created in `folder`.

    Orbax would retry for minutes, and would do so only after the first steps.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True)
        Path(tempfile.mkdtemp(prefix=f"try{UNFINISHED}-", dir=folder)).rmdir()
    except OSError as error:
        raise OSError(f"no checkpoint can be written to {folder}: {error.strerror}") from error


def check_renaming(folder: Path, last_step: int | None) -> None:
    """Try to rename a folder with a file in it, as orbax does to complete a checkpoint.

    Args:
        folder: the folder of the checkpoints.
        last_step: the step that the run must save, or None if it may end unsaved.

    Raises:
        OSError: renaming fails, and `last_step` is not saved yet. Other runs only get a
            warning.
    """
    trial = Path(tempfile.mkdtemp(UNFINISHED, dir=folder))
    try:
        (trial / "file").touch()
        trial.rename(f"{trial}-renamed")
    except OSError as error:
        reason = (
            f"the storage cannot rename a folder with files ({error.strerror}). With gcsfuse, use a bucket with a "
            "hierarchical namespace, or mount it with --rename-dir-limit=200000; otherwise use other storage"
        )
        if last_step and _newest_step(folder) < last_step:
            raise OSError(f"no checkpoint can be written to {folder}: {reason}") from error
        warnings.warn(f"a run will fail if it has to save a checkpoint: {reason}", stacklevel=1)
    finally:
        clear_unfinished(folder)


def _newest_step(folder: Path) -> int:
    """Return the step of the newest checkpoint, or -1."""
    return max((int(path.name) for path in folder.iterdir() if path.name.isdecimal()), default=-1)


def _remove_old_unreadable(folder: Path) -> None:
    """Remove renamed unreadable checkpoints once their step or a later one is saved."""
    for path in folder.glob(f"*{_UNREADABLE}"):
        if path.stem.isdecimal() and int(path.stem) <= _newest_step(folder):
            shutil.rmtree(path, ignore_errors=True)


def leaves_by_path(tree: PyTree) -> dict[str, Any]:
    """Return the leaves by path, such as '0.state.local_params.kernel'.

    Special characters are percent-encoded.
    """
    leaves = jax.tree.leaves_with_path(tree)
    return {
        ".".join(quote(jax.tree_util.keystr((key,), simple=True), safe="").replace(".", "%2E") for key in path): leaf
        for path, leaf in leaves
    }


# Saving a run that belongs to a single one of several processes.
#
# By default orbax expects every array to exist in all processes, and lets only process 0 write those of NumPy. So each
# leaf is presented as one of several copies, of which only that of this process is written.


def alone() -> Any:
    """Return options with which orbax does not wait for other processes."""
    import orbax.checkpoint as ocp

    process = jax.process_index()
    return ocp.options.MultiprocessingOptions(
        primary_host=process, active_processes={process}, barrier_sync_key_prefix=f"process_{process}"
    )


def handler(**limits: float) -> Any:
    """Return a handler that writes whole arrays from whichever process has the run."""
    import orbax.checkpoint as ocp

    arrays = ocp.type_handlers.ArrayHandler(
        primary_host=None, replica_id=None, use_replica_parallel=False, enable_write_sharding_file=False
    )
    registry = ocp.type_handlers.create_type_handler_registry(
        (jax.Array, arrays), (np.ndarray, ocp.type_handlers.NumpyHandler())
    )
    return ocp.PyTreeCheckpointHandler(multiprocessing_options=alone(), type_handler_registry=registry, **limits)


def save_args(leaves: Mapping[str, jax.Array]) -> Any:
    """Return the orbax arguments that save {name: leaf}.

    Each leaf is presented as one of several copies, of which only this process's copy
    is written.
    """
    import orbax.checkpoint as ocp

    return ocp.args.PyTreeSave({name: _present_as_replicated(leaf) for name, leaf in leaves.items()})


def _present_as_replicated(leaf: jax.Array) -> jax.Array:
    """Return the leaf on a mesh whose first axis also has devices of other processes."""
    others = [device for device in jax.devices() if device.process_index != jax.process_index()]
    sharding = leaf.sharding
    # without enough devices in other processes, put the whole leaf on a single device
    if not isinstance(sharding, NamedSharding) or sharding.mesh.size > len(others):
        one_device = Mesh(np.array(jax.local_devices()[:1]), ("workers",))
        sharding = NamedSharding(one_device, PartitionSpec())
        leaf = jax.device_put(leaf, sharding)
    # the array gets a leading mesh axis of two "copies": our devices, and as many of other processes
    local_devices = sharding.mesh.devices
    mesh = Mesh(
        np.stack([local_devices, np.reshape(others[: local_devices.size], local_devices.shape)]),
        ("copies", *sharding.mesh.axis_names),
    )
    parts = [shard.data for shard in leaf.addressable_shards]
    return jax.make_array_from_single_device_arrays(leaf.shape, NamedSharding(mesh, sharding.spec), parts)


def restore_args(like: Mapping[str, Any]) -> Any:
    """Return the orbax arguments that read {name: array}.

    Each array gets the dtype and the devices of its entry in `like`.
    """
    import orbax.checkpoint as ocp

    def leaf_args(leaf: Any) -> Any:
        if getattr(leaf, "sharding", None) is None:
            return ocp.RestoreArgs(restore_type=np.ndarray, dtype=leaf.dtype)
        shape, dtype = (None, None) if arrays.has_key_dtype(leaf) else (leaf.shape, leaf.dtype)
        return ocp.ArrayRestoreArgs(sharding=leaf.sharding, global_shape=shape, dtype=dtype)

    return ocp.args.PyTreeRestore(dict(like), restore_args={name: leaf_args(leaf) for name, leaf in like.items()})


# A read or save by orbax has concurrent parts. After one has failed and the error was raised, the others report theirs,
# too. These functions suppress such repeated reports.


def silence_failed_futures() -> None:
    """Drop the messages that failed futures write to the log when they are deleted."""
    logging.getLogger("asyncio").addFilter(should_log)


@contextlib.contextmanager
def suppress_repeated_errors() -> Iterator[None]:
    """Raise the first error of a read, and silence the read's other parts.

    These concurrent parts would report that their event loop is closed.
    """
    original_hook = sys.unraisablehook

    def report_unless_closed(unraisable: Any) -> None:
        if str(unraisable.exc_value) != "Event loop is closed":
            original_hook(unraisable)

    sys.unraisablehook = report_unless_closed
    try:
        yield
    except Exception:
        silence_failed_futures()
        time.sleep(0.1)  # until the other parts have ended
        raise
    finally:
        sys.unraisablehook = original_hook


_UNNEEDED_NEWS = ("Waiting for previous save", "Cannot use OCDBT transactions")


def should_log(record: logging.LogRecord) -> bool:
    """Return False for log records of orbax that users cannot act on.

    Those with a traceback repeat an error that orbax also raises. Transactions of OCDBT
    are not needed, since a checkpoint only counts once its folder has been renamed.
    """
    return record.exc_info is None and not str(record.msg).startswith(_UNNEEDED_NEWS)
