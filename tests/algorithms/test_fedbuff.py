"""FedBuff agrees with an event simulation and, in special cases, with other methods."""

import heapq

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from trajectories import QUADRATIC

from elastic_jax import algorithms, clocks, optimizers, oracles
from elastic_jax._core import by_name
from elastic_jax.laws.quick_keys import quick_key
from elastic_jax.members import trace

N, D = 4, 3
TIMES = np.random.default_rng(1).gamma(2.0, size=(N, 300)).astype(np.float32)
TARGETS = np.random.default_rng(2).normal(size=(N, D))
KEY = quick_key(0)


def build(name, **bound):
    return algorithms.variant(name).build(QUADRATIC, num_workers=N, clock=clocks.recorded(TIMES), **bound)


def run(algorithm, num_steps, data=TARGETS, start=None):
    """Return [x_1, ..., x_T] and the infos."""
    step, found = jax.jit(algorithm.step), []
    state = algorithm.init(KEY, jnp.ones(D) if start is None else start)
    for t in range(num_steps):
        state, info = step(jax.random.fold_in(KEY, t), state, jnp.asarray(data))
        found.append((np.asarray(state.params), info))
    return [x for x, _ in found], [info for _, info in found]


def by_events(num_updates, num_awaited, local_steps, exponent, step_size, present=None):
    """Simulate the server and its clients with a heap of events in absolute times.

    `present` says for each update who is there. The jobs of others are lost, and who returns reads x.
    """
    taken, counts = [0] * N, np.broadcast_to(local_steps, N)

    def begin(worker, now, read, x):
        own = TIMES[worker, taken[worker] : taken[worker] + counts[worker]]
        taken[worker] += counts[worker]
        return now + float(np.sum(own, dtype=np.float64)), worker, read, x

    x = np.ones(D)
    queue = [begin(worker, 0.0, 0, x) for worker in range(N)]
    heapq.heapify(queue)
    reached, ends, now, before = [], [], 0.0, np.ones(N, bool)
    for update in range(num_updates):
        if present is not None:
            returned = [begin(worker, now, update, x) for worker in np.flatnonzero(present[update] & ~before)]
            queue = [job for job in queue if present[update, job[1]]] + returned
            heapq.heapify(queue)
            before = present[update]
        buffer = np.zeros(D)
        for place in range(num_awaited):
            now, worker, read, start = heapq.heappop(queue)
            own = start
            for _ in range(counts[worker]):
                own = own - step_size * (own - TARGETS[worker])
            buffer += (start - own) * (1 + update - read) ** -exponent
            if place == num_awaited - 1:
                x = x - buffer / num_awaited
            heapq.heappush(queue, begin(worker, now, update + (place == num_awaited - 1), x))
        reached.append(x)
        ends.append(now)
    return reached, ends


@pytest.mark.slow
@pytest.mark.parametrize("exponent", [0.0, 0.5])
@pytest.mark.parametrize(("num_awaited", "local_steps"), [(1, 1), (1, 3), (3, 2), (4, 2), (6, 1), (1, (1, 4, 2, 3))])
def test_it_agrees_with_an_event_simulation(num_awaited, local_steps, exponent):
    """Both give the same x at the same seconds, since the gradients are not random."""
    algorithm = build(
        "fedbuff_sgd", step_size=0.2, num_awaited=num_awaited, local_steps=local_steps, staleness_exponent=exponent
    )
    found, infos = run(algorithm, 12)
    expected, ends = by_events(12, num_awaited, local_steps, exponent, 0.2)
    np.testing.assert_allclose(found, expected, atol=2e-6)
    np.testing.assert_allclose(np.cumsum([info.elapsed for info in infos]), ends, rtol=1e-5)
    assert max(int(info.staleness.max()) for info in infos) > 0


@pytest.mark.slow
@pytest.mark.parametrize("num_awaited", [1, 3])
def test_the_job_of_a_worker_that_leaves_is_lost(num_awaited):
    """The event simulation agrees, with workers that are away for one update or for several."""
    present = np.random.default_rng(3).random((20, N)) < 0.6
    present[:, 0] |= ~present.any(axis=1)
    algorithm = build("fedbuff_sgd", step_size=0.2, num_awaited=num_awaited, local_steps=2, members=trace(present))
    found, infos = run(algorithm, 20)
    expected, ends = by_events(20, num_awaited, 2, 0.5, 0.2, present)
    np.testing.assert_allclose(found, expected, atol=2e-6)
    np.testing.assert_allclose(np.cumsum([info.elapsed for info in infos]), ends, rtol=1e-5)
    assert all(present[t, info.workers].all() for t, info in enumerate(infos))


@pytest.mark.slow
@pytest.mark.parametrize("num_awaited", [1, 3])
def test_one_step_and_equal_weights_are_k_batch_async_sgd(num_awaited):
    """They are equal except for the order of sums. With K = 1, the server applies each gradient as it arrives."""
    noisy = oracles.from_loss(
        lambda x, target, key: jnp.sum((x - target + jax.random.normal(key, x.shape, x.dtype)) ** 2), takes_key=True
    )
    shared = {"num_workers": N, "step_size": 0.1}
    fedbuff = algorithms.variant("fedbuff_sgd").build(
        noisy, num_awaited=num_awaited, local_steps=1, staleness_exponent=0.0, **shared
    )
    other = algorithms.variant("k_batch_async_sgd").build(noisy, num_awaited=num_awaited, **shared)
    (found, infos), (expected, others) = run(fedbuff, 20), run(other, 20)
    np.testing.assert_allclose(found, expected, atol=1e-6)
    for one, another in zip(infos, others, strict=True):
        np.testing.assert_array_equal(one.workers, another.workers)
        np.testing.assert_array_equal(one.staleness, another.staleness)
        assert one.elapsed == another.elapsed


