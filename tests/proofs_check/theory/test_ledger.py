"""A ledger has the weight of every gradient in a run, and the largest distances of views follow from it exactly."""

import jax
import numpy as np
import pytest

from elastic_jax import algorithms, compressors, delays
from proofs_check.worst_cases import ledger
from proofs_check.worst_cases.bounds import exact, instances, kinds, search
from proofs_check.worst_cases.ledger import Ledger

pytestmark = pytest.mark.slow


STEP_SIZE = 0.5


def recorded(variant, *, num_workers=3, num_steps=6, seed=0, **given):
    with jax.enable_x64(True):
        build = algorithms.variant(variant).build
        algorithm = build(ledger.oracle, num_workers=num_workers, step_size=STEP_SIZE, **given)
    return ledger.record(algorithm, num_steps=num_steps, seed=seed)


def hidden(oracle):
    """Return an algorithm whose step is a plain function, as in variants that do not use `base.bind`."""
    with jax.enable_x64(True):
        algorithm = algorithms.variant("synchronous_sgd").build(oracle, num_workers=2)
    return algorithm._replace(step=lambda key, state, data: algorithm.step(key, state, data))


def test_a_gradient_enters_x_with_minus_the_step_size_over_n():
    """Also in views, which are two steps old here."""
    found = recorded("delayed_sgd", delays=delays.constant(2))
    x_0, weights = found.params[:, 0], found.params[:, 1:].reshape(7, 6, 3)
    np.testing.assert_array_equal(x_0, 1)
    for step in range(7):
        np.testing.assert_allclose(weights[step, :step], -STEP_SIZE / 3, rtol=1e-12)
        np.testing.assert_array_equal(weights[step, step:], 0)
    np.testing.assert_array_equal(found.views[4], np.stack([found.params[2]] * 3))
    np.testing.assert_allclose(found.largest_distances[:, 0], [0, 0.5, 1, 1, 1, 1], rtol=1e-12)


def test_top_k_is_not_taken_for_linear():
    """It keeps unit vectors, so that one run does not show what it does."""
    assert "sum of its" in recorded("synchronous_sgd", compressor=compressors.top_k(0.25))


def test_several_calls_of_the_oracle_in_a_step_are_refused():
    """A slot would stand for the gradients of all calls, here for those of two local steps."""
    assert "more than once" in recorded("fedbuff_sgd", local_steps=2)
    assert isinstance(recorded("fedbuff_sgd", local_steps=1), Ledger)


def test_an_algorithm_with_another_oracle_is_refused():
    for algorithm in (instances.build("gradients", "delayed_sgd", 0.1), hidden(kinds.KINDS["gradients"].oracle)):
        with pytest.raises(ValueError, match=r"proofs_check.worst_cases.ledger.oracle"):
            ledger.record(algorithm, num_steps=3)
    assert isinstance(ledger.record(hidden(ledger.oracle), num_steps=3), Ledger)


def test_tree_distances_count_the_applied_gradients_that_a_view_misses():
    """Ringmaster with threshold R discards gradients that miss R updates, so that they do not count."""
    server = recorded("parameter_server_sgd", num_workers=4, num_steps=80)
    np.testing.assert_array_equal(server.tree_distances, server.staleness[:, 0])
    assert (server.tree_distances.max(), server.tree_distances.mean()) == (18, 2.8)
    ringmaster = recorded("ringmaster_sgd", num_workers=4, num_steps=80, threshold=3)
    assert ringmaster.tree_distances.max() == 2 < ringmaster.staleness.max()
    assert recorded("synchronous_sgd").tree_distances is None


def test_instances_have_the_tree_distances_of_their_schedule():
    """Four workers that take turns: each gradient misses the last three, except for the first ones."""
    stored = instances.load(instances.FOUND / "gradients_parameter_server_sgd_equal_times.npz")
    found = exact.with_tree_distances(stored)
    assert (found.largest_tree_distance, found.mean_tree_distance) == (3, (0 + 1 + 2 + 37 * 3) / 40)


def test_two_gradients_of_a_worker_may_need_different_signs():
    """In step 0, x_1 has the first and the view the second gradient of worker 1."""
    params, views = np.zeros((3, 5)), np.zeros((2, 2, 5))
    params[1, 1], views[1, 0, 2] = 1.0, 1.0
    workers = np.array([[1, 1], [0, 1]])
    assert Ledger(params, views, workers, workers).worst_signs(1, 0, 2) is None
    views[1, 0, 2] = -1.0
    np.testing.assert_array_equal(Ledger(params, views, workers, workers).worst_signs(1, 0, 2), 1)


def test_a_wrong_weight_is_noticed():
    """Negative control: the worst gradients are run, and their distance must be the one that the weights predict."""
    setting = "push_sum_sgd (uneven shares)"
    worst = exact.worst(exact.build(setting, instances.STEP_SIZE), [0])
    assert exact.instance(setting, instances.STEP_SIZE, worst).ratio == pytest.approx(1, abs=1e-9)
    wrong = worst.ledger._replace(params=worst.ledger.params * (1 + 1e-6))
    assert exact.instance(setting, instances.STEP_SIZE, worst._replace(ledger=wrong)) is None


def test_stored_instances_are_the_exact_worst_cases_of_their_schedules():
    """For all settings that are linear in their gradients."""
    num_linear = 0
    for each in map(instances.load, sorted(instances.FOUND.glob("gradients_*.npz"))):
        algorithm = exact.build(each.setting, each.step_size)
        found = ledger.record(
            algorithm, num_steps=kinds.NUM_STEPS, seed=each.seed, num_layers=kinds.num_layers(algorithm)
        )
        if isinstance(found, Ledger):
            largest = found.largest_distances.max() ** 2 / instances.bound(kinds.KINDS["gradients"], algorithm)
            assert largest == pytest.approx(each.ratio, rel=search.ROUNDING * 10), each.setting
            num_linear += 1
    assert num_linear >= 45
