"""Read the names and papers of methods from the source files.

This lets commands list and resolve methods without importing JAX.
"""

import ast
import pkgutil
import re
from collections.abc import Iterable
from functools import cache
from typing import NamedTuple

PACKAGE = "elastic_jax.presets"
FILES = ("_pytorch", "_low_communication", "_federated", "_classic")
"""The files of the presets, in the order of their table."""
MARK = re.compile(r"\((read|second hand|recalled)\)")
"""The mark that says how a source is known. It follows each citation, see docs/sources.md."""


class Preset(NamedTuple):
    """A function of `elastic_jax.presets`."""

    name: str
    usual_name: str
    """The name as the field writes it, e.g. "DiLoCo"."""
    variant: str
    """The variant that it calls."""
    paper: str
    equals: str
    """The implementation that it was compared with; "" if none."""
    mark: str = ""
    """The mark of the paper: "read", "second hand" or "recalled"."""


@cache
def presets() -> dict[str, Preset]:
    """Return {name: preset}, file by file."""
    by_name = {}
    modules = [ast.parse(pkgutil.get_data("elastic_jax", f"presets/{file}.py") or b"") for file in FILES]
    for node in (node for module in modules for node in module.body):
        if isinstance(node, ast.FunctionDef) and node.decorator_list and isinstance(node.decorator_list[0], ast.Call):
            text = ast.get_docstring(node) or ""
            variant = ast.unparse(node.decorator_list[0].args[0])
            name = text.partition(":")[0]
            equals = _section(text, "Equals")
            by_name[node.name] = Preset(node.name, name, variant, paper(text), equals, mark(text))
    return by_name


def _section(docstring: str, heading: str) -> str:
    match = re.search(rf"^{heading}: (.*?)\.?(?=\n\n|\n\w+:|\s*\Z)", docstring, re.MULTILINE | re.DOTALL)
    return " ".join(match[1].split()) if match else ""


def paper(docstring: str) -> str:
    """Return the first author, year and arXiv number of the paper under "Source:".

    If several papers are cited, take the first on arXiv, or else the first of all.
    """
    first = _first_citation(docstring)
    author = re.search(r"((?:[A-Z]\w+ )?[A-ZÀ-Þ][\w'-]+)(?: et al\.)?,", first)
    year = re.search(r"\b(?:19|20)\d\d\b(?!\.\d)", first)
    number = re.search(r"arXiv \d{4}\.\d{4,5}", first)
    author_and_year = " ".join(filter(None, (author and author[1], year and year[0])))
    return ", ".join(filter(None, (author_and_year, number and number[0])))


def mark(docstring: str) -> str:
    """Return how the paper that `paper` finds is known, or "" if that is not stated.

    The mark is "read", "second hand" or "recalled".
    """
    match = MARK.search(_first_citation(docstring))
    return match[1] if match else ""


def _first_citation(docstring: str) -> str:
    citations = _section(docstring, "Source").split(";")
    return next((citation for citation in citations if "arXiv" in citation), citations[0])


def resolved(text: str, variants: Iterable[str]) -> str | None:
    """Return the preset or variant that `text` names, or None.

    Letter case, "-", "_" and the suffix "_sgd" are ignored.
    """
    names = list(variants)
    known = {_normalize_name(name.removesuffix("_sgd")): name for name in names}
    known |= {
        _normalize_name(name): preset.name for preset in presets().values() for name in (preset.name, preset.usual_name)
    }
    return (known | {_normalize_name(name): name for name in names}).get(_normalize_name(text))


def _normalize_name(text: str) -> str:
    return re.sub(r"[-_ !]", "", text.casefold())
