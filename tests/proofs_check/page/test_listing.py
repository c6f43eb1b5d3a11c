"""The list of statements says what each claims, in the terminal and in docs/statements/, with formulas in LaTeX."""

import os
import re
import sys
from pathlib import Path

import pytest
from commands import exit_status

import proofs_check
from proofs_check import listing, record, report

sys.path.append(str(Path(__file__).parents[3] / "docs/_site"))
import proofs
import statements

pytestmark = pytest.mark.slow


STATEMENTS = proofs_check.statements()


@pytest.fixture(scope="module")
def pages():
    """The pages of statements, as the docstrings are now."""
    return statements.pages()


@pytest.fixture(scope="module")
def page(pages):
    """The text of all of them."""
    return "".join(pages.values())


def test_the_pages_of_statements_are_up_to_date(pages):
    stored = {path: path.read_text(encoding="utf-8") for path in (statements.PAGE, *statements.FOLDER.glob("*.md"))}
    del stored[statements.TIGHTNESS]
    assert pages == stored, "run `make docs`"


def test_the_pages_have_every_statement_in_a_sentence(pages, page):
    """The sentence is the first line of the docstring; links to statements lead to their headings."""
    assert re.findall(r"^## (\w\w:.*)$", page, re.MULTILINE) == list(map(listing.named, STATEMENTS))
    sentences = [listing.sentence(module) for module in STATEMENTS.values()]
    assert len(set(sentences)) == len(sentences)
    assert all(re.fullmatch(r"[^a-z].*\.", sentence) for sentence in sentences)
    links = re.findall(r"\[(\w\w:[^]]*)\]\((?:statements/)?(\w+\.md)#(.*?)\)", page)
    assert len(links) > len(STATEMENTS)
    for heading, file, anchor in links:
        assert f"\n## {heading}\n" in pages[statements.FOLDER / file]
        assert re.fullmatch(r"[a-z0-9-]+", anchor)


def test_every_code_is_shown_with_a_name_of_its_own():
    """A statement of the user's own has only the name of its file."""
    names = [module.NAME for module in STATEMENTS.values()]
    assert len(set(names)) == len(names)
    assert max(map(len, names)) <= 45
    assert list(listing.about(["co-coercivity"])) == ["EC:P3"]
    checks = [record.skip(id, "a form", "upper", "a setting", "a reason") for id in ("EC:I1", "my_theorem")]
    for is_recorded in (False, True):
        cells = report.table(checks, is_recorded=is_recorded).columns[0].cells
        assert list(cells) == ["EC:I1 (global step)", "my_theorem"]


def test_no_formula_of_the_page_is_left_in_unicode(page):
    """All mathematical symbols are in formulas, which are LaTeX with matching braces."""
    found = re.findall(r"\$([^$\n]+)\$", page)
    assert len(found) > 2000
    assert [each for each in found if not each.isascii() or each.count("{") != each.count("}")] == []
    assert re.findall(r"\S*[‖∇Σ√²α-ω_^]\S*", re.sub(r"\$[^$\n]+\$|`[^`]*`|\]\(.*?\)", "", page)) == []


def test_papers_groups_and_ids_find_statements():
    """An id finds its statement alone, although others refer to it."""
    assert set(proofs_check.families()["swarms"]) <= set(listing.about(["SwarmSGD"]))
    assert {"TI:R1", "SG:T1"} <= set(listing.about(["slow and stale gradients"]))
    assert set(proofs_check.families()["finite_sums"]) <= set(listing.about(["finite sums"]))
    assert list(listing.about(["SG:X1"])) == ["SG:X1"]
    assert list(listing.about(["ec:i2", "EC:E7"])) == ["EC:I2", "EC:E7"]


def test_words_find_statements(capsys):
    """All words must be in the text; one statement is shown whole."""
    assert set(listing.about(["Swarm", "quantised"])) < set(listing.about(["swarm"])) < set(listing.about())
    assert listing.about() == STATEMENTS
    assert exit_status("prove", "--list", "swarm", "LATTICE", "quantised") == 0
    assert listing.sentence(STATEMENTS["SW:Q2"])[:40] in capsys.readouterr().out
    assert exit_status("prove", "--list", "EC:E12") == 0
    assert "Why\n" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("argv", "reason"),
    [
        (["EC:T99"], r"id = 'EC:T99' .*'EC:T2.*`elastic-jax prove --list`"),
        (["--list", "xyzzy"], r"words = 'xyzzy' .*no statement"),
    ],
)
def test_unknown_ids_and_words_are_refused_with_a_way_to_find_others(argv, reason, capsys):
    assert exit_status("prove", *argv) == 2
    assert re.search(reason, capsys.readouterr().err)


def test_a_proof_page_is_current_until_the_code_changes(tmp_path):
    """The site keeps the page of a full run only that long."""
    code, page = tmp_path / "proofs_check/theory/one.py", tmp_path / "proofs.html"
    code.parent.mkdir(parents=True)
    code.touch()
    assert not proofs.is_current(page, tmp_path)
    page.touch()
    os.utime(code, (1, 1))
    assert proofs.is_current(page, tmp_path)
    os.utime(page, (0, 0))
    assert not proofs.is_current(page, tmp_path)
