"""Supervised problems: user-defined losses, image classifiers, and the transformer."""

import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import resnet_in_pytorch
from flax import linen as nn
from numpy.testing import assert_allclose, assert_array_equal
from trajectories import num_compilations

from elastic_jax import base, data, devices, problems, run, stacked
from elastic_jax.algorithms import synchronous_sgd
from elastic_jax.problems import (
    classification,
    cnn,
    flax_modules,
    mlp,
    normalization,
    resnet,
    sequences,
    supervised,
    transformer,
    vgg,
    wide_resnet,
)
from elastic_jax.problems.sequences import END, FIRST_WORD, PADDING

pytestmark = pytest.mark.slow


CIFAR = data.Dataset(
    "zeros",
    np.zeros((8, 32, 32, 3), np.uint8),
    np.zeros(8, np.int32),
    np.zeros((4, 32, 32, 3), np.uint8),
    np.zeros(4, np.int32),
    10,
)


@pytest.fixture(scope="module")
def digits():
    """Return a small part of the built-in digits, so that a pass over it is cheap."""
    every = data.load("digits")
    return every._replace(
        train_inputs=every.train_inputs[:301],
        train_targets=every.train_targets[:301],
        test_inputs=every.test_inputs[:50],
        test_targets=every.test_targets[:50],
    )


def num_parameters(problem):
    return stacked.num_elements(jax.eval_shape(problem.init, jax.random.key(0)))


# user-defined losses


def squared_error(params, batch):
    return jnp.mean((batch["input"] @ params - batch["target"]) ** 2)


def test_an_evaluation_that_was_compiled_ahead_is_not_compiled_again():
    """The compilation leaves problems alone that bring an evaluation of their own."""
    problem = problems.problem("mlp").build(num_workers=2)
    params = jax.block_until_ready(problem.init(jax.random.key(0)))
    before = num_compilations()
    supervised.compile_evaluation(problem, params)
    assert num_compilations() == before + 1
    scores = problem.evaluate(params)
    assert num_compilations() == before + 1
    assert scores["test_loss"] > 0
    supervised.compile_evaluation(problem._replace(evaluate=None), params)


@pytest.fixture(scope="module")
def regression():
    """Return eleven examples for three workers. Shards differ in size, so one row is padding."""
    rng = np.random.default_rng(0)
    examples = {"input": rng.normal(size=(11, 2)), "target": rng.normal(size=11)}
    problem = supervised.build(
        init=lambda _: jnp.ones(2),
        loss=squared_error,
        examples=examples,
        num_workers=3,
        batch_size=2,
        block_size=9,
    )
    return problem, examples


def test_the_objective_averages_over_workers_and_their_real_examples(regression):
    """A plain loop gives the same f(x) = (1/n) Σ_i (1/m_i) Σ_j loss(x, ξ_ij).

    Including the padding changes the result.
    """
    problem, _ = regression
    params = jnp.array([0.3, -2.0])
    of_workers, of_padded = [], []
    for worker, size in enumerate(problem.data.sizes.tolist()):
        rows = jax.tree.map(lambda leaf, worker=worker: np.asarray(leaf[worker]), problem.data.examples)
        losses = (rows["input"] @ np.asarray(params) - rows["target"]) ** 2
        of_workers.append(np.mean(losses[:size]))
        of_padded.append(np.mean(losses))
    assert sorted(problem.data.sizes.tolist()) == [3, 4, 4]
    assert_allclose(problem.objective(params, problem.data), np.mean(of_workers), rtol=1e-12)
    assert abs(np.mean(of_padded) - np.mean(of_workers)) > 1e-3


def test_every_example_belongs_to_one_worker(regression):
    """The real rows of all shards are the given examples, each once."""
    problem, examples = regression
    targets = [
        np.asarray(problem.data.examples["target"][worker, :size])
        for worker, size in enumerate(problem.data.sizes.tolist())
    ]
    assert_array_equal(np.sort(np.concatenate(targets)), np.sort(examples["target"]))


