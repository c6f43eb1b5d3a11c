"""docs/compare.md, followed as it is written."""

import csv
import re
import shlex
import sys
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from commands import exit_status
from trees import assert_close

from elastic_jax import base, data, run, stacked
from elastic_jax.oracles import batches
from elastic_jax.run._launch import starting_points

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]
PAGE = (Path(__file__).parents[2] / "docs/compare.md").read_text(encoding="utf-8")
DATA, MODEL, COMMAND, SCRIPT = re.findall(r"```\w+\n(.*?)```", PAGE, re.DOTALL)


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    exec(DATA, {})
    Path("my_problem.py").write_text(MODEL, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    sys.modules.pop("my_problem", None)
    yield
    sys.modules.pop("my_problem", None)


def logits(params, inputs):
    norm, hidden, last = (params["params"][f"layers_{place}"] for place in (0, 1, 3))
    normed = jax.nn.standardize(inputs, epsilon=1e-6) * norm["scale"] + norm["bias"]
    return jax.nn.relu(normed @ hidden["kernel"] + hidden["bias"]) @ last["kernel"] + last["bias"]


def plain_loop(problem, key):
    """AdamW on one batch of all workers' examples; only the start and the draws are the library's."""
    optimizer, workers = optax.adamw(optax.cosine_decay_schedule(0.003, 240)), np.arange(8)

    def loss(params, inputs, labels):
        return optax.softmax_cross_entropy_with_integer_labels(logits(params, inputs), labels).mean()

    @jax.jit
    def step(params, state, key):
        keys = stacked.worker_keys(base.split_key(key).samples, workers)
        batch = batches.draw(keys, problem.data, workers, batch_size=32, takes_key=False)[0]
        updates, state = optimizer.update(jax.grad(loss)(params, *batch), state, params)
        return optax.apply_updates(params, updates), state

    (params,) = starting_points(problem.init, key)
    state = optimizer.init(params)
    for t in range(240):
        params, state = step(params, state, base.step_key(key, t))
    return params


@pytest.mark.ci
def test_the_command_gives_the_table_and_its_first_row_is_a_plain_optax_loop():
    assert exit_status(*shlex.split(COMMAND.replace("\\\n", ""))[1:]) == 0
    rows = list(csv.DictReader(Path("runs/families/comparison.csv").read_text(encoding="utf-8").splitlines()))
    shown = re.findall(r"^\| \w+ \| 0.003, cosine \| (\S+) \| (\S+) .*? \| (\S+) ", PAGE, re.MULTILINE)
    found = [
        [float(row["total_bits"]) / 1e6, float(row["test_accuracy"]), float(row["distance_in_updates"])] for row in rows
    ]
    np.testing.assert_allclose(found, np.array(shown, float), rtol=0.01)
    assert "decay_steps=1920" in rows[1]["step_size"]

    dataset, key = data.load("digits.csv"), jax.random.split(jax.random.key(-1))[1]
    problem = sys.modules["my_problem"].build(num_workers=8, dataset=dataset)
    trained = [plain_loop(problem, run.seed_key(key, seed)) for seed in range(3)]
    assert_close(run.load_params("runs/families/best/ddp", seed=2), trained[2], atol=2e-3)
    are_right = [logits(params, dataset.test_inputs).argmax(axis=1) == dataset.test_targets for params in trained]
    assert found[0][1] == pytest.approx(np.mean(are_right), abs=1e-3)  # one example of 1,065


def test_the_script_is_short_and_writes_a_table_and_a_figure():
    assert len(SCRIPT.splitlines()) <= 30
    exec(SCRIPT, names := {})
    assert [row.value.middle > 0.9 for row in names["rows"]] == [True] * 6
    assert Path("families.md").read_text(encoding="utf-8").endswith("\nseeds share the split\n")
    assert Path("families.pdf").stat().st_size
