"""JAX's cache of compiled programs: one folder per processor, complete entries, limited in size, and private."""

import os
import stat
import subprocess
import sys
import zlib
from pathlib import Path

import pytest
import zstandard
from commands import exit_status

from elastic_jax import processes
from elastic_jax._core import compilation_cache

pytestmark = [pytest.mark.slow, pytest.mark.ci]


HALF = len(zlib.compress(bytes(range(256)))) // 2


def write(folder, name, entry, age=0):
    path = folder / f"{name}-cache"
    path.write_bytes(entry)
    if age:
        seconds = path.stat().st_mtime - age
        os.utime(path, (seconds, seconds))
    return path


@pytest.mark.parametrize("pack", [zlib.compress, zstandard.compress])
def test_a_truncated_entry_is_deleted_and_complete_ones_stay(tmp_path, pack):
    """A killed process can leave a truncated entry, which JAX would try to read again and again."""
    folder = compilation_cache.prepare_folder(tmp_path)
    whole = write(folder, "whole", pack(bytes(range(256))))
    half = write(folder, "half", pack(bytes(range(256)))[:HALF])
    other = write(folder, "other", b"no entry").rename(folder / "notes.txt")
    assert compilation_cache.prepare_folder(tmp_path) == folder
    assert whole.exists()
    assert not half.exists()
    assert other.exists()


def test_only_new_entries_are_read(tmp_path, monkeypatch):
    """The folder may hold a gigabyte."""
    folder = compilation_cache.prepare_folder(tmp_path)
    read = []
    monkeypatch.setattr(compilation_cache, "_can_be_unpacked", lambda entry: read.append(entry) or True)
    write(folder, "first", b"first")
    compilation_cache.prepare_folder(tmp_path)
    assert read == [b"first"]
    write(folder, "second", b"second")
    os.utime(folder / "first-cache", (1, 1))
    compilation_cache.prepare_folder(tmp_path)
    assert read == [b"first", b"second"]


def test_the_least_recently_used_entries_are_deleted_first(tmp_path, monkeypatch):
    """Each entry counts at least `MIN_BYTES`."""
    monkeypatch.setattr(compilation_cache, "MAX_BYTES", 2 * compilation_cache.MIN_BYTES)
    folder = compilation_cache.prepare_folder(tmp_path)
    paths = [write(folder, str(age), zlib.compress(b""), age=age) for age in (300, 100, 200)]
    compilation_cache.prepare_folder(tmp_path)
    assert [path.exists() for path in paths] == [False, True, True]


def test_a_huge_entry_does_not_replace_the_others(tmp_path, monkeypatch):
    """It is the newest one, so the others would be deleted first."""
    monkeypatch.setattr(compilation_cache, "MAX_BYTES", 2 * compilation_cache.MIN_BYTES)
    folder = compilation_cache.prepare_folder(tmp_path)
    old = write(folder, "old", zlib.compress(b""), age=100)
    huge = write(folder, "huge", zlib.compress(bytes(2 * compilation_cache.MIN_BYTES), level=0))
    compilation_cache.prepare_folder(tmp_path)
    assert old.exists()
    assert not huge.exists()


def test_another_processor_has_another_folder(tmp_path, monkeypatch):
    """It cannot execute programs that were compiled for another one."""
    folder = compilation_cache.prepare_folder(tmp_path)
    monkeypatch.setattr(compilation_cache.platform, "machine", lambda: "another")
    assert compilation_cache.prepare_folder(tmp_path) != folder


def kept_by(tmp_path, **environment):
    """Return the cache folder that `keep_by_default` sets in a new process."""
    program = (
        "import os; from elastic_jax._core import compilation_cache as c; c.keep_by_default();"
        "print(os.environ.get('JAX_COMPILATION_CACHE_DIR'))"
    )
    own = {name: value for name, value in os.environ.items() if not name.startswith("JAX_")}
    own |= {"HOME": str(tmp_path), "XDG_CACHE_HOME": "", **environment}
    ran = subprocess.run([sys.executable, "-c", program], env=own, capture_output=True, text=True, check=True)
    return ran.stdout.strip()


def test_the_users_settings_take_precedence(tmp_path):
    """By default programs are in the user's cache folder.

    JAX's environment variables can choose another one or none.
    """
    home = tmp_path / ".cache" / "elastic_jax" / "compiled"
    assert Path(kept_by(tmp_path)).parent == home
    assert Path(kept_by(tmp_path, XDG_CACHE_HOME=str(tmp_path / "other"))).is_relative_to(tmp_path / "other")
    assert kept_by(tmp_path, JAX_COMPILATION_CACHE_DIR="/my/own") == "/my/own"
    assert kept_by(tmp_path, JAX_ENABLE_COMPILATION_CACHE="false") == "None"


