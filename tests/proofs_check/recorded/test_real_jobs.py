"""Recorded gradients never fail for what cannot be replayed, and never pass for what was not seen."""

import json
import warnings
from collections import OrderedDict

import numpy as np
import optax
import pytest
from commands import exit_status
from wording import says

import elastic_jax as ej
from elastic_jax.recorder import Recorder
from proofs_check import check_job

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]

SHAPES = {"fc.weight": (4, 6), "fc.bias": (24,), "branch": (6,)}
SGD, MOMENTUM = optax.sgd(0.01), optax.sgd(0.01, momentum=0.9)
ADAMW = optax.adamw(0.01, weight_decay=0.1)
WARM = optax.adamw(optax.linear_schedule(0, 0.01, 20), weight_decay=0.1)


def train(
    kind="adamw",
    num_steps=18,
    *,
    rate=lambda _: 0.01,
    decays=lambda _: 0.1,
    lacks=lambda _t, _name: False,
    skips=(),
    overflow=np.inf,
    waits="",
    exchange=lambda _t, _name, rows, _anchor: rows.mean(0),
    mu=0.0,
    seed=0,
):
    """Return (params, grads) for each step and worker of local SGD with period 4, in NumPy and as PyTorch does it.

    `skips` has pairs (step, worker), whose gradient is multiplied by `overflow`. `waits` is what ignores them.
    """
    random = np.random.default_rng(seed)
    anchors = {name: random.normal(size=shape).astype("float32") for name, shape in SHAPES.items()}
    params = [dict(anchors), dict(anchors)]
    states = [dict.fromkeys(SHAPES, (0.0, 0.0, 0)) for _ in params]
    clocks, steps = [0, 0], []
    for t in range(num_steps):
        steps.append([])
        for worker, (own, state) in enumerate(zip(params, states, strict=True)):
            grads = {
                name: (np.tanh(x) / 4 + random.normal(size=x.shape) + mu * (x - anchors[name])).astype("float32")
                for name, x in own.items()
            }
            is_skipped = (t, worker) in skips
            grads = {name: grad * np.float32(overflow if is_skipped else 1) for name, grad in grads.items()}
            steps[t].append((dict(own), {name: None if lacks(t, name) else grad for name, grad in grads.items()}))
            for name in (name for name in SHAPES if not is_skipped and not lacks(t, name)):
                (mean, square, count), move = state[name], grads[name]
                if kind == "momentum":
                    mean = move = 0.9 * mean + move
                if kind == "adamw":
                    mean, square, count = 0.9 * mean + 0.1 * move, 0.999 * square + 0.001 * move**2, count + 1
                    move = mean / (1 - 0.9**count) / (np.sqrt(square / (1 - 0.999**count)) + 1e-8)
                    move = move + decays(name) * own[name]
                state[name], own[name] = (mean, square, count), own[name] - rate(clocks[worker]) * move
            clocks[worker] += not (is_skipped and waits)
        is_due = clocks[0] % 4 == 0 and (t, 0) not in skips if waits == "period" else t % 4 == 3
        for name in SHAPES if is_due else ():
            if (new := exchange(t, name, np.stack([own[name] for own in params]), anchors[name])) is not None:
                anchors[name] = params[0][name] = params[1][name] = new.astype("float32")
    return steps


def record(folder, steps):
    recorders = [Recorder(folder, rank=rank, num_workers=len(steps[0])) for rank in range(len(steps[0]))]
    with warnings.catch_warnings(action="ignore"):  # of an earlier recording
        for step in steps:
            for recorder, pair in zip(recorders, step, strict=True):
                recorder.record(*pair)
    return folder


def as_arrays(steps):
    def join(tree):
        return np.concatenate([np.zeros(SHAPES[name]) if x is None else x for name, x in tree.items()], axis=None)

    rows = np.float32([[list(map(join, pair)) for pair in step] for step in steps])
    return {"views": rows[:, :, 0], "grads": rows[:, :, 1]}