def test_batches_from_the_host_train_a_problem(regression):
    """With batch_size=None, a step gets the rows that are fed. With a number, the error says what to do."""
    problem, examples = regression
    given = {"init": lambda _: jnp.ones(2), "loss": squared_error, "examples": examples, "num_workers": 3}
    fed = supervised.build(**given, batch_size=None)
    batches = data.batches(examples, num_workers=3, batch_size=4)
    first = next(data.batches(examples, num_workers=3, batch_size=4))
    algorithm = synchronous_sgd.build(fed.oracle, num_workers=3, step_size=0.1)
    found = run.run(algorithm, jnp.ones(2), batches, num_steps=1, key=jax.random.key(0)).params
    together = {name: jnp.concatenate(list(map(jnp.asarray, rows))) for name, rows in first.items()}
    grad = jax.grad(squared_error)(jnp.ones(2), together)
    assert_allclose(found, 1 - 0.1 * grad, rtol=1e-12)
    assert_allclose(fed.objective(found, fed.data), problem.objective(found, problem.data), rtol=1e-12)
    algorithm = synchronous_sgd.build(problem.oracle, num_workers=3, step_size=0.1)
    with pytest.raises(TypeError, match=r"oracle.*batch_size=None"):
        run.run(algorithm, jnp.ones(2), batches, num_steps=1, key=jax.random.key(0))


def test_without_held_out_examples_evaluate_is_empty(regression):
    """`evaluate` returns {} for a problem that only has training examples."""
    assert regression[0].evaluate(jnp.zeros(2)) == {}


def test_a_random_loss_trains_with_keys_and_is_measured_without(key):
    """With `takes_key`, gradients on equal examples depend on the key, and the objective uses `measure`."""

    def noisy(params, batch, key):
        return jnp.mean(batch) * params + params * jax.random.normal(key)

    def exact(params, batch):
        return {"loss": batch * params}

    build = {"init": lambda _: jnp.ones(()), "loss": noisy, "examples": np.ones(4), "num_workers": 2}
    problem = supervised.build(takes_key=True, measure=exact, batch_size=2, **build)
    keys, workers = jax.random.split(key, 2), jnp.arange(2, dtype=jnp.int32)
    _, grads = jax.jit(problem.oracle)(keys, jnp.ones(2), problem.data, workers)
    assert grads[0] != grads[1]
    assert problem.objective(jnp.array(3.0), problem.data) == 3.0
    with pytest.raises(ValueError, match="takes_key = True needs measure="):
        supervised.build(takes_key=True, batch_size=2, **build)


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"dataset": CIFAR, "examples": np.ones(4)}, r"one of dataset.*examples"),
        ({}, r"one of dataset.*examples"),
        ({"examples": np.ones(9), "batch_size": 10}, r"batch_size = 10 .*\[1, 9\]"),
        ({"examples": np.ones(9), "batch_size": 4, "block_size": 0}, "block_size = 0"),
        ({"examples": np.ones(1), "batch_size": 1}, "num_workers = 2"),
    ],
)
def test_wrong_arguments_are_named(wrong, message):
    """The error names the argument and its valid values."""
    with pytest.raises(ValueError, match=message):
        supervised.build(init=jnp.zeros, loss=squared_error, num_workers=2, **wrong)


# the registry


@pytest.mark.parametrize(
    "name",
    ["mlp", "cnn", "lenet", "resnet", "wide_resnet", "vgg", "transformer"],
)
def test_every_model_builds_on_defaults(name):
    """Given only the number of workers, the problem's parts have matching shapes. Nothing is executed."""
    problem = problems.problem(name).build(num_workers=2)
    keys = jax.random.split(jax.random.key(0), 2)
    params = jax.eval_shape(problem.init, keys[0])
    views = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct((2, *leaf.shape), leaf.dtype), params)
    losses, grads = jax.eval_shape(problem.oracle, keys, views, problem.data, jnp.arange(2, dtype=jnp.int32))
    assert losses.shape == (2,)
    assert jax.tree.map(lambda leaf: (leaf.shape, leaf.dtype), grads) == jax.tree.map(
        lambda leaf: (leaf.shape, leaf.dtype), views
    )
    assert {leaf.dtype for leaf in jax.tree.leaves(params)} == {np.dtype(np.float32)}
    assert set(jax.eval_shape(problem.evaluate, params)) == {"test_loss", "test_accuracy"}
    assert jax.eval_shape(problem.objective, params, problem.data).shape == ()


# architectures


@pytest.mark.parametrize(
    ("depth", "published", "exact"), [(20, "0.27", 269722), (32, "0.46", 464154), (56, "0.85", 853018)]
)
def test_resnets_have_the_published_number_of_parameters(depth, published, exact):
    """The counts agree with He et al., arXiv 1512.03385, Table 6, in millions, and exactly with a sum by hand.

    Shortcuts have no parameters.
    """
    blocks = (depth - 2) // 6
    by_hand = 9 * 3 * 16 + 2 * 16 + 64 * 10 + 10
    for channels_in, channels in [(16, 16), (16, 32), (32, 64)]:
        by_hand += 9 * channels * (channels_in + (2 * blocks - 1) * channels) + 2 * blocks * 2 * channels
    count = num_parameters(resnet.build(num_workers=1, dataset=CIFAR, batch_size=1, depth=depth))
    assert count == by_hand == exact
    assert f"{count / 1e6:.2f}" == published


