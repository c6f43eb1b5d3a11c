"""Gradient ascent over random problems finds known worst cases, and what it reports is the ratio of a real run."""

import itertools

import jax
import numpy as np
import pytest
from wording import says

from proofs_check import claims
from proofs_check.own import evaluation, functions, statements
from proofs_check.worst_cases import ascent, schedules

pytestmark = pytest.mark.slow


DELAYED = """
from elastic_jax import delays
from elastic_jax.base import Constants

CONSTANTS, NUM_STEPS = Constants(smoothness=1.0, strong_convexity=0.0), 8
METHODS = {str(tau): ("delayed_sgd", {"delays": delays.constant(tau), "step_size": 0.3}) for tau in (1, 4)}

def left(run):
    return run.values[-1]

def right(run):
    return run.start_distance_sq / (4 * run.step_size * run.num_steps + 2)
"""
LOCAL = """
from elastic_jax.base import Constants

CONSTANTS = Constants(smoothness=1.0, strong_convexity=0.0, grad_variance=1.0, heterogeneity=0.0)
NUM_WORKERS, METHODS = 2, {"H = 3": ("local_sgd", {"period": 3, "step_size": 0.25})}

def left(run):
    return run.value(run.params[:-1].mean(0))

def right(run):
    a, n, H = run.step_size, run.num_workers, run.period
    noise = a * run.variance / n + 0.75 * a**2 * run.L * (1 - 1 / n) * (H - 1) * run.variance
    return run.start_distance_sq / (a * run.num_steps) + noise
"""
PAIRS = """
from elastic_jax import topologies
from elastic_jax.base import Constants

CONSTANTS, NUM_WORKERS, AVERAGES_SCHEDULES = Constants(grad_second_moment=1.0), 6, True
METHODS = {"H = 1": ("swarm_sgd", {"topology": topologies.complete(6), "local_steps": 1, "step_size": 0.1})}

def left(run):
    return ((run.local_params - run.params[:-1, None]) ** 2).sum((1, 2))

def right(run):
    return (16 * 5**2 / 6**2 + 4 * 5 / 6) * 6 * run.step_size**2
"""
BOUNDED = """
from elastic_jax.base import Constants

CONSTANTS, NUM_STEPS = Constants(smoothness=1.0, strong_convexity=0.0, grad_second_moment=1.0, grad_variance=0.25), 3
METHODS = {"unstable": ("synchronous_sgd", {"step_size": 2.5})}

def left(run):
    return run.values[-1]

def right(run):
    return 1.0
"""
SIZES = ascent.AscentSizes(num_screened=256, num_climbed=4, num_ascents=150)


@pytest.fixture
def load(tmp_path, request):
    """Return a function that reads a statement from its text. A process can import each file name only once."""
    path = tmp_path / f"statement_of_{request.node.name}.py"

    def load(text):
        path.write_text(text, encoding="utf-8")
        return statements.load(str(path))

    return load


def problem(found):
    """Return f - f*, ∇f and the noise of a problem, as functions of NumPy arrays [N, d]."""

    def in_numpy(function):
        jitted = jax.jit(function)

        def call(points):
            with claims.as_numpy():
                return jax.device_get(jitted(points))

        return call

    mean = in_numpy(lambda points: functions.mean(found.family, found.member, points))
    return lambda x: mean(x)[0], lambda x: mean(x)[1], in_numpy(lambda x: functions.noises(found.member, x))


def test_old_gradients_cost_nothing_with_a_delay_of_one_and_much_with_four(load):
    """The semidefinite programs of both worst cases have the values 1.0000 and 4.2897. NumPy repeats the runs."""
    statement = load(DELAYED)
    for name, ratio in (("1", 1.0000), ("4", 4.2897)):
        found = ascent.search(statement, statement.methods[name], sizes=SIZES)
        assert found.ratio == pytest.approx(ratio, rel=1e-3)
        value, slope, _ = problem(found)
        params = [found.member.start[None]]
        for t in range(8):
            params.append(params[-1] - 0.3 * slope(params[max(0, t - int(name))]))
        repeated = value(params[-1])[0] / ((found.member.start**2).sum() / (4 * 0.3 * 8 + 2))
        assert found.ratio == pytest.approx(repeated, rel=1e-6)


