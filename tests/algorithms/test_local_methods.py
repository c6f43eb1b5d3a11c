"""Local methods beyond the laws: optimiser states, sampling, outer optimisers, fragments, warm-up and groups."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import trajectories
from trajectories import QUADRATIC

from elastic_jax import base, clocks, compressors, members, metrics, oracles, run
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.algorithms import (
    asynchronous_elastic_averaging_sgd,
    cocod_sgd,
    federated_averaging_sgd,
    hierarchical_sgd,
    local_sgd,
    outer_optimizer_sgd,
    overlap_local_sgd,
    synchronous_sgd,
)
from elastic_jax.laws.quick_keys import quick_key

pytestmark = pytest.mark.slow


TARGETS = np.array([[0.0, 4.0], [8.0, -4.0], [2.0, 6.0]])


def states(algorithm, num_steps, params=None):
    """Return the states after 0, 1, ..., `num_steps` steps, and the infos."""
    return trajectories.follow(algorithm, jnp.asarray(TARGETS), num_steps, jnp.zeros(2) if params is None else params)


def momenta(state):
    """Return the momentum of optax.sgd: float[n, d]."""
    (trace,) = [leaf for leaf in jax.tree.leaves(state.opt_states) if leaf.shape == (3, 2)]
    return np.asarray(trace)


@pytest.mark.parametrize("what", ["kept", "averaged", "reset"])
def test_optimiser_states_at_an_averaging(what):
    """After two local steps, each worker's momentum is kept, averaged or reset.

    Parameters are averaged in all cases.
    """
    algorithm = local_sgd.build(
        QUADRATIC, num_workers=3, optimizer=optax.sgd(0.1, momentum=0.5), period=2, opt_states_at_averaging=what
    )
    found, _ = states(algorithm, 2)
    first = -TARGETS
    own = 0.5 * first + (-0.1 * first - TARGETS)
    expected = {"kept": own, "averaged": np.tile(own.mean(0), (3, 1)), "reset": np.zeros((3, 2))}[what]
    np.testing.assert_allclose(momenta(found[2]), expected, atol=1e-12)
    moved = -0.1 * first - 0.1 * own
    np.testing.assert_allclose(found[2].local_params, np.tile(moved.mean(0), (3, 1)), atol=1e-12)


def test_integers_of_an_optimiser_are_not_averaged():
    """Adam's step count is kept, since the mean of integers is meaningless."""
    with jax.numpy_dtype_promotion("standard"):
        algorithm = local_sgd.build(
            QUADRATIC, num_workers=3, optimizer=optax.adam(0.1), period=2, opt_states_at_averaging="averaged"
        )
        found, _ = states(algorithm, 4)
    counts = [leaf for leaf in jax.tree.leaves(found[4].opt_states) if leaf.dtype == jnp.int32]
    assert [leaf.tolist() for leaf in counts] == [[4, 4, 4]]


def test_averages_are_weighted_and_keep_the_weighted_mean():
    """After step H, all workers have Σ p_i y_i, where p is proportional to the given weights."""
    algorithm = local_sgd.build(QUADRATIC, num_workers=3, step_size=0.5, period=2, worker_weights=[1, 1, 2])
    found, infos = states(algorithm, 2)
    y = TARGETS * (1 - 0.5**2)
    np.testing.assert_allclose(found[2].local_params, np.tile(np.array([0.25, 0.25, 0.5]) @ y, (3, 1)), atol=1e-12)
    np.testing.assert_allclose(infos[0].weights, [0.25, 0.25, 0.5])


def test_every_worker_has_its_own_period():
    """With periods 1, 2, 2, worker 0 has no partner after step 1, and all workers have the mean after step 2."""
    algorithm = local_sgd.build(QUADRATIC, num_workers=3, step_size=0.5, period=[1, 2, 2])
    found, infos = states(algorithm, 2)
    np.testing.assert_allclose(found[1].local_params, TARGETS / 2, atol=1e-12)
    np.testing.assert_allclose(np.ptp(np.asarray(found[2].local_params), axis=0), 0, atol=1e-12)
    assert (np.asarray(infos[0].bits_sent) > 0).tolist() == [True, False, False]


