"""Schedules agree with event simulations and trees built node by node, replay, and are read from recorded traces."""

import functools
import heapq

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, base, clocks, data, links, schedules, stacked
from elastic_jax.laws import settings
from elastic_jax.laws.quick_keys import quick_key
from elastic_jax.problems import cnn

RULES = {
    "k_sync": schedules.k_sync,
    "k_batch_sync": schedules.k_batch_sync,
    "k_async": schedules.k_async,
    "k_batch_async": schedules.k_batch_async,
}
SIZES = [(1, 1), (3, 2), (4, 4), (5, 1)]
NUM_ROUNDS = 40
TIMES = np.random.default_rng(0).gamma(2.0, size=(5, 400)).astype(np.float32)
KEY = quick_key(0)


def times_of(num_workers):
    """Return a clock with recorded times, and the same times as a function of (worker, number)."""
    table = TIMES[:num_workers]
    return clocks.recorded(table), lambda worker, number: float(table[worker, number % 400])


def by_events(rule, num_workers, num_awaited, draw, num_rounds=NUM_ROUNDS):
    """Simulate the four rules with a heap of events.

    Return the sorted [(worker, read step)] of each update, and its time.
    """
    numbers, reads = [0] * num_workers, [0] * num_workers

    def begin(worker, now, read):
        reads[worker], numbers[worker] = read, numbers[worker] + 1
        return now + draw(worker, numbers[worker] - 1), worker

    queue = [begin(worker, 0.0, 0) for worker in range(num_workers)]
    heapq.heapify(queue)
    found, ends = [], []
    for update in range(num_rounds):
        arrived = []
        for place in range(num_awaited):
            now, worker = heapq.heappop(queue)
            arrived.append((worker, reads[worker]))
            is_last = place == num_awaited - 1
            if "batch" in rule and not (is_last and rule.endswith("_sync")):  # else all restart together
                heapq.heappush(queue, begin(worker, now, update + is_last))
        if rule.endswith("_sync"):
            queue = [begin(worker, now, update + 1) for worker in range(num_workers)]
            heapq.heapify(queue)
        elif rule == "k_async":
            for worker in sorted(worker for worker, _ in arrived):
                heapq.heappush(queue, begin(worker, now, update + 1))
        found.append(sorted(arrived, key=lambda each: each[0]))
        ends.append(now)
    return found, np.diff(ends, prepend=0.0)


def as_pairs(table):
    return [list(zip(*row, strict=True)) for row in zip(table.workers.tolist(), table.read_steps.tolist(), strict=True)]


@pytest.mark.slow
@pytest.mark.parametrize(("n", "k"), SIZES)
@pytest.mark.parametrize("rule", RULES)
def test_waiting_rules_agree_with_an_event_simulation(rule, n, k):
    """Workers and read steps agree exactly, and seconds up to rounding."""
    clock, draw = times_of(n)
    table = schedules.record(RULES[rule](n, k, clock=clock), KEY, NUM_ROUNDS)
    pairs, elapsed = by_events(rule, n, k, draw)
    assert as_pairs(table) == pairs
    np.testing.assert_allclose(table.elapsed, elapsed, rtol=1e-4, atol=1e-4)
    counts = [[row[:place].count(worker) for place, worker in enumerate(row)] for row in table.workers.tolist()]
    assert table.repeats.tolist() == counts


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("rule", [*RULES, "pure"])
def test_ties_are_broken_by_the_workers_number(rule):
    """Times are tenths of a second, for which sums in float32 would break ties by rounding."""
    tenths = np.random.default_rng(1).integers(1, 20, (5, 400))
    clock = clocks.recorded(tenths / 10)
    make, same = (schedules.pure, "k_async") if rule == "pure" else (RULES[rule], rule)
    table = schedules.record(make(5, num_awaited=2, clock=clock), KEY, 8 * NUM_ROUNDS)
    pairs, elapsed = by_events(same, 5, 2, lambda worker, number: int(tenths[worker, number % 400]), 8 * NUM_ROUNDS)
    assert as_pairs(table) == pairs
    np.testing.assert_allclose(table.elapsed, elapsed / 10, rtol=1e-6, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("n", "k"), [(1, 2), (4, 3), (5, 1)])
