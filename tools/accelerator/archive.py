"""The one file that a call of the queue writes. It is rewritten after each job.

It holds results.json, the end of each job's output, and the files that jobs keep.
"""

import json
import re
import zipfile
from pathlib import Path
from typing import Any

from tools.accelerator import job as protocol
from tools.accelerator.scheduler import Outcome

NAME = "accelerator.zip"
RESULTS = "results.json"
LOG_BYTES = 20_000
MAX_BYTES = 15_000_000
"""Kept files are left out, the largest first, if the archive would be larger."""


class Archive:
    """The results of this call, and of earlier calls with the same folder on the same kind of device."""

    def __init__(self, folder: Path, about: dict[str, Any]) -> None:
        """Open the folder's archive; `about` has the details of the job "device".

        Raises:
            ValueError: the archive is from another kind of device, or of another size.
        """
        folder.mkdir(parents=True, exist_ok=True)
        self.path = folder / NAME
        self.about = about
        self.jobs, self._files = read(self.path) if self.path.exists() else ({}, {})
        for record in self.jobs.values():
            if any(record[key] != about[key] for key in ("device", "size")):
                raise ValueError(
                    f"{self.path} is from {record['device']}, at size {record['size']}; use another folder"
                )

    def add(self, outcome: Outcome) -> None:
        """Add a job, in place of its earlier results."""
        findings = [{**finding._asdict(), "is_met": finding.is_met} for finding in outcome.findings]
        self.jobs[outcome.name] = {**self.about, "seconds": round(outcome.seconds, 1), "findings": findings}
        prefix = folder_of(outcome.name)
        self._files = {name: content for name, content in self._files.items() if not name.startswith(prefix)}
        self._files[prefix + protocol.LOG] = (outcome.folder / protocol.LOG).read_bytes()[-LOG_BYTES:]
        for path in (outcome.folder / protocol.KEPT).glob("*"):
            self._files[prefix + path.name] = path.read_bytes()

        draft = self.path.with_suffix(".tmp")
        while self._write(draft) > MAX_BYTES and self._files:
            largest = max(self._files, key=lambda name: len(self._files[name]))
            print(f"{largest} is too large for the archive")
            del self._files[largest]
        draft.replace(self.path)

    def _write(self, path: Path) -> int:
        with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
            for name, content in {RESULTS: json.dumps(self.jobs, indent=1).encode(), **self._files}.items():
                archive.writestr(name, content)
        return path.stat().st_size


def read(path: Path) -> tuple[dict[str, Any], dict[str, bytes]]:
    """Return {job: its record} and {path: content} of the other files."""
    with zipfile.ZipFile(path) as archive:
        files = {name: archive.read(name) for name in archive.namelist()}
    return json.loads(files.pop(RESULTS)), files


def folder_of(name: str) -> str:
    """Return the folder of a job's files in the archive."""
    return re.sub(r"[^A-Za-z0-9]+", "_", name).strip("_") + "/"


def is_complete(record: dict[str, Any]) -> bool:
    """Return whether a job has measured all its cases, within their limits or not."""
    return not any(finding["is_error"] for finding in record["findings"])
