"""Manage the folders in which JAX keeps compiled programs for later processes.

The command

    python -m elastic_jax._core.compilation_cache FOLDER

prepares a folder inside FOLDER for this machine's processor, and prints its path for
JAX_COMPILATION_CACHE_DIR.

JAX executes whatever it finds in the cache. So the folder is created with mode 0700,
and an existing folder that other users could only read is closed to them. A folder is
not used if another user could write to it or replace it.
"""

import contextlib
import hashlib
import importlib
import os
import platform
import stat
import sys
import warnings
import zlib
from collections.abc import Callable
from pathlib import Path

MAX_BYTES = 2**30
"""Largest total size of the entries in a folder."""
MAX_SHARE = 0.25
"""Largest share of `MAX_BYTES` that one entry may take.

A program with large arrays as constants would otherwise evict thousands of entries.
"""
MIN_BYTES = 2**15
"""Smallest size that is counted for an entry.

This limits a folder to 32,768 small files.
"""
SUFFIX = "-cache"
"""Suffix of every entry."""
XLA_CACHES = "JAX_PERSISTENT_CACHE_ENABLE_XLA_CACHES"
"""JAX's variable that says which of XLA's own caches are kept alongside the programs."""
_held_locks: list[object] = []


class UnsafeFolderError(PermissionError):
    """Another user could put a program into the folder, which JAX would then execute."""


def keep_by_default() -> None:
    """Make JAX keep this process's programs in the user's cache folder.

    Call this function before JAX is imported. JAX's environment variables take
    precedence: JAX_COMPILATION_CACHE_DIR chooses another folder, and
    JAX_ENABLE_COMPILATION_CACHE=false turns the cache off.

    The cache is not used if the folder is read-only. If another user could change the
    folder, the cache is not used either, and a warning says so.
    """
    is_off = os.environ.get("JAX_ENABLE_COMPILATION_CACHE", "").lower() in ("0", "false", "f", "no", "n", "off")
    if is_off or "JAX_COMPILATION_CACHE_DIR" in os.environ or "jax" in sys.modules:
        return

    # the XDG specification declares relative paths invalid: they would find programs in whatever folder one works in
    caches = [Path(os.environ.get("XDG_CACHE_HOME", "")), Path(os.path.expanduser("~/.cache"))]
    cache = next(filter(Path.is_absolute, caches), None)
    if cache is None:
        return
    try:
        folder = prepare_folder(cache / "elastic_jax" / "compiled")
    except UnsafeFolderError as error:
        warnings.warn(
            f"compiled programs are not cached: {error}. Or set XDG_CACHE_HOME to a folder of your own, or "
            "JAX_ENABLE_COMPILATION_CACHE=false",
            stacklevel=2,
        )
        return
    except OSError:  # a home that is missing or read-only
        return

    os.environ["JAX_COMPILATION_CACHE_DIR"] = str(folder)
    # also keep small programs, since a run has dozens
    os.environ.setdefault("JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS", "0")
    if XLA_CACHES not in os.environ:
        _claim_autotuning(folder)


def guard_autotuning() -> None:
    """Keep XLA from storing which kernels were fastest on a GPU, unless this process has claimed that."""
    if not _held_locks:
        os.environ.setdefault(XLA_CACHES, "none")


def _claim_autotuning(folder: Path) -> None:
    """Try to become the process that stores the results of autotuning, as JAX does by default.

    Processes that write these results at the same time are reported to crash. So only
    the one that holds a lock does, and none under Slurm, whose nodes may not see each
    other's locks.
    """
    import filelock

    if "SLURM_JOB_ID" in os.environ:
        return
    lock = filelock.FileLock(folder.with_name(f"{folder.name}.autotuning"), timeout=0)
    with contextlib.suppress(OSError, NotImplementedError):  # it is held, or this file system does not support locks
        lock.acquire()
        _held_locks.append(lock)


def prepare_folder(parent: Path) -> Path:
    """Return the cache folder in `parent` for this machine's processor.

    Broken entries are removed first, and the size of the folder is limited. Only the
    user has access to the folder, and links in its path are resolved.

    Each kind of processor has its own folder, because clusters share home directories,
    and a program may use instructions that other processors do not have.

    Raises:
        UnsafeFolderError: another user could change the folder.
        OSError: the folder cannot be created, or is read-only.
    """
    folder = _create_private_folder(parent.absolute() / _processor_name())
    stamp = folder.with_name(f"{folder.name}.checked")
    last_check = stamp.stat().st_mtime_ns if stamp.exists() else 0
    if folder.stat().st_mtime_ns >= last_check:  # there are new entries
        new_stamp = folder.with_name(f"{folder.name}.{os.getpid()}")
        new_stamp.touch()  # before checking, to get the time from the clock of the file system
        _remove_broken_and_old(folder, last_check)
        new_stamp.replace(stamp)
    return folder