def test_k_batch_fresh_discards_gradients_at_older_parameters(n, k):
    """Workers are not stopped. Their gradients are awaited but not counted, and they restart at x_t."""
    clock, draw = times_of(n)
    table = schedules.record(schedules.k_batch_fresh(n, k, clock=clock), KEY, NUM_ROUNDS)
    queue = [(draw(worker, 0), worker, 0, 0) for worker in range(n)]
    heapq.heapify(queue)
    expected, num_left_out = [], 0
    for update in range(NUM_ROUNDS):
        arrived = []
        while len(arrived) < k:
            now, worker, read, number = heapq.heappop(queue)
            arrived += [worker] * (read == update)
            num_left_out += read < update
            next_read = update + (len(arrived) == k)
            heapq.heappush(queue, (now + draw(worker, number + 1), worker, next_read, number + 1))
        expected.append(sorted(arrived))
    assert table.workers.tolist() == expected
    assert np.all(table.read_steps == np.arange(NUM_ROUNDS)[:, None])
    assert table.elapsed.sum() == pytest.approx(now, rel=1e-4)
    assert (num_left_out > 0) == (n > 1)


@pytest.mark.slow
@pytest.mark.parametrize(("rule", "wrong"), [("k_async", "k_batch_async"), ("k_sync", "k_async")])
def test_different_rules_give_different_schedules(rule, wrong):
    """Negative control: the test above notices a worker that restarts instead of waiting, or is not stopped."""
    clock, draw = times_of(5)
    table = schedules.record(RULES[wrong](5, 3, clock=clock), KEY, NUM_ROUNDS)
    assert as_pairs(table) != by_events(rule, 5, 3, draw)[0]


@pytest.mark.parametrize(("n", "k", "message"), [(4, 5, r"num_awaited = 5 .*range"), (0, 1, "num_workers = 0")])
def test_awaiting_more_workers_than_there_are_is_refused(n, k, message):
    for rule in ("k_sync", "k_async"):
        with pytest.raises(ValueError, match=message):
            RULES[rule](n, k)
    assert schedules.k_batch_async(4, 9).num_awaited == 9


ASSIGNING = {
    "pure": schedules.pure,
    "random": schedules.random,
    "shuffled": schedules.shuffled,
    "shuffled_once": schedules.shuffled_once,
}


def assigned(schedule):
    """Return the states before each round and after the last one, and the rounds."""
    step = jax.jit(schedule.next_round, static_argnums=3)
    states, rounds = [schedule.init(KEY, 0.0)], []
    for t in range(NUM_ROUNDS):
        state, found = step(jax.random.fold_in(KEY, t), states[-1], jnp.int32(t), 0.0)
        states.append(jax.tree.map(np.asarray, state))
        rounds.append(jax.tree.map(np.asarray, found))
    return states, rounds


@pytest.mark.parametrize(
    ("c", "b"), [(3, 2), *(pytest.param(*sizes, marks=pytest.mark.slow) for sizes in [(None, 1), (1, 1), (5, 5)])]
)
@pytest.mark.parametrize("rule", ASSIGNING)
def test_workers_process_their_assigned_jobs_in_order(rule, c, b):
    """The reference has a queue per worker. Only the assignment of jobs is taken from the states."""
    n = 5
    clock, draw = times_of(n)
    schedule = ASSIGNING[rule](n, num_awaited=b, num_jobs=c, clock=clock)
    states, rounds = assigned(schedule)
    numbers, free_at, jobs, now = [0] * n, [0.0] * n, {}, 0.0

    def give(slot, worker, read):
        free_at[worker] = max(free_at[worker], now) + draw(worker, numbers[worker])
        numbers[worker] += 1
        jobs[slot] = (free_at[worker], worker, read)

    given = states[0].workers.tolist()
    for slot, worker in enumerate(given):
        give(slot, worker, 0)
    for t, found in enumerate(rounds):
        first = sorted(jobs.items(), key=lambda item: item[1][0])[:b]
        now = first[-1][1][0]
        expected = sorted((worker, read) for _, (_, worker, read) in first)
        assert sorted(zip(found.workers.tolist(), found.read_steps.tolist(), strict=True)) == expected, t
        assert set(found.slots.tolist()) == {slot for slot, _ in first}
        for slot, (_, worker, _) in first:
            new = int(states[t + 1].workers[slot])
            assert rule != "pure" or new == worker
            give(slot, new, t + 1)
        total = float(sum(each.elapsed for each in rounds[: t + 1]))
        assert total == pytest.approx(now, rel=1e-4)
        assert states[t + 1].numbers.tolist() == numbers


