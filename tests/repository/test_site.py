"""The site shows the formulas of docstrings as they are written, and the properties by which users find variants."""

import inspect
import os
import re
import sys
import unicodedata
from pathlib import Path

import pytest

import proofs_check
from elastic_jax import algorithms
from elastic_jax.cli._properties import Properties, properties

sys.path.append(str(Path(__file__).parents[2] / "docs/_site"))
import docstrings
import equations
import executed
import formulas
import latex
import links
import outputs
import proofs

pytestmark = [pytest.mark.slow, pytest.mark.ci]


@pytest.mark.parametrize(
    ("formula", "expected"),
    [
        (
            "x̂_{t+1}^i = x̂_t^i + C(h_t^i - x̂_t^i)",
            r"\hat{x}_{t+1}^{i} = \hat{x}_{t}^{i} + C(h_{t}^{i} - \hat{x}_{t}^{i})",
        ),
        ("E‖x_t - v_t^i‖² <= α² B²", r"\mathbb{E}\lVert x_{t} - v_{t}^{i}\rVert^{2} \le \alpha^{2} B^{2}"),
        ("E + (1 - α)^t", r"E + (1 - \alpha )^{t}"),  # not an expectation
        ("Σ_{j in S_r} W_{k,ij}", r"\sum_{j \in S_{r}} W_{k,ij}"),
        ("Σ_{(s,j) in Miss_t^i} w_j²", r"\sum_{(s,j) \in \mathrm{Miss}_{t}^{i}} w_{j}^{2}"),
        ("ρ = (1 + t)^{-a} P_tᵀ D²", r"\rho = (1 + t)^{-a} P_{t}^{\top} D^{2}"),
        ("√q̂_t^i <= ‖v‖²", r"\sqrt{\hat{q}_{t}^{i}} \le \lVert v\rVert^{2}"),
        ("√γ/(1 - √(1 - δ))", r"\sqrt{\gamma}/(1 - \sqrt{1 - \delta})"),
        ("(1/n) Σ_i ḡ_{t-1}", r"\tfrac{1}{n} \sum_{i} \bar{g}_{t-1}"),
        ("2 (1/n) Σ_i x̂_i", r"2 (1/n) \sum_{i} \hat{x}_{i}"),  # not 2 and 1/n
        ("P(i is not in U_l)", r"P(i \text{ is not in } U_{l})"),
        ("z + outer(Δ)", r"z + \operatorname{outer}(\Delta )"),
        ("(r*^{i,j})^½", r"(r^{*i,j})^{1/2}"),
    ],
)
def test_a_formula_becomes_latex(formula, expected):
    assert latex.converted(formula) == expected
    assert list(formulas.pieces(formula)) == [("math", expected)]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("f is L-Lipschitz (see `a_b`), with a step α.", r"$f$ is $L$-Lipschitz (see `a_b`), with a step $\alpha$."),
        ("at most K = (n - 1) τ of a worker's, in 2021", r"at most $K = (n - 1) \tau$ of a worker's, in 2021"),
        ("(α <= 1/L) for t = 0, 1, ...; else (s, j)", r"($\alpha \le 1/L$) for $t = 0, 1, \ldots$; else $(s, j)$"),
        ("the K-th, with a γ (arXiv 2001.05918, EF21)", r"the $K$-th, with a $\gamma$ (arXiv 2001.05918, EF21)"),
        ("Agüera y Arcas, A Theory of D-PSGD; i in S", r"Agüera y Arcas, A Theory of D-PSGD; $i \in S$"),
    ],
)
def test_formulas_are_found_in_text(text, expected):
    assert formulas.markdown(text) == expected


@pytest.mark.parametrize(("formula", "reason"), [("‖x", "does not close a norm"), ("x_", "ends with '_'")])
def test_a_formula_without_an_end_is_refused(formula, reason):
    with pytest.raises(ValueError, match=f"formula = '{formula}' {reason}"):
        latex.converted(formula)


