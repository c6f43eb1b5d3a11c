"""The HTML page of `prove` is complete and self-contained, and shows which statements are untested."""

import html.parser
import re

import pytest

import proofs_check
from elastic_jax import algorithms
from proofs_check import page, record, report
from proofs_check.page import articles, plots
from proofs_check.page.tables import TABLES
from proofs_check.page.words import anchor, file_of, typeset
from proofs_check.record import Check
from proofs_check.report import Outcome

STATEMENTS = proofs_check.statements()
VOID = {"meta", "br", "input"}


class Parsed(html.parser.HTMLParser):
    """Collects all tags with their attributes and the text of each article, and checks that all tags are closed."""

    def __init__(self, text):
        """Parse a page, or a part of one."""
        super().__init__()
        self.tags, self.texts, self._open, self._article = [], {}, [], None
        self.feed(text)
        self.close()
        assert self._open == []

    def handle_starttag(self, tag, attrs):
        self.tags.append((tag, dict(attrs)))
        if tag not in VOID:
            self._open.append(tag)
        if tag == "article":
            self._article = dict(attrs)["id"]

    def handle_startendtag(self, tag, attrs):
        self.tags.append((tag, dict(attrs)))

    def handle_endtag(self, tag):
        assert self._open.pop() == tag
        if tag == "article":
            self._article = None

    def handle_data(self, data):
        self.texts[self._article] = self.texts.get(self._article, "") + data

    def of(self, tag):
        return [attributes for name, attributes in self.tags if name == tag]


def made(id, name="a form", kind="upper", **given):
    """Return a record like those of a statement's `check`."""
    setting = given.pop("setting", "synchronous_sgd on <linear>, all 1024 paths")
    values = {"ratio": 0.5, "verdict": "holds", "control_tripped": True, "is_exact": True, "ratios": (None, 0.25, 0.5)}
    return Check(id, name, kind, setting, (), 0.5, 1.0, **(values | given))


def outcome(id, *checks, is_noticed=True):
    control = record.planted(made(id, verdict="violated" if is_noticed else "holds"), "a bug & another")
    return Outcome(id, list(checks) or [made(id)], [control], 0.1)


@pytest.fixture(scope="module")
def whole():
    """A page of all statements, each with one record."""
    return page.render([outcome(id) for id in STATEMENTS], seconds=75.0)


@pytest.mark.slow
def test_every_statement_is_on_the_page(whole):
    """Each statement has an article with all headings, a link to its file, and an entry in the contents."""
    parsed = Parsed(whole)
    assert {article["id"] for article in parsed.of("article")} == {anchor(id) for id in STATEMENTS}
    links = {link["href"] for link in parsed.of("a")}
    for id, module in STATEMENTS.items():
        assert f"#{anchor(id)}" in links
        assert file_of(module.__name__) in links
        assert all(
            heading in parsed.texts[anchor(id)] for heading in (*articles.HEADINGS, "a bug & another", "noticed")
        )


@pytest.mark.slow
def test_element_ids_are_unique_and_every_link_within_the_page_has_a_target(whole):
    parsed = Parsed(whole)
    ids = [attributes["id"] for _, attributes in parsed.tags if "id" in attributes]
    assert len(ids) == len(set(ids))
    assert {link["href"][1:] for link in parsed.of("a") if link["href"].startswith("#")} <= set(ids)


def test_the_page_is_self_contained(whole):
    """It has no scripts, loads no files, and does not link to anything outside the repository."""
    parsed = Parsed(whole)
    assert not {"script", "link", "img", "iframe", "object", "image", "use"} & {tag for tag, _ in parsed.tags}
    assert not any(name in attributes for _, attributes in parsed.tags for name in ("src", "srcset", "xlink:href"))
    assert not re.search(r"https?:|@import|url\(", whole)


@pytest.mark.slow
def test_an_article_has_the_whole_docstring_of_its_statement(whole):
    """No line of the docstring is missing from the page; the first has the name next to the id."""
    parsed = Parsed(whole)
    for id, module in STATEMENTS.items():
        text = plain(parsed.texts[anchor(id)])
        for line in module.__doc__.replace(id, f"{id} ({module.NAME})", 1).strip().rstrip(".").splitlines():
            assert plain(line).rstrip(".") in text, (id, line)