def given_in_order(schedule):
    """Return the workers of all jobs in the order of assignment."""
    states, rounds = assigned(schedule)
    found = states[0].workers.tolist()
    for state, one in zip(states[1:], rounds, strict=True):
        order = np.argsort(one.slots) if one.slots.size == 1 else np.arange(one.slots.size)
        found += state.workers[one.slots[order]].tolist()
    return found


def test_permutations_give_all_workers_the_same_number_of_jobs():
    """Each block of n jobs is a permutation, either a new one or always the same."""
    for num_jobs in (1, 5):
        redrawn = np.array(given_in_order(schedules.shuffled(5, num_jobs=num_jobs)))[:40].reshape(-1, 5)
        once = np.array(given_in_order(schedules.shuffled_once(5, num_jobs=num_jobs)))[:40].reshape(-1, 5)
        assert np.all(np.sort(redrawn, axis=1) == np.arange(5))
        assert np.all(np.sort(once, axis=1) == np.arange(5))
        assert len(np.unique(redrawn, axis=0)) > 4
        assert len(np.unique(once, axis=0)) == 1
    table = schedules.record(schedules.shuffled(5, num_jobs=1), KEY, 10)
    assert np.all(table.read_steps[:, 0] == np.arange(10))


def test_random_jobs_are_uniform():
    table = schedules.record(schedules.random(4), KEY, 8000)
    counts = np.bincount(table.workers.ravel(), minlength=4)
    assert np.all(np.abs(counts - 2000) < 6 * np.sqrt(8000 * 3 / 16))
    fast = clocks.per_worker(clocks.exponential(), (1.0, 1.0, 1.0, 10.0))
    counts = np.bincount(schedules.record(schedules.pure(4, clock=fast), KEY, 8000).workers.ravel())
    assert counts[3] / 8000 == pytest.approx(10 / 13, abs=0.03)
    counts = np.bincount(schedules.record(schedules.random(4, clock=fast), KEY, 8000).workers.ravel())
    assert counts[3] / 8000 == pytest.approx(1 / 4, abs=0.03)


EVERY = {
    **{rule: make(4, 2) for rule, make in RULES.items()},
    "k_batch_async, 4": schedules.k_batch_async(4, 4),
    "pure": schedules.pure(4),
    "random, 2": schedules.random(4, num_awaited=2),
    "shuffled, 4": schedules.shuffled(4, num_awaited=4),
}


@functools.cache
def trained(name):
    """Run on one of these schedules, once for several tests."""
    return train(EVERY[name])


def train(schedule, num_steps=12, **others):
    """Return x_0, ..., x_T and the infos, for different quadratics with noise."""
    given = {"num_workers": 4, "step_size": 0.25, "schedule": schedule, **others}
    algorithm = algorithms.variant("scheduled_sgd").build(settings.oracle, **given)
    return run(algorithm, num_steps)


def run(algorithm, num_steps=12):
    """Do the same for any algorithm."""
    data, step = settings.quadratics(4), jax.jit(algorithm.step)
    state, params, infos = algorithm.init(jax.random.fold_in(KEY, 0), settings.params()), [], []
    for t in range(num_steps):
        params.append(settings.flatten(algorithm.global_params(state)))
        keys = jnp.stack([jax.random.fold_in(KEY, t + 1), quick_key(77 + t)])
        state, info = step(keys, state, data)
        infos.append(info)
    return np.stack(params), jax.tree.map(lambda *leaves: np.stack(leaves), *infos)


@pytest.mark.optimized  # two programs that must agree bit for bit
@pytest.mark.parametrize("name", EVERY)
def test_a_recorded_schedule_replays_bit_for_bit(name):
    """This holds for the rounds and for a training run."""
    schedule = EVERY[name]
    table = schedules.record(schedule, KEY, 12)
    again = schedules.replay(table, num_workers=4)
    jax.tree.map(np.testing.assert_array_equal, schedules.record(again, quick_key(5), 12), table)
    (first, one), (second, other) = trained(name), train(again)
    np.testing.assert_array_equal(first, second)
    for field in ("workers", "staleness", "elapsed", "losses"):
        np.testing.assert_array_equal(getattr(one, field), getattr(other, field), field)


@pytest.mark.optimized  # two programs that must agree bit for bit
@pytest.mark.parametrize("name", RULES)
def test_a_variant_equals_scheduled_sgd_with_its_schedule(name):
    """`k_async_sgd` equals `scheduled_sgd` with `schedules.k_async` in every step, and so do the three others."""
    special = algorithms.variant(f"{name}_sgd").build(
        settings.oracle, num_workers=4, step_size=0.25, num_awaited=3, clock=clocks.gamma(2.0)
    )
    found, info = run(special)
    expected, other = train(RULES[name](4, 3, clock=clocks.gamma(2.0)))
    np.testing.assert_array_equal(found, expected)
    np.testing.assert_array_equal(info.workers, other.workers)


