"""Clocks draw times from the declared distribution, and know its order statistics and the resulting staleness."""

import contextlib
import heapq

import jax.numpy as jnp
import numpy as np
import pytest
from scipy import stats

from elastic_jax import clocks
from elastic_jax.laws.quick_keys import quick_key

CLOCKS = {
    "exponential": clocks.exponential(2.0),
    "shifted exponential": clocks.shifted_exponential(0.5, 1.5),
    "constant": clocks.constant(0.5),
    "pareto": clocks.pareto(3.5, 0.3),
    "pareto without a mean": clocks.pareto(0.8),
    "uniform": clocks.uniform(0.2, 1.1),
    "weibull": clocks.weibull(1.7, 2.0),
    "weibull, ageing backwards": clocks.weibull(0.7, 2.0),
    "gamma": clocks.gamma(2.5, 0.4),
    "gamma, ageing backwards": clocks.gamma(0.5, 2.0),
    "hyperexponential": clocks.hyperexponential((0.1, 3.0), (0.8, 0.2)),
    "speeds": clocks.per_worker(clocks.gamma(3.0), (1.0, 2.0, 1.0, 5.0, 0.5)),
    "half-normal": clocks.half_normal(1.3),
}
ALIKE = [name for name, clock in CLOCKS.items() if clock.num_workers is None]
P = 5
NUM_DRAWS = 40_000


@pytest.fixture(scope="module")
def draws():
    """Return {name: float64[NUM_DRAWS, P]}."""
    workers = jnp.tile(jnp.arange(P, dtype=jnp.int32), NUM_DRAWS)
    found = {}
    for number, (name, clock) in enumerate(CLOCKS.items()):
        times = clock.draw(quick_key(number), workers, jnp.zeros_like(workers))
        assert times.dtype == jnp.float32
        found[name] = np.asarray(times, np.float64).reshape(NUM_DRAWS, P)
    return found


SCIPY = {
    "exponential": stats.expon(scale=2.0),
    "shifted exponential": stats.expon(loc=0.5, scale=1.5),
    "pareto": stats.pareto(3.5, scale=0.3),
    "uniform": stats.uniform(loc=0.2, scale=1.1 - 0.2),
    "weibull": stats.weibull_min(1.7, scale=2.0),
    "gamma": stats.gamma(2.5, scale=0.4),
    "half-normal": stats.halfnorm(scale=1.3),
}


@pytest.mark.parametrize("name", SCIPY)
def test_survival_equals_scipy_bit_for_bit(name):
    """Stored runs contain numbers computed from it, which are compared when a run is resumed."""
    for t in (0.0, *np.geomspace(1e-3, 1e30, 100).tolist()):
        with np.errstate(over="ignore"):
            assert CLOCKS[name].survival(t, P)[0] == SCIPY[name].sf(t), t


@pytest.mark.parametrize("name", CLOCKS)
def test_times_have_the_declared_distribution(name, draws):
    """A Kolmogorov-Smirnov test for each worker. A constant clock is tested for equality."""
    clock, times = CLOCKS[name], draws[name]
    assert times.min() >= 0
    if clock.order == "in turn":
        assert np.all(times == 0.5)
        return
    # the distribution function is linear to 1e-5 between 500 quantiles; evaluating it at every draw takes a second
    seconds = np.quantile(times, np.linspace(0, 1, 501))
    below = 1 - np.stack([clock.survival(t, P) for t in seconds])
    for worker in range(P):
        some = times[:4000, worker]
        found = stats.kstest(some, lambda t, worker=worker: np.interp(t, seconds, below[:, worker]))
        assert found.pvalue > 1e-5, worker


@pytest.mark.parametrize("name", CLOCKS)
def test_means_agree_with_the_draws(name, draws):
    """They agree within 5 standard errors, or are infinite."""
    means, times = CLOCKS[name].means(P), draws[name]
    if np.isinf(means[0]):
        with pytest.raises(ValueError, match=r"^clock .*infinite.*worker 0"):
            clocks.finite_means(CLOCKS[name], num_workers=P)
        return
    assert np.all(np.abs(times.mean(axis=0) - means) <= 5 * times.std(axis=0) / np.sqrt(NUM_DRAWS) + 1e-6)
    np.testing.assert_array_equal(clocks.finite_means(CLOCKS[name], num_workers=P), means)


