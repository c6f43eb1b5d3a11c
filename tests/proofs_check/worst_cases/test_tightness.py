"""Worst-case instances for the bounds are found and reproducible, and `tighten` says no more than it has shown."""

import itertools
import json
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from commands import exit_status

from elastic_jax import compressors
from proofs_check import cases, claims, hardest, planted, settings
from proofs_check.theory.compression import specimens
from proofs_check.theory.consistency import error_feedback, late_messages
from proofs_check.theory.identities.unsent_memory import has_error_feedback
from proofs_check.worst_cases import saved
from proofs_check.worst_cases.bounds import instances, kinds, search, verdicts
from proofs_check.worst_cases.bounds.search import SearchSizes

pytestmark = pytest.mark.slow


FILES = sorted(instances.FOUND.glob("*.npz"))
SMALL = SearchSizes(num_screened=6, num_climbed=2, num_ascents=30)
LATE = "asynchronous_sgd (a constant delay)"


WITHOUT = {
    ("gradients", "adasync_sgd"),
    ("gradients", "adsaga_sgd"),
    ("gradients", "delay_adaptive_sgd"),
    ("gradients", "fedbuff_sgd"),
    ("gradients", "k_async_sgd"),
    ("gradients", "k_batch_async_sgd"),
    ("gradients", "lossy_sgd"),
    ("gradients", "parameter_server_sgd"),
    ("gradients", "swarm_sgd"),
    ("noise of two", "crash_sgd (crashes, stand-ins)"),
}
"""Settings without an instance: their bounds are averages, or with two workers every view is x_t."""


def test_every_setting_with_a_bound_has_an_instance_or_a_reason():
    """Only for variants that were searched. Use `elastic-jax tighten` for a new one."""
    found = {(each.kind, each.setting) for each in map(instances.load, FILES)}
    searched = {setting.partition(" ")[0] for _, setting in found | WITHOUT}
    wanted = {(kind, setting) for kind in kinds.KINDS for setting in search.settings(kind)}
    assert {each for each in wanted - found if each[1].partition(" ")[0] in searched} == WITHOUT
    assert {(each.kind, each.setting) for each in map(instances.load, FILES)} <= {
        (kind, setting) for kind in kinds.KINDS for setting in search.settings(kind)
    }


def test_every_saved_instance_reproduces_its_ratio():
    """Its file has everything that is needed to run it again. No instance exceeds its bound."""
    for path in FILES:
        instance = instances.load(path)
        assert instances.replay(instance) == pytest.approx(instance.ratio, rel=1e-9), path.stem
        assert 0 < instance.ratio <= 1 + search.ROUNDING, path.stem


def test_saving_and_loading_preserves_an_instance(tmp_path):
    """All fields are equal, including every bit of the gradients."""
    first = instances.load(FILES[0])
    loaded = instances.load(first.save(tmp_path / "new"))
    assert loaded._replace(variables={}) == first._replace(variables={})
    for name, value in first.variables.items():
        np.testing.assert_array_equal(loaded.variables[name], value)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "ratio", "seed"), [("gradients_crash_sgd", 1, 176), ("noise_of_two_lossy_sgd_drops_stand_ins", 8 / 9, 117)]
)
def test_files_without_a_format_give_the_same_ratio(name, ratio, seed, tmp_path):
    """An earlier version wrote them. The first has its crash in the step that `jax.random.key(176)` decides."""
    path = Path(__file__).parents[2] / "stored/bounds_without_format" / f"{name}.npz"
    instance = instances.load(path)
    assert (instance.seed, instance.ratio, instances.replay(instance)) == pytest.approx((seed, ratio, ratio), rel=1e-9)
    statement = instances.statement(instance.kind, instance.setting, instance.step_size)
    for each in (instance.as_saved(), saved.load(instance.save(tmp_path))):
        sides = saved.run(statement, each)
        assert (sides.left / sides.right).mean(axis=0)[instance.step, instance.worker] == pytest.approx(ratio, rel=1e-9)


def test_a_counterexample_to_a_statement_of_ones_own_is_not_taken_for_an_instance(tmp_path):
    path = saved.save(saved.load(FILES[0])._replace(statement="mine", notes={}), tmp_path)
    with pytest.raises(ValueError, match=r"counterexample.*'mine'"):
        instances.load(path)


def test_which_bounds_are_reached():
    """An instance reaches each bound up to 1e-9, or 0.99 of it if only the limit of long runs does."""
    ratios = {(each.kind, each.setting): each.ratio for each in map(instances.load, FILES)}
    for variant in (
        "asynchronous_sgd",
        "crash_sgd",
        "delayed_sgd",
        "elastic_scheduling_sgd",
        "lossy_sgd",
        "shared_memory_sgd",
    ):
        largest = max(
            ratio for (kind, name), ratio in ratios.items() if kind == "gradients" and name.startswith(variant)
        )
        assert largest == pytest.approx(1, abs=1e-9), variant
    for setting in (
        "synchronous_sgd (shrunk messages with memory)",
        "asynchronous_sgd (delays, shrunk messages with memory)",
    ):
        assert ratios["gradients", setting] > search.TIGHT
    for setting in (
        "asynchronous_sgd (a delay of one, stand-ins)",
        "elastic_scheduling_sgd (a barrier for none, stand-ins)",
    ):
        assert ratios["noise of two", setting] > search.TIGHT


