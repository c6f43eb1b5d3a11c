"""A refutation can be read: its page and its figure have the inequality, the violation and the gradients."""

import functools
import json
import re
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from commands import exit_status
from matplotlib import pyplot as plt
from matplotlib.text import Text
from test_page import Parsed, made, outcome

from elastic_jax.cli import _stalls
from proofs_check import page, report
from proofs_check.own import functions
from proofs_check.page import articles, refutations
from proofs_check.report import Outcome
from proofs_check.worst_cases import Found, attack, pictures, saved, shown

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
    return shown.Case(statement, SimpleNamespace(family=functions.GRADIENTS), check, measured, claimed, *arrays)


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


@pytest.mark.slow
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
    assert "of one run; both sides are means over 256" in table.note
    assert "6 of 1000 steps, 4 of 9 workers, the 5 largest of 50 coordinates" in table.note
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
    assert "This is not a proof" in parsed.texts["good"]
    assert not re.search("attained|exact|tight ", parsed.texts["good"])
    assert "is undecided" in parsed.texts["open"]
    assert "rare runs" in parsed.texts["open"]
    assert not re.search("false|violated", parsed.texts["open"], re.IGNORECASE)
    assert "1comparison undecided" in parsed.texts[None]
    assert "#only-undecided:checked" in parsed.texts[None]


def test_an_undecided_record_is_no_failure_and_no_proof():
    checks = [made("mine", verdict="undecided", ratio=1.2, is_exact=False)]
    assert (report.exit_status(checks), report.is_proved(checks)) == (0, False)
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
        _stalls, "tighten", lambda file, **_: ({"instances": [], "stalls": [file]}, int(file == files[0]))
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
        (worst(2.0, "undecided", is_sample=True), ["undecided", "rare runs", "can happen to a true claim"], set()),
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


@pytest.mark.slow
def test_the_counterexample_of_a_page_is_saved_and_runs_again(files, monkeypatch, capsys):
    """Its gradients give the measured value; as a counterexample in another dimension, it gets a file of its own."""
    assert exit_status("prove", *files, "--quick", "--html", "first.html") == 1
    printed = " ".join(capsys.readouterr().out.split())
    assert printed.index("times 0.5") < printed.index("times 2.0") < printed.index("This is not a proof")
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
    assert "In another dimension, the claim is false" in capsys.readouterr().out
    [row] = json.loads(Path("found.json").read_text(encoding="utf-8"))["methods"]
    assert (row["verdict"], row["beside"]["verdict"]) == ("not refuted", "exceeded")
    assert row["beside"]["file"] == row["file"].replace(".npz", "_in_dimension_4.npz")
    assert all(
        Path(each["file"]).with_suffix(suffix).is_file() for each in (row, row["beside"]) for suffix in (".npz", ".png")
    )
