"""Routes: correct runs pass with any optimiser, and a fault in a variant's source is noticed in its first step."""

import inspect
import math
import re
import sys
import types
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from marks import slow_except

from elastic_jax import (
    algorithms,
    base,
    delays,
    devices,
    metrics,
    mixings,
    oracles,
    presets,
    routes,
    run,
    shares,
    stacked,
    topologies,
)
from elastic_jax._core import by_name, usual_names
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods import timetables
from elastic_jax.laws.quick_keys import quick_key
from elastic_jax.run._footprint import compile_loop
from proofs_check import live

pytestmark = pytest.mark.usefixtures("as_users_run")

NUM_STEPS = 60
RANDOM = np.random.default_rng(0)
PARAMS = {"b": np.zeros(4, np.float32), "w": RANDOM.normal(size=(6, 4)).astype(np.float32) / 2}
DATA = RANDOM.normal(size=(12, 10)).astype(np.float32)
OPTIMIZERS = {
    "sgd": {"step_size": 0.02},
    "momentum": {"optimizer": optax.sgd(0.005, momentum=0.9)},
    "adamw": {"optimizer": optax.adamw(optax.cosine_decay_schedule(0.02, NUM_STEPS - 10))},
}
ROUTED = [name for name, module in algorithms.variants().items() if hasattr(module, "ROUTE")]
TEMPLATE = "elastic_jax.laws.examples.local"
TOP = "compressor=top_k(0.3) error_feedback=True"


def loss(params, row, key):
    inputs = (row[:6] + 0.3 * jax.random.uniform(key, (6,))).astype(params["w"].dtype)
    return jnp.sum((jnp.tanh(inputs @ params["w"] + params["b"]) - row[6:]) ** 2)


ORACLE = oracles.from_loss(loss, takes_key=True)


def build(setting, optimizer="adamw", module=None, oracle=ORACLE):
    """`setting` is the name of a variant and its arguments, as after --set."""
    name, *assignments = setting.split()
    make = (module or algorithms.variant(name)).build
    given = {"num_workers": 4, **OPTIMIZERS[optimizer], **by_name.assignments(assignments, flag="--set", of=[make])}
    if "own_optimizers" in inspect.signature(make).parameters:
        given["own_optimizers"] = True
    return make(oracle, **given)


def check_steps(algorithm, twin=None):
    """Return {id: verdict}, and for each step whether `twin` makes the same state and views of the state before."""
    checks = live.checks(algorithm, PARAMS)
    metric = live.metric(checks)
    data = jnp.asarray(np.resize(DATA, (algorithm.num_workers, 10)))

    def step(carry, t):
        state, carried = carry
        key = base.step_key(quick_key(11), t)
        new, info = algorithm.step(key, state, data)
        moment = metrics.Moment(t, *map(algorithm.global_params, (state, new)), info, state, new, data, key)
        are_same = []
        if twin is not None:
            right, right_info = twin.step(key, base.module_of(twin).State(*state), data)
            pairs = zip(jax.tree.leaves((new, info.views)), jax.tree.leaves((right, right_info.views)), strict=True)
            are_same = [
                jnp.allclose(*pair, atol=1e-6) for pair in pairs if pair[0].dtype in (np.float32, np.int32, bool)
            ]
        return (new, metric.measure.update(carried, moment)), jnp.all(jnp.array(are_same))

    def all_steps():
        state = algorithm.init(quick_key(0), PARAMS)
        carried = metric.begun(metric.measure.start(), state) if metric.begun else metric.measure.start()
        return jax.lax.scan(step, (state, carried), jnp.arange(NUM_STEPS))

    (_, carried), are_same = jit_fast_compile(all_steps)()
    verdicts = live.verdicts(checks, jax.tree.map(lambda leaf: np.asarray(leaf)[None], carried))
    return {each.id: each for each in verdicts}, np.asarray(are_same)


def assert_passes(verdicts, needed=("route", "EC:P4")):
    assert [each for each in verdicts.values() if each.verdict not in ("holds", "skipped")] == []
    assert {verdicts[id].verdict for id in needed} == {"holds"}


@pytest.mark.slow
@pytest.mark.each_value_once
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("name", ROUTED)
def test_every_route_holds_with_every_optimiser(name, optimizer):
    assert_passes(check_steps(build(name, optimizer))[0])


