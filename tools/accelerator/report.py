"""The JSON file and the Markdown table, rewritten with each finding."""

import time
from pathlib import Path
from typing import Any

from elastic_jax._io import texts
from tools.accelerator.findings import Finding

NAME = "accelerator"
COLUMNS = ("part", "case", "measured", "limit", "within", "")
NO_ACCELERATOR = (
    "JAX found no accelerator. Sizes are small and the CPU is compared with itself, which shows only that this program "
    "works."
)
WITHIN = {True: "yes", False: "**NO**", None: ""}


class Report:
    """All findings so far, in FOLDER/accelerator.json and FOLDER/accelerator.md."""

    def __init__(self, folder: Path) -> None:
        """Create the folder if necessary."""
        folder.mkdir(parents=True, exist_ok=True)
        self.files = folder / f"{NAME}.json", folder / f"{NAME}.md"
        self.about: dict[str, Any] = {}
        """Machine, size and versions."""
        self.is_complete = False
        """True after the last part."""
        self._findings: list[tuple[str, Finding]] = []
        self._start = time.monotonic()

    def add(self, part: str, finding: Finding) -> None:
        """Add a finding, and write both files."""
        self._findings.append((part, finding))
        self.write()

    def write(self) -> None:
        """Write both files, each atomically."""
        for path, text in zip(self.files, (texts.as_json(self._record()), self._page()), strict=True):
            draft = path.with_suffix(f"{path.suffix}.tmp")
            draft.write_text(text, encoding="utf-8")
            draft.replace(path)

    @property
    def misses(self) -> list[str]:
        """Cases that exceed their limit or failed."""
        return [f"{part}: {finding.case}" for part, finding in self._findings if finding.is_met is False]

    def _record(self) -> dict[str, Any]:
        return {
            **self.about,
            "is_complete": self.is_complete,
            "seconds": round(time.monotonic() - self._start, 1),
            "findings": [
                {"part": part, **finding._asdict(), "is_met": finding.is_met} for part, finding in self._findings
            ],
        }

    def _page(self) -> str:
        versions = ", ".join(f"{name} {version}" for name, version in self.about.get("versions", {}).items())
        rows = [COLUMNS, ("---",) * len(COLUMNS), *(_cells(part, finding) for part, finding in self._findings)]
        remarks = [NO_ACCELERATOR] if self.about.get("platform") == "cpu" else []
        if not self.is_complete:
            remarks.append("Incomplete: the program is still running, or was stopped.")
        lines = [
            "# elastic_jax on this machine",
            "",
            f"Machine: {self.about.get('machine')}. Commit {self.about.get('commit')}. {versions}.",
            "",
            *(f"{remark}\n" for remark in remarks),
            *(f"| {' | '.join(row)} |" for row in rows),
        ]
        return "\n".join(lines) + "\n"


def format_value(finding: Finding) -> str:
    """Return the value with its unit; "" if there is none."""
    return "" if finding.value is None else f"{finding.value:.3g} {finding.unit}".strip()


def _cells(part: str, finding: Finding) -> tuple[str, ...]:
    limit = "" if finding.limit is None else f"{finding.limit:.3g}"
    cells = (part, finding.case, format_value(finding), limit, WITHIN[finding.is_met], finding.note)
    return tuple(texts.visible(" ".join(cell.split())).replace("|", "\\|") for cell in cells)
