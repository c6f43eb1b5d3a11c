"""Workers leave and return: models and records of who is present, and what the methods make of it."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import trajectories
from trajectories import QUADRATIC

from elastic_jax import compressors, members, oracles, periods
from elastic_jax.algorithms import local_sgd, outer_optimizer_sgd

PUSH = oracles.from_loss(lambda x, push: -jnp.sum(push * x))
"""With step size 1, each worker moves by its own row of the data in every step."""
TARGETS = np.array([[1.0, 0.0], [3.0, -2.0], [8.0, 5.0]])


def run(present, num_steps, key=None, *, build=local_sgd.build, oracle=QUADRATIC, data=TARGETS, **more):
    """Return the states x_0, ..., x_T, the infos and x_1, ..., x_T; `present` is a table, a model or None."""
    model = present if present is None or isinstance(present, members.MemberModel) else members.trace(present)
    n = len(data)
    algorithm = build(oracle, num_workers=n, members=model, **({"step_size": 0.25} | more))
    return trajectories.states(algorithm, jnp.asarray(data), num_steps, key=key)


# Models.


def test_random_workers_leave_and_return_at_the_given_rates(key):
    """The share of 400 workers that is present, and the mean times, are within 3 % of the expected ones."""
    present = members.record(members.random(30, 10), key, num_steps=2000, num_workers=400)[200:]
    before, after = present[:-1], present[1:]
    assert present.mean() == pytest.approx(0.75, rel=0.03)
    assert (before & ~after).sum() / before.sum() == pytest.approx(1 / 30, rel=0.03)
    assert (~before & after).sum() / (~before).sum() == pytest.approx(1 / 10, rel=0.03)


def test_the_last_worker_stays(key):
    """If workers leave after one step on average, all would be gone half of the time."""
    present = members.record(members.random(1, 1000), key, num_steps=50, num_workers=3)
    assert present.any(axis=1).all()
    assert present.sum(axis=1).min() == 1


@pytest.mark.slow
def test_a_record_replays_in_a_run(key):
    """A run with the record has the same workers as one with the model, and starts from the first row at its end."""
    model = members.random(4, 2)
    recorded = members.record(model, key, num_steps=6, num_workers=3)
    _, first, _ = run(model, 6, key)
    _, second, _ = run(recorded, 12, key)
    np.testing.assert_array_equal(first.workers >= 0, recorded)
    np.testing.assert_array_equal(second.workers >= 0, np.tile(recorded, (2, 1)))


PRESENT = [[True, False, True], [True, True, False]]


@pytest.mark.parametrize(
    "text",
    [
        "1 0 1\n1 1 0\n",
        "0,1,2\n1,0,1\n1,1,0\n",
        ",0,1,2\n0,True,False,True\n1,True,True,False\n",
        "True;False;True\nTrue;True;False\n",
        "ada,bob,eve\nTRUE,FALSE,TRUE\nTRUE,TRUE,FALSE\n",
    ],
)
def test_tables_are_read_as_people_save_them(text, tmp_path):
    """Zeros and ones or words, with or without headings and row numbers."""
    (tmp_path / "present.csv").write_text(text)
    model = members.trace(str(tmp_path / "present.csv"))
    np.testing.assert_array_equal(model.draw.keywords["recorded"], PRESENT)


@pytest.mark.parametrize(
    ("recorded", "message"),
    [
        ([[1, 0], [0, 0]], r"recorded .*all workers.*step 1;"),
        ([[2, 0]], r"recorded .*\(1, 2\).*int64.*booleans"),
        ([True], r"recorded has shape \(1,\)"),
        ("1,0\n1,x\n", r"line 2: 'x';.*0 or 1"),
    ],
)
def test_wrong_tables_are_refused(recorded, message, tmp_path):
    """The error names the step or the line."""
    if isinstance(recorded, str):
        (tmp_path / "present.csv").write_text(recorded)
        recorded = tmp_path / "present.csv"
    with pytest.raises(ValueError, match=message):
        members.trace(recorded)


def test_sessions_are_read_from_a_log(tmp_path):
    """A worker is present if a session covers the beginning of the step; an empty end is still to come."""
    log = tmp_path / "sessions.csv"
    log.write_text("worker,start,end,host\n0,100,131,a\n1,105,120,b\n0,139,150,a\n1,130,,b\n")
    model = members.from_csv(log, num_workers=2, step_seconds=10)
    np.testing.assert_array_equal(model.draw.keywords["recorded"].T, [[1, 1, 1, 1, 1], [0, 1, 0, 1, 1]])
    log.write_text("worker,start,end\n0,2025-01-31 12:00:00,2025-01-31T12:00:25\n1,2025-01-31 13:00:10+01:00,\n")
    model = members.from_csv(log, num_workers=2, step_seconds=10)
    np.testing.assert_array_equal(model.draw.keywords["recorded"].T, [[1, 1, 1], [0, 1, 1]])


@pytest.mark.parametrize(
    ("start", "middle", "end"),
    [
        ("1/31/2025 9:00", "1/31/2025 9:10", "1/31/2025 9:20"),
        ("31/01/2025 09:00:00", "31/01/2025 09:10:00", "31/01/2025 09:20:00"),
        ("1/31/25 11:50 AM", "1/31/25 12:00 PM", "1/31/25 12:10 PM"),
        ("1.2.2025 09:00", "1.2.2025 09:10", "1.2.2025 09:20"),
        ("2025/01/31 9:00", "2025-01-31 09:10", "2025/01/31 9:20"),
    ],
)
def test_dates_of_spreadsheets_are_read(start, middle, end, tmp_path):
    log = tmp_path / "sessions.csv"
    log.write_text(f"worker,start,end\n0,{start},{end}\n1,{middle},\n")
    model = members.from_csv(log, num_workers=2, step_seconds=600)
    np.testing.assert_array_equal(model.draw.keywords["recorded"].T, [[1, 1], [0, 1]])


def test_dates_that_can_be_misread_are_reported(tmp_path):
    """The month or the day could be first; a date without a format is a number of days."""
    log = tmp_path / "sessions.csv"
    log.write_text("worker,start,end\n0,1/2/2025 9:00,1/2/2025 10:00\n")
    with pytest.raises(ValueError, match=r"line 2: .*day.*month"):
        members.from_csv(log, num_workers=1)
    log.write_text("worker,start,end\n0,45688.375,45690.5\n")
    with pytest.raises(ValueError, match=r"start = 45688.375 .*seconds.*spreadsheet"):
        members.from_csv(log, num_workers=1)


def test_wrong_sessions_are_refused(tmp_path):
    """The error names the line, or the first step without workers."""
    log = tmp_path / "sessions.csv"
    log.write_text("worker,start,end,host\n0,100,131,a\n1,105,120,b\n0,139,150,a\n1,130,,b\n")
    for line, message in (
        ("2,100,110,c", r"line 6: worker = '2';.*\[0, 1\]"),
        ("1,100,90,b", r"line 6: .*end.*before"),
    ):
        wrong = tmp_path / "wrong.csv"
        wrong.write_text(f"{log.read_text()}{line}\n")
        with pytest.raises(ValueError, match=message):
            members.from_csv(wrong, num_workers=2)
    log.write_text("worker,start,end\n0,100,110\n1,130,150\n")
    with pytest.raises(ValueError, match="cover 110, step 1;"):
        members.from_csv(log, num_workers=2, step_seconds=10)


# Rounds of local steps.


@pytest.mark.slow
def test_a_worker_that_has_just_returned_does_not_count():
    """Three move by 1, 2 and 6 in a round, and the third has missed its first step: z moves by 3/2."""
    data = np.array([[0.5], [1.0], [6.0]])
    found, infos, params = run([[1, 1, 0], [1, 1, 1]], 4, oracle=PUSH, data=data, step_size=1.0, period=2)
    np.testing.assert_allclose(found.last_average[:, 0], [0, 0, 1.5, 1.5, 3.0])
    np.testing.assert_array_equal(found.local_params[2], np.full((3, 1), 1.5))
    np.testing.assert_array_equal(infos.workers[:2], [[0, 1, -1], [0, 1, 2]])
    np.testing.assert_allclose(infos.views[1], [[0.5], [1.0], [0.0]])
    np.testing.assert_allclose(params[:2, 0], [0.75, 1.5])
    # x was the mean of 0.5 and 1, is 0.5 with the third, would be 3 after its step, and is 1.5 without it
    np.testing.assert_allclose(infos.shift[:2, 0], [0.0, -0.25 - 1.5])
    assert (infos.bits_sent[1] > 0).tolist() == [True, True, False]


@pytest.mark.slow
def test_if_nobody_leaves_the_method_does_not_change():
    """This holds for all rows, with momentum that is averaged, and for other weights."""
    more = {"step_size": None, "optimizer": optax.sgd(0.1, momentum=0.5), "opt_states_at_averaging": "averaged"}
    more["worker_weights"] = (1, 2, 3)
    (found, infos, params), (expected, others, others_params) = (run(who, 9, **more) for who in ([[1, 1, 1]], None))
    np.testing.assert_allclose(found.local_params, expected.local_params, atol=1e-14)
    np.testing.assert_allclose(params, others_params, atol=1e-14)
    np.testing.assert_allclose(infos.shift, 0, atol=1e-14)
    np.testing.assert_array_equal(infos.bits_sent, others.bits_sent)
    assert expected.membership == ()


@pytest.mark.slow
def test_a_worker_that_is_never_there_leaves_the_method_of_the_others():
    found, _, params = run([[1, 0, 1]], 9)
    expected, _, expected_params = run(None, 9, data=TARGETS[[0, 2]])
    np.testing.assert_allclose(found.local_params[1:, [0, 2]], expected.local_params[1:], atol=1e-14)
    np.testing.assert_allclose(params, expected_params, atol=1e-14)


@pytest.mark.slow
def test_a_round_with_too_few_workers_is_lost():
    """All start again from the last average, and the next round counts all that are present from its start."""
    found, infos, _ = run([[1, 1, 1], [1, 0, 0], [1, 1, 1], [1, 1, 1]], 4, period=2, min_members=2)
    np.testing.assert_array_equal(found.local_params[2], np.zeros((3, 2)))
    assert not infos.bits_sent[1].any()
    expected, _, _ = run(None, 2, period=2)
    np.testing.assert_allclose(found.local_params[4], expected.local_params[2], atol=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize(("what", "velocity"), [("kept", [1, 2]), ("reset", [0, 0]), ("copied", [7, 14])])
def test_a_worker_returns_with_the_state_that_was_chosen(what, velocity):
    """Worker 1 misses two steps: it has its own momentum, none, or that of worker 0. Schedules continue."""
    optimizer = optax.chain(optax.trace(1.0), optax.scale_by_learning_rate(lambda step: 1.0 + step))
    present = [[1, 1], [1, 0], [1, 0], [1, 1]]
    more = {"step_size": None, "optimizer": optimizer, "period": 8, "opt_states_at_return": what}
    found, infos, _ = run(present, 4, oracle=PUSH, data=np.array([[7 / 3, 14 / 3], [1.0, 2.0]]), **more)
    momentum = found.opt_states[0].trace
    np.testing.assert_allclose(momentum[3, 1], [-1, -2])
    np.testing.assert_allclose(-momentum[4, 1], np.add(velocity, [1, 2]), rtol=1e-12)
    np.testing.assert_allclose(infos.updates[3, 1], 4 * np.add(velocity, [1, 2]), rtol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("more", "message"),
    [
        ({"period": [1, 2, 2]}, r"period = .*each worker.*members"),
        ({"num_sampled": 2}, r"num_sampled = 2 .*members"),
        ({"min_members": 4}, r"min_members = 4 .*\[1, 3\]"),
        ({"members": members.trace([[1, 1]])}, r"members .* 2 .*num_workers = 3"),
    ],
)
def test_arguments_that_do_not_fit_members_are_refused(more, message):
    with pytest.raises(ValueError, match=message):
        local_sgd.build(QUADRATIC, **{"num_workers": 3, "members": members.random(9, 3), **more})


# Rounds with an outer optimiser.

NESTEROV = {"outer_optimizer": optax.sgd(0.7, momentum=0.9, nesterov=True), "build": outer_optimizer_sgd.build}


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, {"compressor": compressors.top_k(0.5), "error_feedback": True}])
def test_diloco_without_a_worker_is_that_of_the_others(more):
    """And if all stay, nothing changes."""
    for present, rows in (([[1, 0, 1]], [0, 2]), ([[1, 1, 1]], [0, 1, 2])):
        found, _, params = run(present, 9, **NESTEROV, **more)
        expected, _, expected_params = run(None, 9, data=TARGETS[rows], **NESTEROV, **more)
        np.testing.assert_allclose(found.local_params[1:, rows], expected.local_params[1:], atol=1e-14)
        np.testing.assert_allclose(params, expected_params, atol=1e-14)


@pytest.mark.slow
def test_diloco_counts_those_present_from_the_start_to_the_end_of_a_round():
    """The outer step is that of the two that stayed, and a round with only one of them is lost, with its memories."""
    data = np.array([[0.5], [1.0], [6.0]])
    present = [[1, 1, 0], [1, 1, 1], [1, 0, 1], [0, 1, 1]]
    more = {**NESTEROV, "compressor": compressors.top_k(1.0), "error_feedback": 0.5, "period": 2, "min_members": 2}
    found, infos, _ = run(present, 4, oracle=PUSH, data=data, step_size=1.0, **more)
    np.testing.assert_allclose(found.outer_params[:, 0], [0, 0, 0.7 * 1.9 * 1.5, 0.7 * 1.9 * 1.5, 0.7 * 1.9 * 1.5])
    np.testing.assert_array_equal(found.local_params[4], np.tile(found.outer_params[4], (3, 1)))
    assert (infos.bits_sent > 0).tolist() == [[False] * 3, [True, True, False], [False] * 3, [False] * 3]


@pytest.mark.slow
def test_diloco_may_have_rounds_that_grow():
    """Rounds end where those of local SGD do."""
    _, infos, _ = run(None, 9, period=periods.post_local(3, start=2), **NESTEROV)
    assert (1 + np.flatnonzero(infos.bits_sent[:, 0])).tolist() == [1, 2, 5, 8]
    with pytest.raises(ValueError, match=r"overlap .*with members"):
        outer_optimizer_sgd.build(QUADRATIC, num_workers=3, members=members.random(9, 3), overlap=1)
