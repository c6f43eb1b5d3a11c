"""A run gets one B, of all its steps, and an answer in words."""

import json
import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from wording import says

import proofs_check
from elastic_jax import algorithms, compressors, delays, drops, metrics, oracles, problems, run
from elastic_jax.algorithms import local_sgd, parameter_server_sgd

pytestmark = pytest.mark.usefixtures("as_users_run")

ORACLE = oracles.from_loss(lambda x, target: jnp.sum((x - target.astype(x.dtype)) ** 2) / 2)


def checked(algorithm, dtype="float32", num_steps=25, **options):
    targets = np.random.default_rng(0).normal(size=(algorithm.num_workers, 3))
    key = jax.random.key(0)
    algorithm = algorithm._replace(pure_half_precision=True) if dtype == "bfloat16" else algorithm
    return proofs_check.check_run(algorithm, jnp.ones(3, dtype), targets, num_steps=num_steps, key=key, **options)


def words(summary):
    return " ".join(str(summary).split())


@pytest.mark.slow
@pytest.mark.ci
def test_b_is_that_of_all_steps_also_in_a_resumed_run(tmp_path):
    """Every tenth step comes just after an averaging, where the distance is 0."""
    algorithm, measured = local_sgd.build(ORACLE, num_workers=4, period=5), {"all": metrics.consistency_distance_sq(1)}
    checked(algorithm, num_steps=15, metrics=measured, run_dir=tmp_path)
    summary = checked(algorithm, num_steps=21, metrics=measured, run_dir=tmp_path)
    distances = np.sqrt(summary.result.history["all"][1])
    np.testing.assert_allclose(summary.distances[1:], distances[1:].reshape(2, 10, 4).max(axis=1), rtol=1e-5)
    assert summary.constant == pytest.approx(distances.max() / 0.1)
    assert says(words(summary), f"all 21 steps, ‖x − v‖ ≤ αB with B = {summary.constant:.3g}; … declares")
    assert "Yes, all 21 steps. 10 checks hold, 3 do not apply." in words(summary)
    assert "is elastically consistent" in words(summary)
    assert f"square, B = {np.sqrt(np.mean(distances**2)) / 0.1:.3g}." in words(summary)
    assert max(map(len, str(summary).splitlines())) <= 80
    assert json.loads((tmp_path / "proofs.json").read_text(encoding="utf-8"))["consistency"]["bound"] == summary.bound
    assert (tmp_path / "consistency.png").stat().st_size > 10_000


@pytest.mark.slow
def test_a_run_without_a_bound_says_why():
    summary = checked(local_sgd.build(ORACLE, num_workers=4, optimizer=optax.adam(0.1)))
    assert summary.constant is summary.bound is None
    assert "such as Adam" in words(summary)
    server = parameter_server_sgd.build(ORACLE, num_workers=40, step_size=0.01)
    summary = checked(server, seeds=2, metrics={"B": metrics.consistency_constant(100)})
    assert summary.constant == pytest.approx(summary.result.history["B"][1].max())
    assert "is an average" in summary.reason
    assert re.search(r"Views are \S+ \[\S+, \S+\] updates .* declares \S+ in expectation", words(summary))


@pytest.mark.slow
def test_a_run_above_its_bound_is_not_called_consistent():
    algorithm = local_sgd.build(ORACLE, num_workers=4)
    understated = algorithm._replace(consistency_bound=lambda constants, _: 1e-4 * constants.grad_second_moment)
    with pytest.warns(UserWarning, match="EC:X1 is violated"):
        assert "Views exceed" in words(checked(understated))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the run never")
@pytest.mark.parametrize(("dtype", "verdict"), [("float32", "violated"), ("bfloat16", "undecided")])
def test_a_check_does_not_hold_where_rounding_hides_the_updates(dtype, verdict):
    """The planted bug: updates are never applied."""
    algorithm = local_sgd.build(ORACLE, num_workers=4, step_size=0.01)
    stuck = algorithm._replace(step=lambda key, state, data: (state, algorithm.step(key, state, data)[1]))
    (check,) = (each for each in checked(stuck, dtype, watch=None).verdicts if each.id == "EC:I1")
    assert (check.verdict, check.resolution >= 1) == (verdict, verdict == "undecided")


@pytest.mark.slow
@pytest.mark.ci
def test_local_sgd_is_consistent_and_within_both_bounds():
    problem, key = problems.quadratic.build(num_workers=4), jax.random.key(0)
    sgd = algorithms.local_sgd.build(problem.oracle, num_workers=4, step_size=0.05)
    summary = proofs_check.check_run(sgd, problem.init(key), problem.data, num_steps=200, key=key)
    assert "is elastically consistent" in words(str(summary))
    assert summary.is_consistent
    assert summary.constant <= summary.bound
    assert summary.distance_in_updates <= summary.bound_in_updates


