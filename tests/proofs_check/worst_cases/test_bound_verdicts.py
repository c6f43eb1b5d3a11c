"""`tighten VARIANT` says no more than it has shown, on variants whose bounds are known to be true or false."""

import itertools
import json

import pytest
from commands import exit_status

from proofs_check import settings
from proofs_check.worst_cases.bounds import search, verdicts

pytestmark = pytest.mark.slow

VARIANT = '''
"""Gradients that are one step old, whose distance α M is attained; each view is then FACTOR times as far from x_t."""

from functools import partial

import jax
import jax.numpy as jnp

from elastic_jax import base, delays, stacked
from elastic_jax.algorithms import delayed_sgd

SGD_LIMIT, State = None, delayed_sgd.State


def build(oracle, *, num_workers, step_size=0.1):
    plain = delayed_sgd.build(oracle, num_workers=num_workers, step_size=step_size, delays=delays.constant(1))

    def step(key, state, data, *, oracle):
        schedule, samples, _ = base.split_key(key)
        new, info = plain.step(key, state, data, oracle=oracle)
        params = stacked.broadcast(plain.global_params(state), num_workers)
        views = jax.tree.map(lambda x, v: x + (FACTOR) * (v - x) + (SHIFT), params, info.views)
        return new, info._replace(views=views)

    return plain._replace(step=partial(step, oracle=oracle))
'''
NUMBERS = itertools.count()
"""Each file is a module, and needs a name of its own."""
SMALL = search.Sizes(num_screened=3, num_climbed=1, num_ascents=2)


def written(folder, factor="1", shift="0"):
    path = folder / f"twisted_{next(NUMBERS)}_sgd.py"
    path.write_text(VARIANT.replace("(FACTOR)", f"({factor})").replace("(SHIFT)", f"({shift})"), encoding="utf-8")
    return str(path)


def judged(folder, *twist):
    with settings.only(written(folder, *twist)) as name:
        return verdicts.judged(search.best("gradients", name, sizes=SMALL))


@pytest.mark.parametrize(
    ("factor", "verdict", "ratio"),
    [pytest.param("1", "attained", 1, marks=pytest.mark.ci), ("0.9", "not refuted", 0.81), ("1.1", "exceeded", 1.21)],
)
def test_a_linear_variant_with_one_schedule_is_judged_exactly(factor, verdict, ratio, tmp_path):
    file = tmp_path / "found.json"
    status = exit_status("tighten", "--algorithm", written(tmp_path, factor), "--folder", tmp_path, "--json", file)
    [row] = json.loads(file.read_text())["instances"]
    assert status == (verdict == "exceeded")
    assert (row["verdict"], row["is_exact"], row["is_tight"]) == (verdict, True, verdict == "attained")
    assert (row["ratio"], row["limit"]) == pytest.approx((ratio, ratio), rel=1e-9)
    assert row["covers"] == {
        "num_steps": 40,
        "num_workers": 4,
        "dimensions": [4],
        "scales": [1, 1],
        "schedules": "the only schedule",
    }


@pytest.mark.parametrize(
    ("twist", "reason"),
    [
        pytest.param(
            ["jnp.where(jax.random.uniform(schedule) < 1e-7, 2.0, 1.0)"], "key of the schedule", marks=pytest.mark.ci
        ),
        (["jnp.where(jax.random.uniform(samples) < 1e-9, 2.0, 1.0)"], "key of the samples"),
        pytest.param(["jnp.where(jnp.abs(x) > 1e3, 2.0, 1.0)"], "program is not a sum", marks=pytest.mark.ci),
        (["1 + info.losses[:, None]"], "program is not a sum"),
        (["jnp.where(jnp.abs(x) > 1e3, 2.0, 1.0) if x.shape[1] == 4 else 1"], "other weights for d = 4"),
    ],
    ids=["a rare schedule", "a rare message", "a far threshold", "losses", "the dimension"],
)
def test_a_false_bound_that_all_runs_just_reach_is_not_called_attained(twist, reason, tmp_path):
    found = judged(tmp_path, *twist)
    assert found.instance.ratio == pytest.approx(1, abs=1e-9)
    assert (found.verdict, found.is_exact, found.limit) == ("not refuted", False, None)
    assert reason in "; ".join(found.not_exact)


def test_a_distance_that_grows_with_the_start_has_no_limit(tmp_path):
    """The first view is 0, which is x_0 in all instances."""
    found = judged(tmp_path, "1", "jnp.where(state.num_steps == 0, -x, 0.0)")
    assert (found.verdict, found.not_exact) == ("not refuted", ("the distances of its views depend on x_0",))


def test_one_draw_of_a_random_message_is_not_its_expectation(tmp_path):
    """The squared factor is 0 or 1.5, so that the mean is 0.75 of the bound, and some step of any run exceeds it."""
    found = judged(tmp_path, "jnp.where(jax.random.bernoulli(samples), 1.5**0.5, 0.0)")
    assert found.verdict == "not refuted"
    assert found.instance.ratio == pytest.approx(0.75, abs=0.05)


def test_an_excess_by_rounding_is_no_violation(tmp_path):
    """The shift is 0 but for rounding."""
    found = judged(tmp_path, "1", "jax.lax.optimization_barrier(v + 1e15) - 1e15 - v")
    assert found.instance.ratio > 1.001
    assert found.verdict == "not refuted"


def test_random_messages_can_exceed_a_bound(tmp_path):
    """The squared factor is 0 or 4."""
    assert judged(tmp_path, "jnp.where(jax.random.bernoulli(samples), 2.0, 0.0)").verdict == "exceeded"


def test_a_saved_instance_does_not_refute_a_bound_that_is_an_average():
    """Versions that did not know of an average have saved instances for it."""
    instance = search.best("gradients", "parameter_server_sgd (equal times)")._replace(setting="parameter_server_sgd")
    found = verdicts.judged(instance)
    assert found.verdict == "skipped"
    assert "average" in found.reason