def test_a_home_that_is_not_writable_is_accepted(tmp_path):
    """Without a cache, programs are compiled each time."""
    (tmp_path / ".cache").write_text("a file")
    assert kept_by(tmp_path) == "None"


@pytest.fixture
def kept(tmp_path, monkeypatch):
    """Return a function that gives the folder that `keep_by_default` sets, as in a new process with this home."""
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path)})
    monkeypatch.setattr(compilation_cache, "sys", type("Process", (), {"modules": {}, "platform": sys.platform}))

    def folder():
        compilation_cache.keep_by_default()
        chosen = os.environ.pop("JAX_COMPILATION_CACHE_DIR", None)
        return chosen and Path(chosen)

    return folder


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


def test_new_folders_are_private_with_any_umask(kept):
    before = os.umask(0)
    try:
        folder = kept()
    finally:
        os.umask(before)
    assert [mode(place) for place in (folder, *folder.parents[:3])] == [0o700] * 4


def test_a_folder_that_others_could_read_is_closed_and_keeps_its_programs(kept):
    folder = kept()
    entry = write(folder, "old", zlib.compress(b""))
    for place in (folder, folder.parent):
        place.chmod(0o755)
    assert kept() == folder
    assert (mode(folder), mode(folder.parent), entry.exists()) == (0o700, 0o700, True)


@pytest.mark.parametrize("level", range(5))
@pytest.mark.parametrize("permissions", [0o777, 0o770, 0o702])
def test_a_folder_that_others_can_change_is_not_used(level, permissions, kept, monkeypatch):
    monkeypatch.setattr(compilation_cache, "_is_own_group", lambda _: False)
    folder = kept()
    place = [folder, *folder.parents][level]
    place.chmod(permissions)
    with pytest.warns(UserWarning, match=f"write to {place};"):
        assert kept() is None
    assert mode(place) == permissions


@pytest.mark.parametrize("permissions", [0o1777, 0o775])
def test_a_sticky_folder_and_a_private_group_are_accepted_only_above_the_cache(permissions, kept, monkeypatch):
    monkeypatch.setattr(compilation_cache, "_is_own_group", lambda _: True)
    folder = kept()
    folder.parents[2].chmod(permissions)
    assert kept() == folder
    folder.chmod(permissions)
    with pytest.warns(UserWarning, match="delete it"):
        assert kept() is None


@pytest.mark.parametrize("level", range(5))
def test_a_folder_of_another_user_is_not_used(level, kept, monkeypatch):
    folder = kept()
    place, real = [folder, *folder.parents][level], Path.lstat

    def lstat(path):
        status = real(path)
        return os.stat_result((*status[:4], status.st_uid + (path == place), *status[5:]))

    monkeypatch.setattr(Path, "lstat", lstat)
    with pytest.warns(UserWarning, match=rf"{place} .*another user"):
        assert kept() is None


def test_a_link_is_followed_and_its_target_is_checked(kept, tmp_path):
    target = tmp_path / "scratch" / "mine"
    target.mkdir(parents=True)
    (tmp_path / ".cache").symlink_to(target)
    target.parent.chmod(0o777)
    with pytest.warns(UserWarning, match=r"write to .*scratch;"):
        assert kept() is None
    assert list(target.iterdir()) == []
    target.parent.chmod(0o755)
    target.chmod(0o755)
    assert kept().is_relative_to(target)


def test_a_read_only_folder_is_not_used(kept):
    folder = kept()
    folder.chmod(0o555)
    assert kept() is None
    assert mode(folder) == 0o555


@pytest.mark.parametrize("relative", [".", "cache", "~/other", "gs://bucket"])
def test_a_relative_cache_home_is_ignored(relative, kept, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.environ["XDG_CACHE_HOME"] = relative
    assert kept().is_relative_to(tmp_path / ".cache")
    assert os.listdir() == [".cache"]


@pytest.mark.parametrize("flags", [[], ["--distributed"], ["--num-processes", 2, "--process", 1]])
def test_several_processes_have_no_cache_by_default(flags, kept, monkeypatch):
    def stop(*_, **__):
        raise KeyboardInterrupt

    monkeypatch.setattr(processes, "start", stop)
    assert exit_status("train", "--algorithm", "none", "--problem", "quadratic", *flags) == (130 if flags else 2)
    assert ("JAX_COMPILATION_CACHE_DIR" in os.environ) == (not flags)


def test_benchmarks_have_no_cache_by_default(kept):
    """A row that was measured before would show the time to load its program as the time to compile it."""
    assert exit_status("bench", "--rounds", 0) == 2
    assert "JAX_COMPILATION_CACHE_DIR" not in os.environ
