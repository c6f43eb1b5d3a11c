"""Simulated seconds of a run: who waits for whom, against closed forms and float64 recursions."""

import math
import tracemalloc
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import (
    algorithms,
    clocks,
    deadlines,
    delays,
    links,
    members,
    metrics,
    mixings,
    oracles,
    run,
    topologies,
)
from elastic_jax.algorithms import (
    asynchronous_sgd,
    choco_sgd,
    cooperative_sgd,
    delayed_sgd,
    federated_averaging_sgd,
    gossip_sgd,
    k_sync_sgd,
    layerwise_straggler_sgd,
    local_sgd,
    outer_optimizer_sgd,
    parameter_server_sgd,
    push_sum_sgd,
    scaffold_sgd,
    swarm_sgd,
    synchronous_sgd,
)

BITS = 32.0 * 30_846_720
"""Bits of one set of parameters in the examples."""
ORACLE = oracles.from_loss(lambda params, batch: sum(jnp.sum((leaf - batch) ** 2) for leaf in jax.tree.leaves(params)))
PARAMS = jnp.zeros(1, jnp.float32)
"""One number of 32 bits."""


def seconds(algorithm, num_steps, *, params=PARAMS, **times):
    """Return T_1, ..., T_{num_steps}."""
    measured = {"seconds": metrics.total_seconds(1, **times)}
    data = jnp.zeros((algorithm.num_workers, 1), jnp.float32)
    result = run.run(
        algorithm, params, data, num_steps=num_steps, key=jax.random.key(0), metrics=measured, progress=False
    )
    return result.history["seconds"][1]


def table(num_workers, num_steps):
    """Return compute times float64[n, T] that float32 holds exactly."""
    return np.random.default_rng(0).integers(1, 64, (num_workers, num_steps)) / 16


# Collective operations.


def test_a_mean_takes_as_long_as_its_algorithm_needs():
    link = links.link(1e-3, 1e9)
    assert link.all_reduce_seconds(BITS, 4) == pytest.approx(1.48664256, rel=1e-12)
    halving = links.link(1e-3, 1e9, all_reduce="halving_doubling")
    assert halving.all_reduce_seconds(BITS, 8) == pytest.approx(1.73341632, rel=1e-12)
    assert link.server_seconds(8 * BITS) == pytest.approx(15.79552064, rel=1e-12)
    tree = links.link(1e-3, 1e9, all_reduce="tree")
    assert tree.all_reduce_seconds(BITS, 8) == pytest.approx(6e-3 + 2 * BITS / 1e9, rel=1e-12)
    assert link.all_gather_seconds(BITS, 4) == pytest.approx(3 * (1e-3 + BITS / 1e9), rel=1e-12)


@pytest.mark.parametrize("all_reduce", links.ALL_REDUCES)
def test_one_worker_needs_no_time_for_a_mean(all_reduce):
    assert links.link(1.0, 1.0, all_reduce=all_reduce).all_reduce_seconds(1.0, 1) == 0


def test_groups_compute_a_mean_inside_first():
    inner, outer = links.link(1e-6, 1e12), links.link(1e-3, 1e9)
    link = links.groups(inner, outer, 8)
    expected = inner.all_reduce_seconds(BITS, 8) + outer.all_reduce_seconds(BITS, 4)
    assert link.all_reduce_seconds(BITS, 32) == pytest.approx(expected, rel=1e-12)
    with pytest.raises(ValueError, match=r"^outer .*groups"):
        links.groups(inner, link, 2)
    assert links.groups(inner, outer, 1).all_reduce_seconds(BITS, 4) == outer.all_reduce_seconds(BITS, 4)


def test_half_duplex_links_send_and_receive_in_turn():
    assert links.link(1.0, 2.0, is_half_duplex=True).exchange_seconds(6.0) == 7
    assert links.link(1.0, 2.0).exchange_seconds(6.0) == 4


def test_the_slowest_of_several_workers():
    assert clocks.mean_of_kth(clocks.gamma(16, 0.02), 8, 8) == pytest.approx(0.442427658, rel=1e-8)
    assert clocks.mean_of_kth(clocks.pareto(3, 0.01), 8, 8) == pytest.approx(0.0274582655, rel=1e-8)


# Rounds.


def test_local_steps_share_the_time_of_an_averaging():
    link = links.link(1e-3, 1e9 * 32 / BITS)  # one number takes as long as all parameters
    local = local_sgd.build(ORACLE, num_workers=4, period=8)
    last = seconds(local, 80, clock=clocks.constant(0.025), link=link)[-1]
    assert last / 80 == pytest.approx(0.21083032, rel=1e-5)


