"""Users' losses with weights, dropout and batch normalisation give right numbers, or a message with the remedy."""

import re
import threading
import time
from pathlib import Path

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from numpy.testing import assert_allclose

from elastic_jax import oracles, run
from elastic_jax.algorithms import local_sgd
from elastic_jax.oracles import Weighted
from elastic_jax.problems import supervised

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]
KEY = jax.random.key(0)


def texts(seed, size=11):
    """Return rows of 0 to 5 tokens."""
    random = np.random.default_rng(seed)
    lengths = random.permutation(np.arange(size) % 6)
    return {"x": random.normal(size=(size, 5)).astype(np.float32), "mask": np.arange(5) < lengths[:, None]}


def errors(params, batch):
    return (params - batch["x"]) ** 2


def masked(params, batch):
    return (errors(params, batch) * batch["mask"]).sum() / batch["mask"].sum()


def weighted(params, batch):
    return Weighted(masked(params, batch), batch["mask"].sum())


def build(loss, examples=None, init=lambda _: jnp.zeros(()), **given):
    examples = texts(0) if examples is None else examples
    return supervised.build(init=init, loss=loss, examples=examples, **{"num_workers": 1, "batch_size": 2, **given})


@pytest.mark.parametrize(("seed", "num_workers", "block_size"), [(0, 1, 1), (1, 3, 7), (2, 4, 256)])
def test_a_weighted_objective_is_the_loss_on_whole_shards(seed, num_workers, block_size):
    """So is its gradient, although examples and whole blocks are empty, and shards are padded."""
    problem = build(weighted, texts(seed), test_examples=texts(9), num_workers=num_workers, block_size=block_size)
    shards = [
        jax.tree.map(lambda leaf, i=i, size=size: leaf[i, :size], problem.data.examples)
        for i, size in enumerate(problem.data.sizes)
    ]
    expected = jax.value_and_grad(lambda x: sum(masked(x, shard) for shard in shards) / num_workers)(0.3)
    assert_allclose(jax.value_and_grad(problem.objective)(0.3, problem.data), expected, rtol=1e-5)
    assert_allclose(problem.evaluate(0.3)["test_loss"], masked(0.3, texts(9)), rtol=1e-5)


def test_each_measured_value_has_its_own_weights():
    def measure(params, batch):
        counts, is_right = batch["mask"].sum(1), (errors(params, batch) < 1) & batch["mask"]
        loss = Weighted((errors(params, batch) * batch["mask"]).sum(1) / counts, counts)
        return {"loss": loss, "accuracy": Weighted(is_right.sum(1) / counts, counts), "length": counts}

    test = texts(9)
    found = build(weighted, measure=measure, test_examples=test).evaluate(0.0)
    expected = (test["x"][test["mask"]] ** 2 < 1).mean(), test["mask"].sum(1).mean()
    assert_allclose((found["test_accuracy"], found["test_length"]), expected, rtol=1e-6)


def test_a_worker_without_tokens_has_no_gradient_and_is_not_measured():
    rows = {"x": np.ones((2, 1, 5), np.float32), "mask": np.arange(10).reshape(2, 1, 5) < 5}
    losses, grads = oracles.from_loss(weighted)(jax.random.split(KEY, 2), jnp.zeros(2), rows, jnp.arange(2))
    assert_allclose((losses, grads), [[1, 0], [-2, 0]])
    problem = build(weighted, jax.tree.map(lambda leaf: leaf[:, 0], rows), num_workers=2, batch_size=1)
    assert problem.objective(0.0, problem.data) == 1


def one_empty():
    examples = texts(0, 300)
    examples["mask"] = np.repeat(np.arange(300)[:, None] != 77, 5, axis=1)
    return examples


def classified(params, batch, weights=(1.0, 1.0)):
    """At the initial parameters, 0, all examples have the same loss."""
    labels = (batch["x"][:, 0] > 1).astype(int)
    losses = optax.softmax_cross_entropy_with_integer_labels(batch["x"] @ params, labels)
    return jnp.average(losses, weights=jnp.array(weights)[labels])


def alone(params, batch):
    return {"loss": (errors(params, batch) * batch["mask"]).sum(1) / batch["mask"].sum(1)}


