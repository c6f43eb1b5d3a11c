"""The rate with a schedule is judged on runs whose step sizes vary, and on no others."""

from pathlib import Path

import numpy as np
import pytest

from proofs_check import claims, settings
from proofs_check.theory.rates import varying_step_size

pytestmark = pytest.mark.slow


def test_every_step_has_another_step_size():
    run = next(varying_step_size.tried(("rational",))).trajectory
    taken = np.linalg.norm(run.updates[0, :, 0], axis=-1) / np.linalg.norm(run.grads[0, :, 0], axis=-1)
    np.testing.assert_allclose(taken, varying_step_size.STEP_SIZES)
    assert len(set(taken.round(6))) == run.num_steps


def test_a_variant_that_takes_no_schedule_is_skipped():
    with settings.only(str(Path(__file__).parents[2] / "laws" / "majority_vote_sgd.py")):
        assert {check.verdict for check in claims.checks(varying_step_size)} == {"skipped"}
