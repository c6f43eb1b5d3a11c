"""Rewrite links for the site: links to files of the repository lead to the pages that document them."""

from __future__ import annotations

import os
import re
from pathlib import Path

import reference

DOCS = Path(__file__).parents[1]
ROOT = DOCS.parent
COPIES = {
    "experiments/README.md": "reference/experiments.md",
    "NOTATION.md": "reference/notation.md",
    "CONTRIBUTING.md": "reference/contributing.md",
    "CHANGELOG.md": "reference/changelog.md",
    "elastic_jax/README.md": "reference/map_of_elastic_jax.md",
    "proofs_check/README.md": "reference/map_of_proofs_check.md",
    "README.md": "index.md",
    "docs/notebooks": "notebooks/consistency.md",
}
"""{file outside docs/: its page}."""
BELOW = {"reference/experiments": "../experiments/*", "statements": "statements/*"}
"""{page: the pages below it in the navigation}."""
MOVED = {
    "own_problem": "own_variant#your-own-problem",
    "sizes": "limits#sizes",
    "benchmark_tables": "benchmarks",
    "presets": "from_pytorch#presets",
    "marks": "declarations#annotations-of-a-variant",
    "cost": "declarations#the-cost-of-a-step",
    "declared_bounds": "proof_page#worst-cases-of-declared-bounds",
    "replay": "recorded_runs#replay-your-asynchronous-job",
    "stalls": "notebooks/stalls",
    "own_server_variant": "notebooks/server_variant",
    "own_experiment": "new_results#add-an-experiment",
    "theory_statement": "new_results#add-a-statement-to-the-library",
    "compressors": "relaxations#compressors",
    "delays": "relaxations#delays-drops-and-crashes",
    "members": "relaxations#volunteers-and-other-machines-that-leave",
    "graphs": "relaxations#graphs-and-mixings",
    "sweeps": "results#sweeps",
    "diagnostics": "results#diagnostics",
    "large_models": "devices#large-models",
    "accelerators": "devices#gpus-and-tpus",
    "rates": "statements/tightness",
    "from_the_paper": "proof_page#from-the-papers-to-the-library",
}
"""{former page: the page and section that replace it}."""
LINK = re.compile(r"\]\(([^)#:\s]+)(#[^)]*)?\)")


def rewritten(text: str, source: Path, page: Path) -> str:
    """Return `text` with links that are relative to `page` instead of `source`.

    Args:
        text: Markdown.
        source: the file that contains the text.
        page: the page that shows it; the same file for pages in docs/.
    """

    def link(match: re.Match[str]) -> str:
        target = Path(os.path.normpath(source.parent / match[1]))
        if not target.is_relative_to(ROOT):
            return match[0]
        name = target.relative_to(ROOT).as_posix()
        shown = DOCS / COPIES[name] if name in COPIES else reference.page_of(name) or target
        return f"]({os.path.relpath(shown, page.parent)}{match[2] or ''})"

    return LINK.sub(link, text)


def write_copies() -> None:
    """Write pages from files outside docs/."""
    for name, page in COPIES.items():
        if page.startswith("reference/"):
            text = rewritten((ROOT / name).read_text(encoding="utf-8"), ROOT / name, DOCS / page)
            reference.write_page(DOCS / page, text)


def write_redirects(site: Path) -> None:
    """Write a page at each former address, which leads to the new one and keeps the reader's anchor."""
    for old, target in MOVED.items():
        page, _, anchor = target.partition("#")
        script = f'<script>location.replace("{page}.html" + (location.hash || "#{anchor}"))</script>'
        text = f'<!doctype html><title>Moved</title>{script}<a href="{page}.html#{anchor}">This page has moved.</a>\n'
        (site / f"{old}.html").write_text(text, encoding="utf-8")