def plain(text):
    """Return text without the marks of code, subscripts and superscripts."""
    return " ".join(re.sub("[`_^{}]", "", text).replace("<=", "≤").replace(">=", "≥").split())


def test_subscripts_and_superscripts_are_nested():
    assert typeset("Σ_{j in Miss_t^i} x_{a_m} &lt;= γ^{t/2}") == (
        "Σ<sub>j in Miss<sub>t</sub><sup>i</sup></sub> x<sub>a<sub>m</sub></sub> ≤ γ<sup>t/2</sup>"
    )


def test_buttons_select_statements_by_verdict():
    """There is one for each verdict that occurs, and the style sheet knows it; a single verdict needs none."""
    mixed = Parsed(page.render([outcome("EC:E3"), outcome("EC:E7", is_noticed=False)], seconds=1.0))
    buttons = {button["id"] for button in mixed.of("input") if "id" in button}
    assert buttons == {"only-untested", "only-holds"}
    assert all(f"#{id}:checked" in mixed.texts[None] for id in buttons)
    assert {article["class"] for article in mixed.of("article")} == {"is-holds", "is-untested"}
    assert Parsed(page.render([outcome("EC:E3")], seconds=1.0)).of("input") == []


def test_the_docs_explain_the_prefix_of_every_statement_id():
    """The table in docs/json.md has a row for EC, CO, SG and all others."""
    text = (page.REPOSITORY / "docs" / "json.md").read_text(encoding="utf-8")
    assert [id for id in STATEMENTS if f"\n| {id.partition(':')[0]} | " not in text] == []


def test_links_to_the_code_are_relative_to_the_page(tmp_path):
    """From docs/ they go up one folder. On a page outside the repository, they are relative to the repository."""
    one = [outcome("EC:I7")]
    file = file_of(STATEMENTS["EC:I7"].__name__)
    assert (page.REPOSITORY / file).is_file()
    assert f'href="../{file}"' in page.render(one, seconds=1.0, folder=page.REPOSITORY / "docs")
    page.write(one, tmp_path / "new" / "page.html", seconds=1.0)
    assert f'href="{file}"' in (tmp_path / "new" / "page.html").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("planted", "status"),
    [
        (outcome("EC:E3"), "holds"),
        (outcome("EC:E3", is_noticed=False), "UNTESTED"),
        (outcome("EC:E3")._replace(controls=[]), "UNTESTED"),
        (outcome("EC:E3", made("EC:E3", control_tripped=False)), "UNTESTED"),
        (outcome("EC:E3", made("EC:E3", verdict="skipped", ratio=None, ratios=())), "UNTESTED"),
        (outcome("EC:E3", made("EC:E3", verdict="vacuous")), "UNTESTED"),
        (outcome("EC:E3", made("EC:E3"), made("EC:E3", verdict="violated", ratio=1.5)), "VIOLATED"),
        (outcome("EC:E3", made("EC:E3"), made("EC:E3", verdict="undecided", ratio=1.5)), "undecided"),
    ],
)
def test_a_statement_that_nothing_could_violate_is_untested(planted, status):
    """With an unnoticed bug, without bugs or without a valid setting, neither table nor article says "holds"."""
    parsed = Parsed(page.render([planted], seconds=1.0))
    article = parsed.texts["EC-E3"]
    row = parsed.texts[None].split("EC:E3")[2][:60]  # the first is in the list of statements
    for text in (article, row):
        assert status in text
        assert all(other not in text for other in {"UNTESTED", "VIOLATED"} - {status})


def test_a_form_that_no_setting_could_violate_is_untested_even_if_the_statement_holds():
    never = made("EC:E3", "another form", verdict="skipped", ratio=None, ratios=(), reason="not so")
    text = page.render([outcome("EC:E3", made("EC:E3"), never)], seconds=1.0)
    assert re.search(r"another form</b> <span[^>]*>upper bound</span> <span[^>]*>UNTESTED", text)
    assert re.search(r"a form</b> <span[^>]*>upper bound</span><br>", text)
    assert "skipped: not so" in text


