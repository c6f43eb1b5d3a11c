"""Write docs/statements.md and a page for each family in docs/statements/, from the statements' docstrings."""

from __future__ import annotations

import csv
import inspect
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import ModuleType

import formulas

import proofs_check
from proofs_check import listing, report
from proofs_check.page import articles
from proofs_check.page.words import file_of

PAGE = Path(__file__).parents[1] / "statements.md"
TIGHTNESS = PAGE.with_suffix("") / "tightness.md"
"""The page that `rates` writes."""
FOLDER = PAGE.with_suffix("")
VERDICTS = PAGE.parent / "measurements/verdicts.csv"
"""The file that `python -m tools.store_verdicts` writes."""
ID = re.compile(r"(?<![\[\w])[A-Z]{2}:[A-Z]+\d+(?:\.\d)?'?(?!\])")
INTRODUCTION = """# Statements of the theory

`elastic-jax prove` checks {number} statements numerically, at every step of many runs. Each has a name, and a
code whose first letters [stand for its source](json.md#ids-of-statements). In the terminal,
`elastic-jax prove --list staleness` finds those about a word, a family or a paper, such as SwarmSGD;
`elastic-jax prove --list EC:E2` shows the bound for stale reads with its proof, and `elastic-jax prove EC:E2` checks it
([how to read the result](proof_page.md)). In [a stored run](measurements/verdicts.csv), every statement
[holds](verdicts.md#statements) unless the table gives another verdict.

| family | about | statements |
|---|---|---|
{families}

## Symbols

| symbol | meaning |
|---|---|
| $x_t$ | global parameters after $t$ steps |
| $v_t^i$, $G_t^i$ | view of worker $i$, where it computes its gradient, and this stochastic gradient |
| $w_t^i$ | weight with which the gradient enters $x_{{t+1}}$: $1/n$ if all $n$ workers take part in a step |
| $\\alpha$, $\\tau$, $T$ | step size, largest delay in steps, number of steps |
| $f$, $x^*$, $f^*$ | objective, minimiser, minimum |
| $L$, $c$ | smoothness and strong convexity of $f$ |
| $\\sigma^2$, $M^2$ | bounds on the variance and on the second moment of a gradient |
| $B$ | constant of elastic consistency: $\\mathbb{{E}}\\lVert x_t - v_t^i\\rVert^2 \\le \\alpha^2 B^2$ |
| $J$ | matrix that replaces each row by the mean of all |

Each *setting* defines further symbols, and says which variants a statement is about. An upper bound is *tight* if some
run attains it. Each source is marked as [read, second hand or recalled](sources.md), and our own results as ours. See
also the [notation](../NOTATION.md) and [the papers, figure by figure](papers.md).
"""
LABEL = re.compile(
    r"(?:([^:‖]{1,60}?) \((equality|upper|lower|tight)\)"  # "paper, single (upper)"
    r"|([^:=‖,]{2,45}|[^:‖]{1,60}(?=:  )))"  # a name, or an equation that is set off like one: "K = n:  "
    r"(?:, ([^:]+?))?:(?=\s|$)"
)
"""The name of a form of a statement, with its kind and its condition."""


def write() -> None:
    """Write the pages, and delete those of families that no longer exist."""
    FOLDER.mkdir(exist_ok=True)
    for path in {*FOLDER.glob("*.md")} - {TIGHTNESS}:
        path.unlink()
    for path, text in pages().items():
        path.write_text(text, encoding="utf-8")


