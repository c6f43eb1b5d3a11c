"""Checks of runs that other programs recorded: correct ones hold, and common mistakes are found."""

import json

import documented
import ml_dtypes
import numpy as np
import pytest
from wording import says

from elastic_jax import cli
from proofs_check import recorded

pytestmark = [pytest.mark.slow, pytest.mark.ci]


T, N, D, ALPHA = 40, 4, 6, np.float32(0.05)
RING = np.array([[0.5, 0.25, 0, 0.25], [0.25, 0.5, 0.25, 0], [0, 0.25, 0.5, 0.25], [0.25, 0, 0.25, 0.5]], np.float32)


def targets():
    return np.random.default_rng(1).normal(size=(N, D)).astype(np.float32)


def gradient(view, worker, random):
    return view - targets()[worker] + random.normal(size=D).astype(np.float32)


def asynchronous(*, is_late=0, takes_others=False):
    """Asynchronous SGD in plain float32 loops: in each step a random worker updates x from its last view."""
    random, params = np.random.default_rng(0), [np.ones(D, np.float32)]
    read, run = [0] * N, {"views": [], "updates": [], "staleness": [], "workers": []}
    for t in range(T):
        i = int(random.integers(N))
        view = params[read[(i + 1) % N if takes_others else i]]
        update = -ALPHA * gradient(view, i, random)
        for name, value in (("views", view), ("updates", update), ("staleness", t - read[i]), ("workers", i)):
            run[name].append([value])
        params.append(params[-1] + update)
        read[i] = t + 1
    ages = np.array(run["staleness"])
    return run | {"params": params, "staleness": np.where(ages > 0, ages + is_late, ages), "step_size": ALPHA}


def top_half(message):
    return np.where(np.abs(message) >= np.median(np.abs(message)), message, np.float32(0))


def error_feedback(*, mistake=None):
    """Synchronous SGD that sends the larger half of each message, and keeps the rest in a memory."""
    random, params, memory = np.random.default_rng(0), [np.ones(D, np.float32)], np.zeros((N, D), np.float32)
    memories, updates = [memory], []
    for _ in range(T):
        update = np.stack([-ALPHA * gradient(params[-1], i, random) for i in range(N)])
        whole = update if mistake in ("never sent", "forgotten") else memory + update
        sent = np.stack([top_half(row) for row in whole])
        memory = (update if mistake == "forgotten" else memory + update) - sent
        params.append(params[-1] + sent.mean(axis=0))
        memories.append(memory)
        updates.append(update)
    return {"params": params, "updates": updates, "memories": memories, "step_size": ALPHA, "contraction_factor": 0.5}


def gossip(*, mistake=None):
    """Gossip SGD: after its step, every worker averages with its neighbours on a ring."""
    random, rows = np.random.default_rng(0), np.ones((N, D), np.float32)
    run = {"params": [rows.mean(axis=0)], "views": [], "updates": []}
    for _ in range(T):
        views = np.roll(rows, 1, axis=0) if mistake == "view of another" else rows
        update = np.stack([-ALPHA * gradient(views[i], i, random) for i in range(N)])
        moved = rows + update
        mixed = RING @ moved
        if mistake == "own term before the step":
            mixed = (RING - np.diag(np.diag(RING))) @ moved + np.diag(np.diag(RING)) @ rows
        run["views"].append(views)
        run["updates"].append(update)
        rows = mixed
        run["params"].append(rows.mean(axis=0))
    return run | {"mixing": RING, "step_size": ALPHA}


def verdicts(run):
    outcomes = recorded.outcomes(recorded.Steps(recorded.of_arrays(run)))
    return {check.id: check.verdict for outcome in outcomes for check in outcome.checks}


@pytest.mark.parametrize(
    ("run", "ids"),
    [
        (asynchronous(), {"EC:I1", "EC:I2", "EC:E2"}),
        (error_feedback(), {"EC:I11", "EC:P7", "EC:E7"}),
        (gossip(), {"CO:I1", "CO:I2", "CO:I3"}),
    ],
    ids=["asynchronous", "error feedback", "gossip"],
)
def test_a_correct_run_holds(run, ids):
    assert verdicts(run) == dict.fromkeys(ids, "holds")


@pytest.mark.parametrize(
    ("run", "violated"),
    [
        (asynchronous(is_late=1), {"EC:I2"}),
        (asynchronous(is_late=-1), {"EC:I2"}),
        (asynchronous(takes_others=True), {"EC:I2"}),
        (error_feedback(mistake="never sent"), {"EC:P7"}),
        (error_feedback(mistake="forgotten"), {"EC:I11"}),
        (gossip(mistake="own term before the step"), {"CO:I1", "CO:I2"}),
        (gossip(mistake="view of another"), {"CO:I2"}),
        (asynchronous() | {"weights": np.full((T, 1), 0.5)}, {"EC:I1"}),
    ],
    ids=[
        *("one step older", "one step younger", "view of another", "memory never sent", "memory forgotten"),
        *("own term before the step", "gossip at the view of another", "weights"),
    ],
)
def test_a_mistake_is_found(run, violated):
    assert {id for id, verdict in verdicts(run).items() if verdict == "violated"} >= violated


