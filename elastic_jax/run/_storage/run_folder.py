"""The folder of a run: its recorded configuration, and the check that a restart uses the same one.

RUN_DIR/config.json     "format"; the settings that determine the results ("run"); the versions and machine they were
                        computed with ("environment", and "earlier_environments" if the run was resumed elsewhere);
                        "checksums" of its functions, see `changes`
RUN_DIR/metrics.csv     the measurements, see `measurements`
RUN_DIR/checkpoints/    see `checkpointing`
RUN_DIR/lock            held by the process that writes to the folder

A run is identified by what the user asked for: "asked" and the other settings. Folders without "asked" only have
descriptions of the library's insides, see `_compat.old_records`. Format 1, of version 0.1, has no "format" key.
"""

from __future__ import annotations

import errno
import importlib
import inspect
import itertools
import json
import math
import os
import platform
import re
import sys
import tempfile
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jax.sharding import Mesh

from elastic_jax import base, processes
from elastic_jax._compat import moved
from elastic_jax._core import checksums, closures, descriptions
from elastic_jax._core.descriptions import as_record
from elastic_jax._engine import packing
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._io import files
from elastic_jax._reports import provenance
from elastic_jax.base import Algorithm, Params, Problem, PyTree
from elastic_jax.metrics import Metric
from elastic_jax.run._storage import changes
from elastic_jax.run._storage.changes import are_comparable, of_function

FORMAT = 2
CONFIG = "config.json"
METRICS = "metrics.csv"
CHECKPOINTS = "checkpoints"
DIVERGENCE = "divergence.json"
LOCK = "lock"
_HELD = "lock.held"
"""Lock file used instead of `LOCK` on storage without `flock`."""
OWNER = "process.json"
EXTENDABLE = "num_steps"
"""Setting that may grow: a run can be extended."""
MAY_CHANGE = (EXTENDABLE, "num_devices", "devices_per_worker")
"""Settings that may differ when a run is resumed; another mesh changes only rounding."""
CHECKSUM = re.compile(r'"(.*float\d*\[.*\]) crc32 \w+" -> "\1 crc32 \w+"$')
"""Matches a difference between two float arrays that are recorded only as checksums."""
OLD_RULES = "old_rules"
"""Entry with the arguments by which a run of an earlier version continues, see `_compat.old_rules`."""
SHOWN = ("algorithm", "arguments", "measures", "metrics", "optimizers", OLD_RULES)
"""Entries for readers: what is bound in the algorithm and its metrics, and the settings of its optimisers."""
_ONLY_WARN = frozenset({"own_optimizers"})
"""Arguments of `build` that do not affect the results."""


class ConfigMismatch(ValueError):  # noqa: N818  (it names what was found)
    """A run folder holds a run with another configuration; the message names each difference."""


class NewerFormat(ValueError):  # noqa: N818  (it names what was found)
    """Something was stored by a later version of the library."""

    def __init__(self, what: str, found: Any, known: int) -> None:
        """Say that `what` has the format `found`, while this version reads formats up to `known`."""
        super().__init__(
            f"{what} has format {found}; this version of elastic_jax reads formats up to {known}. Install a newer one"
        )


class InUse(ValueError):  # noqa: N818  (it names what was found)
    """Another process writes to the run folder."""


@contextmanager
def held(folder: Path) -> Iterator[None]:
    """Create the folder if it is missing, and lock out other processes until the block ends or this process dies.

    On storage without `flock`, a file marks the folder as locked. That file stays behind if the process is killed, and
    then has to be deleted by hand.

    Raises:
        InUse: another process holds the lock; the message names it.
    """
    import filelock  # here, so that a run without a folder does not need it

    folder.mkdir(parents=True, exist_ok=True)
    has_flock, owner = _has_flock(folder), folder / OWNER
    lock = (
        filelock.FileLock(folder / LOCK, timeout=0) if has_flock else filelock.SoftFileLock(folder / _HELD, timeout=0)
    )
    try:
        lock.acquire()
    except filelock.Timeout:
        try:
            owner_info = json.loads(owner.read_text(encoding="utf-8"))
            holder = f"process {owner_info['pid']} on {owner_info['host']}"
        except (OSError, ValueError, KeyError):
            holder = "another process"
        killed = (
            "" if has_flock else f". If it was killed, delete {folder / _HELD}: this storage does not notice its end"
        )
        raise InUse(
            f"{holder} is writing to {folder}; wait until it has finished, or use another folder{killed}"
        ) from None
    try:
        write_atomically(owner, json.dumps({"pid": os.getpid(), "host": platform.node()}) + "\n")
        yield
    finally:
        owner.unlink(missing_ok=True)
        lock.release()