def test_gradients_stay_large_on_functions_with_a_wave_for_each_step(load):
    """Without convexity the semidefinite program has the value 0.2667 for T = 5 and α = 1/L."""
    text = DELAYED.replace(", strong_convexity=0.0), 8", "), 5").replace("(1, 4)", "(0,)").replace("0.3}", "1.0}")
    text = text.replace("run.values[-1]", "(run.slopes**2).sum(-1).min()")
    text = text.replace(
        "run.start_distance_sq / (4 * run.step_size * run.num_steps + 2)", "run.values[0] - run.values[-1]"
    )
    statement = load(text)
    found = ascent.search(statement, statement.methods["0"])
    assert 0.98 * 0.2667 < found.ratio < 1.001 * 0.2667


def test_expectations_are_over_all_paths_of_the_noise(load):
    """NumPy runs local SGD with two workers on all 1,024 sequences of signs, and gets the same ratio."""
    statement = load(LOCAL)
    found = ascent.search(statement, statement.methods["H = 3"], sizes=SIZES)
    assert 0.29 < found.ratio < 1  # random functions reach 0.293
    value, slope, noise = problem(found)
    signs = np.array(list(itertools.product((-1.0, 1.0), repeat=10))).reshape(-1, 5, 2)
    local, means = np.tile(found.member.start, (2, len(signs), 1)), []
    for t in range(5):
        means.append(local.mean(0))
        local = np.stack([x - 0.25 * (slope(x) + signs[:, t, i, None] * noise(x)) for i, x in enumerate(local)])
        if (t + 1) % 3 == 0:
            local[:] = local.mean(0)
    right = (found.member.start**2).sum() / (0.25 * 5) + 0.25 / 2 + 0.75 * 0.25**2 * 0.5 * 2
    assert found.ratio == pytest.approx(value(np.mean(means, 0)).mean() / right, rel=1e-6)


def test_gradients_are_judged_on_schedules_that_the_search_has_not_seen(load):
    """The ratio is the same on other schedules within 10 %; gradients that fit 64 schedules lose 40 % there."""
    statement = load(PAIRS)
    [method] = statement.methods.values()
    found = ascent.search(statement, method, sizes=SIZES)
    batch = jax.tree.map(lambda leaf: leaf[None], found.member)
    paths = evaluation.paths_of(statement, method)
    other = evaluation.of_members(statement, method, found.family, batch, paths, seed=found.seed + 1)
    assert (other.left[0].mean(0) / other.right[0].mean(0)).max() == pytest.approx(found.ratio, rel=0.1)
    assert 0.085 < found.ratio < 0.12
    assert (np.linalg.norm(found.member.function, axis=-1) <= 1 + 1e-12).all()


def test_gradients_of_the_worst_run_respect_the_second_moment(load):
    """With a step size above 2/L they grow along the run, so that the start alone does not determine them."""
    statement = load(BOUNDED)
    [method] = statement.methods.values()
    found = ascent.search(statement, method, sizes=SIZES)
    batch = jax.tree.map(lambda leaf: leaf[None], found.member)
    sides = evaluation.of_members(statement, method, found.family, batch, evaluation.paths_of(statement, method))
    assert 0.9 < sides.second_moment[0] <= 1 + 1e-9
    assert sides.left[0].mean() == pytest.approx(found.ratio)


def test_what_given_gradients_do_not_have_is_named(load):
    statement = load(PAIRS.replace("return ((run", "return run.values[-1] + ((run"))
    assert says(ascent.search(statement, statement.methods["H = 1"]), "given gradients … run.values")


def test_a_saw_tooth_of_delays_is_worse_than_the_longest_delay(load):
    """For f(x_6), α = 0.6 and delays of at most 2, the semidefinite programs have the values 0.2048 and 0.1926."""
    text = DELAYED.replace("0.0), 8", "0.0), 6").replace("/ (4 * run.step_size * run.num_steps + 2)", "")
    text = text.replace("delays.constant(tau)", "tau").replace("0.3}", "0.6}")
    statement = load(text.replace("in (1, 4)", "in (delays.constant(2), delays.uniform(2))"))
    constant, uniform = statement.methods.values()
    assert says(schedules.search(statement, constant), "not random")
    assert ascent.search(statement, constant, sizes=SIZES).ratio == pytest.approx(0.1926, rel=3e-3)
    worst = schedules.search(statement, uniform)
    assert worst.is_complete
    assert worst.found.ratio == pytest.approx(0.2048, rel=1e-3)
    # the first delays have no effect beyond the first steps
    assert np.minimum(worst.delays[:, 0], np.arange(6)).tolist() == [0, 1, 2, 0, 1, 2]