AVERAGED = "local_sgd num_sampled=2 worker_weights=(1,2,3,4) first_exchange=1 opt_states_at_averaging=averaged"
OPTIONS = [
    *(f"elastic_jax.laws.examples.{kind}" for kind in ("local", "synchronous", "server", "gossip", "asynchronous")),
    f"synchronous_sgd {TOP}",
    "synchronous_sgd compressor=qsgd(4) error_feedback=True",
    "crash_sgd crashes=random(2,rate=0.1)",
    "crash_sgd crashes=random(2,rate=0.1) substitute=True",
    "lossy_sgd drops=random(0.4) substitute=True max_missing=2",
    "lossy_sgd drops=random(0.4) substitute=True max_missing=9 piggyback=False",
    "elastic_scheduling_sgd barrier=number(0.5) substitute=True",
    "elastic_scheduling_sgd barrier=own_norm_sum(0.5)",
    "elastic_scheduling_sgd barrier=own_norm_sum(0.5) substitute=True",
    f"asynchronous_sgd delays=largest_late(2) substitute=True {TOP}",
    "asynchronous_sgd drops=random(0.3) max_lost=9 fifo=False substitute=True compressor=top_k(0.3)",
    f"shared_memory_sgd {TOP}",
    f"shared_memory_sgd reads=whole(0) num_workers=12 {TOP}",
    "pipeline_sgd prediction=1.0",
    *(f"adasync_sgd num_awaited=2 waiting={rule}" for rule in ("k_sync", "k_batch_sync", "k_async", "k_batch_async")),
    "ringmaster_sgd threshold=2 stops=True",
    "k_async_sgd num_awaited=4",
    "k_batch_async_sgd num_awaited=3",
    "fedbuff_sgd num_awaited=2 local_steps=(1,2,3,2) members=random(4,2)",
    "local_sgd period=(1,2,4,2) opt_states_at_averaging=reset",
    AVERAGED,
    "local_sgd period=post_local(3,start=4) worker_weights=(1,2,3,4) opt_states_at_averaging=averaged",
    "federated_averaging_sgd num_workers=12 num_sampled=2 opt_states_at_joining=reset proximal=0.5",
    "federated_averaging_sgd server_optimizer=adam(0.01) worker_weights=(1,2,3,4) first_exchange=6",
    f"outer_optimizer_sgd overlap=2 merge=0.5 {TOP}",
    "outer_optimizer_sgd period=post_local(3,start=4) first_exchange=2",
    "outer_optimizer_sgd fragments={'b':1,'w':0} overlap=1 merge=0.5 first_exchange=5",
    "hierarchical_sgd merge=0.5 first_exchange=6",
    "elastic_averaging_sgd combine_first=True period=1",
    "asynchronous_elastic_averaging_sgd num_workers=12 period=2",
    "overlap_local_sgd anchor_decay=0.5",
    "cooperative_sgd num_auxiliary=1 mixing=elastic(4)",
    "gossip_sgd mixing=one_peer_exponential combine_first=True period=2 first_exchange=5",
    "swarm_sgd mode=non_blocking quantizer=lattice(16) num_workers=12",
    "swarm_sgd mode=lagged distribution=geometric topology=star balanced=True",
    "swarm_sgd parallel=True quantizer=lattice(16) num_workers=5",
    "asynchronous_gossip_sgd topology=ring num_workers=12",
    "push_sum_sgd delay=2 shares=random_peers",
    f"data_parallel_sgd {TOP} warmup_steps=3",
    "data_parallel_sgd compressor=power_sgd(1) error_feedback=True warmup_steps=2",
    "data_parallel_sgd compressor=float16()",
    "outer_optimizer_sgd outer_optimizer=adam(0.01) compressor=top_k(0.3) error_feedback=0.9 mean_over=senders",
    "hierarchical_sgd outer_optimizer=adam(0.01)",
    "fedbuff_sgd outer_optimizer=adam(0.01)",
]