def _has_flock(folder: Path) -> bool:
    """Return whether the storage releases locks when their process ends; on Lustre this depends on a mount option."""
    try:
        import fcntl
    except ImportError:  # Windows has locks of its own
        return True
    with tempfile.TemporaryFile(dir=folder) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            return error.errno not in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP)
    return True


@contextmanager
def opened(folder: Path, records: Records, mesh: Mesh | None) -> Iterator[None]:
    """Lock the folder and call `open_folder` in the process that writes; the others check that they see its files.

    Raises:
        ValueError: `held` or `open_folder` failed, or this process does not see the files of the writing process.
    """
    if processes.writes(mesh):
        with held(folder):
            open_folder(folder, records)
            processes.exchange(mesh, (0,))
            yield
        return
    processes.exchange(mesh, (0,))
    if not (folder / CONFIG).exists():
        raise ValueError(
            f"run_dir = {folder} is not what process 0 sees there; it must be on storage that all processes share"
        )
    yield


class Plain(NamedTuple):
    """A configuration that is recorded and compared as it is."""

    config: Mapping[str, Any]

    def compared(self, number: int) -> dict[str, Any]:
        """Return the configuration, which is the same in every format."""
        del number
        return dict(self.config)

    def whole(self, number: int) -> dict[str, Any]:
        """Return the configuration, which is the same in every format."""
        return self.compared(number)

    def defaults(self, number: int) -> dict[str, Any]:
        """Return no defaults, so that a key missing from an earlier record counts as a difference."""
        del number
        return {}


def open_folder(folder: Path, config: Records | Mapping[str, Any]) -> None:
    """Create a run folder, or check that it holds a run with the same configuration; then write the configuration.

    Args:
        folder: created if it does not exist.
        config: of the run, or plain data. Only the settings in `MAY_CHANGE` may differ from the earlier start.

    Raises:
        ConfigMismatch: naming each value that differs, as 'path: old -> new'.
        NewerFormat: the folder was written by a later version.
        ValueError: the stored configuration cannot be read.
    """
    folder.mkdir(parents=True, exist_ok=True)
    records = config if isinstance(config, Records) else Plain(config)
    path = folder / CONFIG
    environment = {"commit": provenance.commit(), "machine": provenance.machine(), "versions": provenance.versions()}
    if own := _users_files(records.config):
        environment["files"] = own
    record: dict[str, Any] = {"format": FORMAT, "run": records.whole(FORMAT), "environment": environment}
    stored, sums = read_config(path), records.checksums if isinstance(records, Records) else {}
    old_sums = {} if stored is None else stored.get("checksums", {})
    record["checksums"] = changes.kept(old_sums, sums)
    if stored is not None:
        _check_same(folder, stored, record, records)
        _check_unchanged(folder, changes.between(old_sums, sums), stored["environment"], environment)
        earlier = stored.get("earlier_environments", [])
        if stored["environment"] != environment:
            earlier = [*earlier, stored["environment"]]
        _warn_environment_changed(folder, stored, record)
        if earlier:
            record["earlier_environments"] = earlier
    write_atomically(path, json.dumps(record, indent=2, default=repr) + "\n")


def _users_files(config: Mapping[str, Any]) -> dict[str, str]:
    """Return {name: checksum} of the Python files that --algorithm and --problem have loaded."""
    given = [str(config.get(flag)) for flag in ("algorithm", "problem")]
    modules = [sys.modules.get(Path(name).stem if name.endswith(".py") else name) for name in given if "." in name]
    paths = [Path(file) for module in modules if (file := getattr(module, "__file__", None))]
    return {path.name: files.checksum(path) for path in paths if path.is_file()}


