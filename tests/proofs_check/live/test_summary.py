"""A run gets one B, of all its steps, and an answer in words."""

import json
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import proofs_check
from elastic_jax import metrics, oracles
from elastic_jax.algorithms import local_sgd, parameter_server_sgd

pytestmark = pytest.mark.usefixtures("as_users_run")

ORACLE = oracles.from_loss(lambda x, target: jnp.sum((x - target.astype(x.dtype)) ** 2) / 2)


def checked(algorithm, dtype="float32", num_steps=25, **options):
    targets = np.random.default_rng(0).normal(size=(algorithm.num_workers, 3))
    key = jax.random.key(0)
    return proofs_check.check_run(algorithm, jnp.ones(3, dtype), targets, num_steps=num_steps, key=key, **options)


def words(summary):
    return " ".join(str(summary).split())


@pytest.mark.ci
def test_b_is_that_of_all_steps_also_in_a_resumed_run(tmp_path):
    """Every tenth step comes just after an averaging, where the distance is 0."""
    algorithm, measured = local_sgd.build(ORACLE, num_workers=4, period=5), {"all": metrics.consistency_distance_sq(1)}
    checked(algorithm, num_steps=15, metrics=measured, run_dir=tmp_path)
    summary = checked(algorithm, num_steps=21, metrics=measured, run_dir=tmp_path)
    distances = np.sqrt(summary.result.history["all"][1])
    np.testing.assert_allclose(summary.distances[1:], distances[1:].reshape(2, 10, 4).max(axis=1), rtol=1e-5)
    assert summary.constant == pytest.approx(distances.max() / 0.1)
    assert f"In all 21 steps, ‖x − v‖ ≤ αB with B = {summary.constant:.3g}. The theory allows" in words(summary)
    assert words(summary).endswith("so this run is elastically consistent. 7 checks hold, 3 do not apply.")
    assert max(map(len, str(summary).splitlines())) <= 80
    assert json.loads((tmp_path / "proofs.json").read_text(encoding="utf-8"))["consistency"]["bound"] == summary.bound
    assert (tmp_path / "consistency.png").stat().st_size > 10_000


def test_a_run_without_a_bound_says_why():
    summary = checked(local_sgd.build(ORACLE, num_workers=4, optimizer=optax.adam(0.1)))
    assert "There is no B: the optimiser is not SGD" in words(summary)
    server = parameter_server_sgd.build(ORACLE, num_workers=40, step_size=0.01)
    summary = checked(server, seeds=2, metrics={"B": metrics.consistency_constant(100)})
    assert summary.constant == pytest.approx(summary.result.history["B"][1].max())
    assert "the bound is an average" in words(summary)


def test_a_run_above_its_bound_is_not_called_consistent():
    algorithm = local_sgd.build(ORACLE, num_workers=4)
    understated = algorithm._replace(consistency_bound=lambda constants, _: 1e-4 * constants.grad_second_moment)
    with pytest.warns(UserWarning, match="EC:X1 is violated"):
        assert "Views exceed what the theory allows" in words(checked(understated))


@pytest.mark.filterwarnings("ignore:the run never")
@pytest.mark.parametrize(("dtype", "verdict"), [("float32", "violated"), ("bfloat16", "undecided")])
def test_a_check_does_not_hold_where_rounding_hides_the_updates(dtype, verdict):
    """The planted bug: updates are never applied."""
    algorithm = local_sgd.build(ORACLE, num_workers=4, step_size=0.01)
    stuck = algorithm._replace(step=lambda key, state, data: (state, algorithm.step(key, state, data)[1]))
    (check,) = (each for each in checked(stuck, dtype, watch=None).verdicts if each.id == "EC:I1")
    assert (check.verdict, check.resolution >= 1) == (verdict, verdict == "undecided")


@pytest.mark.ci
def test_the_example_of_the_manual(capsys):
    page = (Path(__file__).parents[3] / "docs/proof_page.md").read_text(encoding="utf-8")
    exec(page.partition("```python\n")[2].partition("```")[0], {})
    assert "is elastically consistent" in words(capsys.readouterr().out)
