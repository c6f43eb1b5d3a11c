"""Three laws for every variant and preset: frozen weights stay, absent workers are not read, and 0 is 0.0."""

import contextlib
import inspect
import warnings
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from any_optimizer import build_of
from trees import assert_same

from elastic_jax import (
    algorithms,
    base,
    clocks,
    compressors,
    crashes,
    members,
    metrics,
    optimizers,
    presets,
    run,
    stacked,
)
from elastic_jax._core import descriptions, hints, opt_states
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.algorithms.local import _servers
from proofs_check import live

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]

N, NUM_STEPS = 6, 12
"""A mean of six equal numbers is rounded; that of four often is not."""
BUILDS = {name: build_of(module) for name, module in algorithms.variants().items()} | {
    f"presets.{name}": preset for name, preset in vars(presets).items() if inspect.isfunction(preset)
}
_draws = np.random.default_rng(0)
PARAMS = {name: _draws.normal(size=(4, 8)).astype(np.float32) for name in ("frozen", "trained")}
TARGETS = _draws.normal(size=N).astype(np.float32)
IS_FROZEN = {"frozen": True, "trained": False}


def oracle(keys, views, targets, workers):
    """Return losses and gradients of ‖x - target‖²/2."""

    def loss(params, target):
        return sum(jnp.sum((leaf - target) ** 2) for leaf in jax.tree.leaves(params)) / 2

    return jax.vmap(jax.value_and_grad(loss))(views, jnp.asarray(targets)[workers])


def taken(name, wished, **given):
    """Return `given` with each of the wished arguments that the variant or preset accepts in addition."""
    for argument, value in (("own_optimizers", True), ("leaf_order", "names")):
        given |= {argument: value} if takes(name, argument) else {}
    for argument, value in wished:
        with contextlib.suppress(TypeError, ValueError):
            BUILDS[name](oracle, num_workers=N, **{**given, argument: value})
            given[argument] = value
    return given


def takes(name, *arguments):
    return not inspect.signature(BUILDS[name]).parameters.keys().isdisjoint(arguments)


def course(algorithm):
    """Return the last state, and x_{t+1} with the record of each step."""

    def body(state, t):
        state, info = algorithm.step(base.step_key(jax.random.key(1), t), state, TARGETS)
        return state, (algorithm.global_params(state), info)

    def whole(params):
        return jax.lax.scan(body, algorithm.init(jax.random.key(0), params), jnp.arange(NUM_STEPS))

    return jit_fast_compile(whole)(PARAMS)


# Weights that the optimiser freezes stay as they are.

ADAMW = optax.adamw(0.05, weight_decay=0.1)
FREEZING = optax.selective_transform(ADAMW, freeze_mask=IS_FROZEN)
ROUNDS = (("period", 2), ("global_period", 2), ("mean_period", 2), ("clock", clocks.constant(1.0)))
"""Arguments with which all workers contribute to several exchanges within a few steps."""
MOVING = (
    *ROUNDS,
    *((name, ADAMW) for name in ("outer_optimizer", "server_optimizer", "group_optimizer")),
    *(("compressor", compressors.scaled_sign(scope="model")), ("quantizer", compressors.lattice(16))),
    *(("weight_decay", 0.1), ("proximal", 0.1), ("anchor_decay", 0.3), ("rank", 1)),
)
"""Arguments that can move a weight without an update."""
FURTHER = (
    *(("error_feedback", True), ("worker_weights", tuple(range(1, N + 1))), ("num_sampled", 3), ("merge", 0.3)),
    *(("members", members.random(4, 2)), ("num_fragments", 2), ("overlap", 1), ("mode", "lagged"), ("delay", 1)),
    *(("opt_states_at_averaging", "averaged"), ("num_auxiliary", 1), ("combine_first", True), ("substitute", True)),
)


