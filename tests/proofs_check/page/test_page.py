"""The HTML page of `prove` is complete and self-contained, and shows untested statements and readable refutations."""

import functools
import html.parser
import json
import re
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from commands import exit_status
from matplotlib import pyplot as plt
from matplotlib.text import Text
from wording import says

import proofs_check
from elastic_jax import algorithms
from elastic_jax.cli import _stalls
from proofs_check import page, record, report
from proofs_check.own import functions
from proofs_check.page import articles, plots
from proofs_check.page.tables import TABLES
from proofs_check.page.words import anchor, file_of, typeset
from proofs_check.record import Judgement
from proofs_check.report import Outcome
from proofs_check.worst_cases import Found, attack, pictures, refutations, saved, shown

pytestmark = pytest.mark.slow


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
    return Judgement(id, name, kind, setting, (), 0.5, 1.0, **(values | given))


def outcome(id, *checks, is_noticed=True):
    control = record.planted(made(id, verdict="violated" if is_noticed else "holds"), "a bug & another")
    return Outcome(id, list(checks) or [made(id)], [control], 0.1)


@pytest.fixture(scope="module")
def whole():
    """A page of all statements, each with one record."""
    return page.render([outcome(id) for id in STATEMENTS], seconds=75.0)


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
    assert set(data["statements"][0]) == set(Judgement._fields)
    assert {"machine", "commit", "versions", "seconds"} <= set(data)


# A refutation can be read: its page and its figure have the inequality, the violation and the gradients.

CLAIM = r"For $5 & $\nonsense$: <b>x_t</b> <= [/red] step_size."


def left(run):
    """Return the measured side."""
    return run.values * (run.values < 1)  # in $ and $


def right(run):
    factor = 2
    return factor * run.values[0]


def case(measured, claimed, where, *, sizes=(4, 1, 3), **given):
    """Return a counterexample with these sides, in which entry j of the gradient of step t and worker i is t.i + j."""
    measured, claimed = np.asarray(measured, float), np.asarray(claimed, float)
    place = tuple(map(int, re.findall(r"\d+", where)))
    check = made("mine", "GD", verdict="violated", where=where, ratio=1.5, setting="GD on <f>", seeds=1)
    check = check._replace(measured=float(measured[place]), claimed=float(claimed[place]), **given)
    t, i, j = np.indices(sizes)
    statement = SimpleNamespace(claim=CLAIM, left=left, right=right)
    arrays = np.ones((sizes[0] + 1, sizes[2])), t + i / 10 + 100 * j, i[..., 0], 0 * t[..., 0]
    return shown.ShownCase(statement, SimpleNamespace(family=functions.GRADIENTS), check, measured, claimed, *arrays)


CASES = {
    "one place": case(3.0, 2.0, ""),
    "left out": case([1, np.nan, 2, 3, 1], [np.inf, 5, 4, 2, 2], "t = 3"),
    "tiny": case(np.array([0, 1, 2, 3]) * 1e-12, np.full(4, 2.5e-12), "t = 3"),
    "far apart": case([1e12, 0, 1e-30, 3e6], [2e12, 1e10, 1e8, 1e6], "t = 3"),
    "negative": case([-5e12, -1e12, 1e12], [-4e12, -2e12, 2e12], "t = 1"),
    "a bound of 0": case([0, 1, 0], [1e6, 0, 0], "t = 1"),
    "just above": case([1, 1.00001], [2, 1], "t = 1"),
}


@pytest.mark.parametrize("name", CASES)
def test_the_page_has_the_inequality_and_marks_the_violation(name):
    one = CASES[name]
    parsed = Parsed(refutations.section(one))
    text = parsed.texts[None]
    assert "run.values * (run.values < 1)  # in $ and $" in text
    assert "factor = 2" in text
    measured, claimed = map(float, re.search(r"but [^>]*?(\S+) > ([-+.e\d]+)", text).groups())
    assert measured > claimed
    assert (measured, claimed) == pytest.approx((one.check.measured, one.check.claimed), rel=1e-3, abs=0)
    assert len(parsed.of("td")) == 4 * (3 + 1)
    if name == "one place":
        return
    above, below = (float(ring["cy"]) for ring in parsed.of("circle"))
    assert below - above > 3 or name == "just above"
    for path in parsed.of("path"):
        assert re.fullmatch(r"([ML][\d.]+,[\d.]+(h0)?)+", path["d"])
        assert all(0 < float(height) < 150 for height in re.findall(r",([\d.]+)", path["d"]))
    assert parsed.of("path")[0]["d"].count("M") == 1 + (name == "left out")


