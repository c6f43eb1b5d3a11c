"""`check run --algorithm` holds the exchange of a watched job against a method, and says what the job does instead."""

import functools
import re

import documented
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import watched_jobs as jobs
from commands import exit_status
from wording import says

import elastic_jax as ej
from elastic_jax.recorder import Recorder
from proofs_check import check_job

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]

DILOCO = "--algorithm", "DiLoCo", "--set", "period=8"
UNCHECKED = "own optimiser … not checked"
ONE_PEER = [(np.eye(4) + np.roll(np.eye(4), shift, axis=1)) / 2 for shift in (1, 2)]
PAIRS = np.kron(np.eye(2), np.full((2, 2), 0.5))


def streaming():
    first, second = (jobs.outer(8, first=first, overlap=1, merge=0.25) for first in (3, 7))
    return jobs.except_for({"embedding"}, first, second)


@pytest.mark.parametrize(
    ("make", "method"),
    [
        pytest.param(lambda: jobs.outer(8), "DiLoCo period=8", marks=pytest.mark.ci),
        (
            lambda: jobs.outer(5, 1.0, 0.7, is_nesterov=False, first=5),
            "DiLoCo period=5 first_exchange=6 outer_optimizer=sgd(1.0,momentum=0.7)",
        ),
        (streaming, "DiLoCo period=8 first_exchange=3 num_fragments=2 overlap=1 merge=0.25"),
        (lambda: jobs.averaged(1), "local_sgd period=1"),
        (lambda: jobs.averaged(4, first=0), "local_sgd first_exchange=1"),
        (
            lambda: jobs.mixed(np.tile([0.1, 0.2, 0.3, 0.4], (4, 1)), period=3),
            "local_sgd period=3 worker_weights=[1,2,3,4]",
        ),
        pytest.param(lambda: jobs.mixed(jobs.ring(4)), "gossip_sgd mixing=constant(ring(4))", marks=pytest.mark.ci),
        (lambda: jobs.mixed(jobs.ring(4), of_before=True), "gossip_sgd mixing=constant(ring(4)) combine_first=True"),
        (lambda: jobs.mixed(*ONE_PEER, period=2), "gossip_sgd mixing=one_peer_exponential(4) period=2"),
        (lambda: jobs.mixed(*ONE_PEER, of_before=True), "gossip_sgd mixing=one_peer_exponential(4) combine_first=True"),
        (lambda: jobs.mixed(PAIRS, PAIRS, np.full((4, 4), 0.25), period=2), "gossip_sgd mixing=cycle("),
        (lambda: jobs.mixed(0.877 * np.eye(4) + 0.123 * jobs.ring(4)), "gossip_sgd mixing=cycle("),
    ],
)
def test_the_method_that_is_named_passes(tmp_path, make, method):
    folder = jobs.run(tmp_path / "run", make())
    named = jobs.check(folder)["method"]
    assert " ".join([named["name"], *named["set"]]).startswith(method)
    found = jobs.check(folder, "--algorithm", named["name"], "--set", *named["set"])
    assert (found["status"], found["verdict"]) == (0, "agrees"), found["text"]
    assert says(found["lines"][-1], UNCHECKED)
    assert documented.lacking("check run.npz --algorithm", found | {"difference": None}) == []


@pytest.mark.parametrize(
    ("make", "first", "instead", "reason"),
    [
        pytest.param(lambda: jobs.outer(8, 2.8), 8, "size 2.8", "sum over workers", marks=pytest.mark.ci),
        (lambda: jobs.outer(8, 0.701), 8, "size 0.701", "first outer step"),
        (lambda: jobs.outer(8, is_nesterov=False), 8, "plain momentum 0.9", "first outer step"),
        (lambda: jobs.outer(8, 1.33, 0.0), 16, "size 1.33, without momentum", "another momentum"),
        (lambda: jobs.outer(4), 4, "every 4 steps", "after step 3, … method does not"),
        (lambda: jobs.outer(8, first=8), 8, "round has 9", "after step 7, … job does not"),
        (lambda: jobs.outer(8, merge=0.5), 8, "merged with 0.5", "another merge"),
        (lambda: jobs.averaged(8), 8, "every 8 steps, the mean", "mixes, … outer step"),
        (lambda: jobs.never, 8, "never exchanged", "job does not"),
        (
            lambda: jobs.except_for({"dense/bias"}, jobs.never, jobs.outer(8)),
            8,
            "(dense/bias): never",
            "for dense/bias",
        ),
        (lambda: jobs.outer(8, reduce=lambda rows: np.median(rows, axis=0)), 8, "unexplained", "unexplained"),
    ],
)
def test_a_failure_says_what_the_job_does(tmp_path, make, first, instead, reason):
    found = jobs.check(jobs.run(tmp_path / "run", make()), *DILOCO)
    assert (found["status"], found["verdict"], found["first_differing_step"]) == (1, "differs", first)
    assert instead in found["instead"]
    assert says(found["lines"][-1], reason)
    assert says(found["lines"][-1], UNCHECKED)


