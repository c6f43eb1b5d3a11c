"""Worst-case instances for the bounds: the search finds them, and they are reproducible. A bug exceeds the bound."""

from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import compressors
from proofs_check import cases, claims, planted
from proofs_check.theory.compression import specimens
from proofs_check.theory.consistency import error_feedback, late_messages
from proofs_check.theory.identities.unsent_memory import has_error_feedback
from proofs_check.worst_cases import saved
from proofs_check.worst_cases.bounds import instances, kinds, search
from proofs_check.worst_cases.bounds.search import Sizes

FILES = sorted(instances.FOUND.glob("*.npz"))
SMALL = Sizes(num_screened=6, num_climbed=2, num_ascents=30)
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


@pytest.mark.slow
def test_every_setting_with_a_bound_has_an_instance_or_a_reason():
    """Only for variants that were searched. Use `elastic-jax tighten` for a new one."""
    found = {(each.kind, each.setting) for each in map(instances.load, FILES)}
    searched = {setting.partition(" ")[0] for _, setting in found | WITHOUT}
    wanted = {(kind, setting) for kind in kinds.KINDS for setting in search.settings(kind)}
    assert {each for each in wanted - found if each[1].partition(" ")[0] in searched} == WITHOUT
    assert {(each.kind, each.setting) for each in map(instances.load, FILES)} <= {
        (kind, setting) for kind in kinds.KINDS for setting in search.settings(kind)
    }


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "ratio", "seed"), [("gradients_crash_sgd", 1, 176), ("noise_of_two_lossy_sgd_drops_stand_ins", 8 / 9, 117)]
)
def test_files_without_a_format_give_the_same_ratio(name, ratio, seed, tmp_path):
    """An earlier version wrote them. The first has its crash in the step that `jax.random.key(176)` decides."""
    path = Path(__file__).parents[1] / "stored/bounds_without_format" / f"{name}.npz"
    instance = instances.load(path)
    assert (instance.seed, instance.ratio, instances.replay(instance)) == pytest.approx((seed, ratio, ratio), rel=1e-9)
    statement = instances.statement(instance.kind, instance.setting, instance.step_size)
    for each in (instance.as_saved(), saved.load(instance.save(tmp_path))):
        sides = saved.run(statement, each)
        assert (sides.left / sides.right).mean(axis=0)[instance.step, instance.worker] == pytest.approx(ratio, rel=1e-9)


def test_a_counterexample_to_a_statement_of_ones_own_is_not_taken_for_an_instance(tmp_path):
    path = saved.save(saved.load(FILES[0])._replace(statement="mine", notes={}), tmp_path)
    with pytest.raises(ValueError, match="is a counterexample to the statement 'mine'"):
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_the_search_is_repeatable_and_stays_below_the_bound():
    """Two searches with the same seed find the same instance."""
    first, second = (search.best("gradients", LATE, sizes=SMALL) for _ in range(2))
    assert first.ratio == second.ratio == pytest.approx(1, abs=1e-9)
    assert first.seed == second.seed


@pytest.mark.slow
def test_there_is_no_instance_for_a_bound_that_is_an_average():
    """A single schedule of the parameter server can exceed the mean over schedules, and the search says so."""
    assert "average" in search.best("gradients", "parameter_server_sgd", sizes=SMALL)


@pytest.mark.slow
def test_messages_later_than_declared_exceed_the_bound():
    """Negative control: with delays of τ + 1 instead of τ, the ratio of the saved instance exceeds 1."""
    kind = kinds.KINDS["gradients"]
    instance = next(each for each in map(instances.load, FILES) if each.setting == LATE)
    algorithm = instances.build("gradients", LATE, instance.step_size)
    variables = jax.tree.map(jnp.asarray, dict(instance.variables))
    later = kinds.distances_sq(kind, planted.later_delays(algorithm), variables, jnp.asarray(instance.seed))
    assert later.max() / instances.bound(kind, algorithm) > 1.5


@pytest.mark.slow
def test_the_bound_for_error_feedback_is_nearly_attained_by_the_worst_compressor():
    """The ratio is close to 1 for b(γ), but not for the larger constant of the paper."""
    checks = [
        check
        for case in instances.hardest(has_error_feedback)
        for check in claims.judged(error_feedback.ID, error_feedback.CLAIMS, case)
        if "shrunk" in check.setting
    ]
    ratios = {check.name: check.ratio for check in checks}
    assert {check.verdict for check in checks} == {"holds"}
    assert ratios["b(γ) M"] > search.TIGHT
    assert ratios["paper"] < 0.7


@pytest.mark.slow
def test_quick_proofs_use_a_single_instance():
    """With `is_quick`, each statement gets only one."""
    with cases.sizes(is_quick=True):
        assert len(list(instances.hardest(late_messages.has_only_delays))) == 1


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