@pytest.mark.slow
def test_a_server_with_momentum_reports_its_shift():
    """Without an outer optimiser, x moves by Σ w u. With one, it also moves by the shift."""
    for outer, is_plain in ((None, True), (optax.sgd(0.7, momentum=0.9), False)):
        algorithm = build("fedbuff_sgd", step_size=0.1, num_awaited=2, outer_optimizer=outer)
        found, infos = run(algorithm, 8)
        for before, after, info in zip(found, found[1:], infos[1:], strict=False):
            moved = np.einsum("k,kd->d", info.weights, info.updates)
            np.testing.assert_allclose(after - before, moved + info.shift, atol=1e-6)
        assert np.allclose(infos[-1].shift, 0, atol=1e-6) == is_plain


@pytest.mark.slow
def test_each_job_sends_its_bits_once():
    algorithm = build("fedbuff_sgd", num_awaited=2, local_steps=3)
    found, infos = run(algorithm, 2)
    np.testing.assert_array_equal(infos[1].bits_sent, [0, 0, 8 * found[0].nbytes] * 2)


def test_times_in_a_row_are_sums():
    """Recorded times are summed in order, and means and `order` follow from the clock."""
    recorded = clocks.in_a_row(clocks.recorded([[1.0, 2.0, 4.0], [5.0, 5.0, 5.0]]), 2)
    workers, numbers = jnp.asarray([0, 0, 1], jnp.int32), jnp.asarray([0, 1, 0], jnp.int32)
    np.testing.assert_array_equal(recorded.draw(KEY, workers, numbers), [3.0, 5.0, 10.0])
    np.testing.assert_allclose(recorded.means(2), [14 / 3, 10.0])
    sums = clocks.in_a_row(clocks.exponential(2.0), 4)
    drawn = np.asarray(sums.draw(KEY, jnp.zeros(40_000, jnp.int32), jnp.zeros(40_000, jnp.int32)))
    assert abs(drawn.mean() - 8.0) < 5 * 4.0 / 200
    assert abs(drawn.var() - 16.0) < 1.0
    assert (sums.order, sums.is_new_longer, sums.is_new_shorter) == (None, True, None)
    constant = clocks.in_a_row(clocks.constant(0.5), 3)
    assert (constant.order, clocks.mean_of_kth(constant, 2, 5)) == ("in turn", 1.5)
    assert clocks.in_a_row(constant, 1) is constant
    with pytest.raises(ValueError, match=r"^clock .*in a row"):
        clocks.mean_of_kth(sums, 2, 5)


def test_delayed_nesterov_momentum_counts_n_pushes_as_one_step():
    """With N = 1 it equals optax.

    N equal pushes add up to one optax step, with part of the momentum applied afterwards.
    """
    grads = np.random.default_rng(3).normal(size=(12, D))

    def path(optimizer, pushes):
        state, x, found = optimizer.init(jnp.zeros(D)), jnp.zeros(D), []
        for grad in pushes:
            update, state = optimizer.update(jnp.asarray(grad), state, x)
            x = x + update
            found.append(np.asarray(x))
        return np.array(found)

    nesterov = optax.sgd(0.3, momentum=0.8, nesterov=True)
    np.testing.assert_allclose(
        path(optimizers.delayed_nesterov(0.3, num_pushes=1, momentum=0.8), grads), path(nesterov, grads)
    )
    delayed = path(optimizers.delayed_nesterov(0.3, num_pushes=4, momentum=0.8), grads)
    np.testing.assert_allclose(delayed[3::4], path(nesterov, grads.reshape(3, 4, D).mean(axis=1)), rtol=1e-6)
    spread = path(
        optimizers.delayed_nesterov(0.3, num_pushes=4, momentum=0.8, spread=0.25), np.concatenate([grads, 0 * grads])
    )
    late = path(optimizers.delayed_nesterov(0.3, num_pushes=4, momentum=0.8), np.concatenate([grads, 0 * grads]))
    assert np.abs(spread - late).max() > 1e-2


@pytest.mark.slow
def test_delayed_momentum_keeps_half_precision():
    """Updates have the dtype of the parameters, while sums are float32 from the start."""
    optimizer = optimizers.delayed_nesterov(0.5, num_pushes=2)
    push = jnp.ones(D, jnp.bfloat16)
    state = first = optimizer.init(push)
    for _ in range(3):
        update, state = optimizer.update(push, state)
    assert update.dtype == jnp.bfloat16
    dtypes = [[leaf.dtype for leaf in jax.tree.leaves(each)] for each in (first, state)]
    assert dtypes[0] == dtypes[1]
    assert set(dtypes[0]) == {jnp.dtype("int32"), jnp.dtype("float32")}


@pytest.mark.slow
def test_the_momentum_can_be_delayed_from_the_command_line():
    """The optimiser is available by name, like those of optax."""
    (made,) = by_name.assignments(["outer_optimizer=delayed_nesterov(0.7, num_pushes=4)"], flag="--set").values()
    assert len(made.init(jnp.zeros(2))) == 2
    with pytest.raises(ValueError, match="num_pushes"):
        by_name.assignments(["outer_optimizer=delayed_nesterov(0.7)"], flag="--set")