@pytest.mark.each_value_once
@pytest.mark.parametrize(
    ("name", "has_further"),
    [(name, more) for name in BUILDS for more in (False, True) if not more or takes(name, *dict(FURTHER))],
)
def test_frozen_weights_stay(name, has_further):
    """In x and in all views, bit for bit. Push-sum stores them times a weight, which is rounded."""
    given = taken(name, MOVING + FURTHER * has_further, optimizer=FREEZING)
    state, (params, info) = course(BUILDS[name](oracle, num_workers=N, **given))
    is_pushed = any(base.mark(base.Pushed) in base.marks(type(state), field) for field in state._fields)
    for found in (params["frozen"], info.views["frozen"][info.workers >= 0]):
        np.testing.assert_allclose(found, np.broadcast_to(PARAMS["frozen"], found.shape), rtol=1e-6 * is_pushed)
    assert not np.any(info.updates["frozen"])
    assert not np.any(info.shift["frozen"])
    assert np.isfinite(params["trained"]).all()
    assert np.any(params["trained"][-1] != PARAMS["trained"])


@pytest.mark.parametrize(
    "name", [name for name in BUILDS if takes(name, "outer_optimizer", "server_optimizer", "server_step_size")]
)
def test_an_outer_adam_does_not_move_entries_without_updates(name):
    """Such as single rows of an embedding: only rounding is left, which Adam must not take for a direction."""
    is_moved = np.arange(8) < 4
    by_entries = optax.chain(optax.sgd(0.1), optax.stateless_with_tree_map(lambda update, _: update * is_moved))
    adams = [(argument, optax.adam(0.05)) for argument in ("outer_optimizer", "server_optimizer", "group_optimizer")]
    given = taken(name, (*ROUNDS, *adams, ("merge", 0.3)), optimizer=by_entries)
    _, (params, _) = course(BUILDS[name](oracle, num_workers=N, **given))
    np.testing.assert_allclose(params["frozen"][-1][:, ~is_moved], PARAMS["frozen"][:, ~is_moved], rtol=1e-6)


@pytest.mark.parametrize("name", [name for name in algorithms.variants() if takes(name, "compressor", "quantizer")])
def test_live_checks_accept_frozen_weights(name):
    """The compressed message of a frozen leaf is dropped, and no identity is broken by that."""
    given = taken(name, (*MOVING, ("error_feedback", True)), optimizer=FREEZING)
    algorithm = BUILDS[name](oracle, num_workers=N, **given)
    checks = live.checks(algorithm, PARAMS)
    measured, key = {live.NAME: live.metric(checks)}, jax.random.key(0)
    result = run.run(algorithm, PARAMS, TARGETS, num_steps=NUM_STEPS, key=key, metrics=measured, progress=False)
    assert live.exit_status(live.verdicts(checks, result.history[live.NAME][1])) == 0
    assert_same((result.params["frozen"], result.stored_params["frozen"]), (PARAMS["frozen"],) * 2)


def in_parts(frozen):
    return optax.multi_transform({"frozen": frozen, "trained": ADAMW}, {name: name for name in PARAMS})


WAYS_TO_FREEZE = {
    "selective_transform": FREEZING,
    "set_to_zero": in_parts(optax.set_to_zero()),
    "a rate of 0": in_parts(optax.adamw(0)),
    "scale(0.0)": in_parts(optax.scale(0.0)),
    "masked": optax.chain(ADAMW, optax.masked(optax.set_to_zero(), IS_FROZEN)),
    "freeze before Adam": optax.chain(optax.freeze(IS_FROZEN), optax.clip(1.0), optax.adam(0.1)),
    "freeze before clipping": optax.chain(optax.freeze(IS_FROZEN), optax.clip_by_global_norm(1), optax.sgd(0.1, 0.9)),
    "apply_if_finite": optax.apply_if_finite(FREEZING, 3),
    "MultiSteps": optax.MultiSteps(FREEZING, 2).gradient_transformation(),
    "inject_hyperparams": optax.inject_hyperparams(lambda rate: optax.chain(FREEZING, optax.scale(rate)))(rate=1),
    "a mask of arrays": optax.chain(
        ADAMW, optax.stateless(lambda u, _: {name: u[name] * np.full(8, not IS_FROZEN[name]) for name in u})
    ),
}
WAYS_TO_MOVE = {
    "a warm-up": in_parts(optax.sgd(optax.linear_schedule(0, 1, 10, transition_begin=1000))),
    "unfrozen later": in_parts(optax.conditionally_mask(ADAMW, lambda step: step > 1000)),
    "weight decay after freeze": optax.chain(optax.freeze(IS_FROZEN), ADAMW),
    "noise after freeze": optax.chain(optax.freeze(IS_FROZEN), optax.add_noise(0.1, 0.5, 0)),
    "gradients passed through": optax.masked(ADAMW, {"frozen": False, "trained": True}),
    "a rate that can be overwritten": in_parts(optax.inject_hyperparams(optax.sgd)(0.0)),
}


