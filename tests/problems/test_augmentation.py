"""Training images are random crops and flips of the originals, and weight decay is a term of the loss."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import data, stacked
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.problems import augmentation, cnn, wide_resnet

pytestmark = pytest.mark.slow


PADDING = 2
HEIGHT, WIDTH = 5, 6
IMAGE = np.arange(1, HEIGHT * WIDTH * 2 + 1, dtype=np.uint8).reshape(HEIGHT, WIDTH, 2)


def windows():
    """Return {bytes: (row, column, is flipped)} for all possible results from `IMAGE`."""
    padded = np.pad(IMAGE, ((PADDING, PADDING), (PADDING, PADDING), (0, 0)))
    found = {}
    for row in range(2 * PADDING + 1):
        for column in range(2 * PADDING + 1):
            crop = padded[row : row + HEIGHT, column : column + WIDTH]
            found[crop.tobytes()] = (row, column, 0)
            found[crop[:, ::-1].tobytes()] = (row, column, 1)
    return found


def test_every_crop_and_its_mirror_image_are_equally_likely(key):
    """No other image occurs. Each is expected 100 times, give or take five standard errors."""
    possible = windows()
    assert len(possible) == 2 * (2 * PADDING + 1) ** 2
    images = jnp.broadcast_to(IMAGE, (100 * len(possible), *IMAGE.shape))
    drawn = np.asarray(jax.jit(augmentation.crop_and_flip, static_argnames="padding")(key, images, padding=PADDING))
    assert drawn.dtype == np.uint8
    counts = dict.fromkeys(possible, 0)
    for image in drawn:
        counts[image.tobytes()] += 1
    assert min(counts.values()) > 50
    assert max(counts.values()) < 150


def test_a_single_image_is_refused(key):
    with pytest.raises(ValueError, match=r"images = uint8\[5, 6, 2\];.*four axes"):
        augmentation.crop_and_flip(key, IMAGE)


@pytest.fixture(scope="module")
def digits():
    return data.load("digits")


compiled = functools.cache(
    jit_fast_compile
)  # jitted as a whole: operations of a network take longer to compile one by one


def gradient(problem, params, number=0):
    """Return the loss and gradient of worker 0 for the key with this number."""
    keys = jax.random.split(jax.random.key(number), 1)
    views = jax.tree.map(lambda leaf: leaf[None], params)
    losses, grads = compiled(problem.oracle)(keys, views, problem.data, np.zeros(1, np.int32))
    return losses[0], jax.tree.map(lambda leaf: leaf[0], grads)


def test_weight_decay_is_a_term_of_the_objective_and_not_of_the_test_loss(digits):
    """The gradient gains λ x, and the loss of a worker and the objective gain λ/2 ‖x‖²."""
    plain, decaying = (cnn.build(num_workers=2, dataset=digits, channels=(4,), weight_decay=each) for each in (0, 0.3))
    params = jax.device_get(compiled(plain.init)(jax.random.key(0)))
    penalty = 0.15 * stacked.norm_sq(params)
    (loss, grads), (other_loss, other_grads) = gradient(plain, params), gradient(decaying, params)
    np.testing.assert_allclose(other_loss, loss + penalty, rtol=1e-6)
    expected = stacked.add(grads, stacked.scale(0.3, params))
    jax.tree.map(lambda one, other: np.testing.assert_allclose(one, other, atol=1e-6), other_grads, expected)
    objectives = [compiled(problem.objective)(params, problem.data) for problem in (plain, decaying)]
    np.testing.assert_allclose(objectives[1], objectives[0] + penalty, rtol=1e-6)
    assert plain.evaluate(params) == decaying.evaluate(params)
    assert decaying.constants.optimal_value is None


def test_each_key_gives_other_crops_and_the_objective_uses_none(digits):
    """Every batch holds all examples, so crops are the only randomness."""
    one = digits._replace(train_inputs=digits.train_inputs[:1], train_targets=digits.train_targets[:1])
    plain, augmented = (
        cnn.build(num_workers=1, dataset=one, batch_size=1, channels=(4,), is_augmented=each) for each in (False, True)
    )
    params = jax.device_get(compiled(plain.init)(jax.random.key(0)))
    assert len({float(gradient(plain, params, number)[0]) for number in range(5)}) == 1
    assert len({float(gradient(augmented, params, number)[0]) for number in range(5)}) == 5
    assert compiled(plain.objective)(params, plain.data) == compiled(augmented.objective)(params, augmented.data)


@pytest.mark.parametrize(
    ("given", "message"),
    [({"weight_decay": -0.1}, "weight_decay = -0.1"), ({"is_augmented": 1}, "is_augmented = 1")],
)
def test_invalid_augmentation_and_weight_decay_are_refused(given, message):
    with pytest.raises((TypeError, ValueError), match=message):
        wide_resnet.build(num_workers=2, **given)
