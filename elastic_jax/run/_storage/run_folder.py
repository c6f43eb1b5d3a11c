"""The folder of a run: its configuration, and the check that a restart matches it.

RUN_DIR/config.json     "format"; the settings that determine the results ("run"); the versions and machine they were
                        computed with ("environment", and "earlier_environments" if the run was resumed elsewhere);
                        "checksums" of its functions, see `changes`
RUN_DIR/metrics.csv     the measurements, see `measurements`
RUN_DIR/checkpoints/    see `checkpointing`
RUN_DIR/lock            held by the process that writes to the folder

A run is identified by what the user asked for: the entry "asked" and the other
settings. `_migrations` reads the records of earlier versions.
"""

import json
import os
import platform
import re
import sys
import warnings
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import jax
from jax.sharding import Mesh

from elastic_jax import processes
from elastic_jax._core import arguments, checksums
from elastic_jax._engine import packing
from elastic_jax._io import files
from elastic_jax._migrations import resuming
from elastic_jax._reports import provenance
from elastic_jax.base import PyTree
from elastic_jax.run._storage import changes, loss_values
from elastic_jax.run._storage.comparison import differences
from elastic_jax.run._storage.run_records import Records, to_plain_data, without_changeable

FORMAT = 2
CONFIG = "config.json"
METRICS = "metrics.csv"
CHECKPOINTS = "checkpoints"
DIVERGENCE = "divergence.json"
LOCK = "lock"
_HELD = "lock.held"
"""Lock file used instead of `LOCK` on storage without `flock`."""
OWNER = "process.json"
LOSS_VALUES = "loss_values"
"""Entry of `CONFIG`. Runs of 0.6.0 and earlier do not have it, and only warn of a changed function."""
LIBRARY = "library"
"""Entry of `CONFIG` that identifies the library with which the run began."""
CHECKSUM = re.compile(r'"(.*float\d*\[.*\]) crc32 \w+" -> "\1 crc32 \w+"$')
"""Matches a difference between two float arrays that are recorded only as checksums."""


AFTER_A_CHANGE = (
    "Use another folder, or undo the change. To keep the stored steps and continue with the change, pass "
    "on_change='continue' (--on-change continue)"
)


class ConfigMismatch(ValueError):  # noqa: N818  (it names what was found)
    """A run folder holds a run with a different configuration.

    The message names each difference.
    """


class OldRule(ConfigMismatch):
    """A run began by a rule that has been corrected since, and the call does not name that rule."""

    def __init__(self, folder: Path, old_values: Mapping[str, Any]) -> None:
        """Say how to continue with the run in `folder`, or with the correction."""
        given = " ".join(f"{name}={value!r}" for name, value in old_values.items())
        flag = "--problem-set" if "intercept" in old_values else "--set"
        super().__init__(
            f"{folder} was begun by an earlier version, with a rule that has been corrected since. To continue by the "
            f"old rule, give {given}, on the command line with {flag}; for the corrected one, use another folder"
        )


class NewerFormat(ValueError):  # noqa: N818  (it names what was found)
    """A run folder or checkpoint was stored by a later version of the library."""

    def __init__(self, what: str, found: Any, known: int) -> None:
        """Say that `what` has format `found`, while formats up to `known` are read."""
        super().__init__(
            f"{what} has format {found}; this version of elastic_jax reads formats up to {known}. Install a newer one"
        )


class InUse(ValueError):  # noqa: N818  (it names what was found)
    """Another process is writing to the run folder."""


@contextmanager
def held(folder: Path) -> Iterator[None]:
    """Create the folder if it is missing, and lock out other processes.

    The lock lasts until the block ends or this process dies. On storage without
    `flock`, a file marks the folder as locked. That file stays behind if the process is
    killed, and then has to be deleted by hand.

    Raises:
        InUse: another process holds the lock. The message names that process.
    """
    import filelock  # here, so that a run without a folder does not need it

    folder.mkdir(parents=True, exist_ok=True)
    has_flock = files.has_flock(folder)
    owner = folder / OWNER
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