@pytest.mark.parametrize("way", WAYS_TO_FREEZE | WAYS_TO_MOVE)
def test_a_leaf_is_frozen_if_it_can_never_move(way):
    optimizer = (WAYS_TO_FREEZE | WAYS_TO_MOVE)[way]
    assert opt_states.find_fixed_leaves(optimizer, PARAMS).updates == (way in WAYS_TO_FREEZE, False)


def test_a_rounded_mean_at_the_server_is_noticed(monkeypatch):
    """Negative control."""
    monkeypatch.setattr(_servers, "average", lambda weights, rows, _: stacked.weighted_sum(weights, rows))
    with pytest.raises(AssertionError, match="Not equal"):
        test_an_outer_adam_does_not_move_entries_without_updates("presets.fedadam")


def test_a_frozen_leaf_that_is_overlooked_is_noticed(monkeypatch):
    """Negative control."""
    right = opt_states.find_fixed_leaves
    monkeypatch.setattr(opt_states, "find_fixed_leaves", lambda *given: right(*given)._replace(updates=(False, False)))
    with pytest.raises(AssertionError, match="Not equal"):
        test_frozen_weights_stay("presets.diloco", False)


# Nothing of an absent worker is read.

ABSENCES = (
    *ROUNDS,
    ("members", members.trace([[0, 1, 1, 1, 1, 1]] * 2 + [[1, 1, 1, 0, 1, 1]] * 3 + [[0, 1, 0, 1, 1, 1]] * 2)),
    *(("crashes", crashes.worst(2, at=2)), ("distribution", "geometric")),
)
"""Arguments that leave slots of a step empty."""
LEAVING = [name for name in BUILDS if takes(name, "min_members", "crashes", "distribution")]
OF_THE_ABSENT = (
    *(("opt_states_at_averaging", "averaged"), ("opt_states_at_return", "copied"), ("substitute", True)),
    *(
        ("compressor", compressors.top_k(0.5)),
        ("error_feedback", True),
        ("mean_over", "senders"),
    ),
)
MEASURED = {
    name: make(1)
    for name, make in vars(metrics).items()
    if inspect.isfunction(make) and list(inspect.signature(make).parameters) == ["every"]
}
RECORDED = {
    "workers": metrics.metric(lambda moment: moment.info.workers, 1),
    "all": metrics.metric(lambda moment: (moment.info, moment.new_params), 1),
}


def spoiling(build, **given):
    """Return the algorithm whose data are (targets, value): gradients and losses of empty slots get the value added.

    Which slots are empty is found by taking the step once more.
    """
    right = build(oracle, num_workers=N, **given)

    def step(key, state, data, **bound):
        targets, value = data
        workers = right.step(key, state, targets)[1].workers

        def spoilt(keys, views, targets, asked):
            added = jnp.where(workers < 0, value, 0)
            return jax.tree.map(lambda rows: (rows.T + added).T, bound["oracle"](keys, views, targets, asked))

        return right.step(key, state, targets, oracle=spoilt)

    step.__module__ = base.module_of(right).__name__
    return right._replace(step=type(right.step)(step, **right.step.keywords))


@pytest.mark.parametrize(("name", "has_further"), [(name, more) for more in (True, False) for name in LEAVING])
def test_nothing_of_an_absent_worker_is_read(name, has_further):
    """The run does not stop, and its state, all metrics and all live checks are the same, bit for bit."""
    optimizer = {"optimizer": optax.adam(0.05)} if has_further else {}
    algorithm = spoiling(BUILDS[name], **taken(name, ABSENCES + OF_THE_ABSENT * has_further, **optimizer))
    checks = live.checks(algorithm, PARAMS)
    measured = RECORDED | ({} if has_further else MEASURED | {live.NAME: live.metric(checks)})
    given = {"num_steps": NUM_STEPS, "key": jax.random.key(0), "metrics": measured, "progress": False}
    clean, *spoilt = (
        run.run(algorithm, PARAMS, (TARGETS, np.float32(value)), **given) for value in (0.0, np.nan, np.inf)
    )
    assert np.any(clean.history["workers"][1] < 0)
    for result in spoilt:
        assert_same((result.state, dict(result.history)), (clean.state, dict(clean.history)))
    if live.NAME in measured:
        assert live.exit_status(live.verdicts(checks, clean.history[live.NAME][1])) == 0