def with_weights(params, batch):
    return {"loss": Weighted(alone(params, batch)["loss"], batch["mask"].sum(1))}


MATRIX = {"init": lambda _: jnp.zeros((5, 2)), "examples": texts(0, 40)}
NOT_A_MEAN = r"not the mean.*oracles\.Weighted.*measure="
WRONG = {
    "mask": (masked, {}, NOT_A_MEAN),
    "one empty example": (masked, {"examples": one_empty()}, NOT_A_MEAN),
    "guarded": (lambda x, b: (errors(x, b) * b["mask"]).sum() / jnp.maximum(b["mask"].sum(), 1), {}, NOT_A_MEAN),
    "class weights": (lambda x, b: classified(x, b, (1.0, 5.0)), MATRIX, NOT_A_MEAN),
    "wrong weight": (lambda x, b: Weighted(masked(x, b), len(b["x"])), {}, NOT_A_MEAN),
    "coupled": (lambda x, b: errors(x, {"x": b["x"] - b["x"].mean(0)}).mean(), {}, "batch_stats"),
    "measure of each alone": (masked, {"measure": alone}, NOT_A_MEAN),
    "measure without weights": (weighted, {"measure": alone}, "measure does not"),
    "random": (lambda x, b, _: masked(x, b), {"measure": alone, "takes_key": True}, r"a total.*Weighted"),
    "sum": (lambda x, b: errors(x, b).sum(), {}, "as a sum does"),
}
RIGHT = {
    "mean with a penalty": (lambda x, b: errors(x, b).mean() + x**2, {}),
    "classes": (classified, MATRIX),
    "bfloat16": (lambda x, b: classified(x.astype(jnp.bfloat16), {"x": b["x"].astype(jnp.bfloat16)}), MATRIX),
    "mask over a constant": (lambda x, b: (errors(x, b) * b["mask"]).mean(), {}),
    "full masks": (masked, {"examples": texts(0) | {"mask": np.ones((11, 5))}}),
    "sum of one": (lambda x, b: errors(x, b).sum(), {"batch_size": 1}),
    "measure over a constant": (masked, {"measure": lambda x, b: {"loss": (errors(x, b) * b["mask"]).sum(1) / 2.3}}),
    "random, with weights": (lambda x, b, _: weighted(x, b), {"takes_key": True, "measure": with_weights}),
    "odd data": (
        lambda x, b: jnp.abs(x - b[0] - b[1]).mean(),
        {"examples": (np.ones(4, jnp.bfloat16), np.ones(4, "F"))},
    ),
    "fixed features": (lambda x, b: errors(x, {"x": b["x"] @ jax.random.normal(KEY, (5, 3))}).mean(), {}),
    "init by NumPy": (weighted, {"init": lambda key: np.float32(jax.random.key_data(key)[0])}),
}


@pytest.mark.parametrize("name", WRONG)
def test_a_loss_that_is_not_the_mean_of_its_examples_is_noticed(name):
    loss, given, message = WRONG[name]
    with pytest.raises(ValueError, match=f"{message}.*inexact_measure"):
        build(loss, **given)
    build(loss, **given, allow_faults="inexact_measure")


@pytest.mark.parametrize("name", RIGHT)
def test_other_losses_are_accepted(name):
    loss, given = RIGHT[name]
    problem = build(loss, **given)
    assert np.isfinite(problem.objective(problem.init(KEY), problem.data))


# dropout and batch normalisation

INPUTS = np.random.default_rng(0).normal(5, 2, (16, 4)).astype(np.float32)


def of_nnx(layer, *, is_split):
    """Return the parameters and the loss of a model with this layer."""
    rngs = nnx.Rngs(0)
    model = nnx.Sequential(layer(rngs), nnx.Linear(4, 1, rngs=rngs))
    graph, params, *rest = nnx.split(model, nnx.Param, ...) if is_split else nnx.split(model)
    return params, lambda params, x: nnx.merge(graph, params, *rest, copy=True)(x).mean()


def of_linen(layer, **options):
    model = nn.Sequential([layer, nn.Dense(1)])
    return model.init(KEY, INPUTS), lambda params, x: jax.tree.leaves(model.apply(params, x, **options))[0].mean()