@pytest.mark.parametrize(("depth", "widen_factor", "published"), [(28, 10, "36.5"), (16, 8, "11.0"), (40, 1, "0.6")])
def test_wide_resnets_have_the_published_number_of_parameters(depth, widen_factor, published):
    """They agree with Zagoruyko and Komodakis, arXiv 1605.07146, Tables 4 and 5, in millions, from shapes alone."""
    problem = wide_resnet.build(
        num_workers=1, dataset=CIFAR, batch_size=1, depth=depth, widen_factor=widen_factor, norm="batch"
    )
    assert f"{num_parameters(problem) / 1e6:.1f}" == published


@pytest.mark.parametrize(("depth", "published"), [(11, 133), (13, 133), (16, 138), (19, 144)])
def test_vggs_have_the_published_number_of_parameters(depth, published):
    """With the source's three dense layers for ImageNet, they agree with arXiv 1409.1556, Table 2, in millions."""
    count = num_parameters(vgg.build(num_workers=1, dataset=CIFAR, batch_size=1, depth=depth, norm="none"))
    dense = sum((inputs + 1) * outputs for inputs, outputs in [(7 * 7 * 512, 4096), (4096, 4096), (4096, 1000)])
    assert round((count - (512 + 1) * 10 + dense) / 1e6) == published


def test_a_stage_of_a_vgg_ends_with_the_maximum_over_squares():
    """With layers that pass their input on, the logits are the maxima; the odd last row and column count, too."""
    kernel = np.zeros((3, 3, 1, 1))
    kernel[1, 1] = 1.0
    layers = {"Conv_0": {"kernel": kernel, "bias": np.zeros(1)}, "Dense_0": {"kernel": np.eye(4), "bias": np.zeros(4)}}
    image = np.array([[1.0, 5.0, 2.0], [3.0, 4.0, 6.0], [8.0, 7.0, -9.0]]).reshape(1, 3, 3, 1)
    assert_array_equal(vgg.VGG(11, (1,), 4, "none").apply({"params": layers}, image), [[5.0, 6.0, 8.0, 0.0]])


@pytest.mark.ci
@pytest.mark.parametrize("norm", normalization.KINDS)
@pytest.mark.parametrize(
    "module",
    [
        cnn.CNN((4, 6, 8), 7, "none"),
        resnet.ResNet(8, 7, "none", 4),
        wide_resnet.WideResNet(10, 1, 7, "none"),
        vgg.VGG(11, (2, 3), 7, "none"),
        mlp.MLP((5,), 7),
    ],
)
def test_models_return_one_logit_per_class(module, norm):
    """The shapes are [b, 9, 9, 2] -> [b, num_classes], although strides do not divide the sides."""
    module = module.clone(norm=norm) if hasattr(module, "norm") else module
    inputs = jax.ShapeDtypeStruct((3, 9, 9, 2), jnp.float32)
    logits, variables = jax.eval_shape(module.init_with_output, jax.random.key(0), inputs)
    assert logits.shape == (3, 7)
    assert ("batch_stats" in variables) == (norm == "batch" and hasattr(module, "norm"))


def test_a_residual_block_with_zero_kernels_is_its_shortcut(key):
    """The shortcut is option A: every other pixel, and zeros for the new channels."""
    block = resnet.Block(channels=5, stride=2, norm="none")
    inputs = jax.random.uniform(key, (2, 6, 6, 3), jnp.float32)
    params = jax.eval_shape(block.init, key, inputs)
    params = jax.tree.map(lambda leaf: np.zeros(leaf.shape, leaf.dtype), params)
    outputs = jax.jit(block.apply)(params, inputs)
    assert_array_equal(outputs[..., :3], inputs[:, ::2, ::2])
    assert_array_equal(outputs[..., 3:], 0)