@pytest.mark.parametrize("name", [name for name in BUILDS if takes(name, "members")])
def test_a_worker_that_is_never_present_needs_no_data(name):
    """Nor does its schedule-free optimiser count in the parameters to evaluate: all others have the target 3."""
    wished = (*ROUNDS, ("outer_optimizer", optax.sgd(1.0)), ("num_awaited", 2))
    given = taken(name, wished, members=members.trace([[0] + [1] * (N - 1)]))
    algorithm = BUILDS[name](oracle, num_workers=N, optimizer=optax.contrib.schedule_free_sgd(0.3), **given)
    targets = np.array([np.nan] + [3.0] * (N - 1), np.float32)
    result = run.run(algorithm, jnp.zeros(2), targets, num_steps=400, key=jax.random.key(0), progress=False)
    np.testing.assert_allclose(optimizers.evaluation_params(result.params, result.state), 3.0, atol=0.01)
    np.testing.assert_allclose(result.stored_params, result.params, atol=1e-5)


@pytest.mark.parametrize("seeds", [None, 2])
def test_the_parameters_to_export_are_not_those_of_a_crashed_worker(seeds):
    """Worker 0 crashes in the first step before it has sent anything, so that its gradient may be NaN."""
    hears = np.ones((1, N, N), bool)
    hears[0, :, 0] = False
    algorithm = BUILDS["crash_sgd"](oracle, num_workers=N, crashes=crashes.trace(hears))
    result = run.run(algorithm, PARAMS, TARGETS, num_steps=5, key=jax.random.key(0), seeds=seeds, progress=False)
    key, targets = jax.random.key(0), np.append(np.float32(np.nan), TARGETS[1:])
    state, _ = jit_fast_compile(algorithm.step)(key, algorithm.init(key, PARAMS), targets)
    assert np.isfinite(state.received_params["trained"][1:]).all()
    np.testing.assert_allclose(result.stored_params["trained"], result.params["trained"], atol=1e-6)


def test_steps_beyond_the_end_of_a_job_are_not_read():
    """Worker 0 takes one local step. The second one, which is computed since another worker takes two, is NaN."""

    def spoilt(keys, views, targets, workers):
        is_beyond = (workers == 0) & (views != 0)
        return oracle(keys, views + jnp.where(is_beyond, jnp.nan, 0), targets, workers)

    clock = clocks.constant(1.0)
    algorithm = BUILDS["fedbuff_sgd"](spoilt, num_workers=2, num_awaited=2, local_steps=(1, 2), clock=clock)
    key = jax.random.key(0)
    state, info = jit_fast_compile(algorithm.step)(key, algorithm.init(key, jnp.zeros(())), TARGETS)
    assert info.workers[:2].tolist() == [0, -1]
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves((state.params, info)))


@pytest.mark.ci
def test_only_the_losses_of_active_workers_end_a_run():
    """Also for a variant of one's own, which leaves anything in empty slots."""
    right = BUILDS["synchronous_sgd"](oracle, num_workers=N)

    def step(key, state, worker):
        state, info = right.step(key, state, TARGETS)
        return state, info._replace(workers=info.workers.at[0].set(-1), losses=info.losses.at[worker].set(jnp.nan))

    given = {"num_steps": 3, "key": jax.random.key(0), "progress": False}
    run.run(right._replace(step=step), PARAMS, jnp.int32(0), **given)
    with pytest.raises(run.Diverged, match="loss of worker 1 "):
        run.run(right._replace(step=step), PARAMS, jnp.int32(1), **given)


def test_an_absent_worker_with_the_weight_0_is_noticed(monkeypatch):
    """Negative control."""
    monkeypatch.setattr(stacked, "only_rows", lambda is_kept, rows: stacked.scale_rows(1.0 * is_kept, rows))
    with pytest.raises(run.Diverged):
        test_nothing_of_an_absent_worker_is_read("local_sgd", True)


# A number gives the same run whether it is written 0 or 0.0.


class Factor(NamedTuple):
    factor: jax.Array


