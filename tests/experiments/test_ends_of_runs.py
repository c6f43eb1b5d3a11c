"""Nothing is drawn, tabulated or judged beyond the end of a run, and a value is that of the state at its moment."""

import dataclasses
import re
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from matplotlib.figure import Figure
from wording import says

from elastic_jax import base, oracles
from elastic_jax.algorithms import outer_optimizer_sgd
from elastic_jax.run._tunable import Tunable
from experiments import (
    corrections_at_equal_bits as corrections,
    error_against_time,
    how_many_to_wait_for,
    outer_error_memory,
)
from experiments.parts import (
    cooperative_figures,
    curves,
    judging,
    language_training,
    outer_training,
    published,
    record,
    splits,
    tables,
)
from experiments.parts.answer import Answer
from experiments.parts.experiment import Results
from experiments.parts.ways_of_mixing import Way

pytestmark = pytest.mark.slow


def falling(ends, **labels):
    """Return the result of seeds that end after these seconds."""
    seconds = np.linspace(0, ends, 101).T
    loss = 1 + 2 / (1 + seconds / 50) + 0.001 * np.random.default_rng(0).random(seconds.shape)
    values = dict.fromkeys(("loss", "test_loss", "excess", "test_error"), loss)
    return {"updates": np.arange(101)[None], "seconds": seconds, **values, **labels}


def ended_cells(titled):
    (table,) = titled
    cells = ((line[0], *each) for line in table.lines for each in zip(table.headings, line, strict=True))
    return {(name, heading) for name, heading, cell in cells if cell == "ended before"}


def unjudged(claims):
    return [each.claim for each in claims if each.expected == judging.NOT_REACHED and each.verdict == "undecided"]


@pytest.mark.parametrize("seed", range(3))
def test_each_seed_is_read_up_to_its_own_end(seed):
    positions = np.sort(np.random.default_rng(seed).uniform(1, 9, (4, 5)))
    positions[:, 0] = 0
    wanted = np.append(np.linspace(0, 10, 21), positions[:, -1])
    expected = np.where(wanted > positions[:, -1:], np.nan, 3 * wanted)
    np.testing.assert_allclose(curves.at(positions, 3 * positions, wanted), expected)
    assert not curves.ends_before(positions.astype(np.float32), positions[:, -1:]).any()


@pytest.mark.parametrize("ends", [(260.0, 250.0, 270.0), (600.0, 470.0, 600.0)])
def test_a_short_run_is_not_drawn_tabulated_or_judged(ends):
    script, config = how_many_to_wait_for, how_many_to_wait_for.Config(dataset="digits")
    results = Results([falling(ends, awaited=2), *(falling([900.0] * 3, awaited=k) for k in (4, 8))])
    assert ended_cells(script.table(results, config)) == {("2", "after 475 s")}
    assert unjudged(list(script.claims(results, config))) == ["ln F after 475 s: K = 2 minus K = 4"]
    axis = Figure().subplots()
    script.draw(axis, results.rows[0], config, 12, "black")
    x, y = axis.lines[0].get_data()
    assert min(ends) - 4 < x[np.isfinite(y)].max() <= min(ends)


def test_a_window_without_measurements_does_not_take_an_older_one():
    row = {"seconds": np.array([[0.0, 10.0, 30.0]]), "test_loss": np.exp([[4.0, 3.0, 1.0]])}
    assert how_many_to_wait_for.around(row, 20.0, 2.5) == pytest.approx([2.0])


def test_a_run_that_diverged_still_fails():
    config = how_many_to_wait_for.Config(dataset="digits")
    results = Results([falling([900.0] * 3, awaited=k) for k in config.awaited])
    results.only(awaited=4)["test_loss"][:, 20:] = np.nan
    assert not ended_cells(how_many_to_wait_for.table(results, config))
    assert list(how_many_to_wait_for.claims(results, config))[-1].verdict == "fails"


def test_the_answer_says_why_a_claim_is_not_judged():
    claim = judging.claim("loss", -np.ones(3), judging.above(0)).unless_ended([False, True])
    answer = Answer.of_run("Why?", "small", None, [claim], 1.0, "")
    assert answer.status == 0
    assert re.match(r"Of 1 claim, 1 is not judged, .*ended", answer.words)
    assert says(claim.line, "undecided  loss: – (… ended")


def test_times_and_goals_beyond_the_horizon_are_not_judged():
    script = error_against_time
    config = script.Config(dataset="digits", horizon=50.0, early=60.0, late=1.1)
    results = Results([falling([49.0, 50.0, 51.0], way=way, minimum=0.0) for way in script.WAYS])
    headings = ("f − f*, 60 s", "f − f*, end", "test error, end (%)")
    assert ended_cells(script.table(results, config)) == {(way, each) for way in script.WAYS for each in headings}
    claims = list(script.claims(results, config))
    judged = [each.claim[:13] for each in claims if each.claim not in unjudged(claims)]
    assert judged == ["f - f* after "]  # equally many updates
    start = script.at(results, (script.SYNC,), "loss", np.array([0.1]))[0, :, 0]
    np.testing.assert_array_equal(start, results.rows[0]["loss"][:, 0])


def test_the_table_has_each_decade_from_the_early_time_on():
    script = error_against_time
    config = script.Config(dataset="digits", horizon=1000.0, early=1.0, late=0.5)
    results = Results([falling([0.4, 0.5, 0.6], way=way, minimum=0.0) for way in script.WAYS])
    headings = {heading for _, heading in ended_cells(script.table(results, config)) if "end" not in heading}
    assert headings == {"f − f*, 1 s", "f − f*, 10 s", "f − f*, 100 s"}