@pytest.mark.slow
@pytest.mark.parametrize("name", EVERY)
def test_views_are_past_parameters(name):
    """Views equal x_s with s = t - staleness, bit for bit."""
    params, info = trained(name)
    for t, k in np.ndindex(info.workers.shape):
        view = settings.flatten(jax.tree.map(lambda leaf, t=t, k=k: leaf[t, k], info.views))
        np.testing.assert_array_equal(view, params[t - info.staleness[t, k]])


@pytest.mark.slow
def test_several_gradients_of_one_worker_use_different_samples():
    """This holds within an update. Any K = n gradients use the data of their own workers."""
    table = schedules.replay(schedules.record(schedules.k_batch_sync(4, 4), quick_key(2), 12), num_workers=4)
    assert table.may_repeat
    _, info = train(table)
    for row in range(12):
        grads = np.concatenate([leaf[row].reshape(4, -1) for leaf in jax.tree.leaves(info.grads)], axis=1)
        assert len(np.unique(grads, axis=0)) == 4
    asked = []

    def oracle(keys, views, data, workers):
        asked.append(workers.shape[0])
        assert workers.shape[0] < 4, "an oracle assumes that n gradients are those of all workers in order"
        return jnp.zeros(workers.shape[0]), jax.tree.map(
            lambda leaf: jnp.broadcast_to(workers.astype(float).reshape(-1, *[1] * (leaf.ndim - 1)), leaf.shape), views
        )

    algorithm = algorithms.variant("scheduled_sgd").build(oracle, num_workers=4, schedule=table)
    _, info = jax.jit(algorithm.step)(KEY, algorithm.init(KEY, jnp.zeros(2)), ())
    np.testing.assert_array_equal(info.grads[:, 0], info.workers)
    assert sum(asked) == 4


@pytest.mark.parametrize("name", RULES)
def test_only_the_gradients_of_an_update_are_computed(name):
    """An update computes K gradients, not n, so cancelled and unfinished ones cost nothing."""
    rows = []

    def oracle(keys, views, data, workers):
        rows.append(workers.shape[0])
        return jnp.zeros(workers.shape[0]), views

    algorithm = algorithms.variant(f"{name}_sgd").build(oracle, num_workers=8, num_awaited=3)
    jax.eval_shape(algorithm.step, KEY, jax.eval_shape(algorithm.init, KEY, jnp.zeros(2)), ())
    assert rows == [3]


@pytest.mark.slow
def test_the_servers_optimiser_gets_the_mean_gradient():
    """Adam is applied to the mean of K gradients, and `updates` and `shift` add up to its step."""
    with jax.numpy_dtype_promotion("standard"):
        optimizer = optax.adam(0.1)
        params, info = train(schedules.k_async(4, 2), step_size=None, optimizer=optimizer, num_steps=6)
        state, x = optimizer.init(jnp.asarray(params[0])), jnp.asarray(params[0])
        for t in range(5):
            grads = np.concatenate([leaf[t].reshape(2, -1) for leaf in jax.tree.leaves(info.grads)], axis=1)
            update, state = optimizer.update(jnp.asarray(grads.mean(axis=0)), state, x)
            x = x + update
            np.testing.assert_allclose(x, params[t + 1], rtol=1e-9, atol=1e-12)
        moved = [
            np.concatenate(
                [np.einsum("k,k...->...", info.weights[t], leaf[t]).ravel() for leaf in jax.tree.leaves(info.updates)]
            )
            + settings.flatten(jax.tree.map(lambda leaf, t=t: leaf[t], info.shift))
            for t in range(5)
        ]
        np.testing.assert_allclose(np.stack(moved), np.diff(params, axis=0)[:5], rtol=1e-9, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["k_async", "k_batch_async"])
