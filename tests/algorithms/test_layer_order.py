"""The order of the layers is that of the forward pass, for every variant that needs one; stored runs keep theirs."""

import inspect
import json
import warnings
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import algorithms, barriers, oracles, problems, run
from elastic_jax.algorithms import pipeline_sgd
from elastic_jax.problems import supervised
from proofs_check import live

pytestmark = pytest.mark.filterwarnings(r"error:.*layers.*guessed")
KEY = jax.random.key(0)
ORDERED = [
    name for name, module in algorithms.variants().items() if "leaf_order" in inspect.signature(module.build).parameters
]
NAMES = ["stem", "layer_2", "layer_10", "block_1", "head", "attention"]
EXAMPLES = np.random.default_rng(0).normal(size=(8, 2))


def delays(oracle, params, **given):
    """Return {path: τ}."""
    algorithm = pipeline_sgd.build(oracle, num_workers=1, **given)
    leaves = jax.tree_util.tree_leaves_with_path(jax.eval_shape(algorithm.init, KEY, params).history)
    return {jax.tree_util.keystr(path, simple=True, separator="/"): leaf.shape[0] - 1 for path, leaf in leaves}


def chain(names, wrap=lambda function: function):
    """Return a problem whose layers have these names, and whose loss begins with a penalty of all of them."""

    def loss(params, hidden):
        penalty = sum(jnp.sum(leaf**2) for leaf in jax.tree.leaves(params))
        for name in names:
            hidden = jnp.tanh(hidden @ params[name]["kernel"] + params[name]["bias"][None])
        return 1e-3 * penalty + jnp.mean((hidden - 0.3) ** 2)

    random = np.random.default_rng(1)
    params = {name: {"kernel": random.normal(size=(2, 2)), "bias": random.normal(size=2)} for name in sorted(names)}
    return supervised.build(init=lambda _: params, loss=wrap(loss), examples=EXAMPLES, num_workers=2, batch_size=2)


def build(name, oracle, **given):
    module = algorithms.variant(name)
    barrier = {"barrier": barriers.own_norm_sum(0.5)} if "barrier" in inspect.signature(module.build).parameters else {}
    return module.build(oracle, num_workers=2, **barrier, **given)


def trained(algorithm, problem, params=None, num_steps=6, **options):
    params = problem.init(KEY) if params is None else params
    return run.run(algorithm, params, problem.data, num_steps=num_steps, key=KEY, progress=False, **options)


