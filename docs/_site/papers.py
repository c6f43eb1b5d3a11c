"""Write the page of papers from the sources in docstrings, with the modules that implement each."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import reference
import statements

from elastic_jax import algorithms
from elastic_jax._core.usual_names import MARK

ROOT = Path(__file__).parents[2]
ARXIV = re.compile(rf"arXiv (\d{{4}}\.\d{{4,5}}) {MARK.pattern}")
SOURCE = re.compile(r"^ *Sources?(?::|\n)(.*?)(?=^ *(?:Departures?|View|Limit)\b|\Z)", re.MULTILINE | re.DOTALL)
AUTHORS = re.compile(r"(?:^|\b(?:of|in|by|and|for one machine) )(?=[A-ZÀ-Ž][\w-]+(?:,| et al\.))")
"""The text before the first author, who is followed by a comma or 'et al.'."""


def write() -> None:
    """Write `reference/papers.md`."""
    cited: dict[str, str] = {}
    marks: dict[str, str] = {}
    here: dict[str, dict[str, list[str]]] = {}
    for path in sorted([*(ROOT / "elastic_jax").rglob("*.py"), *(ROOT / "proofs_check/theory").rglob("*.py")]):
        tree = ast.parse(path.read_text(encoding="utf-8"))
        source = SOURCE.search(ast.get_docstring(tree) or "")
        for number, mark, text in _citations(source[1] if source else ""):
            marks[number] = mark
            cited[number] = max(cited.get(number, ""), text, key=len)
            kind, name = _what(path, tree)
            listed = here.setdefault(number, {}).setdefault(kind, [])
            if name not in listed:
                listed.append(name)
    lines = [
        "# Papers",
        "",
        "Each variant and statement names its source and every departure from it. The mark says "
        "[how a source is known](../sources.md).",
        "",
        "| paper | variants | parts | statements |",
        "|---|---|---|---|",
    ]
    for number, text in sorted(cited.items(), reverse=True):
        columns = (", ".join(here[number].get(kind, [])) for kind in ("variants", "parts", "statements"))
        link = f"[arXiv {number}](https://arxiv.org/abs/{number}) ({marks[number]})"
        lines.append(f"| {text}, {link} | {' | '.join(columns)} |")
    reference.write_page(reference.FOLDER / "papers.md", "\n".join(lines) + "\n")


def _citations(text: str) -> list[tuple[str, str, str]]:
    """Return (number on arXiv, mark, authors with title and venue) for each paper."""
    text, citations, last = " ".join(text.split()), [], 0
    for match in ARXIV.finditer(text):
        before = re.split(r"; |\. (?=[A-Z])", text[last : match.start()])[-1]
        before = MARK.split(before)[-1].strip(" ,:")
        begin = AUTHORS.search(before)
        citations.append((match[1], match[2], before[begin.end() :] if begin else before))
        last = match.end()
    return citations


def _what(path: Path, tree: ast.Module) -> tuple[str, str]:
    """Return the column of a module in the table, and its entry there."""
    name = path.stem if path.stem != "__init__" else path.parent.name
    if name in algorithms.variants():
        return "variants", f"[`{name}`]({name}.rst)"
    for node in tree.body:
        if isinstance(node, ast.Assign) and getattr(node.targets[0], "id", "") == "ID":
            id = str(ast.literal_eval(node.value))
            return "statements", statements.link(id, "../statements/")
    parts = path.relative_to(ROOT).with_suffix("").parts[1:]
    return "parts", f"`{parts[0]}`"