def test_staleness_is_compensated_by_distance(name):
    """Each gradient has α_k = min(C/‖x - v‖², α), and fresh ones have α."""
    limit = 0.02
    algorithm = algorithms.variant(f"{name}_sgd").build(
        settings.oracle, num_workers=4, step_size=0.25, num_awaited=2, staleness_compensation=limit
    )
    params, info = run(algorithm, 20)
    views = np.concatenate([leaf.reshape(20, 2, -1) for leaf in jax.tree.leaves(info.views)], axis=2)
    distances = np.sum((views - params[:, None]) ** 2, axis=2)
    sizes = 0.25 * 2 * info.weights
    expected = np.minimum(limit / np.maximum(distances, 1e-30), 0.25)
    np.testing.assert_allclose(sizes, expected, rtol=1e-6)
    assert np.any(sizes < 0.2)
    assert np.all(sizes[info.staleness == 0] == 0.25)
    assert np.all(sizes * distances <= limit * (1 + 1e-6))
    with pytest.raises(ValueError, match=r"^staleness_compensation = 0.1 .*SGD"):
        algorithms.variant(f"{name}_sgd").build(
            settings.oracle, num_workers=4, optimizer=optax.adam(0.1), staleness_compensation=0.1
        )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["k_sync_sgd", "k_batch_async_sgd", "scheduled_sgd"])
def test_messages_take_time(name):
    """With constant times, an update takes two messages longer, one in each direction with all parameters."""
    build = algorithms.variant(name).build
    part = {"clock": clocks.constant(2.0), "num_awaited": 4}
    if name == "scheduled_sgd":
        part = {"schedule": schedules.k_sync(4, 4, clock=clocks.constant(2.0))}
    _, plain = run(build(settings.oracle, num_workers=4, **part), 1)
    _, slow = run(build(settings.oracle, num_workers=4, link=links.link(0.25, 1e4), **part), 1)
    bits = 8 * stacked.num_bytes(settings.params())
    assert plain.elapsed[0] == 2.0
    assert slow.elapsed[0] == pytest.approx(2.0 + 2 * (0.25 + bits / 1e4), rel=1e-6)
    assert np.all(slow.bits_sent == bits)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "part", "has_message"),
    [
        ("parameter_server_sgd", {}, [True] * 4),
        ("asynchronous_gossip_sgd", {}, [True] * 4),
        ("asynchronous_elastic_averaging_sgd", {"period": 1}, [True] * 4),
        ("asynchronous_elastic_averaging_sgd", {"period": 3}, [False, False, True, False]),
    ],
)
def test_messages_delay_each_worker(name, part, has_message):
    """With two workers and constant times, compare the times of their first arrivals, their second ones, and so on."""
    build = functools.partial(algorithms.variant(name).build, num_workers=2, clock=clocks.constant(2.0), **part)
    _, info = run(build(settings.oracle, link=links.link(0.25, 1e4)), 8)
    each = 2 * (0.25 + 8 * stacked.num_bytes(settings.params()) / 1e4)
    arrived = np.cumsum(2.0 + each * np.array(has_message, float))
    np.testing.assert_allclose(np.cumsum(info.elapsed), np.repeat(arrived, 2), rtol=1e-6)
    np.testing.assert_array_equal(info.workers[:, 0], [0, 1] * 4)


def test_a_schedule_is_recovered_from_a_recorded_trace(tmp_path):
    """The trace of a server that waits for K gradients gives back its schedule, with or without the read steps."""
    clock, _ = times_of(5)
    table = schedules.record(schedules.k_batch_async(5, 1, clock=clock), KEY, 30)
    seconds = np.cumsum(table.elapsed, dtype=np.float64)
    lines = zip(seconds.tolist(), table.workers[:, 0].tolist(), table.read_steps[:, 0].tolist(), strict=True)
    text = "".join(f"{now!r},{worker},{read}\n" for now, worker, read in lines)
    (tmp_path / "all.csv").write_text("seconds,worker,read\n" + text, encoding="utf-8")
    (tmp_path / "some.csv").write_text(
        "seconds,worker\n" + "".join(line.rsplit(",", 1)[0] + "\n" for line in text.splitlines()), encoding="utf-8"
    )
    for name in ("all.csv", "some.csv"):
        found = schedules.record(schedules.from_csv(tmp_path / name, num_workers=5), KEY, 30)
        np.testing.assert_array_equal(found.workers, table.workers)
        np.testing.assert_array_equal(found.read_steps, table.read_steps)
        np.testing.assert_allclose(found.elapsed, table.elapsed, rtol=1e-4, atol=1e-5)
    assert schedules.from_csv(tmp_path / "all.csv", num_workers=5).num_slots == 1 + int(
        (np.arange(30) - table.read_steps[:, 0]).max()
    )
    with pytest.raises(ValueError, match=r" 30 lines.*num_awaited = 31"):
        schedules.from_csv(tmp_path / "some.csv", num_workers=5, num_awaited=31)