def _differences(stored: Mapping[str, Any], run: Mapping[str, Any], records: Records | Plain) -> list[str]:
    """Return the differences between a stored configuration and `run`, which is the record of `records`."""
    old, new, number = stored["run"], _plain(run), stored.get("format", 1)
    if isinstance(records, Records):
        old, new = map(_compared, (old, new)) if "asked" in old else _of_earlier_versions(old, new, number, records)
    old, new = (_stripped(_without(each, MAY_CHANGE), {"mesh"}) for each in (old, new))
    if not list(differences(old, new)):
        return []
    return _first_of_each(differences(old, new, defaults=_plain(records.defaults(number))))


def _check_same(folder: Path, stored: Mapping[str, Any], record: Mapping[str, Any], records: Records | Plain) -> None:
    listed = _differences(stored, record["run"], records)
    if listed and "checksums" not in stored and isinstance(records, Records):
        # earlier versions knew an algorithm only by its functions, which the user may have wrapped
        bare = records.algorithm._replace(variant=None, arguments=descriptions.Arguments())
        for algorithm in (bare._replace(asked=descriptions.Arguments()), bare):
            earlier = records._replace(algorithm=algorithm)
            listed = min(listed, _differences(stored, earlier.whole(FORMAT), earlier), key=len)
    if _rounds_alike(stored["environment"], record["environment"]) or not all(map(CHECKSUM.search, listed)):
        if listed:
            raise ConfigMismatch(
                f"{folder} holds a run with another configuration; use another folder, or the old settings:\n  "
                + "\n  ".join(listed)
            )
    elif listed:
        warnings.warn(
            f"{folder} was started on another machine or with other versions, and these arrays are not bit for bit the "
            "same as then; make sure that only rounding differs:\n  " + "\n  ".join(listed),
            UserWarning,
            stacklevel=3,
        )


def _check_unchanged(folder: Path, changed: Sequence[str], old: Mapping[str, Any], new: Mapping[str, Any]) -> None:
    """Refuse other data. Warn of other functions, since they may compute the same in another way."""
    if changes.BATCHES in changed and _rounds_alike(old, new):
        raise ConfigMismatch(
            f"{folder} holds a run with other data: {changes.BATCHES} differ; use another folder, or the old data"
        )
    if changed:
        is_same = all(old.get(name) == new[name] for name in ("commit", "machine", "versions"))
        warnings.warn(
            f"these have changed since the run in {folder} began: {'; '.join(changed)}. Its results are kept; if it "
            "now computes something else, delete that folder or use another one"
            + ("" if is_same else ". The cause may also be the other machine, or other versions"),
            UserWarning,
            stacklevel=3,
        )


