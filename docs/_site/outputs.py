"""Store the outputs of code cells in their pages, so that a code host shows them, too.

    make outputs

The site executes the cells itself, and leaves the stored outputs out. This script reads
the notebooks that its last build has executed.
"""

from __future__ import annotations

import base64
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

DOCS = Path(__file__).parents[1]
EXECUTED = DOCS.parent / "site/jupyter_execute"
IMAGES = DOCS / "outputs"
CELL = re.compile(r"^```\{code-cell\}\n.*?^```\n", re.DOTALL | re.MULTILINE)
STORED = re.compile(r"\n<!-- output: begin -->\n.*?<!-- output: end -->\n", re.DOTALL)
COLOR = re.compile(r"\x1b\[[\d;]*m")
MAX_LINES = 45


def without_stored(text: str) -> str:
    """Return a page without its stored outputs."""
    return STORED.sub("", text)


def store(page: Path, notebook: dict[str, Any], images: Path = IMAGES) -> None:
    """Write the outputs of an executed notebook below the cells of its page.

    Raises:
        ValueError: the notebook has other code than the page.
    """
    text = without_stored(page.read_text(encoding="utf-8"))
    cells = [cell for cell in notebook["cells"] if cell["cell_type"] == "code"]
    matches = list(CELL.finditer(text))
    if len(cells) != len(matches) or any(
        "".join(cell["source"]) not in match[0] for cell, match in zip(cells, matches, strict=True)
    ):
        raise ValueError(f"{page} has changed since its cells were executed; build the site first")

    for number, (cell, match) in reversed(list(enumerate(zip(cells, matches, strict=True), 1))):
        if shown := "\n".join(_as_markdown(cell["outputs"], page, images / f"{page.stem}_{number}")):
            block = f"\n<!-- output: begin -->\n{shown}<!-- output: end -->\n"
            text = text[: match.end()] + block + text[match.end() :]
    page.write_text(text, encoding="utf-8")


def _as_markdown(outputs: list[dict[str, Any]], page: Path, stem: Path) -> Iterator[str]:
    """Yield what a cell has printed, then its values and figures. Warnings and progress are left out."""
    # the site has merged all that a cell prints into its first such output
    printed = next(("".join(output["text"]) for output in outputs if output.get("name") == "stdout"), "")
    if printed.strip() and not printed.startswith(("Writing ", "Overwriting ")):  # of %%writefile
        yield _as_block(printed)
    for number, data in enumerate((output["data"] for output in outputs if "data" in output), 1):
        if "image/png" in data:
            image = stem.with_name(f"{stem.name}_{number}.png")
            image.parent.mkdir(exist_ok=True)
            image.write_bytes(base64.b64decode("".join(data["image/png"])))
            yield f"![The figure that this code draws]({Path(os.path.relpath(image, page.parent)).as_posix()})\n"
        elif "".join(data["text/plain"]).strip():
            yield _as_block("".join(data["text/plain"]))


def _as_block(text: str) -> str:
    lines = COLOR.sub("", text).strip("\n").splitlines()
    if len(lines) > MAX_LINES:  # a long table: its verdict comes last
        lines = [*lines[:10], "...", *lines[-4:]]
    return "\n".join(["```text", *map(str.rstrip, lines), "```\n"])


if __name__ == "__main__":
    for path in sorted(EXECUTED.rglob("*.ipynb")):
        store(DOCS / path.relative_to(EXECUTED).with_suffix(".md"), json.loads(path.read_text(encoding="utf-8")))
