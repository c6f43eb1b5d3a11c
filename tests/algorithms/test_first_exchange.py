"""`first_exchange` has the same meaning in every variant with a period: exchanges follow steps T, T + H, ..."""

import inspect
import math
import types
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import trajectories
from trajectories import QUADRATIC

from elastic_jax import algorithms, base, clocks, laws, links, members, metrics, mixings, oracles, periods
from elastic_jax.algorithms import (
    asynchronous_elastic_averaging_sgd,
    clipped_local_sgd,
    cocod_sgd,
    cooperative_sgd,
    exact_diffusion_sgd,
    gossip_sgd,
    hierarchical_sgd,
    local_sgd,
    outer_optimizer_sgd,
    scaffold_sgd,
)
from proofs_check import mixed

pytestmark = pytest.mark.slow


PUSH = oracles.from_loss(lambda x, slope: jnp.sum(slope * x))
TARGETS = [[1.0], [3.0], [8.0], [20.0]]
PLAIN = optax.sgd(1.0)
WITH_PERIOD = {
    name: module
    for name, module in algorithms.variants().items()
    if "period" in inspect.signature(module.build).parameters
}


def build(module, oracle=QUADRATIC, *, num_workers=4, **given):
    """Build a variant with a single level of periods."""
    one_level = {"global_period": 1} if "global_period" in inspect.signature(module.build).parameters else {}
    return module.build(oracle, num_workers=num_workers, **{"step_size": 0.25, **one_level, **given})


def sent_after(infos, worker=0):
    """Return the numbers of a worker's own steps after which it has sent something."""
    return (1 + np.flatnonzero(np.asarray(infos.bits_sent)[np.asarray(infos.workers) == worker])).tolist()


@pytest.mark.parametrize("name", WITH_PERIOD)
@pytest.mark.parametrize("wrong", [0, 2.5])
def test_every_variant_with_a_period_checks_it(name, wrong):
    """Steps are counted from 1."""
    with pytest.raises((TypeError, ValueError), match=f"first_exchange = {wrong}"):
        build(WITH_PERIOD[name], first_exchange=wrong)


@pytest.mark.parametrize("name", WITH_PERIOD)
def test_exchanges_begin_at_the_first_and_follow_every_period(name):
    """The first may be before or after step H; at step H itself, the run is the default one."""
    module = WITH_PERIOD[name]
    late = {"first_group_exchange": 7} if "first_group_exchange" in inspect.signature(module.build).parameters else {}
    for first, more in ((1, {}), (7, late)):
        _, infos, _ = trajectories.states(build(module, period=3, first_exchange=first, **more), TARGETS, 80)
        assert sent_after(infos)[:3] == [first, first + 3, first + 6]
    found, expected = (
        trajectories.states(build(module, period=3, first_exchange=first), TARGETS, 9) for first in (3, None)
    )
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-13, atol=1e-13), found, expected)


def test_other_periods_are_counted_from_the_first_exchange():
    """Each worker may have its own, or the period may change."""
    _, infos, _ = trajectories.states(build(local_sgd, period=(2, 2, 3, 3), first_exchange=5), TARGETS, 11)
    assert (sent_after(infos, 0), sent_after(infos, 3)) == ([5, 7, 9, 11], [5, 8, 11])
    period = periods.post_local(4, start=4)
    for module in (local_sgd, outer_optimizer_sgd):
        _, infos, _ = trajectories.states(build(module, period=period, first_exchange=3), TARGETS, 12)
        assert sent_after(infos) == periods.averagings(period, 12, first_exchange=3) == [3, 4, 8, 12]


@pytest.mark.parametrize(("module", "more"), [(local_sgd, {}), (outer_optimizer_sgd, {"outer_optimizer": PLAIN})])
def test_rounds_of_members_end_at_the_same_steps(module, more):
    """Worker 1 misses step 2, so it does not count after step 3, but does after step 5."""
    present = members.trace([[1, t != 1] for t in range(5)])
    algorithm = build(module, PUSH, num_workers=2, step_size=1.0, period=2, first_exchange=3, members=present, **more)
    found, _, _ = trajectories.states(algorithm, [[-1.0], [-5.0]], 5)
    assert found.local_params[3:, :, 0].tolist() == [[3, 3], [4, 8], [9, 9]]


@pytest.mark.parametrize("module", [gossip_sgd, cooperative_sgd])
def test_the_first_exchange_has_the_first_matrix(module):
    """Simulated time follows the same matrices: worker 0 waits for worker 1, and only later for the slow ones."""
    pairs, average = np.kron(np.eye(2), np.full((2, 2), 0.5)), np.full((4, 4), 0.25)
    algorithm = build(module, PUSH, step_size=1.0, mixing=mixings.cycle([pairs, average]), period=1, first_exchange=2)
    found, infos, _ = trajectories.states(algorithm, [[0.0], [-2.0], [-4.0], [-6.0]], 3)
    assert found.local_params[1:, :, 0].tolist() == [[0, 2, 4, 6], [2, 2, 10, 10], [9, 9, 9, 9]]
    assert [waits_for(algorithm, infos, t) for t in (1, 2)] == [[0, 1], [0, 1, 2, 3]]


def moment_of(algorithm, infos, t):
    info = jax.tree.map(lambda leaf: leaf[t], infos)
    return metrics.Moment(jnp.int32(t), jnp.zeros(1), jnp.zeros(1), info, (), (), (), jax.random.key(0), algorithm)


def waits_for(algorithm, infos, t):
    """Return the workers that worker 0 waits for in step t, counted from 0."""
    return np.flatnonzero(algorithm.communication.waits(moment_of(algorithm, infos, t))[0] >= 0).tolist()