@pytest.mark.parametrize("what", ["kept", "reset"])
def test_sampled_workers_start_from_the_server_and_others_have_no_parameters(what):
    """In each round c workers act, and the server takes their mean.

    A worker's momentum is kept until its next round or reset.
    """
    algorithm = federated_averaging_sgd.build(
        QUADRATIC,
        num_workers=3,
        optimizer=optax.sgd(0.1, momentum=0.5),
        period=2,
        num_sampled=2,
        opt_states_at_joining=what,
    )
    found, infos = states(algorithm, 12)
    rounds = [tuple(np.asarray(info.workers).tolist()) for info in infos]
    assert rounds[::2] == rounds[1::2]
    assert len(set(rounds)) == 3
    assert all(first < second for first, second in rounds)
    server, momentum = np.zeros(2), np.zeros((3, 2))
    for start in range(0, 12, 2):
        chosen = list(rounds[start])
        own = np.tile(server, (2, 1))
        velocity = momentum[chosen] if what == "kept" else np.zeros((2, 2))
        for _ in range(2):
            velocity = 0.5 * velocity + own - TARGETS[chosen]
            own = own - 0.1 * velocity
        momentum[chosen], server = velocity, own.mean(0)
        np.testing.assert_allclose(found[start + 2].local_params, np.tile(server, (2, 1)), atol=1e-12)
        np.testing.assert_allclose(momenta(found[start + 2]), momentum, atol=1e-12)


def test_outer_sgd_with_momentum_is_slowmo():
    """SlowMo has u = β u + (x_0 - x̄)/γ and x = x_0 - a γ u.

    For constant γ, this is outer SGD with step size a and momentum β.
    """
    gamma, a, beta = 0.25, 0.8, 0.6
    algorithm = outer_optimizer_sgd.build(
        QUADRATIC, num_workers=3, step_size=gamma, period=3, outer_optimizer=optax.sgd(a, momentum=beta)
    )
    found, _ = states(algorithm, 12)
    x, u = np.zeros(2), np.zeros(2)
    for r in range(4):
        mean = (TARGETS + (1 - gamma) ** 3 * (x - TARGETS)).mean(0)
        u = beta * u + (x - mean) / gamma
        x = x - a * gamma * u
        np.testing.assert_allclose(found[3 * r + 3].local_params, np.tile(x, (3, 1)), atol=1e-12)


def test_the_default_is_diloco_and_moves_towards_the_workers():
    """The outer optimiser has Nesterov momentum 0.9 and step size 0.7, and its gradient is old minus new parameters.

    Inner states are kept.
    """
    algorithm = outer_optimizer_sgd.build(QUADRATIC, num_workers=3, optimizer=optax.sgd(0.1, momentum=0.5), period=2)
    found, _ = states(algorithm, 6)
    x, m, velocity = np.zeros(2), np.zeros(2), np.zeros((3, 2))
    for r in range(3):
        own = np.tile(x, (3, 1))
        for _ in range(2):
            velocity = 0.5 * velocity + own - TARGETS
            own = own - 0.1 * velocity
        delta = x - own.mean(0)
        m = 0.9 * m + delta
        new = x - 0.7 * (delta + 0.9 * m)
        assert r or (new - x) @ (own.mean(0) - x) > 0
        x = new
        np.testing.assert_allclose(found[2 * r + 2].local_params, np.tile(x, (3, 1)), atol=1e-12)


def own_schedule():
    """Return an optimiser with its own schedule, as users write them."""

    class Count(NamedTuple):
        number: jax.Array

    def update(grads, state, params=None):
        return jax.tree.map(lambda grad: -rate(state.number) * grad, grads), Count(state.number + 1)

    return optax.GradientTransformation(lambda _: Count(jnp.zeros((), jnp.int32)), update)


def rate(step):
    return 1.0 / (1.0 + step)


SCHEDULES = {
    "step_size": {"step_size": rate},
    "momentum": {"optimizer": optax.chain(optax.trace(0.0), optax.scale_by_learning_rate(rate))},
    "injected": {"optimizer": optax.inject_hyperparams(optax.sgd)(learning_rate=rate)},
    "own": {"optimizer": own_schedule()},
}