def in_format_1(folder, steps):
    run = as_arrays(steps)
    for rank in range(2):
        header = {"format": 1, "rank": rank, "num_workers": 2, "dtype": "<f4", "shapes": SHAPES}
        line = json.dumps(header | {"entries": dict.fromkeys(SHAPES)}) + "\n"
        rows = np.stack([run["views"][:, rank], run["grads"][:, rank]], axis=1)
        (folder / f"rank{rank}.rec").write_bytes(line.encode() + rows.tobytes())
    return folder


def check(source, optimizer=ADAMW, build=ej.algorithms.local_sgd.build, **arguments):
    return check_job(source, build, period=4, optimizer=optimizer, **arguments)


def stops_exchanging(t, _name, rows, _anchor):
    return rows.mean(0) if t < 11 else None


def warm_up(t):
    return 0.01 * t / 20


SOURCES = [record, in_format_1, lambda _, steps: as_arrays(steps)]


@pytest.mark.ci
def test_equal_gradients_pass_without_their_averaging():
    grads = np.random.default_rng(0).normal(size=(6, 2, 5))
    for rows, is_seen in ((grads, True), (grads.sum(1, keepdims=True).repeat(2, axis=1), False)):
        views = np.cumsum([np.ones(5), *(-0.01 * rows.mean(1))], axis=0)[:-1, None].repeat(2, axis=1)
        finding = check_job({"views": views, "grads": rows}, ej.presets.ddp, optimizer=SGD)
        assert finding.verdict == "agrees"
        assert ("averaging was not" in finding.lines[-1]) == ("watch" in finding.lines[-1]) != is_seen
        assert "buffers" in finding.lines[-2]


@pytest.mark.parametrize("store", SOURCES)
@pytest.mark.parametrize("is_absent", [lambda t: t % 3, lambda t: t == 7], ids=["often", "at an exchange"])
def test_a_missing_gradient_is_named_and_hides_no_other_bug(store, is_absent, tmp_path):
    def lacks(t, name):
        return name == "branch" and is_absent(t)

    finding = check(store(tmp_path, train(lacks=lacks)))
    assert finding.verdict == "undecided"
    assert "no gradient" in finding.lines[-1]
    assert "for branch." in finding.lines[-1] or "for parameter[48]," in finding.lines[-1]
    assert check(store(tmp_path, train(lacks=lacks, exchange=stops_exchanging))).first_differing_step == 12


@pytest.mark.parametrize("store", SOURCES)
def test_a_first_gradient_that_comes_late_is_undecided(store, tmp_path):
    steps = train(decays=lambda _: 0, lacks=lambda t, name: name == "branch" and t < 5)
    assert check(store(tmp_path, steps), optax.adam(0.01)).verdict == "undecided"


@pytest.mark.parametrize("store", SOURCES)
def test_a_parameter_that_is_never_used_is_left_out(store, tmp_path):
    finding = check(store(tmp_path, train(lacks=lambda _, name: name == "branch")))
    assert finding.verdict == "agrees"
    assert "never have" in finding.lines[0]


def test_a_missing_gradient_that_reaches_other_parameters_is_undecided(tmp_path):
    def clipped(_t, _name, rows, anchor):  # any exchange that differs from the method's will do
        return anchor + 0.5 * (rows.mean(0) - anchor)

    record(tmp_path, train(lacks=lambda t, name: name == "branch" and t == 1, exchange=clipped))
    coupling = optax.chain(optax.clip_by_global_norm(0.01), optax.sgd(1.0))
    assert "couples the parameters" in check(tmp_path, build=ej.presets.diloco, outer_optimizer=coupling).lines[-1]
    assert check(tmp_path, build=ej.presets.diloco).verdict == "differs"


def test_sparse_gradients_do_not_excuse_a_wrong_exchange():
    random = np.random.default_rng(0)
    grads = random.normal(size=(8, 2, 12)) * (random.random((8, 2, 12)) < 0.3)
    views = 1 - 0.01 * (np.cumsum(grads, axis=0) - grads)
    assert check({"views": views, "grads": grads}, SGD).first_differing_step == 4