@pytest.mark.parametrize("setting", slow_except(OPTIONS, AVERAGED))
def test_routes_hold_with_options(setting):
    assert_passes(check_steps(build(setting))[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting",
    [
        "local_sgd opt_states_at_return=copied opt_states_at_averaging=averaged min_members=2",
        "local_sgd opt_states_at_averaging=reset",
        "outer_optimizer_sgd opt_states_at_return=reset",
    ],
)
def test_optimiser_states_are_checked_when_workers_leave(setting):
    assert_passes(check_steps(build(f"{setting} members=random(4,2)"))[0], ["optimizers"])


def copy_of(name, old, new, monkeypatch):
    """Return a variant's module with one change in its source."""
    source = inspect.getsource(algorithms.variant(name))
    assert old in source
    module = types.ModuleType("changed_sgd")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(source.replace(old, new), vars(module))
    return module


LATE = "is_due(state.num_steps + 1,", "is_due(state.num_steps,"
OTHER_KEY = "base.split_key(key)", "base.split_key(key)._replace(schedule=key)"
NEXT_WORKER = "workers = worker[None]", "worker = (worker + 1) % 4; workers = worker[None]"
ONLY_UPDATES = "workers), unsent)", "workers), updates)"
FAULTS = [
    ("local_sgd", "period=period, first_exchange=first_exchange, weights", "period=2 * period, weights"),
    ("local_sgd", "averagings.average(due, stepped_params)", "stacked.add(averagings.average(due, views), updates)"),
    ("local_sgd num_sampled=2", *OTHER_KEY),
    *(
        (
            f"local_sgd opt_states_at_averaging={rule}",
            "around(averagings.with_opt_states)",
            "around(lambda step, *given, opt_states_at_averaging: step(*given))",
        )
        for rule in ("averaged", "reset")
    ),
    ("local_sgd", "local_params, opt_states, due", "local_params, averagings.average(due, opt_states), due"),
    ("federated_averaging_sgd opt_states_at_joining=reset", "where(was_due,", "where(is_due,"),
    ("federated_averaging_sgd num_sampled=2", "return drawn,", "return workers,"),
    ("outer_optimizer_sgd merge=0.5", "    def receive(", "    merge = 0.49\n\n    def receive("),
    (
        "outer_optimizer_sgd num_fragments=2 overlap=1",
        "num_fragments, overlap, outer_opt",
        "num_fragments, 0, outer_opt",
    ),
    ("hierarchical_sgd", "is_due(num_steps, period * global_period", "is_due(num_steps, period * 2"),
    ("hierarchical_sgd", "take_slots(now.group_params, workers // size)", "take_slots(now.group_params, workers % 2)"),
    ("elastic_averaging_sgd", "elasticity * (rows", "0.99 * elasticity * (rows"),
    ("elastic_averaging_sgd", *LATE),
    ("asynchronous_elastic_averaging_sgd num_workers=12", "is_due, elasticity, 0.0", "is_due, elasticity, 0.01"),
    ("asynchronous_elastic_averaging_sgd", *NEXT_WORKER),
    ("overlap_local_sgd", *LATE),
    ("cocod_sgd", "return local_params, local_params", "return local_params, round_params"),
    ("sparta_sgd fraction=0.5", *OTHER_KEY),
    ("gossip_sgd mixing=one_peer_exponential", "mix, key_schedule, num_mixings", "mix, key_schedule, 0 * num_mixings"),
    ("gossip_sgd", "if combine_first else", "if not combine_first else"),
    ("cooperative_sgd num_auxiliary=1", *LATE),
    ("swarm_sgd num_workers=12", "stacked.add(kept, received.rows)", "stacked.add(kept, kept)"),
    ("swarm_sgd mode=non_blocking", "is_committing, live, average", "is_committing, live, live"),
    ("swarm_sgd quantizer=lattice(16)", "worker_keys(keys.messages,", "worker_keys(keys.schedule,"),
    ("swarm_sgd", *OTHER_KEY),
    ("asynchronous_gossip_sgd num_workers=12", "[worker, number]", "[worker, 0]"),
    (
        "push_sum_sgd",
        "stacked.add(state.pushed_params, updates)",
        "stacked.add(state.pushed_params, jax.tree.map(lambda u: u[::-1], updates))",
    ),
    ("noloco_sgd", "scale(momentum, state.velocities)", "scale(0.0, state.velocities)"),
    (
        "data_parallel_sgd",
        "views = stacked.broadcast(state.params,",
        "views = stacked.broadcast(stacked.scale(0.999, state.params),",
    ),
    (f"synchronous_sgd {TOP}", *ONLY_UPDATES),
    (f"synchronous_sgd {TOP}", "compress_rows(compressor,", "compress_rows(compressors.top_k(0.4),"),
    ("normalized_averaging_sgd num_sampled=2", "return drawn, stacked", "return workers, stacked"),
    ("power_sgd rank=1", "factors=factors", "factors=state.factors"),
    ("crash_sgd crashes=random(2,rate=0.1)", *OTHER_KEY),
    ("lossy_sgd drops=random(0.4)", *OTHER_KEY),
    (
        "lossy_sgd drops=random(0.4) piggyback=False max_missing=3",
        "num_after > max_missing",
        "num_after >= max_missing",
    ),
    ("elastic_scheduling_sgd barrier=number(0.5)", "jnp.sum(is_late, axis=1,", "jnp.sum(is_late[:, :1], axis=1,"),
    ("delayed_sgd delays=uniform(3)", "minimum(drawn_delays,", "minimum(drawn_delays // 2,"),
    ("asynchronous_sgd delays=uniform(3)", "if fifo else due", "if not fifo else due"),
    (f"asynchronous_sgd {TOP}", *ONLY_UPDATES),
    (
        "asynchronous_sgd drops=random(0.3) substitute=True",
        "max_lost=max_lost, substitute=substitute",
        "max_lost=max_lost, substitute=False",
    ),
    (f"shared_memory_sgd num_workers=12 {TOP}", *ONLY_UPDATES),
    ("shared_memory_sgd", "(1,), 0, num_workers", "(1,), 0, num_workers - 1"),
    ("pipeline_sgd", "1.0 / num_workers)", "1.0 / num_workers).at[0].set(0)"),
    ("parameter_server_sgd", *NEXT_WORKER),
    ("parameter_server_sgd num_workers=12", "workers[0],", "workers[0] // 2,"),
    ("k_async_sgd num_awaited=2", "schedule_state=schedule_state", "schedule_state=state.schedule_state"),
    ("adasync_sgd num_awaited=2", "num_come >= state.num_awaited", "num_come > state.num_awaited"),
    ("ringmaster_sgd threshold=3", "<= largest_delay", "< largest_delay"),
    ("ringleader_sgd", "~has_read & jnp.all(", "~has_read & jnp.any("),
]


@pytest.mark.slow
@pytest.mark.parametrize(("setting", "old", "new"), FAULTS)
def test_a_fault_in_the_source_is_noticed_in_its_first_step(setting, old, new, monkeypatch):
    module = copy_of(setting.split()[0], old, new, monkeypatch)
    verdicts, are_same = check_steps(build(setting, module=module), twin=build(setting))
    assert not are_same.all()
    noticed = [verdicts[id].first_violated for id in ("route", "optimizers") if id in verdicts]
    assert min(set(noticed) - {None}, default=None) == np.argmin(are_same)


SERVER = "elastic_jax.laws.examples.server"
OF_EQUATIONS = [
    ("outer_optimizer_sgd", "senders.mean(due.shares,", "senders.mean(jnp.eye(4)[0],"),
    ("outer_optimizer_sgd", "one[None] - rows", "rows - one[None]"),
    ("outer_optimizer_sgd outer_optimizer=adam(0.01)", "outer(delta)", "outer(stacked.scale(0.99, delta))"),
    (
        "outer_optimizer_sgd",
        "stacked.add(z, update), e, opt_state",
        "stacked.add(z, update), e, state.outer_opt_states[0]",
    ),
    (f"outer_optimizer_sgd {TOP} num_fragments=2", "stacked.subtract(d, messages), e) if", "e, e) if"),
    ("outer_optimizer_sgd compressor=top_k(0.3) mean_over=senders", "mean_over=mean_over)\n", "mean_over='workers')\n"),
    ("outer_optimizer_sgd members=random(4,2)", "senders.mean(due.shares,", "senders.mean(weights,"),
    (
        "federated_averaging_sgd server_optimizer=adam(0.01) worker_weights=(1,2,3,4)",
        "average(weights,",
        "average(weights[::-1],",
    ),
    ("hierarchical_sgd", "subtract(now.base_params, now.group_params)", "subtract(now.group_params, now.base_params)"),
    ("hierarchical_sgd group_optimizer=sgd(0.5,momentum=0.5)", "group_opt_states=new_states", ""),
    ("scaffold_sgd server_step_size=0.5 num_sampled=2", "scale(server_step_size,", "scale(1.0,"),
    (
        "fedbuff_sgd outer_optimizer=sgd(1.0,momentum=0.5)",
        "new_params, outer_opt_state,",
        "new_params, state.outer_opt_state,",
    ),
    (SERVER, "stacked.worker_mean(changes)", "stacked.first(changes)"),
    (f"data_parallel_sgd {TOP}", "opt_state, factors, memories)", "opt_state, factors, state.grad_memories)"),
    (f"data_parallel_sgd {TOP}", "optimizer, mean, state", "optimizer, stacked.worker_mean(grads), state"),
    ("data_parallel_sgd", "update), opt_state, factors", "update), state.opt_state, factors"),
]


def first_violation(verdicts, *ids):
    return min({verdicts[id].first_violated for id in ids if id in verdicts} - {None}, default=None)


@pytest.mark.parametrize("fault", slow_except(OF_EQUATIONS, OF_EQUATIONS[0]))
def test_a_wrong_outer_step_is_noticed_in_its_first_step(fault, monkeypatch):
    setting, old, new = fault
    module = copy_of(setting.split()[0], old, new, monkeypatch)
    verdicts, are_same = check_steps(build(setting, module=module), twin=build(setting))
    assert not are_same.all()
    equations = [str(each) for each in module.INVARIANTS if isinstance(each, routes.Route)]
    assert first_violation(verdicts, *equations) == np.argmin(are_same)


OF_GRADIENTS = [
    (
        "delayed_sgd delays=constant(2)",
        "workers), views, data",
        "workers), stacked.broadcast(global_params(state), 4), data",
    ),
    ("local_sgd", "views, data, workers)", "views, data, 0 * workers)"),
    ("gossip_sgd", "grads=grads", "grads=jax.tree.map(lambda rows: rows[::-1], grads)"),
    ("fedbuff_sgd num_workers=12 local_steps=2", "slots, views, data)", "slots, starts, data)"),
]


@pytest.mark.parametrize("fault", slow_except(OF_GRADIENTS, OF_GRADIENTS[0]))
def test_a_gradient_that_is_not_at_its_view_is_noticed(fault, monkeypatch):
    setting, old, new = fault
    module = copy_of(setting.split()[0], old, new, monkeypatch)
    module.jax = jax
    assert check_steps(build(setting, module=module))[0]["gradients"].verdict == "violated"


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        "jax.tree.map(lambda *two: sum(two) / 2, *(oracle(each, views, data, workers) for each in (keys, keys[::-1])))",
        "jax.jit(oracle)(keys, views, data, workers)",
        "oracle(keys, views, jnp.tile(data, (2, 1)), workers)",
        "jax.tree.map(jnp.copy, oracle(keys, views, jnp.tile(data[workers], (2, 1)), jnp.arange(4)))",
    ],
)
def test_a_step_may_call_its_oracle_in_other_ways(call, monkeypatch):
    module = copy_of(TEMPLATE, "oracle(keys, views, data, workers)", call, monkeypatch)
    module.jax = jax
    assert_passes(check_steps(build(TEMPLATE, module=module))[0], ["gradients"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting",
    [
        "local_sgd",
        "gossip_sgd period=2",
        "outer_optimizer_sgd",
        "federated_averaging_sgd",
        "hierarchical_sgd",
        "cocod_sgd",
    ],
)
def test_a_fault_in_the_shared_timetable_is_noticed(setting, monkeypatch):
    is_due = timetables.is_due
    monkeypatch.setattr(timetables, "is_due", lambda num_steps, period, first: is_due(num_steps, 2 * period, first))
    algorithm = build(setting)
    assert check_steps(algorithm)[0]["route"].first_violated == base.hyper_parameters(algorithm)["period"] - 1


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [4, 64])
@pytest.mark.parametrize("name", ["gossip_sgd", "gradient_tracking_sgd", "push_sum_sgd"])
def test_mixing_is_held_against_its_matrix(name, num_workers, monkeypatch):
    """With 64 workers, matrices are used by their entries."""
    make = partial(algorithms.variant(name).build, ORACLE, num_workers=num_workers, step_size=0.02)
    verdicts, _ = check_steps(make())
    assert verdicts["mixing"].verdict == "holds"
    assert live.exit_status(list(verdicts.values())) == 0
    idle = {}
    if name == "gossip_sgd":
        idle["mixing"] = mixings.around_ring(num_workers)._replace(mix=lambda _key, _number, rows: rows)
    elif name == "push_sum_sgd":
        halves = shares.directed_ring(num_workers)
        idle["shares"] = halves._replace(push=lambda _key, _number, rows: (stacked.scale(0.5, rows),) * 2)
    else:
        monkeypatch.setattr(topologies, "mix", lambda _, rows: rows)
    verdicts, _ = check_steps(make(**idle))
    assert verdicts["mixing"].first_violated == 0
    assert verdicts["route"].first_violated == (0 if idle else None)