@contextmanager
def opened(folder: Path, records: Records | Mapping[str, Any], mesh: Mesh | None) -> Iterator[None]:
    """Lock the folder and call `open_folder`, in the process that writes.

    The other processes check that they see the writer's files.

    Raises:
        ValueError: `held` or `open_folder` failed, or this process does not see the
            files of the writing process.
    """
    if processes.writes(mesh):
        with held(folder):
            open_folder(folder, records)
            processes.exchange(mesh, (0,))
            yield
        return
    processes.exchange(mesh, (0,))
    if not files.is_visible(folder / CONFIG, wait=True):
        raise ValueError(
            f"run_dir = {folder} is not what process 0 sees there; it must be on storage that all processes share"
        )
    yield


def open_folder(folder: Path, config: Records | Mapping[str, Any]) -> None:
    """Create a run folder or check its stored configuration; then write `config`.

    Args:
        folder: the run folder, which is created if it does not exist.
        config: the records of the run, or plain data. Only the settings in
            `run_records.MAY_CHANGE` may differ from the earlier start.

    Raises:
        ConfigMismatch: the configurations differ. The message names each value that
            differs, as 'path: old -> new'.
        NewerFormat: the folder was written by a later version.
        ValueError: the stored configuration cannot be read.
    """
    folder.mkdir(parents=True, exist_ok=True)
    run = config.whole() if isinstance(config, Records) else dict(config)
    path = folder / CONFIG
    environment = {"commit": provenance.commit(), "machine": provenance.machine(), "versions": provenance.versions()}
    if users_files := _users_files(config.config if isinstance(config, Records) else config):
        environment["files"] = users_files
    record: dict[str, Any] = {"format": FORMAT, "run": run, "environment": environment}

    stored = read_config(path)
    sums = config.checksums if isinstance(config, Records) else {}
    old_sums = {} if stored is None else stored.get("checksums", {})
    record["checksums"] = changes.merge_checksums(old_sums, sums)
    if stored is None and isinstance(config, Records):
        record |= {LOSS_VALUES: config.measure_loss(), LIBRARY: changes.library_checksum()}
    if stored is not None:
        record |= {name: stored[name] for name in (LOSS_VALUES, LIBRARY) if name in stored}
        _check_same_config(folder, stored, record, config)
        if isinstance(config, Records):
            _check_same_functions(folder, stored, environment, config)
        earlier = stored.get("earlier_environments", [])
        if stored["environment"] != environment:
            earlier = [*earlier, stored["environment"]]
        _warn_environment_changed(folder, stored, record)
        if earlier:
            record["earlier_environments"] = earlier
    write_atomically(path, json.dumps(record, indent=2, default=repr) + "\n")


def _users_files(config: Mapping[str, Any]) -> dict[str, str]:
    """Return {name: checksum} of the Python files of --algorithm and --problem."""
    names = [str(config.get(flag)) for flag in ("algorithm", "problem")]
    modules = [sys.modules.get(Path(name).stem if name.endswith(".py") else name) for name in names if "." in name]
    paths = [Path(file) for module in modules if (file := getattr(module, "__file__", None))]
    return {path.name: files.checksum(path) for path in paths if path.is_file()}


_WITHOUT_SETTING = {
    "own_loaders": "Its seeds share one loader; to continue with that, pass share_batches=True",
    "master_weights": "Its state is in half precision; to continue with that, pass "
    "algorithm._replace(pure_half_precision=True), or --set pure_half_precision=True",
}
"""{setting: how to continue a stored run that does not have it}."""


