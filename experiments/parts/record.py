"""Store finished pieces of work in the run folder, so that an interrupted experiment can be resumed.

The folder holds the configuration, which must be the same when it is opened again, and one file for each finished
piece. A piece is written completely or not at all.
"""

from __future__ import annotations

import json
import os
import time
import warnings
import zipfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import asdict, fields, is_dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from elastic_jax import processes
from elastic_jax._io import files
from elastic_jax.run._storage.run_folder import write_atomically

CONFIG = "config.json"
INPUTS = "inputs.json"
PIECES = "pieces"
SECONDS = "_seconds"
FORMERLY = "formerly"
"""Key in the metadata of a field that corrects a result: the value with which folders without the field were made."""
FORMER_SMOKE = "former_smoke"
"""Key in the metadata of a field: a value that size smoke had before, with which its folders continue."""

Config = TypeVar("Config")
_is_reading: ContextVar[bool] = ContextVar("is_reading", default=False)


def open_folder(run_dir: Path, config: Config, *, size: str) -> Config:
    """Create the folder and write `config`, a dataclass; raise `ValueError` if it holds results of another one.

    Fields that are missing in a stored record are taken to have had their defaults, or their values `FORMERLY`. If a
    size has got another set-up, the method `config.replaced()` returns the configuration that it had before.

    Returns:
        The configuration to run with: `config`, except that a folder with a value `FORMERLY`, or with the replaced
        configuration, keeps it, with a warning.
    """
    files.check_local("run_dir", run_dir)
    given: Any = config
    described, defaults = _described(given, size), _described(type(given)(), size)
    former = {each.name: each.metadata[FORMERLY] for each in fields(given) if FORMERLY in each.metadata}
    if size == "smoke":
        former |= {each.name: each.metadata[FORMER_SMOKE] for each in fields(given) if FORMER_SMOKE in each.metadata}
    path = run_dir / CONFIG
    if path.exists() and (run_dir / PIECES).exists():
        try:
            found = _filled(json.loads(path.read_text(encoding="utf-8")), defaults | former)
        except ValueError as error:
            raise ValueError(f"{path} is damaged ({error}); give another --run-dir") from error
        replaced = given.replaced() if hasattr(given, "replaced") else None
        as_stored = json.loads(json.dumps(former))
        old = {name: value for name, value in as_stored.items() if found.get(name) == value != described[name]}
        if (
            replaced
            and old
            and described | old != found
            and _is_of_either(found, described, _described(replaced, size))
        ):
            replaced = restored(given, found)  # a value of --set has since become the size's own
        if replaced is not None and described != found == _described(replaced, size):
            warnings.warn(
                f"{run_dir} was started with an earlier set-up of size {size} and continues with it, see its {CONFIG}; "
                "for the current set-up, give another --run-dir",
                stacklevel=2,
            )
            return open_folder(run_dir, replaced, size=size)
        described |= old
        names = sorted(name for name in {*found, *described} if found.get(name) != described.get(name))
        if names:
            differences = ", ".join(f"{name} = {found.get(name)} there, {described.get(name)} now" for name in names)
            raise ValueError(f"{run_dir} holds a run with another configuration: {differences}; give another --run-dir")
        for name, value in old.items():
            warnings.warn(
                f"{run_dir} was started with {name} = {value!r} and continues with it; for the corrected "
                f"{name} = {getattr(config, name)!r}, give another --run-dir",
                stacklevel=2,
            )
        config = replace(given, **{name: former[name] for name in old}) if old else config
    (run_dir / PIECES).mkdir(parents=True, exist_ok=True)
    write_atomically(path, json.dumps(described, indent=2) + "\n")
    return config


@contextmanager
def watching_inputs(run_dir: Path) -> Iterator[None]:
    """Warn if a file that an earlier start has read has changed; record the user's files that are read within."""
    path = run_dir / INPUTS
    try:
        sums: dict[str, str] = dict(json.loads(path.read_text(encoding="utf-8"))) if path.exists() else {}
    except (ValueError, TypeError) as error:
        raise ValueError(f"{path} is damaged ({error}); remove it, and it is written again") from error
    for name, old in sums.items():
        if os.path.isfile(name) and files.checksum(Path(name)) != old:
            warnings.warn(
                f"{name} has changed since it was used for {run_dir}, whose results are kept; for those of the new "
                "content, give another --run-dir",
                stacklevel=3,
            )

    def note(read: Path) -> None:
        if str(read) not in sums:
            sums[str(read)] = files.checksum(read)
            write_atomically(path, json.dumps(sums, indent=2) + "\n")

    token = files.on_input.set(note)
    try:
        yield
    finally:
        files.on_input.reset(token)