@pytest.mark.parametrize("optimizer", SCHEDULES.values(), ids=SCHEDULES)
@pytest.mark.parametrize(
    ("variant", "parts"),
    [
        (local_sgd, {"opt_states_at_averaging": "reset"}),
        (local_sgd, {"opt_states_at_averaging": "reset", "period": (1, 2, 3)}),
        (federated_averaging_sgd, {"num_sampled": 2}),
        (federated_averaging_sgd, {"num_sampled": 2, "opt_states_at_joining": "reset"}),
    ],
)
def test_schedules_count_the_steps_of_the_run(variant, parts, optimizer, as_users_run):
    """Step t has the rate of step t, whichever workers are sampled and whatever is reset."""
    _, infos = states(variant.build(QUADRATIC, num_workers=3, **{"period": 2, **optimizer, **parts}), 7)
    for t, info in enumerate(infos):
        np.testing.assert_allclose(info.updates, -rate(t) * info.grads, rtol=1e-6, err_msg=f"step {t}")


def test_adams_bias_correction_is_reset_with_its_moments(as_users_run):
    """Otherwise, the first steps after a reset would be too short."""
    algorithm = local_sgd.build(
        QUADRATIC, num_workers=3, optimizer=optax.adam(0.1), period=2, opt_states_at_averaging="reset"
    )
    found, _ = states(algorithm, 3)
    assert found[2].opt_states[0].count.tolist() == [0, 0, 0]
    assert found[3].opt_states[0].count.tolist() == [1, 1, 1]


@pytest.mark.parametrize("num_fragments", [1, 2, 3])
def test_the_outer_optimiser_gets_the_users_tree(num_fragments):
    """Rates may depend on parameter names: with rate 0.5, the embedding moves by 0.05 for a pseudo-gradient of 0.1."""
    labels = {"head": {"bias": "others", "kernel": "others"}, "embedding": "embedding"}
    params = {"embedding": jnp.ones((3, 2)), "head": {"kernel": jnp.ones((2, 2)), "bias": jnp.ones(())}}
    algorithm = outer_optimizer_sgd.build(
        oracles.from_loss(lambda params, _: sum(jnp.sum(leaf) for leaf in jax.tree.leaves(params))),
        num_workers=3,
        step_size=0.1 / 3,
        period=3,
        num_fragments=num_fragments,
        outer_optimizer=optax.multi_transform({"embedding": optax.sgd(0.5), "others": optax.sgd(1.0)}, labels),
    )
    found = [state.outer_params for state in states(algorithm, 9, params)[0]]
    moved = jax.tree.map(lambda before, after: np.asarray(before - after), found[6], found[9])
    np.testing.assert_allclose(moved["embedding"], 0.05, rtol=1e-6)
    np.testing.assert_allclose(moved["head"]["kernel"], 0.1, rtol=1e-6)
    np.testing.assert_allclose(moved["head"]["bias"], 0.1, rtol=1e-6)


def test_fragments_are_merged_one_after_the_other_with_a_delay():
    """With two leaves and H = 4, the first is sent after step 2 and half merged after step 3.

    The second is sent after step 4 and merged after step 5.
    """
    oracle = oracles.from_loss(lambda x, t: 0.5 * jnp.sum((x["a"] - t[0]) ** 2) + 0.5 * jnp.sum((x["b"] - t[1]) ** 2))
    algorithm = outer_optimizer_sgd.build(
        oracle,
        num_workers=3,
        step_size=0.5,
        period=4,
        outer_optimizer=optax.sgd(1.0),
        num_fragments=2,
        overlap=1,
        merge=0.5,
    )
    params = {"a": jnp.zeros(1), "b": jnp.zeros(1)}
    found, infos = states(algorithm, 6, params)
    own = {"a": np.zeros(3), "b": np.zeros(3)}
    outer = {}
    for t in range(6):
        for column, name in enumerate("ab"):
            own[name] = own[name] + 0.5 * (TARGETS[:, column] - own[name])
        sent = {2: "a", 4: "b", 6: "a"}.get(t + 1)
        if sent:
            outer[sent] = own[sent].mean()
        merged = {3: "a", 5: "b"}.get(t + 1)
        if merged:
            own[merged] = 0.5 * own[merged] + 0.5 * outer[merged]
        for name in "ab":
            np.testing.assert_allclose(found[t + 1].local_params[name][:, 0], own[name], atol=1e-12)
        assert (float(infos[t].bits_sent[0]) > 0) == bool(sent)
    with pytest.raises(ValueError, match=r"num_fragments = 2 .*\[1, 1\].*leaves"):
        algorithm.init(jax.random.key(0), jnp.zeros(2))