@pytest.mark.slow
def test_a_constant_delay_is_held_against_its_declaration():
    short = delays.constant(3)._replace(draw=delays.constant(2).draw)
    algorithm = algorithms.variant("delayed_sgd").build(ORACLE, num_workers=4, delays=short)
    assert check_steps(algorithm)[0]["route"].first_violated == 3


@pytest.mark.slow
def test_accounts_that_do_not_fit_name_the_shapes(monkeypatch):
    monkeypatch.setattr(
        algorithms.variant("local_sgd"), "ROUTE", routes.route()(lambda _: routes.Flow([routes.Accounts(1, 0)] * 2))
    )
    with pytest.raises(ValueError, match=r" 2 `Accounts`.*`shapes` .*\[\(4,\)\]"):
        check_steps(build("local_sgd"))


@pytest.mark.slow
@pytest.mark.ci
def test_each_route_has_a_planted_fault_and_each_preset_its_variants_route():
    assert len(ROUTED) >= 45
    with_fault = {algorithms.variant(setting.split()[0]).ROUTE.flow for setting, _, _ in FAULTS}
    assert with_fault == {algorithms.variant(name).ROUTE.flow for name in ROUTED}
    for name in usual_names.presets():
        algorithm = getattr(presets, name)(ORACLE, num_workers=4)
        assert (reason_of(algorithm) == "") == (algorithm.variant.rpartition(".")[2] in ROUTED), name