@contextmanager
def only_reading() -> Iterator[None]:
    """Make a missing piece a `ValueError`, instead of computing it."""
    token = _is_reading.set(True)
    try:
        yield
    finally:
        _is_reading.reset(token)


def restored(like: Any, stored: Any) -> Any:
    """Return the content of config.json as a configuration with the dataclasses of `like`."""
    if isinstance(stored, list):
        return tuple(restored(None, each) for each in stored)
    if not isinstance(stored, dict) or not is_dataclass(like):
        return stored
    kind: Any = type(like)
    known = {each.name: each.metadata[FORMERLY] for each in fields(like) if FORMERLY in each.metadata} | stored
    return kind(**{name: restored(value, known[name]) for name, value in vars(like).items() if name in known})


def _described(config: Any, size: str) -> Any:
    """Return a configuration as it is read from its file."""
    return json.loads(json.dumps({"size": size, **asdict(config)}))


def _is_of_either(found: Any, first: Any, second: Any) -> bool:
    """Return whether each field has the value of one of two configurations."""
    if all(isinstance(each, dict) for each in (found, first, second)):
        return all(_is_of_either(value, first.get(name), second.get(name)) for name, value in found.items())
    return found in (first, second)


def _filled(found: Any, defaults: Any) -> Any:
    """Add the defaults of all missing fields to `found`, also in nested dataclasses."""
    if not (isinstance(found, dict) and isinstance(defaults, dict)):
        return found
    return defaults | {name: _filled(value, defaults.get(name)) for name, value in found.items()}


def kept(run_dir: Path, name: str, compute: Callable[[], Mapping[str, np.ndarray]]) -> dict[str, np.ndarray]:
    """Return `compute()`, or read it from the folder if it was computed before.

    Raises:
        ValueError: if the stored file is damaged, or this process does not see it.
    """
    path = run_dir / PIECES / f"{name}.npz"
    if _is_reading.get() and not path.exists():
        raise ValueError(f"{path} is missing, so the figure needs training; elastic-jax reproduce does both")
    mesh = processes.get_default_mesh()
    if not processes.exchange(mesh, (path.exists(),))[0, 0]:  # several processes compute it together
        start = time.perf_counter()
        found = compute()
        if processes.writes(mesh):
            unfinished = path.with_suffix(".unfinished")
            with unfinished.open("wb") as file:
                np.savez(file, **{**found, SECONDS: np.asarray(time.perf_counter() - start)})  # type: ignore[arg-type]  # a stub's flaw
            unfinished.rename(path)
        processes.exchange(mesh, (0,))
    if not processes.writes(mesh) and not files.is_visible(path, wait=True):
        raise ValueError(f"only process 0 sees {path.resolve()}; --run-dir must be on storage that all processes share")
    try:
        with path.open("rb") as piece, np.load(piece) as stored:
            return {key: stored[key] for key in stored.files if key != SECONDS}
    except (ValueError, OSError, EOFError, zipfile.BadZipFile) as error:
        raise ValueError(f"{path} is damaged ({error}); remove it, and it is computed again") from error


def kept_seeds(
    run_dir: Path, name: str, num_seeds: int, compute: Callable[[int], Mapping[str, np.ndarray]]
) -> dict[str, np.ndarray]:
    """Return `compute(number)` of all seeds, stacked: [S, ...]. Each seed is a piece of its own, NAME_0, NAME_1, ..."""
    seeds = [kept(run_dir, f"{name}_{number}", partial(compute, number)) for number in range(num_seeds)]
    return {key: np.stack([seed[key] for seed in seeds]) for key in seeds[0]}


def seconds(run_dir: Path) -> float:
    """Return the seconds that all pieces of the folder took together."""
    total = 0.0
    for path in sorted((run_dir / PIECES).glob("*.npz")):
        with np.load(path) as stored:
            total += float(stored[SECONDS]) if SECONDS in stored.files else 0.0
    return total
