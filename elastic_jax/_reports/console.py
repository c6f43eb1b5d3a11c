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
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.text import Text

from elastic_jax._io import texts
from elastic_jax._reports import terms

SHOW_AFTER_SECONDS = 2.0
"""Seconds before a bar appears."""
SHOW_AFTER = 0.5
"""Seconds before `counting_seconds` shows its text."""
PAGE = 160
"""Line width without a terminal, characters."""


class Console(rich.console.Console):
    """A console that shows every string as it is, also in the cells, headings and captions of tables.

    Strings may have users' labels and paths in them, so [b] and :b: are not markup and emoji, control characters are
    escaped, and a word that is too long for its cell continues in the next line. Styles come from `style=` or a `Text`.
    """

    def render_str(self, text: str, **options: Any) -> Text:
        """Return a string as literal text; rich calls this for each one that it measures or shows."""
        rendered = super().render_str(texts.visible(text), **{**options, "markup": False, "emoji": False})
        rendered.overflow = rendered.overflow or "fold"
        return rendered


def page() -> Console:
    """Return the console for tables: as wide as the terminal; in a file or a log, wide enough for their rows."""
    return Console(width=None if Console().is_terminal else PAGE)


def print_line(text: rich.console.RenderableType) -> None:
    """Print without wrapping, so that paths and commands can be copied."""
    page().print(text, soft_wrap=True)


def report(text: str) -> None:
    """Print a line of an experiment's progress, in the field's terms."""
    page().print(terms.display_text(text))


@contextmanager
def counting_seconds(text: str, *, is_shown: bool = True) -> Iterator[None]:
    """On a terminal, show `text` and the elapsed seconds, from `SHOW_AFTER` seconds on until the context ends."""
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
    """Show a bar for `total` jobs; yield a function to call before each, with the text to show."""
    columns = TextColumn("{task.description:<12}", markup=False), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn()
    with Progress(*columns, console=console, transient=True) as progress:
        task = progress.add_task("", total=total)
        done = itertools.count()
        yield lambda text: progress.update(task, description=texts.visible(text), completed=next(done))


class Bar:
    """A progress bar with steps, steps per second and the remaining time; a context manager. Only on a terminal."""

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
        self._task = self._progress.add_task("", total=num_steps, completed=done, pace="")
        self._started_at = time.perf_counter()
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
        if not self._is_shown or now - self._started_at < SHOW_AFTER_SECONDS:
            return
        self._progress.start()  # the first time
        self._progress.update(self._task, completed=num_steps, pace=pace(*self._first, now, num_steps, self._num_steps))


def pace(first_time: float, first_steps: int, now: float, num_steps: int, total: int) -> str:
    """Return the steps per second since the first report, the elapsed time and the remaining time, as text.

    Args:
        first_time: time of the first report, seconds.
        first_steps: steps taken at that time.
        now: current time, seconds.
        num_steps: steps taken so far.
        total: steps of the whole run.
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
    """Note the first Ctrl-C or SIGTERM instead of raising it; a second one is raised as usual.

    Only the main thread receives signals. Contexts in other threads share what the main thread notes.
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