@pytest.mark.slow
@pytest.mark.ci
def test_idle_rows_that_change_places_are_noticed_within_a_turn():
    """This keeps their mean, and so x."""
    right = build("swarm_sgd num_workers=12")

    def step(key, state, data):
        new, info = right.step(key, state, data)
        idle = jnp.argsort(jnp.isin(jnp.arange(12), info.workers))[:2]
        order = jnp.arange(12).at[idle].set(jnp.where(state.num_steps == 30, idle[::-1], idle))
        return new._replace(local_params=jax.tree.map(lambda rows: rows[order], new.local_params)), info

    assert 30 <= check_steps(right._replace(step=step))[0]["route"].first_violated < 30 + 12


def test_workers_that_start_apart_exceed_the_bound(monkeypatch):
    """Each step is right, but the accounts do not start at 0."""
    start = 'stacked.broadcast(arguments.float_params("params", params), num_workers)'
    module = copy_of("gossip_sgd", start, f"stacked.scale_rows(jnp.linspace(1, 1.001, 4), {start})", monkeypatch)
    verdicts, _ = check_steps(build("gossip_sgd", "sgd", module))
    assert (verdicts["route"].verdict, verdicts["EC:P11"].first_violated) == ("holds", 0)


def reason_of(algorithm):
    return next(check.reason for check in live.checks(algorithm, PARAMS) if check.id == "route")