def _compared(run: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a record that identify the run."""
    return _without(run, (*SHOWN, "asked")) | dict(run.get("asked", {}))


def _first_of_each(listed: Iterable[str]) -> list[str]:
    """Return the differences without repetitions: metrics record the arguments of the problem again."""
    firsts: dict[tuple[str, str], str] = {}
    for line in listed:
        path, _, change = line.partition(": ")
        firsts.setdefault((path.rpartition(".")[2], change), line)
    return list(firsts.values())


def _rounds_alike(old: Mapping[str, Any], new: Mapping[str, Any]) -> bool:
    """Return whether a program gives bit-identical results in both environments."""
    versions = [environment.get("versions", {}) for environment in (old, new)]
    same_versions = all(versions[0].get(name) == versions[1].get(name) for name in NUMERIC)
    return same_versions and old.get("machine") == new.get("machine")


def fingerprint(tree: PyTree) -> list[str]:
    """Return, for each leaf, its path and checksum, so that a change of values is noticed.

    It does not depend on where the leaves are, nor on whether the padding of shards is stored. If leaves are split over
    processes, all of them must call this.
    """
    leaves = jax.tree_util.tree_flatten_with_path(packing.mapped(packing.Packed.checksums, tree))[0]
    sums = [(path, leaf if isinstance(leaf, str) else checksums.of_copies(leaf)[0]) for path, leaf in leaves]
    return [f"{jax.tree_util.keystr(path)} {text}".strip() for path, text in sums]


def write_atomically(path: Path, text: str) -> None:
    """Write a file so that at every moment it has either the complete old text or the complete new one."""
    draft = path.with_suffix(path.suffix + ".tmp")
    with draft.open("w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    draft.replace(path)


def read_config(path: Path) -> dict[str, Any] | None:
    """Return the recorded configuration of a run folder; None if there is none yet."""
    if not path.exists():
        return None
    try:
        record = json.loads(path.read_text(encoding="utf-8"))
        if record.get("format", 1) > FORMAT:
            raise NewerFormat(str(path), record["format"], FORMAT)
        return {"run": dict(record["run"]), "environment": {}, **record}
    except NewerFormat:
        raise
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"{path} cannot be read ({error}); restore it, or use another folder") from error


def _without(config: Mapping[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    """Return the record without these entries, and without the command-line flags that may change."""
    kept = {name: value for name, value in config.items() if name not in names}
    if isinstance(kept.get("config"), dict):
        kept["config"] = {name: value for name, value in kept["config"].items() if name not in MAY_CHANGE}
    return kept


def _plain(config: Mapping[str, Any]) -> dict[str, Any]:
    return dict(json.loads(json.dumps(config, default=repr)))


def _warn_environment_changed(folder: Path, old: Mapping[str, Any], new: Mapping[str, Any]) -> None:
    """Warn if a run resumes with edited files; or with other package versions or devices, since rounding may differ."""
    own = old["environment"].get("files", {})
    for name, text in new["environment"].get("files", {}).items():
        if own.get(name, text) != text:
            warnings.warn(
                f"{name} has been edited since it was used for {folder}, whose results are kept; if it computes "
                "something else, delete that folder or give another --run-dir",
                UserWarning,
                stacklevel=3,
            )
    before, now = old["environment"].get("versions", {}), new["environment"]["versions"]
    changed = [f"{name} {before[name]} -> {now[name]}" for name in NUMERIC if before.get(name, now[name]) != now[name]]
    for name, unit in (("num_devices", "devices"), ("devices_per_worker", "devices per worker")):
        first, second = (record["run"].get(name) or 1 for record in (old, new))
        if first != second:
            changed.append(f"{first} -> {second} {unit}")
    if changed:
        warnings.warn(
            f"{folder} continues with other versions or devices than before, so that rounding may differ: "
            f"{', '.join(changed)}. So a change inside one of your functions may go unnoticed",
            UserWarning,
            stacklevel=3,
        )


NUMERIC = ("jax", "jaxlib", "optax")
"""Packages whose version can change the rounding of results."""


# The record of an algorithm: its public arguments, and for optimisers their behaviour.
#
# An optimiser consists of two functions that do not show their numbers: `optax.adam(0.001)` looks like
# `optax.adam(1.0)`. So their traced operations are compared by checksum, see `of_function`. Checksums made with other
# versions of JAX or optax cannot be compared; then the updates for fixed gradients are. These are computed at many step
# counts, since learning rates may follow schedules, and for small and large gradients, since gradients may be clipped.

COUNTS = (0, 1, 10, 100, 1_000, 10_000, 100_000)
"""Step counts at which a trial update is recorded."""
_MORE_COUNTS = tuple(round(10 ** (exponent / 10)) for exponent in range(4, 61))
"""Step counts of further trial updates, up to a million."""
_SIZES = (1e-4, 1e-2, 1e2, 1e4)
"""Scale factors of the gradients in the trials with small and large gradients."""

Describe = Callable[[Any], Any]
"""`describe(value)`, as `descriptions.as_record` takes it."""


class Records(NamedTuple):
    """The settings of a run."""

    algorithm: Algorithm
    metrics: tuple[tuple[str, Metric], ...]
    params: Params
    """[...], the starting point."""
    config: Mapping[str, Any]
    """Further data that the caller records."""
    config_defaults: Mapping[str, Any]
    """Default values for keys of `config` that earlier records may not have."""
    settings: Mapping[str, Any]
    """All other settings that determine the results; the same in all formats."""
    checksums: Mapping[str, str] = MappingProxyType({})
    """Of what the settings cannot show, see `changes`."""

    def compared(self, number: int) -> dict[str, Any]:
        """Return, in the given format, the settings that must not change when a run is resumed."""
        whole = self.whole(number)
        return _without(whole, ("asked", "arguments", "measures", "optimizers")) if number == 1 else _compared(whole)

    def whole(self, number: int) -> dict[str, Any]:
        """Return the complete record, which has the entries of every format."""
        del number
        responses = _responses(self.params)
        bound = base.hyper_parameters(self.algorithm)
        optimizers = {name: value for name, value in bound.items() if isinstance(value, optax.GradientTransformation)}
        measures = as_record(dict(self.metrics), partial(_by_call, responses=None))
        return {
            "config": self.config,
            "asked": {"arguments": _asked(self.algorithm, responses), "measures": measures},
            **self.settings,
            "algorithm": _of_format_1(self.algorithm),
            "arguments": _arguments(self.algorithm, bound, responses),
            "measures": {name: as_record(metric) for name, metric in self.metrics},
            "metrics": {name: descriptions.as_data(metric) for name, metric in self.metrics},
            "optimizers": {name: closures.transforms(value) for name, value in optimizers.items()},
        }

    def defaults(self, number: int) -> dict[str, Any]:
        """Return the values that a record of this format implies for entries that it does not have."""
        default = _with_default_arguments(self.algorithm)
        of_default: dict[str, Any] = {}
        if default is not None and number == 1:
            of_default = {"algorithm": _of_format_1(default)}
        elif default is not None:
            of_default = {"arguments": of_algorithm(default, self.params)}
        return {
            "config": self.config_defaults,
            **of_default,
            # format 1 does not record these; it was always written with these values
            "matmul_precision": None,
            "threefry_partitionable": True,
            "backend": jax.default_backend(),
        }


def of_algorithm(algorithm: Algorithm, params: Params) -> dict[str, Any]:
    """Return the name of a variant and its arguments, under their names in `build`, as plain data.

    Args:
        algorithm: of a variant's `build`.
        params: [...], only their shapes matter.
    """
    return _asked(algorithm, _responses(params))


def _asked(algorithm: Algorithm, responses: Describe) -> dict[str, Any]:
    """Do the same; for a user's variant, whose `build` can be edited, all that is bound counts as an argument."""
    bound, told = base.hyper_parameters(algorithm), algorithm.arguments
    later = {name: value for name, value in bound.items() if told and (name not in told or value is not told[name])}
    known = {"num_workers": algorithm.num_workers, **bound, **algorithm.asked, **later}
    if (names := _names_in_build(algorithm)) and names <= known.keys():
        known = {name: value for name, value in known.items() if name in names or name in later}
    return _arguments(algorithm, known, partial(_by_call, responses=responses))


def _names_in_build(algorithm: Algorithm) -> set[str]:
    """Return the names of the arguments of one of the library's variants; none for any other."""
    module = base.module_of(algorithm)
    is_ours = module.__name__.startswith(f"{descriptions.LIBRARY}.algorithms.")
    return set(inspect.signature(module.build).parameters) - _ONLY_WARN if is_ours else set()


def _arguments(algorithm: Algorithm, values: Mapping[str, Any], describe: Describe) -> dict[str, Any]:
    is_plain_sgd = isinstance(values.get("step_size"), float)
    kept = {name: value for name, value in values.items() if not (is_plain_sgd and name == "optimizer")}
    return {"variant": algorithm.name, **as_record(kept, describe)}


def _by_call(value: Any, *, responses: Describe | None) -> Any:
    """Describe an oracle or a problem by the call that made it, and an optimiser by its `responses`."""
    call = getattr(value.oracle if isinstance(value, Problem) else value, "made_by", None)
    if call is None:
        return None if responses is None else responses(value)
    return {"part": call[0], **as_record(call[1], partial(_by_call, responses=responses))}


def _responses(params: Params) -> Describe:
    """Return `_of_function` for these parameters, computed once for each optimiser."""
    known: dict[int, tuple[Any, Any]] = {}

    def describe(value: Any) -> Any:
        if id(value) not in known:
            known[id(value)] = value, _of_function(value, params=params)  # with the value, so that its id is not reused
        return known[id(value)][1]

    return describe


def _of_format_1(algorithm: Algorithm) -> dict[str, Any]:
    """Return the record of an algorithm in run folders of format 1, without fields that they do not have."""
    data: dict[str, Any] = _stripped(descriptions.as_data(algorithm), _NOT_IN_FORMAT_1)
    if isinstance(bound := data["global_params"], dict) and bound.pop("optimizer", None):  # `step` has it, too
        data["global_params"] = bound if len(bound) > 1 else bound["function"]
    return data


def _stripped(data: Any, names: Collection[str]) -> Any:
    """Return plain data without the entries of these names, at any depth."""
    if isinstance(data, dict):
        own = {"group_size"} if "function" in data else set()  # an argument of a step, not the field of a link
        return {name: _stripped(value, names) for name, value in data.items() if name not in names or name in own}
    return [_stripped(value, names) for value in data] if isinstance(data, list) else data


_NOT_IN_FORMAT_1 = frozenset(
    (
        *("communication", "has_clock", "is_all_reduce", "all_reduce", "is_half_duplex", "group_size", "inner"),
        *("is_sparse", "num_recorded", "extra_traffic", "extra_cost"),
    )
)
"""Fields of parts that records of format 1 do not have."""


def _with_default_arguments(algorithm: Algorithm) -> Algorithm | None:
    """Return the variant with default arguments; None if it has no `build`, or one that requires more arguments."""
    module = base.module_of(algorithm)
    build, old_rules = getattr(module, "build", None), getattr(module, "CORRECTED", {})
    try:
        return build(base.oracle_of(algorithm), num_workers=algorithm.num_workers, **old_rules) if build else None
    except (TypeError, ValueError):
        return None


def _of_function(value: Any, *, params: Params) -> Any:
    """Return how an optimiser or optax schedule responds to fixed inputs; None for any other value."""
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        if isinstance(value, optax.GradientTransformation):
            try:
                responses = jit_fast_compile(partial(_trial_updates, value))(_small_params(params))
                program = of_function(partial(_update, value), _shapes(params))
            except Exception as error:  # some optimisers need inputs that only a run has
                return {"trial": f"{type(error).__name__}"}
            return {name: np.asarray(response).tolist() for name, response in responses.items()} | {"program": program}
        if callable(value) and getattr(value, "__module__", "").partition(".")[0] == "optax":
            return {
                "trial": [float(value(count)) for count in COUNTS],
                "trial_of_steps": [float(value(count)) for count in _MORE_COUNTS],
                "program": of_function(value, jnp.int32(0)),
            }
    return None


def _small_params(params: Params) -> Params:
    """Return parameters of the same structure whose dimensions are at most 2 long."""
    return jax.tree.map(lambda leaf: np.full([min(size, 2) for size in leaf.shape], 0.5, leaf.dtype), params)


def _shapes(params: Params) -> Any:
    return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype), params)


