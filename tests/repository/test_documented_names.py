"""The names and flags that the manual uses exist."""

import functools
import pkgutil
import re
from pathlib import Path

import documented
import pytest

import elastic_jax

pytestmark = [pytest.mark.slow, pytest.mark.ci]

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", ROOT / "experiments/README.md", *ROOT.glob("docs/*.md"), *ROOT.glob("docs/notebooks/*.md")]
MODULES = [name for name in dir(elastic_jax) if not name.startswith("__")]
FILE = re.compile(r"\.(py|md|csv|json|npz|png|pdf|tex|html|txt|toml|zip|tar|arrays)$")
OF_OTHERS = {
    *("--mem", "--signal", "--time", "--gpus-per-task", "--rename-dir-limit", "--xla_gpu_deterministic_ops"),
    *("--batch", "--devices", "--double", "--minutes", "--source", "--sparse", "--steps", "--workers"),
    *("data.batch", "experiments.x", "laws.law_"),
}
"""Flags of other programs and of scripts, an attribute of an argument, and patterns of names."""
WITH_A_RUN = ("own_statement.md", "new_results.md")
"""Pages on which `run` is the argument of a statement's sides."""


def code(text):
    """Return the inline code of a page, and its commands. The Python examples are executed by the site."""
    prose = re.sub(r"^```.*?^```", "", text, flags=re.DOTALL | re.MULTILINE)
    commands = re.findall(r"^(?:[!$] ?)?(elastic-jax (?:.*\\\n)*.*)", text, re.MULTILINE)
    imports = re.findall(r"^from ((?:elastic_jax|proofs_check|experiments)\S*) import ([\w, ]+)", text, re.MULTILINE)
    imported = [f"{home}.{name.split()[0]}" for home, names in imports for name in names.split(",")]
    return [*re.findall(r"`([^`\n]+)`", prose), *commands, *imported]


@functools.cache
def exists(name):
    is_whole = name.startswith(("elastic_jax.", "proofs_check.", "experiments."))
    try:
        pkgutil.resolve_name(name if is_whole else f"elastic_jax.{name}")
    except (ImportError, AttributeError):
        return False
    return True


def missing(text):
    """Return the dotted names of the library and the flags in a page that do not exist."""
    roots = "|".join(["elastic_jax", "proofs_check", "experiments", *MODULES])
    flags = {*documented.flags()}
    found = set()
    for piece in code(text):
        names = re.findall(rf"(?<![\w./-])(?:ej\.)?((?:{roots})(?:\.\w+)+)", piece)
        found |= {name for name in names if not FILE.search(name) and not exists(name)}
        command = re.match(r"elastic-jax (\w+)", piece)
        known = {flag for of, flag in flags if not command or of == command[1]} | {"help", "version"}
        found |= {f"--{flag}" for flag in re.findall(r"(?<![\w-])--([a-z][\w-]*)", piece) if flag not in known}
    return found - OF_OTHERS


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_the_names_and_flags_of_a_page_exist(page):
    names = missing(page.read_text(encoding="utf-8"))
    assert {name for name in names if not (page.name in WITH_A_RUN and name.startswith("run."))} == set()


def test_a_name_or_flag_that_is_gone_is_noticed():
    page = "`ej.delays.uniform(3)`, `shares.everybody`, `--prove`, `--proove`\nelastic-jax list --prove\n"
    assert missing(page + "from proofs_check import live, tightness") == {
        "shares.everybody",
        "--proove",
        "--prove",
        "proofs_check.tightness",
    }