def test_a_route_that_does_not_fit_steps_aside_and_says_why(monkeypatch):
    for setting in (
        "local_sgd members=random(4,2)",
        "local_sgd group_size=2",
        "hierarchical_sgd group_optimizer=sgd(0.5)",
    ):
        assert f"does not cover `{setting.split()[1].partition('=')[0]}`" in reason_of(build(setting))
    monkeypatch.setattr(algorithms.variant("local_sgd"), "ROUTE", None)
    assert "does not declare" in reason_of(build("local_sgd"))
    for route, reason in {"local": "not a route", routes.gossip: "`mixing`", routes.server: "`snapshots`"}.items():
        monkeypatch.setattr(algorithms.variant("local_sgd"), "ROUTE", route)
        with pytest.raises(ValueError, match=reason):
            reason_of(build("local_sgd"))


FAMILIES = [
    "local_sgd opt_states_at_averaging=averaged",
    "gossip_sgd",
    "swarm_sgd mode=non_blocking quantizer=lattice(16) num_workers=12",
    "parameter_server_sgd num_workers=12",
    f"asynchronous_sgd {TOP}",
    f"outer_optimizer_sgd outer_optimizer=adam(0.01) {TOP}",
    f"data_parallel_sgd {TOP}",
]


def check_run(algorithm, params=PARAMS, **options):
    data = DATA[: algorithm.num_workers]
    return live.check_run(algorithm, params, data, key=jax.random.key(0), progress=False, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting", [FAMILIES[0], *(pytest.param(each, marks=pytest.mark.full) for each in FAMILIES[1:])]
)
@pytest.mark.filterwarnings("ignore:.*stood still")  # steps of size 0 are checked, too
def test_no_false_alarm_in_100_000_steps(setting):
    algorithm = build(f"{setting} optimizer=adamw(cosine_decay_schedule(0.01,99000))")
    assert_passes({each.id: each for each in check_run(algorithm, num_steps=100_000, every=10_000).verdicts})