@pytest.mark.parametrize("name", CLOCKS)
def test_means_of_order_statistics(name, draws):
    """The closed form equals the integral and, within 5 standard errors, the mean of sorted draws.

    All may be infinite.
    """
    clock, ordered = CLOCKS[name], np.sort(draws[name], axis=1)
    for k in range(1, P + 1):
        found = clocks.mean_of_kth(clock, k, P)
        integral = clocks.mean_of_kth(clock._replace(known_mean_of_kth=None), k, P)
        if np.isinf(found):
            assert np.isinf(integral)
            continue
        assert found == pytest.approx(integral, rel=1e-7)
        error = ordered[:, k - 1].std() / np.sqrt(NUM_DRAWS)
        if clock.survival(1e6, P)[0] < 1e-12:  # with a heavy tail, the standard error is not reliable
            assert abs(ordered[:, k - 1].mean() - found) <= 5 * error + 1e-6


def test_heavy_tails_have_finite_means_of_the_earliest_only():
    """The mean of the K-th of P is finite iff shape > 1/(P - K + 1)."""
    found = [clocks.mean_of_kth(clocks.pareto(0.4), k, 5) for k in range(1, 6)]
    assert np.isfinite(found).tolist() == [True, True, True, False, False]
    assert clocks.mean_of_kth(clocks.pareto(0.9), 8, 8) == np.inf
    slow = clocks.per_worker(clocks.pareto(0.9), (1.0, 2.0))
    assert clocks.mean_of_kth(slow, 2, 2) == np.inf
    assert clocks.mean_of_kth(slow, 1, 2) < np.inf


def test_order_statistics_of_many_workers():
    """The integral replaces alternating sums that would lose precision. With a closed form, P may be 1000."""
    weibull = clocks.weibull(1.7)
    assert clocks.mean_of_kth(weibull, 60, 80) == pytest.approx(
        clocks.mean_of_kth(weibull._replace(known_mean_of_kth=None), 60, 80)
    )
    assert clocks.mean_of_kth(clocks.exponential(), 1000, 1000) == pytest.approx(np.log(1000) + 0.577216, rel=1e-4)
    pareto = clocks.pareto(2.0)
    assert clocks.mean_of_kth(pareto, 999, 1000) == pytest.approx(
        clocks.mean_of_kth(pareto._replace(known_mean_of_kth=None), 999, 1000)
    )


@pytest.mark.parametrize("name", ALIKE)
def test_memory_of_a_distribution(name):
    """Compare P(X > u + t) with P(X > u) P(X > t) on a grid. They are equal only for a memoryless distribution."""
    clock = CLOCKS[name]
    grid = np.geomspace(0.02, 8, 30)
    survival = np.vectorize(lambda t: clock.survival(t, 1)[0])
    together, apart = survival(grid[:, None] + grid[None]), survival(grid[:, None]) * survival(grid[None])
    assert clock.is_new_longer == bool(np.all(together <= apart + 1e-12))
    assert clock.is_new_shorter == bool(np.all(together >= apart - 1e-12))
    assert (clock.is_new_longer and clock.is_new_shorter) == (clock.order == "uniform")


def simulated_staleness(clock, rule, num_workers, num_awaited, num_updates):
    """Simulate a server with an event queue: int[num_updates, K], sorted by arrival within an update."""
    drawn = clock.draw(quick_key(3), jnp.zeros(num_updates * num_awaited + num_workers, jnp.int32), jnp.int32(0))
    times = iter(np.asarray(drawn, float).tolist())
    arrivals = [(next(times), worker) for worker in range(num_workers)]
    heapq.heapify(arrivals)
    reads, found = [0] * num_workers, []
    for update in range(num_updates):
        arrived = []
        for place in range(num_awaited):
            now, worker = heapq.heappop(arrivals)
            arrived.append((now, worker, update - reads[worker]))
            if rule == "k_batch_async":
                reads[worker] = update + (place == num_awaited - 1)
                heapq.heappush(arrivals, (now + next(times), worker))
        if rule == "k_async":
            for _, worker, _ in arrived:
                reads[worker] = update + 1
                heapq.heappush(arrivals, (arrived[-1][0] + next(times), worker))
        found.append([staleness for _, _, staleness in arrived])
    return np.array(found, float)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(("n", "k"), [(1, 1), (2, 1), (5, 1), (4, 2), (5, 3), (5, 5)])