def with_numbers(number, accumulates=True):
    """Return an optimiser with whole hyper-parameters, `number(1)`, at all kinds of places in its state."""

    def scaled(init, read):
        return optax.GradientTransformation(
            lambda _: init(jnp.asarray(number(1))), lambda u, state, _: (stacked.scale(read(state), u), state)
        )

    injected = optax.inject_hyperparams(optax.adamw)(
        learning_rate=optax.linear_schedule(0.1, 0.01, 8), b1=number(0), weight_decay=number(0)
    )
    scaling = optax.inject_hyperparams(optax.scale)(number(1))
    return optax.chain(
        optax.apply_if_finite(injected, 3),
        optax.MultiSteps(scaling, 1).gradient_transformation() if accumulates else scaling,
        optax.inject_hyperparams(optax.scale)(lambda _: number(1)),
        scaled(Factor, lambda state: state.factor),
        scaled(lambda one: {"factor": one}, lambda state: state["factor"]),
    )


RENEWING = (
    *(("opt_states_at_averaging", way) for way in ("reset", "averaged")),
    *(("opt_states_at_return", way) for way in ("reset", "copied")),
    ("num_sampled", 3),
)
"""Arguments with which optimisers' states are averaged, reset, copied or paused."""


@pytest.mark.each_value_once
@pytest.mark.parametrize(
    ("name", "renewing"),
    [(name, (each,)) for name in BUILDS for each in RENEWING if takes(name, each[0])]
    + [(name, ()) for name in algorithms.variants()],
    ids=str,
)
def test_an_optimiser_gives_the_same_run_with_integers(name, renewing):
    def found(number, accumulates):
        others = [(each, with_numbers(number)) for each in ("outer_optimizer", "server_optimizer", "group_optimizer")]
        absent = [("members", members.random(4, 2))] * ("num_sampled" not in dict(renewing))
        unfollowed = ("follows_schedule", False)  # this optimiser accumulates, and has a schedule
        optimizer = with_numbers(number, accumulates)
        given = taken(name, (*ROUNDS, *others, *absent, *renewing, unfollowed), optimizer=optimizer)
        params, info = course(BUILDS[name](oracle, num_workers=N, **given))[1]
        return params, info.bits_sent

    try:
        runs = found(int, True), found(float, True)
    except ValueError as error:  # a method that always follows the step size refuses a schedule with accumulation
        if takes(name, "follows_schedule") or "must follow the step size" not in str(error):
            raise
        runs = found(int, False), found(float, False)
    jax.tree.map(lambda one, other: np.testing.assert_allclose(one, other, 1e-5, 1e-6), *runs)


@pytest.mark.ci
def test_only_counts_are_set_to_the_step():
    optimizer = with_numbers(int)
    states = jax.eval_shape(optimizer.init, PARAMS)
    states = jax.tree.map(lambda leaf: np.zeros(leaf.shape, leaf.dtype), states)
    found = stacked.at_step(states, 51, optimizer, PARAMS)
    changed = [jax.tree_util.keystr(path) for path, leaf in jax.tree.leaves_with_path(found) if np.any(leaf)]
    assert len(changed) == 5  # of three injections and two schedules
    assert all(path.endswith(".count") for path in changed)


def test_a_hyper_parameter_that_is_taken_for_a_count_is_noticed(monkeypatch):
    """Negative control."""
    monkeypatch.setattr(opt_states, "split_hyperparams", lambda states, *_: (states, lambda same: same))
    with pytest.raises(AssertionError, match="Not equal"):
        test_an_optimiser_gives_the_same_run_with_integers("federated_averaging_sgd", ())


@pytest.mark.parametrize("name", BUILDS)
def test_a_real_argument_can_be_an_integer(name):
    """Both are refused, or the algorithm has the same hyper-parameters, of the same types."""

    def built(**given):
        try:
            with warnings.catch_warnings(action="ignore"):
                algorithm = BUILDS[name](oracle, num_workers=N, **given)
        except (TypeError, ValueError):
            return None
        return repr(descriptions.as_record(base.hyper_parameters(algorithm)))

    for argument in inspect.signature(BUILDS[name]).parameters:
        if hints.accepts(BUILDS[name], argument, float):
            for value in (0, 1, 2):
                assert built(**{argument: value}) == built(**{argument: float(value)}), (argument, value)
