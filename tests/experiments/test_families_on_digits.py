"""Claims of the experiment on digits follow its numbers, and its record contains everything needed to repeat it."""

import json

import documented
import numpy as np
import pytest

from experiments import families_on_digits
from experiments.parts.answer import Answer

pytestmark = pytest.mark.slow


def row(**changed) -> families_on_digits.Row:
    """Build a row whose claims hold."""
    steps = np.arange(4)
    good = families_on_digits.Row(
        label="some_sgd",
        num_active=8,
        step_size=0.1,
        steps=steps,
        losses=np.ones((2, 4)),
        bits=np.ones((2, 4)),
        num_bits=4.0,
        distance_steps=steps,
        distances=np.array([0.0, 0.1, 0.2, 0.1]),
        bounds=np.full(4, 0.2),
        accuracies=np.array([0.95, 0.97]),
        staleness=1.0,
        second_moment=1.0,
    )
    return good._replace(**changed)


def verdicts(*rows: families_on_digits.Row) -> list[bool]:
    """Return the verdicts on accuracy and bound."""
    return [claim.holds for claim in families_on_digits.claims(list(rows), families_on_digits.Config())]


def test_claims_hold_where_the_numbers_say_so():
    assert verdicts(row()) == [True, True]
    assert verdicts(row(bounds=None)) == [True]


def test_a_single_step_above_its_bound_is_noticed():
    distances = np.array([0.0, 0.1, 0.21, 0.1])
    assert verdicts(row(distances=distances)) == [True, False]
    assert verdicts(row(bounds=np.zeros(4))) == [True, False]


def test_an_accuracy_below_the_goal_is_noticed():
    assert verdicts(row(accuracies=np.array([0.95, 0.8]))) == [False, True]


def test_the_figure_and_the_tables_are_written(tmp_path):
    config = families_on_digits.Config(num_evaluations=2)
    families_on_digits.plot([row(), row(bounds=None)], config, tmp_path / "figure.png")
    assert (tmp_path / "figure.png").stat().st_size > 10_000
    families_on_digits.save_metrics([row()], tmp_path / "metrics.csv")
    lines = (tmp_path / "metrics.csv").read_text().splitlines()
    assert lines[0] == "row,seed,step,gradients,bits,objective"
    assert len(lines) == 1 + 2 * 4
    assert lines[2] == "some_sgd,0,1,8,1,1"


def test_the_record_has_what_is_needed_to_repeat_it(tmp_path):
    answer = Answer("why?", "smoke", families_on_digits.claims([row()], families_on_digits.Config()), 1.0)
    answer.save(tmp_path)
    written = json.loads((tmp_path / "answer.json").read_text())
    assert documented.lacking("reproduce", written) == []
    assert written["versions"]["jax"]


def test_the_figure_of_a_folder_has_the_curves_and_constants_of_its_run(tmp_path, monkeypatch):
    rows = [row(label="a, b", losses=np.arange(8.0).reshape(2, 4)), row(bounds=None, num_active=4, step_size=0.05)]
    families_on_digits.save_metrics(rows, tmp_path / "metrics.csv")
    monkeypatch.setattr(families_on_digits, "draw", lambda rows: rows)
    read = families_on_digits.draw_folder(families_on_digits.Config(num_seeds=2, step_size=0.1), tmp_path)
    for name in ("label", "num_active", "steps", "losses", "bits", "constant", "bound"):
        np.testing.assert_equal(*([getattr(each, name) for each in own] for own in (read, rows)))
