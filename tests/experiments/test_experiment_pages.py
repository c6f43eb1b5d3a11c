"""The pages of experiments and papers match the stored answers."""

import gzip
import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import experiments
from experiments import local_against_gossip
from experiments.parts import judging, pages, papers

pytestmark = [pytest.mark.slow, pytest.mark.ci]


ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "docs" / "experiments"
ANSWERS = pages.read_answers(ROOT)
ROWS = [row for paper in papers.PAPERS for row in paper.rows]
CLAIM = {"claim": "a | b*", "expected": "> 1", "measured": 2.0, "low": 1.5, "high": 2.5, "holds": True}


def test_every_experiment_has_a_stored_answer():
    assert set(experiments.names()) == set(ANSWERS)


def test_pages_are_those_of_the_answers():
    for name, found in ANSWERS.items():
        assert found["table"], name
        text = (FOLDER / f"{name}.md").read_text(encoding="utf-8")
        assert pages.page(name, found, text) == text, "run `make docs`"
    for file, text in papers.pages(ANSWERS).items():
        assert text == (ROOT / "docs" / file).read_text(encoding="utf-8"), "run `make docs`"


def test_every_row_has_claims_and_only_published_values_make_them_the_papers():
    for row in (row for row in ROWS if row.experiment in ANSWERS):
        claims = ANSWERS[row.experiment]["claims"]
        is_compared = not isinstance(row, papers.Adapted)
        owners = {claim["source"] for claim in papers.matching(claims, row.sign)}
        assert owners == {judging.PAPER if is_compared else judging.OURS}, row
        assert not is_compared or papers.matching(claims, row.size), row


def test_no_owner_changes_if_its_result_is_turned_around():
    for name, found in ANSWERS.items():
        for stored in found["claims"]:
            for given in {stored["source"], judging.PAPER}:
                claims = (judging.Claim(**stored | {"source": given, "holds": holds}) for holds in (True, False))
                (owner,) = {papers.attribute(name, claim).source for claim in claims}
                assert given != stored["source"] or owner == given, (name, stored["claim"])


def test_every_failed_claim_is_counted_and_those_of_papers_are_listed():
    texts = papers.pages(ANSWERS)
    lines = texts["papers.md"].partition("## Claims of papers that fail")[2].splitlines()
    for name, found in ANSWERS.items():
        owners = [claim["source"] for claim in found["claims"] if not claim["holds"]]
        assert sum(line.startswith(f"| [`{name}`]") for line in lines) == owners.count(judging.PAPER), name
        assert f"({name}.md) | {len(owners)} of {len(found['claims'])} |" in texts["experiments/README.md"]


def test_every_claim_has_a_sentence_and_every_sentence_a_claim():
    for name, found in ANSWERS.items():
        assert {papers.sentence(name, claim) for claim in found["claims"]} == set(papers.SENTENCES[name].values())


def test_claims_that_say_the_same_stand_together_under_one_sentence():
    texts = "a: test accuracy", "a: declared bound", "b: test accuracy"
    ids = {"test accuracy": "accuracy", "declared bound": "within_bound"}
    table = pages.claims_table("families_on_digits", [CLAIM | {"claim": text, "id": ids[text[3:]]} for text in texts])
    assert [[cell.strip() for cell in line.split("|")[1:3]] for line in table.splitlines()[2:]] == [
        ["Every method reaches a test accuracy of 90 %.", "a: test accuracy"],
        ["", "b: test accuracy"],
        ["The distance stays within the declared bound.", "a: declared bound"],
    ]


def test_a_claim_of_a_paper_is_shown_with_the_mark_of_that_paper():
    shown = {name: {papers.source(name, each) for each in found["claims"]} for name, found in ANSWERS.items()}
    assert set().union(*shown.values()) == {"ours", "paper (read)", "paper (second hand)"}
    assert "paper (second hand)" in shown["ef21_against_classic"]
    assert shown["adasync_against_fixed"] == shown["how_b_scales"] == {"ours"}  # both have set-ups of our own


