"""Recorded runs on a shared memory without locks: sound ones hold, wrong ones do not, and causes are named."""

import json

import documented
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from wording import says

from elastic_jax import cli, oracles, reads
from elastic_jax.algorithms import shared_memory_sgd
from proofs_check import recorded
from proofs_check.recorded import shown

pytestmark = pytest.mark.slow


T, D, ALPHA = 60, 6, 0.05
HOLD = dict.fromkeys(("EC:I1", "EC:I6", "EC:P5", "EC:E3"), "holds")


def hogwild(*, most=3, lost=(), dtype=np.float32):
    """Each read overlaps up to `most` writes, and sees random entries of them. Writes in `lost` lose entry 0."""
    random, memories, writes = np.random.default_rng(0), [np.ones(D, dtype)], []
    run = {"views": [], "updates": [], "staleness": [], "overlapped_writes": []}
    for t in range(T):
        age = int(random.integers(min(t, most) + 1))
        number = int(random.integers(age + 1))
        view = memories[t - age]
        for write in writes[t - age :][:number]:
            view = view + np.where(random.random(D) < 0.5, write, 0)
        update = (-ALPHA * (view + random.normal(size=D))).astype(dtype)
        writes.append(np.where((np.arange(D) == 0) & (t in lost), 0, update))
        memories.append(memories[-1] + writes[-1])
        for name, value in zip(run, (view, update, age, number), strict=True):
            run[name].append(value)
    run = {name: np.array(values) for name, values in run.items()}
    return run | {"params": np.cumsum([memories[0], *run["updates"]], axis=0), "step_size": ALPHA}


def checked(run):
    """Return {id: verdict} and the warnings."""
    steps = recorded.Steps(recorded.of_arrays({name: value for name, value in run.items() if value is not None}))
    checks = [check for outcome in recorded.outcomes(steps) for check in outcome.checks]
    return {check.id: check.verdict for check in checks}, shown.warnings(steps, checks)


@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
@pytest.mark.parametrize("most", [3, 12])
def test_a_sound_run_holds(most, dtype):
    assert checked(hogwild(most=most, dtype=dtype)) == (HOLD, [])


@pytest.mark.parametrize(
    "save",
    [
        lambda run: {"params": run["params"][0] + np.cumsum([np.zeros(D), *run["updates"]], axis=0)},
        lambda run: {"overlapped_writes": run["overlapped_writes"][:, None]},
        lambda run: {"overlapped_writes": run["staleness"]},
        lambda run: {"updates": None, "grads": run["updates"] / -ALPHA},
        lambda run: {"updates": 2 * run["updates"], "weights": 0.5},
        lambda _: {"write_collided": False},
    ],
    ids=["x_0 plus a sum in float64", "axis of workers", "all recent writes", "gradients", "weights", "no collision"],
)
def test_equivalent_ways_to_save_it_are_accepted(save):
    run = hogwild()
    assert checked(run | save(run)) == (HOLD, [])


def test_a_run_of_shared_memory_sgd_holds(key):
    oracle = oracles.from_loss(lambda x, _, key: jnp.sum((x - jax.random.normal(key, x.shape)) ** 2), takes_key=True)
    algorithm = shared_memory_sgd.build(oracle, num_workers=3, step_size=ALPHA, reads=reads.ages(4))
    start = algorithm.init(key, jnp.ones(D))
    _, info = jax.lax.scan(lambda state, key: algorithm.step(key, state, ()), start, jax.random.split(key, T))
    run = {"views": info.views, "updates": info.updates, "params": np.cumsum([np.ones(D), *info.updates[:, 0]], axis=0)}
    assert checked(run | {"staleness": info.staleness, "overlapped_writes": info.staleness}) == (HOLD, [])
    younger = np.maximum(info.staleness - 1, 0)
    assert checked(run | {"staleness": younger, "overlapped_writes": younger})[0]["EC:I6"] == "violated"


def two_writes(last_view):
    """Return a run whose third read overlaps two writes of (1, 1), onto a memory of 0."""
    run = {"params": np.arange(4.0)[:, None].repeat(2, 1), "updates": np.ones((3, 2)), "step_size": 0.5}
    views = np.array([[0, 0], [1, 1], last_view]) + 1e-9  # not numbers of bfloat16
    ages = np.array([0, 0, 2])
    return run | {"params": run["params"] + 1e-9, "views": views, "staleness": ages, "overlapped_writes": ages}


@pytest.mark.parametrize(
    ("view", "violated"),
    [
        ([0, 0], set()),
        ([2, 1], set()),
        ([2, 0.5], {"EC:I6"}),
        ([3, 2], {"EC:I6"}),
        ([-0.01, 0], {"EC:I6", "EC:P5", "EC:E3"}),
    ],
    ids=["nothing seen", "some entries", "half an entry", "a write twice", "just beyond the bound"],
)
def test_views_worked_by_hand(view, violated):
    run = two_writes(view)
    assert {id for id, verdict in checked(run)[0].items() if verdict == "violated"} == violated
    distance = np.linalg.norm(2 - np.array(view))
    assert recorded.measure(recorded.Steps(recorded.of_arrays(run))).largest == pytest.approx(distance / 0.5)