@pytest.mark.slow
def test_an_overlap_hides_communication():
    at_once = outer_optimizer_sgd.build(ORACLE, num_workers=4, period=30, overlap=5)
    times = seconds(at_once, 605, clock=clocks.constant(0.1), link=links.link(0.8 / 6))
    assert (times[604] - times[304]) / 300 == pytest.approx(0.11, rel=1e-4)
    in_parts = outer_optimizer_sgd.build(ORACLE, num_workers=4, period=30, overlap=1, num_fragments=3)
    parts = [PARAMS] * 3
    times = seconds(in_parts, 605, params=parts, clock=clocks.constant(0.1), link=links.link(0.25 / 6))
    assert (times[604] - times[304]) / 300 == pytest.approx(0.115, rel=1e-4)


def test_a_delay_reaches_only_the_neighbours():
    times = clocks.recorded([[3.0, 1.0], [1.0], [1.0], [1.0, 3.0], [1.0], [1.0]])
    assert seconds(gossip_sgd.build(ORACLE, num_workers=6), 2, clock=times).tolist() == [3, 4]
    assert seconds(synchronous_sgd.build(ORACLE, num_workers=6), 2, clock=times).tolist() == [3, 6]


def test_the_slowest_pair_of_neighbours_sets_the_pace():
    pace = clocks.per_worker(clocks.constant(), (1.0, 1.0, 1.0, 0.5, 1.0, 1.0))
    gossip = gossip_sgd.build(ORACLE, num_workers=6)
    times = seconds(gossip, 200, clock=pace, link=links.link(0.7))
    assert (times[199] - times[99]) / 100 == pytest.approx(2.2, rel=1e-3)


@pytest.mark.slow
def test_random_times_on_a_ring():
    times = seconds(gossip_sgd.build(ORACLE, num_workers=8), 20_000, clock=clocks.exponential())
    assert times[-1] / 20_000 == pytest.approx(2.172, abs=0.02)


@pytest.mark.slow
def test_a_synchronous_round_is_the_one_with_a_clock_of_its_own():
    times = clocks.recorded(table(5, 30).tolist())
    with_clock = seconds(k_sync_sgd.build(ORACLE, num_workers=5, num_awaited=5, clock=times), 30)
    assert seconds(synchronous_sgd.build(ORACLE, num_workers=5), 30, clock=times).tolist() == with_clock.tolist()


# The recursions of several variants, in float64.

LINK = links.link(0.5)


def gossip(times, t, begun, ended, done):
    n = len(begun)
    return [max(ended[i], ended[i - 1] + 0.5, ended[(i + 1) % n] + 0.5) for i in range(n)]


def combining_first(times, t, begun, ended, done):
    n = len(begun)
    return [max(ended[i], begun[i - 1] + 0.5, begun[(i + 1) % n] + 0.5) for i in range(n)]


def pushed_late(times, t, begun, ended, done):
    """Worker i hears i - 1 one step late."""
    done.append(list(ended))
    return [max(ended[i], done[-2][i - 1] + 0.5 if t else 0) for i in range(len(begun))]


def two_steps_late(times, t, begun, ended, done):
    done.append(list(ended))
    return [max(ended[i], *(done[-3][j] + 0.5 if t > 1 and j != i else 0 for j in range(len(begun)))) for i in range(4)]


def old_parameters(times, t, begun, ended, done):
    """x_{t+1} exists after an all-reduce; a worker reads the parameters of two steps ago."""
    done.append(max(max(ended), done[-1] if done else 0) + 6 * 0.5)
    return [max(ended[i], done[t - 2] if t > 1 else 0) for i in range(len(begun))]


CASES = {
    "gossip": (lambda: gossip_sgd.build(ORACLE, num_workers=4), gossip),
    "combining first": (lambda: gossip_sgd.build(ORACLE, num_workers=4, combine_first=True), combining_first),
    "pushed late": (
        lambda: push_sum_sgd.build(ORACLE, num_workers=4, shares=_to_the_next, delay=1),
        pushed_late,
    ),
    "two steps late": (
        lambda: asynchronous_sgd.build(ORACLE, num_workers=4, delays=delays.constant(2)),
        two_steps_late,
    ),
}


def _to_the_next(num_workers):
    from elastic_jax import shares

    return shares.directed_ring(num_workers)


