"""The forms that a GPU gives to the workers' layers compute what JAX computes."""

from types import SimpleNamespace

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from trees import assert_close

from elastic_jax import _engine, oracles
from elastic_jax._core import platforms
from elastic_jax._engine import attention, choices, jaxprs, stacked_layers
from elastic_jax.problems import transformer

FORMS = pytest.mark.parametrize("form", stacked_layers.FORMS)
CONVOLUTIONS = {
    "strided": ((2, 7, 6, 3), (3, 3, 3, 5), {"window_strides": (2, 2), "padding": "SAME"}),
    "dilated": ((2, 9, 8, 1), (2, 3, 1, 8), {"window_strides": (1, 2), "padding": "VALID", "rhs_dilation": (2, 1)}),
    "transposed": (
        (2, 4, 4, 2),
        (3, 3, 2, 3),
        {"window_strides": (1, 1), "padding": [(2, 1), (0, -1)], "lhs_dilation": (2, 2)},
    ),
    "channels first": (
        (2, 3, 9),
        (4, 3, 3),
        {"window_strides": (2,), "padding": "SAME", "dimension_numbers": ("NCH", "OIH", "NCH")},
    ),
    "depthwise": ((2, 5, 5, 4), (3, 3, 1, 4), {"window_strides": (1, 1), "padding": "SAME", "feature_group_count": 4}),
}


def normal(seed, *shape):
    return np.random.default_rng(seed).normal(size=shape)


def assert_rewritten_equals_plain(function, arguments, **chosen):
    """Compare under a `vmap` over workers, inside one over seeds that share their last argument."""

    def stacked(rewrite):
        return jax.jit(jax.vmap(jax.vmap(rewrite(function)), (0, None)))(*arguments)

    with choices.trying(**chosen):
        found = stacked(stacked_layers.rewrite)
    assert_close(found, stacked(lambda same: same), atol=1e-10)


@FORMS
@pytest.mark.parametrize("case", CONVOLUTIONS)
def test_a_form_gives_both_gradients_of_a_convolution(form, case):
    images, kernel, settings = CONVOLUTIONS[case]

    def loss(kernel, images):
        given = {"dimension_numbers": ("NHWC", "HWIO", "NHWC"), **settings}
        return jnp.sin(lax.conv_general_dilated(images, kernel, **given)).sum()

    arguments = normal(0, 2, 3, *kernel), normal(1, 3, *images)
    assert_rewritten_equals_plain(jax.value_and_grad(loss, (0, 1)), arguments, convolutions=form)


class Net(nn.Module):
    @nn.compact
    def __call__(self, images):
        hidden = nn.BatchNorm(use_running_average=False)(nn.remat(nn.Conv)(8, (3, 3))(images))
        hidden = nn.max_pool(nn.Dropout(0.3, deterministic=False)(nn.relu(hidden)), (2, 2), (2, 2))
        return nn.Conv(8, (3, 3), 2)(hidden)


def users_gradients():
    """Return the call of an oracle whose model has batch statistics and dropout."""

    def loss(params, images, key):
        return jnp.sin(Net().apply({"params": params}, images, rngs={"dropout": key}, mutable=True)[0]).mean()

    images, keys = normal(0, 3, 4, 8, 8, 3), jax.random.split(jax.random.key(0), 3)
    with jax.numpy_dtype_promotion("standard"):
        views = jax.vmap(Net().init)(keys, images)["params"]
    views = jax.tree.map(lambda leaf: leaf.astype(images.dtype), views)
    return lambda: oracles.from_loss(loss, takes_key=True)(keys, views, images, jnp.arange(3))


@FORMS
def test_a_users_model_gets_the_gradients_of_the_plain_loop(form):
    gradients = users_gradients()
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        with platforms.tracing_for("gpu"), choices.trying(convolutions=form):
            found = jax.jit(gradients)()
        with _engine.switched(False):
            expected = jax.jit(gradients)()
    assert_close(found, expected, atol=1e-10)


@pytest.mark.parametrize(("is_on", "expected"), [(True, 2), (False, 0)])
def test_the_workers_of_a_filters_gradient_are_groups_of_the_batch(is_on, expected):
    gradients = users_gradients()
    with (
        platforms.tracing_for("gpu"),
        _engine.switched(is_on),
        choices.trying(narrow_convolutions=None, wide_pixels=0),
        jax.numpy_dtype_promotion("standard"),
    ):
        program = jax.make_jaxpr(gradients)().jaxpr
    assert sum(each.params.get("batch_group_count") == 3 for each in jaxprs.equations(program)) == expected


@pytest.mark.parametrize("smoothing", [0.0, 0.1])
def test_targets_that_are_picked_by_comparing_give_the_same_loss(smoothing):
    logits, targets = normal(0, 2, 3, 7), np.int32([[4, 6, 0], [5, 1, 2]])

    def loss(logits):
        return transformer.of_tokens(logits, targets, label_smoothing=smoothing, tokens_per_target=2.5)["loss"].sum()

    with choices.trying(picks_by_comparing=True):
        found = jax.value_and_grad(loss)(logits)
    assert_close(found, jax.value_and_grad(loss)(logits), atol=1e-12)


def test_the_gradient_of_a_dense_layer_is_a_product_of_matrices():
    def loss(kernel, tokens):
        return jnp.sin(jnp.tensordot(tokens, kernel, 1)).sum()

    arguments = normal(0, 2, 3, 4, 2, 5), normal(1, 3, 6, 7, 4)
    assert_rewritten_equals_plain(jax.grad(loss), arguments, multiplies_matrices=True)
    with choices.trying(multiplies_matrices=True):
        program = jax.make_jaxpr(stacked_layers.rewrite(jax.grad(loss)))(arguments[0][0, 0], arguments[1][0])
    *_, last = (each for each in jaxprs.equations(program.jaxpr) if each.primitive.name == "dot_general")
    assert [factor.aval.ndim for factor in last.invars] == [2, 2]


@pytest.mark.parametrize("strategy", ["vmap", "map"])
def test_a_gradient_can_be_differentiated_again(strategy):
    """As for a hypergradient through a step."""

    def loss(kernel, images):
        return jnp.sin(lax.conv(images, kernel, (1, 1), "VALID")).sum()

    def norm(views):
        keys = jax.random.split(jax.random.key(0), 2)
        oracle = oracles.from_loss(loss, strategy=strategy)
        return jnp.sum(oracle(keys, views, normal(0, 2, 3, 8, 4, 4), jnp.arange(2))[1] ** 2)

    views = normal(1, 2, 8, 8, 2, 2)
    with platforms.tracing_for("gpu"):
        found = jax.jit(jax.grad(norm))(views)
    with _engine.switched(False):
        assert_close(found, jax.jit(jax.grad(norm))(views), rtol=1e-9)


@pytest.mark.parametrize(
    ("flags", "is_fused"),
    [("", True), ("--xla_gpu_deterministic_ops=false", True), ("--xla_gpu_deterministic_ops=true", False)],
)
def test_deterministic_runs_do_without_cudnns_attention(flags, is_fused, monkeypatch):
    queries = jnp.zeros((1, 2, 1, 8), jnp.bfloat16)
    monkeypatch.setenv("XLA_FLAGS", flags)
    monkeypatch.setattr(attention, "FIRST_JAX", (0,))
    monkeypatch.setattr(jax, "local_devices", lambda: [SimpleNamespace(compute_capability="9.0")])
    assert attention._has_kernel(queries) == is_fused