def test_updates_may_have_several_lines(tmp_path):
    """With K = 2, the first worker of an update read before it, and reads again once the update is complete."""
    path = tmp_path / "trace.csv"
    path.write_text("seconds,worker\n1,1\n2,0\n3,0\n3,1\n4.5,1\n5,1\n6,0\n", encoding="utf-8")
    table = schedules.record(schedules.from_csv(path, num_workers=2, num_awaited=2), KEY, 3)
    assert table.workers.tolist() == [[0, 1], [0, 1], [1, 1]]
    assert table.read_steps.tolist() == [[0, 0], [1, 0], [2, 2]]
    assert table.repeats.tolist() == [[0, 0], [0, 0], [0, 1]]
    assert table.elapsed.tolist() == [2.0, 1.0, 2.0]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("seconds,worker\n1,0\n0.5,1\n", r"line 3: seconds = 0.5 .*less than 1 "),
        ("seconds,worker\n1,0\n2,7\n", r"line 3: worker = '7';.*\[0, 1\]"),
        ("seconds,worker\n-1,0\n", r"line 2: seconds = '-1';.*>= 0"),
        ("seconds,worker,read\n1,0,0\n2,1,2\n", r"line 3: read = 2;.*\[0, 1\]"),
        ("seconds\n1\n", r"'worker' .*missing"),
    ],
)
def test_the_error_for_a_wrong_trace_names_the_line(text, message, tmp_path):
    path = tmp_path / "trace.csv"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(ValueError, match=message):
        schedules.from_csv(path, num_workers=2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"workers": np.full((3, 2), 9)}, r"^table .*worker 9;.*\[0, 3\]"),
        (
            {"read_steps": np.full((3, 2), 2)},
            r"^table .*update 0 .*x_2;.*x_0, ..., x_0",
        ),
        ({"elapsed": np.array([1.0, -1.0, 1.0])}, r"^table .*elapsed = -1.0 .*round 1;.* >= 0"),
        ({"workers": np.zeros(3)}, r"^table .*workers \[3\];.* int32\[T, K\]"),
    ],
)
def test_wrong_tables_are_named(change, message):
    table = schedules.record(schedules.k_async(4, 2), KEY, 3)
    with pytest.raises(ValueError, match=message):
        schedules.replay(table._replace(**change), num_workers=4)


def test_a_schedule_must_have_the_right_number_of_workers():
    build = algorithms.variant("scheduled_sgd").build
    with pytest.raises(ValueError, match=r"^schedule .* 5 .*num_workers = 4"):
        build(settings.oracle, num_workers=4, schedule=schedules.k_async(5, 2))
    assert build(settings.oracle, num_workers=4, schedule=schedules.pure).num_workers == 4
    assert isinstance(build(settings.oracle, num_workers=3), base.Algorithm)


@pytest.mark.slow
def test_schedules_of_ten_thousand_workers():
    """The test uses schedules without parameters."""
    table = schedules.record(schedules.k_batch_async(10_000, 4), KEY, 200)
    assert table.workers.shape == (200, 4)
    assert table.elapsed.mean() == pytest.approx(4 / 10_000, rel=0.2)


def delays_in_updates(info):
    """Count how many gradients were applied since each one was read, using only weights and staleness."""
    applied = np.concatenate([[0], np.cumsum(info.weights[:, 0] > 0)])
    steps = np.arange(len(info.weights))
    return applied[steps] - applied[steps - info.staleness[:, 0]]


@pytest.mark.slow
@pytest.mark.parametrize(("is_strict", "largest"), [(True, 2), (False, 3)])
def test_gradients_beyond_the_threshold_are_discarded(is_strict, largest):
    """For R = 3, gradients with δ < R, or δ <= R, are applied. All these δ occur, and older gradients have weight 0."""
    build = algorithms.variant("ringmaster_sgd").build
    given = {"num_workers": 4, "threshold": 3, "is_strict": is_strict, "clock": clocks.gamma(0.5)}
    params, info = run(build(settings.oracle, **given), 120)
    delays, is_used = delays_in_updates(info), info.weights[:, 0] > 0
    np.testing.assert_array_equal(is_used, delays <= largest)
    assert delays[is_used].max() == largest
    assert delays.max() > largest
    np.testing.assert_array_equal(np.any(np.diff(params, axis=0) != 0, axis=1), is_used[:-1])
    _, stopped = run(build(settings.oracle, stops=True, **given), 120)
    assert np.all(stopped.weights == 1)
    assert delays_in_updates(stopped).max() == largest


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["proportional", "drop"])
def test_late_gradients_have_smaller_steps(rule):
    """The factor is ρ = M/max(M, τ), or 0 beyond M."""
    algorithm = algorithms.variant("delay_adaptive_sgd").build(settings.oracle, num_workers=4, threshold=2, rule=rule)
    _, info = run(algorithm, 60)
    shares = {"proportional": 2 / np.maximum(2, info.staleness), "drop": info.staleness <= 2}
    np.testing.assert_allclose(info.weights, shares[rule], rtol=1e-6)
    assert info.staleness.max() > 2


