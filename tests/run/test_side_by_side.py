"""Runs that start together give the results of separate runs."""

import threading
import time

import numpy as np
import pytest
from test_run import build, start
from trajectories import FIRST_OF_FAMILIES
from trees import assert_same_run

from elastic_jax import algorithms, run
from elastic_jax._reports import console
from elastic_jax.algorithms import gossip_sgd, local_sgd, synchronous_sgd

pytestmark = pytest.mark.slow


@pytest.mark.ci
@pytest.mark.parametrize(
    "names",
    [
        ("local_sgd", "gossip_sgd"),
        pytest.param(FIRST_OF_FAMILIES, id="families"),
        pytest.param(FIRST_OF_FAMILIES, marks=pytest.mark.optimized, id="families, optimised"),
    ],
)
def test_results_are_those_of_separate_runs(names):
    """The runs differ in their length, measurements and number of seeds."""
    settings = [{"algorithm": build(algorithms.variants()[name]), "num_steps": 20 + k} for k, name in enumerate(names)]
    settings[0] |= {"seeds": 3, "seed_strategy": "loop", "check": "every_step"}
    settings[1] |= {"metrics": {}}
    for one, apart in zip(run.side_by_side(lambda each: start(**each), settings), settings, strict=True):
        assert_same_run(one, start(**apart))


def test_a_run_can_start_others():
    """They do not wait for each other, although each holds one of two threads."""
    inner = []

    def train(number):
        def watch(num_steps, _):
            if num_steps == 1:
                inner.append(start(build(local_sgd), num_steps=2).num_steps)

        return start(build(local_sgd), num_steps=3, chunk=1, watch=watch).num_steps

    assert run.side_by_side(train, range(4)) == [3] * 4
    assert inner == [2] * 4


def test_a_run_is_interrupted_and_resumed(tmp_path):
    """A second call with the same folders resumes the runs."""

    def train(module, num_steps):
        return start(build(module), num_steps=num_steps, run_dir=tmp_path / module.__name__, checkpoint_every=5)

    modules = [local_sgd, gossip_sgd]
    run.side_by_side(lambda module: train(module, 10), modules)
    for module, whole in zip(modules, run.side_by_side(lambda module: train(module, 23), modules), strict=True):
        assert_same_run(whole, start(build(module)))


def test_results_are_in_the_order_of_the_items():
    lengths = [3, 1, 4, 1, 5]
    results = run.side_by_side(lambda num_steps: start(build(synchronous_sgd), num_steps=num_steps), iter(lengths))
    assert [result.num_steps for result in results] == lengths
    assert run.side_by_side(start, []) == []


def test_the_first_error_ends_all_calls():
    """Runs in progress stop, and the other calls do not begin."""
    began = threading.Event()

    def train(number):
        if number == 0:
            assert began.wait(60)
            raise ValueError("no such thing")
        if number == 1:
            began.set()
            with console.interrupts() as found:
                while found.name is None:
                    time.sleep(0.01)
        start(build(local_sgd), num_steps=2**30)

    with pytest.raises(ValueError, match="no such thing"):
        run.side_by_side(train, range(4))
    with console.interrupts() as found:
        assert found.name is None


def test_an_error_in_a_thread_does_not_end_other_runs():
    """Outside the main thread, there is no request to stop that concerns these calls alone."""

    def fail():
        with pytest.raises(ZeroDivisionError):
            run.side_by_side(lambda number: 1 / number, [0, 1])

    with console.interrupts() as found:
        thread = threading.Thread(target=fail)
        thread.start()
        thread.join()
        assert found.name is None


def test_data_from_the_host_are_fed_in_order():
    batches = np.arange(48.0).reshape(4, 4, 3)

    def train(module):
        return start(build(module), num_steps=4, data=iter(batches))

    for module, result in zip([local_sgd, gossip_sgd], run.side_by_side(train, [local_sgd, gossip_sgd]), strict=True):
        assert_same_run(result, train(module))