def _check_same_config(
    folder: Path, stored: Mapping[str, Any], record: Mapping[str, Any], records: Records | Mapping[str, Any]
) -> None:
    if isinstance(records, Records):
        mismatches, old_values = resuming.obstacles(stored, records, record["run"])
        if old_values:
            raise OldRule(folder, old_values)
    else:
        mismatches = list(differences(without_changeable(stored["run"]), without_changeable(to_plain_data(records))))
    if not (mismatches := _drop_repeated(mismatches)):
        return

    lines = "\n  ".join(mismatches)
    for setting, way_on in _WITHOUT_SETTING.items():
        if any(line.startswith(setting) for line in mismatches) and not stored["run"].get(setting):
            lines += f"\n{way_on}"
    if any(line.startswith("data") for line in mismatches) and _may_be_filled(stored):
        lines += "\nIts short shards may have been filled from the largest; only version 0.6.0 can finish such a run"
    may_be_rounding = not _rounds_alike(stored["environment"], record["environment"]) and all(
        map(CHECKSUM.search, mismatches)
    )
    if may_be_rounding and stored.get(LOSS_VALUES) and isinstance(records, Records):
        values = records.measure_loss()
        may_be_rounding = values is None or loss_values.agree(stored[LOSS_VALUES], values, loss_values.LOOSE)
    if not may_be_rounding:
        raise ConfigMismatch(
            f"{folder} holds a run with another configuration; use another folder, or the old settings:\n  {lines}"
        )
    _warn(
        f"{folder} was started on another machine or with other versions, and these arrays are not bit for bit the "
        f"same as then; make sure that only rounding differs:\n  {lines}"
    )


def _may_be_filled(stored: Mapping[str, Any]) -> bool:
    """Return whether a record is of a version that moved examples after the draw, and of such a split."""
    return (
        LOSS_VALUES not in stored and re.search(r"\b(dirichlet|two_classes)\b", json.dumps(stored["run"])) is not None
    )


def _check_same_functions(folder: Path, stored: Mapping[str, Any], new: Mapping[str, Any], records: Records) -> None:
    """Refuse data and functions that have changed. Warn if the cause may be another version of the library."""
    old = stored["environment"]
    changed = changes.find_changes(stored.get("checksums", {}), records.checksums)
    if changes.BATCHES in changed and _rounds_alike(old, new):
        raise ConfigMismatch(
            f"{folder} holds a run with other data: {changes.BATCHES} differ; use another folder, or the old data"
        )
    if records.on_change == "continue":
        return

    if LOSS_VALUES in stored:
        changed = _apart_from_rewriting(changed, stored, records)
        if changed and (
            stored.get(LIBRARY) == changes.library_checksum() or {changes.LOSS, changes.FIRST_BATCH} & {*changed}
        ):
            raise ConfigMismatch(
                f"these have changed since the run in {folder} began: {'; '.join(changed)}. {AFTER_A_CHANGE}"
            )
    if changed:
        is_same = all(old.get(name) == new[name] for name in ("commit", "machine", "versions"))
        _warn(
            f"these have changed since the run in {folder} began: {'; '.join(changed)}. Its results are kept; if it "
            "now computes something else, delete that folder or use another one"
            + ("" if is_same else ". The cause may also be the other machine, or other versions")
        )


def _apart_from_rewriting(changed: list[str], stored: Mapping[str, Any], records: Records) -> list[str]:
    """Return what has changed, with the loss judged by its values wherever its checksum is not the same."""
    old_sum, new_sum = (sums.get(changes.LOSS) for sums in (stored["checksums"], records.checksums))
    old_batch, new_batch = (sums.get(changes.FIRST_BATCH) for sums in (stored["checksums"], records.checksums))
    if old_sum == new_sum or old_batch != new_batch or stored[LOSS_VALUES] is None:
        return changed
    if (values := records.measure_loss()) is None:
        return changed
    tolerance = loss_values.TIGHT if changes.LOSS in changed else loss_values.LOOSE
    if not loss_values.agree(stored[LOSS_VALUES], values, tolerance):
        return list(dict.fromkeys([changes.LOSS, *changed]))
    # a rewritten loss also changes the checksums of the step and the metrics that call it
    return [] if changes.LOSS in changed else changed


def _warn(message: str) -> None:
    """Warn at the line that calls `open_folder`."""
    warnings.warn(message, stacklevel=4)