def _trial_updates(optimizer: optax.GradientTransformation, params: Params) -> dict[str, Array]:
    """Return weighted sums of the updates at each of `COUNTS`, at `_MORE_COUNTS`, and for gradients of each size."""
    respond = partial(_one_update, optimizer, params)
    first, state = respond(_varied_gradients(params, 1.0), optimizer.init(params))

    def at(count: Array, size: Array) -> Array:
        counted = jax.tree.map(partial(_with_count, count), state)
        gradients = jax.tree.map(lambda leaf: leaf * size.astype(leaf.dtype), _varied_gradients(params, 2.0))
        return _sum(respond(gradients, counted)[0])

    counts = jnp.asarray([*COUNTS, *_MORE_COUNTS, *(1 for _ in _SIZES)], jnp.int32)
    sizes = jnp.asarray([*(1.0 for _ in (*COUNTS, *_MORE_COUNTS)), *_SIZES], jnp.float32)
    at_counts, at_more_counts, scaled = jnp.split(
        jax.vmap(at)(counts, sizes), np.cumsum([len(COUNTS), len(_MORE_COUNTS)])
    )
    return {"trial": jnp.append(at_counts, _sum(first)), "trial_of_steps": at_more_counts, "trial_of_sizes": scaled}


def _update(optimizer: optax.GradientTransformation, params: Params) -> Any:
    return _one_update(optimizer, params, params, optimizer.init(params))