@pytest.mark.parametrize("rule", ["k_async", "k_batch_async"])
@pytest.mark.parametrize("name", ["exponential", "constant"])
def test_the_declared_staleness_agrees_with_a_simulation(name, rule, n, k):
    """The mean for the stalest of the K gradients agrees within 6 standard errors, from nearly independent blocks.

    For constant times, the declared value is the maximum.
    """
    stated = CLOCKS[name].staleness_second_moment(n, num_awaited=k, rule=rule)
    found = simulated_staleness(CLOCKS[name], rule, n, k, 8000)[20 * n :] ** 2
    if name == "constant":
        assert stated is None or found.max() == stated
        assert (stated is None) == (rule == "k_async" and n % k > 0)
        return
    blocks = np.array([block.mean(axis=0) for block in np.array_split(found, 100)])
    worst = int(blocks.mean(axis=0).argmax())
    mean, error = blocks[:, worst].mean(), blocks[:, worst].std() / 10
    assert abs(mean - stated) <= 6 * error + 1e-3 * stated


def test_there_is_no_staleness_if_the_other_workers_are_stopped():
    for rule in ("k_sync", "k_batch_sync"):
        assert clocks.pareto(2.0).staleness_second_moment(5, num_awaited=2, rule=rule) == 0
    assert clocks.pareto(2.0).staleness_second_moment(5) is None
    assert clocks.exponential().covers(5, 3)
    assert not clocks.exponential().covers(5, 100)


def test_speeds_divide_times():
    fast = clocks.per_worker(clocks.constant(3.0), (1.0, 2.0, 4.0))
    times = fast.draw(quick_key(0), jnp.array([2, 0, 1], jnp.int32), jnp.zeros(3, jnp.int32))
    assert times.tolist() == [0.75, 3.0, 1.5]
    assert fast.means(3).tolist() == [3.0, 1.5, 0.75]
    assert [clocks.mean_of_kth(fast, k, 3) for k in (1, 2, 3)] == pytest.approx([0.75, 1.5, 3.0])
    with pytest.raises(ValueError, match=r"^clock .* 3 .*num_workers = 4"):
        clocks.check(fast, num_workers=4)
    with pytest.raises(ValueError, match=r"^speeds = \(1.0, 2.0\);.* 3 "):
        clocks.per_worker(fast, (1.0, 2.0))
    assert clocks.per_worker(clocks.exponential(), (2.0, 2.0)).order == "uniform"


def test_recorded_times_are_replayed_worker_by_worker():
    """Each worker repeats its times after the last one."""
    clock = clocks.recorded([[1.0, 2.0, 3.0], [5.0]])
    workers, numbers = jnp.array([0, 1, 0, 0, 1], jnp.int32), jnp.array([0, 0, 2, 4, 7], jnp.int32)
    assert clock.draw(quick_key(0), workers, numbers).tolist() == [1.0, 5.0, 3.0, 2.0, 5.0]
    assert clock.means(2).tolist() == [2.0, 5.0]
    with pytest.raises(ValueError, match=r"^clock .*recorded.*distribution"):
        clocks.mean_of_kth(clock, 1, 2)


@pytest.mark.parametrize("times", [[], 3.0, [[]], [[1.0], [0.0]], [[1.0], [-1.0]], [[np.nan]], [["a"]], [[[1.0]]]])
def test_wrong_recorded_times_are_named(times):
    with pytest.raises((ValueError, TypeError), match=r"^times"):
        clocks.recorded(times)