@pytest.mark.parametrize(
    ("build", "wrong", "message"),
    [
        (resnet.build, {"depth": 21}, "depth = 21 .* 6 k"),
        (wide_resnet.build, {"depth": 20}, "depth = 20 .* 6 j"),
        (vgg.build, {"depth": 20}, "depth = 20 .* 11, 13, 16 or 19"),
        (vgg.build, {"channels": (1,) * 6}, r" 6 numbers.* 5"),
        (cnn.build, {"norm": "grup"}, "did you mean 'group'"),
        (mlp.build, {"widths": (3, 0)}, r"widths\[1\] = 0"),
        (cnn.build, {"dataset": CIFAR._replace(num_classes=0)}, "num_classes = 0"),
        (transformer.build, {"width": 10, "num_heads": 4}, "multiple of num_heads = 4"),
        (transformer.build, {"dataset": CIFAR}, "train_inputs has shape"),
        (transformer.build, {"dataset": sequences.copying()._replace(num_classes=5)}, "num_classes = 5"),
        (transformer.build, {"label_smoothing": 1.5}, "label_smoothing = 1.5"),
    ],
)
def test_invalid_sizes_are_named(build, wrong, message):
    """The error for a size that an architecture does not support lists the supported ones."""
    with pytest.raises(ValueError, match=message):
        build(num_workers=2, **wrong)


# classification


def test_images_stay_bytes_on_the_device_and_are_normalised_per_channel(digits):
    """Shards are uint8. Each normalised channel has mean 0 and standard deviation 1 over the training set."""
    grey = (16 * digits.train_inputs).astype(np.uint8)
    images = np.concatenate([grey, 2 * grey + 1], axis=-1)
    problem = mlp.build(num_workers=2, dataset=digits._replace(train_inputs=images), widths=())
    assert problem.data.examples[0].dtype == np.uint8
    mean, std = classification.channel_moments(images)
    normal = (images.astype(np.float64) - mean) / std
    assert_allclose(normal.mean((0, 1, 2)), 0, atol=1e-6)
    assert_allclose(normal.std((0, 1, 2)), 1, rtol=1e-6)
    params = jax.tree.map(jnp.zeros_like, problem.init(jax.random.key(0)))
    params["Dense_0"]["kernel"] = jnp.ones_like(params["Dense_0"]["kernel"]).at[:, 1:].set(0)
    logits = np.zeros((len(images), 10))
    logits[:, 0] = normal.sum((1, 2, 3))
    by_hand = np.log(np.exp(logits).sum(1)) - logits[np.arange(len(images)), digits.train_targets]
    sizes = np.asarray(problem.data.sizes)
    assert sorted(sizes.tolist()) == [150, 151]
    whole = supervised.evaluate(
        params,
        examples=(images, digits.train_targets),
        measure=problem.objective.keywords["measure"],
        prepare=problem.objective.keywords["prepare"],
    )
    assert_allclose(whole["test_loss"], by_hand.mean(), rtol=1e-4)
    assert_allclose(whole["test_accuracy"], np.mean(logits.argmax(1) == digits.train_targets))


def test_a_constant_channel_is_not_divided_by_zero():
    """Its standard deviation is set to 1."""
    mean, std = classification.channel_moments(np.full((3, 2, 2, 1), 7, np.uint8))
    assert (mean.tolist(), std.tolist()) == ([7.0], [1.0])


@pytest.mark.parametrize("build", [partial(mlp.build, widths=(32,)), partial(cnn.build, channels=(4, 8))])
def test_a_few_steps_of_synchronous_sgd_reduce_the_loss(build, digits, key):
    """Thirty steps with two workers more than halve f, and the accuracy on the test set exceeds one half."""
    problem = build(num_workers=2, dataset=digits, batch_size=32)
    algorithm = synchronous_sgd.build(problem.oracle, num_workers=2, step_size=0.2)
    state = algorithm.init(key, problem.init(key))
    before = problem.objective(state.params, problem.data)
    step = jax.jit(algorithm.step)
    for t in range(30):
        state, _ = step(base.step_key(key, t), state, problem.data)
    assert problem.objective(state.params, problem.data) < 0.5 * before
    assert problem.evaluate(state.params)["test_accuracy"] > 0.5


@pytest.fixture(scope="module")
def group_normalised(digits):
    """Return a convolutional network with group normalisation in float32, on shards of different sizes."""
    problem = cnn.build(num_workers=4, dataset=digits, channels=(4, 8), norm="group")
    return problem, problem.init(jax.random.key(1))


def test_models_compute_in_the_dtype_of_their_parameters(group_normalised):
    """With float64 parameters, objective and gradient are float64 and equal the float32 ones up to rounding."""
    problem, params = group_normalised
    wide = jax.tree.map(lambda leaf: leaf.astype(jnp.float64), params)
    keys, workers = jax.random.split(jax.random.key(0), 4), jnp.arange(4, dtype=jnp.int32)
    losses, grads = jax.eval_shape(problem.oracle, keys, stacked.broadcast(wide, 4), problem.data, workers)
    assert {leaf.dtype for leaf in jax.tree.leaves((losses, grads))} == {np.dtype(np.float64)}
    exact = problem.objective(wide, problem.data)
    assert exact.dtype == jnp.float64
    assert_allclose(problem.objective(params, problem.data), exact, rtol=1e-5)