MISTAKES = {
    "nnx dropout": (lambda: of_nnx(lambda rngs: nnx.Dropout(0.5, rngs=rngs), is_split=False), "takes_key"),
    "nnx fixed mask": (lambda: of_nnx(lambda rngs: nnx.Dropout(0.5, rngs=rngs), is_split=True), "takes_key"),
    "nnx statistics": (lambda: of_nnx(lambda rngs: nnx.BatchNorm(4, rngs=rngs), is_split=False), "batch_stats"),
    "no key": (lambda: of_linen(nn.Dropout(0.5, deterministic=False)), "takes_key"),
    "fixed mask": (lambda: of_linen(nn.Dropout(0.5, deterministic=False), rngs={"dropout": KEY}), "takes_key"),
    "statistics": (lambda: of_linen(nn.BatchNorm(False), mutable=["batch_stats"]), "batch_stats"),
    "immutable statistics": (lambda: of_linen(nn.BatchNorm(False)), "batch_stats"),
}


@pytest.mark.parametrize("is_problem", [True, False])
@pytest.mark.parametrize("name", MISTAKES)
def test_a_layer_whose_state_would_stand_still_is_refused(name, is_problem):
    make, message = MISTAKES[name]
    params, loss = make()

    def train():
        problem = build(loss, INPUTS, lambda _: params) if is_problem else None
        oracle, data = (problem.oracle, problem.data) if problem else (oracles.from_loss(loss), INPUTS[None])
        run.run(local_sgd.build(oracle, num_workers=1), params, data, num_steps=1, key=KEY)

    with pytest.raises((TypeError, ValueError), match=f"(?s){message}.*'Dropout and batch normalisation'"):
        train()


def test_misused_state_is_refused():
    params, loss = of_linen(nn.BatchNorm(use_running_average=True))
    with pytest.raises(ValueError, match=r"batch_stats.*a parameter"):
        build(loss, INPUTS, lambda _: params)
    with pytest.raises(ValueError, match=r"fixed key.*takes_key"):
        build(lambda x, batch, _: (x * jax.random.normal(KEY, batch.shape)).mean(), INPUTS, **NOISY)

    def normalised(own, x, is_running):
        variables = {"params": own, "batch_stats": params["batch_stats"]["layers_0"]}
        return nn.BatchNorm(is_running).apply(variables, x, mutable=["batch_stats"])[0].sum(1) ** 2

    with pytest.raises(ValueError, match=r"measure .*running statistics"):
        build(
            lambda own, x: normalised(own, x, False).mean(),
            INPUTS,
            lambda _: params["params"]["layers_0"],
            measure=lambda own, x: {"loss": normalised(own, x, True)},
        )


@pytest.mark.parametrize("is_problem", [True, False])
def test_statistics_that_the_optimiser_freezes_can_be_allowed(is_problem, tmp_path):
    """What is allowed is no part of a run's identity, so a stored run can name it."""
    params, loss = of_linen(nn.BatchNorm(use_running_average=True))
    optimizer = optax.selective_transform(optax.sgd(0.1), freeze_mask={"params": False, "batch_stats": True})

    def train(num_steps, allowed):
        problem = build(loss, INPUTS, lambda _: params, allow_faults=allowed) if is_problem else None
        oracle = problem.oracle if problem else oracles.from_loss(loss, allow_faults=allowed)
        algorithm = local_sgd.build(oracle, num_workers=1, period=1, optimizer=optimizer)
        data = problem.data if problem else INPUTS[None]
        return run.run(algorithm, params, data, num_steps=num_steps, key=KEY, run_dir=tmp_path).params

    with pytest.raises(ValueError, match="allow_faults='trained_state'"):
        train(1, "fixed_noise")
    train(1, "trained_state")
    assert train(2, ["trained_state", "fixed_noise"])["batch_stats"]["layers_0"]["mean"].tolist() == [0] * 4


NOISY = {"takes_key": True, "measure": lambda _, batch: {"loss": batch[:, 0]}}