def as_float4(ways):
    """Round each row to the nearest of 0 and ± its largest entry times 1, 1/2, ..., 1/64."""
    largest = np.abs(ways).max(axis=1)[:, None, None]
    levels = largest * np.array([0.0, *(2.0**-k for k in range(7))])
    return (
        np.sign(ways)
        * np.take_along_axis(levels, np.abs(np.abs(ways)[..., None] - levels).argmin(-1)[:, None], 2)[:, 0]
    )


@pytest.mark.parametrize(
    ("overlap", "merge", "num_steps", "weight"),
    [
        (3, 0.0, 8, 6.0),  # only steps 1 to 6, since the first merge is after the seventh
        (1, 0.5, 120, 7.0),  # weights 1 (3 steps), 1/2 (4), 1/4 (4), ...
    ],
)
def test_the_bound_counts_the_steps_until_a_fragment_arrives(overlap, merge, num_steps, weight):
    """Gradients ±M drive two workers apart, so x - v is α M times the weights of a worker's steps."""
    push = oracles.from_loss(lambda x, slope: jnp.sum(slope * x))
    algorithm = outer_optimizer_sgd.build(push, num_workers=2, step_size=0.3, period=4, overlap=overlap, merge=merge)
    found, infos, params = trajectories.states(algorithm, [[2.0], [-2.0]], num_steps)
    before = np.concatenate([found.outer_params[:1], params[:-1]])
    furthest = np.max((before[:, None] - infos.views) ** 2)
    promised = algorithm.consistency_bound(base.Constants(grad_second_moment=4.0), jnp.zeros(1))
    assert promised == pytest.approx((0.3 * weight * 2.0) ** 2)
    assert furthest == pytest.approx(promised, rel=1e-6)


def test_pseudo_gradients_are_compressed_before_averaging():
    """Each worker rounds its own to four bits.

    Rounding errors appear in x and its shift, and `bits_sent` counts four bits.
    """
    algorithm = outer_optimizer_sgd.build(
        QUADRATIC,
        num_workers=3,
        step_size=0.25,
        period=2,
        outer_optimizer=optax.sgd(0.7, momentum=0.9, nesterov=True),
        compressor=compressors.powers_of_two(4),
    )
    found, infos = states(algorithm, 8)
    x, m, lost = np.zeros(2), np.zeros(2), 0.0
    for r in range(4):
        own = TARGETS + 0.75**2 * (x - TARGETS)
        delta = as_float4(x - own).mean(0)
        lost = max(lost, np.abs(delta - (x - own.mean(0))).max())
        m = 0.9 * m + delta
        x = x - 0.7 * (delta + 0.9 * m)
        np.testing.assert_allclose(found[2 * r + 2].local_params, np.tile(x, (3, 1)), atol=1e-12)
        np.testing.assert_allclose(infos[2 * r + 1].shift, x - own.mean(0), atol=1e-12)
        assert [infos[2 * r + step].bits_sent.tolist() for step in (0, 1)] == [[0.0] * 3, [64.0 + 2 * 4] * 3]
    assert lost > 0.05


def test_error_feedback_sends_what_was_dropped_in_later_rounds():
    """Two workers move by (4, 1) and (0, 2) in each round, and send the largest entry of that plus half of the memory.

    The server divides by two, although only one worker has sent each entry.
    """
    algorithm = outer_optimizer_sgd.build(
        oracles.from_loss(jnp.vdot),
        num_workers=2,
        step_size=0.5,
        period=2,
        outer_optimizer=optax.sgd(1.0),
        compressor=compressors.top_k(0.5),
        error_feedback=0.5,
    )
    found, _, _ = trajectories.states(algorithm, [[4.0, 1.0], [0.0, 2.0]], 4)
    np.testing.assert_array_equal(found.outer_params[1:], [[0, 0], [-2, -1], [-2, -1], [-4, -2]])
    np.testing.assert_array_equal(found.outer_memories[1:, 0], [[0, 0], [0, 1], [0, 1], [0, 1.5]])