def test_the_objective_does_not_depend_on_blocks_or_devices(group_normalised):
    """The result is equal up to rounding with blocks of 7 examples per worker, and with shards on four devices."""
    problem, params = group_normalised
    whole = problem.objective(params, problem.data)
    assert_allclose(problem.objective(params, problem.data, block_size=28), whole, rtol=1e-6)
    mesh = devices.make_mesh(4)
    rows = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec(mesh.axis_names[0]))
    assert_allclose(problem.objective(params, jax.device_put(problem.data, rows)), whole, rtol=1e-6)


# batch normalisation


class OnlyNorm(nn.Module):
    """A scale and a batch normalisation, whose statistics can be computed by hand."""

    @nn.compact
    def __call__(self, inputs):
        scale = self.param("scale", nn.initializers.ones, (1,))
        return normalization.Norm("batch")(scale[None] * inputs)


class Usual(nn.Module):
    """Batch normalisation as in the examples of Flax."""

    is_frozen: bool = False
    momentum: float = 0.99

    @nn.compact
    def __call__(self, inputs, train=False):
        is_training = train and not self.is_frozen
        inputs = nn.Dense(4)(inputs.reshape(len(inputs), -1))
        return nn.Dense(10)(nn.BatchNorm(use_running_average=not is_training, momentum=self.momentum)(inputs))


@pytest.mark.parametrize(
    ("module", "found"),
    [
        (Usual(is_frozen=True), "use_running_average=True, momentum=0.99"),
        (Usual(), "use_running_average=False, momentum=0.99"),
    ],
)
def test_a_module_that_needs_running_statistics_is_refused(module, found):
    """The error comes when the problem is built. Otherwise the model would train, but with chance accuracy."""
    with pytest.raises(ValueError, match=rf"BatchNorm .*{found}"):
        classification.from_module(module, num_workers=2)
    assert classification.from_module(Usual(momentum=0.0), num_workers=2)


def test_a_module_may_have_arrays_among_its_attributes():
    """Such a module is not hashable."""

    class Weighted(nn.Module):
        weights: np.ndarray

        @nn.compact
        def __call__(self, inputs):
            return nn.BatchNorm(use_running_average=False, momentum=0.0)(
                nn.Dense(10)(inputs.reshape(len(inputs), -1) * self.weights[None])
            )

    module, inputs = Weighted(np.ones(64, np.float32)), jax.ShapeDtypeStruct((1, 8, 8, 1), jnp.float32)
    normalization.check(module, inputs)
    assert normalization.has_batch_statistics(module, inputs)


def test_batch_statistics_are_those_of_all_examples(key):
    """Mean and variance over equal batches are those of their union, which includes the variance between batches."""
    batches = jax.random.normal(key, (3, 8, 2)) + jnp.arange(3.0)[:, None, None]
    params = {
        "scale": jnp.array([2.0]),
        "Norm_0": {"BatchNorm_0": {"scale": jnp.ones(2), "bias": jnp.zeros(2)}},
    }
    found = normalization.batch_statistics(OnlyNorm(), params, batches)["Norm_0"]["BatchNorm_0"]
    every = 2 * np.asarray(batches).reshape(-1, 2)
    assert_allclose(found["mean"], every.mean(0), rtol=1e-12)
    assert_allclose(found["var"], every.var(0), rtol=1e-12)
    within = 4 * np.asarray(batches).var(1).mean(0)
    assert np.all(found["var"] > within + 1)  # more than the mean of the variances


@pytest.fixture(scope="module")
def batch_normalised(digits):
    """Return a convolutional network with batch normalisation and float64 parameters."""
    problem = cnn.build(num_workers=2, dataset=digits, channels=(4, 8), norm="batch", num_calibration=100)
    params = problem.init(jax.random.key(2))
    return problem, jax.tree.map(lambda leaf: leaf.astype(jnp.float64), params)


def test_parameters_hold_no_batch_statistics(batch_normalised):
    """Workers only exchange scales and biases, since there is no running average."""
    paths = {jax.tree_util.keystr(path) for path, _ in jax.tree_util.tree_leaves_with_path(batch_normalised[1])}
    assert not [path for path in paths if "mean" in path or "var" in path]
    assert any("BatchNorm" in path for path in paths)