@pytest.mark.parametrize("name", ["one place", "left out", "far apart"])
def test_the_figure_has_the_inequality_and_marks_the_violation(name):
    """Drawing fails if Matplotlib reads the text between dollars as mathematics."""
    one = CASES[name]._replace(file=Path("folder/mine.npz"))
    figure = pictures.figure(one, headline=r"$\false$")
    figure.draw_without_rendering()
    text = "\n".join(each.get_text() for each in figure.findobj(Text))
    plt.close(figure)
    measured, claimed = report.apart(one.check.measured, one.check.claimed)
    marks = [f"\n{measured}\n{claimed}\n"] if name == "one place" else [f"t = 3, violated: {measured} > {claimed}"]
    for part in (CLAIM, r"$\false$", "run.values * (run.values < 1)", "factor = 2", "mine.npz", "\n203\n", *marks):
        assert part in text


def test_many_gradients_are_shortened_around_the_violation():
    sides = np.ones((1000, 9))
    one = case(2 * sides, sides, "t = 500, i = 7", sizes=(1000, 9, 50), seeds=256)
    table = one.gradients(most_rows=24, most_columns=5)
    assert list(dict.fromkeys(table.steps)) == [0, 1, 497, 498, 499, 500]
    assert set(table.workers) == {0, 1, 2, 7}
    assert list(table.coordinates) == [45, 46, 47, 48, 49]
    assert (table.entries[-1, 0], table.norms[-1]) == pytest.approx((5000.7, np.linalg.norm(one.grads[500, 7])))
    assert says(table.note, "worst run … means over 256")
    assert says(table.note, "6 of 1000 steps, 4 of 9 workers, … 5 largest of 50")
    assert CASES["tiny"].gradients(most_rows=24, most_columns=5).note == ""


def test_a_side_is_shown_however_it_is_written():
    short = lambda run: run.values  # noqa: E731
    assert shown.code(left, "left") == "run.values * (run.values < 1)  # in $ and $"
    assert shown.code(right, "right").startswith("def right(run):\n    factor = 2\n")
    assert "lambda run: run.values" in shown.code(short, "left")
    assert shown.code(functools.partial(left), "left") == "left(run)"


def own_page(**verdicts):
    """Return a page about EC:E3, which holds, and statements of one's own with these verdicts."""
    own = {id: articles.Source(CLAIM, CLAIM, f"./{id}.py", code="a < b") for id in verdicts}
    found = [
        Outcome(
            id,
            [made(id, verdict=verdict, reason="rare runs", ratio=1.0, control_tripped=None, covers="T = 8")],
            [],
            0.1,
        )
        for id, verdict in verdicts.items()
    ]
    return Parsed(page.render([outcome("EC:E3"), *found], seconds=1.0, own=own))


def test_the_violated_statement_comes_first_and_the_others_claim_no_more_than_was_shown():
    parsed = own_page(good="holds", open="undecided", bad="violated")
    assert [article["id"] for article in parsed.of("article")] == ["bad", "good", "open", "EC-E3"]
    assert next(link["href"] for link in parsed.of("a")) == "#bad"
    assert all(CLAIM in parsed.texts[id] and "Tried for T = 8." in parsed.texts[id] for id in ("good", "open", "bad"))
    assert "not a proof" in parsed.texts["good"]
    assert not re.search("attained|exact|tight ", parsed.texts["good"])
    assert "is undecided" in parsed.texts["open"]
    assert "rare runs" in parsed.texts["open"]
    assert not re.search("false|violated", parsed.texts["open"], re.IGNORECASE)
    assert "1comparison undecided" in parsed.texts[None]
    assert "#only-undecided:checked" in parsed.texts[None]


def test_an_undecided_record_is_no_failure_and_no_proof():
    checks = [made("mine", verdict="undecided", ratio=1.2, is_exact=False)]
    assert report.exit_status(checks) == 0
    assert report.counts([made("mine"), *checks]) == "undecided in 1, holds in 1"
    assert report.closeness(checks[0]) == "1.2 of bound (estimate)"