ACCENTS = {command: accent for accent, command in latex.ACCENTS.items()}
SYMBOLS = {latex.converted(letter): letter for letter in "αβγδζηθκλμνξπρστχψωΓΔΘΛΠΦΨΩ"}
SYMBOLS |= {command: symbol for symbol, command in reversed(latex.SYMBOLS.items())}
SYMBOLS |= {r"\lVert": "‖", r"\rVert": "‖", r"\sqrt": "√", r"\prod": "Π", r"\top": "T", r"\ldots": "..."}
SYMBOLS |= {r"\in": "in", r"\notin": "notin", r"\bmod": "mod"}
SYMBOLS |= dict.fromkeys((r"\text", r"\mathrm", r"\mathbb", r"\operatorname", r"\,"), "")
PLAIN = {"=\u0338": "!=", "∈": "in", "←": "<-", "\u2212": "-", "\u2044": "/", "1e-": "10-"}


def symbols(text: str) -> str:
    """Return the characters of a formula, in LaTeX or in plain text, without spaces, brackets and marks of scripts."""
    text = re.sub(r"\\tfrac\{(.*?)\}\{(.*?)\}", r"\1/\2", text)
    text = re.sub(r"\\(?!hat|bar|tilde)([A-Za-z]+|,)", lambda match: SYMBOLS.get(match[0], match[1]), text)
    for accent in (r"\hat", r"\bar", r"\tilde"):
        text = re.sub(rf"\{accent}\{{(\w{latex.ACCENT}?) ?\}}", rf"\1{ACCENTS[accent]}", text)
    text = re.sub("|".join(PLAIN), lambda match: PLAIN[match[0]], unicodedata.normalize("NFKD", text))
    return re.sub(r"[\s{}()_^`]", "", text)


DOCSTRINGS = {name: inspect.getdoc(algorithms.variant(name)) or "" for name in algorithms.variants()}
DOCSTRINGS |= {id: (module.__doc__ or "").partition("\nWhy\n")[0] for id, module in proofs_check.statements().items()}


@pytest.mark.parametrize("name", DOCSTRINGS)
def test_formulas_have_the_symbols_of_the_docstring(name):
    """Nothing is lost or changed: converting back gives the docstring, but for what `symbols` leaves out."""
    text = " ".join(DOCSTRINGS[name].split())
    pieces = list(formulas.pieces(text))
    assert symbols("".join(piece for _, piece in pieces)) == symbols(text)
    assert sum(kind == "math" for kind, _ in pieces) > 1


def test_equations_are_split_into_symbols_values_and_comments():
    lines = ["    y_t^i     = x_t^i + u_t^i                   the local step", "    otherwise x_{t+1}^i = y_t^i"]
    written = "\n".join(equations.converted(lines))
    kinds = re.findall(r"container:: equation-(\w+)", written)
    assert kinds == ["symbol", "value", "comment", "text"]
    assert ":math:`= x_{t}^{i} + u_{t}^{i}`" in written


def test_a_long_formula_can_be_broken_at_signs_outside_of_brackets():
    written = equations.converted(["    x_{t+1} = x_t + (1/n) (|A_t| + |R_t|) u_t^i + (1/n) Σ_j u_t^j"])
    found = re.findall(":math:`(.*?)`", "\n".join(written))
    assert [formula.count("+") for formula in found] == [3, 1]


@pytest.mark.parametrize(
    ("name", "needs", "copes_with"),
    [
        ("synchronous_sgd", [], ["slow links"]),
        ("parameter_server_sgd", ["server", "clock"], ["stragglers"]),
        ("scaffold_sgd", ["server"], ["slow links", "non-IID data"]),
        ("asynchronous_gossip_sgd", ["graph", "clock"], ["stragglers"]),
        ("lossy_sgd", [], ["lost messages"]),
    ],
)
def test_properties_follow_from_the_code(name, needs, copes_with):
    assert properties(name) == Properties(needs, copes_with)