FORWARD = {
    "mlp": ({}, ["Dense_0/", "Dense_1/", "Dense_2/"]),
    "cnn": ({"norm": "batch"}, ["Conv_0/", "Norm_0/", "Conv_1/", "Norm_1/", "Dense_0/"]),
    "resnet": ({"depth": 8}, ["Conv_0/", "Block_0/", "Block_1/", "Block_2/Conv_0", "Block_2/Conv_1", "Dense_0/"]),
    "wide_resnet": ({"depth": 10}, ["Conv_0/", "Block_0/", "Block_1/", "Block_2/", "Norm_0/", "Dense_0/"]),
    "language_model": (
        {"num_layers": 2},
        ["embedding/", "attention_0/", "dense_in_0/", "attention_1/", "dense_out_1/", "last_norm/"],
    ),
    "transformer": (
        {},
        ["embedding/", "encoder_0/Multi", "encoder_0/Dense_1", "encoder_norm/", "decoder_0/", "decoder_norm/"],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FORWARD)
def test_the_stages_of_our_models_follow_their_forward_pass(name):
    given, modules = FORWARD[name]
    problem = problems.problem(name).build(num_workers=1, **given)
    late = delays(problem.oracle, jax.eval_shape(problem.init, KEY), num_stages=16)
    of_modules = [sorted((τ for path, τ in late.items() if path.startswith(each)), reverse=True) for each in modules]
    found = [τ for each in of_modules for τ in each]
    assert all(of_modules)
    assert found == sorted(found, reverse=True)
    assert found[0] > found[-1]


@pytest.mark.parametrize(("seed", "wrap"), [(0, lambda function: function), (1, jax.jit), (2, jax.checkpoint)])
def test_stages_do_not_depend_on_names(seed, wrap):
    names = np.random.default_rng(seed).permutation(NAMES).tolist()
    problem = chain(names, wrap)
    late = delays(problem.oracle, problem.init(KEY), num_stages=6)
    for leaf in ("kernel", "bias"):
        assert [late[f"{name}/{leaf}"] for name in names] == [5, 4, 3, 2, 1, 0]


@pytest.mark.slow
@pytest.mark.parametrize("name", ORDERED)
def test_a_run_does_not_depend_on_the_names_of_its_layers(name):
    """Sorted, the names a, b, c are in the order of the forward pass. By names, the other run differs."""

    def kernels(names, **given):
        problem = chain(names)
        params = dict(zip(names, chain("abc").init(KEY).values(), strict=True))
        result = trained(build(name, problem.oracle, **given), problem, params)
        return np.stack([result.params[each]["kernel"] for each in names])

    expected = kernels("abc")
    np.testing.assert_allclose(kernels("cab"), expected, rtol=1e-12)
    assert not np.allclose(kernels("cab", leaf_order="names"), expected, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("name", ORDERED)
def test_a_guess_is_refused(name):
    problem = chain(["stem", "head"])

    def step(**given):
        algorithm = build(name, lambda *rows: problem.oracle(*rows), **given)
        jax.eval_shape(lambda params: algorithm.step(KEY, algorithm.init(KEY, params), problem.data), problem.init(KEY))

    with pytest.raises(ValueError, match=r"guessed.*head.*stem.*leaf_order='names'"):
        step()
    step(leaf_order="names")


@pytest.mark.slow
def test_only_a_guess_of_stages_is_refused():
    oracle, layer = oracles.from_loss(lambda *_: 0.0), {"bias": jnp.zeros(2), "kernel": jnp.zeros((2, 2))}
    with pytest.raises(ValueError, match=r"stage 1: layer_2; stage 3: layer_10.*leaf_stages"):
        delays(oracle, {"layer_2": layer, "layer_10": layer})
    for params in (jnp.zeros(2), layer, [layer, layer], [jnp.zeros(2)] * 4):
        delays(oracle, params)
    delays(oracle, {"a": layer, "b": layer}, num_stages=1)


@pytest.mark.slow
def test_a_name_matches_whole_numbers():
    params = {f"layer_{number}": {"kernel": jnp.zeros(2)} for number in (1, 10)}
    for stages in ({"layer_1": 0, "layer_10": 3}, {"layer_1": 0, "": 3}, {"1": 0, "10": 3}, {"layer_1/": 0, "": 3}):
        assert list(delays(print, params, leaf_stages=stages).values()) == [3, 0]


def without_the_argument(folder):
    """Make the records look like those of a version that did not have `leaf_order`."""

    def without(record):
        return {name: value for name, value in record.items() if name != "leaf_order"}

    for path in folder.rglob("config.json"):
        path.write_text(json.dumps(json.loads(path.read_text(), object_hook=without)))


@pytest.mark.slow
@pytest.mark.parametrize("name", ORDERED)
def test_a_stored_run_keeps_its_order(name, tmp_path):
    """The checks during training follow it, too."""
    problem = chain("cab")

    def after(num_steps, folder, **given):
        algorithm = build(name, problem.oracle, **given)
        checks = live.checks(algorithm, problem.init(KEY))
        result = trained(
            algorithm, problem, num_steps=num_steps, run_dir=folder, metrics={"checks": live.metric(checks)}
        )
        verdicts = live.verdicts(checks, result.history["checks"][1])
        assert [(each.id, each.worst) for each in verdicts if each.first_violated is not None] == []
        return result.params

    after(3, tmp_path, leaf_order="names")
    without_the_argument(tmp_path)
    with pytest.raises(run.ConfigMismatch, match="give leaf_order='names'"):
        after(9, tmp_path)
    resumed = after(9, tmp_path, leaf_order="names")
    jax.tree.map(np.testing.assert_array_equal, resumed, after(9, None, leaf_order="names"))
    after(9, None)


@pytest.mark.slow
def test_a_stored_run_whose_order_was_right_is_resumed_silently(tmp_path):
    problem = chain(["layer_2", "layer_10"])
    after = partial(trained, pipeline_sgd.build(problem.oracle, num_workers=2), problem, run_dir=tmp_path)
    after(num_steps=3)
    without_the_argument(tmp_path)
    with warnings.catch_warnings(action="error"):
        assert after(num_steps=6).num_steps == 6