def _drop_repeated(mismatches: Iterable[str]) -> list[str]:
    """Drop repeated differences: metrics record the problem's arguments again."""
    firsts: dict[tuple[str, str], str] = {}
    for line in mismatches:
        path, _, change = line.partition(": ")
        firsts.setdefault((path.rpartition(".")[2], change), line)
    return list(firsts.values())


def _rounds_alike(old: Mapping[str, Any], new: Mapping[str, Any]) -> bool:
    """Return whether a program gives bit-identical results in both environments."""
    same_versions = all(old.get("versions", {}).get(name) == new.get("versions", {}).get(name) for name in NUMERIC)
    return same_versions and old.get("machine") == new.get("machine")


def fingerprint(tree: PyTree) -> list[str]:
    """Return, for each leaf, its path and checksum, so that a change of values is noticed.

    The result does not depend on where the leaves are, nor on whether the padding of
    shards is stored. If leaves are split over processes, all processes must call this
    function.
    """
    leaves = jax.tree.leaves_with_path(packing.map_packed(packing.Packed.checksums, tree))
    sums = [(path, leaf if isinstance(leaf, str) else checksums.checksum_copies(leaf)[0]) for path, leaf in leaves]
    return [f"{jax.tree_util.keystr(path)} {text}".strip() for path, text in sums]


def write_atomically(path: Path, text: str) -> None:
    """Write a file so that it always has the complete old or the complete new text."""
    draft = path.with_suffix(path.suffix + ".tmp")
    with draft.open("w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    draft.replace(path)


def read_config(path: Path) -> dict[str, Any] | None:
    """Return the recorded configuration of a run folder; None if there is none yet."""
    if not files.is_visible(path):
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


def drop_newer_metrics(metrics: dict[str, Any], run_dir: Path | str | None, *newer: str) -> dict[str, Any]:
    """Leave out the `newer` metrics that a stored run began without.

    A resumed run has to keep its metrics.
    """
    record = None if run_dir is None else read_run_record(arguments.folder("run_dir", run_dir))
    stored = metrics if record is None else record.get("metrics", {})
    return {name: metric for name, metric in metrics.items() if name in stored or name not in newer}


def read_run_record(folder: Path | None) -> dict[str, Any] | None:
    """Return the entry "run" of a folder's configuration.

    The result is None without a folder, or if the folder does not hold a run yet.
    """
    config = None if folder is None else read_config(folder / CONFIG)
    return None if config is None else config["run"]


def _warn_environment_changed(folder: Path, old: Mapping[str, Any], new: Mapping[str, Any]) -> None:
    """Warn if a run resumes with edited files, other package versions or other devices.

    Other versions or devices may round differently.
    """
    old_checksums = {} if LOSS_VALUES in old else old["environment"].get("files", {})
    for name, checksum in new["environment"].get("files", {}).items():
        if old_checksums.get(name, checksum) != checksum:
            _warn(
                f"{name} has been edited since it was used for {folder}, whose results are kept; if it computes "
                "something else, delete that folder or give another --run-dir"
            )

    before = old["environment"].get("versions", {})
    now = new["environment"]["versions"]
    changed = [f"{name} {before[name]} -> {now[name]}" for name in NUMERIC if before.get(name, now[name]) != now[name]]
    for name, unit in (("num_devices", "devices"), ("devices_per_worker", "devices per worker")):
        first, second = (record["run"].get(name) or 1 for record in (old, new))
        if first != second:
            changed.append(f"{first} -> {second} {unit}")
    old_backend = old["run"].get("backend")
    new_backend = new["run"].get("backend")
    if old_backend not in (None, new_backend):
        changed.append(f"{old_backend} -> {new_backend}")
    if changed:
        _warn(
            f"{folder} continues with other versions or devices than before, so that rounding may differ: "
            f"{', '.join(changed)}. So a change inside one of your functions may go unnoticed"
        )


NUMERIC = ("jax", "jaxlib", "optax")
"""Packages whose version can change the rounding of results."""
