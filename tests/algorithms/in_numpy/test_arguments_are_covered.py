"""Every variant has its equations here, with a case for each argument and mode."""

import inspect

import jax
import numpy as np
import pytest

from elastic_jax import algorithms, barriers, clocks, deadlines, oracles, schedules
from in_numpy import test_asynchronous, test_decentralized, test_local, test_synchronous
from in_numpy.tiny import KEY

TESTS = vars(test_asynchronous) | vars(test_decentralized) | vars(test_local) | vars(test_synchronous)
IN_EVERY_CASE = {"oracle", "num_workers", "clock", "own_optimizers"}
ELSEWHERE = {"step_size", "leaf_order", "local_epochs"}
"""The first only makes an optimiser, or else has a case; `test_bounds` has it too. The second needs a network.

The third needs a problem, and gives a period for each worker: see `test_local_epochs`.
"""
MODES = {
    "mode": algorithms.swarm_sgd.MODES,
    "order": algorithms.gradient_tracking_sgd.ORDERS,
    "rule": algorithms.delay_adaptive_sgd.RULES,
    "waiting": schedules.growing.RULES,
    "opt_states_at_averaging": algorithms.local_sgd.OPT_STATES,
}


@pytest.mark.parametrize("name", algorithms.variants())
def test_each_argument_and_mode_has_a_case(name):
    cases = TESTS[f"test_{name}"].cases
    parameters = inspect.signature(algorithms.variant(name).build).parameters
    assert parameters.keys() - IN_EVERY_CASE.union(ELSEWHERE, *cases) == set()
    for argument in parameters.keys() - IN_EVERY_CASE:
        default = parameters[argument].default
        if modes := (False, True) if isinstance(default, bool) else MODES.get(argument):
            assert {case.get(argument, default) for case in cases} >= set(modes), argument


@pytest.mark.parametrize(("leaf_order", "last"), [("forward", "a"), ("names", "b")])
@pytest.mark.parametrize(
    ("name", "given", "field"),
    [
        (
            "layerwise_straggler_sgd",
            {"deadline": deadlines.after(0.5, clocks.constant()), "is_corrected": False},
            "params",
        ),
        (
            "elastic_scheduling_sgd",
            {"barrier": barriers.number(0.5, over="layers", order="reverse")},
            "received_params",
        ),
    ],
)
def test_only_the_last_of_two_layers_arrives(name, given, field, leaf_order, last):
    oracle = oracles.from_loss(lambda params, inputs: params["a"] * (params["b"] * inputs))
    algorithm = algorithms.variant(name).build(oracle, num_workers=1, leaf_order=leaf_order, **given)
    start = {"a": 1.0, "b": 1.0}
    state = jax.jit(lambda data: algorithm.step(KEY, algorithm.init(KEY, start), data)[0])(np.ones(1))
    assert {leaf: value.item() for leaf, value in getattr(state, field).items()} == pytest.approx(start | {last: 0.9})
