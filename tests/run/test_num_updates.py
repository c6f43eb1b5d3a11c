"""Schedules get the length that each method counts, and a run warns if they do not fit it."""

import contextlib
from functools import partial

import jax
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, oracles, run
from elastic_jax._core import by_name, closures
from elastic_jax.cli import _inputs
from elastic_jax.problems import quadratic

pytestmark = pytest.mark.usefixtures("as_users_run")
ORACLE = oracles.from_loss(lambda x, c: sum(((leaf - c) ** 2).sum() for leaf in x))
NEVER_RUN = oracles.from_grad(lambda x, _: jax.pure_callback(lambda _: 1 / 0, x, x, vmap_method="expand_dims"))
PARAMS, DATA, T = [np.zeros((2, 2), "float32")] * 4, np.float32([1, 2, 3, 4]), 96
COUNTS = {
    "swarm_sgd": T // 2,
    **dict.fromkeys(("shared_memory_sgd", "asynchronous_gossip_sgd", "asynchronous_elastic_averaging_sgd"), T // 4),
}
RANDOM = ("adasync_sgd", "ia2_sgd", "malenia_sgd", "ringleader_sgd", "ringmaster_sgd")
QUICK = ("swarm_sgd", "parameter_server_sgd")


def builder(name, oracle=ORACLE, **more):
    return partial(algorithms.variant(name).build, oracle, num_workers=4, **more)


def train(algorithm, num_steps=T):
    return run.run(algorithm, PARAMS, DATA, num_steps=num_steps, key=jax.random.key(0), progress=False)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name in QUICK else pytest.mark.slow)
        for name in algorithms.variants()
        if name not in ("fedbuff_sgd", *RANDOM)
    ],
)
def test_a_schedule_of_half_the_count_ends_halfway(name):
    build = builder(name)
    count = run.num_updates(builder(name, NEVER_RUN), PARAMS, DATA, num_steps=T)
    assert count == COUNTS.get(name, T)
    with pytest.warns(UserWarning, match=rf"stood still.* 50% .* {count} updates"):
        train(build(optimizer=optax.sgd(optax.cosine_decay_schedule(0.01, count // 2))))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variant", "more", "name", "count"),
    [
        ("outer_optimizer_sgd", {"period": 8}, "outer_optimizer", 12),
        ("outer_optimizer_sgd", {"period": 8, "num_fragments": 2}, "outer_optimizer", 12),
        ("federated_averaging_sgd", {"period": 8, "num_sampled": 1}, "server_optimizer", 12),
        ("federated_averaging_sgd", {"num_sampled": 1, "opt_states_at_joining": "reset"}, "optimizer", T),
        ("hierarchical_sgd", {"period": 4, "global_period": 2}, "group_optimizer", 24),
        ("local_sgd", {"opt_states_at_averaging": "reset"}, "optimizer", T),
        ("swarm_sgd", {"parallel": True}, "optimizer", T),
        ("fedbuff_sgd", {}, "outer_optimizer", T),
    ],
)
def test_each_optimiser_has_its_own_count(variant, more, name, count):
    build = builder(variant, **more)
    assert run.num_updates(build, PARAMS, DATA, num_steps=T, name=name) == count
    with pytest.warns(UserWarning, match=rf"50% .* {count} updates.*schedule.* {name}"):
        train(build(**{name: optax.sgd(optax.linear_schedule(0.01, 0, count // 2))}))


@pytest.mark.slow
@pytest.mark.parametrize("name", RANDOM)
def test_a_random_count_is_close_to_that_of_a_run(name):
    state = train(builder(name)(optimizer=optax.sgd(optax.constant_schedule(0.01))), 20_000).state
    counted = int(optax.tree_utils.tree_get(state.opt_state, "count"))
    assert run.num_updates(builder(name), PARAMS, DATA, num_steps=20_000) == pytest.approx(counted, rel=0.05)


@pytest.mark.parametrize(("restarts", "expected"), [(False, T), (True, 3)])
def test_fedbuff_counts_the_servers_updates_unless_its_schedules_restart(restarts, expected):
    build = builder("fedbuff_sgd", local_steps=3, restarts_schedules=restarts)
    assert run.num_updates(build, PARAMS, DATA, num_steps=T) == expected
    train(build(step_size=optax.cosine_decay_schedule(0.01, expected)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "has_ended"),
    [
        (optax.adamw(optax.cosine_decay_schedule(0.01, T)), False),
        (optax.sgd(optax.piecewise_constant_schedule(0.1, {10: 0.1, 20: 0.1, 30: 0.1})), False),
        (optax.MultiSteps(optax.adam(optax.cosine_decay_schedule(0.01, T // 4)), 4), False),
        (optax.MultiSteps(optax.adam(optax.cosine_decay_schedule(0.01, T // 8)), 4), True),
        (optax.inject_hyperparams(optax.adam)(optax.warmup_cosine_decay_schedule(0, 0.01, 5, 40)), True),
        (optax.chain(optax.clip(1), optax.adamw(optax.cosine_onecycle_schedule(40, 0.01))), True),
    ],
)
def test_only_a_schedule_that_has_ended_warns(optimizer, has_ended):
    with pytest.warns(UserWarning, match="stood still") if has_ended else contextlib.nullcontext():
        train(builder("data_parallel_sgd")(optimizer=optimizer))


@pytest.mark.parametrize(
    ("text", "length"),
    [
        ("step_size=linear_schedule(1,0,num_updates-num_updates//4)", 18),
        ("optimizer=MultiSteps(sgd(linear_schedule(1,0,num_updates)),2)", 12),
    ],
)
def test_flags_compute_with_num_updates(text, length):
    problem = quadratic.build(num_workers=4)
    build = partial(_inputs.build_variant, "shared_memory_sgd", None, problem.oracle, num_workers=4)
    fitted = run._updates.with_num_updates(build, problem.init(jax.random.key(0)), problem, T)
    (schedule,) = closures.schedules(fitted(**by_name.assignments([text], flag="--set")).arguments["optimizer"])
    assert schedule(length // 2) == -0.5