def _create_private_folder(path: Path) -> Path:
    """Create a folder, or restrict an existing one, so that only the user has access.

    Return the folder's real path.
    """
    folder = Path(os.path.realpath(path))
    for level in (*reversed(path.parents), path):
        if os.path.lexists(level):
            _check_safe(level, is_cache=False)
    # from the top, so that nothing is created in another user's folder
    for level in (*reversed(folder.parents), folder):
        if not level.is_dir():
            level.mkdir(mode=0o700, exist_ok=True)
        _check_safe(level, is_cache=level in (folder, folder.parent))
    for level in (folder.parent, folder):
        if not (level.stat().st_mode & stat.S_IWUSR and os.access(level, os.W_OK)):  # root has access despite the mode
            raise PermissionError(f"{level} is read-only")
    for level in (folder.parent, folder) if folder == path else (folder,):  # a link may lead into any folder
        if level.stat().st_mode & 0o077:  # earlier versions let all users read
            level.chmod(0o700)
    return folder


def _check_safe(path: Path, *, is_cache: bool) -> None:
    """Raise an `UnsafeFolderError` if `path` lets another user change the cache.

    That user could write to a folder of the cache, or replace a folder below `path`.
    """
    if sys.platform == "win32":  # its permissions are not in the mode, and a user's profile is private
        return
    status = path.lstat()
    if status.st_uid != os.geteuid() and (is_cache or status.st_uid != 0):
        raise UnsafeFolderError(f"{path} belongs to another user")
    if stat.S_ISLNK(status.st_mode) or not status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        return
    if is_cache:  # closing it is not enough, since it may have their programs already
        raise UnsafeFolderError(f"others can write to {path}; delete it")
    is_sticky = status.st_mode & stat.S_ISVTX  # as in /tmp, where only its owner can rename an entry
    if not is_sticky and (status.st_mode & stat.S_IWOTH or not _is_own_group(status.st_gid)):
        raise UnsafeFolderError(f"others can write to {path}; forbid that with chmod go-w")


def _is_own_group(group_id: int) -> bool:
    """Return whether this is the user's private group.

    Systems with private groups let the group write by default.
    """
    import grp  # only on Unix
    import pwd

    try:
        user = pwd.getpwuid(os.geteuid())
        group = grp.getgrgid(group_id)
    except KeyError:
        return False
    return group_id == user.pw_gid and {group.gr_name, *group.gr_mem} == {user.pw_name}


def _remove_broken_and_old(folder: Path, last: int) -> None:
    """Delete broken and oversized entries, and then the least recently used entries.

    An entry is broken if it cannot be unpacked. Only entries newer than `last` are
    tested. JAX writes an entry in place, so a killed process can leave half an entry,
    which JAX would never replace.
    """
    entries = []
    for path in folder.glob(f"*{SUFFIX}"):
        try:
            status = path.stat()
            is_too_large = status.st_size > MAX_SHARE * MAX_BYTES
            if is_too_large or (status.st_mtime_ns >= last and not _can_be_unpacked(path.read_bytes())):
                path.unlink()
            else:
                entries.append((max(status.st_atime_ns, status.st_mtime_ns), max(status.st_size, MIN_BYTES), path))
        except FileNotFoundError:  # another process has deleted it
            continue

    num_bytes = 0
    for _, size, path in sorted(entries, reverse=True):
        num_bytes += size
        if num_bytes > MAX_BYTES:
            path.unlink(missing_ok=True)


def _can_be_unpacked(entry: bytes) -> bool:
    """Return whether an entry can be decompressed.

    JAX compresses with Zstandard if that is installed, and otherwise with zlib.
    """
    unpack = _zstandard_decompressor() if entry.startswith(b"\x28\xb5\x2f\xfd") else zlib.decompress
    if unpack is None:  # written by another environment, and JAX will not read it in this one
        return True
    try:
        unpack(entry)
    except Exception:  # each module has its own errors
        return False
    return True


def _zstandard_decompressor() -> Callable[[bytes], object] | None:
    for module in ("compression.zstd", "zstandard"):  # Python has the first from 3.14 on
        with contextlib.suppress(ImportError):
            return importlib.import_module(module).decompress
    return None


def _processor_name() -> str:
    """Name this processor by its architecture and a hash of its model and features."""
    kind = platform.processor()
    if (file := Path("/proc/cpuinfo")).is_file():
        names = ("cpu family", "model", "model name", "flags", "Features", "CPU implementer", "CPU part")
        first = file.read_text(encoding="utf-8", errors="replace").partition("\n\n")[0]
        kind = "\n".join(line for line in first.splitlines() if line.partition(":")[0].strip() in names)
    return f"{platform.machine()}-{hashlib.sha256(kind.encode()).hexdigest()[:12]}"


if __name__ == "__main__":
    try:
        print(prepare_folder(Path(sys.argv[1]).expanduser()))
    except OSError as refusal:  # an empty JAX_COMPILATION_CACHE_DIR turns the cache off
        sys.exit(f"compiled programs are not cached: {refusal}")
