"""Write a report on a job, with its figure, as one HTML page."""

import io
from collections.abc import Iterable
from html import escape
from pathlib import Path
from typing import Any

from elastic_jax._io import files, texts

STYLE = "body{font-family:sans-serif;max-width:45em;margin:2em auto;overflow-wrap:anywhere}svg{width:100%;height:auto}"


def write(path: str | Path, title: str, lines: Iterable[str], figure: Any) -> None:
    """Write a page with one paragraph per line, followed by a Matplotlib figure."""
    figure.savefig(drawing := io.StringIO(), format="svg")
    head = f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{title}</title><style>{STYLE}</style>'
    body = "".join(f"<p>{escape(line)}</p>" for line in lines)
    plot = "<svg" + drawing.getvalue().partition("<svg")[2]
    path = files.expand_path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(texts.visible(f"{head}<h1>{title}</h1>{body}{plot}</html>"), encoding="utf-8")
