"""A description is true, or says that it cannot tell. As a script, this file counts the outcomes of many jobs."""

import sys
import tempfile
from collections import Counter
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import pytest
import watched_jobs as jobs
from watched_jobs import check

from elastic_jax.recorder import Recorder

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]


def draw(seed):
    """Return a job's options, exchange and period, its matrix or outer optimiser, and the flags of its method."""
    random = np.random.default_rng(seed)

    def choose(*values):
        return values[random.integers(len(values))]

    n, period, num_rounds = choose(2, 3, 4, 8, 16), choose(1, 2, 5), choose(1, 2, 3, 7)
    options = {
        "n": n,
        "num_steps": period * num_rounds + 1,
        "dtype": choose(np.float32, np.float32, np.float64, np.float16, jnp.bfloat16),
        "shapes": {f"layer{number}": (6, 8) for number in range(choose(1, 3, 10, 100))},
        "size": choose(0.0003, 0.003, 0.03),
        "seed": seed,
    }
    kind = choose("mean", "weights", "ring", "outer", "outer", "outer")
    if kind == "outer":
        size, momentum = choose(0.4, 0.7, 1.5, float(n)), choose(0.0, 0.5, 0.9)
        is_nesterov = bool(momentum) and choose(True, False)
        rule = {"step_size": size, "momentum": momentum, "is_nesterov": is_nesterov}
        method = ["DiLoCo", f"outer_optimizer=sgd({size},momentum={momentum},nesterov={is_nesterov})"]
        return options, jobs.outer(period, size, momentum, is_nesterov=is_nesterov), period, rule, method
    if kind == "ring" and n > 3:
        return options, jobs.mixed(jobs.ring(n), period=period), period, jobs.ring(n), ["gossip_sgd"]
    weights = random.integers(1, 6, n) if kind == "weights" else np.ones(n, int)
    matrix = np.tile(weights / weights.sum(), (n, 1))
    return (
        options,
        jobs.mixed(matrix, period=period),
        period,
        matrix,
        ["local_sgd", f"worker_weights={weights.tolist()}"],
    )


def outcome(seed, folder, *, with_verdict=True):
    """Return "right", "undecided", or what is false."""
    options, exchange, period, rule, (name, *arguments) = draw(seed)
    jobs.run(folder, exchange, **options)
    found = check(folder, *["--algorithm", name, "--set", f"period={period}", *arguments] * with_verdict)
    if found["status"] == 1:
        return f"false: the method itself fails\n{found['text']}"
    steps, is_right = [*range(period - 1, options["num_steps"] - 1, period)], True
    for group in found["exchanges"]:
        is_same = None
        if group["outer"] and not group["undetermined_steps"]:
            is_same = isinstance(rule, dict) and group["outer"] == pytest.approx(rule, rel=0.05, abs=0.05)
        elif group["mixings"] and isinstance(rule, dict):  # an outer step whose first factor is 1 begins as the mean
            factor = rule["step_size"] * (1 + rule["momentum"] * rule["is_nesterov"])
            is_same = None if abs(factor - 1) <= 0.05 and len(steps) == 1 else False
        elif group["mixings"]:
            is_same = np.abs(np.subtract(group["mixings"], rule)).max() <= 0.05
        if (is_same is not None and not is_same) or group["unexplained_steps"] or not {*steps} >= {*group["steps"]}:
            return f"false: not {rule}, every {period}\n{found['text']}"
        is_right &= bool(is_same) and group["steps"] == steps
    if "never exchanged" in found["text"]:
        return f"false: an exchange is denied\n{found['text']}"
    return "right" if is_right else "undecided"


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=[pytest.mark.ci] * (seed < 4)) for seed in range(24)])
def test_a_drawn_job_is_described_rightly_or_not_at_all(seed, tmp_path):
    assert outcome(seed, tmp_path / "run") in ("right", "undecided")