def test_a_violation_goes_before_a_larger_estimate():
    violated = made("B", verdict="violated", ratio=1.00001)
    checks = [made("A", ratio=1.04, is_exact=False), violated]
    assert report.closest(checks) == violated
    assert report.ratio_text(violated) == "1.00001"
    for is_recorded in (False, True):
        assert list(report.table(checks, is_recorded=is_recorded).columns[0].cells) == ["B", "A"]


FILE = '''"""{claim}"""
import jax.numpy as jnp
from elastic_jax.base import Constants

CONSTANTS, NUM_STEPS = Constants(grad_second_moment=1.0), 3
METHODS = {{"[/b] $": ("synchronous_sgd", {{"step_size": 1.0}})}}

def left(run):
    return jnp.sum((run.params - run.params[0]) ** 2, axis=1)

def right(run):
    return {factor} * jnp.arange(4) ** 2
'''


@pytest.fixture
def files(tmp_path, monkeypatch):
    """A true statement, and a false one."""
    monkeypatch.chdir(tmp_path)
    names = {f"{name}_{tmp_path.name}": factor for name, factor in (("loose", 2.0), ("strict", 0.5))}
    for name, factor in names.items():
        Path(f"{name}.py").write_text(FILE.format(claim=f"[/red] times {factor}", factor=factor), encoding="utf-8")
    return [f"./{name}.py" for name in names]


def test_tighten_loads_all_files_before_it_searches(files, monkeypatch, capsys):
    monkeypatch.setattr(attack, "worst", None)
    monkeypatch.setattr(_stalls, "tighten", None)
    wrong = {
        "./missing.py": "does not exist",
        files[0]: "give each once",
        "sgd": "not a statement",
        "x.npz": "not a statement",
    }
    for flags in ((), ("--stalls",)):
        for last, message in wrong.items():
            assert exit_status("tighten", *files, last, *flags) == 2
            assert message in capsys.readouterr().err


def test_stalls_are_searched_for_each_file(files, monkeypatch):
    monkeypatch.setattr(
        _stalls, "tighten", lambda source, **_: ({"stalls": [source.file]}, int(source.file == files[0]))
    )
    assert exit_status("tighten", *files, "--stalls", "--json", "found.json") == 1
    written = json.loads(Path("found.json").read_text(encoding="utf-8"))
    assert written == {"instances": [], "statements": [{"stalls": [file]} for file in files]}


COVERS = attack.Covers(3, 1, (4,), (1e-12, 1e12), "its only schedule")


def worst(ratio, verdict="holds", *, limit=None, is_sample=False, **given):
    """Return the result of a search, without a problem to save."""
    check = made("mine", ratio=ratio, verdict=verdict, is_exact=not is_sample, seeds=4096 if is_sample else 1)
    check = check._replace(measured=ratio, reason="rare runs", covers="T = 3, n = 1, d = 4")
    found = Found(ratio, functions.GRADIENTS, None, 0, "a search", limit=limit)
    return attack.Worst("[/b] $", found, None, check, {}, 0.0, COVERS)._replace(**given)


@pytest.mark.parametrize(
    ("result", "words", "certain"),
    [
        (worst(1.0, not_exact=("one", "two")), ["not refuted", "not a proof", "- one - two", "1e-12"], set()),
        (worst(1.03, is_sample=True, remarks=("Mind [d].",)), ["not refuted", "1.03 (estimate)", "Mind [d]."], set()),
        (worst(2.0, "undecided", is_sample=True), ["undecided", "rare runs", "a true claim"], set()),
        (worst(0.5, limit=0.9), ["not refuted"], set()),
        (worst(0.5, limit=0.5), ["not refuted"], {"exact", "never more"}),
        (worst(1.0, limit=1.0), ["attained"], {"tight"}),
    ],
)
def test_tighten_says_no_more_than_was_shown(files, monkeypatch, capsys, result, words, certain):
    monkeypatch.setattr(attack, "worst", lambda *_, **__: result)
    assert exit_status("tighten", files[0], "--json", "found.json") == 0
    printed = " ".join(capsys.readouterr().out.split())
    assert all(each in printed for each in (*words, "T = 3, n = 1, d = 4", "[/red] times 2.0", "[/b] $"))
    assert set(re.findall("exact|never more|tight|false", printed)) == certain
    written = json.loads(Path("found.json").read_text(encoding="utf-8"))
    [row] = written["methods"]
    assert written["statements"] == [{"statement": written["statement"], "methods": [row]}]
    assert (row["verdict"], row["limit"], row["is_exact"]) == (words[0], result.limit, bool(certain))
    assert (tuple(row["not_exact"]), tuple(row["remarks"]), row["beside"]) == (result.not_exact, result.remarks, None)
    assert (row["covers"]["dimensions"], row["is_estimate"]) == ([4], not result.check.is_exact)


