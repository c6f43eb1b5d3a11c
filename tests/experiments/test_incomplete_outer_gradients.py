"""Lost outer gradients count as 0, and the cost of a change is measured on paired seeds."""

import dataclasses

import contract
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import compressors
from experiments import incomplete_outer_gradients as experiment
from experiments.incomplete_outer_gradients import LOST, PRETRAINED, PRUNED, Setting
from experiments.parts.experiment import Results

pytestmark = pytest.mark.slow


def test_a_message_is_lost_whole_or_not_at_all():
    """Messages are lost with the given probability, and arrive unchanged otherwise."""
    message = {"a": jnp.arange(1.0, 4.0), "b": jnp.ones(2)}
    compressor = experiment.losing(0.3)
    keys = jax.random.split(jax.random.key(0), 2000)
    sent = jax.vmap(lambda key: compressors.compress(compressor, key, message))(keys)
    arrived = np.asarray(sent["b"][:, 0] == 1)
    np.testing.assert_array_equal(sent["a"], np.where(arrived[:, None], message["a"], 0))
    assert abs(arrived.mean() - 0.7) < 4 * (0.21 / 2000) ** 0.5
    assert compressor.bits(message) == 8 * (message["a"].nbytes + message["b"].nbytes)


def test_one_thing_is_changed_at_a_time():
    config = dataclasses.replace(experiment.Config(), pruned=(0.5,), lost=(0.1, 0.3), pretrained=(0.0,))
    assert experiment.settings(config) == [
        Setting(),
        Setting(PRUNED, 0.5),
        Setting(LOST, 0.1),
        Setting(LOST, 0.3),
        Setting(PRETRAINED, 0.0),
    ]
    assert set(experiment.PUBLISHED) <= set(experiment.settings(experiment.Config()))


@pytest.mark.parametrize(("factor", "holds"), [(0.9, True), (1.03, True), (1.06, False)])
def test_little_is_lost_if_the_whole_band_says_so(factor, holds):
    """Seeds are paired; they differ from each other by much more than the effect."""
    usual = np.array([3.0, 4.0, 5.0])
    changed = usual + np.log(factor) + np.array([0.0, 1e-3, -1e-3])
    rows = [{"changed": "", "value": 0.0, "loss": usual}, {"changed": LOST, "value": 0.5, "loss": changed}]
    (claim,) = experiment.claims(Results(rows), experiment.Config())
    assert claim.holds == holds
    assert claim.measured == pytest.approx(factor)
    assert "(published: 1.021)" in claim.claim


def test_all_is_written_and_what_was_trained_is_kept(tmp_path, as_users_run, monkeypatch):
    """Settings with equal pretraining share their starting point."""
    config = dataclasses.replace(
        experiment.SIZES["smoke"], num_steps=8, period=2, usual=0.25, pruned=(), width=8, num_seeds=2
    )
    answer = contract.checked(experiment, config, tmp_path)
    assert len(answer.claims) == 2
    assert sorted(path.name for path in (tmp_path / "pieces").glob("start*")) == ["start_2_0.npz", "start_2_1.npz"]
    assert len((tmp_path / "points.csv").read_text().splitlines()) == 1 + 3 * 2
    monkeypatch.setattr(experiment, "follow", pytest.fail)
    assert experiment.main(config, size="tiny", run_dir=tmp_path).claims == answer.claims
