"""Accuracies by worker and by client, against a linear classifier that is evaluated in NumPy."""

import jax
import numpy as np
import pytest
from flax import linen as nn

from elastic_jax import data, metrics, run
from elastic_jax.algorithms import gossip_sgd
from elastic_jax.problems import classification

pytestmark = pytest.mark.usefixtures("as_users_run")

RNG = np.random.default_rng(0)
INPUTS, TARGETS = RNG.normal(size=(160, 3)).astype(np.float32), RNG.integers(3, size=160).astype(np.int32)
OWNERS, TEST_OWNERS = 10 * (np.arange(80) % 4), 10 * (np.arange(80) % 3)  # the last client has no test example
DATASET = data.Dataset(
    "own", INPUTS[:80], TARGETS[:80], INPUTS[80:], TARGETS[80:], 3, workers=OWNERS, test_workers=TEST_OWNERS
)


def problem_of(dataset=DATASET):
    return classification.from_module(nn.Dense(3), num_workers=4, dataset=dataset, batch_size=2, is_standardized=False)


def are_right(params):
    return (INPUTS[80:] @ params["kernel"] + params["bias"][..., None, :]).argmax(-1) == TARGETS[80:]


def test_workers_clients_and_the_last_steps():
    problem, key = problem_of(), jax.random.key(0)
    measured = {
        f"{summary}_{name}": getattr(metrics, f"{name}_accuracy")(problem, 2, summary=summary)
        for name in ("worker", "client")
        for summary in ("each", "mean", "worst")
    }
    measured["late"] = metrics.starting_at(4, measured["worst_worker"])
    algorithm = gossip_sgd.build(problem.oracle, num_workers=4, step_size=1.0)
    history = run.run(algorithm, problem.init(key), problem.data, num_steps=7, key=key, metrics=measured).history
    before = run.run(algorithm, problem.init(key), problem.data, num_steps=6, key=key)

    workers = are_right(jax.device_get(before.state.local_params)).mean(axis=1)
    clients = [are_right(jax.device_get(before.params))[owner == TEST_OWNERS].mean() for owner in (0, 10, 20)]
    assert len({*workers}) > 1
    for name, each in {"worker": workers, "client": [*clients, np.nan]}.items():
        for summary, expected in {"each": each, "mean": np.nanmean(each), "worst": np.nanmin(each)}.items():
            np.testing.assert_allclose(history[f"{summary}_{name}"][1][-1], expected, rtol=1e-6)
    np.testing.assert_array_equal(history["late"][1], [np.nan, np.nan, *history["worst_worker"][1][2:]])


def test_clients_need_owners():
    with pytest.raises(ValueError, match="test_workers"):
        metrics.client_accuracy(problem_of(DATASET._replace(test_workers=None)), 1)