class Counted:
    """An oracle that counts the requested gradients."""

    def __init__(self, oracle):
        """Start counting at 0."""
        self.oracle, self.num_rows = oracle, 0

    def __call__(self, keys, views, data, workers):
        self.num_rows += workers.shape[0]
        return self.oracle(keys, views, data, workers)


def flops(algorithm, problem):
    """Return the operations of one step, as counted by XLA."""
    state = algorithm.init(KEY, problem.init(KEY))
    return jax.jit(algorithm.step).lower(KEY, state, problem.data).compile().cost_analysis()["flops"]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "k"), [("k_async_sgd", 2), ("k_batch_async_sgd", 2), ("k_sync_sgd", 2)])
def test_no_unused_gradient_is_computed(name, k):
    """For a convolutional network with 8 workers, check the rows requested from the oracle and the compiled operations.

    Computing all 8 gradients and using K of them would need as many operations as K = 8.
    """
    problem = cnn.build(num_workers=8, dataset=data.load("digits"), channels=(2,), batch_size=2, strategy="vmap")
    build = functools.partial(algorithms.variant(name).build, num_workers=8)
    counted = Counted(problem.oracle)
    few, all_of_them = build(counted, num_awaited=k), build(problem.oracle, num_awaited=8)
    jax.eval_shape(few.step, KEY, few.init(KEY, problem.init(KEY)), problem.data)
    assert counted.num_rows == k
    assert flops(few, problem) < 1.2 * k / 8 * flops(all_of_them, problem)


def test_the_first_finished_workers_agree_with_a_sort():
    """Equal times are sorted by position, and ∞ comes last."""
    times = np.random.default_rng(0).integers(0, 5, (50, 12)).astype(np.float32)
    times[times == 4] = np.inf
    for number in (1, 2, 12):
        places, last = jax.jit(jax.vmap(functools.partial(schedules.first_done, number=number)))(times)
        expected = np.argsort(times, axis=1, kind="stable")[:, :number]
        np.testing.assert_array_equal(places, expected)
        np.testing.assert_array_equal(last, np.take_along_axis(times, expected, 1)[:, -1])
        assert places.dtype == jnp.int32


def test_with_messages_the_second_moment_of_staleness_is_unknown():
    """An exponential time plus a message is not memoryless. Rules without staleness keep 0."""
    slow, fast = links.link(0.1), links.link()
    stale, fresh = schedules.k_async(4, 2), schedules.k_sync(4, 2)
    assert stale.staleness_second_moment == stale.with_link(fast).staleness_second_moment > 0
    assert stale.with_link(slow).staleness_second_moment is None
    assert fresh.with_link(slow).staleness_second_moment == 0
    constants = base.Constants(grad_second_moment=1.0)
    for name in (
        "k_async_sgd",
        "k_batch_async_sgd",
        "adasync_sgd",
        "scheduled_sgd",
        "delay_adaptive_sgd",
        "parameter_server_sgd",
    ):
        bounds = [
            algorithms.variant(name)
            .build(settings.oracle, num_workers=4, link=link)
            .consistency_bound(constants, settings.params())
            for link in (slow, links.link(bandwidth=1e6))
        ]
        assert bounds == [None, None], name


@pytest.mark.slow
@pytest.mark.parametrize(("name", "parts"), [("k_batch_sync_sgd", {}), ("adasync_sgd", {"waiting": "k_batch_sync"})])
def test_every_recorded_time_is_used_in_order(name, parts):
    """This includes the worker whose gradient completes the update and that restarts with all others."""
    clock = clocks.recorded([[1.0, 2.0, 4.0, 8.0, 16.0], *[[100.0]] * 3])
    algorithm = algorithms.variant(name).build(settings.oracle, num_workers=4, clock=clock, **parts)
    assert run(algorithm, 5)[1].elapsed.tolist() == [1.0, 2.0, 4.0, 8.0, 16.0]


