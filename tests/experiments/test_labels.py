"""Stored ids keep their spelling, and are shown under their labels. No other text is reworded."""

import json
from pathlib import Path

import numpy as np
import pytest

import experiments
from elastic_jax import figures
from elastic_jax._migrations.experiments import FORMER_QUESTIONS
from elastic_jax._reports.console import report
from experiments import asynchronous_methods_in_time, families_on_digits
from experiments.parts import drawing, judging, pages, papers, record, settings, tables
from experiments.parts.experiment import Results
from proofs_check import hardest, kinds, listing
from proofs_check.theory.consistency import late_and_lost_messages
from proofs_check.theory.duals import averaged_gradients

ANSWERS = pages.read_answers(Path(__file__).parents[2])


def empty_figure(*_):
    return figures.panels(1, 1, height=1)[0]


@pytest.mark.parametrize(
    ("name", "field", "id", "label"),
    [
        ("asynchronous_methods_in_time", "clocks", "alike", "i.i.d."),
        ("error_floors", "problems", "alike", "i.i.d."),
        ("families_on_resnet", "methods", "top 10 % without", "top 10 % without feedback"),
        ("low_communication_training", "laws", "alike", "equal workers"),
        ("low_communication_training", "laws", "alike", "i.i.d."),
        ("speed_up_in_n", "methods", "8 steps late, stand-ins", "8 steps late, substituted gradients"),
    ],
)
def test_set_takes_an_id_or_its_label_and_stores_the_id(name, field, id, label):
    config = experiments.experiment(name).SIZES["small"]
    for spelling in (id, label):
        assert getattr(settings.changed(config, [f"{field}='{spelling}'"]), field) == (id,)


def test_a_table_and_a_claim_show_the_label_of_a_stored_id():
    script = asynchronous_methods_in_time
    config = script.SIZES["smoke"]
    losses = np.linspace(2.0, 0.5, config.num_times + 1) + np.array([[0.0], [0.01], [0.02]])
    row = {"clock": "alike", "method": script.PLAIN, "step_size": 0.1, "loss": losses, "accuracy": losses}
    [table], [claim] = script.table(Results([row]), config), script.claims(Results([row]), config)
    assert table.headings[1] == claim.claim.partition(":")[0] == "i.i.d."


def test_the_stored_curves_of_the_demo_are_drawn_under_their_labels(tmp_path):
    id = "synchronous_sgd, top 5% with memory"
    tables.save_csv(tmp_path / "metrics.csv", "abcdef", [(id, 0, step, 8 * step, 9 * step, 1.0) for step in (1, 2)])
    tables.save_csv(tmp_path / "distances.csv", "abcd", [(id, 0, 0.1, 0.2)])
    figure = families_on_digits.draw_folder(families_on_digits.Config(num_seeds=1), tmp_path)
    [label] = figure.axes[-1].get_yticklabels()
    assert label.get_text() == "synchronous_sgd, top 5% with error feedback"


def test_the_texts_of_a_users_experiment_are_shown_as_written(tmp_path, capsys):
    text = "coins alike with memory"
    report(text)
    tables.show([tables.Titled([text], [[text]], "title", text)], tmp_path)
    assert capsys.readouterr().out.count(text) == 4
    assert judging.Claim.exact(text, text, 1.0, holds=True).line.count(text) == 2

    figure = empty_figure()
    figure.axes[0].set_title(text)
    drawing.save(lambda: figure, tmp_path / "a.png", question=text, size="small", config=families_on_digits.Config())
    assert figure.axes[0].get_title() == (tmp_path / "a.txt").read_text(encoding="utf-8").splitlines()[0] == text


@pytest.mark.parametrize(("question", "name"), FORMER_QUESTIONS.items())
def test_a_folder_with_a_former_question_is_drawn_under_the_current_one(question, name, tmp_path, monkeypatch):
    script, figure = experiments.experiment(name), empty_figure()
    monkeypatch.setattr(script, "measure", lambda *_: Results([]))
    monkeypatch.setattr(script, "plot", lambda *_: figure)
    record.open_folder(tmp_path, script.SIZES["smoke"], size="smoke")
    (tmp_path / "answer.json").write_text(json.dumps({"question": question}))
    drawing.redraw(tmp_path, tmp_path / "figure.png")
    assert (tmp_path / "figure.txt").read_text(encoding="utf-8").startswith(script.QUESTION)


@pytest.mark.parametrize(
    ("name", "current", "former"),
    [
        ("proxskip_rounds", "their seed", "their coins"),
        ("proxskip_rounds", "our seeds", "our coins"),
        ("families_on_resnet", "without feedback", "without"),
    ],
)
def test_claims_in_a_former_wording_belong_to_the_same_rows_of_a_paper(name, current, former):
    claims = [claim | {"claim": claim["claim"].replace(current, former)} for claim in ANSWERS[name]["claims"]]
    assert claims != ANSWERS[name]["claims"]
    for row in (row for paper in papers.PAPERS for row in paper.rows if row.experiment == name):
        for pattern in (row.sign, row.size):
            before, now = (papers.matching(each, pattern) for each in (claims, ANSWERS[name]["claims"]))
            assert [claim["measured"] for claim in before] == [claim["measured"] for claim in now]


@pytest.mark.parametrize(
    ("setting", "shown"),
    [
        ("crash_sgd (crashes, stand-ins), 8 seeds", "crash_sgd (crashes, substituted gradients), 8 seeds"),
        (
            "synchronous_sgd (top-k with memory) on the hardest gradients that was found",
            "synchronous_sgd (top-k with error feedback) on the hardest gradients found",
        ),
        ("local_sgd on rational, all 4 paths", "local_sgd on rational, all 4 paths"),
        ("coins with memory (alike)", "coins with memory (alike)"),
    ],
)
def test_only_the_known_parts_of_a_setting_get_a_label(setting, shown):
    assert listing.setting(setting) == shown


def test_only_the_forms_of_registered_statements_get_a_label():
    assert listing.form("EC:T2.2", "sharp, all heard") == "sharp, full participation"
    assert listing.form("my_theorem", "sharp, all heard") == "sharp, all heard"


def test_every_label_of_a_setting_has_its_id():
    assert listing.PART_LABELS.keys() <= {*hardest.PARTS, *late_and_lost_messages.STAND_INS, *averaged_gradients.PARTS}
    assert listing.PROBLEM_LABELS.keys() == {f"the hardest {kind} that was found" for kind in kinds.KINDS}
