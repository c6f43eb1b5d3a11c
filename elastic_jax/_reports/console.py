"""Progress bars for long operations, and interruption by Ctrl-C without losing results."""

from __future__ import annotations

import itertools
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from types import FrameType
from typing import Any

import rich.console
from rich.live import Live
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    TaskProgressColumn,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)
from rich.text import Text

from elastic_jax._io import texts

SHOW_AFTER_SECONDS = 2.0
"""Seconds before a bar appears."""
LOG_SECONDS = 60.0
"""Seconds between two lines of progress without a terminal."""
SHOW_AFTER = 0.5
"""Seconds before `counting_seconds` shows its text."""
PAGE = 160
"""Line width without a terminal, characters."""


class Console(rich.console.Console):
    """A console that shows every string literally, including strings in tables.

    Strings may contain users' labels and paths. Therefore [b] and :b: are not read as
    markup and emoji, control characters are escaped, and a word that is too long for
    its cell continues on the next line. Styles come from `style=` or a `Text`.
    """

    def render_str(self, text: str, **options: Any) -> Text:
        """Return a string as literal text.

        rich calls this method for each string that it measures or shows.
        """
        rendered = super().render_str(texts.visible(text), **{**options, "markup": False, "emoji": False})
        rendered.overflow = rendered.overflow or "fold"
        return rendered


def page() -> Console:
    """Return the console for tables.

    It is as wide as the terminal. In a file or a log, it is wide enough for the rows of
    the tables.
    """
    return Console(width=None if Console().is_terminal else PAGE)


def print_line(text: rich.console.RenderableType) -> None:
    """Print without wrapping, so that paths and commands can be copied."""
    page().print(text, soft_wrap=True)


def report(text: str) -> None:
    """Print a line of an experiment's progress."""
    page().print(text)


@contextmanager
def counting_seconds(text: str, *, is_shown: bool = True) -> Iterator[None]:
    """Show `text` and the elapsed seconds on a terminal, until the context ends.

    The display appears after `SHOW_AFTER` seconds.
    """
    console = Console(stderr=True)
    if not (is_shown and console.is_terminal):
        yield
        return
    start = time.perf_counter()
    live = Live(
        get_renderable=lambda: f"{text}, {time.perf_counter() - start:.0f} s",
        console=console,
        transient=True,
        redirect_stdout=sys.stdout.isatty(),  # output to a file or a pipe must not go to the terminal
    )
    timer = threading.Timer(SHOW_AFTER, live.start)
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()
        live.stop()


@contextmanager
def counting_jobs(console: Console, total: int) -> Iterator[Callable[[str], None]]:
    """Show a progress bar for `total` jobs.

    Yield a function to call before each job, with the text to show.
    """
    columns = TextColumn("{task.description:<12}", markup=False), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn()
    with Progress(*columns, console=console, transient=True) as progress:
        task = progress.add_task("", total=total)
        done = itertools.count()
        yield lambda text: progress.update(task, description=texts.visible(text), completed=next(done))


@contextmanager
def showing_share(text: str, *, is_shown: bool = True) -> Iterator[Callable[[float], None]]:
    """Show a progress bar on a terminal; yield a function that takes the share done."""
    console = Console(stderr=True)
    columns = TextColumn(text, markup=False), BarColumn(), TaskProgressColumn(), TimeRemainingColumn()
    is_disabled = not (is_shown and console.is_terminal and sys.stderr.isatty())
    options: dict[str, Any] = {"transient": True, "disable": is_disabled, "redirect_stdout": sys.stdout.isatty()}
    with Progress(*columns, console=console, **options) as progress:
        task = progress.add_task("", total=1)
        yield lambda share: progress.update(task, completed=share)


class Bar:
    """A progress bar that shows steps, steps per second and the remaining time.

    Use it as a context manager. The bar appears only on a terminal. A log gets a line
    about once a minute.
    """

    def __init__(self, num_steps: int, done: int, *, is_shown: bool) -> None:
        """Prepare the bar of a run of `num_steps`, `done` of which are already taken."""
        console = Console(stderr=True)
        self._num_steps = num_steps
        self._progress = Progress(
            TextColumn("{task.completed:>9,.0f} / {task.total:,.0f} steps"),
            BarColumn(),
            TextColumn("{task.fields[pace]}"),
            console=console,
            redirect_stdout=sys.stdout.isatty(),
        )
        self._is_shown = is_shown and console.is_terminal and sys.stderr.isatty()
        self._is_logged = is_shown and not self._is_shown
        self._task = self._progress.add_task("", total=num_steps, completed=done, pace="")
        self._started_at = self._logged_at = time.perf_counter()
        self._first: tuple[float, int] | None = None

    def __enter__(self) -> Bar:
        return self

    def __exit__(self, *error: object) -> None:
        if self._progress.live.is_started:
            self._progress.stop()

    def update(self, num_steps: int) -> None:
        """Show that `num_steps` are taken."""
        now = time.perf_counter()
        # measured from the first report on, so that the pace does not include compilation
        self._first = self._first or (now, num_steps)
        if self._is_logged and now - self._logged_at >= LOG_SECONDS:
            self._logged_at = now
            parts = f"{num_steps:,} / {self._num_steps:,} steps", pace(*self._first, now, num_steps, self._num_steps)
            print(", ".join(filter(None, parts)), file=sys.stderr, flush=True)
        if not self._is_shown or now - self._started_at < SHOW_AFTER_SECONDS:
            return
        self._progress.start()  # the first time
        self._progress.update(self._task, completed=num_steps, pace=pace(*self._first, now, num_steps, self._num_steps))


def pace(first_time: float, first_steps: int, now: float, num_steps: int, total: int) -> str:
    """Format the steps per second, the elapsed time and the remaining time.

    The steps per second are counted since the first report.

    Args:
        first_time: the time of the first report, in seconds.
        first_steps: the number of steps taken at that time.
        now: the current time, in seconds.
        num_steps: the number of steps taken so far.
        total: the number of steps in the whole run.
    """
    if num_steps == first_steps:
        return ""
    rate = (num_steps - first_steps) / (now - first_time)
    elapsed, left = (timedelta(seconds=round(seconds)) for seconds in (now - first_time, (total - num_steps) / rate))
    return f"{rate:,.4g} steps/s, {elapsed} gone, {left} left"


class Interrupts:
    """A request to stop the run, if there was one."""

    name: str | None = None
    """Name of the signal, e.g. 'SIGINT'; None if there was none."""


_main_thread_requests = [Interrupts()]
"""The requests noted by the contexts of the main thread, innermost last."""


@contextmanager
def interrupts() -> Iterator[Interrupts]:
    """Record the first Ctrl-C or SIGTERM instead of raising it.

    A second signal is raised as usual. Only the main thread receives signals, so
    contexts in other threads share what the main thread records.
    """
    if threading.current_thread() is not threading.main_thread():
        yield _main_thread_requests[-1]
        return
    request = Interrupts()
    old_handlers = ExitStack()  # closing it restores them

    def record_signal(number: int, frame: FrameType | None) -> None:
        del frame
        request.name = signal.Signals(number).name
        old_handlers.close()

    for signum in (signal.SIGINT, signal.SIGTERM):
        old_handlers.callback(signal.signal, signum, signal.signal(signum, record_signal))
    _main_thread_requests.append(request)
    try:
        yield request
    finally:
        _main_thread_requests.pop()
        old_handlers.close()
