"""List the statements with their one-sentence summaries, and search them by keyword."""

import re
from collections.abc import Iterable, Mapping
from types import ModuleType

from rich.table import Table

import proofs_check
from elastic_jax._core.usual_names import MARK

_PAPER_LABELS = {"recalled": "paper as recalled", "second hand": "paper at second hand"}

# Records, saved instances and JSON hold these ids, so they keep their spelling.
FORM_LABELS = {
    "all heard": "full participation",
    "alike": "i.i.d.",
    "stand-ins": "substituted gradients",
    "the same coins": "the same seed",
}
"""{the name of a form, or one of its parts between commas: how it is shown}."""
PART_LABELS = {
    "top-k with memory": "top-k with error feedback",
    "delays, top-k with memory": "delays, top-k with error feedback",
    "delays out of order, top-k with memory": "delays out of order, top-k with error feedback",
    "reads by size, top-k with memory": "reads by size, top-k with error feedback",
    "shrunk messages with memory": "shrunk messages with error feedback",
    "delays, shrunk messages with memory": "delays, shrunk messages with error feedback",
    "oldest reads, shrunk messages with memory": "oldest reads, shrunk messages with error feedback",
    "no memory": "no error feedback",
    "delays, stand-ins": "delays, substituted gradients",
    "a delay of one, stand-ins": "a delay of one, substituted gradients",
    "delays, drops, stand-ins": "delays, drops, substituted gradients",
    "a barrier for none, stand-ins": "a barrier for none, substituted gradients",
    "a barrier over layers, stand-ins": "a barrier over layers, substituted gradients",
    "a barrier for no layer, stand-ins": "a barrier for no layer, substituted gradients",
    "crashes, stand-ins": "crashes, substituted gradients",
    "drops, stand-ins": "drops, substituted gradients",
    "drops for ever, a budget, stand-ins": "drops for ever, a budget, substituted gradients",
}
"""{a key of `settings.Parts`: how it is shown}."""
PROBLEM_LABELS = {
    "the hardest gradients that was found": "the hardest gradients found",
    "the hardest noise of two that was found": "the hardest noise of two workers that was found",
    "the hardest noise of three that was found": "the hardest noise of three workers that was found",
}
"""{the problem of a setting of `hardest`: how it is shown}."""


def sentence(module: ModuleType) -> str:
    """Return the sentence that a statement's docstring begins with, without its id."""
    return (module.__doc__ or "").partition("\n")[0].removeprefix(f"{module.ID}. ")


def name(id: str) -> str:
    """Return the name of a statement, such as "global step" for EC:I1; "" for one that is not registered."""
    module = proofs_check.statements().get(id)
    return "" if module is None else str(module.NAME)


def named(id: str) -> str:
    """Return an id followed by its statement's name, as in "EC:I1 (global step)". An unregistered id is unchanged."""
    return f"{id} ({name(id)})" if name(id) else id


def marks(module: ModuleType) -> list[str]:
    """Return the marks of a statement's sources, such as "read", in order; add "ours" if a result is derived here."""
    source = " ".join((module.__doc__ or "").partition("\nSource\n")[2].split())
    ours = ["ours"] if re.search(r"\babove\b", source) else []
    return [*dict.fromkeys(MARK.findall(source)), *ours]


def form(id: str, name: str) -> str:
    """Return the display name of a form. If it refers to a paper that was not read, the display name says so.

    If `name` contains the statement's `OWN_CONSTANTS` word, "paper" is displayed as
    "our constants". The name that is stored in records does not change.
    """
    if ":" in id:  # the id of a user's statement is the name of its file
        name = ", ".join(FORM_LABELS.get(part, part) for part in name.split(", "))
    module = proofs_check.statements().get(id) if "paper" in name else None
    word = getattr(module, "OWN_CONSTANTS", "")
    if word and word in name:
        return name.replace("paper", "our constants")
    return name if module is None else name.replace("paper", _PAPER_LABELS.get(marks(module)[0], "paper"))


def setting(name: str) -> str:
    """Return the display name of a setting "variant (part) on problem", which may lack the part or the problem."""
    method, on, problem = name.partition(" on ")
    variant, opening, rest = method.partition(" (")
    part, closing, remark = rest.partition(")")
    method = variant + opening + PART_LABELS.get(part, part) + closing + remark
    return method + on + PROBLEM_LABELS.get(problem, problem)


def about(words: Iterable[str] = ()) -> dict[str, ModuleType]:
    """Return {id: module} for the statements whose family, name or text contains all `words`, ignoring case.

    If all words are ids, return exactly those statements. Raises `ValueError` if
    nothing matches.
    """
    words = [word.casefold() for word in words]
    by_id = {id: module for id, module in proofs_check.statements().items() if id.casefold() in words}
    if words and len(by_id) == len(set(words)):
        return by_id
    matches = {
        id: module
        for family, members in proofs_check.families().items()
        for id, module in members.items()
        if all(word in _searchable_text(family, module) for word in words)
    }
    if not matches:
        raise ValueError(f"words = {' '.join(words)!r} are in no statement; try one of them, or a part of it")
    return matches


def _searchable_text(family: str, module: ModuleType) -> str:
    """Return one lower-case line: the family with and without underscores, the statement's name, and its docstring."""
    return " ".join([family, family.replace("_", " "), module.NAME, *(module.__doc__ or "").split()]).casefold()


def table(statements: Mapping[str, ModuleType]) -> Table:
    """Return a table of ids, names, sentences and the marks of their sources."""
    rows = Table("id", "name", "statement", "source", title="Statements of the theory")
    for id, module in statements.items():
        rows.add_row(id, module.NAME, sentence(module), ", ".join(marks(module)))
    return rows
