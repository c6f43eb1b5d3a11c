"""The presets take the same steps as PyTorch and Flower. `make test-peers` installs both; without them, tests skip."""

import importlib.util

import calls
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import side_by_side

from elastic_jax import oracles, presets, run

pytestmark = pytest.mark.slow


def needs(*packages):
    missing = [package for package in packages if importlib.util.find_spec(package) is None]
    return pytest.mark.skipif(bool(missing), reason=f"needs {' and '.join(missing)}: run `make test-peers`")


PEERS = dict.fromkeys(calls.PYTORCH, needs("torch")) | dict.fromkeys(calls.FLOWER, needs("torch", "flwr"))


@pytest.mark.parametrize("name", [pytest.param(name, marks=mark) for name, mark in PEERS.items()])
def test_all_workers_have_the_peers_parameters_in_every_step(name):
    assert side_by_side.difference(name) <= side_by_side.CASES[name].tolerance


@pytest.mark.parametrize(
    ("name", "control"),
    [
        pytest.param(name, control, marks=PEERS[name], id=f"{name}-{number}")
        for name, case in side_by_side.CASES.items()
        for number, control in enumerate(case.controls)
    ],
)
def test_a_similar_call_has_other_parameters(name, control):
    """Negative controls: an optimiser for each worker, an exchange that is one step off, equal weights, ..."""
    case = side_by_side.CASES[name]
    assert side_by_side.difference(name, side_by_side.build(control)) > case.controls_differ_by


@needs("torch")
def test_clipping_differs_only_by_the_term_that_pytorch_adds_to_the_norm():
    def clip(grads, _):
        return optax.tree.scale(jnp.minimum(1, 0.5 / (optax.tree.norm(grads) + 1e-6)), grads)

    optimizer = optax.chain(optax.stateless(clip), optax.sgd(0.1))
    algorithm = presets.ddp(oracles.from_loss(side_by_side.loss), num_workers=4, optimizer=optimizer)
    assert side_by_side.difference("ddp_clipping", algorithm) <= calls.ROUNDING


@needs("torch")
def test_the_stored_parameters_of_a_run_are_those_of_rank_0():
    """The run ends between two averagings, where `result.params` is a mean that no worker has."""
    inputs, targets, start = side_by_side.problem()
    algorithm = side_by_side.build(calls.PYTORCH["post_local_adamw"].ours)
    result = run.run(algorithm, start, zip(inputs, targets, strict=True), num_steps=20, key=jax.random.key(0))
    theirs = side_by_side.by_pytorch()["post_local_adamw"][0][20, 0]
    assert np.abs(side_by_side.flat(result.stored_params) - theirs).max() <= calls.ROUNDING
    assert np.abs(side_by_side.flat(result.params) - theirs).max() > calls.ANOTHER_METHOD


def test_the_stored_table_has_these_calls():
    """The differences depend on the machine, so they need only be within each case's tolerance."""
    table = side_by_side.TABLE.read_text(encoding="utf-8")
    stated = side_by_side.stated(table)
    assert len(stated) == len(side_by_side.CASES), "run `make peers-table`"
    differences = dict(zip(side_by_side.CASES, stated, strict=True))
    assert side_by_side.as_csv(differences) == table, "run `make peers-table`"
    assert [name for name, case in side_by_side.CASES.items() if float(differences[name]) > case.tolerance] == []