@pytest.mark.parametrize(
    "text",
    [
        "seconds,host,worker\n1.5,a,1\n2,b,0\n0.5,a,1\n",
        "Times; measured twice\n\nseconds;host;worker\n1,5;a;1\n2;b;0\n0,5;a;1\n",
        "times,,\nseconds,host,worker\n1.5,a,1\n# and later\n2,b,0\n0.5,a,1\n",
        "# seconds host worker\n1.5 a 1\n2.0   b  0\n 0.5 a 1 \n",
        "rank,step,step_time_ms\n1,0,1500\n0,0,2000\n1,1,500\n",
        "Step time by rank\nGlobal rank;Iter time (s)\n1;1.5\n0;2\n1;0.5\n",
        "rank\tduration_us\n1\t1.5e6\n0\t2e6\n1\t5e5\n",
    ],
    ids=["plain", "title", "groups of columns", "numpy.savetxt", "milliseconds", "title and unit", "microseconds"],
)
def test_times_from_a_file(text, tmp_path):
    path = tmp_path / "times.csv"
    path.write_text(text, encoding="utf-8")
    clock = clocks.from_csv(path)
    assert clock.num_workers == 2
    numbers = jnp.array([0, 0, 1], jnp.int32)
    assert clock.draw(quick_key(0), jnp.array([0, 1, 1], jnp.int32), numbers).tolist() == [2.0, 1.5, 0.5]


def log_of(rows):
    return "rank,step_time_ms\n" + "".join(
        f"{rank},{ms}\n" for step in zip(*rows, strict=True) for rank, ms in enumerate(step)
    )


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([[4040, 4051, 4038, 4044, 4040, 4042], [4041, 4049, 4040, 4043, 4041, 4040]], "include the all-reduce"),
        ([[9000, 800, 120, 121, 119, 120], [9100, 820, 180, 181, 179, 180]], r"first step.*worker 0 .* 9 s"),
        ([[120, 121, 119, 120, 122, 120], [180, 181, 179, 180, 182, 180]], None),
        ([[25], [25]], None),
        ([[120, 121, 123], [180, 181, 184]], None),
    ],
    ids=["synchronised", "compilation", "different speeds", "few steps", "rising by chance"],
)
def test_a_log_that_is_not_of_gradients_alone_is_doubted(rows, message, tmp_path):
    path = tmp_path / "times.csv"
    path.write_text(log_of(rows), encoding="utf-8")
    with contextlib.nullcontext() if message is None else pytest.warns(UserWarning, match=message):
        assert clocks.from_csv(path).num_workers == 2


@pytest.mark.parametrize(
    ("text", "num_workers", "message"),
    [
        ("worker\n1\n", None, r"line 1: 'seconds' .*missing.*\['worker'\]"),
        ("worker,seconds\n", None, "has no lines"),
        ("worker,seconds\n0,1\nx,2\n", None, r"line 3: worker = 'x';.*>= 0"),
        ("worker,seconds\n0,1\n2,2\n", 2, r"line 3: worker = '2';.*\[0, 1\]"),
        ("worker,seconds\n0,0\n", None, r"line 2: seconds = '0';.* > 0"),
        ("worker,seconds\n0,inf\n", None, "line 2: seconds = 'inf'"),
        ("worker,seconds\n1,1\n", None, r"worker 0 .*missing.* from 0"),
        (
            "rank,step_time\n0,1\n",
            None,
            r"'step_time' .*unit.*'seconds'.*_ms",
        ),
        ("rank,iter_time_s,batch_time_ms\n0,1,1\n", None, r"\['iter_time_s', 'batch_time_ms'\] could be .* rename"),
    ],
)
def test_the_error_for_a_wrong_file_names_the_line(text, num_workers, message, tmp_path):
    path = tmp_path / "times.csv"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(ValueError, match=message):
        clocks.from_csv(path, num_workers=num_workers)
    with pytest.raises(FileNotFoundError, match=r"not exist.*columns"):
        clocks.from_csv(tmp_path / "none.csv")


def test_slower_workers_take_fewer_steps_but_at_least_one():
    clock = clocks.per_worker(clocks.constant(), (2.0, 1.0, 0.7, 0.1))
    assert clocks.steps_by_speed(clock, num_workers=4, most=10) == (10, 5, 3, 1)