@pytest.mark.ci
def test_the_recipes_of_the_page_draw_new_masks_and_find_the_statistics():
    page = (Path(__file__).parents[2] / "docs" / "notebooks/models.md").read_text(encoding="utf-8")
    cells = re.findall(r"```\{code-cell\}\n(.*?)```", page, re.DOTALL)
    names = {"nn": nn, "nnx": nnx, "supervised": supervised, "local_sgd": local_sgd, "run": run}
    exec(cells[0], names)
    recipes = [cell for cell in cells if "takes_key=True" in cell]
    assert len(recipes) == 2
    for recipe in recipes:
        exec(recipe, names)
        problem, params, inputs = names["problem"], names["result"].params, names["examples"]["x"][:512]
        loss = jax.jit(names["random_loss"])
        assert len({float(loss(params, names["examples"], jax.random.key(seed))) for seed in range(3)}) == 3
        assert problem.objective(params, problem.data) < 0.3
        leaves = jax.tree_util.tree_leaves_with_path(jax.jit(names["prepare"])(params, inputs))
        bias, kernel, mean, variance = (
            next(leaf for path, leaf in leaves if re.search(pattern, jax.tree_util.keystr(path)))
            for pattern in (r"(Dense_0'|\[0)\]\['bias", r"(Dense_0'|\[0)\]\['kernel", "'mean'", "'var'")
        )
        hidden = inputs @ kernel + bias
        assert_allclose((mean, variance), (hidden.mean(0), hidden.var(0)), rtol=1e-3, atol=1e-4)
    exec(next(cell for cell in cells if "Weighted" in cell), names)
    assert names["problem"].objective(0.0, names["problem"].data) == 0.75


@pytest.mark.parametrize(
    "drop",
    [
        lambda x, key: jnp.where(jax.random.bernoulli(key, 0.5, x.shape), 2 * x, 0),
        lambda x, key: x * (jax.random.uniform(key, x.shape) < 0.5).astype(x.dtype),
        jax.jit(lambda x, key: x * (1 + jax.random.normal(key, x.shape, x.dtype))),
    ],
)
def test_a_fixed_mask_is_noticed_under_vmap(drop):
    def loss(x, batch, key=KEY):
        return jax.vmap(lambda row: (x * drop(row, key)).sum())(batch).mean()

    with pytest.raises(ValueError, match="from a fixed"):
        build(loss, INPUTS)
    build(loss, INPUTS, allow_faults="fixed_noise")
    build(loss, INPUTS, **NOISY)


def test_the_dropout_of_equinox_with_a_fixed_key_is_noticed_under_vmap():
    import equinox as eqx

    with pytest.raises(ValueError, match="fixed key"):
        build(lambda x, batch: jax.vmap(lambda row: x * eqx.nn.Dropout(0.5)(row, key=KEY))(batch).mean(), INPUTS)


def test_a_random_projection_and_a_mask_of_the_weights_are_no_dropout():
    def loss(x, batch):
        features = batch @ jax.random.normal(KEY, (batch.shape[1], 7), batch.dtype)
        return (features * jnp.where(jax.random.bernoulli(KEY, 0.5, (1, 7)), x.sum(), 0)).mean()

    build(loss, INPUTS)


@pytest.mark.ci
def test_a_loss_is_traced_by_one_thread_at_a_time():
    """The loss keeps its parameters in an object while it runs, as `torch.func.functional_call` does."""
    module = {}
    threads = set()
    visitors = []

    def loss(params, batch):
        module["weight"] = params
        visitors.append(threading.get_ident())
        threads.add(threading.get_ident())
        time.sleep(0.2)  # so that another thread gets its turn
        assert set(visitors) == {threading.get_ident()}
        visitors.pop()
        return ((batch @ module["weight"] - 1) ** 2).mean()

    examples = np.ones((8, 3), np.float32)
    start = np.zeros(3, np.float32)
    problem = supervised.build(
        init=lambda _: start, loss=loss, examples=examples, test_examples=examples, num_workers=2, batch_size=2
    )
    algorithm = local_sgd.build(problem.oracle, num_workers=2)
    jobs = [
        lambda: jax.eval_shape(algorithm.step, KEY, algorithm.init(KEY, start), problem.data),
        lambda: problem.evaluate(start),
        lambda: problem.objective(start, problem.data),
        lambda: run.footprint(algorithm, start, problem.data),
    ]
    run.side_by_side(lambda job: job(), jobs)
    assert len(threads) == 3, "this thread and two others"