def test_a_tensor_that_is_unfrozen_is_left_out(tmp_path):
    def unfrozen(**arguments):
        steps = train(lacks=lambda t, name: name == "branch" and t < 6, **arguments)
        for pair in (pair for step in steps[:6] for pair in step):
            del pair[0]["branch"], pair[1]["branch"]
        return check(record(tmp_path, steps))

    finding = unfrozen()
    assert finding.verdict == "agrees"
    assert says(finding.lines[0], "Left out, … some steps …: branch.")
    assert unfrozen(exchange=stops_exchanging).first_differing_step == 12


def federated(folder, rounds):
    """Record FedAvg whose rounds are given as {client: its number of local steps}."""
    random = np.random.default_rng(0)
    recorders, server = [Recorder(folder, rank=rank, num_workers=3) for rank in range(3)], np.ones(4)
    for clients in rounds:
        ends = []
        for client, num_steps in clients.items():
            ends.append(server)
            for grad in random.normal(size=(num_steps, 4)):
                recorders[client].record({"w": ends[-1]}, {"w": grad})
                ends[-1] = ends[-1] - 0.01 * grad
        server = np.mean(ends, axis=0)
    return folder


@pytest.mark.parametrize(
    "rounds",
    [
        pytest.param([{0: 2, 1: 4, 2: 4}] * 4, id="epochs", marks=pytest.mark.ci),
        pytest.param([{0: 4, 1: 4}, {1: 4, 2: 4}, {0: 4, 2: 4}] * 2, id="sampled equally often"),
        pytest.param([{0: 4}, {1: 4}, {2: 4}, {0: 4}], id="one in a round"),
    ],
)
def test_clients_that_do_not_step_together_are_undecided(rounds, tmp_path):
    finding = check(federated(tmp_path, rounds), SGD, ej.presets.fedavg)
    assert finding.verdict == "undecided"
    assert "record_round" in finding.lines[-1]
    with pytest.raises(ValueError, match=r"sampled clients.*record_round"):
        check(tmp_path, SGD, ej.presets.fedavg, num_sampled=2)


def test_a_bug_in_a_job_that_is_cut_off_still_fails(tmp_path):
    last = record(tmp_path, train(exchange=stops_exchanging)) / "rank1.rec"
    last.write_bytes(last.read_bytes()[:-1500])
    assert check(tmp_path).first_differing_step == 12


