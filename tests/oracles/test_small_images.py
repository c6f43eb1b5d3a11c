"""The CPU's forms for small networks give the gradients of XLA's own kernels."""

import jax
import numpy as np
import pytest
from flax import linen as nn

from elastic_jax import _engine
from elastic_jax._engine import convolutions, small_images

pytestmark = pytest.mark.usefixtures("as_users_run")


class Net(nn.Module):
    padding: str = "VALID"
    window: tuple = (5, 5)
    pool: int = 2

    @nn.compact
    def __call__(self, hidden):
        for channels in (6, 16):
            hidden = nn.relu(nn.Conv(channels, self.window, padding=self.padding)(hidden))
            hidden = nn.max_pool(hidden, (self.pool, self.pool), (self.pool, self.pool))
        return hidden


def assert_as_without_the_engine(net, shape=(32, 28, 28, 1)):
    images = np.random.default_rng(0).normal(size=shape).round().astype(np.float32)
    images[:, :10] = 0  # a background, in which the pixels of a pooling window tie
    params = jax.tree.map(lambda leaf: leaf + 0.01, net.init(jax.random.key(0), images))
    results = []
    for is_on in (True, False):
        with _engine.switched(is_on):
            of_loss = jax.value_and_grad(lambda *given: (net.apply(*given) ** 2).mean(), argnums=(0, 1))
            results.append(jax.jit(lambda *given, f=of_loss: convolutions._call_canonical(f, *given))(params, images))
    for found, expected in zip(*map(jax.tree.leaves, results), strict=True):
        np.testing.assert_allclose(found, expected, atol=1e-4 * np.abs(expected).max())


def test_lenet():
    assert_as_without_the_engine(Net())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("net", "shape"),
    [
        (Net("SAME"), (16, 32, 32, 3)),
        (Net("SAME", (4, 6), 3), (32, 18, 27, 2)),
        (Net(((1, 3), (2, 0)), (7, 7)), (40, 26, 24, 1)),
        (Net(), (33, 29, 31, 1)),
    ],
)
def test_other_shapes(net, shape):
    assert_as_without_the_engine(net, shape)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["_convolve", "_add_shifted_rows", "_filter_gradient", "_pool", "_pool_gradient"])
def test_a_bug_in_each_form_is_noticed(form, monkeypatch):
    right = getattr(small_images, form)

    def wrong(*given, **named):
        return 1.01 * right(*given, **named)

    monkeypatch.setattr(small_images, form, wrong)
    for name, rule in small_images.RULES.items():
        if getattr(rule, "args", ()) == (right,):
            monkeypatch.setitem(small_images.RULES, name, type(rule)(rule.func, wrong))
    jax.clear_caches()
    with pytest.raises(AssertionError, match="Not equal to tolerance"):
        assert_as_without_the_engine(Net())
    jax.clear_caches()
