"""Store finished pieces of work in the run folder, so that an interrupted experiment can be resumed.

The folder holds the configuration, which must be the same when it is opened again, and one file for each finished
piece. A piece is written completely or not at all. Only the number of seeds may grow; `jobs` distributes the pieces.
"""

import json
import os
import shutil
import time
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import field
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from elastic_jax import processes
from elastic_jax._io import files
from elastic_jax._reports.console import page
from elastic_jax.run._storage.run_folder import held, write_atomically
from experiments.parts import jobs, set_ups
from experiments.parts.set_ups import FORMER_SMOKE as FORMER_SMOKE, FORMERLY as FORMERLY, restored as restored

CONFIG = "config.json"
INPUTS = "inputs.json"
PIECES = "pieces"
EXTENDED = "extended"
"""Name of a file among the pieces, written when a folder gets more seeds.

It holds the suffix for the names of pieces that depend on all seeds.
"""
SECONDS = "_seconds"

Config = TypeVar("Config")
Value = TypeVar("Value")
Arrays = dict[str, np.ndarray]
Compute = Callable[[], Mapping[str, Any]]
_is_reading: ContextVar[bool] = ContextVar("is_reading", default=False)


def added_field(default: Value) -> Value:
    """Return a `Config` field whose default is also its `FORMERLY` value, which older folders keep at every size."""
    return field(default=default, metadata={FORMERLY: default})


def open_folder(run_dir: Path, config: Config, *, size: str) -> Config:
    """Create the folder and write the dataclass `config`. Raise `ValueError` if it holds another config's results.

    A field that is missing from the stored configuration is assumed to have had its
    `FORMERLY` value, or else its default.

    Returns:
        The configuration to run with. This is `config`, unless the folder was started
        with a `FORMERLY` value or with an earlier set-up of its size (see `set_ups`).
        The folder then keeps that value or set-up, with a warning.
    """
    files.check_local("run_dir", run_dir)
    config, _ = _reconcile(run_dir, config, size)  # before anything is written to what may be a foreign folder
    if jobs.options.get().only:
        mesh = processes.get_default_mesh()
        run_dir.mkdir(parents=True, exist_ok=True)
        jobs.warn_of_weak_locks(run_dir)
        with jobs.take_turn(run_dir):
            _, has_grown = _reconcile(run_dir, config, size)  # another job may have come first
            if has_grown and processes.writes(mesh):
                _invalidate_seed_dependent_pieces(run_dir)
            write_atomically(run_dir / CONFIG, json.dumps(set_ups.describe(config, size), indent=2) + "\n")
            (run_dir / PIECES).mkdir(exist_ok=True)
        processes.exchange(mesh, (0,))
    return config


def _reconcile(run_dir: Path, config: Config, size: str) -> tuple[Config, bool]:
    """Return the configuration to run with, and whether it has more seeds than the folder."""
    if (run_dir / CONFIG).exists() and (run_dir / PIECES).exists():
        return set_ups.reconcile(run_dir / CONFIG, config, size)
    return config, False


def _invalidate_seed_dependent_pieces(run_dir: Path) -> None:
    """Set aside the pieces that depend on the number of seeds; raise `InUse` if a job is computing any piece."""
    unfinished = list((run_dir / PIECES).glob(f"*{jobs.RUNNING}"))
    with ExitStack() as locks:
        for folder in unfinished:
            locks.enter_context(held(folder))
    for folder in unfinished:
        shutil.rmtree(folder)
    write_atomically(run_dir / PIECES / EXTENDED, current_name(run_dir, "") + "+")
    page().print(
        f"{run_dir} gets more seeds. Single seeds and searches are kept, so an added seed may be one on which a step "
        "size was chosen. Other pieces are computed again, with a + after their names."
    )


def piece_name(title: str) -> str:
    """Turn a title into a file name, by removing commas and joining its words with underscores."""
    return "_".join(title.replace(",", "").split())


def current_name(run_dir: Path, name: str) -> str:
    """Return `name` with the folder's current suffix, so that it is recomputed whenever the folder gets more seeds."""
    path = run_dir / PIECES / EXTENDED
    return name + path.read_text(encoding="utf-8") if files.is_visible(path) else name