def test_a_proximal_term_in_the_gradients_is_said_to_be_unchecked():
    def as_fedprox(run):
        return check(run, SGD, ej.presets.fedprox, mu=0.5)

    run = as_arrays(train("sgd", mu=0.5))
    finding = as_fedprox(run)
    assert finding.verdict == "undecided"
    assert "already hold" in finding.lines[-1]
    assert as_fedprox(as_arrays(train("sgd", mu=0.5, exchange=stops_exchanging))).first_differing_step == 12

    run["grads"] -= 0.5 * (run["views"] - run["views"][np.arange(18) // 4 * 4])
    assert as_fedprox(run).verdict == "agrees"


BOTH = [(t, worker) for t in (0, 1, 6) for worker in range(2)]


@pytest.mark.parametrize(
    ("skips", "waits"),
    [(BOTH, ""), (BOTH, "schedule"), (BOTH, "period"), ([(3, 1), (5, 0)], ""), ([(3, 1), (5, 0)], "schedule")],
)
def test_a_step_that_overflows_is_skipped(skips, waits):
    finding = check(as_arrays(train(rate=warm_up, skips=skips, waits=waits)), WARM)
    assert finding.verdict == "agrees", finding
    assert "Taken as skipped" in finding.lines[0]


@pytest.mark.ci
def test_a_bug_after_a_skipped_step_is_found():
    finding = check(as_arrays(train("sgd", skips=BOTH, exchange=stops_exchanging)), SGD)
    assert (finding.verdict, finding.first_differing_step) == ("differs", 12)


def test_a_wrong_step_size_after_a_skipped_step_is_named():
    assert "10 times" in check(as_arrays(train("sgd", skips=BOTH, rate=lambda _: 0.1)), SGD).instead


@pytest.mark.parametrize(
    ("skips", "overflow"), [(BOTH, 1), ([(5, 1)], 1), ([(7, 1)], 1), ([(3, 1), (7, 0), (11, 1)], 0)]
)
def test_an_overflow_outside_the_sample_is_undecided_and_hides_no_bug(skips, overflow, tmp_path):
    finding = check(record(tmp_path, train(rate=warm_up, skips=skips, overflow=overflow)), WARM)
    assert finding.verdict == "undecided", finding
    assert "gradients are finite" in finding.lines[-1]
    run = as_arrays(train(rate=warm_up, skips=skips[:1], overflow=overflow, exchange=stops_exchanging))
    assert check(run, WARM).first_differing_step == 12


def test_a_record_for_each_micro_batch_is_undecided():
    idle = [(t, worker) for t in range(40) if t % 4 < 3 for worker in range(2)]
    finding = check(as_arrays(train(num_steps=40, rate=warm_up, skips=idle, overflow=1, waits="period")), WARM)
    assert finding.verdict == "undecided", finding
    assert "micro-batch" in finding.lines[-1]


@pytest.mark.parametrize(
    "lost",
    [
        pytest.param([(t, 1) for t in range(18)], id="a worker never steps"),
        pytest.param([(t, worker) for t in range(9, 18) for worker in range(2)], id="all stop"),
        pytest.param([(t, worker) for t in range(3, 18, 4) for worker in range(2)], id="the last of each round"),
    ],
)
def test_steps_that_are_lost_by_a_bug_are_no_overflow(lost):
    assert check(as_arrays(train("sgd", skips=lost, overflow=1)), SGD).verdict == "differs"


def test_gradients_with_a_loss_scale_get_a_hint():
    run = as_arrays(train("sgd"))
    assert "unscale_" in str(check(run | {"grads": 65536 * run["grads"]}, SGD))
    assert "unscale_" not in str(check(run | {"grads": 2 * run["grads"]}, SGD))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_a_long_warm_up_agrees_in_either_precision(dtype):
    schedule = optax.linear_schedule(0, 0.1, 10_000)
    grads = np.random.default_rng(0).normal(size=(12, 2, 16)).astype(dtype)

    def finding(rate):
        moves = [-dtype(rate(t)) * rows.mean(0) for t, rows in enumerate(grads[:-1])]
        views = np.cumsum([np.zeros(16, dtype), *moves], axis=0)[:, None].repeat(2, axis=1)
        return check_job({"views": views, "grads": grads}, ej.presets.ddp, optimizer=optax.sgd(schedule))

    assert finding(lambda t: 0.1 * t / 10_000).verdict == "agrees"
    assert finding(lambda t: schedule(np.int32(t))).verdict == "agrees"
    assert finding(lambda t: 0.1 * t / 10_005).verdict == "differs"
    assert "one step ahead" in finding(lambda t: 0.1 * (t + 1) / 10_000).instead


DECAYS = {"fc.weight": True, "fc.bias": False, "branch": False}


def test_a_mask_is_given_by_name(tmp_path):
    record(tmp_path, train(decays=lambda name: 0.1 * DECAYS[name]))
    for mask in (DECAYS, OrderedDict(DECAYS)):
        assert check(tmp_path, optax.adamw(0.01, weight_decay=0.1, mask=mask)).verdict == "agrees"
    with pytest.raises(TypeError, match=r"names: fc\.weight, fc\.bias, branch"):
        check(tmp_path, optax.adamw(0.01, mask={"fc.weight": True}))

    for mask, status in (("matrices", 0), (DECAYS, 0), (DECAYS | {"branch": True}, 1)):
        flags = "--algorithm", "local_sgd", "--set", "period=4", f"optimizer=adamw(0.01,weight_decay=0.1,mask={mask})"
        assert exit_status("check", tmp_path, *flags) == status


def test_a_forgotten_mask_is_named_with_its_tensors(tmp_path):
    finding = check(record(tmp_path, train(decays=lambda name: 0.1 * DECAYS[name])))
    assert says(finding.instead, "no weight decay … vectors")
    assert says("\n".join(finding.lines), "2 of 3 tensors …: fc.bias, branch.")


def test_a_plain_mean_is_named():
    run = as_arrays(train("sgd"))
    assert "does nothing" in check(run, SGD, ej.presets.diloco).instead
    assert "equal weights" in check(run, SGD, ej.presets.fedavg, worker_weights=[1, 3]).instead
    assert "equal weights" in check(run, SGD, worker_weights=[1, 3]).instead


def outer_momentum():
    momenta = dict.fromkeys(SHAPES, 0.0)

    def exchange(_t, name, rows, anchor):
        momenta[name] = 0.9 * momenta[name] + (change := anchor - rows.mean(0))
        return anchor - 0.7 * (change + 0.9 * momenta[name])

    return exchange


@pytest.mark.parametrize(
    ("kind", "optimizer", "start"),
    [("adamw", ADAMW, 8), ("adamw", WARM, 8), ("momentum", MOMENTUM, 4), ("sgd", SGD, 6), ("outer", SGD, 4)],
)
def test_a_late_start_is_undecided(kind, optimizer, start):
    more = {"exchange": outer_momentum()} if kind == "outer" else {"rate": warm_up} if optimizer is WARM else {}
    build = ej.presets.diloco if kind == "outer" else ej.algorithms.local_sgd.build
    finding = check(as_arrays(train(kind, **more)[start:]), optimizer, build)
    assert finding.verdict == "undecided", finding
    assert "middle of" in finding.lines[-1]


def test_a_late_start_that_leaves_no_sign_gets_a_hint():
    finding = check(as_arrays(train("sgd", rate=warm_up)[8:]), optax.sgd(optax.linear_schedule(0, 0.01, 20)))
    assert "not begin at" in finding.lines[-2]


@pytest.mark.parametrize(
    ("job", "optimizer"),
    [
        ({"kind": "sgd"}, ADAMW),
        ({"kind": "adamw"}, MOMENTUM),
        ({"kind": "momentum"}, optax.sgd(0.02, momentum=0.5)),
        ({"decays": lambda name: 30.0 * (name == "branch")}, ADAMW),
    ],
)
def test_a_wrong_optimizer_is_no_late_start(job, optimizer):
    assert check(as_arrays(train(**job)), optimizer).verdict == "differs"


@pytest.mark.parametrize("ends", [(8,), (11,), (4, 8)], ids=["at a checkpoint", "after it", "twice"])
def test_a_restart_continues_the_earlier_files(ends, tmp_path):
    def restarted(folder, steps):
        starts = (0, *(end // 4 * 4 for end in ends))
        for start, end in zip(starts, (*ends, None), strict=True):
            record(folder, steps[start:end])
        return check(folder, WARM)

    finding = restarted(tmp_path / "right", train(rate=warm_up))
    assert "Passed: all 18 steps" in finding.lines[-1]
    assert "restarted before step" in finding.lines[0]
    assert restarted(tmp_path / "wrong", train(rate=lambda t: warm_up(t % 8))).first_differing_step == 9


def test_an_unrelated_earlier_job_changes_nothing(tmp_path):
    record(tmp_path, train("sgd", seed=1))
    finding = check(record(tmp_path, train("sgd", exchange=stops_exchanging)), SGD)
    assert finding.first_differing_step == 12
    assert "restarted" not in str(finding)


def as_shards(folder, workers):
    """Record each worker's steps on two ranks, which say that they hold different shards."""
    record(folder, [[step[worker] for worker in workers for _ in range(2)] for step in train()])
    for rank in range(2 * len(workers)):
        path = folder / f"rank{rank}.rec"
        path.write_bytes(path.read_bytes().replace(b'"shape":', b'"shard":[%d],"shape":' % (rank % 2)))
    return folder


def test_shards_are_not_taken_for_workers(tmp_path):
    with pytest.raises(ValueError, match=r"different shards.*no exchange"):
        check(as_shards(tmp_path / "one", [0]))
    finding = check(as_shards(tmp_path / "two", [0, 1]))
    assert finding.verdict == "agrees"
    assert "other shards" in finding.lines[-2]