@pytest.mark.parametrize(
    ("make", "flags"),
    [
        (lambda: jobs.mixed(jobs.ring(4)), "local_sgd --set period=1"),
        (lambda: jobs.mixed(jobs.ring(4)), "d_psgd"),
        (lambda: jobs.mixed(*ONE_PEER[::-1]), "gossip_sgd --set mixing=one_peer_exponential(4)"),
        (lambda: jobs.averaged(2), "DDP"),
        (lambda: jobs.mixed(np.tile([1.0, 0, 0, 0], (4, 1))), "DDP"),
        (lambda: jobs.outer(8), "streaming_diloco --set period=8"),
        (
            lambda: jobs.outer(8, first=3, overlap=1, merge=0.25),
            "streaming_diloco --set period=8 convention=torchft merge=0.25",
        ),
    ],
)
def test_other_methods_differ(tmp_path, make, flags):
    assert jobs.check(jobs.run(tmp_path / "run", make()), "--algorithm", *flags.split())["verdict"] == "differs"


@pytest.mark.parametrize(
    ("options", "verdict"),
    [
        ({"dtype": jnp.bfloat16}, "agrees"),
        ({"num_steps": 9}, "agrees"),
        ({"num_steps": 17}, "agrees"),
        ({"first": 19, "num_steps": 57}, "agrees"),
        ({"lacks": {(10, 1)}}, "agrees"),
        ({"first": 16, "num_steps": 57}, "undecided"),
        ({"dtype": jnp.bfloat16, "size": 1e-4, "shapes": {"w": (40,)}}, "undecided"),
    ],
)
def test_a_correct_job_never_fails_and_a_sum_never_passes(tmp_path, options, verdict):
    assert jobs.check(jobs.run(tmp_path / "mean", jobs.outer(8), **options), *DILOCO)["verdict"] == verdict
    summed = jobs.check(jobs.run(tmp_path / "sum", jobs.outer(8, 2.8), **options), *DILOCO)["verdict"]
    assert summed == "differs" or summed == verdict == "undecided"


@pytest.mark.parametrize(
    ("seed", "num_rounds", "size", "num_entries"), [(89, 2, 1e-5, 32), (128, 3, 1e-4, 4), (143, 3, 1e-8, 32)]
)
def test_a_correct_job_that_is_mostly_rounding_does_not_fail(tmp_path, seed, num_rounds, size, num_entries):
    options = {"n": 16, "dtype": jnp.bfloat16, "size": size, "num_entries": num_entries, "seed": seed}
    for place, shapes in enumerate((jobs.SHAPES, {"embedding": (40, 8), "norm/scale": (24,)})):
        folder = jobs.run(tmp_path / str(place), jobs.outer(4), num_steps=4 * num_rounds + 1, shapes=shapes, **options)
        assert check_job(folder, ej.presets.diloco, period=4).verdict != "differs"


def test_averaged_updates_are_ddp_only_for_a_linear_optimiser(tmp_path):
    assert "Undecided: one of" in str(check_job(jobs.run(tmp_path / "run", jobs.averaged(1)), ej.presets.ddp))


def test_a_sample_that_determines_no_weights_can_rule_some_out(tmp_path):
    def median(_name, _start, models, _sizes):
        return np.median(models, axis=0)

    jobs.federated(tmp_path / "run", median, sizes=range(10, 210), num_sampled=150, num_rounds=3)
    found = jobs.check(tmp_path / "run", "--algorithm", "FedAvg")
    assert (found["verdict"], found["exchanges"][0]["undetermined_steps"]) == ("differs", [0, 1, 2])


def test_a_job_with_both_kinds_of_records_is_replayed_if_its_optimiser_is_given(tmp_path):
    random = np.random.default_rng(0)
    rows, recorders = np.ones((2, 32)), [Recorder(tmp_path / "run", rank=rank, num_workers=2) for rank in range(2)]
    for t in range(9):
        grads = random.normal(size=rows.shape)
        for recorder, row, grad in zip(recorders, rows, grads, strict=True):
            recorder.record(row, grad)
            recorder.record_step(row, row - 0.3 * grad)
        rows = np.tile((rows - 0.3 * grads).mean(0), (2, 1)) if t % 4 == 3 else rows - 0.3 * grads
    flags = "--algorithm", "local_sgd", "--set", "period=4"
    assert jobs.check(tmp_path / "run", *flags)["lines"][-1].startswith("Passed: the exchanges")
    assert jobs.check(tmp_path / "run", *flags, "step_size=0.3")["lines"][-1].startswith("Passed: all 9 steps")


def test_workers_that_never_differ_do_not_pass(tmp_path):
    folder = jobs.run(tmp_path / "alone", jobs.outer(8), n=1)
    content = (folder / "rank0.rec").read_bytes().replace(b'"num_workers":1', b'"num_workers":2')
    for rank in range(2):
        (folder / f"rank{rank}.rec").write_bytes(content.replace(b'"rank":0', b'"rank":%d' % rank))
    assert says(jobs.check(folder, *DILOCO)["text"], "Undecided: … never differ")