@contextmanager
def watching_inputs(run_dir: Path) -> Iterator[None]:
    """Refuse an input that has changed since an earlier start, and record the user's files read in this context."""
    path = run_dir / INPUTS
    try:
        checksums: dict[str, str] = dict(json.loads(path.read_text(encoding="utf-8"))) if path.exists() else {}
    except (ValueError, TypeError) as error:
        raise ValueError(f"{path} is damaged ({error}); remove it, and it is written again") from error
    for name, old in checksums.items():
        if os.path.isfile(name) and files.checksum(Path(name)) != old:
            raise ValueError(f"{name} has changed since it was used for {run_dir}; use another folder for it")

    def record_input(input_path: Path) -> None:
        if str(input_path) not in checksums and jobs.options.get().only:
            checksums[str(input_path)] = files.checksum(input_path)
            with jobs.take_turn(run_dir):
                write_atomically(path, json.dumps(checksums, indent=2) + "\n")

    with jobs.assigned(files.on_input, record_input):
        yield


def only_reading() -> AbstractContextManager[None]:
    """Return a context in which a missing piece raises a `ValueError` instead of being computed."""
    return jobs.assigned(_is_reading, True)


def kept(run_dir: Path, name: str, compute: Compute, *, is_lasting: bool = False) -> Arrays:
    """Return `compute()`, or read it from the folder if this or another job has computed it.

    Args:
        run_dir: the experiment's run folder.
        name: the name of the piece.
        compute: returns {name: array}. Its runs through `experiments.parts.runs` resume from checkpoints.
        is_lasting: whether the piece stays valid if the folder gets more seeds.

    Raises:
        ValueError: if the stored file is damaged, or this process does not see it.
        jobs.Pending: see `jobs.each`. Outside of `jobs.each`, this function waits for a job that holds the piece.
    """
    path = run_dir / PIECES / f"{name if is_lasting else current_name(run_dir, name)}.npz"
    if _is_reading.get() and not path.exists():
        raise ValueError(f"{path} is missing, so the figure needs training; elastic-jax reproduce does both")
    writes = processes.writes(processes.get_default_mesh())

    def write(work: jobs.Work) -> None:
        earlier_seconds = work.folder / SECONDS
        with suppress(FileNotFoundError):
            work.started_at -= float(earlier_seconds.read_bytes())
        try:
            arrays = {**compute(), SECONDS: time.perf_counter() - work.started_at}
        except KeyboardInterrupt:  # a run raises it for SIGTERM, too
            if writes:
                write_atomically(earlier_seconds, str(time.perf_counter() - work.started_at))
            raise
        if writes:
            files.write_shared(work.folder / "piece.npz", lambda draft: np.savez(draft, **arrays))
            (work.folder / "piece.npz").replace(path)

    jobs.each(jobs.compute_once, [path], [write])
    if not writes and not files.is_visible(path, wait=True):
        raise ValueError(f"only process 0 sees {path.resolve()}; --run-dir must be on storage that all processes share")
    return read(path)


def read(path: Path) -> Arrays:
    """Return the arrays of a piece; raise a `ValueError` if it is damaged."""
    try:
        with path.open("rb") as piece, np.load(piece) as stored:
            return {key: stored[key] for key in stored if key != SECONDS}
    except (ValueError, OSError, EOFError, zipfile.BadZipFile) as error:
        raise ValueError(f"{path} is damaged ({error}); remove it, and it is computed again") from error


def kept_seeds(run_dir: Path, name: str, num_seeds: int, compute: Callable[[int], Mapping[str, np.ndarray]]) -> Arrays:
    """Return `compute(number)` for all seeds, stacked: [S, ...]. Each seed is its own piece: NAME_0, NAME_1, ..."""

    def load_or_compute_seed(number: int) -> Arrays:
        return kept(run_dir, f"{name}_{number}", partial(compute, number), is_lasting=True)

    return stack(jobs.each(load_or_compute_seed, range(num_seeds), has_one_program=True))


def stack(pieces: Sequence[Mapping[str, Any]]) -> Arrays:
    """Stack the arrays of several pieces along a new first axis."""
    return {key: np.stack([piece[key] for piece in pieces]) for key in pieces[0]}


def read_undivided(run_dir: Path, name: str) -> Arrays | None:
    """Return a piece that an earlier version stored whole and that is now split into several; None if it is absent."""
    return kept(run_dir, name, dict) if jobs.exists(run_dir / PIECES / f"{current_name(run_dir, name)}.npz") else None


def seconds(run_dir: Path) -> float:
    """Return the total seconds spent on the folder's pieces. The unsaved time of killed jobs is not counted."""
    total = 0.0
    for path in sorted((run_dir / PIECES).glob("*.npz")):
        with np.load(path) as stored:
            total += float(stored.get(SECONDS, 0.0))
    return total
