"""Leaves with delays of their own, weight prediction, and the compensation of late gradients."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import optax.contrib
import pytest

from elastic_jax import clocks, compensations, delays, oracles
from elastic_jax.algorithms import delayed_sgd, parameter_server_sgd, pipeline_sgd

pytestmark = pytest.mark.slow


PARAMS = {"first": jnp.ones((2, 3)), "last": jnp.ones(2)}
NUM_STEPS = 12


def loss(params, batch):
    """A loss in which the gradient of each leaf depends on both."""
    hidden = jnp.tanh(batch @ params["first"].T)
    return jnp.mean((hidden @ params["last"] - 0.3) ** 2)


ORACLE = oracles.from_loss(loss)
BATCHES = jnp.asarray(np.random.default_rng(0).standard_normal((NUM_STEPS, 2, 4, 3)))


def trained(algorithm, params=PARAMS, batches=BATCHES):
    """Return x_t before each step and after the last one, and the infos of all steps."""
    state, step, params_of_steps, infos = algorithm.init(jax.random.key(0), params), jax.jit(algorithm.step), [], []
    for batch in batches:
        params_of_steps.append(algorithm.global_params(state))
        state, info = step(jax.random.key(1), state, batch)
        infos.append(info)
    return [*params_of_steps, algorithm.global_params(state)], infos


def test_weight_prediction_extrapolates_the_last_step_of_each_leaf():
    """With f = (a + b - 4)²/2 and a one step late, its view at t = 2 is 1 + (1 - 0) = 2, and g = 2 + 1.75 - 4."""
    oracle = oracles.from_loss(lambda params, batch: 0.5 * (params["a"] + params["b"] - batch) ** 2)
    algorithm = pipeline_sgd.build(oracle, num_workers=1, step_size=0.25, leaf_delays={"a": 1, "b": 0}, prediction=1)
    params, _ = trained(algorithm, {"a": jnp.zeros(()), "b": jnp.zeros(())}, jnp.full((3, 1), 4.0))
    assert [float(each["a"]) for each in params] == [float(each["b"]) for each in params] == [0, 1, 1.75, 1.8125]


@pytest.mark.parametrize("make", [lambda: optax.sgd(0.1, momentum=0.9), lambda: optax.contrib.muon(0.1)])
def test_one_delay_for_all_leaves_is_delayed_sgd(make):
    """Both also declare the same bound and the same waiting times."""
    staged = pipeline_sgd.build(ORACLE, num_workers=2, optimizer=make(), leaf_delays=3, own_optimizers=True)
    whole = delayed_sgd.build(ORACLE, num_workers=2, optimizer=make(), delays=delays.constant(3), own_optimizers=True)
    for one, other in zip(*(trained(algorithm)[0] for algorithm in (staged, whole)), strict=True):
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-10), one, other)
    assert staged.communication == whole.communication


def test_late_leaves_are_late_gradients_with_muon():
    """Views are the parameters of a loop that passes gradients to the optimiser of each leaf as late as the leaf is."""
    late, optimizer = {"first": 2, "last": 0}, optax.contrib.muon(0.1, weight_decay=0.1)
    algorithm = pipeline_sgd.build(ORACLE, num_workers=1, optimizer=optimizer, leaf_delays=late)
    _, infos = trained(algorithm, batches=BATCHES[:, :1])

    params, gradients = dict(PARAMS), []
    opt_states = {name: optimizer.init({name: leaf}) for name, leaf in params.items()}
    for info, batch in zip(infos, BATCHES[:, 0], strict=True):
        gradients.append(jax.grad(loss)(params, batch))
        for name, delay in late.items():
            np.testing.assert_allclose(info.views[name][0], params[name], rtol=1e-10)
            if len(gradients) > delay:
                own, grads = {name: params[name]}, {name: gradients[-1 - delay][name]}
                with jax.numpy_dtype_promotion("standard"):
                    updates, opt_states[name] = optimizer.update(grads, opt_states[name], own)
                params[name] = params[name] + updates[name]


def test_delays_follow_from_paths_and_stages():
    """By names, stages are cut in the order of the numbers in paths, where 10 comes after 2."""
    layer = {"kernel": jnp.zeros((2, 2))}
    params = {"embedding": jnp.zeros((2, 2)), **{f"dense_{number}": layer for number in (1, 2, 10)}}

    def rows(**given):
        algorithm = pipeline_sgd.build(ORACLE, num_workers=1, leaf_order="names", **given)
        history = algorithm.init(jax.random.key(0), params).history
        return {path.partition("_")[2] or path: len(leaf) - 1 for path, leaf in _by_path(history).items()}

    expected = {"embedding": 3, "1/kernel": 2, "2/kernel": 1, "10/kernel": 0}
    assert rows() == rows(num_stages=4) == expected
    assert rows(leaf_delays=lambda path: 5 * path.startswith("dense_2/")) == {
        **dict.fromkeys(expected, 0),
        "2/kernel": 5,
    }
    stages = {"dense_10": 2, "dense": 1, "": 0}
    assert rows(num_stages=3, leaf_stages=stages) == {"embedding": 2, "1/kernel": 1, "2/kernel": 1, "10/kernel": 0}


def test_a_bias_is_in_the_stage_of_its_kernel():
    layers = [{"bias": jnp.zeros(width), "kernel": jnp.zeros((2, width))} for width in (4, 4)]
    params = {"layers_0": layers[0], "layers_1": layers[1], "norm": {"bias": jnp.zeros(2), "scale": jnp.zeros(2)}}
    history = pipeline_sgd.build(ORACLE, num_workers=1, leaf_order="names").init(jax.random.key(0), params).history
    late = {path: len(leaf) - 1 for path, leaf in _by_path(history).items()}
    assert late["layers_0/bias"] == late["layers_0/kernel"] > late["layers_1/bias"] == late["layers_1/kernel"]
    assert late["norm/bias"] == late["norm/scale"] == 3


def _by_path(tree):
    leaves = jax.tree_util.tree_flatten_with_path(tree)[0]
    return {jax.tree_util.keystr(path, simple=True, separator="/"): leaf for path, leaf in leaves}


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"leaf_delays": lambda path: -len(path)}, r"leaf_delays\('first'\) = -5 .* >= 0"),
        ({"leaf_stages": lambda _: 4}, r"leaf_stages\('first'\) = 4 .*\[0, 3\]"),
        ({"leaf_delays": {"last": 0}}, r"leaf_delays = {'last': 0} .*'first'.*''"),
        (
            {"leaf_stages": {"frist": 0, "": 3}},
            r"'frist' .*'first' to 'last'$",
        ),
    ],
)
def test_wrong_delays_are_reported_with_the_path_of_their_leaf(given, message):
    algorithm = pipeline_sgd.build(ORACLE, num_workers=1, **given)
    with pytest.raises(ValueError, match=message):
        algorithm.init(jax.random.key(0), PARAMS)


def test_only_one_way_to_give_delays():
    with pytest.raises(ValueError, match=r"num_stages = 3 .*leaf_delays="):
        pipeline_sgd.build(ORACLE, num_workers=1, leaf_delays=1, num_stages=3)


SQUARE = oracles.from_loss(lambda params, batch: 0.5 * (params - batch) ** 2)
LATE_BY_ONE = {
    "pipeline": lambda **given: pipeline_sgd.build(SQUARE, num_workers=1, leaf_delays=1, **given),
    "delayed": lambda **given: delayed_sgd.build(SQUARE, num_workers=1, delays=delays.constant(1), **given),
    "server": lambda **given: parameter_server_sgd.build(SQUARE, num_workers=2, clock=clocks.constant(), **given),
}


@pytest.mark.parametrize("build", LATE_BY_ONE.values(), ids=LATE_BY_ONE)
def test_gradients_are_compensated_before_the_optimizer(build):
    """With f = x²/2 and τ = λ = x_0 = 1, α = 1/2; then with λ = 1/√(q + 1e-7), q the mean of g²."""
    batches = jnp.zeros((3, 2))
    params, infos = trained(build(step_size=0.5, compensation=compensations.fixed(1.0)), jnp.ones(()), batches)
    assert [float(each) for each in params] == [1, 0.5, 0.25, 0.03125]
    assert [float(info.grads[0]) for info in infos] == [1, 1, 0.5]

    adaptive = build(step_size=0.5, compensation=compensations.adaptive(1.0, decay=0.5))
    expected, square = [1.0, 1.0], 0.0  # x_{-1} and x_0
    for _ in batches:
        gradient = expected[-2]
        square = 0.5 * square + 0.5 * gradient**2
        correction = gradient**2 * (expected[-1] - expected[-2]) / np.sqrt(square + 1e-7)
        expected.append(expected[-1] - 0.5 * (gradient + correction))
    np.testing.assert_allclose(trained(adaptive, jnp.ones(()), batches)[0], expected[1:], rtol=1e-12)


def test_compensated_gradients_keep_their_dtype():
    """Otherwise the optimiser's state would change its own after the first step."""
    algorithm = LATE_BY_ONE["delayed"](optimizer=optax.adam(0.1), compensation=compensations.adaptive())
    state = algorithm.init(jax.random.key(0), jnp.ones((), jnp.bfloat16))
    new_state, _ = jax.eval_shape(algorithm.step, jax.random.key(1), state, jnp.zeros(1, jnp.bfloat16))
    assert [leaf.dtype for leaf in jax.tree.leaves(new_state)] == [leaf.dtype for leaf in jax.tree.leaves(state)]


@pytest.mark.parametrize("compensation", [None, compensations.fixed(1.0)])
@pytest.mark.parametrize("build", LATE_BY_ONE.values(), ids=LATE_BY_ONE)
def test_optimizers_of_users_get_no_new_arguments(build, compensation):
    """Theirs may only accept the loss and the gradient, which they have always got."""

    def update(grads, state, params=None, *, value=None, grad=None):
        return -0.5 * grads, state

    optimizer = optax.GradientTransformationExtraArgs(optax.identity().init, update)
    params, _ = trained(build(optimizer=optimizer, compensation=compensation), jnp.ones(()), jnp.zeros((2, 2)))
    assert [float(each) for each in params] == [1, 0.5, 0 if compensation is None else 0.25]