def with_statistics_of(params, calibration, *, old, problem):
    """Planted bug: the batch statistics belong to other parameters than those that are evaluated."""
    return problem.objective.keywords["prepare"](old, calibration) | {"params": params}


def test_evaluation_computes_batch_statistics_for_its_parameters(batch_normalised):
    """Scaling a kernel before a batch normalisation changes nothing, unless the statistics are outdated."""
    problem, params = batch_normalised
    larger = jax.tree.map(jnp.copy, params)
    larger["Conv_0"]["kernel"] = 10 * params["Conv_0"]["kernel"]
    before = problem.objective(params, problem.data)
    assert_allclose(problem.objective(larger, problem.data), before, rtol=1e-4)
    assert before == problem.objective(params, problem.data)

    stale = problem.objective(larger, problem.data, prepare=partial(with_statistics_of, old=params, problem=problem))
    assert abs(stale - before) > 0.1


def test_training_uses_the_statistics_of_the_batch_and_evaluation_does_not(batch_normalised):
    """If two of four groups swap examples with a neighbour, the sum of their losses only stays equal in evaluation."""
    problem, params = batch_normalised
    bound = problem.objective.keywords
    variables = jax.jit(bound["prepare"])(params, bound["calibration"])

    @jax.jit
    def losses(first, second):
        groups = problem.data.examples[0][0, :16].reshape(4, 4, 8, 8, 1), problem.data.examples[1][0, :16].reshape(4, 4)
        batch = jax.tree.map(lambda leaf: jnp.concatenate([leaf[first], leaf[second]]), groups)
        trained = classification.loss(params, batch, **bound["measure"].keywords)
        return jnp.stack([trained, jnp.mean(bound["measure"](variables, batch)["loss"])])

    trained, evaluated = losses(0, 1) + losses(2, 3) - losses(0, 2) - losses(1, 3)
    assert abs(evaluated) < 1e-12
    assert abs(trained) > 1e-3


@pytest.mark.parametrize(("is_augmented", "white_share"), [(False, 1.0), (True, (1 - 20 / 9 / 8) ** 2)])
def test_batch_statistics_come_from_images_like_those_of_training(digits, is_augmented, white_share):
    """Shifts by -4 to 4 blacken 20/9 of the 8 rows of a white image on average, and as many columns."""
    white = digits._replace(train_inputs=np.ones((1024, 8, 8, 1), np.uint8), train_targets=np.zeros(1024, np.int32))
    problem = cnn.build(num_workers=2, dataset=white, channels=(4,), norm="batch", is_augmented=is_augmented)
    for function in (problem.objective, problem.evaluate):
        assert np.asarray(function.keywords["calibration"]).mean() == pytest.approx(white_share, abs=0.02)


# sequences and the transformer


def test_sequences_with_no_test_part_are_refused():
    task = sequences.copying(num_train=20)
    task = task._replace(test_inputs=task.test_inputs[:0], test_targets=task.test_targets[:0])
    with pytest.raises(ValueError, match=r"dataset.test_inputs .*\(0, .*length >= 1"):
        sequences.check(task)


def test_tasks_copy_and_reverse():
    """A target is its source, forwards or backwards, followed by END and padding."""
    for task, direction in [(sequences.copying(num_train=20), 1), (sequences.reversal(num_train=20), -1)]:
        assert task.train_inputs.dtype == task.train_targets.dtype == np.int32
        assert len(set(sequences.lengths(task.train_inputs))) > 1
        for source, target in zip(task.train_inputs, task.train_targets, strict=True):
            words = source[source != PADDING]
            assert words.min() >= FIRST_WORD
            assert target.tolist() == [*words[::direction], END, *[PADDING] * (8 - len(words))]


@pytest.fixture(scope="module")
def translation():
    """Return a transformer with random float64 parameters, and sentences of different lengths."""
    dataset = sequences.reversal(num_words=5, max_length=6, num_train=23, num_test=12)
    problem = transformer.build(
        num_workers=2,
        dataset=dataset,
        batch_size=4,
        width=8,
        num_heads=2,
        num_layers=1,
        hidden_width=8,
        is_tied=False,
        label_smoothing=0.1,
    )
    params = jax.tree.map(lambda leaf: leaf.astype(jnp.float64), problem.init(jax.random.key(3)))
    return problem, params, problem.init.keywords["module"], dataset


@partial(jax.jit, static_argnums=3)
def logits_of(params, sources, targets, module):
    return flax_modules.apply(module, {"params": params}, sources, targets)


