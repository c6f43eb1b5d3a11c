"""Dropout and a user's split in `from_module`, and the VGG-11 of RelaySGD."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn

from elastic_jax import data, stacked
from elastic_jax.problems import classification, vgg

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]


class WithTrain(nn.Module):
    rate: float

    @nn.compact
    def __call__(self, x, train):
        return nn.Dense(10)(nn.Dropout(self.rate, deterministic=not train)(x.reshape(len(x), -1)))


class AlwaysOn(nn.Module):
    rate: float

    @nn.compact
    def __call__(self, x):
        return nn.Dense(10)(nn.Dropout(self.rate, deterministic=False)(x.reshape(len(x), -1)))


@pytest.mark.parametrize("module", [WithTrain, AlwaysOn])
def test_dropout_is_on_in_training_and_off_at_evaluation(module):
    digits = data.load("digits")
    same = digits._replace(train_inputs=digits.train_inputs[[0] * 8], train_targets=digits.train_targets[[0] * 8])
    dropping, plain = (
        classification.from_module(module(rate), num_workers=2, dataset=same, batch_size=4) for rate in (0.5, 0.0)
    )
    params = plain.init(jax.random.key(0))
    assert dropping.evaluate(params) == plain.evaluate(params)
    assert dropping.objective(params, dropping.data) == plain.objective(params, plain.data)
    given = jax.random.split(jax.random.key(0)), stacked.broadcast(params, 2), plain.data, jnp.arange(2)
    assert [len({*problem.oracle(*given)[0].tolist()}) for problem in (dropping, plain)] == [2, 1]


def test_a_split_of_the_users():
    owners = (data.load("digits").train_targets > 2).astype(int)
    problem = classification.from_module(AlwaysOn(0.0), num_workers=2, split="by_worker", labels=owners)
    assert problem.data.sizes.tolist() == np.bincount(owners).tolist()
    assert problem.data.examples[1][0].max() == 2
    with pytest.raises(ValueError, match="by_worker"):
        classification.from_module(AlwaysOn(0.0), num_workers=2, split="iid", labels=owners)


def test_the_vgg_of_relay_sgd_has_the_parameters_of_its_layers():
    images = np.zeros((10, 32, 32, 3), np.uint8)
    dataset = data.Dataset("own", images, np.arange(10), images, np.arange(10), 10)
    options = {"depth": 11, "norm": "none", "head": (512, 512), "dropout": 0.5}
    problem = vgg.build(num_workers=1, dataset=dataset, batch_size=2, **options)
    channels = np.array([3, 64, 128, 256, 256, 512, 512, 512, 512])
    expected = np.sum((9 * channels[:-1] + 1) * channels[1:]) + 513 * (512 + 512 + 10)
    assert stacked.num_elements(jax.eval_shape(problem.init, jax.random.key(0))) == expected