@pytest.mark.ci
def test_undecided_has_an_exit_status_of_its_own(tmp_path):
    folder = jobs.run(tmp_path / "run", jobs.outer(8), num_steps=8)
    found = jobs.check(folder, *DILOCO)
    assert (found["status"], found["verdict"], found["steps_needed"]) == (3, "undecided", 9)
    assert exit_status("check", folder) == 0

    np.savez(path := tmp_path / "run.npz", params=np.ones((3, 2)), views=np.ones((2, 4, 2)), grads=np.zeros((2, 4, 2)))
    assert exit_status("check", path, *DILOCO) == 3
    np.savez(path, params=np.ones((3, 2)))
    assert exit_status("check", path) == 3


def elastic_averaging(pull):
    anchors = {}

    def exchange(_t, name, before, after):
        forces = np.float32(pull) * (before - anchors.setdefault(name, before[0]))
        anchors[name] = anchors[name] + forces.sum(0)
        return after - forces

    return exchange


@pytest.mark.parametrize(("pull", "verdict"), [(0.1, "agrees"), (0.11, "differs")])
def test_a_method_that_no_fit_describes_is_replayed(tmp_path, pull, verdict):
    finding = check_job(jobs.run(tmp_path / "run", elastic_averaging(pull)), ej.presets.easgd, elasticity=0.1)
    assert finding.verdict == verdict
    assert "unexplained" in str(finding)


def test_the_optimiser_of_the_method_is_ignored(tmp_path):
    folder = jobs.run(tmp_path / "run", jobs.outer(8))
    assert check_job(folder, functools.partial(ej.presets.diloco, step_size=0.1), period=8).verdict == "agrees"
    assert check_job(folder, ej.presets.diloco, period=8, optimizer=optax.adam(1.0)).verdict == "agrees"
    assert (
        exit_status(
            "check",
            folder,
            "--html",
            tmp_path / "run.html",
            *DILOCO,
            "optimizer=adam(cosine_decay_schedule(1,num_updates))",
        )
        == 0
    )
    assert "Passed" in (tmp_path / "run.html").read_text(encoding="utf-8")


@pytest.mark.parametrize("name", sorted(ej.algorithms.variants()))
def test_every_variant_gets_a_verdict_or_a_reason(tmp_path, name):
    """No variant is the job, which never exchanges the bias."""
    folder = jobs.run(tmp_path / "run", jobs.except_for({"dense/bias"}, jobs.never, jobs.averaged(4)), num_steps=13)
    try:
        answer = str(check_job(folder, ej.algorithms.variant(name).build)).splitlines()[-1]
    except ValueError as error:
        answer = str(error)
    assert re.search("^Failed|^Undecided|cannot be compared|couples entries", answer)


def with_momentum():
    buffers = {}

    def server(name, start, *more):
        buffers[name] = 0.9 * buffers.get(name, 0) + start - jobs.by_size(name, start, *more)
        return start - buffers[name]

    return server


def with_adagrad(tau):
    sums = {}

    def server(name, start, *more):
        change = jobs.by_size(name, start, *more) - start
        sums[name] = sums.get(name, 0) + change**2
        return start + np.float32(0.1) * change / (np.sqrt(sums[name]) + np.float32(tau))

    return server


def plain_mean(_name, _start, models, _sizes):
    return models.mean(0)


@pytest.mark.parametrize(
    ("make", "flags", "verdict"),
    [
        pytest.param(lambda: jobs.by_size, "FedAvg", "agrees", marks=pytest.mark.ci),
        (lambda: jobs.by_size, "FedProx --set mu=0.1 period=7 num_sampled=3", "agrees"),
        (lambda: jobs.by_size, "FedAvg --set worker_weights=[1,2,3,4,5]", "agrees"),
        (lambda: jobs.by_size, "FedAvg --set worker_weights=[1,1,1,1,1]", "differs"),
        (lambda: jobs.by_size, "FedAvgM", "differs"),
        (lambda: jobs.by_size, "FedAvg --set num_sampled=4", "differs"),
        (lambda: plain_mean, "FedAvg", "differs"),
        (lambda: plain_mean, "FedAvg --set worker_weights=[1,1,1,1,1]", "agrees"),
        (with_momentum, "FedAvgM", "agrees"),
        (with_momentum, "FedOpt --set server_optimizer=sgd(1.0,momentum=0.9)", "agrees"),
        (with_momentum, "FedAvgM --set server_momentum=0.8", "differs"),
        (with_momentum, "FedAvgM --set worker_weights=[1,1,1,1,1]", "differs"),
        (lambda: with_adagrad(1e-3), "FedAdagrad --set tau=0.001", "agrees"),
        (lambda: with_adagrad(2e-3), "FedAdagrad --set tau=0.001", "differs"),
    ],
)
def test_rounds(tmp_path, make, flags, verdict):
    jobs.federated(tmp_path / "run", make(), num_sampled=3)
    found = jobs.check(tmp_path / "run", "--algorithm", *flags.split())
    assert found["verdict"] == verdict, found["text"]
    assert ("the clients do" in found["lines"][-1]) == (verdict == "agrees")