def test_notebooks_are_executed_again_if_the_library_changes(tmp_path, monkeypatch):
    """Compiled modules do not count; the versions that were used last are kept."""
    monkeypatch.setattr(executed, "ROOT", tmp_path)
    monkeypatch.delenv("NOTEBOOKS", raising=False)
    (tmp_path / "elastic_jax").mkdir()
    first = executed.folder()
    (tmp_path / "elastic_jax/run.pyc").touch()
    assert executed.folder() == first
    for number in range(executed.NUM_KEPT):
        os.utime(first, (number, number))
        (tmp_path / "elastic_jax/run.py").write_text(f"x = {number}")
        assert executed.folder() != first
    assert not first.exists()


def test_links_of_the_proof_page_lead_to_the_code_on_the_site(tmp_path):
    """Code that the site does not have is named without a link."""
    (tmp_path / "_static").mkdir()
    (tmp_path / "_modules/a").mkdir(parents=True)
    (tmp_path / "_modules/a/b.html").touch()
    page = tmp_path / "_static/proofs.html"
    page.write_text(
        '<a class="x" href="../../../a/b.py"><code>b</code></a> <a href="../../../c.py">c</a> <a href="#d">d</a>'
    )
    proofs.link_to_site(tmp_path)
    assert page.read_text() == '<a class="x" href="../_modules/a/b.html"><code>b</code></a> c <a href="#d">d</a>'


def test_former_addresses_lead_to_sections_that_exist(tmp_path):
    links.write_redirects(tmp_path)
    for old in links.MOVED:
        page, anchor = re.search(r'href="(.*).html#(.*)"', (tmp_path / f"{old}.html").read_text("utf-8")).groups()
        headings = re.findall(r"^#+ (.*)", (links.DOCS / f"{page}.md").read_text("utf-8"), re.MULTILINE)
        assert anchor in {"", *(each.lower().replace(",", "").replace(" ", "-") for each in headings)}


def test_outputs_are_stored_below_their_cells_and_left_out_of_the_site(tmp_path):
    text = "Text.\n\n```{code-cell}\nx = 1\n```\n\n```{code-cell}\n:tags: [hide-input]\nshow(x)\n```\n\nMore.\n"
    page = tmp_path / "page.md"
    page.write_text(text, encoding="utf-8")
    shown = [
        {"name": "stderr", "text": ["a warning\n"]},
        {"name": "stdout", "text": ["\x1b[1mx = 1\x1b[0m\n"]},
        {"name": "stdout", "text": ["1\n"]},
        {"data": {"image/png": "UE5H", "text/plain": ["<Figure>"]}},
    ]
    cells = [{"source": ["x = 1"], "outputs": []}, {"source": ["show(x)"], "outputs": shown}]
    notebook = {"cells": [cell | {"cell_type": "code"} for cell in cells]}
    for _ in range(2):  # the second call replaces what the first has stored
        outputs.store(page, notebook, tmp_path / "images")
    stored = page.read_text(encoding="utf-8")
    assert stored.partition("show(x)\n```\n")[2] == (
        "\n<!-- output: begin -->\n```text\nx = 1\n```\n\n![The figure that this code draws](images/page_2_1.png)\n"
        "<!-- output: end -->\n\nMore.\n"
    )
    assert (tmp_path / "images/page_2_1.png").read_bytes() == b"PNG"
    assert outputs.without_stored(stored) == text

    page.write_text(stored.replace("show(x)", "show(y)"), encoding="utf-8")
    with pytest.raises(ValueError, match="has changed since its cells were executed"):
        outputs.store(page, notebook, tmp_path / "images")


def test_the_rows_of_a_table_in_a_docstring_may_take_several_lines():
    lines = docstrings.converted(["---  ---", "a    b", "---  ---", "c    d", "  e  f*", "", "Text."])
    assert [line.strip() for line in lines if line][2:] == ["* - a", "- b", "* - c e", r"- d f\*", "Text."]