def test_gradient_ascent_improves_random_starts():
    """Random gradients are far from the bound, and ascent from there comes close to it."""
    kind = kinds.KINDS["gradients"]
    algorithm = instances.build("gradients", LATE, instances.STEP_SIZE)
    starts = jax.tree.map(lambda leaf: jnp.asarray(leaf[2:]), kind.starts(3, np.random.default_rng(0)))
    before = kinds.distances_sq(kind, algorithm, kind.allowed({"gradients": starts["gradients"][0]}), 0).max()
    _, after = search._climb(starts, jnp.zeros(1, int), kind, algorithm, 60)
    limit = instances.bound(kind, algorithm)
    assert before / limit < 0.7
    assert after.max() / limit > 0.95


def test_the_search_is_repeatable_and_stays_below_the_bound():
    """Two searches with the same seed find the same instance."""
    first, second = (search.best("gradients", LATE, sizes=SMALL) for _ in range(2))
    assert first.ratio == second.ratio == pytest.approx(1, abs=1e-9)
    assert first.seed == second.seed


def test_there_is_no_instance_for_a_bound_that_is_an_average():
    """A single schedule of the parameter server can exceed the mean over schedules, and the search says so."""
    assert "average" in search.best("gradients", "parameter_server_sgd", sizes=SMALL)


def test_messages_later_than_declared_exceed_the_bound():
    """Negative control: with delays of τ + 1 instead of τ, the ratio of the saved instance exceeds 1."""
    kind = kinds.KINDS["gradients"]
    instance = next(each for each in map(instances.load, FILES) if each.setting == LATE)
    algorithm = instances.build("gradients", LATE, instance.step_size)
    variables = jax.tree.map(jnp.asarray, dict(instance.variables))
    later = kinds.distances_sq(kind, planted.later_delays(algorithm), variables, jnp.asarray(instance.seed))
    assert later.max() / instances.bound(kind, algorithm) > 1.5


def test_the_bound_for_error_feedback_is_nearly_attained_by_the_worst_compressor():
    """The ratio is close to 1 for b(γ), but not for the larger constant of the paper."""
    checks = [
        check
        for case in hardest.stored(has_error_feedback)
        for check in claims.judged(error_feedback.ID, error_feedback.CLAIMS, case)
        if "shrunk" in check.setting
    ]
    ratios = {check.name: check.ratio for check in checks}
    assert {check.verdict for check in checks} == {"holds"}
    assert ratios["b(γ) M"] > search.TIGHT
    assert ratios["paper"] < 0.7


def test_quick_proofs_use_a_single_instance():
    """With `is_quick`, each statement gets only one."""
    with cases.sizes(is_quick=True):
        assert len(list(hardest.stored(late_messages.has_only_delays))) == 1


@pytest.mark.parametrize("lost", [0.1, 0.75])
def test_a_shrinking_compressor_loses_exactly_its_declared_fraction(lost, key):
    """It satisfies ‖C(w) - w‖² = γ ‖w‖² for every message."""
    compressor, message = specimens.shrinking(lost), jnp.asarray([3.0, -1.0, 0.5])
    error = compressors.compress(compressor, key, message) - message
    assert float(error @ error) == pytest.approx(lost * float(message @ message), rel=1e-12)
    assert compressors.residual_fraction(compressor, message) == pytest.approx(lost)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"kind": "luck"}, "kind = 'luck'"),
        ({"setting": "luck"}, "setting = 'luck'"),
        ({"sizes": SMALL._replace(num_ascents=0)}, "num_ascents = 0"),
        ({"sizes": SMALL._replace(num_climbed=7)}, "num_climbed = 7"),
    ],
)
def test_errors_name_invalid_arguments(given, message):
    """They also show the value."""
    with pytest.raises(ValueError, match=message):
        search.best(**{"kind": "gradients", "setting": LATE, "sizes": SMALL} | given)


# `tighten VARIANT` says no more than it has shown, on variants whose bounds are known to be true or false.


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
FEW = search.SearchSizes(num_screened=3, num_climbed=1, num_ascents=2)


def written(folder, factor="1", shift="0"):
    path = folder / f"twisted_{next(NUMBERS)}_sgd.py"
    path.write_text(VARIANT.replace("(FACTOR)", f"({factor})").replace("(SHIFT)", f"({shift})"), encoding="utf-8")
    return str(path)


def judged(folder, *twist):
    with settings.only(written(folder, *twist)) as name:
        return verdicts.judged(search.best("gradients", name, sizes=FEW))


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
        pytest.param(["jnp.where(jnp.abs(x) > 1e3, 2.0, 1.0)"], "program is not", marks=pytest.mark.ci),
        (["1 + info.losses[:, None]"], "program is not"),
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
    (reason,) = found.not_exact
    assert found.verdict == "not refuted"
    assert "depend on x_0" in reason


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