@pytest.mark.slow
@pytest.mark.parametrize("setting", FAMILIES)
@pytest.mark.filterwarnings("ignore:.*stood still")
def test_pure_half_precision_is_undecided_and_not_violated(setting):
    summary = check_run(
        build(setting)._replace(pure_half_precision=True),
        PARAMS | {"w": jnp.bfloat16(PARAMS["w"])},
        num_steps=NUM_STEPS,
    )
    assert {each.verdict for each in summary.verdicts} == {"holds", "undecided", "skipped"}


@pytest.mark.slow
@pytest.mark.parametrize("setting", FAMILIES)
@pytest.mark.filterwarnings("ignore:.*stood still")
def test_with_a_float32_state_the_checks_of_a_half_precision_model_hold(setting):
    summary = check_run(build(setting), PARAMS | {"w": jnp.bfloat16(PARAMS["w"])}, num_steps=NUM_STEPS)
    assert {each.verdict for each in summary.verdicts} == {"holds", "skipped"}


@pytest.mark.slow
@pytest.mark.parametrize("setting", FAMILIES)
def test_a_run_on_a_mesh_resumes_with_its_accounts(setting, tmp_path):
    mesh = devices.make_mesh(4)
    algorithm = build(setting, oracle=oracles.from_loss(loss, takes_key=True, mesh=mesh))
    checks = live.checks(algorithm, PARAMS)
    options = {
        "key": jax.random.key(0),
        "mesh": mesh,
        "metrics": {live.NAME: live.metric(checks, 10)},
        "progress": False,
    }
    whole, _, resumed = (
        run.run(algorithm, PARAMS, DATA[: algorithm.num_workers], num_steps=steps, run_dir=folder, **options).history[
            live.NAME
        ][1]
        for steps, folder in ((30, None), (15, tmp_path), (30, tmp_path))
    )
    assert_passes({each.id: each for each in live.verdicts(checks, resumed)})
    np.testing.assert_allclose(resumed["sums"]["bound_sq"], whole["sums"]["bound_sq"], rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("setting", [*FAMILIES, "hierarchical_sgd"])
def test_checks_gather_no_more_than_the_rows_of_a_pair(setting):
    mesh = devices.make_mesh(4)
    params = jnp.zeros((128, 128))
    algorithm = build(setting, oracle=oracles.from_loss(lambda x, row: jnp.sum(jnp.tanh(x - row[0])), mesh=mesh))
    measured = {live.NAME: live.metric(live.checks(algorithm, params), 10)}
    program = compile_loop(algorithm, params, DATA[: algorithm.num_workers], mesh=mesh, metrics=measured).as_text()
    shapes = re.findall(r"f32\[([\d,]+)\]\S* all-(?:gather|reduce)\(", program)
    assert max(math.prod(map(int, shape.split(","))) for shape in shapes) <= 2 * params.size


@pytest.mark.slow
@pytest.mark.ci
def test_the_route_of_the_manual(monkeypatch):
    page = (Path(__file__).parents[3] / "docs/declarations.md").read_text(encoding="utf-8")
    example = page.partition("This is local SGD:\n\n```python\n")[2].partition("```")[0]
    module = copy_of(TEMPLATE, "ROUTE = routes.local", example, monkeypatch)
    assert_passes(check_steps(build(TEMPLATE, module=module))[0])