def test_distances_in_updates_and_b_of_a_schedule_have_their_values():
    """With a constant gradient of length 1 and a delay of 2, a view misses α_{t-1} + α_{t-2}."""
    oracle = oracles.from_loss(lambda x, _: x[0])
    schedule = optax.linear_schedule(0.1, 0.01, 25)
    summary = checked(
        algorithms.delayed_sgd.build(oracle, num_workers=2, delays=delays.constant(2), step_size=schedule)
    )
    alpha = np.linspace(0.1, 0.01, 26)[:25]
    missed = np.convolve(alpha, [0, 1, 1])[:25]
    expected = pytest.approx(np.linalg.norm(missed) / np.linalg.norm(alpha), rel=1e-5)
    assert (summary.distance_in_updates, summary.bound_in_updates) == (expected, expected)
    assert f"weighted by α, B = {np.sqrt(alpha @ missed**2 / np.sum(alpha**3)):.3g}." in words(summary)
    assert "(EC:X8) applies" in words(summary)
    for line in summary.draw().axes[1].lines:
        assert line.get_ydata()[1] == pytest.approx(np.sqrt(np.mean(missed[1:11] ** 2)), rel=1e-5)


def assert_not_called_consistent(summary, reason):
    assert says(words(summary), reason)
    assert "is elastically consistent" not in words(summary)
    assert not summary.is_consistent
    assert max(map(len, str(summary).splitlines())) <= 80
    assert proofs_check.live.exit_status(summary.verdicts) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "given", "reason"),
    [
        pytest.param(
            "delayed", {"delays": delays.constant(8), "step_size": 0.8}, "seems to diverge", marks=pytest.mark.ci
        ),
        ("delayed", {"delays": delays.constant(2), "step_size": 0.625}, "still grows"),
        ("synchronous", {"compressor": compressors.top_k(0.3)}, "is biased"),
        ("lossy", {"drops": drops.random(0.1), "piggyback": False}, "permanently lost"),
        ("outer_optimizer", {}, "move by −α"),
        ("swarm", {"mode": "non_blocking"}, "contractions"),
        ("parameter_server", {}, "on an expectation"),
        ("exact_diffusion", {}, "declare a route"),
        ("local", {"group_size": 2}, "does not cover `group_size`"),
    ],
)
def test_a_correct_run_is_not_always_called_consistent(name, given, reason):
    algorithm = algorithms.variant(f"{name}_sgd").build(ORACLE, num_workers=4, **given)
    assert_not_called_consistent(checked(algorithm, num_steps=100), reason)


@pytest.mark.slow
def test_a_network_that_blew_up_is_not_consistent_and_fine_tuning_does_not_diverge():
    """The first ends with a lower loss than it began with; the second begins with one batch of one worker."""
    problem = problems.mlp.build(num_workers=8, widths=(32,), batch_size=8)
    key = jax.random.key(0)
    build = partial(algorithms.delayed_sgd.build, problem.oracle, num_workers=8)
    late = build(step_size=0.5, delays=delays.constant(32))
    summary = proofs_check.check_run(late, problem.init(key), problem.data, num_steps=600, key=key)
    assert_not_called_consistent(summary, "blew up")

    trained = run.run(
        build(step_size=0.3, delays=delays.constant(0)), problem.init(key), problem.data, num_steps=1000, key=key
    )
    server = parameter_server_sgd.build(problem.oracle, num_workers=8, step_size=0.01)
    for seed in range(4):
        tuned = proofs_check.check_run(
            server, trained.model_params, problem.data, num_steps=400, key=jax.random.key(seed)
        )
        assert "diverge" not in words(tuned)


@pytest.mark.slow
def test_nothing_follows_where_rounding_hides_the_checks():
    summary = checked(local_sgd.build(ORACLE, num_workers=4, step_size=0.01), "bfloat16")
    assert_not_called_consistent(summary, "rounding could hide")


@pytest.mark.slow
def test_a_declared_bound_that_does_not_depend_on_m_is_shown():
    algorithm = local_sgd.build(ORACLE, num_workers=4)._replace(consistency_bound=lambda *_: (0.00123 * 0.1) ** 2)
    assert_not_called_consistent(checked(algorithm), "0.00123 in expectation. … exceeds")


@pytest.mark.slow
def test_an_unbiased_compressor_only_adds_noise():
    summary = checked(algorithms.synchronous_sgd.build(ORACLE, num_workers=4, compressor=compressors.qsgd(4)))
    assert summary.is_consistent
    assert "is unbiased" in words(summary)


@pytest.mark.slow
def test_a_run_that_began_without_a_route_and_saved_nothing_starts_again(tmp_path, monkeypatch):
    algorithm = local_sgd.build(ORACLE, num_workers=4)
    with monkeypatch.context() as patched:
        patched.delattr(local_sgd, "ROUTE")
        checked(algorithm, run_dir=tmp_path / "whole")
    (tmp_path / "killed").mkdir()
    (tmp_path / "whole/config.json").rename(tmp_path / "killed/config.json")
    assert "without this check" in words(checked(algorithm, run_dir=tmp_path / "killed"))
