"""Let several jobs share the pieces of one experiment, without a scheduler.

Every job runs the whole script. A piece that another job holds, or that `--only`
excludes, raises `Pending`. `each` then moves on to its next item, and comes back to the
piece when the other job has finished it or has died.

    rows = jobs.each(measure_one, config.methods, config.periods)

A piece that depends on another piece, such as the result of a search, requests it
during its own computation. Its name is therefore known in advance, and `--only` also
computes its dependencies.
"""

import itertools
import operator
import shutil
import tempfile
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from elastic_jax import processes
from elastic_jax._io import files
from elastic_jax._reports.console import page
from elastic_jax.run._peers import holds_in_any_process
from elastic_jax.run._scratch import Scratch
from elastic_jax.run._storage.run_folder import InUse, held

Value = TypeVar("Value")

RUNNING = ".running"
"""Suffix of the folder with the lock and the checkpoints of an unfinished piece."""
POLL_SECONDS = 1.0


class Options(NamedTuple):
    """The flags of `elastic-jax reproduce` that may differ between the jobs of one folder."""

    only: Sequence[str] = ("*",)
    """Patterns for the names of the pieces to compute. If there are none, the folder is only read."""
    checkpoint_minutes: float = 10.0
    seed_strategy: str = "auto"
    algorithms: Sequence[str] = ()
    """Variants that get a row in a published table. The folder keeps their pieces with the others."""


class Pending(Exception):  # noqa: N818  (it is not an error)
    """Raised if pieces are missing that this job cannot compute now."""

    def __init__(self, taken: Iterable[Path] = (), left: Iterable[Path] = ()) -> None:
        """Store the files of the pieces that other jobs have `taken`, and of those that `--only` has `left` out."""
        self.taken = list(taken)
        self.left = list(left)


@dataclass
class Work:
    """A piece that this job is computing."""

    folder: Path
    started_at: float
    """The start time, adjusted so that the elapsed time excludes nested pieces and includes earlier attempts."""
    num_runs: int = 0


options = ContextVar("options", default=Options())  # noqa: B039  (it is immutable)
_work: ContextVar[Work | None] = ContextVar("work", default=None)
_pass_number = ContextVar("pass_number", default=0)
"""Counts the passes of the outermost `each` over its items; 0 outside of it."""