def test_tighten_prints_the_exceeded_statement_first(files, monkeypatch, capsys):
    results = iter([worst(0.5), worst(2.0, "violated")])
    monkeypatch.setattr(attack, "worst", lambda *_, **__: next(results))
    assert exit_status("tighten", *files, "--json", "found.json") == 1
    assert re.findall(r"times (\S+)", capsys.readouterr().out) == ["0.5", "2.0"]
    written = json.loads(Path("found.json").read_text(encoding="utf-8"))
    assert [each["methods"][0]["verdict"] for each in written["statements"]] == ["not refuted", "exceeded"]


def test_the_counterexample_of_a_page_is_saved_and_runs_again(files, monkeypatch, capsys):
    """Its gradients give the measured value; as a counterexample in another dimension, it gets a file of its own."""
    assert exit_status("prove", *files, "--quick", "--html", "first.html") == 1
    printed = " ".join(capsys.readouterr().out.split())
    assert printed.index("times 0.5") < printed.index("times 2.0") < printed.index("not a proof")
    [file] = Path("first_counterexamples").iterdir()
    assert exit_status("prove", files[1], file, "--html", "again.html", "--json", "again.json") == 1
    [again] = json.loads(Path("again.json").read_text(encoding="utf-8"))["statements"]
    with np.load(file) as stored:
        grads = stored["run.grads"]
    assert np.sum(grads[: int(again["where"][-1])].sum(axis=0) ** 2) == pytest.approx(again["measured"])
    for name in ("first.html", "again.html"):
        text = Path(name).read_text(encoding="utf-8")
        assert all(each in text for each in (str(file), f"{again['measured']:.4g} &gt; ", f"<td>{grads[2, 0, 3]:.4g}<"))

    instance = saved.load(file)
    result = worst(0.5, instance=instance, beside=worst(2.0, "violated", instance=instance))
    monkeypatch.setattr(attack, "worst", lambda *_, **__: result)
    assert exit_status("tighten", files[1], "--json", "found.json") == 0
    assert says(capsys.readouterr().out, "another dimension, … false")
    [row] = json.loads(Path("found.json").read_text(encoding="utf-8"))["methods"]
    assert (row["verdict"], row["beside"]["verdict"]) == ("not refuted", "exceeded")
    assert row["beside"]["file"] == row["file"].replace(".npz", "_in_dimension_4.npz")
    assert all(
        Path(each["file"]).with_suffix(suffix).is_file() for each in (row, row["beside"]) for suffix in (".npz", ".png")
    )


DRIFT = """
'''Both workers get almost the same gradients.'''
from elastic_jax.base import Constants
CONSTANTS = Constants(smoothness=1.0, strong_convexity=0.0, grad_variance=1.0)
NUM_WORKERS = 2
NUM_STEPS = {num_steps}
METHODS = dict(local=("local_sgd", dict(step_size=0.1, period=4)))
def left(run): return ((run.grads[:, 0] - run.grads[:, 1]) ** 2).sum()
def right(run): return 1e-6
"""


@pytest.mark.parametrize("num_steps", [2, 12], ids=["all runs", "samples"])
def test_a_counterexample_shows_its_worst_run(tmp_path, monkeypatch, num_steps):
    """The worst run is above the mean, and in these two cases the first run is below it."""
    monkeypatch.chdir(tmp_path)
    Path(f"drift_{num_steps}.py").write_text(DRIFT.format(num_steps=num_steps), encoding="utf-8")
    assert exit_status("prove", f"./drift_{num_steps}.py", "--quick", "--html", "page.html", "--json", "out.json") == 1
    checks = json.loads(Path("out.json").read_text(encoding="utf-8"))["statements"]
    [file] = Path("page_counterexamples").iterdir()
    with np.load(file) as stored:
        first, second = stored["run.grads"].swapaxes(0, 1)
    assert np.sum((first - second) ** 2) > max(check["measured"] for check in checks)
