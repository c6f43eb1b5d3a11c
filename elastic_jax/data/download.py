"""Download a file over HTTP.

An interrupted download is resumed. The file is moved to its destination only after it
has been verified.
"""

from __future__ import annotations

import hashlib
import http.client
import os
import re
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

from rich.progress import DownloadColumn, Progress, TransferSpeedColumn

from elastic_jax._io import files

TIMEOUT = 30.0
"""Seconds without any data after which a connection counts as lost."""
_CHUNK = 1 << 18


def progress_bar(*, is_shown: bool) -> Progress:
    """Return the progress bar of a download.

    If the output is not a terminal, rich prints only the last state of the bar.
    """
    return Progress(*Progress.get_default_columns(), DownloadColumn(), TransferSpeedColumn(), disable=not is_shown)


def download(
    url: str,
    path: Path,
    *,
    verify: Callable[[Path], str | None],
    progress: Progress,
    num_tries: int = 4,
    wait: float = 1.0,
) -> None:
    """Download `url` to `path`, through the temporary file `path`.part.

    Args:
        url: an http or https address.
        path: the destination, to which the verified file is moved atomically.
        verify: a function `verify(part)` that returns None, or a description of what is
            wrong with the file.
        progress: the progress display.
        num_tries: the number of connections in a row that may fail without delivering
            new bytes, >= 1. Each connection resumes where the last one stopped.
        wait: the seconds to wait before the next connection. The wait doubles after
            each connection without new bytes.

    Raises:
        ConnectionError: if the server cannot be reached, refuses, or sends nothing new.
            The temporary file is kept for the next call.
        ValueError: if the complete file is wrong. The file is removed.
    """
    files.check_local("path", path)
    part = path.with_name(path.name + ".part")
    task = progress.add_task(path.name, total=None)
    num_failed = 0
    has_restarted = False
    most_bytes = _size_or_zero(part)  # a server that cannot resume sends the same bytes again, which is not progress

    while True:
        was_resumed = part.exists()
        try:
            _download_remaining(url, part, lambda done, total: progress.update(task, completed=done, total=total))
        except (OSError, http.client.HTTPException) as error:
            reason = str(error) or type(error).__name__
            if isinstance(error, urllib.error.HTTPError):
                reason = f"the server answers {error.code} {error.reason}"
            num_failed = 0 if _size_or_zero(part) > most_bytes else num_failed + 1
            most_bytes = max(most_bytes, _size_or_zero(part))
            if num_failed >= num_tries or not _is_transient(error):
                partial_note = f"; {_size_or_zero(part)} bytes are kept in {part}" if part.exists() else ""
                raise ConnectionError(f"{url}: {reason}{partial_note}") from error
            time.sleep(wait * 2 ** max(0, num_failed - 1))
            continue

        defect = verify(part)
        if defect is None:
            os.replace(part, path)
            return
        part.unlink()
        # A resumed download may have started as a different file, so try once more from scratch.
        if not was_resumed or has_restarted:
            raise ValueError(f"{url}: {defect}; the file was removed")
        has_restarted = True
        most_bytes = 0


def _size_or_zero(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


def digest(path: Path, algorithm: str) -> str:
    """Return the hash of a file in hexadecimal digits."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, algorithm).hexdigest()


def _download_remaining(url: str, part: Path, report: Callable[[int, int | None], None]) -> None:
    """Append the missing bytes to `part`.

    Raise a `ConnectionError` if the connection ends before the file is complete.
    """
    done = _size_or_zero(part)
    request = urllib.request.Request(url, headers={"User-Agent": "elastic-jax", "Accept-Encoding": "identity"})
    if done:
        request.add_header("Range", f"bytes={done}-")
    try:
        response = urllib.request.urlopen(request, timeout=TIMEOUT)
    except urllib.error.HTTPError as error:
        error.close()
        if error.code != 416 or not done:
            raise
        # There is nothing after the partial file, so it is complete, or longer than the file.
        if _parse_total_size(error.headers.get("Content-Range")) != done:
            part.unlink()
            raise ConnectionError("the partial download was longer than the file, and was removed") from error
        report(done, done)
        return

    with response:
        if response.status == 206:
            content_range = response.headers.get("Content-Range", "")
            if not content_range.startswith(f"bytes {done}-"):
                part.unlink()
                raise ConnectionError(
                    f"asked for bytes from {done}, got {content_range!r}; the partial download was removed"
                )
            total = _parse_total_size(content_range)
        else:
            done = 0  # the server does not support resuming, so start from the beginning
            length = response.headers.get("Content-Length")
            total = int(length) if length else None
        part.parent.mkdir(parents=True, exist_ok=True)
        with part.open("ab" if done else "wb") as file:
            report(done, total)
            while chunk := response.read(_CHUNK):
                file.write(chunk)
                done += len(chunk)
                report(done, total)
    if total is not None and done != total:
        raise ConnectionError(f"connection lost after {done} of {total} bytes")


def _parse_total_size(content_range: str | None) -> int | None:
    match = re.search(r"/(\d+)$", content_range or "")
    return int(match[1]) if match else None


def _is_transient(error: Exception) -> bool:
    """Return True if a retry within seconds can succeed.

    A missing host, a missing file and a full disk are permanent errors.
    """
    if isinstance(error, urllib.error.HTTPError):
        return error.code >= 500 or error.code == 429
    if isinstance(error, urllib.error.URLError) and isinstance(error.reason, Exception):
        error = error.reason
    is_refused = isinstance(error, ConnectionRefusedError)
    return isinstance(error, (http.client.HTTPException, ConnectionError, TimeoutError)) and not is_refused
