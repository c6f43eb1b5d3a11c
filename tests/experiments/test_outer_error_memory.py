"""Saved bits are read off between measurements, and all results are written."""

import dataclasses
import functools
import json

import contract
import numpy as np
import pytest

from experiments import outer_error_memory as experiment
from experiments.parts import record

pytestmark = pytest.mark.slow


def test_saved_bits_are_those_that_uncompressed_training_needs_for_the_same_loss():
    """It reaches a loss of 4 halfway between 20 and 80 bits on a logarithmic scale, after which it gets worse again."""
    full = {"bits": np.array([[0.0, 20.0, 80.0, 320.0]] * 2), "loss": np.array([[9.0, 5.0, 3.0, 3.5]] * 2)}
    row = {"bits": np.array([[0.0, 2.0]] * 2), "loss": np.array([[9.0, 4.0]] * 2)}
    assert experiment.saved(row, full).middle == pytest.approx(40 / 2)


def test_all_is_written_and_finished_pieces_are_kept(tmp_path, as_users_run):
    config = dataclasses.replace(experiment.SIZES["smoke"], num_steps=4, num_points=2, num_train=200, num_seeds=2)
    answer = contract.checked(experiment, config, tmp_path)
    assert len(answer.claims) > 0
    without_trials = [path for path in tmp_path.glob("pieces/*.npz") if "_at_" not in path.name]
    assert len(without_trials) == 2 * 8 * (1 + 2)


def test_a_folder_from_before_the_mean_over_senders_continues_with_the_mean_over_workers(tmp_path, monkeypatch):
    def trainer(config, *, seed, ways):
        raise InterruptedError(ways["plain, β = 0.95"].build.keywords["mean_over"])

    monkeypatch.setattr(experiment, "Trainer", trainer)
    start = functools.partial(experiment.main, experiment.SIZES["smoke"], size="smoke", run_dir=tmp_path)
    with pytest.raises(InterruptedError, match="senders"):
        start()
    stored = json.loads((tmp_path / "config.json").read_text(encoding="utf-8"))
    del stored["mean_over"]
    (tmp_path / "config.json").write_text(json.dumps(stored), encoding="utf-8")
    for _ in range(2):  # the first start rewrites the record
        with (
            pytest.warns(UserWarning, match=r"mean_over = 'workers' .*continues"),
            pytest.raises(InterruptedError, match="workers"),
        ):
            start()


def test_a_folder_with_the_mean_over_senders_is_not_mixed_with_the_other_mean(tmp_path):
    record.open_folder(tmp_path, experiment.Config(), size="small")
    with pytest.raises(ValueError, match=r"mean_over = senders .* workers"):
        record.open_folder(tmp_path, experiment.Config(mean_over="workers"), size="small")