class Leaky(transformer.Transformer):
    """Planted bug: the decoder reads the tokens that it predicts."""

    def __call__(self, sources, targets):
        return self.decode(self.encode(sources), sources, targets)


def sees_ahead(module, params, sources, targets):
    """Check whether any logits change with their own token or a later one."""
    before = logits_of(params, sources, targets, module)
    places = range(targets.shape[1])
    changed = [logits_of(params, sources, targets.at[:, place].set(FIRST_WORD), module) for place in places]
    assert any(jnp.any(after != before) for after in changed[:-1])  # earlier tokens do matter
    return any(bool(jnp.any(after[:, : place + 1] != before[:, : place + 1])) for place, after in enumerate(changed))


def test_the_decoder_is_causal(translation):
    """No logit depends on its own token or a later one, bit for bit. The test notices a decoder that reads them."""
    _, params, module, dataset = translation
    sources, targets = jnp.asarray(dataset.test_inputs), jnp.asarray(dataset.test_targets)
    assert not sees_ahead(module, params, sources, targets)
    assert sees_ahead(Leaky(**sizes(module)), params, sources, targets)


def sizes(module):
    return {
        name: getattr(module, name)
        for name in ("num_tokens", "width", "num_heads", "num_layers", "hidden_width", "is_tied")
    }


class Unmasked(transformer.Transformer):
    """Planted bug: attention does not mask padding of the source."""

    def encode(self, sources):
        hidden = self._embed(sources)
        for layer in self.encoder:
            hidden = layer(hidden, jnp.ones((1, 1, 1, 1), bool))
        return self.encoder_norm(hidden)


def test_padding_does_not_change_the_loss(translation):
    """Three more columns of padding do not change any loss, unless attention includes them."""
    problem, params, module, dataset = translation
    batch = (jnp.asarray(dataset.test_inputs), jnp.asarray(dataset.test_targets))
    wider = tuple(jnp.pad(rows, [(0, 0), (0, 3)], constant_values=PADDING) for rows in batch)
    bound = problem.objective.keywords["measure"].keywords
    measure = jax.jit(transformer.measure, static_argnames=tuple(bound))
    values, of_wider = (measure(params, rows, **bound) for rows in (batch, wider))
    assert_allclose(of_wider["loss"], values["loss"], rtol=1e-12)
    assert_array_equal(of_wider["accuracy"], values["accuracy"])
    planted = bound | {"module": Unmasked(**sizes(module))}
    apart = measure(params, wider, **planted)["loss"] - measure(params, batch, **planted)["loss"]
    assert jnp.max(jnp.abs(apart)) > 1e-4


def test_the_loss_is_the_smoothed_cross_entropy_per_token(translation):
    """The objective is the mean over workers of (sum over tokens)/(m_i c).

    On the test set, the loss is the mean over tokens.
    """
    problem, params, module, dataset = translation

    def token_losses(sources, targets):
        logits = np.asarray(logits_of(params, sources, targets, module))
        logs = logits - np.log(np.exp(logits).sum(-1, keepdims=True))
        smoothed = 0.9 * np.eye(dataset.num_classes)[targets] + 0.1 / dataset.num_classes
        is_right = logits.argmax(-1) == targets
        return -(smoothed * logs).sum(-1)[targets != PADDING], is_right[targets != PADDING]

    losses, is_right = token_losses(dataset.test_inputs, dataset.test_targets)
    values = problem.evaluate(params)
    assert_allclose(values["test_loss"], losses.mean(), rtol=1e-9)
    assert_allclose(values["test_accuracy"], is_right.mean(), rtol=1e-9)
    of_workers = []
    tokens = (dataset.train_targets != PADDING).sum(1).mean()
    for worker, size in enumerate(problem.data.sizes.tolist()):
        sources, targets = (np.array(leaf[worker]) for leaf in problem.data.examples)
        targets[size:] = PADDING  # has no loss: these rows pad the shorter shard
        of_workers.append(token_losses(sources, targets)[0].sum() / (size * tokens))
    assert_allclose(problem.objective(params, problem.data), np.mean(of_workers), rtol=1e-9)


def test_decoding_is_greedy_and_stops_at_the_end(translation):
    """Each token is the most likely one, word or END, given those before it. After END there is only padding."""
    _, params, module, dataset = translation
    written = np.asarray(transformer.translate(params, dataset.test_inputs, module=module, max_length=7))
    logits = np.array(logits_of(params, dataset.test_inputs, written, module))
    logits[..., [PADDING, transformer.START]] = -np.inf
    stops = [np.append(np.flatnonzero(row == END), 6)[0] + 1 for row in written]
    assert min(stops) < 7
    for row, best, stop in zip(written, logits.argmax(-1), stops, strict=True):
        assert_array_equal(row[:stop], best[:stop])
        assert_array_equal(row[stop:], PADDING)