@contextmanager
def assigned(variable: ContextVar[Any], value: Any) -> Iterator[None]:
    """Set a context variable to `value` for the duration of the context."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


def each(function: Callable[..., Value], *axes: Iterable[Any], has_one_program: bool = False) -> list[Value]:
    """Return `function(*item)` for each item in the product of the axes, retrying the items that are pending.

    Only the outermost call waits for other jobs, and only when it has nothing else to
    do. `has_one_program` says that all items run the same compiled program. A second
    job would have to compile it again, so it helps with these items only after its
    other work.

    Raises:
        Pending: after all other items are done. It lists the missing pieces of all items.
    """
    items = list(itertools.product(*axes))
    values: dict[int, Value] = {}
    pending: dict[int, Pending] = {}
    ready: Sequence[int] = range(len(items))
    outer_pass = _pass_number.get()

    for pass_number in itertools.count(1):
        for index in ready:
            try:
                with assigned(_pass_number, outer_pass or pass_number):
                    values[index] = function(*items[index])
                pending.pop(index, None)
            except Pending as error:
                if has_one_program and outer_pass == 1 and error.taken:
                    raise
                pending[index] = Pending(error.taken, error.left)  # a traceback would keep the item's arrays alive
        ready = [index for index in pending if pending[index].taken] if pass_number == 1 else _wait_for_any(pending)
        if outer_pass or not ready:
            break

    if pending:
        errors = pending.values()
        raise Pending(
            (path for missing in errors for path in missing.taken),
            (path for missing in errors for path in missing.left),
        )
    return [values[index] for index in sorted(values)]


def concatenate(function: Callable[..., Iterable[Value]], *axes: Iterable[Any]) -> list[Value]:
    """Like `each`, but concatenate the results, for a function that returns several."""
    return list(itertools.chain(*each(function, *axes)))


def join(*parts: Callable[[], Iterable[Value]]) -> list[Value]:
    """Return the results of independent parts of an experiment as one list."""
    return concatenate(operator.call, parts)


def _wait_for_any(pending: dict[int, Pending]) -> list[int]:
    """Wait until another job releases a piece, and return the items that need it; [] if no piece is taken."""
    taken = sorted({path for error in pending.values() for path in error.taken})
    for attempt in itertools.count() if taken else ():
        free = {path for path in taken if not is_taken(path)}
        if free:
            return [index for index, error in pending.items() if free.intersection(error.taken)]
        if attempt == 0:
            page().print(f"Waiting for other jobs: {', '.join(path.stem for path in taken)}")
        time.sleep(POLL_SECONDS)
    return []


def is_taken(piece: Path) -> bool:
    """Return whether a running job holds the lock on this piece."""
    with ExitStack() as locks:
        return not _try_lock(piece, locks)


def _try_lock(piece: Path, locks: ExitStack) -> bool:
    """Lock a piece unless it is finished; return False if another job holds it. Process 0 decides for its whole job."""
    mesh = processes.get_default_mesh()
    is_free = True
    if processes.writes(mesh) and not piece.exists():
        try:
            locks.enter_context(held(piece.with_suffix(RUNNING)))
        except InUse:
            is_free = False
        except OSError:
            if not files.is_visible(piece):  # otherwise its job has just finished it, and removed the folder
                raise
    return not holds_in_any_process(mesh, not is_free)


def compute_once(piece: Path, write: Callable[[Work], None]) -> None:
    """Call `write` to create the file of a piece, unless it exists. Then remove the piece's checkpoints.

    Raises:
        Pending: another job holds the piece, or `--only` leaves it out and no other piece depends on it.
    """
    mesh = processes.get_default_mesh()
    parent_work = _work.get()
    work = Work(piece.with_suffix(RUNNING), time.perf_counter())
    is_wanted = parent_work or any(fnmatchcase(piece.stem, pattern) for pattern in options.get().only)
    with ExitStack() as locks:
        if is_wanted and not _try_lock(piece, locks):
            raise Pending(taken=[piece])
        if not exists(piece):
            if not is_wanted:
                raise Pending(left=[piece])
            start = work.started_at
            try:
                with assigned(_work, work):
                    write(work)
            finally:
                if parent_work:
                    parent_work.started_at += time.perf_counter() - start
            processes.exchange(mesh, (0,))
    if processes.writes(mesh):
        shutil.rmtree(work.folder, ignore_errors=True)


def exists(path: Path) -> bool:
    """Return whether a file exists; all processes of a job get the same answer."""
    return holds_in_any_process(processes.get_default_mesh(), files.is_visible(path))


def run_options() -> dict[str, Any]:
    """Return the arguments of `run.run` for this piece's next run. A piece must always start its runs in one order."""
    work = _work.get()
    if work is None:
        return {}
    work.num_runs += 1
    minutes, strategy = options.get().checkpoint_minutes, options.get().seed_strategy
    folder = work.folder / str(work.num_runs)
    if any(path.name.isdecimal() for path in folder.glob("checkpoints/*")):
        strategy = "auto"  # that of the checkpoint
    elif processes.writes(processes.get_default_mesh()):
        shutil.rmtree(folder, ignore_errors=True)  # a start that ran out of memory must not bind the next one
    return {"run_dir": Scratch(folder, 60 * minutes), "seed_strategy": strategy}


@contextmanager
def take_turn(run_dir: Path) -> Iterator[None]:
    """Wait for the lock on the whole folder, and hold it for the duration of the context."""
    with ExitStack() as locks:
        while True:
            try:
                locks.enter_context(held(run_dir))
                break
            except InUse:
                time.sleep(POLL_SECONDS / 10)
        yield


def answer_time(run_dir: Path) -> int | None:
    """Return when the answer was written, by the storage's clock; None if there is none."""
    path = run_dir / "answer.json"
    return path.stat().st_mtime_ns if files.is_visible(path) else None


@contextmanager
def result_folder(run_dir: Path, at_start: int | None) -> Iterator[Path]:
    """Yield the folder to write the result to.

    This is `run_dir`, or a temporary folder if another job has written the result since
    `at_start`, a value of `answer_time`.

    Raises:
        Pending: this job only reads the folder.
    """
    if not options.get().only:
        raise Pending
    with take_turn(run_dir), tempfile.TemporaryDirectory() as temporary:
        yield run_dir if answer_time(run_dir) == at_start else Path(temporary)


def warn_of_weak_locks(run_dir: Path) -> None:
    """Warn if the file system does not support locks, or if Linux reports that its locks are local to one machine."""
    if not files.has_flock(run_dir):
        warnings.warn(
            f"the storage of {run_dir} cannot lock files, so the end of a killed job is not noticed: others wait for "
            f"it until you delete its file lock.held, in this folder or in pieces/NAME{RUNNING}",
            stacklevel=2,
        )
    files.warn_of_local_locks(run_dir)