@pytest.mark.parametrize(("warmup", "period", "every"), [(0, 2, 4), (1, 2, 4), (3, 2, 6), (7, 2, 6), (2, 3, 3)])
def test_groups_average_as_in_the_rule_of_pytorch(warmup, period, every):
    """From step w on, counted from 0, its averager takes the level with the largest period that divides the step."""
    in_all, in_groups = (math.ceil(warmup / length) * length + 1 for length in (every, period))
    timetable = {"first_exchange": in_all, "first_group_exchange": in_groups}
    algorithm = build(
        hierarchical_sgd, period=period, global_period=every // period, outer_optimizer=PLAIN, **timetable
    )
    found, infos, _ = trajectories.states(algorithm, TARGETS, 16)
    x = np.zeros(4)
    for t in range(16):
        size = 1 if t < warmup or t % period else 2 if t % every else 4
        x = np.repeat((x - 0.25 * (x - np.ravel(TARGETS))).reshape(-1, size).mean(axis=1), size)
        np.testing.assert_allclose(found.local_params[t + 1, :, 0], x, rtol=1e-13)
        levels = algorithm.communication.levels(moment_of(algorithm, infos, t))
        assert max((own for own, bits in levels if bits[0] > 0), default=1) == size


def test_the_first_exchange_of_groups_must_lead_to_that_of_all():
    """By default it is the earliest that does."""
    given = {"period": 2, "global_period": 2, "first_exchange": 7}
    assert base.hyper_parameters(build(hierarchical_sgd, **given))["first_group_exchange"] == 1
    for wrong in (4, 9):
        with pytest.raises(ValueError, match=rf"first_group_exchange = {wrong} .*first_exchange = 7"):
            build(hierarchical_sgd, **given, first_group_exchange=wrong)


@pytest.mark.parametrize(
    ("module", "more", "num_steps"),
    [
        (local_sgd, {}, 6),
        (local_sgd, {"warmup_steps": 3}, 3),
        (clipped_local_sgd, {}, 6),
        (scaffold_sgd, {}, 6),
        (cocod_sgd, {}, 8),
        (gossip_sgd, {"mixing": mixings.average}, 6),
        (outer_optimizer_sgd, {"overlap": 1}, 7),
        (outer_optimizer_sgd, {"num_fragments": 2}, 7),
        (hierarchical_sgd, {"num_groups": 2}, 6),
        (hierarchical_sgd, {"num_groups": 1, "first_group_exchange": 7}, 6),
    ],
)
def test_a_long_first_round_attains_the_bound(module, more, num_steps):
    """Two workers push in opposite directions, for `num_steps` steps of 0.25 before they hear of each other."""
    push = oracles.from_loss(lambda x, slope: jnp.sum(slope * x[1]))  # the leaf that is sent last
    algorithm = build(module, push, num_workers=2, period=2, first_exchange=7, **more)
    start = algorithm.init(jax.random.key(0), [jnp.zeros(1), jnp.zeros(1)])
    _, infos, _ = trajectories.states(algorithm, [[1.0], [-1.0]], 14, start)
    promised = algorithm.consistency_bound(base.Constants(grad_second_moment=1.0), jnp.zeros(1))
    assert np.max(infos.views[1] ** 2) == promised == (0.25 * num_steps) ** 2


@pytest.mark.parametrize("step_size", [0.25, lambda t: 1.0 / (2.0 + t.astype(float))], ids=["constant", "schedule"])
@pytest.mark.parametrize("first", [1, 5])
def test_corrections_are_means_over_the_first_round_as_it_was(step_size, first):
    """With constant gradients, they are right after one round of any length."""
    given = {"num_workers": 2, "step_size": step_size, "period": 3, "first_exchange": first}
    found, _, _ = trajectories.states(build(scaffold_sgd, PUSH, **given), [[1.0], [5.0]], first + 3)
    np.testing.assert_allclose(found.controls[[first, -1], :, 0], [[1, 5], [1, 5]], rtol=1e-6)
    found, _, _ = trajectories.states(
        build(exact_diffusion_sgd, PUSH, is_lazy=False, **given), [[1.0], [5.0]], first + 3
    )
    np.testing.assert_allclose(found.duals[[first, -1], :, 0], [[2, -2], [2, -2]], rtol=1e-6)


def test_a_meeting_in_the_first_step_takes_its_time():
    """A gradient takes 1 second, and the two messages of a meeting 0.25 each."""
    times = {"clock": clocks.constant(1.0), "link": links.link(0.25)}
    algorithm = build(asynchronous_elastic_averaging_sgd, num_workers=1, period=3, first_exchange=1, **times)
    assert trajectories.states(algorithm, [[1.0]], 5)[1].elapsed.tolist() == [1.5, 1, 1, 1.5, 1]


def test_statements_about_multiples_of_the_period_leave_other_runs_alone():
    """They would predict the wrong matrices."""
    assert mixed.of(build(local_sgd, period=3, first_exchange=3)) is not None
    for other in ({"first_exchange": 1}, {"warmup_steps": 2}, {"group_size": 2}):
        assert mixed.of(build(local_sgd, period=3, **other)) is None


@pytest.mark.parametrize("first", [1, 6])
def test_the_law_of_periods_notices_a_first_exchange_that_is_ignored(first):
    """Negative control."""

    def ignoring(oracle, *, first_exchange, **given):
        return local_sgd.build(oracle, **given)

    planted = types.SimpleNamespace(State=local_sgd.State, build=ignoring)
    laws.law_period(laws.Case("", local_sgd, {"period": 3, "first_exchange": first}))
    with pytest.raises(AssertionError, match=f"not {first} plus multiples of 3"):
        laws.law_period(laws.Case("", planted, {"period": 3, "first_exchange": first}))