@pytest.mark.slow
def test_groups_take_as_long_as_the_notebook_of_asynchronous_diloco_prints():
    """Times of google-deepmind/asyncdiloco, with `max_wait_time` = 0.5, and of its synchronous rounds."""
    job = clocks.in_a_row(clocks.recorded([[0.58], [0.75], [1.51], [3.33]]), 20)
    asynchronous = schedules.record(schedules.in_groups(4, 0.5, clock=job), KEY, 400)
    printed = np.cumsum(np.asarray(asynchronous.elapsed, np.float64))[39::40]
    np.testing.assert_allclose(printed[[0, 1, 2, -1]], [209.0, 406.4, 603.8, 1998.6], atol=5e-4)
    synchronous = schedules.record(schedules.k_sync(4, 4, clock=job), KEY, 5)
    np.testing.assert_allclose(synchronous.elapsed, 66.6, rtol=1e-6)


@pytest.mark.parametrize("max_wait", [0.0, 2.0])
def test_workers_of_a_group_start_again_together(max_wait):
    """With times 1, 2 and 5, a group of 0 s has one worker, and one of 2 s the first two."""
    clock = clocks.recorded([[1.0], [2.0], [5.0]])
    table = schedules.record(schedules.in_groups(3, max_wait, clock=clock), KEY, 8)
    ends, workers = np.cumsum(table.elapsed).tolist(), np.asarray(table.workers)[:, 0].tolist()
    alone = ([1, 2, 2, 3, 4, 4, 5, 5], [0, 0, 1, 0, 0, 1, 0, 2])
    together = ([1, 2, 3, 4, 5, 6, 7, 8], [0, 1, 0, 1, 2, 0, 1, 0])
    assert (ends, workers) == (together if max_wait else alone)


# Distances in the tree of Birch SGD, compared with a tree that is built node by node.

NUM_WORKERS = 4


def by_definition(read_steps):
    """Return the larger number of edges from either point to their closest common ancestor, for each gradient."""
    parents, ends, distances = {0: None}, [0], []

    def ancestors(node):
        return [node] if parents[node] is None else [node, *ancestors(parents[node])]

    for steps in read_steps:
        node, found = ends[-1], {}
        for place in np.argsort(steps, kind="stable"):
            one, other = ancestors(node), ancestors(ends[steps[place]])
            common = next(each for each in one if each in other)
            found[place] = max(one.index(common), other.index(common))
            parents[len(parents)] = node
            node = len(parents) - 1
        distances.append([found[place] for place in range(len(steps))])
        ends.append(node)
    return distances


def test_a_small_table_by_hand():
    table = [[0, 0], [0, 1], [1, 1]]
    assert schedules.tree_distances(table).tolist() == by_definition(table) == [[0, 1], [2, 1], [2, 3]]


@pytest.mark.parametrize(
    ("rule", "num_awaited", "largest"),
    [("k_sync", 3, 2), ("k_batch_fresh", 3, 2), ("k_async", 2, 3), ("k_async", 1, 3), ("k_async", 4, 3)],
)
def test_the_largest_distance_of_workers_in_turn(rule, num_awaited, largest):
    """It is K - 1 if no gradient is stale, and the largest staleness if K = 1."""
    schedule = getattr(schedules, rule)(NUM_WORKERS, num_awaited, clock=clocks.constant())
    steps = schedules.record(schedule, jax.random.key(0), 12).read_steps
    assert schedules.tree_distances(steps).tolist() == by_definition(steps)
    assert schedules.tree_distances(steps).max() == largest


@pytest.mark.parametrize("wrong", [[0, 0], [[1]], [[-1]], [[0.0]], "table"])
def test_other_tables_are_refused(wrong):
    with pytest.raises((TypeError, ValueError), match=r"^read_steps"):
        schedules.tree_distances(wrong)


def test_only_rules_with_queues_can_have_more_jobs_than_workers():
    assert [rule(2, num_jobs=3).num_slots for name, rule in ASSIGNING.items() if name != "pure"] == [3] * 3
    with pytest.raises(ValueError, match="num_jobs"):
        ASSIGNING["pure"](2, num_jobs=3)


def test_a_second_moment_covers_the_staleness_up_to_its_root():
    schedule = schedules.k_async(3, 1, clock=clocks.constant())
    assert [schedule.covers(3, staleness) for staleness in (2, 3)] == [True, False]