def test_published_points_beyond_the_end_are_left_out():
    theirs = published.Curve(*np.array([[11.0], [2.0], [0.0], [0.0]]))
    assert np.isnan(published.ours(np.arange(11.0), np.ones(11), theirs))
    assert unjudged([published.claim_curves("curve", np.arange(11.0)[None], np.ones((3, 11)), theirs)])


def test_bits_for_a_loss_that_is_not_reached_are_unknown():
    full = {"bits": np.array([[0.0, 20.0, 80.0]] * 2), "loss": np.array([[9.0, 5.0, 3.0]] * 2)}
    row = {"bits": np.array([[0.0, 2.0]] * 2), "loss": np.array([[9.0, 4.0], [9.0, 2.0]])}
    assert outer_error_memory.saved(row, full) == tables.ENDED


def test_a_budget_that_is_not_spent_does_not_have_a_gap():
    config = corrections.Config(alphas=(0.1,), ways=("local SGD", "SCAFFOLD"), exponents=(1,))
    rows = []
    for method, end in zip(config.ways, (3900.0, 5000.0), strict=True):
        kept = {"gaps": np.ones((7, 1, 99)), **dict.fromkeys(config.budgets, np.linspace(1, [end] * 7, 99).T)}
        labels = {"method": method, "examples": 32, "alpha": 0.1}
        rows += [labels | {"budget": each} | corrections.reported(config, kept, each) for each in config.budgets]
    assert ended_cells(corrections.table(Results(rows), config)) == {("local SGD", "0.1, slow")}
    assert [each.verdict for each in corrections.claims(Results(rows), config)] == ["fails", "fails", "undecided"]


@pytest.mark.parametrize(("size", "num_steps"), [("smoke", 200), ("small", 1600), ("paper", 16_000)])
def test_folders_with_fewer_steps_still_open(size, num_steps, tmp_path):
    former = dataclasses.replace(corrections.SIZES[size], num_steps=num_steps)
    record.open_folder(tmp_path, former, size=size)
    with pytest.warns(UserWarning, match="earlier set-up"):
        assert record.open_folder(tmp_path, corrections.SIZES[size], size=size) == former


def test_the_final_accuracy_is_measured_after_the_last_step():
    oracle = oracles.from_loss(lambda x, _: jnp.sum(x**2) / 2)
    problem = base.Problem(*[None] * 7)._replace(oracle=oracle, data=jnp.zeros((2, 1)), num_workers=2)
    problem = problem._replace(init=lambda _: jnp.ones(1), evaluate=lambda x: {"test_accuracy": x[0]})
    config = SimpleNamespace(num_epochs=1, drops=(), weight_decay=0.0, momentum=0.0, seed=0)
    with jax.numpy_dtype_promotion("standard"):  # which optax needs
        trained = cooperative_figures.trainer(config, problem, Way("local", 1), 0.5, 3)(0)
    assert trained["accuracy"] == pytest.approx(100 / 8)


def halving(*_):
    """Build a method whose workers halve x in each step, and whose server follows after every third."""
    oracle = oracles.from_loss(lambda x, _: jnp.sum(x**2) / 2)
    return outer_optimizer_sgd.build(oracle, num_workers=2, step_size=0.5, period=3, outer_optimizer=optax.sgd(1.0))


def test_losses_of_a_language_model_are_those_of_the_server():
    trainer = object.__new__(language_training.Trainer)
    problem = SimpleNamespace(init=lambda _: jnp.ones(1), data=jnp.zeros((2, 1)), objective=lambda x, _: x[0])
    trainer.problem = lambda *_: problem
    trainer.program = lambda *_: Tunable(lambda **_: halving())
    trainer.measured_steps = lambda _: np.arange(6)
    vars(trainer).update(seed=0, ways=language_training.WAYS, held_out=[jnp.zeros(1)], metrics=trainer._metrics)
    trained = trainer.train(language_training.Setting("DiLoCo", 2, 3), language_training.Rates(0.5), 0)
    np.testing.assert_allclose(trained.losses, [1, 1, 1, 1 / 8, 1 / 8, 1 / 8])


def test_the_final_model_of_outer_steps_is_that_of_the_server():
    trainer = object.__new__(outer_training.Trainer)
    trainer.problem = trainer.other = SimpleNamespace(
        init=lambda _: jnp.ones(1), evaluate=lambda x: {"test_loss": x[0]}
    )
    trainer.program = lambda _: Tunable(lambda **_: halving())
    vars(trainer).update(seed=0, sizes=outer_training.Sizes(num_steps=5), shards={1: [jnp.zeros((2, 1))]})
    assert trainer.train(1, None, outer_training.Rates(0.5), 0).loss == pytest.approx(1 / 8)


def test_the_gap_of_scaffold_changes_only_when_a_round_ends():
    config = corrections.Config(alphas=(0.1,), exponents=(3,), num_steps=10, every=1, num_splits=1, num_tuning_splits=0)
    problem, shards = splits.regression(config, config.alphas, 32)
    traced = corrections.trace(config, corrections.tracer(config, problem, "SCAFFOLD"), shards[0.1], np.zeros(1))
    assert np.flatnonzero(np.diff(traced["gaps"][0, 0])).tolist() == [6]  # from 7 steps to 8