def test_the_table_has_the_numbers_of_the_records():
    """It has the largest ratio, where it was measured, "attained" for a ratio of 1, and a link to the variant."""
    low, high = made("EC:E3", ratio=0.2), made("EC:E3", ratio=0.7313, where="t = 3, i = 1")
    table = page.render([outcome("EC:E3", low, high)], seconds=1.0).partition("<tbody>")[2].partition("</tbody>")[0]
    assert "0.731" in table
    assert "synchronous_sgd on &lt;linear&gt;, all 1024 paths; t = 3, i = 1" in table
    assert "attained" not in table
    assert f'href="{file_of(algorithms.variants()["synchronous_sgd"].__name__)}"' in table
    table = page.render([outcome("EC:E3", low, made("EC:E3", ratio=1 - 1e-12))], seconds=1.0).partition("</tbody>")[0]
    assert "attained" in table


def test_the_tables_have_every_bound_of_the_theory_once():
    """Every statement about B or about the cost of mixing is in one row, and every row names existing statements."""
    rows = [row for table in TABLES for _, members in table.parts for row in members]
    named = [id for row in rows for id in row.ids]
    assert len(named) == len(set(named))
    assert {id for id in named if id.startswith("EC:")} == {id for id in STATEMENTS if id.startswith("EC:E")}
    families = proofs_check.families()
    others = {id for id in families["cooperative_rates"] if id.startswith("CO:T")} - {"CO:T1"}
    assert others <= set(named) <= set(STATEMENTS)
    assert all(row.papers or row.proved for row in rows)


def test_a_plot_has_a_line_for_each_setting_that_was_measured():
    """Settings without steps are points, and violated ones have their own colour. Without ratios there is no plot."""
    skipped = made("EC:E3", verdict="skipped", ratio=None, ratios=())
    drawn = Parsed(plots.ratios([made("EC:E3"), made("EC:E3", is_exact=False, verdict="violated"), skipped]))
    assert [line["class"] for line in drawn.of("polyline")] == ["line exact", "line violated"]
    assert len(Parsed(plots.ratios([made("EC:E3", ratios=()), skipped])).of("circle")) == 1
    assert plots.ratios([skipped]) == ""


@pytest.mark.parametrize("largest", [1.0, 1.3, 0.5, 1e-3, 1e-9, 0.0, -0.2, 3.0, 40.0, 1e12])
def test_all_points_of_a_plot_are_inside_its_axes(largest):
    """This is so for all ratios. Larger ratios are higher, and a ratio of 1 is on the line of the claim."""
    ratios = (0.0, largest / 2, largest, None, -1.0)
    drawn = Parsed(plots.ratios([made("EC:E3", ratio=largest, ratios=ratios)]))
    (line,) = drawn.of("polyline")
    points = [tuple(map(float, point.split(","))) for point in line["points"].split()]
    assert all(plots.LEFT <= x <= plots.WIDTH - plots.RIGHT for x, _ in points)
    assert all(0 < y <= plots.HEIGHT - plots.BOTTOM for _, y in points)
    if largest > 0:
        assert points[2][1] <= points[1][1] <= points[0][1]
    (claim,) = [line for line in drawn.of("line") if line["class"] == "claim"]
    if largest == 1.0:
        assert float(claim["y1"]) == pytest.approx(points[2][1])


def test_each_form_has_an_embedded_figure(whole):
    assert len(Parsed(whole).of("svg")) == len(STATEMENTS)


def test_the_json_data_have_the_content_of_the_page():
    """They include records, planted bugs, and the machine and versions that were used."""
    data = report.as_data([outcome("EC:E3")], seconds=2.0)
    assert data["controls"] == [{"id": "EC:E3", "bug": "a bug & another", "is_noticed": True}]
    assert set(data["statements"][0]) == set(Check._fields)
    assert {"machine", "commit", "versions", "seconds"} <= set(data)