def _one_update(optimizer: optax.GradientTransformation, params: Params, gradients: Params, state: Any) -> Any:
    update = optax.with_extra_args_support(optimizer).update
    return update(gradients, state, params=params, value=jnp.float32(1.0))


def _with_count(count: Array, leaf: Array) -> Array:
    is_counter = jnp.ndim(leaf) == 0 and jnp.issubdtype(jnp.result_type(leaf), jnp.integer)
    return count.astype(jnp.result_type(leaf)) if is_counter else leaf


def _varied_gradients(params: Params, frequency: float) -> Params:
    """Return gradients whose entries all differ, within and between leaves."""
    leaves, treedef = jax.tree.flatten(params)
    gradients = [
        jnp.sin(frequency * (1.0 + number + jnp.arange(leaf.size))).reshape(leaf.shape).astype(leaf.dtype)
        for number, leaf in enumerate(leaves)
    ]
    return jax.tree.unflatten(treedef, gradients)


def _sum(updates: PyTree) -> Array:
    weighted = jax.tree.map(
        lambda leaf, weight: jnp.sum(leaf * weight).astype(jnp.float32), updates, _varied_gradients(updates, 3.0)
    )
    return jnp.sum(jnp.stack(jax.tree.leaves(weighted)))


# The comparison of a run's record with an earlier one, which may come from another version of the library.

