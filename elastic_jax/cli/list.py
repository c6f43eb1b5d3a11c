"""`elastic-jax list`: show the variants and presets, and update their tables in docs/."""

from __future__ import annotations

import ast
import pkgutil
import re
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from elastic_jax import algorithms
from elastic_jax._core import registry, usual_names
from elastic_jax.cli._help import OptionalFile

MARKS = ("<!-- variants: begin (made by `make docs`) -->", "<!-- variants: end -->")
PRESET_MARKS = ("<!-- presets: begin (made by `make docs`) -->", "<!-- presets: end -->")
TRAFFIC_MARKS = ("<!-- traffic: begin (made by `make docs`) -->", "<!-- traffic: end -->")
INSTALLED = "installed"
"""Family shown for variants that other packages register."""
COMMON = ("oracle", "num_workers", "step_size", "optimizer")
"""Arguments that the `build` of every variant takes."""


@dataclass(frozen=True)
class List:
    """Show the variants and the methods with usual names.

    Variants that other installed packages register are included.
    """

    json: OptionalFile = None
    """Write the lists to this file as JSON.

    The keys are {"variants": [{name, family, module, usual_name, paper, mark}],
    "presets": [{name, usual_name, variant, paper, equals, mark}]}. The mark says how
    the paper is known: read, second hand or recalled.
    """
    write_tables: bool = False
    """Update the tables in docs/variants.md of this directory."""

    def execute(self) -> tuple[dict[str, Any], int]:
        """Print the tables; return {"variants": [...], "presets": [...]} and status 0."""
        from rich.table import Table

        from elastic_jax._reports.console import page

        registered = variants()
        table = Table("variant", "usual name, paper", "family", "idea", "arguments of its own")
        table.columns[0].no_wrap = True
        for variant in registered:
            known_as = f"{variant.usual_name}\n{_citation(variant)}"
            table.add_row(variant.name, known_as, variant.family, variant.idea, _join_as_code(variant.arguments))
        entry_points = registry.installed(algorithms.GROUP)
        for name, point in entry_points.items():
            table.add_row(name, "", INSTALLED, f"registered by {point.dist.name if point.dist else point.module}", "")

        presets = usual_names.presets().values()
        preset_table = Table("preset", "usual name", "variant", "paper")
        for preset in presets:
            preset_table.add_row(*preset[:3], _citation(preset))
        page().print(table, preset_table)

        if self.write_tables:
            file = Path("docs/variants.md")
            text = with_table(file.read_text(encoding="utf-8"))
            if "<!-- presets:" in text:
                text = with_traffic(with_presets(text))
            file.write_text(text, encoding="utf-8")

        keys = ("name", "family", "module", "usual_name", "paper", "mark")
        rows = [{name: getattr(variant, name) for name in keys} for variant in registered]
        rows += [
            dict(zip(keys, (name, INSTALLED, point.module, "", "", ""), strict=True))
            for name, point in entry_points.items()
        ]
        return {"variants": rows, "presets": [preset._asdict() for preset in presets]}, 0


class Variant(NamedTuple):
    """A row of the tables of variants."""

    name: str
    family: str
    module: str
    idea: str
    """The first line of its docstring, without the name."""
    arguments: list[str]
    """Arguments of its `build` other than the `COMMON` ones."""
    limit: list[str] | None
    """The names in its `SGD_LIMIT`; None if it has none."""
    usual_name: str = ""
    paper: str = ""
    """First author, year and arXiv number of its first source."""
    presets: tuple[str, ...] = ()
    """The usual names of the presets that call it."""
    mark: str = ""
    """The mark of the paper: "read", "second hand" or "recalled"."""


def variants() -> list[Variant]:
    """Return all registered variants in order.

    Their files are parsed, since importing them would take seconds.
    """
    packages = [family.__name__ for family in algorithms.FAMILIES]
    return [_parse_variant(package, name) for package in packages for name in registry.names(package)]