def test_tied_embeddings_are_one_matrix(translation):
    """With tied embeddings, the last layer adds no parameters, which saves V · width."""
    dataset = translation[3]
    counts = [
        num_parameters(transformer.build(num_workers=2, dataset=dataset, batch_size=4, width=8, is_tied=is_tied))
        for is_tied in (True, False)
    ]
    assert counts[1] - counts[0] == dataset.num_classes * 8


def test_positions_are_the_published_sinusoids():
    """Every entry follows arXiv 1706.03762, section 3.5, also for an odd width."""
    table = transformer.positions(4, 5)
    assert table.shape == (4, 5)
    for t in range(4):
        for column in range(5):
            angle = t / 10000 ** ((column - column % 2) / 5)
            assert_allclose(table[t, column], np.cos(angle) if column % 2 else np.sin(angle), atol=1e-15)


@pytest.mark.parametrize("name", ["mlp", "cnn", "resnet", "wide_resnet", "vgg", "transformer"])
def test_only_layers_compute_in_bfloat16(name):
    """Factors of products are bfloat16. Losses and gradients are close to those in float32 and have that dtype.

    Evaluation is the same program on the same data.
    """
    given = {"wide_resnet": {"depth": 10}, "resnet": {"depth": 8}, "vgg": {"channels": (16,)}}.get(name, {})
    build = partial(problems.problem(name).build, num_workers=2, batch_size=16, **given)
    exact, rounded = build(), build(is_bfloat16=True)
    params = exact.init(jax.random.key(0))
    keys, workers = jax.random.split(jax.random.key(1), 2), jnp.arange(2, dtype=jnp.int32)
    views = jax.tree.map(lambda leaf: np.stack([leaf] * 2), params)
    (losses, grads), (near, slopes) = (
        jax.tree.map(np.asarray, jax.jit(problem.oracle)(keys, views, problem.data, workers))
        for problem in (exact, rounded)
    )
    text = str(jax.make_jaxpr(rounded.oracle)(keys, views, rounded.data, workers))
    factors = re.findall(r":(\w+)\[[\d,]+\] = (?:dot_general|conv_general_dilated)\[", text)
    assert factors
    assert set(factors) == {"bf16"}
    assert near.dtype == losses.dtype
    assert 0 < np.max(np.abs(near - losses)) < 0.02 * np.max(losses)
    for one, other in zip(jax.tree.leaves(slopes), jax.tree.leaves(grads), strict=True):
        assert one.dtype == other.dtype
        assert np.linalg.norm(one - other) < 0.1 * np.linalg.norm(other) + 1e-3
    evaluations = [jax.make_jaxpr(problem.evaluate)(params) for problem in (exact, rounded)]
    assert len({str(evaluation) for evaluation in evaluations}) == 1
    assert evaluations[0].consts
    jax.tree.map(assert_array_equal, *(evaluation.consts for evaluation in evaluations))


# The residual network and its training recipe agree with recorded losses from PyTorch, which need not be installed.

LOSSES = (
    *(3.329262, 2.821503, 2.707223, 3.344782, 2.754564, 2.361960),
    *(3.448584, 3.825558, 3.653413, 2.625169, 2.588922, 2.732453),
)
"""Losses of PyTorch 2.13.0 from `python tests/problems/resnet_in_pytorch.py`."""


def test_losses_agree_with_pytorch():
    """They cover batch normalisation, shortcuts, momentum and weight decay, step by step."""
    images, labels = resnet_in_pytorch.noise(len(LOSSES))
    params = resnet_in_pytorch.initial(8, images.shape[2:])
    assert_allclose(resnet_in_pytorch.by_us(params, images, labels, depth=8), LOSSES, rtol=1e-3)


@pytest.mark.parametrize(("shape", "expected"), [((28, 28, 1), 44_426), ((32, 32, 3), 62_006)])
def test_lenet_has_the_parameters_of_its_layers(shape, expected):
    """For MNIST: 156 + 2,416 + 30,840 + 10,164 + 850."""
    images, labels = np.zeros((40, *shape), np.uint8), np.arange(40, dtype=np.int32) % 10
    problem = problems.problem("lenet").build(
        num_workers=1, dataset=data.Dataset("", images, labels, images, labels, 10)
    )
    assert stacked.num_elements(jax.eval_shape(problem.init, jax.random.key(0))) == expected