def test_memories_of_fragments_decay_when_they_are_sent():
    """With two leaves and H = 2, each memory is written in one of two steps, and equals that of the leaf alone."""
    parts = {"num_workers": 3, "step_size": 0.25, "period": 2, "outer_optimizer": optax.sgd(1.0)}
    parts |= {"compressor": compressors.top_k(0.5), "error_feedback": 0.5}
    pull = oracles.from_loss(lambda x, target: sum(0.5 * jnp.sum((leaf - target) ** 2) for leaf in jax.tree.leaves(x)))
    alone, _ = states(outer_optimizer_sgd.build(pull, **parts), 6)
    in_parts = outer_optimizer_sgd.build(pull, num_fragments=2, **parts)
    found, _ = states(in_parts, 6, {"a": jnp.zeros(2), "b": jnp.zeros(2)})
    for t in range(7):
        np.testing.assert_array_equal(found[t].outer_memories["b"], alone[t].outer_memories)
        if t:
            is_same = np.array_equal(found[t].outer_memories["a"], found[t - 1].outer_memories["a"])
            assert is_same == (t % 2 == 0)


def test_error_feedback_in_every_step_is_that_of_synchronous_sgd():
    """With H = 1 and an outer step size of 1, the outer parameters are those that synchronous SGD stores."""
    memory = {"num_workers": 3, "step_size": 0.25, "compressor": compressors.top_k(0.5), "error_feedback": True}
    outer = outer_optimizer_sgd.build(QUADRATIC, period=1, outer_optimizer=optax.sgd(1.0), **memory)
    found, expected = (
        trajectories.states(algorithm, TARGETS, 8)[0]
        for algorithm in (outer, synchronous_sgd.build(QUADRATIC, **memory))
    )
    np.testing.assert_allclose(found.outer_params, expected.params, atol=1e-12)
    np.testing.assert_allclose(found.outer_memories, -expected.memories, atol=1e-12)


def test_a_meeting_with_the_anchor_moves_both_equally():
    """Σ x^i + z only changes by the updates, in whatever order workers meet.

    The anchor z only moves in a worker's steps H, 2H, ...
    """
    algorithm = asynchronous_elastic_averaging_sgd.build(
        QUADRATIC, num_workers=3, step_size=0.25, period=2, elasticity=0.4, clock=clocks.exponential()
    )
    found, infos = states(algorithm, 24)
    counts = np.zeros(3, int)
    for before, after, info in zip(found[:-1], found[1:], infos, strict=True):
        worker = int(info.workers[0])
        counts[worker] += 1
        moved = np.asarray(after.anchor_params - before.anchor_params)
        force = 0.4 * np.asarray(before.local_params[worker] - before.anchor_params)
        np.testing.assert_allclose(moved, force if counts[worker] % 2 == 0 else 0.0, atol=1e-12)
        total = (after.local_params - before.local_params).sum(0) + moved
        np.testing.assert_allclose(total, info.updates[0], atol=1e-12)
    assert counts.min() > 2


def test_overlap_starts_its_anchor_one_round_before_using_it():
    """By hand for H = 1: x^i = (1 - a) y^i + a z, m = β m + z - x̄, z = z - m.

    Its momentum counts as a shift of x.
    """
    a, beta = 0.6, 0.7
    algorithm = overlap_local_sgd.build(QUADRATIC, num_workers=3, step_size=0.25, pull=a, anchor_decay=beta, period=1)
    found, infos = states(algorithm, 5)
    x, z, m = np.zeros((3, 2)), np.zeros(2), np.zeros(2)
    for t in range(5):
        np.testing.assert_allclose(infos[t].shift, -a * beta * m, atol=1e-12)
        x = (1 - a) * (x - 0.25 * (x - TARGETS)) + a * z
        m = beta * m + z - x.mean(0)
        z = z - m
        np.testing.assert_allclose(found[t + 1].local_params, x, atol=1e-12)
        np.testing.assert_allclose(found[t + 1].anchor_params, z, atol=1e-12)
    assert np.abs(m).max() > 0.1


def test_cocod_adds_a_rounds_progress_to_the_average_at_its_start():
    """x^i = mean of z + y^i - z^i, so the mean equals that of local SGD, and workers differ by one round's progress."""
    algorithm = cocod_sgd.build(QUADRATIC, num_workers=3, step_size=0.25, period=2)
    found, _ = states(algorithm, 6)
    x, z = np.zeros((3, 2)), np.zeros((3, 2))
    for t in range(6):
        x = x - 0.25 * (x - TARGETS)
        if t % 2:
            x = z.mean(0) + x - z
            z = x
        np.testing.assert_allclose(found[t + 1].local_params, x, atol=1e-12)