PROBE_TOLERANCE = 1e-4
"""Relative tolerance for recorded trial updates of optimisers, which depend on rounding."""
_TRIAL = re.compile(r"\.trial(_of_\w+)?\[")
"""Matches the path of a recorded trial update."""
_MORE = ("trial_of_steps", "trial_of_sizes", "program")
"""Entries that the first records of optimisers do not have; they have only "trial"."""
ROUNDING = 1e-14
"""Relative tolerance for numbers computed from the user's arguments, possibly on another machine."""
_SOLVED = re.compile(r"\.((mix|matrix|num_messages)\.|mixing_matrix\[|contraction$)")
"""Matches the path of a number of a mixing in format 1, which may come from a search, a solver or an eigenvalue."""
SOLVED_ROUNDING = 1e-7
"""Relative tolerance for these, the resolution of float32: on another processor, their last five digits can differ."""

RENAMED = {
    "_bits": ("_bits_powers",),
    "_contraction": ("_contraction_of_powers", "_contraction_of_contracted"),
    "_draw": ("_draw_at_speeds", "_draw_in_a_row"),
    "_kth_constant": ("_kth_constant_in_a_row",),
    "_means": ("_means_at_speeds", "_means_in_a_row", "_means_of_recorded"),
    "_next_round": ("_next_recorded",),
    "_start": ("_start_assigned",),
    "_survival": ("_survival_at_speeds",),
    "_survival_of_constant": ("_survival_of_constants",),
}
"""{name of a private function in records of format 1: names that later versions give it}."""