def _parse_variant(package: str, name: str) -> Variant:
    tree = ast.parse(pkgutil.get_data(package, f"{name}.py") or b"")
    [build] = [node.args for node in tree.body if isinstance(node, ast.FunctionDef) and node.name == "build"]
    [limit] = [
        node.value
        for node in tree.body
        if isinstance(node, ast.Assign | ast.AnnAssign) and ast.unparse(node).startswith("SGD_LIMIT")
    ]
    docstring = ast.get_docstring(tree) or ""
    return Variant(
        name=name,
        family=package.rpartition(".")[2],
        module=f"{package}.{name}",
        idea=_idea(docstring),
        arguments=[argument.arg for argument in (*build.args, *build.kwonlyargs) if argument.arg not in COMMON],
        limit=[ast.literal_eval(key) for key in limit.keys if key] if isinstance(limit, ast.Dict) else None,
        usual_name=docstring.partition(":")[0],
        paper=usual_names.paper(docstring),
        presets=tuple(preset.usual_name for preset in usual_names.presets().values() if preset.variant == name),
        mark=usual_names.mark(docstring),
    )


def idea(module: ModuleType) -> str:
    """Return the first line of a variant's docstring without the variant's name."""
    return _idea(module.__doc__)


def _idea(docstring: str | None) -> str:
    line = (docstring or "").strip().splitlines()[0].rstrip(".")
    return line.partition(": ")[2] or line


def variants_table() -> str:
    """Return the table of variants in Markdown."""
    from elastic_jax.cli._properties import describe_route, properties  # builds all variants

    rows = [
        "| variant, usual name, paper | idea, and arguments of its own | family | needs | copes with "
        "| is synchronous SGD at | route |",
        "|---|---|---|---|---|---|---|",
    ]
    for variant in variants():
        path = "../" + variant.module.replace(".", "/") + ".py"
        idea = "<br>".join(filter(None, (variant.idea, _join_as_code(variant.arguments))))
        needs, copes_with = (", ".join(labels) or "–" for labels in properties(variant.name))
        limit = "–" if variant.limit is None else _join_as_code(variant.limit) or "its defaults"
        known_as = f"{variant.usual_name}<br>{_link_arxiv_ids(_citation(variant))}"
        if variant.presets:
            known_as += f"<br>[presets](#all-presets): {', '.join(variant.presets)}"
        cells = f"[`{variant.name}`]({path})<br>{known_as}", idea, variant.family, needs, copes_with, limit
        rows.append(f"| {' | '.join(cells)} | {describe_route(variant.name)} |")
    return "\n".join(rows)


def presets_table() -> str:
    """Return the table of presets in Markdown."""
    rows = [
        f"| `{preset.name}`<br>calls `{preset.variant}` | {preset.usual_name}<br>{_link_arxiv_ids(_citation(preset))} "
        f"| {preset.equals or '–'} |"
        for preset in usual_names.presets().values()
    ]
    return "\n".join(["| preset | usual name, paper | equals |", "|---|---|---|", *rows])


def traffic_table() -> str:
    """Return a Markdown table of the variants that declare extra traffic.

    Each variant is tried with its defaults and with the arguments that the laws use.
    """
    from elastic_jax.laws import traffic

    rows: dict[str, list[str]] = {}
    for name, module in algorithms.variants().items():
        for case, reason in traffic.declared(name, module):
            rows.setdefault(reason, []).append(case.name)
    lines = [f"| {_join_as_code(names)} | {reason} |" for reason, names in rows.items()]
    return "\n".join(["| variant | why |", "|---|---|", *lines]) if lines else "No variant of the library declares any."


def _citation(method: Variant | usual_names.Preset) -> str:
    return f"{method.paper} ({method.mark})"


def _link_arxiv_ids(paper: str) -> str:
    return re.sub(r"arXiv (\S+)", r"[arXiv \1](https://arxiv.org/abs/\1)", paper)


def with_table(text: str) -> str:
    """Return `text` with an updated table of variants between the two marks.

    Raise a `ValueError` if the marks are missing.
    """
    return _replace_between(text, *MARKS, variants_table())


def with_presets(text: str) -> str:
    """Like `with_table`, for the table of presets."""
    return _replace_between(text, *PRESET_MARKS, presets_table())


def with_traffic(text: str) -> str:
    """Like `with_table`, for the table of variants with extra traffic."""
    return _replace_between(text, *TRAFFIC_MARKS, traffic_table())


def _replace_between(text: str, begin: str, end: str, table: str) -> str:
    if begin not in text or end not in text:
        raise ValueError(f"the page does not have a place for its table; it must have the lines {begin} and {end}")
    return text.partition(begin)[0] + f"{begin}\n{table}\n{end}" + text.partition(end)[2]


def _join_as_code(names: list[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)