def pages() -> dict[Path, str]:
    """Return {file: Markdown} of the overview and of each family."""
    with VERDICTS.open(encoding="utf-8", newline="") as file:
        stored = {row["id"]: row for row in csv.DictReader(file)}
    if missing := [id for id in proofs_check.statements() if id not in stored]:
        raise ValueError(f"no verdict is stored; run `python -m tools.store_verdicts {' '.join(missing)}`")

    rows, written = [], {}
    for family, members in proofs_check.families().items():
        title = family.replace("_", " ").capitalize()
        about = _prose(inspect.cleandoc(getattr(proofs_check.theory, family).__doc__ or ""))
        verdicts = {id: f": {verdict}" for id in members if (verdict := stored[id]["verdict"]) != "holds"}
        # with the anchors of statements.md#eci1, which other documents may link to
        links = (f'<span id="{_code(id)}"></span>{link(id, "statements/")}{verdicts.get(id, "")}' for id in members)
        rows.append(f"| [{title}](statements/{family}.md) | {about} | {'<br>'.join(links)} |")
        head = f"# {title}\n\n{about} See also [the symbols](../statements.md#symbols).\n"
        written[FOLDER / f"{family}.md"] = head + "".join(_entry(members[id], stored[id]) for id in members)
    return {PAGE: INTRODUCTION.format(number=len(proofs_check.statements()), families="\n".join(rows)), **written}


def _entry(module: ModuleType, stored: Mapping[str, str]) -> str:
    _, parts = articles.sections(inspect.cleandoc(module.__doc__ or ""))
    setting, statement, _, source = (part.body for part in parts)
    source = re.sub(r"\sabove\b", " in the code", source)
    condition = re.sub(r"^\([^,)]*(, \w+)?\)(, )?", "", parts[1].tail)
    forms = [_form(form) for form in _forms(statement)]
    return "\n\n".join(
        [
            f"\n## {listing.named(module.ID)}",
            _prose(listing.sentence(module)),
            *([_prose(condition[0].upper() + condition[1:]) + ":"] if condition else []),
            "\n".join(f"- {form}" for form in forms) if len(forms) > 1 else forms[0],
            _verdict(stored),
            f"<details><summary>Setting and source: {', '.join(listing.marks(module))}</summary>",
            *map(_prose, setting.split("\n\n")),
            f"{_prose(source)} [Code](../../{file_of(module.__name__)})",
            "</details>\n",
        ]
    )


def _verdict(stored: Mapping[str, str]) -> str:
    """Return a statement's stored verdict, with the numbers of comparisons and planted bugs behind it."""
    counts = ", ".join(f"{stored[verdict]} {verdict}" for verdict in report.ORDER if stored[verdict] != "0")
    counts = counts if stored["holds"] == "1" else counts.replace("holds", "hold")
    bugs = f"{stored['caught']} of {stored['planted bugs']}"
    return f"Verdict: **{stored['verdict']}**. Comparisons: {counts}. Planted bugs caught: {bugs}."


def _prose(text: str) -> str:
    """Return a paragraph in Markdown, with links from ids to their statements."""
    return ID.sub(_link, re.sub(r" {2,}", " ", formulas.markdown(re.sub(r"\n *", " ", text))))


def _link(id: re.Match[str]) -> str:
    return link(id[0], "")


def link(id: str, folder: str) -> str:
    """Return a link to a statement, with its code and name; `folder` leads to docs/statements/ and ends with "/"."""
    family = next(family for family, members in proofs_check.families().items() if id in members)
    anchor = re.sub(r"[^\w -]", "", listing.named(id).lower()).replace(" ", "-")
    return f"[{listing.named(id)}]({folder}{family}.md#{anchor})"


def _code(id: str) -> str:
    """Return "ece1" for EC:E1, and "ece1-1" for EC:E1', its second."""
    return re.sub(r"\W", "", id.lower()) + "-1" * id.endswith("'")


def _forms(body: str) -> Iterator[str]:
    """Yield the forms of a statement, each with its lines joined."""
    lines: list[str] = []
    for line in body.splitlines():
        if lines and not line.startswith(" ") and (LABEL.match(line) or lines[-1][-1] in ",;:."):
            yield " ".join(lines)
            lines = []
        lines.append(line.strip())
    yield " ".join(lines)


def _form(text: str) -> str:
    """Return a form in Markdown, with its name in bold."""
    head = ""
    if label := LABEL.match(text):
        name, kind, other, condition = label.groups()
        head = f"**{_prose(name or other)}**" + (f" ({kind})" if kind else "")
        head += f", {_prose(condition)}: " if condition else ": "
        text = text[label.end() :].strip()
    return head + "&emsp;".join(map(_prose, re.split(r" {3,}", text)))


if __name__ == "__main__":
    write()