def test_averages_of_half_precision_are_rounded_once():
    """Three workers that start from 1 in bfloat16 agree with a hand-written loop and stay near 1."""

    def noise(keys, views, data, workers):
        draws = jax.vmap(lambda key: jax.random.normal(key, views.shape[1:], jnp.float32))(keys)
        return jnp.zeros(workers.shape), draws.astype(views.dtype)

    algorithm = local_sgd.build(noise, num_workers=3, period=1, step_size=0.01)

    def step(state, t):
        state, info = algorithm.step(base.step_key(quick_key(1), t), state, ())
        return state, (info.updates, algorithm.global_params(state))

    start = jnp.ones(500, jnp.bfloat16)
    updates, found = jit_fast_compile(lambda state: jax.lax.scan(step, state, jnp.arange(400)))(
        algorithm.init(quick_key(0), start)
    )[1]
    params = np.asarray(start)
    for moves, expected in zip(np.asarray(updates), np.asarray(found), strict=True):
        rows = (params.astype(np.float32) + moves.astype(np.float32)).astype(params.dtype)
        params = rows.astype(np.float32).mean(axis=0).astype(params.dtype)
        assert np.mean(params != expected) < 0.05  # ties of float32 may be rounded the other way
        params = expected
    assert abs(params.astype(np.float32).mean() - 1) < 0.05


# Post-local SGD as in PyTorch: gradients are averaged before the optimisers, in a warm-up and in groups.

PUSH = oracles.from_loss(lambda x, slope: jnp.sum(slope * x))
SLOPES = [[-1.0], [-3.0], [-5.0], [-11.0]]


def test_all_average_in_the_warm_up_and_then_the_groups():
    """The record has each worker's own gradient, and every message that it sends."""
    given = {"period": 2, "warmup_steps": 1, "first_exchange": 3, "group_size": 2}
    found, infos, _ = trajectories.states(local_sgd.build(PUSH, num_workers=4, step_size=1.0, **given), SLOPES, 4)
    assert found.local_params[1:, :, 0].tolist() == [[5] * 4, [7, 7, 13, 13], [15] * 4, [17, 17, 23, 23]]
    assert infos.grads.tolist() == (-infos.updates).tolist() == [SLOPES] * 4
    assert not infos.shift.any()
    assert (infos.bits_sent[:, 0] / 64).tolist() == [1, 1, 2, 1]


def test_gradients_have_the_weights_of_their_workers():
    """So averaging them does not move x."""
    given = {"warmup_steps": 1, "group_size": 2, "worker_weights": (3, 1, 2, 2)}
    found, _, params = trajectories.states(local_sgd.build(PUSH, num_workers=4, step_size=1.0, **given), SLOPES, 2)
    assert found.local_params[1:, :, 0].tolist() == [[4.75] * 4, [6.25, 6.25, 12.75, 12.75]]
    assert params.ravel().tolist() == [4.75, 9.5]


def test_the_warm_up_is_one_optimizer_on_the_mean_gradient():
    """Local steps begin with its state on all workers; no gradients are sent after that."""
    adam, targets = optax.adam(0.1), np.array([[-4.0], [1.0], [9.0]])
    algorithm = local_sgd.build(QUADRATIC, num_workers=3, optimizer=adam, warmup_steps=3, first_exchange=5)
    found, infos, params = trajectories.states(algorithm, targets, 5)
    x = jnp.zeros(1)
    state = adam.init(x)
    for _ in range(3):
        with jax.numpy_dtype_promotion("standard"):
            update, state = adam.update(x - targets.mean(), state)
        x = x + update
    for rows, one in zip(*map(jax.tree.leaves, ((found.local_params, found.opt_states), (x, state))), strict=True):
        np.testing.assert_allclose(rows[3], np.stack([one] * 3), rtol=1e-13)
    assert np.ptp(found.local_params[4]) > 0.01
    assert (infos.bits_sent[:, 0] / 64).tolist() == [1, 1, 1, 0, 1]
    # alone, one of the three gradients would have moved x the other way
    np.testing.assert_allclose(infos.shift[0], 0.1 - 0.1 / 3, rtol=1e-6)
    np.testing.assert_allclose(np.diff(params, axis=0, prepend=0), infos.updates.mean(axis=1) + infos.shift, atol=1e-14)


