"""The README and the pages under docs/ agree with the code."""

import csv
import inspect
import re
import subprocess
import sys
import tomllib
from functools import partial
from pathlib import Path

import pytest

from elastic_jax import algorithms, base
from elastic_jax._core import by_name
from elastic_jax._methods import declarations
from elastic_jax.cli import list as list_command
from elastic_jax.problems import log_cosh

pytestmark = [pytest.mark.slow, pytest.mark.ci]


ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
CHOICE = (ROOT / "docs/choose.md").read_text(encoding="utf-8")
VARIANTS = (ROOT / "docs/variants.md").read_text(encoding="utf-8")
PAGES = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *ROOT.glob("*/README.md")]


def test_the_table_from_the_source_files_agrees_with_the_modules():
    """Ideas, arguments and limits are read without importing the variants."""
    found = {each.name: each for each in list_command.variants()}
    assert list(found) == list(algorithms.variants())
    for name, module in algorithms.variants().items():
        assert found[name].module == module.__name__
        assert found[name].idea == list_command.idea(module)
        own = [each for each in inspect.signature(module.build).parameters if each not in list_command.COMMON]
        assert list(found[name].arguments) == own
        assert found[name].limit == (None if module.SGD_LIMIT is None else list(module.SGD_LIMIT))


def test_an_outdated_table_is_noticed():
    stale = VARIANTS.replace("\n| [`local_sgd`]", "\n| [`remote_sgd`]")
    assert stale != VARIANTS
    assert list_command.with_table(stale) == VARIANTS


def example_of(page: str, number: int) -> list[str]:
    """Return the code of an example on a page, and its output."""
    text = (ROOT / page).read_text(encoding="utf-8")
    example = text.split("<!-- example: begin -->")[number].partition("<!-- example: end -->")[0]
    return re.findall(r"```(?:python)?\n(.*?)```", example, flags=re.DOTALL)


@pytest.mark.parametrize(("page", "number", "max_lines"), [("README.md", 1, 10), ("docs/concepts.md", 1, 10)])
def test_an_example_prints_the_documented_output(page, number, max_lines, tmp_path):
    """The code runs unchanged in a new process."""
    code, shown = example_of(page, number)
    assert len([line for line in code.splitlines() if line]) <= max_lines
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=tmp_path, check=False)
    assert ran.returncode == 0, ran.stderr
    assert numbers(ran.stdout) == numbers(shown)


def numbers(text: str) -> list[str]:
    """Return the lines with numbers rounded to two digits, since the last digits depend on the processor."""
    return [
        re.sub(r"\d+\.\d+", lambda found: f"{float(found.group()):.2g}", line) for line in text.strip().splitlines()
    ]


def test_every_linked_file_exists():
    for text, folder in ((path.read_text(encoding="utf-8"), path.parent) for path in PAGES):
        for target in re.findall(r"\]\(([^)#:]+)(?:#[^)]*)?\)", text):
            assert (folder / target).exists(), target


def test_the_source_distribution_keeps_the_figures_of_the_readme():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    patterns = project["tool"]["hatch"]["build"]["targets"]["sdist"]["exclude"]
    exceptions = {pattern[1:] for pattern in patterns if pattern.startswith("!")}
    assert exceptions == set(re.findall(r"docs/experiments/\w+\.png", README))


def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, as a code host makes them."""
    prose = re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.*)", prose, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_every_linked_section_exists():
    for page in PAGES:
        for file, anchor in re.findall(r"\]\(([^)#:]+\.md|)#([^)]+)\)", page.read_text(encoding="utf-8")):
            assert anchor in anchors(page.parent / (file or page.name)), f"{page.name} links to {file}#{anchor}"


def test_the_example_of_a_statement_is_the_one_in_its_guide():
    code = (ROOT / "docs/examples/old_gradients.py").read_text(encoding="utf-8")
    assert f"%%writefile old_gradients.py\n{code}```" in (ROOT / "docs/own_statement.md").read_text(encoding="utf-8")


def test_the_recommended_first_settings_can_be_built():
    """The settings are parsed as by the command line."""
    problem = log_cosh.build(num_workers=8)
    rows = [line.split("|")[1:-1] for line in CHOICE.splitlines() if line.startswith("| ") and "_sgd`]" in line]
    assert len(rows) > 10
    for _, variants, settings, _ in rows:
        given = by_name.assignments(" ".join(re.findall(r"`([^`]+)`", settings)).split(), flag="--set")
        for name in re.findall(r"\[`(\w+)`\]", variants):
            by_name.call(partial(algorithms.variant(name).build, problem.oracle), given, what=name, num_workers=8)


def rows_about_marks(text: str) -> dict[str, Path]:
    """Return {mark or declaration: file of its example} from the tables of the page on marks."""
    found = re.findall(r"^\| `(\w+)` \|.*\[[^\]]+\]\(([^)]+)\) \|$", text, re.MULTILINE)
    return {name: ROOT / "docs" / target for name, target in found}


def test_every_mark_is_documented_and_used_where_its_row_says():
    """Marks are the annotations of `base`; declarations are the constants that the code looks up in a module."""
    rows = rows_about_marks((ROOT / "docs/declarations.md").read_text(encoding="utf-8"))
    marks = {name for name, value in vars(base).items() if hasattr(value, "__metadata__")}
    looked_up = set(re.findall(r'declared\("(\w+)"', inspect.getsource(declarations.read)))
    assert marks | looked_up == rows.keys()
    assert {"Late", "SGD_LIMIT"} <= rows.keys()
    for name, example in rows.items():
        usage = rf"^    \w+: .*\b{name}\[" if name in marks else rf"^(?:.*`)?{name}\b.* = |^def {name}\("
        assert re.search(usage, example.read_text(encoding="utf-8"), re.MULTILINE), f"{example} does not use {name}"


def test_the_summary_of_the_benchmarks_is_that_of_the_stored_rows():
    summary = (ROOT / "docs/benchmarks.md").read_text(encoding="utf-8")
    with (ROOT / "docs/measurements/steps.csv").open(encoding="utf-8", newline="") as file:
        rows = [row for row in csv.DictReader(file) if (row["algorithm"], row["n"]) == ("local_sgd", "8")]
    assert re.findall(r"^\| `local_sgd` \|.*\| (\S+) \| (\S+) \|$", summary, re.MULTILINE) == [
        tuple(row["ratio"] for row in rows if re.match(rf"{model}( |$)", row["problem"]))
        for model in ("quadratic d=100", "logistic", "mlp", "cnn", "resnet-20", "transformer")
    ]