def test_cooperative_sgd_claims_only_when_gossip_is_ahead():
    ahead, behind = ({"N": each, "apart": np.array([each])} for each in (1.0, 2.0))
    assert local_against_gossip.criterion_claim("gossip", [(behind, ahead)]).source == judging.PAPER
    assert local_against_gossip.criterion_claim("local", [(ahead, behind)]).source == judging.OURS


def test_no_claim_of_a_paper_is_left_out():
    for name, found in ANSWERS.items():
        patterns = [pattern for row in ROWS if row.experiment == name for pattern in (row.sign, row.size)]
        for claim in found["claims"]:
            if claim["source"] == judging.PAPER:
                assert any(papers.matching([claim], pattern) for pattern in patterns), (name, claim["claim"])


@pytest.mark.parametrize(
    ("kind", "holds", "outcome"),
    [
        (papers.Row, (True, True), "**reproduced**"),
        (papers.Fitted, (True, True), "fitted"),
        (papers.Row, (True, False), "1 of 1 claims hold; 0 of 1 published values agree"),
        (papers.Row, (False, True), "0 of 1 claims hold; 1 of 1 published values agree"),
        (papers.Adapted, (True, True), "1 of 1 claims hold; 1 of 1 published values agree"),
    ],
)
def test_only_a_figure_whose_published_values_agree_is_reproduced(kind, holds, outcome):
    row = kind("a figure", "translation", "^sign", size="^size")
    claims = [{**CLAIM, "claim": text, "holds": each} for text, each in zip(("sign", "size"), holds, strict=True)]
    assert papers.line(row, {"translation": {"claims": claims}})[1:3] == (papers.IN_TABLES[row.status], outcome)


def test_a_published_value_is_compared_with_the_band():
    near, far = ({**CLAIM, "claim": f"loss (published: {value})", "holds": False} for value in (2.4, 2.6))
    assert papers.is_of_our_size(near)
    assert not papers.is_of_our_size(far)


def test_words_stay_and_results_are_new(tmp_path):
    """Taking the results of a run keeps the text that was written by hand."""
    docs, run_dir = tmp_path / "docs" / "experiments", tmp_path / "run"
    docs.mkdir(parents=True)
    run_dir.mkdir()
    shutil.copyfile(FOLDER / "swarm_spread.md", docs / "swarm_spread.md")
    found = {**ANSWERS["swarm_spread"], "claims": [CLAIM]}
    (run_dir / "answer.json").write_text(json.dumps(found), encoding="utf-8")
    (run_dir / "points.csv").write_text("a,b\n", encoding="utf-8")
    with pytest.raises(FileNotFoundError, match=r"figure\.png"):
        pages.take(tmp_path, "swarm_spread", run_dir)
    (run_dir / "figure.png").write_bytes(b"")
    pages.take(tmp_path, "swarm_spread", run_dir)
    assert json.loads((docs / "swarm_spread.json").read_text())["claims"] == [CLAIM]
    assert gzip.decompress((docs / "swarm_spread.csv.gz").read_bytes()) == b"a,b\n"
    before = (docs / "swarm_spread.md").read_text(encoding="utf-8")
    text = pages.page("swarm_spread", found, before)
    begin, end = pages.MARKS
    assert text.partition(begin)[2].partition(end)[0] == before.partition(begin)[2].partition(end)[0]
    assert r"| a \| b\* | ours | above 1 | 2 [1.5, 2.5] | holds |" in text


def test_points_of_size_smoke_are_stored_only_with_a_result_of_their_commit(tmp_path):
    docs = tmp_path / "docs" / "experiments"
    (docs / "smoke").mkdir(parents=True)
    (tmp_path / "answer.json").write_text('{"size": "smoke", "commit": "new"}')
    (tmp_path / "points.csv").write_text("a,b")
    (docs / "name.json").write_text('{"commit": "old"}')
    with pytest.raises(ValueError, match=r"commit new;.* old"):
        pages.take(tmp_path, "name", tmp_path)
    (docs / "name.json").write_text('{"commit": "new"}')
    pages.take(tmp_path, "name", tmp_path)
    assert (docs / "smoke/name.csv").read_text() == "a,b"
    assert (docs / "name.json").read_text() == '{"commit": "new"}'
