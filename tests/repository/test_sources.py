"""Every citation says how its source is known, and says the same as docs/sources.md."""

import re
from pathlib import Path

import pytest

import experiments
import proofs_check
from elastic_jax._core import usual_names
from elastic_jax._reports.console import page
from experiments.parts import papers
from experiments.parts.answer import Answer
from experiments.parts.listing import show, show_fields
from proofs_check import listing
from proofs_check.page import articles, tables

pytestmark = [pytest.mark.slow, pytest.mark.ci]


ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/sources.md"
MARK = usual_names.MARK.pattern
ARXIV = r"arXiv[ :]\d{4}\.\d{4,5}"
YEAR_OR_ADDRESS = r"(?<![\d./:])\b(?:19|20)\d\d\b(?!\.\d)|github\.com"
SOURCE = re.compile(r'^[ #]*Sources?\b(?::|\n| of)(?:.|\n(?!\s*\n))*?(?="""|\n\s*\n|\n *Equals:)', re.MULTILINE)


def known() -> dict[str, str]:
    """Return {end of a citation: mark} from the tables of the page."""
    sections = re.findall(r"^## (Read|Second hand|Recalled)\n(.*?)(?=^## )", PAGE.read_text("utf-8"), re.M | re.S)
    return {
        source.rpartition(", ")[2]: heading.lower()
        for heading, rows in sections
        for cell in re.findall(r"^\| (?!source )(.*?) \|", rows, re.MULTILINE)
        for source in cell.split("; ")
    }


KNOWN = known()


def on_one_line(text: str) -> str:
    """Join lines, also of comments and of split strings, and drop the addresses of links."""
    text = re.sub(r"\]\(https?://[^)]*\)", "", text)
    return " ".join(re.sub(r'"\n *f?"|(?<=\n) *#', "", text).split())


def faults(text: str) -> list[str]:
    """Return the citations in the text of a file whose mark is missing or wrong."""
    line = on_one_line(text)
    found = [f"{each[0]} is not marked" for each in re.finditer(rf"{ARXIV}(?!\d| {MARK})", line)]
    for mark in re.finditer(rf" {MARK}", line):
        cited = line[max(mark.start() - 60, 0) : mark.start()].replace("arXiv:", "arXiv ")
        if re.search(r"(\d|\w/[\w-]{3,})$", cited):  # else the word is about a column or a name, as in "paper (read)"
            expected = next((each for end, each in KNOWN.items() if cited.endswith(end)), "recalled")
            found += [f"{cited} is {expected}, not {mark[1]}"] * (mark[1] != expected)
    for section in map(on_one_line, SOURCE.findall(text)):
        unmarked = rf"(?:{YEAR_OR_ADDRESS})(?!(?:(?!;|{YEAR_OR_ADDRESS}).)*?{MARK})"
        found += [f"{section[: each.end()][-60:]} is not marked" for each in re.finditer(unmarked, section)]
    return found


def test_every_citation_has_the_mark_of_its_source():
    folders = {"elastic_jax": "*.py", "proofs_check": "*.py", "experiments": "*.py", "docs": "*.md"}
    paths = [ROOT / "README.md", *(path for name, files in folders.items() for path in (ROOT / name).rglob(files))]
    paths.append(ROOT / "proofs_check/page/tables/bounds.md")
    paths = [path for path in paths if path != PAGE and ROOT / "docs/reference" not in path.parents]
    texts = {path.relative_to(ROOT): path.read_text(encoding="utf-8") for path in paths}
    cited = {path: text for path, text in texts.items() if "arXiv" in text or "Source" in text}
    assert [f"{path}: {fault}" for path, text in cited.items() for fault in faults(text)] == [], f"see {PAGE.name}"


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("as in arXiv\n    2001.05918, Table 1", "arXiv 2001.05918 is not marked"),
        ("as in arXiv 2001.05918 (read)", "is recalled, not read"),
        ("[arXiv 1803.01113](https://arxiv.org/abs/1803.01113) (recalled)", "is read, not recalled"),
        ("Source: Popov, 1980 (second hand).\n\n", "is recalled, not second hand"),
        ("Source: Popov, 1980, and Lian, 2017, arXiv 1705.09056 (recalled).\n\n", "Popov, 1980 is not marked"),
        ('Source\n    The code github.com/a/b; proved above.\n"""', "github.com is not marked"),
    ],
)
def test_a_missing_or_wrong_mark_is_noticed(text, fault):
    [found] = faults(text)
    assert found.endswith(fault)


def test_the_papers_of_experiments_have_their_marks():
    for paper in papers.PAPERS:
        end = paper.link.replace("https://arxiv.org/abs/", "arXiv ").rpartition("marin/")[2].replace("s/", " ")
        end = end if end in KNOWN else paper.link.removeprefix("https://")  # a repository
        assert paper.mark == KNOWN.get(end, "recalled"), paper.title


@pytest.mark.parametrize(("name", "is_read"), [("how_b_scales", False), ("who_computes_next", True)])
def test_the_terminal_says_if_a_paper_was_not_read(name, is_read, capsys, tmp_path):
    answer = Answer(experiments.experiment(name).QUESTION, "smoke", (), 0.0)
    answer.tell(page(), tmp_path)
    show(papers.of_experiment(name))
    show_fields(name)
    assert " ".join(capsys.readouterr().out.split()).count("was not read") == (0 if is_read else 3)


def test_every_statement_says_whose_it_is():
    assert [id for id, module in proofs_check.statements().items() if not listing.marks(module)] == []


def test_every_table_of_the_proof_page_marks_its_sources():
    assert [table.title for table in tables.TABLES if not usual_names.MARK.search(table.about)] == []


def test_no_form_is_called_the_papers_unless_it_was_read():
    for id, module in proofs_check.statements().items():
        [forms] = (part.body for part in articles.sections(module.__doc__)[1] if part.heading == "Statement")
        if listing.marks(module)[0] != "read":
            assert not re.search(r"\bpaper\b(?!('s form)? as recalled| at second hand)", forms), id


@pytest.mark.parametrize(
    ("id", "name", "shown"),
    [
        ("EC:E3", "paper √d τ M", "paper as recalled √d τ M"),
        ("SW:E1", "of the paper", "of the paper as recalled"),
        ("EC:T2.2", "paper, any α", "our constants, any α"),
        ("EC:X2", "paper, parallel", "our constants, parallel"),
        ("EC:X2", "paper, single", "paper as recalled, single"),
        ("SW:E1", "closed form", "closed form"),
        ("SG:P1", "paper", "paper"),
        ("my_theorem", "paper", "paper"),
    ],
)
def test_the_name_of_a_form_is_shown_with_its_mark(id, name, shown):
    assert listing.form(id, name) == shown


def test_the_list_of_statements_shows_the_marks():
    *_, sources = listing.table(listing.about(["EC:E3", "SG:T2", "RO:I1"])).columns
    assert sorted(sources.cells) == ["ours", "read, ours", "recalled, ours"]