@pytest.mark.parametrize("name", CASES)
def test_workers_wait_for_what_they_hear(name):
    build, wait = CASES[name]
    times, begun, done, expected = table(4, 40), [0.0] * 4, [], []
    for t in range(40):
        ended = [begun[i] + times[i, t] for i in range(4)]
        begun = wait(times, t, begun, ended, done)
        expected.append(max(begun))
    measured = seconds(build(), 40, clock=clocks.recorded(times.tolist()), link=LINK)
    np.testing.assert_allclose(measured, expected, rtol=0, atol=1e-4)


@pytest.mark.slow
def test_workers_begin_when_the_parameters_exist_that_they_read():
    times, ready, exists = table(4, 40), [0.0] * 4, [0.0]
    for t in range(40):
        begun = [max(ready[i], exists[max(0, t - 2)]) for i in range(4)]
        ready = [begun[i] + times[i, t] for i in range(4)]
        exists.append(max(*ready, exists[-1]) + 6 * 0.5)
    delayed = delayed_sgd.build(ORACLE, num_workers=4, delays=delays.constant(2))
    measured = seconds(delayed, 40, clock=clocks.recorded(times.tolist()), link=LINK)
    np.testing.assert_allclose(measured, exists[1:], rtol=0, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("variant", [federated_averaging_sgd, scaffold_sgd])
def test_whoever_is_sampled_begins_when_the_average_exists(variant):
    """With constant times, every round takes H steps and the way to the server and back."""
    federated = variant.build(ORACLE, num_workers=6, num_sampled=2, period=3)
    measured = seconds(federated, 12, clock=clocks.constant(1.0), link=LINK)
    assert measured.tolist() == pytest.approx([1, 2, 4, 5, 6, 8, 9, 10, 12, 13, 14, 16])


@pytest.mark.slow
def test_a_worker_that_returns_begins_when_the_others_can():
    """Worker 1 takes 3 s for a step instead of 1 s, and is absent in the first two of four steps.

    In the next round both are there, and the faster one waits for the average.
    """
    who = members.trace([[1, 0], [1, 0], [1, 1], [1, 1], [1, 1], [1, 1], [1, 1], [1, 1]])
    found = seconds(local_sgd.build(ORACLE, num_workers=2, period=4, members=who), 8, clock=clocks.recorded([[1], [3]]))
    np.testing.assert_allclose(found, [1, 2, 5, 8, 11, 14, 17, 20])


@pytest.mark.slow
def test_a_complete_mixing_is_an_all_reduce():
    times, link = clocks.recorded(table(6, 12).tolist()), links.link(0.25, 64.0)
    of_local = seconds(local_sgd.build(ORACLE, num_workers=6, period=3), 12, clock=times, link=link)
    mixed = cooperative_sgd.build(ORACLE, num_workers=6, period=3, mixing=mixings.average)
    assert seconds(mixed, 12, clock=times, link=link).tolist() == of_local.tolist()


@pytest.mark.slow
def test_a_sample_averages_without_the_others():
    """Only those that average wait for each other."""
    sampled = local_sgd.build(ORACLE, num_workers=6, period=1, num_sampled=2)
    all_of_them = local_sgd.build(ORACLE, num_workers=6, period=1)
    assert (
        seconds(sampled, 200, clock=clocks.exponential())[-1]
        < seconds(all_of_them, 200, clock=clocks.exponential())[-1]
    )


# Runs.


@pytest.mark.slow
def test_time_does_not_change_a_run_and_several_links_fit_into_one():
    algorithm = synchronous_sgd.build(ORACLE, num_workers=4)
    measured = {
        f"at_{bandwidth:.0f}": metrics.total_seconds(7, clock=clocks.exponential(), link=links.link(0.0, bandwidth))
        for bandwidth in (1.0, 1000.0)
    }
    common = {"num_steps": 20, "key": jax.random.key(3), "seeds": 2, "progress": False}
    data = jax.random.normal(jax.random.key(0), (4, 1), jnp.float32)
    plain = run.run(algorithm, PARAMS, data, metrics={"loss": metrics.loss(1)}, **common)
    timed = run.run(algorithm, PARAMS, data, metrics={"loss": metrics.loss(1), **measured}, **common)
    assert jnp.array_equal(plain.params, timed.params)
    slow, fast = (timed.history[name][1] for name in measured)
    np.testing.assert_allclose(slow - fast, np.array([[1, 8, 15, 20]] * 2) * 1.5 * 32 * (1 - 1e-3), rtol=1e-5)


@pytest.mark.slow
def test_a_resumed_run_has_the_same_times(tmp_path):
    def times_of(folder, *num_steps):
        for number in num_steps:
            result = run.run(
                outer_optimizer_sgd.build(ORACLE, num_workers=4, period=4, overlap=2),
                PARAMS,
                jnp.zeros((4, 1), jnp.float32),
                num_steps=number,
                key=jax.random.key(0),
                metrics={"seconds": metrics.total_seconds(5, clock=clocks.exponential(), link=LINK)},
                run_dir=tmp_path / folder,
                progress=False,
            )
        return result.history["seconds"][1].tolist()

    assert times_of("in two parts", 11, 31)[-1] == times_of("at once", 31)[-1]


@pytest.mark.slow
def test_a_variant_of_ones_own_needs_no_line_about_time(tmp_path):
    source = Path(algorithms.variants()["local_sgd"].__file__).read_text(encoding="utf-8")
    (tmp_path / "my_sgd.py").write_text(source, encoding="utf-8")
    own = algorithms.variant(str(tmp_path / "my_sgd.py")).build(ORACLE, num_workers=4, period=2)
    assert seconds(own, 4, clock=clocks.constant(1.0), link=LINK).tolist() == pytest.approx([1, 5, 6, 10])


@pytest.mark.slow
def test_parallel_time_is_not_seconds():
    swarm = swarm_sgd.build(ORACLE, num_workers=4, topology=topologies.ring, local_steps=1)
    assert seconds(swarm, 3).tolist() == [0, 0, 0]
    measured = {"time": metrics.total_parallel_time(1)}
    result = run.run(
        swarm, PARAMS, jnp.zeros((4, 1), jnp.float32), num_steps=3, key=jax.random.key(0), metrics=measured
    )
    assert result.history["time"][1].tolist() == [0.5, 1, 1.5]


@pytest.mark.slow
def test_a_pair_that_meets_often_waits_more_than_one_that_is_free():
    swarm = swarm_sgd.build(ORACLE, num_workers=8, local_steps=1)
    per_gradient = seconds(swarm, 20_000, clock=clocks.exponential())[-1] / (20_000 * 2 / 8)
    assert per_gradient == pytest.approx(2.80, abs=0.05)
    matched = swarm_sgd.build(ORACLE, num_workers=8, local_steps=1, parallel=True)
    assert seconds(matched, 10_000, clock=clocks.exponential())[-1] / 10_000 == pytest.approx(1.95, abs=0.04)


@pytest.mark.slow
def test_a_deadline_ends_the_round_and_the_link_is_added():
    build, params = layerwise_straggler_sgd.build, [PARAMS] * 2
    late = deadlines.after(1.5, clocks.constant(2.0))
    timed = build(ORACLE, num_workers=4, deadline=late, is_corrected=False)
    assert seconds(timed, 2, params=params, link=LINK).tolist() == pytest.approx([4.5, 9])
    plain = build(ORACLE, num_workers=4)
    assert seconds(plain, 2, params=params, clock=clocks.constant(2.0), link=LINK).tolist() == pytest.approx([5, 10])


WITH_DEADLINE = partial(layerwise_straggler_sgd.build, deadline=deadlines.after(1.0))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("build", "times", "message"),
    [
        (parameter_server_sgd.build, {"clock": clocks.constant()}, r"^clock = constant\(.* clock= of the algorithm"),
        (parameter_server_sgd.build, {"link": LINK}, r"^link = .* clock= of the algorithm"),
        (k_sync_sgd.build, {"clock": clocks.constant()}, r"schedule= .*already"),
        (WITH_DEADLINE, {"clock": clocks.constant()}, r"deadline= of the algorithm"),
        (synchronous_sgd.build, {"clock": clocks.recorded([[1.0]])}, r"^clock is for 1 workers"),
    ],
)
def test_a_second_clock_is_refused(build, times, message):
    with pytest.raises(ValueError, match=message):
        seconds(build(ORACLE, num_workers=4), 1, **times)


@pytest.mark.slow
def test_times_stay_precise_in_long_runs():
    """The total is not rounded to float32, which cannot resolve 0.1 s at 2^24 s."""
    algorithm = synchronous_sgd.build(ORACLE, num_workers=2)
    last = seconds(algorithm, 300_000, clock=clocks.constant(100.1))[-1]
    assert math.isclose(last, 300_000 * float(np.float32(100.1)), rel_tol=1e-9)


@pytest.mark.slow
def test_a_large_graph_costs_nothing_until_seconds_are_measured():
    """Who waits for whom is an int32 matrix as large as the graph's; checking the graph takes a byte for each entry."""
    topology = topologies.ring(1500)
    tracemalloc.start()
    choco_sgd.build(ORACLE, num_workers=1500, topology=topology)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 4 * 1500**2