def test_b_is_the_distance_of_views_divided_by_the_step_size():
    """B and its growth agree with numpy. Without views there is no B."""
    run = asynchronous()
    distances = [np.linalg.norm(x - v[0]) / ALPHA for x, v in zip(run["params"], run["views"], strict=False)]
    measured = recorded.measure(recorded.Steps(recorded.of_arrays(run)))
    assert measured.largest == pytest.approx(max(distances), rel=1e-5)
    assert measured.where == int(np.argmax(distances))
    assert measured.growth == pytest.approx(max(distances[-10:]) / max(distances[10:20]), rel=1e-5)
    assert recorded.measure(recorded.Steps(recorded.of_arrays({"params": run["params"]}))) is None


@pytest.mark.parametrize(
    "save",
    [
        lambda run: run | {"params": np.array(run["params"], np.float64)},
        lambda run: {name: np.asarray(value).tolist() for name, value in run.items()},
        lambda run: {name: np.squeeze(np.asarray(value)) for name, value in run.items()},
        lambda run: (
            run | {"params": np.reshape(run["params"], (-1, 2, 3)), "views": np.reshape(run["views"], (T, 2, 3))}
        ),
        lambda run: run | {"staleness": np.asarray(run["staleness"], np.float32)},
        lambda run: {n: v for n, v in run.items() if n != "updates"} | {"grads": np.array(run["updates"]) / -ALPHA},
    ],
    ids=["float64", "lists", "no axis of workers", "matrices", "ages as floats", "gradients"],
)
def test_equivalent_ways_to_save_a_run_are_accepted(save):
    assert verdicts(save(asynchronous())) == dict.fromkeys(("EC:I1", "EC:I2", "EC:E2"), "holds")


def test_the_tolerance_depends_on_the_precision_of_the_run():
    """A step in bfloat16 can be off by a hundredth of x. The same error is a violation in a float32 run."""
    params, updates = [np.ones(D, ml_dtypes.bfloat16)], []
    for t in range(T):
        updates.append([np.full(D, -0.013 * (1 + t % 3), ml_dtypes.bfloat16)])
        params.append(params[-1] + updates[-1][0])
    run = {"params": np.array(params, np.float32), "updates": np.array(updates, np.float32)}
    assert verdicts(run) == {"EC:I1": "holds"}
    run["params"][3, 0] += 1e-6  # not representable in bfloat16
    assert verdicts(run) == {"EC:I1": "violated"}


def test_bounds_use_the_given_second_moment():
    """If a gradient of the run is longer than the given M, the bound is skipped."""
    checks = {}
    for name, moment in (("small", 1e-4), ("large", 1e4)):
        run = recorded.of_arrays(asynchronous() | {"grad_second_moment": moment})
        checks[name] = {o.id: o.checks[0] for o in recorded.outcomes(recorded.Steps(run))}["EC:E2"]
    assert checks["small"].verdict == "skipped"
    assert "longer than M" in checks["small"].reason
    assert checks["large"].verdict == "holds"
    assert checks["large"].claimed > 0


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"params": None}, "does not have `params`"),
        ({"view": np.zeros(3), "views": None}, r"'view';.*mean 'views'"),
        ({"staleness": np.zeros((T + 1, 1), int)}, r"staleness in .* has shape \(41, 1\); .* T = 40 x k = 1"),
        ({"staleness": np.full((T, 1), 0.5)}, "whole numbers"),
        ({"params": np.ones((T, D))}, "updates in .* has shape|views in .* has shape"),
        ({"workers": np.array(["a"] * T)}, r"workers .*<U1;.*numbers"),
        ({"updates": np.array([1, "a", None], object)}, "updates in .* cannot be read"),
    ],
)
def test_errors_name_the_array_that_does_not_fit(change, message, tmp_path):
    run = {name: value for name, value in (asynchronous() | change).items() if value is not None}
    np.savez(tmp_path / "run.npz", **run)
    with pytest.raises(ValueError, match=message):
        recorded.load(tmp_path / "run.npz")


def test_the_command_reads_a_file_and_writes_a_page(tmp_path, capsys):
    """The exit status is 1 if a statement is violated, and 2 if the file is broken."""
    np.savez_compressed(tmp_path / "right.npz", **asynchronous(), note=np.array(7))
    np.savez(tmp_path / "wrong.npz", **asynchronous(is_late=1))
    (tmp_path / "broken.npz").write_bytes((tmp_path / "right.npz").read_bytes()[:900])
    statuses = {}
    for name in ("right", "wrong", "broken"):
        flags = ("--json", str(tmp_path / f"{name}.json"), "--html", str(tmp_path / f"{name}.html"))
        with pytest.raises(SystemExit) as stopped:
            cli.main(["check", str(tmp_path / f"{name}.npz"), *flags])
        statuses[name] = stopped.value.code
    assert statuses == {"right": 0, "wrong": 1, "broken": 2}
    output = capsys.readouterr()
    assert "B = max ‖x - v‖ / α = " in output.out
    assert "unknown names: note" in output.out
    assert says(output.err, "complete file … numpy.savez")
    written = json.loads((tmp_path / "right.json").read_text())
    assert documented.lacking("check run.npz", written) == []
    page = (tmp_path / "wrong.html").read_text(encoding="utf-8")
    assert 'href="#EC-I2"' in page
    assert "VIOLATED" in page
    assert "not tried here" not in page


def test_a_file_with_a_single_array_is_refused_with_the_remedy(tmp_path):
    np.save(tmp_path / "run.npy", np.zeros((3, 2)))
    with pytest.raises(ValueError, match=r"single array.*numpy\.savez"):
        recorded.load(tmp_path / "run.npy")