def test_groups_that_push_apart_attain_the_bound():
    """A group counts as one worker of its weight."""
    algorithm = local_sgd.build(PUSH, num_workers=4, step_size=0.5, period=4, group_size=2)
    _, infos, _ = trajectories.states(algorithm, [[1.0], [1.0], [-1.0], [-1.0]], 8)
    promised = algorithm.consistency_bound(base.Constants(grad_second_moment=1.0), jnp.zeros(1))
    assert np.max(infos.views**2) == promised == 1.5**2


@pytest.mark.parametrize(
    ("warmup_steps", "group_size", "seconds"), [(0, 1, 12), (0, 2, 16), (0, 4, 24), (1, 1, 14), (1, 2, 18)]
)
def test_workers_wait_for_the_gradients_that_they_average(warmup_steps, group_size, seconds):
    """In each step of two rounds of four, another worker takes 3 seconds and not 1."""
    algorithm = local_sgd.build(PUSH, num_workers=4, period=4, warmup_steps=warmup_steps, group_size=group_size)
    measured = {"seconds": metrics.total_seconds(8, clock=clocks.recorded(1 + 2 * np.eye(4)))}
    result = run.run(
        algorithm, jnp.zeros(1), jnp.array(SLOPES), num_steps=8, key=jax.random.key(0), metrics=measured, progress=False
    )
    assert result.history["seconds"][1][-1] == seconds


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"warmup_steps": -1}, "warmup_steps = -1"),
        ({"group_size": 3}, r"group_size = 3 .*divisor.*num_workers = 4"),
        ({"warmup_steps": 2, "members": members.random(4, 2)}, r"warmup_steps = 2 .*members"),
        ({"group_size": 2, "members": members.random(4, 2)}, r"group_size = 2 .*members"),
    ],
)
def test_wrong_arguments_are_named(given, message):
    """Before anything is compiled."""
    with pytest.raises(ValueError, match=message):
        local_sgd.build(PUSH, num_workers=4, **given)


# The groups of hierarchical SGD are as far apart as its bound says. RO:I2 compares it with DiLoCo.

OF_GROUPS = np.random.default_rng(0).normal(size=(6, 2))
NESTEROV = optax.sgd(0.7, momentum=0.9, nesterov=True)


@pytest.mark.parametrize(("merge", "num_exchanges", "promised"), [(0.0, 1, 46 / 3), (0.5, 12, 94 / 3)])
def test_the_bound_is_attained(merge, num_exchanges, promised):
    """Six workers in three groups, H₁ = 3 and H₂ = 4: worker 0 is 15.3 α M from x, or 31.3 if groups keep a half.

    Its group pushes against the others, and in the last two steps worker 0 against all.
    """
    push = oracles.from_loss(lambda x, slope: jnp.sum(slope * x))
    algorithm = hierarchical_sgd.build(
        push, num_workers=6, num_groups=3, step_size=0.5, period=3, global_period=4, merge=merge
    )
    state, step = algorithm.init(jax.random.key(0), jnp.zeros(1)), jax.jit(algorithm.step)
    num_steps = 12 * num_exchanges
    for t in range(num_steps):
        is_with_0 = np.arange(6) < (1 if t >= num_steps - 3 else 2)
        before = algorithm.global_params(state)
        state, info = step(jax.random.key(t), state, jnp.where(is_with_0, 2.0, -2.0)[:, None])
    bound = algorithm.consistency_bound(base.Constants(grad_second_moment=4.0), jnp.zeros(1))
    assert bound == pytest.approx(promised**2)
    assert (before - info.views[0])[0] ** 2 == pytest.approx(bound, rel=1e-3)


def test_momentum_in_the_groups_has_no_bound():
    """It drives them apart."""
    algorithm = hierarchical_sgd.build(QUADRATIC, num_workers=6, group_optimizer=NESTEROV)
    assert algorithm.consistency_bound(base.Constants(grad_second_moment=4.0), jnp.zeros(1)) is None


def test_one_worker_of_each_group_sends_for_it():
    algorithm = hierarchical_sgd.build(QUADRATIC, num_workers=6, num_groups=3, period=2, global_period=2)
    _, infos, _ = trajectories.states(algorithm, jnp.asarray(OF_GROUPS), 4)
    np.testing.assert_array_equal(infos.bits_sent / 128, [[0] * 6, [1] * 6, [0] * 6, [2, 1] * 3])


def test_groups_must_be_equal():
    with pytest.raises(ValueError, match=r"num_groups = 4 .*divisor.*num_workers = 6"):
        hierarchical_sgd.build(QUADRATIC, num_workers=6, num_groups=4)