@pytest.mark.parametrize("most", [3, 12])
@pytest.mark.parametrize(
    "mistake",
    [
        lambda run: {"overlapped_writes": np.maximum(run["overlapped_writes"] - 1, 0)},
        lambda run: {name: np.maximum(run[name] - 1, 0) for name in ("staleness", "overlapped_writes")},
        lambda run: {"views": np.roll(run["views"], 1, axis=0)},
        lambda run: {"views": np.where(np.arange(T)[:, None] == 30, np.nan, run["views"])},
    ],
    ids=["a later write is seen", "an older write is unseen", "the view of another", "not finite"],
)
def test_a_wrong_run_is_violated(mistake, most):
    run = hogwild(most=most)
    assert checked(run | mistake(run))[0]["EC:I6"] == "violated"


def test_with_many_doubtful_writes_a_view_must_lie_between_their_sums():
    run = hogwild(most=12)
    t = int(np.argmax(run["overlapped_writes"]))
    assert run["overlapped_writes"][t] > 6
    first = t - run["staleness"][t]
    highest = run["params"][first] + np.maximum(run["updates"][first:][: run["overlapped_writes"][t]], 0).sum(axis=0)
    for excess, verdict in ((0, "holds"), (1e-3, "violated")):
        run["views"][t] = highest + excess
        assert checked(run)[0]["EC:I6"] == verdict


def test_only_writes_that_collided_may_lose_entries():
    run, steps = hogwild(lost=(10, 30)), np.arange(T)
    verdicts, (warning,) = checked(run)
    assert verdicts == dict.fromkeys(HOLD, "violated") | {"EC:I1": "holds"}
    assert "Save write_collided" in warning
    assert checked(run | {"write_collided": np.isin(steps, (10, 11, 31, 32))})[0]["EC:I6"] == "violated"
    run["write_collided"] = np.isin(steps, (10, 11, 30, 31))
    verdicts, (warning,) = checked(run)
    assert verdicts == HOLD
    assert says(warning, "at least 2 entries … lost")
    with_gradients = recorded.Steps(recorded.of_arrays(run | {"grads": run["updates"] / -ALPHA}))
    assert says(recorded.bounds(with_gradients, "")[0].reason, "writes … lost")


def test_a_lost_entry_does_not_come_back():
    lossy, sound = hogwild(lost=(10,)), hogwild()
    back = np.where((np.arange(T)[:, None] >= 40) & (np.arange(D) == 0), sound["updates"][10], 0)
    run = lossy | {"views": lossy["views"] + back, "write_collided": np.isin(np.arange(T), (10, 11))}
    assert checked(run)[0]["EC:I6"] == "violated"


def test_copies_of_the_memory_as_params_are_named():
    run = hogwild()
    verdicts, (warning,) = checked(run | {"params": np.vstack([run["views"], run["params"][-1]])})
    assert verdicts == HOLD | {"EC:I1": "violated"}
    assert says(warning, "params must … running sum")


def test_without_views_the_reads_are_skipped():
    assert checked(hogwild() | {"views": None})[0] == dict.fromkeys(HOLD, "skipped") | {"EC:I1": "holds"}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"staleness": None}, "have staleness"),
        ({"overlapped_writes": None, "write_collided": True}, "it must have overlapped_writes, too"),
        ({"overlapped_writes": 1}, r"overlapped_writes .* 1 at t = 0;.*\[0, staleness = 0\]"),
        ({"overlapped_writes": -1}, r"overlapped_writes .* -1 at t = 0"),
        ({"overlapped_writes": np.zeros(3)}, r"overlapped_writes .*\(3,\); .* T = 60"),
        ({"staleness": 5}, r"staleness .* 5 at t = 0;.*\[0, t = 0\]"),
        ({"write_collided": 2}, r"write_collided .* 2 at t = 0"),
        ({"memories": np.zeros((T + 1, 1, D))}, "memories nor mixing"),
    ],
)
def test_errors_name_the_array(change, message):
    with pytest.raises(ValueError, match=message):
        checked(hogwild() | change)


def test_an_array_of_ones_own_with_a_similar_name_is_still_accepted():
    assert recorded.of_arrays({"params": np.ones((2, 1)), "overlapped_bytes": 3}).ignored == ("overlapped_bytes",)


def test_the_command_names_the_cause_if_overlaps_are_missing(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    run = hogwild()
    for status in (0, 1):
        np.savez("run.npz", **run)
        with pytest.raises(SystemExit) as stopped:
            cli.main(["check", "run.npz", "--json", "run.json", "--html", "run.html"])
        assert stopped.value.code == status
        written, page = ((tmp_path / name).read_text(encoding="utf-8") for name in ("run.json", "run.html"))
        assert documented.lacking("check run.npz", json.loads(written)) == []
        for output in (capsys.readouterr().out, written, page):
            assert ("without locks (Hogwild)" in output) == bool(status)
        run.pop("overlapped_writes", None)