def _of_earlier_versions(
    old: Mapping[str, Any], new: Mapping[str, Any], number: int, records: Records
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return what can be compared of a record without "asked", in format `number`, and of today's.

    Format 1 knows the variant and its parts only by their functions, see `RENAMED`, and metrics by name and interval.
    Format 2 has the calls of parts and metrics, and in between what was bound in closures.
    """
    runs = [_without(run, (*SHOWN, "asked")) for run in (old, new)]
    if number == 1:
        for run, whole in zip(runs, (old, new), strict=True):
            intervals = {name: {"every": metric["every"]} for name, metric in whole["metrics"].items()}
            run |= {"algorithm": whole["algorithm"], "measures": intervals}
        return runs[0], runs[1]
    oracle = as_record(base.oracle_of(records.algorithm), partial(_without_our_names, params=records.params))
    shared = _shared(old["arguments"], new["arguments"] | _plain({"oracle": oracle}))
    names = _names_in_build(records.algorithm)
    for run, whole, arguments in zip(runs, (old, new), shared, strict=True):
        public = {name: value for name, value in whole["arguments"].items() if name in names or not names}
        run["arguments"] = public | arguments
        run["measures"] = {name: _without(call, ("problem",)) for name, call in whole["measures"].items()}
    for name in runs[0]["measures"].keys() & runs[1]["measures"].keys():
        then, now = (run["measures"][name] for run in runs)
        if then.get("part") == "metrics.metric" != now.get("part"):  # it had no constructor of its own yet
            runs[0]["measures"][name] = now | {"every": then["every"]}
    return runs[0], runs[1]


def _without_our_names(value: Any, *, params: Params) -> Any:
    """Describe a function of the library as nothing: only the values that are bound to it are compared."""
    is_ours = inspect.isfunction(value) and value.__module__.partition(".")[0] == descriptions.LIBRARY
    return {} if is_ours else _of_function(value, params=params)


def _shared(old: Any, new: Any) -> tuple[Any, Any]:
    """Return two records without the entries that only one has, except in calls of parts and of users' functions."""
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return old, new
    is_call = "part" in old or "part" in new or "function" in new
    pairs = {name: _shared(old[name], new[name]) for name in old if name in new}
    first, second = (
        (whole if is_call else {}) | {name: pair[side] for name, pair in pairs.items()}
        for side, whole in enumerate((old, new))
    )
    return first, second


def differences(old: Any, new: Any, path: str = "", defaults: Any = None) -> Iterator[str]:
    """Yield the differences between two pieces of plain data as 'path: old -> new'.

    Entries of `_MORE` that an old optimiser record does not have are not reported.

    Args:
        old: the stored record. A missing entry stands for its default, or for None.
        new: the record of the run being started.
        path: where the two values are in the whole record.
        defaults: structured like `new`, with the defaults of entries that `old` may not have; the defaults of the
            arguments of parts are looked up in their constructors.
    """
    if isinstance(old, dict) and isinstance(new, dict):
        known_defaults = {**(defaults if isinstance(defaults, dict) else {}), **_defaults_of(new.get("part"))}
        unrecorded = {name for name in _MORE if "trial" in old and name not in old}
        for name in [*old, *(name for name in new if name not in old and name not in unrecorded)]:
            where = f"{path}.{name}" if path else str(name)
            if name in old and name in new:
                yield from differences(old[name], new[name], where, known_defaults.get(name))
            elif name in old or json.dumps(known_defaults.get(name)) != json.dumps(new[name]):
                yield f"{where}: {_shown(old, name)} -> {_shown(new, name)}"
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        in_items = (
            difference
            for index, (one, other) in enumerate(zip(old, new, strict=True))
            for difference in differences(one, other, f"{path}[{index}]")
        )
        yield from itertools.islice(in_items, 1 if _TRIAL.search(f"{path}[") else None)  # one trial update is enough
    elif not _is_same(old, new, path):
        yield f"{path}: {json.dumps(old)} -> {json.dumps(new)}"


def _is_same(old: Any, new: Any, path: str) -> bool:
    if json.dumps(old) == json.dumps(new):
        return True
    if isinstance(old, float) and isinstance(new, float):
        is_trial = _TRIAL.search(path) is not None
        tolerance = PROBE_TOLERANCE if is_trial else SOLVED_ROUNDING if _SOLVED.search(path) else ROUNDING
        return math.isclose(old, new, rel_tol=tolerance, abs_tol=1e-12 * is_trial)
    if not (isinstance(old, str) and isinstance(new, str)):
        return False
    if path.endswith(".program"):
        return not are_comparable(old, new)
    if path.startswith("data["):  # several processes of earlier versions recorded keys without their kind
        return old == re.sub(r"key<\w+> ", "", new)
    return new in RENAMED.get(old, ())


def _defaults_of(part: Any) -> dict[str, Any]:
    """Return the defaults of a constructor's arguments as recorded, given its recorded name, e.g. "delays.uniform"."""
    module, _, name = str(part).rpartition(".")
    try:
        try:
            home = importlib.import_module(moved.present(module))
        except ImportError:
            home = sys.modules[module]  # a user's problem, which has been loaded
        constructor = getattr(home, name)
        parameters = inspect.signature(constructor).parameters.values()
    except (KeyError, AttributeError, TypeError, ValueError):
        return {}
    defaults = {
        parameter.name: parameter.default
        for parameter in parameters
        if parameter.default is not inspect.Parameter.empty
    }
    return {argument: json.loads(json.dumps(as_record(value), default=repr)) for argument, value in defaults.items()}


def _shown(values: Mapping[str, Any], name: str) -> str:
    return json.dumps(values[name]) if name in values else "(absent)"