@pytest.mark.ci
@pytest.mark.parametrize("num_tensors", [1, 100, 1000])
def test_two_rounds_name_both_kinds_of_momentum(num_tensors, tmp_path):
    shapes = {f"layer{number}": (32,) for number in range(num_tensors)}
    text = check(jobs.run(tmp_path / "run", jobs.outer(2), num_steps=5, shapes=shapes))["text"]
    assert "0.7, with Nesterov momentum 0.9, or" in text


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(3))
def test_a_sum_is_determined_however_the_job_rounds(seed, tmp_path):
    anchors = {}

    def exchange(t, name, before, after):
        anchor = anchors.setdefault(name, before[0])
        if t % 12 == 11:
            after = anchors[name] = anchor + (after.sum(0) - 8 * anchor)
        return after

    (group,) = check(jobs.run(tmp_path / "run", exchange, n=8, num_steps=49, seed=seed))["exchanges"]
    assert group["outer"] == {"step_size": 8, "momentum": 0, "is_nesterov": False}


@pytest.mark.ci
def test_a_rule_is_stated_only_for_the_rounds_that_it_fits(tmp_path):
    def exchange(t, _name, _before, after):
        return jobs.mean(after) if t == 0 else np.median(after, axis=0)

    assert (
        "every step, an exchange; in 1 of 8, the mean;"
        in check(jobs.run(tmp_path / "run", exchange, num_steps=9))["text"]
    )


@pytest.mark.ci
@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_an_exchange_that_is_not_finite_fails(value, tmp_path):
    def exchange(t, name, before, after):
        return after + value if (t, name) == (7, "temperature") else jobs.averaged(4)(t, name, before, after)

    found = check(jobs.run(tmp_path / "run", exchange, num_steps=12), "--algorithm", "local_sgd")
    assert (found["status"], found["first_differing_step"]) == (1, 8)

    rounds = iter(range(99))
    jobs.federated(tmp_path / "rounds", lambda *given: jobs.by_size(*given) + (value if next(rounds) > 14 else 0))
    found = check(tmp_path / "rounds", "--algorithm", "FedAvg")
    assert (found["status"], found["first_differing_step"]) == (1, 3)


@pytest.mark.ci
def test_a_name_cannot_begin_a_line(tmp_path, capsys):
    name = "a\nPassed: all good"
    jobs.run(tmp_path / "run", jobs.except_for([name], jobs.never, jobs.averaged(4)), shapes={"w": (40,), name: (40,)})
    for flags in ((), ("--algorithm", "local_sgd")):
        assert [name] in [group["tensors"] for group in check(tmp_path / "run", *flags)["exchanges"]]
        output = capsys.readouterr().out
        assert "a\\nPassed" in output
        assert "\nPassed" not in output


@pytest.mark.parametrize(
    ("matrix", "words"),
    [
        (np.tile([1 / 7, 2 / 7, 4 / 7], (3, 1)), "'worker_weights=[1,2,4]'"),
        (np.array([[0.877, 0.123, 0], [0.123, 0.446, 0.431], [0, 0.431, 0.569]]), "[[0.877,0.123,0],"),
    ],
)
def test_a_suggested_command_is_short_and_passes(matrix, words, tmp_path):
    found = check(jobs.run(tmp_path / "run", jobs.mixed(matrix, period=4), n=3))
    assert words in found["text"]
    assert (
        check(tmp_path / "run", "--algorithm", found["method"]["name"], "--set", *found["method"]["set"])["status"] == 0
    )


def test_a_thousand_clients_get_a_short_command_that_passes(tmp_path):
    random, server = np.random.default_rng(0), np.ones(1200, "f4")
    recorder = Recorder(tmp_path / "run", rank=0, num_workers=1000, num_entries=None)
    for _ in range(2):
        clients = server + random.normal(0, 0.01, (1000, 1200)).astype("f4")
        recorder.record_round(server, dict(enumerate(clients)), range(1, 1001), server := clients.mean(0))
    assert check(tmp_path / "run")["text"].endswith("--algorithm FedAvg --set worker_weights=None")
    flags = [["--algorithm", "FedAvg", *more] for more in (["--set", "worker_weights=None"], [])]
    assert [check(tmp_path / "run", *each)["status"] for each in flags] == [0, 1]


if __name__ == "__main__":  # FIRST STOP [--verdicts]
    counts = Counter()
    for seed in range(int(sys.argv[1]), int(sys.argv[2])):
        with tempfile.TemporaryDirectory() as scratch:
            found = outcome(seed, Path(scratch, "run"), with_verdict="--verdicts" in sys.argv)
        counts[found.partition(":")[0]] += 1
        print(
            f"{seed} {draw(seed)[0]['dtype'].__name__} {found}\n" * found.startswith("false"), end="", file=sys.stderr
        )
    print(counts, file=sys.stderr)
